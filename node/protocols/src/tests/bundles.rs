//! Sends bundles to the native front end, with a fake backend.

use krita_net::Connection;
use krita_net::Lane;
use krita_net::memory::UNMETERED_BYTES;
use krita_node_service::backend::decode_failure;
use krita_node_service::bundles::{REPLY_BYTES_MAX, TICKET_TTL};
use krita_node_service::testing::{ADMIN_TOKEN, READER_TOKEN, TestServer};
use krita_proto::bundle::REQUESTS_MAX;
use krita_proto::error::ErrorCode;
use krita_proto::frame::FrameMessage;
use krita_proto::frame::{Flags, FrameKind};
use krita_proto::v1;
use prost::Message as _;

use crate::testing::run;

async fn connect(server: &TestServer, token: &str) -> Connection {
    let hello = v1::Hello { cluster_name: "test".to_owned(), token: token.to_owned(), ..Default::default() };
    server.connect(hello).await.unwrap()
}

async fn send(connection: &mut Connection, bundle: &v1::Bundle) -> Result<v1::BundleReply, ErrorCode> {
    connection.sender().send(Flags::NONE, 7, bundle).unwrap();
    let frame = connection.receive().await.unwrap();
    assert_eq!(frame.correlation, 7);
    frame.decode().map_err(|_| decode_failure(&frame.body).code)
}

fn part<M: FrameMessage>(message: &M) -> v1::BundlePart {
    v1::BundlePart { kind: M::KIND as u32, body: message.encode_to_vec().into(), request: 0 }
}

fn scan(shard: u32) -> v1::Scan {
    v1::Scan { shard, start: "shop/".into(), end: "shop0".into(), ..Default::default() }
}

fn bundle(requests: impl IntoIterator<Item = v1::BundlePart>) -> v1::Bundle {
    v1::Bundle { requests: requests.into_iter().collect(), ..Default::default() }
}

fn scans(count: u32) -> v1::Bundle {
    bundle((1..=count).map(|shard| part(&scan(shard))))
}

fn continued(reply: &v1::BundleReply) -> v1::Bundle {
    v1::Bundle { ticket: reply.ticket, ..Default::default() }
}

fn positions(reply: &v1::BundleReply) -> Vec<u32> {
    reply.responses.iter().map(|response| response.request).collect()
}

fn page(keys: &str, value_bytes: usize) -> v1::ScanReply {
    let item = |key: u8| v1::ScanItem {
        key: vec![key].into(),
        value: vec![0; value_bytes].into(),
        ..Default::default()
    };
    v1::ScanReply { items: keys.bytes().map(item).collect(), more: true, ..Default::default() }
}

#[test]
fn each_request_of_a_bundle_is_authorized_and_audited_by_itself() {
    run("", async |server| {
        server.backend.respond(&page("a", 1));
        let mut connection = connect(&server, READER_TOKEN).await;
        let forbidden = v1::Scan { start: "bank/".into(), ..scan(2) };
        let reply = send(&mut connection, &bundle([part(&scan(1)), part(&forbidden)])).await.unwrap();
        assert_eq!((positions(&reply), reply.ticket), (vec![0, 1], 0));
        assert_eq!(reply.responses[0], part(&page("a", 1)));
        assert_eq!(decode_failure(&reply.responses[1].body).code, ErrorCode::PermissionDenied);
        assert_eq!(server.backend.shards(), [1]);
        assert_eq!(server.records.take(), ["token:reader native scan PERMISSION_DENIED"]);
    });
}

#[test]
fn floor_of_a_traced_bundle_counts() {
    run("", async |server| {
        server.backend.respond(&page("a", 1));
        let mut connection = connect(&server, ADMIN_TOKEN).await;
        let header =
            v1::Header { trace_context: vec![1; 24].into(), version_floor: Some(7), ..Default::default() };
        let body = [header.encode_to_vec(), scans(1).encode_to_vec()].concat();
        connection.sender().send_with_version(FrameKind::Bundle, Flags::NONE, 1, 0, &body).unwrap();
        assert_eq!(connection.receive().await.unwrap().kind, FrameKind::BundleReply);
        assert_eq!(server.gateway().floors().versions().floor(), 7);
    });
}

#[test]
fn slow_request_does_not_hold_back_the_others() {
    run("", async |server| {
        server.backend.respond(&page("a", 1));
        let mut connection = connect(&server, ADMIN_TOKEN).await;
        let first = send(&mut connection, &scans(2)).await.unwrap();
        assert_eq!(positions(&first), [0]);
        let mut other = connect(&server, ADMIN_TOKEN).await;
        assert_eq!(send(&mut other, &continued(&first)).await, Err(ErrorCode::UnknownOutcome));
        server.backend.take_parked().remove(0).message(&page("b", 1));
        let last = send(&mut connection, &continued(&first)).await.unwrap();
        assert_eq!((positions(&last), last.ticket), (vec![1], 0));
        assert_eq!(send(&mut connection, &continued(&first)).await, Err(ErrorCode::UnknownOutcome));
    });
}

#[test]
fn bundle_is_abandoned_if_its_ticket_is_not_used() {
    run("", async |server| {
        server.backend.respond(&page("a", 1));
        let mut connection = connect(&server, ADMIN_TOKEN).await;
        let first = send(&mut connection, &scans(3)).await.unwrap();
        let mut parked = server.backend.take_parked();
        parked.remove(0).message(&page("b", 2 * UNMETERED_BYTES));
        let held = || server.handles().memory.used_bytes(Lane::SmallResponses);
        assert!(parked[0].is_wanted() && held() > 0);
        server.runtime().sleep(2 * TICKET_TTL).await;
        assert!(!parked[0].is_wanted() && held() == 0);
        assert_eq!(send(&mut connection, &continued(&first)).await, Err(ErrorCode::UnknownOutcome));
    });
}

#[test]
fn large_responses_are_spread_over_several_replies() {
    run("", async |server| {
        (0..2).for_each(|_| server.backend.respond(&page("a", REPLY_BYTES_MAX / 2)));
        let mut connection = connect(&server, ADMIN_TOKEN).await;
        let first = send(&mut connection, &scans(2)).await.unwrap();
        let last = send(&mut connection, &continued(&first)).await.unwrap();
        assert_eq!((positions(&first), positions(&last), last.ticket), (vec![0], vec![1], 0));
        assert_eq!(last.responses[0].kind, FrameKind::ScanReply as u32);
    });
}

#[test]
fn keys_beyond_the_limit_of_a_scan_are_not_sent() {
    run("", async |server| {
        ["ad", "bc", "ef"].into_iter().for_each(|keys| server.backend.respond(&page(keys, 1)));
        let mut connection = connect(&server, ADMIN_TOKEN).await;
        let reply = send(&mut connection, &v1::Bundle { keys_max: 3, ..scans(3) }).await.unwrap();
        let pages: Vec<_> =
            reply.responses.into_iter().map(|it| v1::ScanReply::decode(it.body).unwrap()).collect();
        let last = |keys| v1::ScanReply { more: false, ..page(keys, 1) };
        assert_eq!(pages, [last("a"), page("bc", 1), last("")]);
    });
}

#[test]
fn invalid_bundle_is_rejected_as_a_whole() {
    run("", async |server| {
        let mut connection = connect(&server, ADMIN_TOKEN).await;
        for invalid in [
            v1::Bundle::default(),
            v1::Bundle { ticket: 1, ..scans(1) },
            scans(REQUESTS_MAX as u32 + 1),
            bundle([part(&scan(1)), part(&scans(1))]),
            bundle([part(&scan(1)), part(&v1::QueryNode::default())]),
            bundle([part(&scan(1)), v1::BundlePart { kind: 1_000, ..Default::default() }]),
        ] {
            assert_eq!(send(&mut connection, &invalid).await, Err(ErrorCode::InvalidArgument));
        }
        assert!(server.backend.executed().is_empty());
    });
}
