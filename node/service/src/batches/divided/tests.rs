//! Tests of divided writes, against a fake backend.

use bytes::Bytes;
use krita_node_failure::Failure;
use krita_node_request::validated::{KeyOperationExt as _, batch_operation};
use krita_proto::error::ErrorCode;
use krita_proto::frame::FrameKind;
use krita_proto::placement::KeyPlacement;
use krita_proto::routing::{BATCH_OPERATIONS_MAX, TRANSACTION_BYTES_MAX};
use krita_proto::sharding::{ShardRing, SliceNumber};
use krita_proto::v1;
use krita_proto::v1::operation::Operation as Kind;

use super::sessions::PartSession;
use super::{plan, settling};
use crate::testing::{LOG_TIME_MS, SHARD_COUNT, TestServer, run};

const ID: v1::RequestId = v1::RequestId {
    session: 7,
    sequence: 1,
    lowest_unacknowledged: 1,
    register_until_ms: LOG_TIME_MS + 20_000,
    coordinate_by_key: false,
    separable: false,
};

fn tagged_ring() -> ShardRing {
    ShardRing::plain(SHARD_COUNT).with_placement(KeyPlacement::HashTag)
}

fn put(key: &'static str, condition: Option<v1::Condition>) -> v1::Operation {
    v1::Operation {
        operation: Some(Kind::Put(v1::OperationPut { key: key.into(), value: Bytes::new(), condition })),
    }
}

fn absent() -> v1::Condition {
    v1::Condition { condition: Some(v1::condition::Condition::IfVersion(0)) }
}

fn delete(key: &'static str) -> v1::Operation {
    v1::Operation { operation: Some(Kind::Delete(v1::OperationDelete { key: key.into(), condition: None })) }
}

fn fail(server: &TestServer, code: ErrorCode) {
    server.backend.respond(&Failure::new(code, "scripted").to_wire());
}

fn succeed(server: &TestServer) {
    server.backend.respond(&v1::BatchReply { results: vec![Default::default()], ..Default::default() });
}

async fn delete_two_tags(
    server: &TestServer,
    id: v1::RequestId,
) -> Result<Vec<v1::OperationResult>, Failure> {
    server.backend.set_ring(Some(tagged_ring()));
    let (gateway, operations) = (server.gateway(), [delete("{ann}"), delete("{bob}")]);
    super::apply(&gateway, &server.admin(), &operations, id, gateway.deadline(0, None)).await
}

#[test]
fn puts_share_a_part_and_conditional_parts_come_first() {
    let operations = [delete("a{1}"), put("b{1}", None), put("{2}", None), put("{3}", Some(absent()))];
    let parts = plan::parts(KeyPlacement::HashTag, &operations);
    let parts: Vec<_> = parts.iter().map(|part| (&part.indexes[..], part.is_conditional)).collect();
    assert_eq!(parts, [(&[2, 3][..], true), (&[0, 1][..], false)]);
}

#[test]
fn part_with_several_positions_can_run_as_a_transaction() {
    let small_put = |number: usize| {
        let (key, value) = (number.to_string().into(), vec![0; 40].into());
        v1::Operation { operation: Some(Kind::Put(v1::OperationPut { key, value, condition: None })) }
    };
    let operations: Vec<v1::Operation> = (0..BATCH_OPERATIONS_MAX).map(small_put).collect();
    for part in plan::parts(KeyPlacement::HashTag, &operations) {
        let bytes = |index: &usize| batch_operation(operations[*index].clone()).unwrap().entry_bytes();
        assert!(part.indexes.iter().map(bytes).sum::<usize>() <= TRANSACTION_BYTES_MAX);
    }

    let add = v1::OperationAdd { key: "b".into(), condition: Some(absent()), ..Default::default() };
    let operations = [put("a", None), v1::Operation { operation: Some(Kind::Add(add)) }];
    assert_eq!(plan::parts(KeyPlacement::HashTag, &operations).len(), 2);
}

#[test]
fn write_leaves_a_marker_and_then_applies_its_parts_under_derived_ids() {
    run("", async |server| {
        server.backend.respond(&v1::SettleReply { divided: true, ..Default::default() });
        (0..2).for_each(|_| succeed(&server));
        assert_eq!(delete_two_tags(&server, ID).await.unwrap().len(), 2);
        assert_eq!(server.backend.executed(), [FrameKind::Settle, FrameKind::Batch, FrameKind::Batch]);
        assert_eq!(server.backend.messages::<v1::Settle>()[0].request_id, Some(ID));
        let marker_slice = SliceNumber(server.backend.messages::<v1::Settle>()[0].shard);
        let ids: Vec<_> =
            server.backend.messages::<v1::Batch>().iter().map(|batch| batch.request_id).collect();
        assert_eq!(
            ids,
            [PartSession::First, PartSession::Last].map(|session| Some(session.request_id(ID, marker_slice)))
        );
    });
}

#[test]
fn failure_after_the_first_part_is_an_unknown_outcome() {
    run("", async |server| {
        server.backend.respond(&v1::SettleReply { divided: true, ..Default::default() });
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
fn settle_searches_other_slices_only_if_it_finds_a_marker() {
    run("", async |server| {
        let gateway = server.gateway();
        let request = v1::Settle { key: "k".into(), request_id: Some(ID), ..Default::default() };
        assert!(
            !settling::follow_marker(&gateway, &request, v1::SettleReply::default()).await.unwrap().applied
        );
        assert_eq!(server.backend.executed(), []);

        let marker = v1::SettleReply { divided: true, ..Default::default() };
        (1..SHARD_COUNT).for_each(|_| server.backend.respond(&v1::SettleReply::default()));
        server.backend.respond(&v1::SettleReply { applied: true, version: 9, ..Default::default() });
        assert_eq!(settling::follow_marker(&gateway, &request, marker).await.unwrap().version, 9);
    });
}
