//! Typed numbers of shards and slices, and a view of the [`Ring`] that uses them.
//!
//! Messages carry both as `u32`, and a field named `shard` often holds a slice. A node converts them where it decodes
//! and encodes a message, so that the compiler rejects a slice in place of a shard. The two numbers coincide only while
//! a shard is *plain*: shard n then owns exactly slice n. [`crate::ring`] explains slices and shards.

use std::fmt;
use std::ops::RangeInclusive;

use crate::placement::KeyPlacement;
use crate::ring::{HashRange, Ring, slice_at};

/// A shard's number. 0 is the meta group; data shards count from 1.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct ShardNumber(pub u32);

/// A slice's number, from 1 to the cluster's number of slices, or [`SliceNumber::NONE`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct SliceNumber(pub u32);

/// A [`Ring`] whose shards are [`ShardNumber`]s.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ShardRing(Ring);

impl ShardNumber {
    /// Returns the slice with the same number, which this shard owns until shards split or merge.
    #[inline]
    pub const fn plain_slice(self) -> SliceNumber {
        SliceNumber(self.0)
    }
}

impl SliceNumber {
    /// No particular slice. It sorts before all slices.
    pub const NONE: Self = Self(0);

    /// The slice that contains a position. `slice_count` must not be zero.
    #[inline]
    pub fn at(position: u64, slice_count: u32) -> Self {
        Self(slice_at(position, slice_count))
    }

    /// All slices, in the order of the ring.
    pub fn all(slice_count: u32) -> impl Iterator<Item = Self> {
        (1..=slice_count).map(Self)
    }

    /// The first and the last slice that a hash range touches.
    pub fn touched_by(range: HashRange, slice_count: u32) -> RangeInclusive<Self> {
        Self::at(range.first(), slice_count)..=Self::at(range.last(), slice_count)
    }

    /// Whether this slice exists in a cluster with `slice_count` slices.
    #[inline]
    pub fn exists(self, slice_count: u32) -> bool {
        (1..=slice_count).contains(&self.0)
    }

    /// The positions of the slice, which must exist.
    #[inline]
    pub fn range(self, slice_count: u32) -> HashRange {
        HashRange::of_slice(self.0, slice_count)
    }

    /// The positions of the slice; `None` if it does not exist.
    pub fn checked_range(self, slice_count: u32) -> Option<HashRange> {
        self.exists(slice_count).then(|| self.range(slice_count))
    }

    /// Returns the shard with the same number, which owns this slice until shards split or merge.
    #[inline]
    pub const fn plain_shard(self) -> ShardNumber {
        ShardNumber(self.0)
    }
}

impl fmt::Display for ShardNumber {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(out)
    }
}

impl fmt::Display for SliceNumber {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(out)
    }
}

impl ShardRing {
    /// The ring in which shard n owns slice n.
    pub fn plain(slice_count: u32) -> Self {
        Self(Ring::plain(slice_count))
    }

    /// A ring from the first position of each range and its shard; see [`Ring::new`].
    pub fn new(slice_count: u32, starts: Vec<(u64, ShardNumber)>) -> Option<Self> {
        Ring::new(slice_count, starts.into_iter().map(|(first, shard)| (first, shard.0)).collect()).map(Self)
    }

    /// The same ring with another placement of keys.
    #[must_use]
    pub fn with_placement(self, placement: KeyPlacement) -> Self {
        Self(self.0.with_placement(placement))
    }

    /// How keys get their positions.
    #[inline]
    pub fn placement(&self) -> KeyPlacement {
        self.0.placement()
    }

    /// The position of a key.
    #[inline]
    pub fn position(&self, key: &[u8]) -> u64 {
        self.0.position(key)
    }

    /// The slice of a key.
    #[inline]
    pub fn slice_of(&self, key: &[u8]) -> SliceNumber {
        SliceNumber(self.0.slice_of(key))
    }

    /// The number of slices.
    #[inline]
    pub fn slice_count(&self) -> u32 {
        self.0.slice_count()
    }

    /// The number of shards that own a range. It can differ from the highest shard number.
    #[inline]
    pub fn shard_count(&self) -> usize {
        self.0.shard_count()
    }

    /// Whether shard n owns exactly slice n, for every n.
    #[inline]
    pub fn is_plain(&self) -> bool {
        self.0.is_plain()
    }

    /// Whether a shard ends inside a slice.
    #[inline]
    pub fn divides_a_slice(&self) -> bool {
        self.0.divides_a_slice()
    }

    /// The shards and their ranges, in the order of the ring.
    #[inline]
    pub fn shards(&self) -> impl ExactSizeIterator<Item = (ShardNumber, HashRange)> + Clone + '_ {
        self.0.shards().map(|(shard, range)| (ShardNumber(shard), range))
    }

    /// The shard that owns a position.
    #[inline]
    pub fn shard_at(&self, position: u64) -> ShardNumber {
        ShardNumber(self.0.shard_at(position))
    }

    /// The shard that owns a key.
    #[inline]
    pub fn shard_of(&self, key: &[u8]) -> ShardNumber {
        ShardNumber(self.0.shard_of(key))
    }

    /// A shard's range; `None` if it owns none. This takes linear time.
    #[inline]
    pub fn range_of(&self, shard: ShardNumber) -> Option<HashRange> {
        self.0.range_of(shard.0)
    }

    /// The shard that owns all of a range; `None` if several shards share it.
    #[inline]
    pub fn owner_of(&self, range: HashRange) -> Option<ShardNumber> {
        self.0.owner_of(range).map(ShardNumber)
    }

    /// Returns each shard that owns some of `range`, together with the part that it owns, in ring order.
    #[inline]
    pub fn parts(&self, range: HashRange) -> impl Iterator<Item = (ShardNumber, HashRange)> + '_ {
        self.0.parts(range).map(|(shard, part)| (ShardNumber(shard), part))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_valid_slice_numbers_have_a_hash_range() {
        let ranges = [0, 1, 2, 3].map(|slice| SliceNumber(slice).checked_range(2));
        assert_eq!(ranges, [None, HashRange::new(0, (1 << 63) - 1), HashRange::new(1 << 63, u64::MAX), None]);
    }

    #[test]
    fn slice_and_shard_of_a_position_differ_after_a_merge() {
        let ring = ShardRing::new(2, vec![(0, ShardNumber(1))]).unwrap();
        assert_eq!((SliceNumber::at(u64::MAX, 2), ring.shard_at(u64::MAX)), (SliceNumber(2), ShardNumber(1)));
        assert_eq!(SliceNumber::touched_by(HashRange::ALL, 2), SliceNumber(1)..=SliceNumber(2));
    }

    #[test]
    fn shard_and_slice_numbers_display_as_plain_integers() {
        assert_eq!(format!("{} {:>3}", ShardNumber(7), SliceNumber(64)), "7  64");
    }
}
