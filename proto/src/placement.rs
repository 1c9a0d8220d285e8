//! How a key gets its position on the hash ring, and which positions a range of keys can have.
//!
//! A key's **hash tag** is the text between its first `{` and the next `}`, unless that text is empty. This is the rule
//! of Redis Cluster. Keys with the same tag have the same position, and so are always on the same shard.

use crate::keys::prefix_end;
use crate::ring::HashRange;
use crate::routing::ring_position;

/// The part of a key that determines its position. All nodes and clients of a cluster use the same placement.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KeyPlacement {
    /// The whole key. Braces have no meaning.
    WholeKey,
    /// The key's hash tag if it has one, and otherwise the whole key.
    HashTag,
}

impl KeyPlacement {
    /// The position of a key on the ring.
    #[inline]
    pub fn position(self, key: &[u8]) -> u64 {
        match self {
            Self::WholeKey => ring_position(key),
            Self::HashTag => ring_position(hash_tag(key).unwrap_or(key)),
        }
    }

    /// The positions that the keys from `start` up to `end` can have: one if the range is inside a hash tag, and
    /// otherwise the whole ring. An empty `end` means no upper bound.
    pub fn positions(self, start: &[u8], end: &[u8]) -> HashRange {
        match (self, common_hash_tag(start, end)) {
            (Self::HashTag, Some(tag)) => HashRange::at(ring_position(tag)),
            (Self::HashTag, None) | (Self::WholeKey, _) => HashRange::ALL,
        }
    }
}

/// The hash tag of a key, without its braces.
#[inline]
pub fn hash_tag(key: &[u8]) -> Option<&[u8]> {
    let (open, close) = braces(key)?;
    Some(&key[open + 1..close])
}

/// The hash tag of every possible key from `start` up to `end`; `None` if the range can contain a key without that tag.
pub fn common_hash_tag<'a>(start: &'a [u8], end: &[u8]) -> Option<&'a [u8]> {
    let (open, close) = braces(start)?;
    (!end.is_empty() && *end <= *prefix_end(&start[..=close])).then(|| &start[open + 1..close])
}

/// The indexes of the braces around a key's hash tag.
#[inline]
fn braces(key: &[u8]) -> Option<(usize, usize)> {
    let open = key.iter().position(|byte| *byte == b'{')?;
    let length = key[open + 1..].iter().position(|byte| *byte == b'}')?;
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
