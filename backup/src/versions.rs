//! Maps the shards' versions in one snapshot to the slices by which a backup is organized.
//!
//! A shard that takes over a hash range assigns versions above those of the previous owner. So the version of a ring
//! position never decreases, and snapshots from before and after a split or merge are comparable.

use std::ops::RangeInclusive;

use kritaclient::blocking::Snapshot;
use kritaclient::{HashRange, KeyPlacement};

use crate::manifest::Span;

/// The most slices that are copied from one stream of pages. Each slice keeps a file open.
const STREAM_SLICES_MAX: u32 = 64;

/// The version of every ring position.
#[derive(Clone, Debug)]
pub(super) struct Versions {
    slice_count: u32,
    placement: KeyPlacement,
    /// Each shard's hash range and version, in ring order. The ranges cover the whole ring.
    shards: Vec<(HashRange, u64)>,
}

impl Versions {
    pub(super) fn new(slice_count: u32, shards: Vec<(HashRange, u64)>) -> Self {
        Self { slice_count, placement: KeyPlacement::WholeKey, shards }
    }

    pub(super) fn of(snapshot: &Snapshot) -> Self {
        let shards = snapshot.parts().iter().map(|part| (part.hash_range, part.version));
        Self::new(snapshot.shard_count(), shards.collect()).with_placement(snapshot.placement())
    }

    pub(super) fn with_placement(self, placement: KeyPlacement) -> Self {
        Self { placement, ..self }
    }

    /// How the snapshot's keys are placed. If it differs from the earlier copy's, a key with a hash tag is deleted from
    /// one slice and added to another.
    pub(super) fn placement(&self) -> KeyPlacement {
        self.placement
    }

    pub(super) fn slice_of(&self, key: &[u8]) -> u32 {
        self.placement.slice_of(key, self.slice_count)
    }

    pub(super) fn slice_count(&self) -> u32 {
        self.slice_count
    }

    /// Whether the shards and the slices have exactly the same hash ranges.
    pub(super) fn has_shard_per_slice(&self) -> bool {
        self.shards
            .iter()
            .map(|(range, _)| *range)
            .eq((1..=self.slice_count).map(|slice| self.range_of(slice)))
    }

    /// Returns the version of the key's shard. The snapshot contains exactly the changes to the key up to that version.
    pub(super) fn of_key(&self, key: &[u8]) -> u64 {
        self.shards[self.index_at(self.placement.position(key))].1
    }

    pub(super) fn highest(&self) -> u64 {
        self.shards.iter().map(|(_, version)| *version).max().unwrap_or(0)
    }

    /// Returns the span that describes a complete copy of a slice from this snapshot.
    pub(super) fn span_of(&self, slice: u32) -> Span {
        let versions = self.shards[self.owners_of(slice)].iter().map(|(_, version)| *version);
        let (lowest, highest) = (versions.clone().min(), versions.max().unwrap_or(0));
        let applied_index_min = lowest.filter(|lowest| *lowest < highest);
        Span { end: None, applied_index: highest, applied_index_min, is_fresh: true }
    }

    /// Groups adjacent slices that are owned by the same shards, so that a shard is read once and not once per slice.
    pub(super) fn streams(&self) -> Vec<RangeInclusive<u32>> {
        let mut streams: Vec<RangeInclusive<u32>> = Vec::new();
        for slice in 1..=self.slice_count {
            let continues = |first: u32| {
                slice - first < STREAM_SLICES_MAX && self.owners_of(first) == self.owners_of(slice)
            };
            match streams.last_mut() {
                Some(stream) if continues(*stream.start()) => *stream = *stream.start()..=slice,
                Some(_) | None => streams.push(slice..=slice),
            }
        }
        streams
    }

    /// Returns the combined hash range of these adjacent slices.
    pub(super) fn range_of_all(&self, slices: &RangeInclusive<u32>) -> HashRange {
        let (first, last) = (self.range_of(*slices.start()).first(), self.range_of(*slices.end()).last());
        HashRange::new(first, last).expect("a stream has a slice")
    }

    fn range_of(&self, slice: u32) -> HashRange {
        HashRange::of_slice(slice, self.slice_count)
    }

    /// The indexes of the shards that own part of a slice.
    fn owners_of(&self, slice: u32) -> RangeInclusive<usize> {
        let range = self.range_of(slice);
        self.index_at(range.first())..=self.index_at(range.last())
    }

    fn index_at(&self, position: u64) -> usize {
        self.shards.partition_point(|(range, _)| range.last() < position)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slices_with_the_same_owners_share_one_stream() {
        let (low, high) = HashRange::ALL.split_at(HashRange::of_slice(3, 8).first() + 1).unwrap();
        let versions = Versions::new(8, vec![(low, 20), (high, 10)]);
        assert_eq!(versions.streams(), [1..=2, 3..=3, 4..=8]);
        let spans =
            [2, 3, 4].map(|slice| versions.span_of(slice)).map(|span| (span.lowest(), span.applied_index));
        assert_eq!(spans, [(20, 20), (10, 20), (10, 10)]);
        assert_eq!(Versions::new(100, vec![(HashRange::ALL, 1)]).streams(), [1..=64, 65..=100]);
    }
}
