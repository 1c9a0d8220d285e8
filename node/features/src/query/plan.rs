//! Divides a page of a query into parts, which cover its keys exactly, and finds the shard of each. Plain data.

use krita_node_failure::Failure;
use krita_node_machine::command::step::KeyRange;
use krita_node_metadata::{MAP_SHARDS_MAX, MetaState, Transfer};
use krita_node_request::topology::cluster::Cluster;
use krita_node_shard::replica::reads::snapshot_ended;
use krita_proto::placement::KeyPlacement;
use krita_proto::ring::HashRange;
use krita_proto::sharding::{ShardNumber, ShardRing, SliceNumber};
use krita_proto::v1;

/// A hash range that one shard reads.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct PlannedRead {
    pub(super) shard: ShardNumber,
    pub(super) hash_range: HashRange,
    pub(super) view: Option<View>,
}

/// Where a snapshot has pinned a part. The view stays on its shard when the hash range moves.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct View {
    pub(super) held_by: u32,
    pub(super) applied_index: u64,
    /// Other shards that may have the view, the most likely one last.
    other_shards: Vec<ShardNumber>,
}

/// One part for each shard that can have a key of the range.
pub(super) fn of_ring(ring: &ShardRing, range: &KeyRange) -> Vec<PlannedRead> {
    let parts = ring.parts(ring.placement().positions(&range.start, &range.end));
    parts.map(|(shard, hash_range)| PlannedRead { shard, hash_range, view: None }).collect()
}

/// Like [`of_snapshot`], but fails if the node of a view has left the cluster.
pub(super) fn of_held_snapshot(
    snapshot: &v1::MomentReply,
    keys: &KeyRange,
    ring: &ShardRing,
    cluster: &Cluster,
    state: &MetaState,
) -> Result<Vec<PlannedRead>, Failure> {
    let past = state.recent_transfers().iter().map(|past| past.transfer);
    let transfers: Vec<_> = past.chain(state.transfers().map(|(_, transfer)| transfer)).collect();
    let parts = of_snapshot(snapshot, keys, ring, &transfers)?;
    let is_held = parts.iter().flat_map(|part| &part.view).all(|view| cluster.has_member(view.held_by));
    is_held.then_some(parts).ok_or_else(snapshot_ended)
}

/// The parts of a snapshot that can have some of `keys`. A snapshot that lists only slices does not name their shards,
/// so the candidates are each slice's owner and the shards of the `transfers` that have moved it, which must be ordered
/// oldest first.
///
/// # Errors
/// The snapshot covers neither the ring nor one position exactly, or it lacks a part that the keys need.
fn of_snapshot(
    snapshot: &v1::MomentReply,
    keys: &KeyRange,
    ring: &ShardRing,
    transfers: &[Transfer],
) -> Result<Vec<PlannedRead>, Failure> {
    let parts = match snapshot.parts.is_empty() {
        true => of_slices(snapshot, ring, transfers),
        false => of_listed_parts(&snapshot.parts, ring.slice_count()),
    };
    let mut parts = parts.ok_or_else(|| {
        Failure::invalid("the snapshot of a query must be the unchanged reply that opened it")
    })?;
    // The snapshot can be older than the cluster's hash tags. One of a single position is always that of a tag.
    let is_of_tag = matches!(&parts[..], [only] if only.hash_range.width() == 1);
    let placement = KeyPlacement::from_wire(snapshot.hash_tags || is_of_tag);
    let positions = match parts.iter().find(|part| !part.is_missing()) {
        // Any part can tell that an empty range has no keys.
        Some(part) if keys.is_empty() => part.hash_range,
        Some(_) | None => placement.positions(&keys.start, &keys.end),
    };
    if matches!(&parts[..], [only] if !only.hash_range.covers(positions)) {
        return Err(Failure::outside_snapshot());
    }
    parts.retain(|part| part.hash_range.intersection(positions).is_some());
    match parts.iter().find(|part| part.is_missing()) {
        Some(part) => Err(Failure::missing_from_snapshot(part.shard)),
        None => Ok(parts),
    }
}

impl PlannedRead {
    /// Whether the part's shard was unavailable when the snapshot was taken.
    fn is_missing(&self) -> bool {
        self.view.as_ref().is_some_and(|view| view.held_by == 0)
    }

    /// Moves on to the next shard that may have the part's view. Returns false if there is none.
    pub(super) fn try_other_shard(&mut self) -> bool {
        let other = self.view.as_mut().and_then(|view| view.other_shards.pop());
        self.shard = other.unwrap_or(self.shard);
        other.is_some()
    }
}

fn of_listed_parts(listed: &[v1::SnapshotPart], slice_count: u32) -> Option<Vec<PlannedRead>> {
    let parts = listed.iter().map(|part| {
        let view =
            View { held_by: part.held_by, applied_index: part.applied_index, other_shards: Vec::new() };
        let hash_range = HashRange::from_wire(part.hash_range.as_ref()?)?;
        Some(PlannedRead { shard: ShardNumber(part.shard_number), hash_range, view: Some(view) })
    });
    let parts: Vec<PlannedRead> = parts.collect::<Option<_>>()?;
    // The snapshot of a range inside a hash tag.
    if matches!(&parts[..], [only] if only.hash_range.width() == 1) {
        return Some(parts);
    }
    let ring = ShardRing::new(
        slice_count,
        parts.iter().map(|part| (part.hash_range.first(), part.shard)).collect(),
    )?;
    let is_exact = ring.shards().eq(parts.iter().map(|part| (part.shard, part.hash_range)));
    (is_exact && parts.len() <= MAP_SHARDS_MAX).then_some(parts)
}

fn of_slices(
    snapshot: &v1::MomentReply,
    ring: &ShardRing,
    transfers: &[Transfer],
) -> Option<Vec<PlannedRead>> {
    let slice_count = ring.slice_count();
    if [snapshot.applied_index.len(), snapshot.held_by.len()] != [slice_count as usize; 2] {
        return None;
    }
    let views = snapshot.held_by.iter().zip(&snapshot.applied_index);
    let parts = SliceNumber::all(slice_count).zip(views).map(|(slice, (&held_by, &applied_index))| {
        let hash_range = slice.range(slice_count);
        let (shard, mut other_shards) = (ring.shard_at(hash_range.first()), Vec::new());
        let moves = transfers.iter().filter(|transfer| transfer.range.intersection(hash_range).is_some());
        for other in moves.flat_map(|transfer| [transfer.source, transfer.target]) {
            other_shards.retain(|known| *known != other);
            other_shards.extend(Some(other).filter(|other| *other != shard));
        }
        PlannedRead { shard, hash_range, view: Some(View { held_by, applied_index, other_shards }) }
    });
    Some(parts.collect())
}

#[cfg(test)]
mod tests {
    use krita_proto::error::ErrorCode;

    use super::*;

    fn snapshot(parts: &[(u32, u64, u64)]) -> v1::MomentReply {
        let part = |&(shard_number, first, last): &(u32, u64, u64)| v1::SnapshotPart {
            hash_range: Some(v1::HashRange { first, last }),
            shard_number,
            // Shard 9 is missing.
            held_by: u32::from(shard_number != 9),
            ..Default::default()
        };
        v1::MomentReply { parts: parts.iter().map(part).collect(), hash_tags: true, ..Default::default() }
    }

    /// The shards that a query of `keys` reads.
    fn shards(parts: &[(u32, u64, u64)], keys: KeyRange) -> Result<Vec<u32>, ErrorCode> {
        let ring = ShardRing::plain(2).with_placement(KeyPlacement::HashTag);
        let parts = of_snapshot(&snapshot(parts), &keys, &ring, &[]).map_err(|failure| failure.code)?;
        Ok(parts.iter().map(|part| part.shard.0).collect())
    }

    fn range(start: &'static str, end: &'static str) -> KeyRange {
        KeyRange { start: start.into(), end: end.into() }
    }

    #[test]
    fn query_fails_only_if_it_needs_a_missing_part() {
        let parts = [(9, 0, 9), (3, 10, u64::MAX)];
        assert_eq!(shards(&parts, range("a", "b")), Err(ErrorCode::SnapshotEnded));
        assert_eq!(shards(&parts, range("{ann}/", "{ann}0")), Ok(vec![3]));
        assert_eq!(shards(&parts, range("b", "b")), Ok(vec![3]));
    }

    #[test]
    fn snapshot_from_before_hash_tags_is_read_in_all_parts() {
        let snapshot = v1::MomentReply { hash_tags: false, ..snapshot(&[(7, 0, 9), (3, 10, u64::MAX)]) };
        let ring = ShardRing::plain(2).with_placement(KeyPlacement::HashTag);
        assert_eq!(of_snapshot(&snapshot, &range("{ann}/", "{ann}0"), &ring, &[]).unwrap().len(), 2);
    }

    #[test]
    fn snapshot_of_one_position_serves_only_its_tag() {
        let position = KeyPlacement::HashTag.position(b"{ann}");
        let parts = [(3, position, position)];
        assert_eq!(shards(&parts, range("{ann}/", "{ann}0")), Ok(vec![3]));
        assert_eq!(shards(&parts, range("{bob}/", "{bob}0")), Err(ErrorCode::InvalidArgument));
        assert_eq!(shards(&parts, range("a", "")), Err(ErrorCode::InvalidArgument));
    }

    #[test]
    fn snapshot_must_cover_the_ring_exactly() {
        let is_valid = |parts: &[_]| shards(parts, KeyRange::default()).is_ok();
        assert!(is_valid(&[(7, 0, 9), (3, 10, u64::MAX)]));
        assert!(!is_valid(&[(7, 0, 8), (3, 10, u64::MAX)]), "a gap");
        assert!(!is_valid(&[(7, 0, 10), (3, 10, u64::MAX)]), "an overlap");
        assert!(!is_valid(&[(7, 0, 9)]) && !is_valid(&[(0, 0, u64::MAX)]) && !is_valid(&[]));
    }
}
