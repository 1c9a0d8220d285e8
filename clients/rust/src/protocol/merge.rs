//! The client's side of a scan across shards: [`krita_proto::merge`] without a memory limit, plus the version at which
//! each shard is read.
//!
//! Each shard has at most one page buffered and one in flight, requested when half of the buffered page is consumed.
//! As in that module, a shard here is one part of the scan, and parts are numbered from 1.

use std::collections::BTreeMap;

use bytes::Bytes;
use krita_proto::merge::MergeOptions;
pub use krita_proto::merge::{BadPage, Fetch, Merged};
use krita_proto::ring::{HashRange, Ring};
use krita_proto::v1;

use crate::types::ShardVersion;

/// The state of a merge.
#[derive(Debug)]
pub struct Merge {
    pages: krita_proto::merge::Merge,
    versions: BTreeMap<u32, ShardVersion>,
}

impl Merge {
    /// Starts a merge of disjoint hash ranges at the key `start`.
    pub fn of_parts(parts: impl IntoIterator<Item = HashRange>, start: &Bytes) -> Self {
        let options = MergeOptions { start: start.clone(), ..MergeOptions::default() };
        Self { pages: krita_proto::merge::Merge::of_parts(parts, &options), versions: BTreeMap::new() }
    }

    /// The hash range of a part that a [`Fetch`] names.
    pub fn hash_range(&self, part: u32) -> HashRange {
        self.pages.hash_range(part)
    }

    /// Splits a part whose page failed with `RANGE_MOVED` into one part per owning shard. Returns `false`, and changes
    /// nothing, if `ring` shows only one owner.
    pub fn replan(&mut self, part: u32, ring: &Ring) -> bool {
        let is_divided = ring.owner_of(self.hash_range(part)).is_none();
        if is_divided {
            self.versions.entry(part).and_modify(|version| version.is_newer = true);
            self.pages.replan(part, ring);
        }
        is_divided
    }

    /// The number of parts that are being read.
    pub fn part_count(&self) -> usize {
        self.pages.part_count()
    }

    /// Returns the pages to request now, each only once. Pass the responses to [`Merge::page`].
    pub fn fetches(&mut self) -> Vec<Fetch> {
        self.pages.all_fetches()
    }

    /// Like [`Merge::fetches`], but when one shard needs a page, it also returns those that the others will need next.
    /// The requests for one node can then share a bundle. Up to two pages per shard are in memory.
    pub fn round_of_fetches(&mut self) -> Vec<Fetch> {
        self.pages.round_of_fetches()
    }

    /// Adds the page that a shard returned.
    pub fn page(&mut self, shard: u32, reply: v1::ScanReply) -> Result<(), BadPage> {
        let (applied_index, is_stale) = (reply.applied_index, reply.stale);
        let start = self.pages.page(shard, reply)?;
        let first = ShardVersion { applied_index, start: start.clone(), is_newer: false, is_stale };
        let version = self.versions.entry(shard).or_insert(first);
        version.is_stale |= is_stale;
        if version.applied_index != applied_index {
            (version.applied_index, version.start, version.is_newer) = (applied_index, start, true);
        }
        Ok(())
    }

    /// Returns the next item in key order, if it is known.
    pub fn next_item(&mut self) -> Merged {
        self.pages.next_item()
    }

    /// Returns the log position at which each shard is read, for the shards that have responded.
    pub fn versions(&self) -> &BTreeMap<u32, ShardVersion> {
        &self.versions
    }

    /// Returns the log position of each shard. If a shard has several parts, it reports a part that has continued on
    /// newer data, or else the part with the lowest position.
    pub fn shard_versions(&self, ring: &Ring) -> BTreeMap<u32, ShardVersion> {
        let rank = |version: &ShardVersion| (!version.is_newer, version.applied_index);
        let mut by_shard = BTreeMap::new();
        for (part, version) in &self.versions {
            for (shard, _) in ring.parts(self.hash_range(*part)) {
                let known = by_shard.entry(shard).or_insert_with(|| version.clone());
                let is_stale = known.is_stale || version.is_stale;
                if rank(version) < rank(known) {
                    *known = version.clone();
                }
                known.is_stale = is_stale;
            }
        }
        by_shard
    }

    /// The number of buffered items.
    pub fn buffered(&self) -> usize {
        self.pages.buffered()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn merge_of(slice_count: u32, start: &Bytes) -> Merge {
        Merge::of_parts((1..=slice_count).map(|slice| HashRange::of_slice(slice, slice_count)), start)
    }

    fn item(key: &[u8]) -> v1::ScanItem {
        v1::ScanItem {
            key: Bytes::copy_from_slice(key),
            value: Bytes::new(),
            version: 1,
            ..v1::ScanItem::default()
        }
    }

    fn page_of(keys: &[Vec<u8>], start: &[u8], items_max: usize) -> v1::ScanReply {
        let from = keys.partition_point(|key| key.as_slice() < start);
        let rest = &keys[from..];
        let items = rest.iter().take(items_max).map(|key| item(key)).collect();
        v1::ScanReply { items, more: rest.len() > items_max, ..Default::default() }
    }

    proptest! {
        #[test]
        fn merge_yields_sorted_union_in_bounded_memory(
            shards in prop::collection::vec(
                prop::collection::btree_set(prop::collection::vec(any::<u8>(), 1..4), 0..40),
                1..8,
            ),
            items_max in 1usize..7,
            start in prop::collection::vec(any::<u8>(), 0..3),
        ) {
            let shards: Vec<Vec<_>> = shards.into_iter().map(|keys| keys.into_iter().collect()).collect();
            let mut expected: Vec<_> = shards.iter().flatten().filter(|key| **key >= start).cloned().collect();
            expected.sort();
            let mut merge = merge_of(shards.len() as u32, &Bytes::from(start));
            let mut got = Vec::new();
            loop {
                match merge.next_item() {
                    Merged::Item(item) => got.push(item.key.to_vec()),
                    Merged::Waiting => {
                        let fetches = merge.fetches();
                        prop_assert!(!fetches.is_empty(), "the merge waits for a page that it never requested");
                        for Fetch { shard, start } in fetches {
                            merge.page(shard, page_of(&shards[shard as usize - 1], &start, items_max)).unwrap();
                        }
                    }
                    Merged::End => break,
                }
                prop_assert!(merge.buffered() <= shards.len() * items_max * 3 / 2 + shards.len());
            }
            prop_assert_eq!(got, expected);
        }
    }

    #[test]
    fn invalid_page_is_rejected() {
        let mut merge = merge_of(1, &Bytes::from("m"));
        let reply = |keys: &[&[u8]], more| v1::ScanReply {
            items: keys.iter().map(|key| item(key)).collect(),
            more,
            ..Default::default()
        };
        assert!(merge.page(1, reply(&[], false)).is_err(), "the page was not requested");
        assert_eq!(merge.fetches().len(), 1);
        assert!(merge.fetches().is_empty(), "a page is requested only once");
        for bad in [reply(&[b"a"], false), reply(&[b"n", b"m"], false)] {
            assert!(merge.page(1, bad).is_err());
        }
        assert_eq!(merge.next_item(), Merged::Waiting);
        merge.page(1, reply(&[], true)).unwrap();
        assert_eq!(merge.next_item(), Merged::Waiting, "an empty page does not end the shard");
        assert_eq!(merge.fetches().len(), 1);
        merge.page(1, reply(&[b"m"], false)).unwrap();
        assert_eq!(merge.next_item(), Merged::Item(item(b"m")));
        assert_eq!(merge.next_item(), Merged::End);
    }

    #[test]
    fn merge_reports_the_key_at_which_a_shard_switched_to_newer_data() {
        let mut merge = merge_of(1, &Bytes::new());
        let page = |key: &[u8], applied_index| v1::ScanReply {
            items: vec![item(key)],
            more: true,
            applied_index,
            ..Default::default()
        };
        let mut seen = Vec::new();
        for (key, applied_index) in [(b"a", 5), (b"b", 5), (b"c", 9)] {
            merge.fetches();
            merge.page(1, page(key, applied_index)).unwrap();
            assert_eq!(merge.next_item(), Merged::Item(item(key)));
            let version = &merge.versions()[&1];
            seen.push((version.applied_index, version.start.to_vec(), version.is_newer));
        }
        assert_eq!(seen, [(5, vec![], false), (5, vec![], false), (9, b"b\0".to_vec(), true)]);
    }
}
