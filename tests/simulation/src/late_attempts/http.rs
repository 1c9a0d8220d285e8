//! The cases of REST and gRPC. The front ends send the native requests of the other cases, so these check only that a
//! caller's id, cursor or deadline reaches them, and that every REST operation takes one.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use krita_proto::v1;
use serde_json::Value;

use super::queues::{self, Job, QUEUE};
use super::world::World;
use crate::grpc::GrpcClient;
use crate::idempotency::send_http;

/// The operations that are not a GET, and take neither an id nor a cursor as a parameter.
const EXEMPT: &[(&str, &str)] = &[
    ("query", "it only reads"),
    ("aggregate", "it only reads"),
    ("openSnapshot", "a snapshot is only in memory, and expires"),
    ("closeSnapshot", "it names a snapshot, whose id is never reused"),
    ("readForUpdate", "its locks are only in memory, expire, and decide no outcome"),
    ("releaseLocks", "it names an owner, which is never reused"),
    ("compactNode", "it changes no key and no metadata"),
    (
        "cancelQueueJob",
        "clients send the job's handle in a batch instead; other callers can state a deadline",
    ),
    ("rescheduleQueueJob", "likewise"),
    ("receiveJobs", "its client states a deadline, and withdraws it"),
    ("withdrawReceive", "it names a receive, whose id is never reused"),
];

/// The parameters that keep a copy from being applied.
const PROTECTIONS: [&str; 4] = ["Krita-Request-Id", "Idempotency-Key", "Krita-Change-Id", "cursor"];

/// A REST request.
#[derive(Clone, Debug)]
pub(super) struct HttpCopy {
    head: String,
    body: &'static str,
}

impl HttpCopy {
    fn new(target: &str, headers: &[String], body: &'static str) -> Self {
        let headers: String = headers.iter().map(|header| format!("\r\n{header}")).collect();
        Self { head: format!("{target} HTTP/1.1\r\ncontent-type: application/json{headers}"), body }
    }

    /// Sends the request to any node, and returns the status and the body. Every success has the status 200.
    pub(super) async fn deliver(&self, world: &World) -> (u16, Value) {
        let response = send_http(&world.runtime, &world.tap.any_address(), &self.head, self.body).await;
        let (status, body) = response.unwrap_or_else(|| panic!("{self:?} has no response"));
        match status {
            204 => (200, Value::Null),
            _ => (status, serde_json::from_str(&body).expect("the body is JSON")),
        }
    }
}

pub(super) async fn run(world: &mut World) {
    check_operations(world).await;
    changes(world).await;
    cursors(world).await;
    deadlines(world).await;
    grpc(world).await;
}

/// Every operation that may change something must reject an expired deadline, and take an id or a cursor.
async fn check_operations(world: &World) {
    let (_, document) = HttpCopy::new("GET /v1/openapi.json", &[], "").deliver(world).await;
    let mut unprotected = BTreeSet::new();
    for (path, operations) in document["paths"].as_object().expect("it has paths") {
        for (method, operation) in operations.as_object().expect("it has operations") {
            if matches!(method.as_str(), "get" | "head") {
                continue;
            }
            let target = format!("{} {}", method.to_uppercase(), path.replace(['{', '}'], ""));
            let (status, body) = HttpCopy::new(&target, &[deadline(1)], "").deliver(world).await;
            assert!(status == 503 && body.to_string().contains("after its deadline"), "{target}: {body}");
            let parameters = operation["parameters"].as_array().expect("it has parameters");
            if !parameters.iter().any(|it| PROTECTIONS.iter().any(|name| it["name"] == *name)) {
                unprotected.insert(operation["operationId"].as_str().expect("it has an id"));
            }
        }
    }
    assert_eq!(unprotected, EXEMPT.iter().map(|(operation, _)| *operation).collect::<BTreeSet<_>>());
}

fn deadline(log_time_ms: u64) -> String {
    format!("krita-attempt-deadline: {log_time_ms}")
}

fn change_id(world: &World) -> String {
    format!("{}-{:x}", world.lane.log_time_ms(), world.lane.random.next())
}

/// Sends a request three times at once, and keeps a copy. All must succeed, and agree on `field`, which is returned.
async fn duplicate(world: &mut World, copy: HttpCopy, field: &str) -> Value {
    let responses = join_all([(); 3].map(|()| copy.deliver(world))).await;
    let value = responses[0].1[field].clone();
    let is_same = |(status, body): &(u16, Value)| *status == 200 && body[field] == value;
    assert!(responses.iter().all(is_same), "the duplicates of {copy:?} have the responses {responses:#?}");
    world.http_copies.push(copy);
    value
}

async fn once(world: &World, target: &str, body: &'static str) -> Value {
    let (status, body) = HttpCopy::new(target, &[], body).deliver(world).await;
    assert_eq!(status, 200, "{target}: {body}");
    body
}

async fn changes(world: &mut World) {
    for (method, body) in [("PUT", r#"{"limit_bytes":1}"#), ("DELETE", "")] {
        let id = [format!("krita-change-id: {}", change_id(world))];
        let copy = HttpCopy::new(&format!("{method} /v1/quotas?prefix=http/"), &id, body);
        // The second time, a removal finds nothing to remove.
        for _ in 0..2 {
            assert_eq!(duplicate(world, copy.clone(), "changed").await, true);
        }
        once(world, "PUT /v1/quotas?prefix=http/", r#"{"limit_bytes":1000000}"#).await;
        world.deliver("REST change").await;
    }
}

async fn cursors(world: &mut World) {
    let queue = format!("/v1/queues/{QUEUE}?");
    for (target, body, field) in [
        (format!("PATCH {queue}"), r#"{"max_attempts":7}"#, "max_attempts"),
        (format!("DELETE {queue}"), "", "more"),
        ("DELETE /v1/range?prefix=http/&".to_owned(), "", "cursor"),
    ] {
        let first = once(world, &format!("{target}cursor=start"), body).await;
        let cursor = first["cursor"].as_str().expect("the first response has a cursor");
        duplicate(world, HttpCopy::new(&format!("{target}cursor={cursor}"), &[], body), field).await;
        once(world, &format!("PATCH {queue}"), r#"{"max_attempts":8}"#).await;
        queues::send(world, Job::Plain).await;
        world.put("http/key", "value").await;
        world.deliver("REST cursor").await;
    }
}

/// What the Go and Java clients send: an idempotency key, whose record expires, and a deadline for each attempt.
async fn deadlines(world: &mut World) {
    let headers = |world: &World, key: &str| {
        let ttl = "krita-idempotency-ttl: 600".to_owned();
        [format!("idempotency-key: {key}"), ttl, deadline(world.lane.log_time_ms() + 5_000)]
    };
    let acquire = HttpCopy::new("POST /v1/leases/http-lease?ttl=1h", &headers(world, "acquire"), "");
    let version = duplicate(world, acquire, "version").await.as_u64().expect("the lease has a version");
    world.release_outside_session("http-lease", version).await;
    let add = HttpCopy::new("POST /v1/add/http-counter", &headers(world, "add"), r#"{"delta":1}"#);
    duplicate(world, add, "version").await;
    for (key, target, body, field) in [
        ("spread", "POST /v1/add-spread/http-fees", r#"{"delta":1}"#, "version"),
        ("move", "POST /v1/move-total/http-fees", r#"{"to":"http-account"}"#, "moved"),
    ] {
        duplicate(world, HttpCopy::new(target, &headers(world, key), body), field).await;
    }
    once(world, "POST /v1/add-spread/http-fees", r#"{"delta":1}"#).await;
    world.deliver("REST idempotency key").await;

    let receive = format!("POST /v1/queues/{QUEUE}/receive");
    world.http_copies.push(HttpCopy::new(&receive, &[deadline(world.lane.log_time_ms() + 50)], ""));
    world.runtime.sleep(Duration::from_millis(100)).await;
    world.deliver("REST receive").await;
}

async fn grpc(world: &World) {
    async fn call(
        world: &World,
        method: &str,
        (name, value): (&str, &str),
        request: &impl prost::Message,
    ) -> bool {
        let connected = world.runtime.connect(&world.tap.any_address(), Duration::from_secs(1)).await;
        let (mut stream, mut client) = (connected.expect("the node runs"), GrpcClient::default());
        client.set_next_metadata(name, value.as_bytes());
        client.call(&mut stream, &format!("/krita.v1.Krita/{method}"), request).await.is_some()
    }
    let put = v1::Put { key: "grpc".into(), ..Default::default() };
    for (deadline_ms, is_applied) in [(1, false), (world.lane.log_time_ms() + 5_000, true)] {
        assert_eq!(
            call(world, "Put", ("krita-attempt-deadline", &deadline_ms.to_string()), &put).await,
            is_applied
        );
    }
    let (name, ids) = ("grpc".to_owned(), [(); 3].map(|()| change_id(world)));
    let fields = vec![v1::JsonPath { text: "field".to_owned(), ..Default::default() }];
    let create = v1::IndexCreate { name: name.clone(), prefix: "grpc/".into(), fields, ..Default::default() };
    let remove = v1::IndexDrop { name, timeout_ms: 0 };
    let id = |number: usize| ("krita-change-id", ids[number].as_str());
    for _ in 0..2 {
        assert!(call(world, "CreateIndex", id(0), &create).await);
        assert!(call(world, "DropIndex", id(1), &remove).await);
    }
    assert!(!call(world, "DropIndex", id(2), &remove).await, "the late attempt has created the index again");
}
