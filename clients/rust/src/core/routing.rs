//! Maps a request to the shard that should serve it.
//!
//! A request for data names a slice, and has an **anchor**: one position of the ring, which is the same for every
//! attempt. Its owner serves the request and records the outcome. An admin request names a shard by its number.

use krita_proto::ring::{HashRange, Ring};
use krita_proto::routing::ring_position;
use krita_proto::v1;
use krita_proto::v1::operation::Operation as Wire;

use crate::core::message::Request;
use crate::core::session::SessionScope;

/// What selects the shard of a request.
enum Anchor {
    Position(u64),
    /// The first position of the request's slice.
    Slice,
    Shard(u32),
}

/// Returns the number of the shard that serves a request for `slice`.
pub fn shard_for(ring: &Ring, slice: u32, request: &Request) -> u32 {
    if ring.is_plain() {
        return slice;
    }
    match anchor(request) {
        Anchor::Position(position) => ring.shard_at(position),
        Anchor::Slice => ring.shard_at(range_of_slice(ring, slice).first()),
        Anchor::Shard(shard) => shard,
    }
}

/// Returns the session for a write to `slice`. In a divided slice, each shard's part has its own session, because a
/// shard does not know the sessions that another shard registers.
pub fn session_for(ring: &Ring, slice: u32, request: &Request) -> SessionScope {
    let whole = SessionScope::of_slice(slice);
    if ring.is_plain() {
        return whole;
    }
    let range = range_of_slice(ring, slice);
    let Some(position) = position_of(request) else { return whole };
    let part = ring.parts(range).find(|(_, part)| part.contains(position));
    part.map_or(whole, |(_, part)| SessionScope { slice, offset: part.first() - range.first() })
}

/// Returns the position of a request's anchor, or `None` if the request is routed by its slice or shard number.
pub fn position_of(request: &Request) -> Option<u64> {
    match anchor(request) {
        Anchor::Position(position) => Some(position),
        Anchor::Slice | Anchor::Shard(_) => None,
    }
}

/// Whether a request that must run on one shard now spans several, so that the sender must plan it again.
pub fn is_divided(ring: &Ring, slice: u32, request: &Request) -> bool {
    let named = |range: &Option<v1::HashRange>| range.as_ref().and_then(HashRange::from_wire);
    let span = if let Request::Batch(batch) = request {
        named(&batch.hash_range).or_else(|| span_of_keys(&batch.operations))
    } else if let Request::Scan(scan) = request {
        // A snapshot's view keeps its original hash range, so a scan of it is never divided.
        (!scan.of_moment).then(|| named(&scan.hash_range).unwrap_or(range_of_slice(ring, slice)))
    } else {
        None
    };
    span.is_some_and(|span| ring.owner_of(span).is_none())
}

fn anchor(request: &Request) -> Anchor {
    let of_key = |key: &[u8]| Anchor::Position(ring_position(key));
    let or_slice = |position: Option<u64>| position.map_or(Anchor::Slice, Anchor::Position);
    match request {
        Request::Put(v1::Put { key, .. })
        | Request::Delete(v1::Delete { key, .. })
        | Request::Get(v1::Get { key, .. })
        | Request::Acquire(v1::Acquire { key, .. })
        | Request::Wait(v1::Wait { key, .. }) => of_key(key),
        Request::Batch(batch) => {
            or_slice(batch.hash_range.map(|range| range.first).or_else(|| anchor_of_batch(&batch.operations)))
        }
        Request::Scan(scan) => or_slice(scan.hash_range.map(|range| range.first)),
        Request::Transact(v1::Transact { position, .. }) | Request::Settle(v1::Settle { position, .. }) => {
            or_slice(*position)
        }
        Request::Verify(v1::Verify { shard, .. })
        | Request::ShardOrder(v1::ShardOrder { shard, .. })
        | Request::VerifyIndex(v1::VerifyIndex { shard, .. }) => Anchor::Shard(*shard),
        Request::Moment(_)
        | Request::ClusterStatus(_)
        | Request::NodeStatus(_)
        | Request::Scrub(_)
        | Request::ClusterRead(_)
        | Request::ClusterChange(_)
        | Request::NodeOrder(_)
        | Request::ListLocks(_)
        | Request::Watch(_)
        | Request::Query(_)
        | Request::DeleteRange(_)
        | Request::ListIndexes(_) => Anchor::Slice,
    }
}

/// The position of the first written key, or else of the first key.
fn anchor_of_batch(operations: &[v1::Operation]) -> Option<u64> {
    let first_write = operations.iter().find(|operation| !matches!(operation.operation, Some(Wire::Get(_))));
    first_write.or(operations.first())?.key().map(|key| ring_position(key))
}

fn span_of_keys(operations: &[v1::Operation]) -> Option<HashRange> {
    let positions = operations.iter().filter_map(v1::Operation::key).map(|key| ring_position(key));
    HashRange::new(positions.clone().min()?, positions.max()?)
}

/// Returns the hash range of a slice. The slice number may be outdated, if the cluster was re-created with fewer
/// slices.
fn range_of_slice(ring: &Ring, slice: u32) -> HashRange {
    HashRange::of_slice(slice.clamp(1, ring.slice_count()), ring.slice_count())
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    const MIDDLE: u64 = 1 << 63;

    /// One slice, which shards 4 and 9 share.
    fn divided() -> Ring {
        Ring::new(1, vec![(0, 4), (MIDDLE, 9)]).unwrap()
    }

    fn key_on(shard: u32) -> Bytes {
        (0..)
            .map(|number| Bytes::from(format!("k{number}")))
            .find(|key| divided().shard_of(key) == shard)
            .unwrap()
    }

    fn put(shard: u32) -> Request {
        Request::Put(v1::Put { key: key_on(shard), ..Default::default() })
    }

    #[test]
    fn data_requests_are_routed_by_anchor_and_admin_requests_by_shard_number() {
        let settle = |position| Request::Settle(v1::Settle { shard: 1, position, ..Default::default() });
        let verify = Request::Verify(v1::Verify { shard: 7, timeout_ms: 0 });
        let requests = [put(4), put(9), settle(position_of(&put(9))), settle(None), verify];
        assert_eq!(requests.map(|request| shard_for(&divided(), 1, &request)), [4, 9, 9, 4, 7]);
    }

    #[test]
    fn each_part_of_a_divided_slice_has_its_own_session() {
        let offsets = [4, 9].map(|shard| session_for(&divided(), 1, &put(shard)).offset);
        assert_eq!(offsets, [0, MIDDLE]);
        assert_eq!(session_for(&Ring::plain(1), 1, &put(9)), SessionScope::of_slice(1));
    }

    #[test]
    fn only_batches_and_non_snapshot_scans_are_split_between_shards() {
        let batch = |shards: &[u32]| {
            let get = |shard: &u32| Wire::Get(v1::OperationGet { key: key_on(*shard), shared: false });
            let operations = shards.iter().map(|shard| v1::Operation { operation: Some(get(shard)) });
            Request::Batch(v1::Batch { shard: 1, operations: operations.collect(), ..Default::default() })
        };
        let scan = |of_moment| Request::Scan(v1::Scan { shard: 1, of_moment, ..Default::default() });
        let requests = [batch(&[4, 9]), batch(&[9]), scan(false), scan(true), put(9)];
        assert_eq!(
            requests.map(|request| is_divided(&divided(), 1, &request)),
            [true, false, true, false, false]
        );
    }
}
