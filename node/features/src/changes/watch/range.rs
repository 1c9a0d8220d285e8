//! The keys that a watch or a tail covers, and the part of the ring that it therefore depends on. Plain data.

use bytes::Bytes;
use krita_node_failure::Failure;
use krita_node_machine::command::step::KeyRange;
use krita_proto::keys::prefix_end;
use krita_proto::placement::{KeyPlacement, common_hash_tag};
use krita_proto::ring::HashRange;
use krita_proto::routing::KEY_BYTES_MAX;
use krita_proto::sharding::SliceNumber;

/// Which watches can share a tail. It does not depend on how the ring is divided into shards.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Scope {
    /// Watches of ranges whose keys can be anywhere on the ring.
    Ring,
    /// Watches of one key or inside one hash tag, which this placement puts in this slice.
    Slice(HashRange, KeyPlacement),
}

/// A range of keys that is not empty.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct WatchRange {
    /// Inclusive.
    pub(super) start: Bytes,
    /// Exclusive; empty means unbounded.
    pub(super) end: Bytes,
}

impl WatchRange {
    /// Validates the bounds of a request. They are copied, so that a long watch does not pin a receive buffer.
    pub(super) fn new(start: &[u8], end: &[u8]) -> Result<Self, Failure> {
        if start.len() > KEY_BYTES_MAX + 1 || end.len() > KEY_BYTES_MAX + 1 {
            return Err(Failure::invalid(
                "the start and end of a watch must not be longer than the maximum key size",
            ));
        }
        if !end.is_empty() && start >= end {
            return Err(Failure::invalid("the start of a watch must be less than its end"));
        }
        let range = Self { start: Bytes::copy_from_slice(start), end: Bytes::copy_from_slice(end) };
        if range.single_key().is_some_and(|key| key.is_empty() || key.len() > KEY_BYTES_MAX) {
            return Err(Failure::invalid(format!("the key of a watch must have 1 to {KEY_BYTES_MAX} bytes")));
        }
        Ok(range)
    }

    pub(super) fn to_key_range(&self) -> KeyRange {
        KeyRange { start: self.start.clone(), end: self.end.clone() }
    }

    pub(super) fn contains(&self, key: &[u8]) -> bool {
        key >= &self.start[..] && (self.end.is_empty() || key < &self.end[..])
    }

    pub(super) fn covers(&self, other: &Self) -> bool {
        self.start <= other.start && (self.end.is_empty() || (!other.end.is_empty() && other.end <= self.end))
    }

    /// The only key in the range, if there is only one.
    pub(super) fn single_key(&self) -> Option<&Bytes> {
        (self.end.split_last() == Some((&0, &self.start[..]))).then_some(&self.start)
    }

    /// Whether all keys in the range have the same hash tag.
    pub(super) fn is_inside_tag(&self) -> bool {
        common_hash_tag(&self.start, &self.end).is_some()
    }

    /// The position of all keys in the range, if they have only one.
    pub(super) fn position(&self, placement: KeyPlacement) -> Option<u64> {
        let positions = placement.positions(&self.start, &self.end);
        let of_tag = (positions.width() == 1).then_some(positions.first());
        of_tag.or_else(|| self.single_key().map(|key| placement.position(key)))
    }

    pub(super) fn scope(&self, placement: KeyPlacement, slice_count: u32) -> Scope {
        let slice = |position| SliceNumber::at(position, slice_count).range(slice_count);
        self.position(placement).map_or(Scope::Ring, |position| Scope::Slice(slice(position), placement))
    }

    /// The part of the ring that holds this range's keys within a scope.
    pub(super) fn part(&self, scope: Scope) -> HashRange {
        match scope {
            Scope::Slice(slice, placement) => self.position(placement).map_or(slice, HashRange::at),
            Scope::Ring => HashRange::ALL,
        }
    }

    /// Returns a prefix that all keys in the range share. If the range was made from a prefix, this is that prefix
    /// without trailing 0xff bytes.
    pub(super) fn common_prefix(&self) -> Bytes {
        let shared = self.start.iter().zip(&self.end).take_while(|(start, end)| start == end).count();
        let ends_a_prefix = self.end.len() == shared + 1
            && self.start.get(shared).is_some_and(|byte| byte.checked_add(1) == Some(self.end[shared]));
        self.start.slice(..shared + usize::from(ends_a_prefix))
    }

    /// Returns a range that covers both ranges, rounded outward to their common prefix or else to whole first bytes.
    /// With rounding, a series of watches such as `job/1`, `job/2`, ... widens a tail only a few times, not once per
    /// watch.
    pub(super) fn widened(&self, other: &Self) -> Self {
        let end = match self.end.is_empty() || other.end.is_empty() {
            true => Bytes::new(),
            false => (&self.end).max(&other.end).clone(),
        };
        let hull = Self { start: (&self.start).min(&other.start).clone(), end };
        let prefix = hull.common_prefix();
        if !prefix.is_empty() {
            return Self { end: prefix_end(&prefix), start: prefix };
        }
        let end = if hull.end.len() > 1 { prefix_end(&hull.end[..1]) } else { hull.end };
        Self { start: hull.start.slice(..hull.start.len().min(1)), end }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use krita_proto::keys::successor;
    use proptest::prelude::*;

    use super::*;

    pub(crate) fn prefix(prefix: &str) -> WatchRange {
        WatchRange::new(prefix.as_bytes(), &prefix_end(prefix.as_bytes())).unwrap()
    }

    pub(crate) fn any_key() -> impl Strategy<Value = Vec<u8>> {
        prop::collection::vec(prop::sample::select(vec![0, 1, 2, 0xfe, 0xff]), 0..4)
    }

    pub(crate) fn any_range() -> impl Strategy<Value = WatchRange> {
        (any_key(), any_key()).prop_filter_map("empty", |(start, end)| WatchRange::new(&start, &end).ok())
    }

    #[test]
    fn empty_and_oversized_ranges_are_invalid() {
        let long = vec![b'a'; KEY_BYTES_MAX + 2];
        for (start, end) in [(&b"b"[..], &b"a"[..]), (b"a", b"a"), (b"", b"\0"), (&long, b""), (b"", &long)] {
            assert!(WatchRange::new(start, end).is_err());
        }
    }

    #[test]
    fn watch_of_one_key_or_inside_one_tag_depends_on_one_position() {
        let (tags, whole) = (KeyPlacement::HashTag, KeyPlacement::WholeKey);
        let part = |range: &WatchRange, placement| range.part(range.scope(placement, 64));
        let (key, of_tag) = (WatchRange::new(b"a{b}", &successor(b"a{b}")).unwrap(), tags.position(b"b"));
        assert_eq!([part(&key, tags), part(&prefix("a{b}/"), tags)], [HashRange::at(of_tag); 2]);
        assert_eq!(part(&key, whole), HashRange::at(whole.position(b"a{b}")));
        assert_eq!([part(&prefix("a{b"), tags), part(&prefix("a{b}/"), whole)], [HashRange::ALL; 2]);
        assert_eq!(prefix("a").part(key.scope(tags, 64)), SliceNumber::at(of_tag, 64).range(64));
    }

    #[test]
    fn sibling_ranges_widen_to_their_common_prefix() {
        assert_eq!(prefix("job/17").common_prefix(), "job/17");
        assert_eq!(prefix("job/17").widened(&prefix("job/52")), prefix("job/"));
        assert_eq!(prefix("bar").widened(&prefix("dog")), WatchRange::new(b"b", b"e").unwrap());
    }

    proptest! {
        #[test]
        fn widened_range_covers_both_input_ranges(first in any_range(), second in any_range()) {
            let widened = first.widened(&second);
            prop_assert!(widened.covers(&first) && widened.covers(&second));
        }

        #[test]
        fn range_contains_the_keys_of_its_subrange(outer in any_range(), inner in any_range(), key in any_key()) {
            prop_assert!(!(outer.covers(&inner) && inner.contains(&key)) || outer.contains(&key));
        }

        #[test]
        fn every_key_in_a_range_starts_with_its_common_prefix(range in any_range(), key in any_key()) {
            prop_assert!(!range.contains(&key) || key.starts_with(&range.common_prefix()));
        }
    }
}
