//! Tests of the shedder, with a governor whose queue is full of the admin token's writes to shard 1.

use std::time::Duration;

use krita_node_base::governor::{Kind, Lane, Storage};
use krita_node_base::tenant::Tenant;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use prost::Message as _;

use super::*;
use crate::counting_tests::counted;
use crate::testing::{ADMIN_TOKEN, READER_TOKEN, TestServer, key_on, run};

const GRPC: (&str, &str) = ("content-type", "application/grpc");
const GRPC_PUT: &str = "POST /krita.v1.Krita/Put";

struct SlowDisk;

impl Storage for SlowDisk {
    fn hold(&self, _: ShardNumber, _: usize) -> Option<Duration> {
        None
    }

    fn bottleneck(&self, _: ShardNumber) -> Resource {
        Resource::Disk
    }
}

async fn overload(server: &TestServer) -> Shedder {
    let governor = server.handles().governor.clone();
    governor.start(Rc::new(SlowDisk));
    let lane = Lane { shard: ShardNumber(1), kind: Kind::Write };
    let work = Work { tenant: Tenant::ADMIN, lane, units: 1, bytes: 0, has_begun: false };
    for wait_ms in [1_200, 1] {
        for _ in 0..200 {
            // An admitted write never ends.
            governor.enqueue(work, Duration::from_secs(10), |permit| std::mem::forget(permit.ok()));
        }
        server.runtime().sleep(Duration::from_millis(wait_ms)).await;
    }
    Shedder::new(Rc::new(server.gateway()))
}

/// Screens a request such as `GET /livez`, whose body is a gRPC put to `shard`. `header` may replace the admin token.
fn screen(shedder: &Shedder, request: &str, header: (&'static str, &str), shard: u32) -> Option<Screening> {
    let (method, path) = request.split_once(' ').unwrap();
    let mut request =
        Request::builder().method(method).uri(path).header("token", ADMIN_TOKEN).body(()).unwrap();
    request.headers_mut().insert(header.0, header.1.parse().unwrap());
    let put = v1::Put { key: key_on(shard), ..Default::default() }.encode_to_vec();
    let body = [vec![0, 0, 0, 0, put.len() as u8], put].concat();
    let origin = Origin { address: None, front_end: "http", is_surplus: false };
    shedder.screen(&request, body.into(), origin, Backlog { is_displacing: true, is_read_late: false })
}

fn rest_put() -> String {
    format!("PUT /v1/kv/{}?timeout_ms=2000", String::from_utf8_lossy(&key_on(1)))
}

#[test]
fn rejection_on_arrival_is_complete_counted_and_audited() {
    run("cors_origins: [https://shop.example]\n", async |server| {
        let shedder = overload(&server).await;
        let rejected = |request: &str, header| match screen(&shedder, request, header, 1) {
            Some(Screening::Rejected(response)) => *response,
            other => panic!("{other:?}"),
        };
        let usual = grpc::refused(Governor::failure(Resource::Disk));
        assert_eq!(rejected(GRPC_PUT, GRPC).headers(), usual.headers());

        let response = rejected(&rest_put(), ("origin", "https://shop.example"));
        assert_eq!(response.status(), 429);
        assert_eq!(response.headers()[header::ACCESS_CONTROL_ALLOW_ORIGIN], "https://shop.example");

        let response = rejected(&rest_put(), ("idempotency-key", "order-1"));
        assert!(!response.headers().contains_key(header::ACCESS_CONTROL_ALLOW_ORIGIN));
        let body: serde_json::Value = serde_json::from_slice(&response.body().to_bytes().unwrap()).unwrap();
        assert_eq!(body["error"]["outcome"], "attempt_not_applied", "an earlier copy may still be applied");

        assert_eq!(server.records.take(), ["admin http put OVERLOADED"; 3]);
        assert_eq!(counted(&server), ["put http OVERLOADED 3"]);
    });
}

#[test]
fn other_shards_routes_and_denials_are_not_rejected_on_arrival() {
    run("", async |server| {
        let shedder = overload(&server).await;
        assert!(matches!(screen(&shedder, GRPC_PUT, GRPC, 2), Some(Screening::Passed)));
        for request in ["POST /krita.v1.Krita/Renew", "POST /grpc.health.v1.Health/Check"] {
            assert!(screen(&shedder, request, GRPC, 1).is_none(), "{request}");
        }
        for request in ["GET /livez", "DELETE /v1/leases/a"] {
            assert!(screen(&shedder, request, ("accept", "*/*"), 1).is_none(), "{request}");
        }
        for header in [
            ("token", READER_TOKEN),
            ("token", "wrong"),
            ("krita-cluster", "another"),
            ("origin", "https://foreign.example"),
        ] {
            assert!(screen(&shedder, &rest_put(), header, 1).is_none(), "{header:?}");
        }
        assert!(counted(&server).is_empty());
    });
}
