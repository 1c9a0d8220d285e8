//! Tests of the translation for released clients, against a fake backend.

use std::rc::Rc;

use bytes::Bytes;
use krita_node_api::access::testing::encode;
use krita_node_base::failure::Failure;
use krita_proto::error::ErrorCode;
use krita_proto::frame::{FrameKind, FrameMessage};
use krita_proto::placement::KeyPlacement;
use krita_proto::sharding::{ShardNumber, ShardRing};
use krita_proto::v1;
use krita_proto::v1::operation::Operation as Kind;

use super::reads::MergedPage;
use super::sessions::{PartSession, RegistrationLimits};
use super::{ReleasedClient, plan, settling, writes};
use crate::testing::{LOG_TIME_MS, SHARD_COUNT, TestServer, run};

const ID: v1::RequestId = v1::RequestId {
    session: 7,
    sequence: 1,
    lowest_unacknowledged: 1,
    register_until_ms: LOG_TIME_MS + 20_000,
    coordinate_by_key: false,
};

fn tagged_ring() -> ShardRing {
    ShardRing::plain(SHARD_COUNT).with_placement(KeyPlacement::HashTag)
}

fn put(key: &'static str, condition: Option<v1::Condition>) -> v1::Operation {
    v1::Operation {
        operation: Some(Kind::Put(v1::OperationPut { key: key.into(), value: Bytes::new(), condition })),
    }
}

fn delete(key: &'static str) -> v1::Operation {
    v1::Operation { operation: Some(Kind::Delete(v1::OperationDelete { key: key.into(), condition: None })) }
}

fn is_intercepted<M: FrameMessage>(client: ReleasedClient, ring: &ShardRing, request: &M) -> bool {
    client.intercept(ring, M::KIND, &encode(request)).is_some()
}

fn fail(server: &TestServer, code: ErrorCode) {
    server.backend.respond(&Failure::new(code, "scripted").to_wire());
}

fn succeed(server: &TestServer) {
    server.backend.respond(&v1::BatchReply { results: vec![Default::default()], ..Default::default() });
}

async fn delete_two_tags(server: &TestServer, id: v1::RequestId) -> Result<v1::BatchReply, Failure> {
    server.backend.set_ring(Some(tagged_ring()));
    let operations = vec![delete("{ann}"), delete("{bob}")];
    let batch = v1::Batch { operations, request_id: Some(id), ..Default::default() };
    writes::apply(&Rc::new(server.gateway()), &RegistrationLimits::default(), &server.admin(), batch).await
}

#[test]
fn only_requests_that_the_client_may_misroute_are_translated() {
    let put = |key: &'static str| v1::Put { key: key.into(), ..Default::default() };
    let divided = ShardRing::new(1, vec![(0, ShardNumber(1)), (9, ShardNumber(2))]).unwrap();
    let scan = v1::Scan { shard: 1, ..Default::default() };
    for client in [ReleasedClient::Slices, ReleasedClient::HashRanges] {
        assert!(is_intercepted(client, &tagged_ring(), &put("cart/{ann}")));
        assert!(!is_intercepted(client, &tagged_ring(), &put("cart/ann")));
        assert!(!is_intercepted(client, &tagged_ring(), &scan));
        assert!(!is_intercepted(client, &ShardRing::plain(4), &put("cart/{ann}")));
        assert_eq!(is_intercepted(client, &divided, &scan), client == ReleasedClient::Slices);
    }
}

#[test]
fn puts_share_a_part_and_conditional_parts_come_first() {
    let absent = Some(v1::Condition { condition: Some(v1::condition::Condition::IfVersion(0)) });
    let operations = [delete("a{1}"), put("b{1}", None), put("{2}", None), put("{3}", absent)];
    let parts = plan::parts(KeyPlacement::HashTag, &operations);
    let parts: Vec<_> = parts.iter().map(|part| (&part.indexes[..], part.is_conditional)).collect();
    assert_eq!(parts, [(&[2, 3][..], true), (&[0, 1][..], false)]);
}

#[test]
fn write_leaves_a_marker_and_then_applies_its_parts_under_derived_ids() {
    run("", async |server| {
        fail(&server, ErrorCode::ConditionFailed);
        (0..2).for_each(|_| succeed(&server));
        assert_eq!(delete_two_tags(&server, ID).await.unwrap().results.len(), 2);
        assert_eq!(server.backend.executed(), [FrameKind::Transact, FrameKind::Batch, FrameKind::Batch]);
        assert_eq!(server.backend.messages::<v1::Transact>()[0].request_id, Some(ID));
        let ids: Vec<_> =
            server.backend.messages::<v1::Batch>().iter().map(|batch| batch.request_id).collect();
        assert_eq!(ids, [PartSession::First, PartSession::Last].map(|session| Some(session.request_id(ID))));
    });
}

#[test]
fn failure_after_the_first_part_is_an_unknown_outcome() {
    run("", async |server| {
        fail(&server, ErrorCode::ConditionFailed);
        succeed(&server);
        fail(&server, ErrorCode::Overloaded);
        let failure = delete_two_tags(&server, ID).await.unwrap_err();
        assert_eq!((failure.code, failure.log_time_ms), (ErrorCode::UnknownOutcome, 0));
    });
}

#[test]
fn write_with_several_parts_needs_a_session_that_can_register() {
    run("", async |server| {
        let failure =
            delete_two_tags(&server, v1::RequestId { register_until_ms: 0, ..ID }).await.unwrap_err();
        assert_eq!((failure.log_time_ms, server.backend.executed()), (LOG_TIME_MS, vec![]));
    });
}

#[test]
fn registration_limit_is_restored_for_later_writes() {
    let (limits, later) = (RegistrationLimits::default(), v1::RequestId { register_until_ms: 0, ..ID });
    assert_eq!(limits.restore(later, LOG_TIME_MS), later);
    assert_eq!([limits.restore(ID, LOG_TIME_MS), limits.restore(later, LOG_TIME_MS)], [ID; 2]);
}

#[test]
fn settle_searches_other_slices_only_after_a_failed_condition() {
    run("", async |server| {
        let (gateway, caller) = (server.gateway(), server.admin());
        let request = v1::Settle { shard: 1, request_id: Some(ID), ..Default::default() };
        server.backend.respond(&v1::SettleReply::default());
        assert!(!settling::settle(&gateway, &caller, request.clone()).await.unwrap().applied);
        assert_eq!(server.backend.executed().len(), 1);

        server.backend.respond(&v1::SettleReply { condition_failed: true, ..Default::default() });
        (1..SHARD_COUNT).for_each(|_| server.backend.respond(&v1::SettleReply::default()));
        server.backend.respond(&v1::SettleReply { applied: true, version: 9, ..Default::default() });
        assert_eq!(settling::settle(&gateway, &caller, request).await.unwrap().version, 9);
    });
}

#[test]
fn merged_page_ends_where_a_shard_has_unread_keys() {
    let merge = |items_max, pages: &[(&[&'static str], bool)]| {
        let item = |key: &&'static str| v1::ScanItem { key: (*key).into(), ..Default::default() };
        let page = |(keys, more): &(&[&'static str], bool)| v1::ScanReply {
            items: keys.iter().map(item).collect(),
            more: *more,
            ..Default::default()
        };
        let empty = MergedPage::new(&v1::Scan { items_max, ..Default::default() });
        let merged = pages.iter().map(page).fold(empty, MergedPage::with).finish();
        let keys: Vec<u8> = merged.items.iter().map(|item| item.key[0]).collect();
        (String::from_utf8(keys).unwrap(), merged.more)
    };
    assert_eq!(merge(9, &[(&["a", "d"], false), (&["b", "c"], false)]), ("abcd".into(), false));
    assert_eq!(merge(9, &[(&["a", "d"], false), (&["b", "c"], true)]), ("abc".into(), true));
    assert_eq!(merge(2, &[(&["a", "d"], false), (&["b", "c"], false)]), ("ab".into(), true));
    assert_eq!(merge(9, &[(&["a"], false), (&[], true)]), (String::new(), true));
}
