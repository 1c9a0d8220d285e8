//! Tests of long polls through the front ends, against a fake backend that leaves them waiting.

use std::time::Duration;

use futures_util::FutureExt as _;
use krita_net::Connection;
use krita_node_request::access::testing::state_with_tokens;
use krita_node_request::validated::long_poll::LONG_POLL_LIMITS;
use krita_node_service::backend::decode_failure;
use krita_node_service::long_polls::{CHECK_INTERVAL, SHUTDOWN_CHECK_INTERVAL};
use krita_node_service::testing::{ADMIN_TOKEN, READER_TOKEN, TestServer};
use krita_proto::error::ErrorCode;
use krita_proto::frame::FrameKind;
use krita_proto::frame::{Flags, FrameMessage};
use krita_proto::v1;

use crate::testing::run;

fn wait() -> v1::Wait {
    v1::Wait { key: "shop/1".into(), wait_ms: 60_000, ..Default::default() }
}

fn acquire() -> v1::Acquire {
    v1::Acquire { key: "shop/1".into(), ttl_ms: 1_000, wait_ms: 60_000, ..Default::default() }
}

/// Sends a request on a new connection, and lets it reach the backend.
async fn send(server: &TestServer, token: &str, request: &impl FrameMessage) -> Connection {
    let hello = v1::Hello { cluster_name: "test".to_owned(), token: token.to_owned(), ..Default::default() };
    let connection = server.connect(hello).await.unwrap();
    connection.sender().send(Flags::NONE, 1, request).unwrap();
    server.runtime().sleep(Duration::from_millis(100)).await;
    connection
}

async fn receive(connection: &mut Connection) -> Result<FrameKind, ErrorCode> {
    let frame = connection.receive().await.unwrap();
    if frame.kind == FrameKind::Error { Err(decode_failure(&frame.body).code) } else { Ok(frame.kind) }
}

#[test]
fn waiting_polls_are_limited_in_number_and_do_not_block_their_connection() {
    run("", async |server| {
        let mut connection = send(&server, ADMIN_TOKEN, &wait()).await;
        for correlation in 0..LONG_POLL_LIMITS.per_token as u64 {
            connection.sender().writable().await;
            connection.sender().send(Flags::NONE, correlation + 2, &wait()).unwrap();
        }
        assert_eq!(receive(&mut connection).await, Err(ErrorCode::Overloaded));
        server.backend.respond(&v1::GetReply::default());
        let get = v1::Get { key: "shop/1".into(), ..Default::default() };
        connection.sender().send(Flags::NONE, 1 << 20, &get).unwrap();
        assert_eq!(receive(&mut connection).await, Ok(FrameKind::GetReply));
        let _other_token = send(&server, READER_TOKEN, &wait()).await;
        assert_eq!(server.backend.take_parked().len(), LONG_POLL_LIMITS.per_token + 1);
    });
}

#[test]
fn cancelled_polls_free_their_slots_at_once() {
    run("", async |server| {
        let (gateway, caller) = (server.gateway(), server.admin());
        for _ in 0..=LONG_POLL_LIMITS.per_token {
            assert!(gateway.execute(&caller, &wait()).now_or_never().is_none());
        }
        assert!(server.backend.take_parked().iter().all(|responder| !responder.is_wanted()));
    });
}

#[test]
fn long_wait_is_not_a_slow_request() {
    run("", async |server| {
        let mut connection = send(&server, READER_TOKEN, &wait()).await;
        server.runtime().sleep(Duration::from_secs(30)).await;
        server.backend.take_parked().remove(0).message(&v1::GetReply::default());
        assert_eq!(receive(&mut connection).await, Ok(FrameKind::GetReply));
        assert!(server.metrics.noteworthy().0.is_empty());
    });
}

#[test]
fn revoked_token_does_not_receive_the_response() {
    run("", async |server| {
        let mut connection = send(&server, READER_TOKEN, &wait()).await;
        server.authorizer.follow(&state_with_tokens(&[]));
        server.backend.take_parked().remove(0).message(&v1::GetReply::default());
        assert_eq!(receive(&mut connection).await, Err(ErrorCode::Unauthenticated));
        assert_eq!(server.records.take(), ["token:reader native wait UNAUTHENTICATED"]);
    });
}

#[test]
fn lock_that_is_granted_as_its_token_ends_is_reported() {
    run("", async |server| {
        let mut connection = send(&server, ADMIN_TOKEN, &acquire()).await;
        server.authorizer.replace_admin(Some(krita_node_security::auth::TokenDigest::of("next")));
        let responder = server.backend.take_parked().remove(0);
        assert!(!responder.is_wanted(), "no further grant may begin");
        responder.message(&v1::AcquireReply::default());
        assert_eq!(receive(&mut connection).await, Ok(FrameKind::AcquireReply));
    });
}

#[test]
fn revoking_a_token_ends_its_long_poll() {
    run("", async |server| {
        let mut connection = send(&server, READER_TOKEN, &wait()).await;
        server.authorizer.follow(&state_with_tokens(&[]));
        let revoked_at = server.runtime().now();
        assert_eq!(receive(&mut connection).await, Err(ErrorCode::Unauthenticated));
        assert!(server.runtime().now().since(revoked_at) < 2 * CHECK_INTERVAL);
    });
}

#[test]
fn acquire_requires_write_permission() {
    run("", async |server| {
        let mut connection = send(&server, READER_TOKEN, &acquire()).await;
        assert_eq!(receive(&mut connection).await, Err(ErrorCode::PermissionDenied));
        assert_eq!(server.records.take(), ["token:reader native acquire PERMISSION_DENIED"]);
    });
}

#[test]
fn closed_connection_abandons_its_polls() {
    run("", async |server| {
        let connection = send(&server, ADMIN_TOKEN, &acquire()).await;
        let responder = server.backend.take_parked().remove(0);
        assert!(responder.is_wanted());
        drop(connection);
        let closed_at = server.runtime().now();
        responder.abandoned().await;
        assert!(server.runtime().now().since(closed_at) < 2 * CHECK_INTERVAL);
    });
}

#[test]
fn cancelled_http_request_abandons_its_poll() {
    run("", async |server| {
        assert!(server.gateway().execute(&server.admin(), &acquire()).now_or_never().is_none());
        assert!(!server.backend.take_parked()[0].is_wanted());
    });
}

#[test]
fn shutdown_ends_waits_at_once_but_completes_a_lease_grant_in_progress() {
    run("", async |server| {
        let mut waiting = send(&server, ADMIN_TOKEN, &wait()).await;
        let mut acquiring = send(&server, ADMIN_TOKEN, &acquire()).await;
        server.handles().node.input().stop.stop();
        let stopped_at = server.runtime().now();
        assert_eq!(receive(&mut waiting).await, Err(ErrorCode::NotReady));
        assert!(server.runtime().now().since(stopped_at) < 3 * SHUTDOWN_CHECK_INTERVAL);
        server.backend.take_parked().remove(1).message(&v1::AcquireReply::default());
        assert_eq!(receive(&mut acquiring).await, Ok(FrameKind::AcquireReply));
        assert_eq!(server.records.take(), ["admin native acquire OK"]);
    });
}

#[test]
fn wait_ends_before_the_deadline_of_its_transport() {
    run("", async |server| {
        server.backend.respond(&v1::GetReply::default());
        let limit = Some(Duration::from_secs(1));
        server.gateway().execute_within(&server.admin(), &wait(), limit).await.unwrap();
        assert_eq!(server.backend.long_polls::<v1::Wait>()[0].wait_ms, 750);
    });
}

#[test]
fn wait_times_out_if_the_backend_hangs() {
    run("", async |server| {
        let mut connection = send(&server, ADMIN_TOKEN, &wait()).await;
        assert_eq!(receive(&mut connection).await, Err(ErrorCode::DeadlineExceeded));
    });
}
