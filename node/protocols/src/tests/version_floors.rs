//! Tests of the service's `version_floors`, through the protocols.

use std::time::Duration;

use futures_util::future::join;
use krita_node_machine::versions::{VERSIONS_PER_MS, version_at};
use krita_node_service::backend::Management as _;
use krita_node_service::testing::READER_TOKEN;

use crate::testing::run;

const MINUTE: u64 = 60_000 * VERSIONS_PER_MS;

#[test]
fn unknown_floor_is_replaced_by_the_latest_version() {
    run("", async |server| {
        server.form_cluster(3);
        let (floors, now) = (server.gateway().floors().clone(), version_at(server.backend.log_time_ms()));
        floors.versions().observe(now);
        for floor in [now + MINUTE / 600, now + MINUTE, u64::MAX] {
            floors.admit(floor).await;
            assert_eq!((floors.versions().floor(), floors.versions().latest()), (now, now));
        }
    });
}

#[test]
fn floor_that_a_member_confirms_is_admitted() {
    run("", async |server| {
        server.form_cluster(3);
        let floors = server.gateway().floors().clone();
        let ahead = version_at(server.backend.log_time_ms()) + MINUTE;
        join(floors.admit(ahead), async { floors.versions().observe(ahead + 9) }).await;
        assert_eq!(floors.versions().floor(), ahead);
        server.runtime().sleep(Duration::from_millis(1)).await;
        assert!(floors.try_admit(ahead + 50), "the next versions need no poll");
    });
}

#[test]
fn floor_of_a_crashed_leader_is_confirmed_by_its_followers() {
    run("", async |server| {
        server.form_cluster(3);
        let (floors, ahead) =
            (server.gateway().floors().clone(), version_at(server.backend.log_time_ms()) + MINUTE);
        floors.versions().follow(ahead - 1);
        floors.admit(ahead).await;
        assert_eq!(floors.versions().floor(), ahead);
    });
}

#[test]
fn ratcheting_is_slower_than_time() {
    run("", async |server| {
        let floors = server.gateway().floors().clone();
        let ahead = version_at(server.backend.log_time_ms()) + MINUTE;
        floors.versions().observe(ahead);
        for _ in 0..1_000 {
            while floors.try_admit(floors.versions().latest() + 10) {}
            floors.versions().observe(floors.versions().latest() + 1);
            server.runtime().sleep(Duration::from_millis(1)).await;
        }
        assert!(floors.versions().floor() < ahead + 200 * VERSIONS_PER_MS);
    });
}

#[test]
fn only_an_authenticated_client_that_sends_a_floor_gets_one() {
    run("", async |server| {
        server.gateway().floors().versions().observe(77);
        for (token, header, status, is_reported) in [
            (READER_TOKEN, "krita-version-floor: 0\r\n", 404, true),
            (READER_TOKEN, "", 404, false),
            (READER_TOKEN, "krita-version-floor: soon\r\n", 400, false),
            ("wrong", "krita-version-floor: 0\r\n", 401, false),
        ] {
            server.backend.respond(&krita_proto::v1::GetReply::default());
            let response =
                server.http_with_headers("GET /v1/kv/shop/1", &format!("token: {token}\r\n{header}")).await;
            assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{response}");
            assert_eq!(response.contains("krita-version-floor: 77"), is_reported, "{response}");
        }
    });
}
