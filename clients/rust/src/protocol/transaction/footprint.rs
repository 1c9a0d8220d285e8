//! What the previous attempts of a transaction have accessed, which decides what the next one locks or prefetches.

use std::collections::BTreeSet;

use bytes::Bytes;
use krita_proto::placement::common_hash_tag;
use krita_proto::ring::Ring;

use super::scan::KeyRange;

/// What earlier attempts accessed, which the next one will probably access too.
#[derive(Debug, Default)]
pub(super) struct Footprint {
    pub(super) read: BTreeSet<Bytes>,
    pub(super) written: BTreeSet<Bytes>,
    pub(super) ranges: Vec<KeyRange>,
    /// Whether the last attempt has neither written a key nor used a queue.
    pub(super) is_read_only: bool,
}

impl Footprint {
    /// Whether all reads were inside one hash tag.
    pub(super) fn is_inside_one_tag(&self, ring: &Ring) -> bool {
        let ranges = self.ranges.iter().map(|range| (&range.start[..], &range.end[..]));
        ring.placement().position_of_tag(self.read.iter().map(|key| &key[..]), ranges).is_some()
    }

    /// The smallest range that covers all reads.
    pub(super) fn span(&self) -> Option<KeyRange> {
        KeyRange::covering(self.read.iter().map(KeyRange::of_key).chain(self.ranges.iter().cloned()))
    }

    /// Whether the span is inside one hash tag, so that one shard can take a snapshot of it.
    pub(super) fn has_one_tagged_prefix(&self) -> bool {
        self.span().is_some_and(|span| common_hash_tag(&span.start, &span.end).is_some())
    }
}
