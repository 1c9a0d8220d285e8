//! How a key gets its position on the hash ring, and which positions a range of keys can have.
//!
//! A key's **hash tag** is the text between its first `{` and the next `}`, unless that text is empty. This is the rule
//! of Redis Cluster. Keys with the same tag have the same position, and so are always on the same shard.

use memchr::memchr;

use crate::keys::prefix_end;
use crate::ring::{HashRange, slice_at};
use crate::routing::ring_position;

/// The part of a key that determines its position. All nodes and clients of a cluster use the same placement.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum KeyPlacement {
    /// The whole key. Braces have no meaning.
    WholeKey,
    /// The key's hash tag if it has one, and otherwise the whole key.
    HashTag,
}

/// The keys whose positions are in a hash range.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PlacedRange {
    /// The positions.
    pub range: HashRange,
    /// How keys get their positions.
    pub placement: KeyPlacement,
}

impl PlacedRange {
    /// Whether the key's position is in the range.
    #[inline]
    pub fn contains_key(self, key: &[u8]) -> bool {
        self.range.contains(self.placement.position(key))
    }
}

impl KeyPlacement {
    /// Decodes a message's field `hash_tags`.
    pub fn from_wire(hash_tags: bool) -> Self {
        if hash_tags { Self::HashTag } else { Self::WholeKey }
    }

    /// Whether keys are placed by their hash tags. This is the value of a message's field `hash_tags`.
    pub fn uses_tags(self) -> bool {
        self == Self::HashTag
    }

    /// The position of a key on the ring.
    #[inline]
    pub fn position(self, key: &[u8]) -> u64 {
        match self {
            Self::WholeKey => ring_position(key),
            Self::HashTag => ring_position(hash_tag(key).unwrap_or(key)),
        }
    }

    /// The slice of a key, from 1 to `slice_count`.
    #[inline]
    pub fn slice_of(self, key: &[u8], slice_count: u32) -> u32 {
        slice_at(self.position(key), slice_count)
    }

    /// The keys in a hash range.
    #[inline]
    pub fn keys_in(self, range: HashRange) -> PlacedRange {
        PlacedRange { range, placement: self }
    }

    /// The position that the other placement gives to a key; `None` if the key has no hash tag, so that both agree. A
    /// request with this position comes from a sender that is on the other side of the change to hash tags.
    pub fn other_position(self, key: &[u8]) -> Option<u64> {
        hash_tag(key).map(|_| Self::from_wire(!self.uses_tags()).position(key))
    }

    /// Whether the sender of a read from `start` up to `end` has narrowed it to `part` by the other placement. The read
    /// would then miss keys.
    pub fn is_misdirected(self, part: HashRange, start: &[u8], end: &[u8]) -> bool {
        part.width() == 1
            && common_hash_tag(start, end).is_some()
            && self.other_position(start) == Some(part.first())
    }

    /// The positions that the keys from `start` up to `end` can have: one if the range is inside a hash tag, and
    /// otherwise the whole ring. An empty `end` means no upper bound.
    pub fn positions(self, start: &[u8], end: &[u8]) -> HashRange {
        match (self, common_hash_tag(start, end)) {
            (Self::HashTag, Some(tag)) => HashRange::at(ring_position(tag)),
            (Self::HashTag, None) | (Self::WholeKey, _) => HashRange::ALL,
        }
    }

    /// The position of the hash tag that all keys have and that all ranges, each a start and an end, are inside. `None`
    /// if there is no such tag, or if keys are not placed by tag.
    pub fn position_of_tag<'a>(
        self,
        keys: impl IntoIterator<Item = &'a [u8]>,
        ranges: impl IntoIterator<Item = (&'a [u8], &'a [u8])>,
    ) -> Option<u64> {
        let of_ranges = ranges.into_iter().map(|(start, end)| common_hash_tag(start, end));
        let mut tags = keys.into_iter().map(hash_tag).chain(of_ranges);
        let first = tags.next().filter(|_| self.uses_tags())??;
        tags.all(|tag| tag == Some(first)).then(|| ring_position(first))
    }
}

/// The hash tag of a key, without its braces.
#[inline]
pub fn hash_tag(key: &[u8]) -> Option<&[u8]> {
    let (open, close) = braces(key)?;
    Some(&key[open + 1..close])
}

/// A key up to the closing brace of its hash tag.
pub fn through_hash_tag(key: &[u8]) -> Option<&[u8]> {
    braces(key).map(|(_, close)| &key[..=close])
}

/// The hash tag of every possible key from `start` up to `end`; `None` if the range can contain a key without that tag.
pub fn common_hash_tag<'a>(start: &'a [u8], end: &[u8]) -> Option<&'a [u8]> {
    let (open, close) = braces(start)?;
    (!end.is_empty() && *end <= *prefix_end(&start[..=close])).then(|| &start[open + 1..close])
}

/// The indexes of the braces around a key's hash tag.
#[inline]
fn braces(key: &[u8]) -> Option<(usize, usize)> {
    let open = memchr(b'{', key)?;
    let length = memchr(b'}', &key[open + 1..])?;
    (length > 0).then_some((open, open + 1 + length))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn key() -> impl Strategy<Value = Vec<u8>> {
        prop::collection::vec(prop::sample::select(b"{}a~\xff".to_vec()), 0..6)
    }

    #[test]
    fn hash_tag_is_between_the_first_opening_brace_and_the_next_closing_one() {
        let tags = [
            ("order/{ann}/7", Some("ann")),
            ("{a}{b}", Some("a")),
            ("}{{a}}", Some("{a")),
            ("{}{a}", None),
            ("{ann", None),
            ("ann", None),
        ];
        for (key, tag) in tags {
            assert_eq!(hash_tag(key.as_bytes()), tag.map(str::as_bytes), "{key}");
        }
    }

    #[test]
    fn prefix_is_inside_a_tag_once_it_includes_the_closing_brace() {
        let positions = |prefix: &[u8]| KeyPlacement::HashTag.positions(prefix, &prefix_end(prefix));
        let of_ann = HashRange::at(KeyPlacement::HashTag.position(b"cart/{ann}"));
        assert_eq!([positions(b"order/{ann}"), positions(b"order/{ann}/2026")], [of_ann; 2]);
        assert_eq!([positions(b"order/{ann"), positions(b"order/{}/"), positions(b"")], [HashRange::ALL; 3]);
        assert_eq!(KeyPlacement::WholeKey.positions(b"{ann}/", b"{ann}0"), HashRange::ALL);
    }

    #[test]
    fn read_that_was_narrowed_by_the_other_placement_is_misdirected() {
        let (tags, whole) = (KeyPlacement::HashTag, KeyPlacement::WholeKey);
        for (key, is_tagged) in [(&b"a/{b}"[..], true), (b"a/b", false)] {
            let end = [key, b"\0"].concat();
            let by = |sender: KeyPlacement| HashRange::at(sender.position(key));
            assert_eq!(tags.is_misdirected(by(whole), key, &end), is_tagged);
            assert_eq!(whole.is_misdirected(by(tags), key, &end), is_tagged);
            assert!(!tags.is_misdirected(by(tags), key, &end) && !whole.is_misdirected(by(whole), key, &end));
            assert!(!tags.is_misdirected(HashRange::ALL, key, &end));
        }
    }

    #[test]
    fn keys_and_ranges_have_one_position_only_if_all_have_the_same_tag() {
        let position = |keys: &[&'static str], ranges: &[(&'static str, &'static str)]| {
            let ranges = ranges.iter().map(|(start, end)| (start.as_bytes(), end.as_bytes()));
            KeyPlacement::HashTag.position_of_tag(keys.iter().map(|key| key.as_bytes()), ranges)
        };
        assert_eq!(position(&["a/{t}", "b/{t}"], &[("c/{t}/", "c/{t}0")]), Some(ring_position(b"t")));
        assert_eq!([position(&["a/{t}", "a/{u}"], &[]), position(&["a/{t}", "t"], &[])], [None; 2]);
        assert_eq!([position(&["a/{t}"], &[("a/{t}", "")]), position(&[], &[])], [None; 2]);
        assert_eq!(KeyPlacement::WholeKey.position_of_tag([&b"{t}"[..]], []), None);
    }

    proptest! {
        #[test]
        fn positions_of_a_range_include_those_of_its_keys(prefix in key(), a in key(), b in key(), c in key()) {
            let mut keys = [a, b, c].map(|suffix| [&prefix[..], &suffix].concat());
            keys.sort();
            let [start, key, end] = keys;
            let positions = KeyPlacement::HashTag.positions(&start, &end);
            prop_assert!(key == end || positions.contains(KeyPlacement::HashTag.position(&key)));
        }
    }
}
