//! Names a hash tag on any given shard, so that a transaction can store a job or add to a counter on a shard that it
//! writes anyway.
//!
//! The tags are numbered, and a shard uses the first one that it owns. After a split or a merge, each old tag is still
//! the first of its shard or falls out of use, and only a new shard can need a new one. So a cluster uses about as many
//! tags as it has had shards. The names are part of stored keys, and must never change.

use std::fmt;
use std::io::Write as _;
use std::sync::LazyLock;

use crate::ring::HashRange;
use crate::routing::ring_position;

/// The position of each tag. Every checkout looks for a tag, so hashing would cost it more as the cluster grows.
static POSITIONS: LazyLock<Vec<u64>> =
    LazyLock::new(|| (0..=u16::MAX).map(|it| SpreadTag(it).position()).collect());

/// One of 65,536 hash tags. It is displayed with its braces, as `{~7}`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct SpreadTag(pub u16);

impl SpreadTag {
    /// The first tag in a hash range; `None` if the range is too narrow to have one. This compares about as many
    /// numbers as the cluster has shards.
    pub fn within(range: HashRange) -> Option<Self> {
        POSITIONS.iter().position(|position| range.contains(*position)).map(|number| Self(number as u16))
    }

    /// The position of the keys with this tag.
    pub fn position(self) -> u64 {
        let mut text = [0; "~65535".len()];
        let mut rest = &mut text[..];
        write!(rest, "~{}", self.0).expect("the buffer fits every number");
        let unused = rest.len();
        ring_position(&text[..text.len() - unused])
    }
}

impl fmt::Display for SpreadTag {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{{~{}}}", self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::KeyPlacement;

    #[test]
    fn key_with_the_tag_has_its_position() {
        for tag in [0, 10, u16::MAX].map(SpreadTag) {
            assert_eq!(KeyPlacement::HashTag.position(format!("fee/{tag}").as_bytes()), tag.position());
        }
    }

    #[test]
    fn one_half_of_a_split_shard_keeps_its_tag() {
        for slice in 1..=24 {
            let whole = HashRange::of_slice(slice, 24);
            let (low, high) = whole.split_at(whole.first().midpoint(whole.last())).unwrap();
            let [whole, low, high] = [whole, low, high].map(|it| SpreadTag::within(it).unwrap());
            assert_eq!(whole, low.min(high));
        }
    }
}
