//! Divides a page of a query into parts, which cover the ring exactly, and finds the shard of each. Plain data.

use krita_node_base::failure::Failure;
use krita_node_meta::{MAP_SHARDS_MAX, Transfer};
use krita_proto::ring::HashRange;
use krita_proto::sharding::{ShardNumber, ShardRing, SliceNumber};
use krita_proto::v1;

/// A hash range that one shard reads.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Part {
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

/// One part for each shard.
pub(super) fn of_ring(ring: &ShardRing) -> Vec<Part> {
    ring.shards().map(|(shard, hash_range)| Part { shard, hash_range, view: None }).collect()
}

/// The parts of a snapshot. A snapshot that lists only slices does not name their shards, so the candidates are each
/// slice's owner and the shards of the `transfers` that have moved it, which must be ordered oldest first.
///
/// # Errors
/// The snapshot does not cover the ring exactly.
pub(super) fn of_snapshot(
    snapshot: &v1::MomentReply,
    ring: &ShardRing,
    transfers: &[Transfer],
) -> Result<Vec<Part>, Failure> {
    let parts = match snapshot.parts.is_empty() {
        true => of_slices(snapshot, ring, transfers),
        false => of_listed_parts(&snapshot.parts, ring.slice_count()),
    };
    parts
        .ok_or_else(|| Failure::invalid("the snapshot of a query must be the unchanged reply that opened it"))
}

impl Part {
    /// Moves on to the next shard that may have the part's view. Returns false if there is none.
    pub(super) fn try_other_shard(&mut self) -> bool {
        let other = self.view.as_mut().and_then(|view| view.other_shards.pop());
        self.shard = other.unwrap_or(self.shard);
        other.is_some()
    }
}

fn of_listed_parts(listed: &[v1::SnapshotPart], slice_count: u32) -> Option<Vec<Part>> {
    let parts = listed.iter().map(|part| {
        let view =
            View { held_by: part.held_by, applied_index: part.applied_index, other_shards: Vec::new() };
        let hash_range = HashRange::from_wire(part.hash_range.as_ref()?)?;
        Some(Part { shard: ShardNumber(part.shard_number), hash_range, view: Some(view) })
    });
    let parts: Vec<Part> = parts.collect::<Option<_>>()?;
    let ring = ShardRing::new(
        slice_count,
        parts.iter().map(|part| (part.hash_range.first(), part.shard)).collect(),
    )?;
    let is_exact = ring.shards().eq(parts.iter().map(|part| (part.shard, part.hash_range)));
    (is_exact && parts.len() <= MAP_SHARDS_MAX).then_some(parts)
}

fn of_slices(snapshot: &v1::MomentReply, ring: &ShardRing, transfers: &[Transfer]) -> Option<Vec<Part>> {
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
        Part { shard, hash_range, view: Some(View { held_by, applied_index, other_shards }) }
    });
    Some(parts.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn snapshot(parts: &[(u32, u64, u64)]) -> v1::MomentReply {
        let part = |&(shard_number, first, last): &(u32, u64, u64)| v1::SnapshotPart {
            hash_range: Some(v1::HashRange { first, last }),
            shard_number,
            ..Default::default()
        };
        v1::MomentReply { parts: parts.iter().map(part).collect(), ..Default::default() }
    }

    #[test]
    fn snapshot_must_cover_the_ring_exactly() {
        let is_valid = |parts: &[_]| of_snapshot(&snapshot(parts), &ShardRing::plain(2), &[]).is_ok();
        assert!(is_valid(&[(7, 0, 9), (3, 10, u64::MAX)]));
        assert!(!is_valid(&[(7, 0, 8), (3, 10, u64::MAX)]), "a gap");
        assert!(!is_valid(&[(7, 0, 10), (3, 10, u64::MAX)]), "an overlap");
        assert!(!is_valid(&[(7, 0, 9)]) && !is_valid(&[(0, 0, u64::MAX)]) && !is_valid(&[]));
    }
}
