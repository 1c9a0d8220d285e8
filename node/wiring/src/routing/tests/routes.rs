//! Decoding against a ring of four slices: shard 7 owns the first two and half of the third, and shard 5 the rest.

use std::time::Duration;

use krita_node_request::message::Message;
use krita_node_request::validated::ShardRequest;
use krita_proto::error::ErrorCode;
use krita_proto::sharding::{ShardNumber, ShardRing};
use krita_proto::v1;
use krita_proto::v1::operation::Operation;

use super::*;

fn decode<M: Clone + Into<Message>>(message: &M) -> Result<ShardRequest, ErrorCode> {
    let ring = ShardRing::new(4, vec![(0, ShardNumber(7)), (eighth(6).first(), ShardNumber(5))]).unwrap();
    let request = ShardRequest::of_node(message.clone(), &ring, Duration::from_secs(1));
    request.map_err(|failure| failure.code)
}

/// Returns the shard and the slice to which a message is routed.
fn route<M: Clone + Into<Message>>(message: &M) -> Result<(u32, u32), ErrorCode> {
    decode(message).map(|request| (request.shard.0, request.slice.0))
}

fn key(of_eighth: u32) -> Bytes {
    keys_in(eighth(of_eighth), 1).remove(0)
}

fn put(of_eighth: u32) -> v1::Operation {
    let put = v1::OperationPut { key: key(of_eighth), ..Default::default() };
    v1::Operation { operation: Some(Operation::Put(put)) }
}

fn get(of_eighth: u32) -> v1::Operation {
    v1::Operation { operation: Some(Operation::Get(v1::OperationGet { key: key(of_eighth), shared: false })) }
}

#[test]
fn key_request_is_routed_to_the_shard_and_slice_of_its_key() {
    let routes = [1, 3, 5, 6, 8].map(|at| route(&v1::Get { key: key(at), ..Default::default() }).unwrap());
    assert_eq!(routes, [(7, 1), (7, 2), (7, 3), (5, 3), (5, 4)]);
}

#[test]
fn batch_that_spans_two_slices_is_rejected_even_within_one_shard() {
    let batch = v1::Batch { shard: 1, operations: vec![put(1), put(3)], ..Default::default() };
    assert_eq!(route(&batch), Err(ErrorCode::InvalidArgument));
}

#[test]
fn batch_that_names_no_slice_is_routed_by_its_first_written_key() {
    let decoded = |operations| {
        let request = decode(&v1::Batch { operations, ..Default::default() }).unwrap();
        (request.shard.0, request.slice.0, request.spans_shards)
    };
    assert_eq!(decoded(vec![get(1), put(3), put(5)]), (7, 2, false));
    assert_eq!(decoded(vec![put(8), put(1)]), (5, 4, true));
}

#[test]
fn batch_in_a_divided_slice_is_routed_by_its_first_written_key() {
    let request =
        decode(&v1::Batch { shard: 3, operations: vec![get(5), put(6)], ..Default::default() }).unwrap();
    assert_eq!((request.shard.0, request.spans_shards), (5, true));
}

#[test]
fn per_key_read_is_forwarded_as_linearizable() {
    let get = v1::Get { key: key(1), timeout_ms: 9, ..Default::default() };
    let request = decode(&v1::Get { consistency: v1::Consistency::PerKey.into(), ..get.clone() }).unwrap();
    assert_eq!((request.consistency, request.message()), (v1::Consistency::Linearizable, get.into()));
}

#[test]
fn only_confirmed_reads_of_the_current_state_have_proofs() {
    let batch = |operations| v1::Batch { operations, prove: true, ..Default::default() };
    assert!(decode(&batch(vec![get(1)])).unwrap().proves);
    assert_eq!(route(&batch(vec![get(1), put(2)])), Err(ErrorCode::InvalidArgument));
    let check = |condition| {
        let operation = Some(Operation::Check(v1::OperationCheck { key: key(1), condition }));
        batch(vec![v1::Operation { operation }])
    };
    assert!(!decode(&check(None)).unwrap().changes_data());
    assert_eq!(route(&check(Some(v1::Condition::default()))), Err(ErrorCode::InvalidArgument));
    assert_eq!(route(&v1::Batch { prove: false, ..check(None) }), Err(ErrorCode::InvalidArgument));
    let scan = v1::Scan { shard: 1, prove: true, timeout_ms: 9, ..Default::default() };
    assert_eq!(route(&v1::Scan { of_moment: true, ..scan.clone() }), Err(ErrorCode::InvalidArgument));
    let mut stale = decode(&scan).unwrap();
    stale.set_consistency(v1::Consistency::Any);
    let forwarded = v1::Scan { consistency: v1::Consistency::Any.into(), prove: false, ..scan };
    assert_eq!((stale.proves, stale.message()), (false, forwarded.into()));
}

#[test]
fn scan_is_rejected_unless_one_shard_owns_its_hash_range() {
    let scan = |shard, range: Option<HashRange>| {
        route(&v1::Scan { shard, hash_range: range.map(HashRange::to_wire), ..Default::default() })
    };
    assert_eq!((scan(2, None), scan(3, None)), (Ok((7, 2)), Err(ErrorCode::RangeMoved)));
    assert_eq!(
        (scan(3, Some(eighth(6))), scan(1, Some(HashRange::ALL))),
        (Ok((5, 3)), Err(ErrorCode::RangeMoved))
    );
    assert_eq!(scan(5, None), Err(ErrorCode::InvalidArgument));
}

#[test]
fn snapshot_page_is_accepted_after_its_part_was_divided() {
    assert_eq!(route(&v1::Scan { shard: 3, of_moment: true, held_by: 2, ..Default::default() }), Ok((7, 3)));
}

#[test]
fn settle_in_a_divided_slice_requires_a_key_or_a_ring_position() {
    let request_id = Some(v1::RequestId { session: 1, sequence: 1, ..Default::default() });
    let settle = v1::Settle { shard: 3, request_id, ..Default::default() };
    assert_eq!(route(&settle), Err(ErrorCode::RangeMoved));
    assert_eq!(route(&v1::Settle { key: key(6), ..settle.clone() }), Ok((5, 3)));
    let at_start = v1::Settle { key: key(6), position: Some(eighth(5).first()), ..settle.clone() };
    assert_eq!(route(&at_start), Ok((7, 3)));
    assert_eq!(route(&v1::Settle { shard: 4, ..settle }), Ok((5, 4)));
}

#[test]
fn transaction_is_routed_to_the_owner_of_its_ring_position() {
    let transact = |position| {
        route(&v1::Transact { shard: 3, position, operations: vec![put(1)], ..Default::default() })
    };
    assert_eq!((transact(None), transact(Some(eighth(6).first()))), (Ok((7, 3)), Ok((5, 3))));
    assert_eq!(transact(Some(0)), Err(ErrorCode::InvalidArgument));
}

#[test]
fn admin_request_is_routed_by_shard_number() {
    assert_eq!(route(&v1::Verify { shard: 7, ..Default::default() }), Ok((7, 0)));
}
