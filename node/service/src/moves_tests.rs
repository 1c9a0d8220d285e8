//! Tests of the HTTP front ends while hash ranges move. The fake cluster has four slices.

use bytes::Bytes;
use futures_util::future::join;
use krita_node_failure::Failure;
use krita_proto::error::ErrorCode;
use krita_proto::ring::HashRange;
use krita_proto::routing::ring_position;
use krita_proto::sharding::{ShardNumber, ShardRing};
use krita_proto::v1;
use krita_proto::v1::key_outcome::Outcome;
use krita_proto::v1::operation::Operation;

use crate::batches::batch;
use crate::batches::coordinator::{atomic_id, session_slice};
use crate::settling::settle;
use crate::testing::{SHARD_COUNT, TestServer, key_on, run};

const ID: v1::RequestId = v1::RequestId {
    session: 7,
    sequence: 1,
    lowest_unacknowledged: 1,
    register_until_ms: 9,
    coordinate_by_key: false,
    separable: false,
};

fn one_shard() -> Option<ShardRing> {
    ShardRing::new(SHARD_COUNT, vec![(0, ShardNumber(9))])
}

/// Shard 9 owns the positions before `position`, and shard 10 the others.
fn split_at(position: u64) -> Option<ShardRing> {
    ShardRing::new(SHARD_COUNT, vec![(0, ShardNumber(9)), (position, ShardNumber(10))])
}

fn put(key: Bytes) -> v1::Operation {
    v1::Operation { operation: Some(Operation::Put(v1::OperationPut { key, ..Default::default() })) }
}

fn written(count: usize) -> v1::BatchReply {
    v1::BatchReply { results: vec![v1::OperationResult::default(); count], ..Default::default() }
}

/// Runs a request whose first attempt fails while the ring changes.
async fn while_moving<T>(
    server: &TestServer,
    failure: Failure,
    to: Option<ShardRing>,
    request: impl Future<Output = T>,
) -> T {
    server.backend.respond_first(&failure.to_wire());
    join(request, async { server.backend.set_ring(to) }).await.0
}

#[test]
fn redirected_request_is_retried_until_its_deadline() {
    run("", async |server| {
        server.backend.set_ring(one_shard());
        // Keep redirecting for twice the time limit that applies to retries while a shard has no leader.
        (0..120).for_each(|_| server.backend.respond(&Failure::not_owner().to_wire()));
        server.backend.respond(&v1::GetReply::default());
        let (gateway, caller) = (server.gateway(), server.admin());
        let get = v1::Get { key: key_on(4), timeout_ms: 5_000, ..Default::default() };
        while_moving(&server, Failure::not_owner(), split_at(1), gateway.execute(&caller, &get))
            .await
            .unwrap();
        let shards = server.backend.shards();
        assert_eq!((shards.first(), shards.last()), (Some(&9), Some(&10)));
    });
}

#[test]
fn batch_keeps_one_part_per_slice_after_a_merge() {
    run("", async |server| {
        server.backend.set_ring(one_shard());
        let done = v1::BatchPartReply { results: written(1).results, ..Default::default() };
        server.backend.respond(&v1::BatchReply { parts: vec![done; 2], ..Default::default() });
        let operations = vec![put(key_on(1)), put(key_on(2))];
        let request = v1::KeyBatch { operations, request_id: Some(ID), ..Default::default() };
        batch(&server.gateway(), &server.admin(), request, None).await.unwrap();
        assert_eq!(server.backend.shards(), [9]);
        let sent = server.backend.messages::<v1::Batch>().remove(0);
        let parts: Vec<_> = sent.parts.iter().map(|part| (part.operations, part.request_id)).collect();
        assert_eq!((sent.request_id, parts), (None, vec![(1, Some(ID)); 2]));
    });
}

#[test]
fn failed_condition_in_a_bundle_fails_only_its_operation_and_names_its_position_in_the_batch() {
    run("", async |server| {
        server.load_newest_metadata();
        server.backend.set_ring(one_shard());
        let done = v1::BatchPartReply { results: written(1).results, ..Default::default() };
        let error = Some(Failure::new(ErrorCode::ConditionFailed, "").to_wire());
        let parts = vec![v1::BatchPartReply { error, ..Default::default() }, done];
        server.backend.respond(&v1::BatchReply { parts, ..Default::default() });
        let request = v1::KeyBatch { operations: vec![put(key_on(2)), put(key_on(1))], ..Default::default() };
        let outcomes = batch(&server.gateway(), &server.admin(), request, None).await.unwrap().outcomes;
        assert_eq!(server.backend.shards(), [9]);
        assert_eq!((outcomes[0].shard, outcomes[1].shard), (9, 9));
        assert!(matches!(outcomes[0].outcome, Some(Outcome::Result(_))));
        assert!(matches!(&outcomes[1].outcome, Some(Outcome::Error(error)) if error.operation == 1));
    });
}

/// Sends a batch of two puts in one slice, and meanwhile splits the slice between the two keys. Returns whether each
/// put succeeded.
async fn batch_in_divided_slice(server: &TestServer, request_id: Option<v1::RequestId>) -> Vec<bool> {
    let slice = HashRange::of_slice(1, SHARD_COUNT);
    let keys = (0..).map(|number: u32| Bytes::from(format!("shop/{number}")));
    let keys: Vec<Bytes> = keys.filter(|key| slice.contains(ring_position(key))).take(2).collect();
    let ring = split_at(ring_position(&keys[0]).max(ring_position(&keys[1])));
    // With a request ID, the puts stay in one request.
    let parts = if request_id.is_some() { 1 } else { 2 };
    (0..parts).for_each(|_| server.backend.respond(&written(2 / parts)));
    let request =
        v1::KeyBatch { operations: keys.into_iter().map(put).collect(), request_id, ..Default::default() };
    let (gateway, caller) = (server.gateway(), server.admin());
    let reply =
        while_moving(server, Failure::range_moved(slice), ring, batch(&gateway, &caller, request, None))
            .await;
    reply.unwrap().outcomes.iter().map(|it| matches!(it.outcome, Some(Outcome::Result(_)))).collect()
}

#[test]
fn batch_without_a_request_id_is_split_when_its_slice_is_divided() {
    run("", async |server| {
        assert_eq!(batch_in_divided_slice(&server, None).await, [true, true]);
        assert_eq!(server.backend.shards(), [1, 9, 10]);
    });
}

#[test]
fn request_id_is_never_used_for_two_parts_of_a_slice() {
    run("", async |server| {
        assert_eq!(batch_in_divided_slice(&server, Some(ID)).await, [true, true]);
        let sent = server.backend.messages::<v1::Batch>();
        let sent: Vec<_> = sent.iter().map(|it| (it.operations.len(), it.request_id)).collect();
        assert_eq!(sent, [(2, Some(ID)); 2], "the writes stay together, as one transaction");
    });
}

/// Sends two puts of one slice with a request ID. Returns whether each succeeded.
async fn puts_of_one_slice(server: &TestServer) -> Vec<bool> {
    let slice = HashRange::of_slice(1, SHARD_COUNT);
    let keys = (0..1_000).map(|number: u32| Bytes::from(format!("shop/{number}")));
    let operations = keys.filter(|key| slice.contains(ring_position(key))).take(2).map(put).collect();
    let request = v1::KeyBatch { operations, request_id: Some(ID), ..Default::default() };
    let reply = batch(&server.gateway(), &server.admin(), request, None).await.unwrap();
    reply.outcomes.iter().map(|it| matches!(it.outcome, Some(Outcome::Result(_)))).collect()
}

#[test]
fn failed_condition_under_a_request_id_fails_only_its_operation() {
    run("", async |server| {
        server.load_newest_metadata();
        let failed = Failure::new(ErrorCode::ConditionFailed, "").to_wire();
        for _attempt in 0..2 {
            server.backend.respond(&failed);
            let done = v1::BatchPartReply { results: written(1).results, ..Default::default() };
            let parts = vec![done, v1::BatchPartReply { error: Some(failed.clone()), ..Default::default() }];
            server.backend.respond(&v1::BatchReply { parts, ..Default::default() });
            assert_eq!(puts_of_one_slice(&server).await, [true, false]);
        }
        let sent = server.backend.messages::<v1::Batch>();
        assert_eq!(sent[0].request_id, Some(v1::RequestId { separable: true, ..ID }));
        assert_ne!(sent[1].parts[0].receipt_id, sent[1].parts[1].receipt_id);
        assert_eq!(sent[1].parts, sent[3].parts, "a retry has the same fingerprints");

        server.backend.respond(&v1::SettleReply { failed: true, ..Default::default() });
        server.backend.respond(&v1::SettleReply { applied: true, ..Default::default() });
        let request = v1::Settle { key: key_on(1), request_id: Some(ID), ..Default::default() };
        assert!(
            settle(&server.gateway(), &server.admin(), request, Some(false), None).await.unwrap().applied
        );
        let fingerprint = server.backend.fingerprints().pop().flatten().unwrap();
        assert_eq!(fingerprint.id.0[..], sent[1].parts[0].receipt_id[..]);
    });
}

#[test]
fn settle_of_an_atomic_batch_goes_to_its_coordinator_shard() {
    run("", async |server| {
        let slice = session_slice(&atomic_id(ID), SHARD_COUNT).0;
        server.backend.set_ring(split_at(ring_position(&key_on(slice))));
        server.backend.respond(&v1::TransactReply::default());
        server.backend.respond(&v1::SettleReply { applied: true, ..Default::default() });
        let (gateway, caller, request_id) = (server.gateway(), server.admin(), Some(ID));
        let operations = vec![put(key_on(slice))];
        let request = v1::KeyBatch { operations, request_id, atomic: true, ..Default::default() };
        batch(&gateway, &caller, request, None).await.unwrap();
        let request = v1::Settle { key: key_on(slice), request_id, ..Default::default() };
        settle(&gateway, &caller, request, Some(true), None).await.unwrap();
        assert_eq!(server.backend.shards(), [9, 9]);
    });
}

#[test]
fn settle_must_name_a_key() {
    run("", async |server| {
        server.backend.set_ring(split_at(100));
        let request = v1::Settle { shard: 1, request_id: Some(ID), ..Default::default() };
        let failure = settle(&server.gateway(), &server.admin(), request, None, None).await.unwrap_err();
        assert_eq!(failure.code, ErrorCode::InvalidArgument);
    });
}

#[test]
fn range_lock_is_sent_to_both_shards_after_a_split() {
    run("", async |server| {
        server.backend.set_ring(one_shard());
        (0..2).for_each(|_| server.backend.respond(&written(0)));
        let lock = v1::LockRequest { ranges: vec![v1::LockRange::default()], ..Default::default() };
        let request = v1::KeyBatch { lock: Some(lock), ..Default::default() };
        let (gateway, caller, moved) =
            (server.gateway(), server.admin(), Failure::range_moved(HashRange::ALL));
        while_moving(&server, moved, split_at(100), batch(&gateway, &caller, request, None)).await.unwrap();
        let sent = server.backend.messages::<v1::Batch>().into_iter().filter_map(|part| part.hash_range);
        let sent: Vec<_> = sent.map(|range| (range.first, range.last)).collect();
        assert_eq!(sent, [(0, u64::MAX), (0, 99), (100, u64::MAX)]);
    });
}
