//! The hash ring, and its division into slices and into shards.
//!
//! **Slices** divide the ring equally, and never change. Sessions and backups are organized by slice, and clients of
//! level 1 know only slices. **Shards** own [`HashRange`]s, which change when shards split and merge.

use std::fmt;

use crate::placement::KeyPlacement;
use crate::routing::ring_position;
use crate::v1;

/// The level of a client that routes by hash range, and so supports shards that end inside a slice.
pub const CLIENT_LEVEL_HASH_RANGES: u32 = 2;

/// The level of a client that also learns the cluster's [`KeyPlacement`] with the shard map.
pub const CLIENT_LEVEL_HASH_TAGS: u32 = 3;

/// Consecutive positions of the ring. It is never empty, and does not wrap around.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct HashRange {
    /// The first position. Invariant: `first <= last`.
    first: u64,
    last: u64,
}

/// Which shard owns which hash range. The ranges cover the ring exactly, and no shard has more than one range.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Ring {
    slice_count: u32,
    /// The first position of each range, with the shard that owns the range. The list is sorted, and the first position
    /// is 0.
    starts: Vec<(u64, u32)>,
    is_plain: bool,
    placement: KeyPlacement,
}

/// The slice of a key, from 1 to `slice_count`. It ignores hash tags: use [`Ring::slice_of`].
pub fn slice_of(key: &[u8], slice_count: u32) -> u32 {
    slice_at(ring_position(key), slice_count)
}

/// The slice that contains a position, from 1 to `slice_count`, which must not be zero.
pub fn slice_at(position: u64, slice_count: u32) -> u32 {
    assert!(slice_count > 0, "a cluster has at least one slice");
    // The quotient is below `slice_count`, so it fits.
    1 + ((u128::from(position) * u128::from(slice_count)) >> 64) as u32
}

impl HashRange {
    /// The whole ring.
    pub const ALL: Self = Self { first: 0, last: u64::MAX };

    /// The positions from `first` to `last`, both inclusive; `None` if there are none.
    pub fn new(first: u64, last: u64) -> Option<Self> {
        (first <= last).then_some(Self { first, last })
    }

    /// A single position.
    pub fn at(position: u64) -> Self {
        Self { first: position, last: position }
    }

    /// The position of a key. It ignores hash tags: use [`Ring::position`].
    pub fn of_key(key: &[u8]) -> Self {
        Self::at(ring_position(key))
    }

    /// The positions of a slice, which must be from 1 to `slice_count`.
    pub fn of_slice(slice: u32, slice_count: u32) -> Self {
        assert!((1..=slice_count).contains(&slice), "slice {slice} of {slice_count}");
        let end_of = |slice: u32| (u128::from(slice) << 64).div_ceil(u128::from(slice_count));
        // Both bounds are below 2^64, so the casts are lossless.
        Self { first: end_of(slice - 1) as u64, last: (end_of(slice) - 1) as u64 }
    }

    /// Decodes a range; `None` if it is empty.
    pub fn from_wire(range: &v1::HashRange) -> Option<Self> {
        Self::new(range.first, range.last)
    }

    /// Encodes the range.
    pub fn to_wire(self) -> v1::HashRange {
        v1::HashRange { first: self.first, last: self.last }
    }

    /// The first position.
    pub fn first(self) -> u64 {
        self.first
    }

    /// The last position, inclusive.
    pub fn last(self) -> u64 {
        self.last
    }

    /// The number of positions.
    pub fn width(self) -> u128 {
        u128::from(self.last - self.first) + 1
    }

    /// The range's share of the ring, from 0 to 1.
    pub fn share(self) -> f64 {
        self.width() as f64 / Self::ALL.width() as f64
    }

    /// Whether the range contains a position.
    pub fn contains(self, position: u64) -> bool {
        (self.first..=self.last).contains(&position)
    }

    /// Whether the range contains a key's position. It ignores hash tags: use [`KeyPlacement::keys_in`].
    pub fn contains_key(self, key: &[u8]) -> bool {
        self.contains(ring_position(key))
    }

    /// Whether the range contains all of another.
    pub fn covers(self, other: Self) -> bool {
        self.first <= other.first && other.last <= self.last
    }

    /// The positions that are in both ranges.
    pub fn intersection(self, other: Self) -> Option<Self> {
        Self::new(self.first.max(other.first), self.last.min(other.last))
    }

    /// The union of two ranges; `None` unless one starts directly after the other.
    pub fn join(self, other: Self) -> Option<Self> {
        let (low, high) = (self.min(other), self.max(other));
        (low.last.checked_add(1) == Some(high.first)).then_some(Self { first: low.first, last: high.last })
    }

    /// Splits the range into the positions before `position` and the rest; `None` if either part would be empty.
    pub fn split_at(self, position: u64) -> Option<(Self, Self)> {
        Self::new(self.first, position.checked_sub(1)?).zip(Self::new(position, self.last))
    }

    /// The slices that the range touches.
    pub fn slices(self, slice_count: u32) -> std::ops::RangeInclusive<u32> {
        slice_at(self.first, slice_count)..=slice_at(self.last, slice_count)
    }

    /// Whether the range consists of whole slices.
    pub fn is_whole_slices(self, slice_count: u32) -> bool {
        let (first, last) = self.slices(slice_count).into_inner();
        Self::of_slice(first, slice_count).first == self.first
            && Self::of_slice(last, slice_count).last == self.last
    }
}

impl Default for HashRange {
    /// The whole ring.
    fn default() -> Self {
        Self::ALL
    }
}

impl fmt::Display for HashRange {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{:016x}-{:016x}", self.first, self.last)
    }
}

impl Ring {
    /// The ring in which shard n owns slice n.
    pub fn plain(slice_count: u32) -> Self {
        let start = |slice| (HashRange::of_slice(slice, slice_count).first, slice);
        Self::new(slice_count, (1..=slice_count).map(start).collect()).expect("slices cover the ring")
    }

    /// Builds a ring from each range's first position and shard, given in any order. Returns `None` if `slice_count` is
    /// 0, no range starts at position 0, a shard number is 0, or a position or shard occurs twice.
    pub fn new(slice_count: u32, mut starts: Vec<(u64, u32)>) -> Option<Self> {
        starts.sort_unstable_by_key(|(_, shard)| *shard);
        if slice_count == 0 || starts.first()?.1 == 0 || starts.windows(2).any(|pair| pair[0].1 == pair[1].1)
        {
            return None;
        }
        starts.sort_unstable();
        if starts[0].0 != 0 || starts.windows(2).any(|pair| pair[0].0 == pair[1].0) {
            return None;
        }
        let plain = (1..=slice_count).map(|slice| (HashRange::of_slice(slice, slice_count).first, slice));
        let is_plain = starts.iter().copied().eq(plain);
        Some(Self { slice_count, starts, is_plain, placement: KeyPlacement::WholeKey })
    }

    /// The same ring with another placement of keys. A new ring has [`KeyPlacement::WholeKey`].
    #[must_use]
    pub fn with_placement(self, placement: KeyPlacement) -> Self {
        Self { placement, ..self }
    }

    /// How keys get their positions.
    #[inline]
    pub fn placement(&self) -> KeyPlacement {
        self.placement
    }

    /// The position of a key.
    #[inline]
    pub fn position(&self, key: &[u8]) -> u64 {
        self.placement.position(key)
    }

    /// The slice of a key.
    #[inline]
    pub fn slice_of(&self, key: &[u8]) -> u32 {
        slice_at(self.position(key), self.slice_count)
    }

    /// The number of slices.
    pub fn slice_count(&self) -> u32 {
        self.slice_count
    }

    /// The number of shards that own a range. It can differ from the highest shard number.
    pub fn shard_count(&self) -> usize {
        self.starts.len()
    }

    /// Whether shard n owns exactly slice n, for every n.
    pub fn is_plain(&self) -> bool {
        self.is_plain
    }

    /// Whether a shard ends inside a slice.
    pub fn divides_a_slice(&self) -> bool {
        self.shards().any(|(_, range)| !range.is_whole_slices(self.slice_count))
    }

    /// The shards and their ranges, in the order of the ring.
    pub fn shards(&self) -> impl ExactSizeIterator<Item = (u32, HashRange)> + Clone + '_ {
        (0..self.starts.len()).map(|index| self.entry(index))
    }

    /// The shard that owns a position.
    pub fn shard_at(&self, position: u64) -> u32 {
        self.starts[self.index_at(position)].1
    }

    /// The shard that owns a key.
    pub fn shard_of(&self, key: &[u8]) -> u32 {
        self.shard_at(self.position(key))
    }

    /// A shard's range; `None` if it owns none. This takes linear time.
    pub fn range_of(&self, shard: u32) -> Option<HashRange> {
        self.shards().find_map(|(number, range)| (number == shard).then_some(range))
    }

    /// The shard that owns all of a range; `None` if several shards share it.
    pub fn owner_of(&self, range: HashRange) -> Option<u32> {
        let (shard, owned) = self.entry(self.index_at(range.first));
        owned.covers(range).then_some(shard)
    }

    /// Returns each shard that owns some of `range`, together with the part that it owns, in ring order.
    pub fn parts(&self, range: HashRange) -> impl Iterator<Item = (u32, HashRange)> + '_ {
        let shards = (self.index_at(range.first)..self.starts.len()).map(|index| self.entry(index));
        shards.map_while(move |(shard, owned)| Some((shard, owned.intersection(range)?)))
    }

    fn index_at(&self, position: u64) -> usize {
        match self.is_plain {
            true => slice_at(position, self.slice_count) as usize - 1,
            false => self.starts.partition_point(|(first, _)| *first <= position) - 1,
        }
    }

    fn entry(&self, index: usize) -> (u32, HashRange) {
        let (first, shard) = self.starts[index];
        let last = self.starts.get(index + 1).map_or(u64::MAX, |(next, _)| next - 1);
        (shard, HashRange { first, last })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(first: u64, last: u64) -> HashRange {
        HashRange::new(first, last).unwrap()
    }

    #[test]
    fn first_and_last_position_of_each_slice_map_back_to_that_slice() {
        for count in [1, 2, 3, 7, 64, 1000] {
            let ring = Ring::plain(count);
            assert!(ring.is_plain() && !ring.divides_a_slice());
            for (slice, range) in ring.shards() {
                assert_eq!(range, HashRange::of_slice(slice, count));
                assert_eq!(range.slices(count), slice..=slice);
                assert_eq!(ring.owner_of(range), Some(slice));
            }
        }
    }

    #[test]
    fn parts_cover_the_requested_range() {
        let ring = Ring::new(2, vec![(100, 7), (0, 2), (1 << 63, 5)]).unwrap();
        assert!(!ring.is_plain() && ring.divides_a_slice());
        assert_eq!(
            ring.parts(range(50, 100)).collect::<Vec<_>>(),
            [(2, range(50, 99)), (7, range(100, 100))]
        );
        assert_eq!((ring.owner_of(range(50, 100)), ring.owner_of(range(50, 99))), (None, Some(2)));
        assert_eq!((ring.range_of(5), ring.range_of(1)), (Some(HashRange::of_slice(2, 2)), None));
    }

    #[test]
    fn invalid_rings_are_rejected() {
        for starts in [vec![], vec![(1, 1)], vec![(0, 0)], vec![(0, 1), (0, 2)], vec![(0, 1), (5, 1)]] {
            assert_eq!(Ring::new(4, starts), None);
        }
    }

    #[test]
    fn joining_the_halves_of_a_split_range_restores_the_range() {
        let (low, high) = HashRange::ALL.split_at(10).unwrap();
        assert_eq!((low.join(high), high.join(low)), (Some(HashRange::ALL), Some(HashRange::ALL)));
        assert_eq!((low.split_at(0), low.split_at(10), high.split_at(10)), (None, None, None));
        assert_eq!((low.join(low), low.join(range(11, 12))), (None, None));
    }
}
