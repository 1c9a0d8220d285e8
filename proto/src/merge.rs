//! Merges the sorted pages of all shards into one ordered scan, without I/O. Native clients run the merge themselves,
//! and a node runs it for the initial state of a watch.
//!
//! The smallest remaining key is known only when every unfinished shard has its next key in memory. So the merge
//! buffers a page per shard, and prefetches the next page when half of it is consumed. If large values make the pages
//! exceed the memory limit, it evicts the pages that are needed last. An evicted page leaves its first key behind,
//! which determines when it is fetched again.
//!
//! What this module calls a shard is one *part* of the scan: a hash range that is read as one stream. Parts are
//! numbered from 1. When a part's hash range has moved, [`Merge::replan`] replaces it by new parts with new numbers.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;

use crate::keys::successor;
use crate::ring::{HashRange, Ring};
use crate::v1;

/// The largest page that [`Merge::page_items`] suggests.
const ITEMS_MAX: usize = 1_000;

/// The assumed size of an item until the first page arrives. The first constant is for scans of keys only, and the
/// second for scans with values.
const KEY_BYTES_GUESS: usize = 64;
const ITEM_BYTES_GUESS: usize = 1024;

/// A request for a shard's next page.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Fetch {
    /// The number of the part to read; see [`Merge::hash_range`].
    pub shard: u32,
    /// First key, inclusive.
    pub start: Bytes,
}

/// The result of one step of a merge.
#[derive(Clone, PartialEq, Debug)]
pub enum Merged {
    /// The next item.
    Item(v1::ScanItem),
    /// The next item is unknown until a shard's next page arrives.
    Waiting,
    /// All shards are exhausted.
    End,
}

/// The error for a page that was not requested, or whose keys are out of order.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("shard {shard} returned an unexpected scan page: {reason}")]
pub struct BadPage {
    shard: u32,
    reason: &'static str,
}

/// The parameters of a merge. By default it starts at the first key and evicts nothing.
#[derive(Clone, Debug)]
pub struct MergeOptions {
    /// First key, inclusive.
    pub start: Bytes,
    /// The limit on the bytes of buffered keys and values.
    pub bytes_max: usize,
    /// The number of items that the caller wants, or 0 for all. It only affects [`Merge::page_items`].
    pub limit: usize,
    /// Whether pages have no values.
    pub keys_only: bool,
}

impl Default for MergeOptions {
    fn default() -> Self {
        Self { start: Bytes::new(), bytes_max: usize::MAX, limit: 0, keys_only: false }
    }
}

/// The state of a merge.
#[derive(Debug)]
pub struct Merge {
    cursors: BTreeMap<u32, Cursor>,
    /// The next key and the part number of every cursor whose next key is known.
    heads: BTreeSet<(Bytes, u32)>,
    /// Unfinished cursors whose next key is unknown. While there are any, the smallest key is unknown too.
    missing: BTreeSet<u32>,
    /// Cursors whose next page should be prefetched.
    wanted: BTreeSet<u32>,
    /// The size of all buffered items.
    bytes: usize,
    bytes_max: usize,
    items_seen: usize,
    bytes_seen: usize,
    bytes_guess: usize,
    /// An upper bound on the items per page, which keeps pages small if the caller wants few items.
    page_items_max: usize,
    /// The hash range of every part, starting with part 1. It includes the parts that have been replaced.
    parts: Vec<HashRange>,
}

#[derive(Debug)]
struct Cursor {
    items: VecDeque<v1::ScanItem>,
    /// The number of items in the latest page.
    page_items: usize,
    /// The key of the first buffered item, or the first key of the evicted page.
    head: Option<Bytes>,
    /// Where the next page starts, or `None` after the last page.
    next_start: Option<Bytes>,
    is_fetching: bool,
}

impl Cursor {
    fn new(start: &Bytes) -> Self {
        Self {
            items: VecDeque::new(),
            page_items: 0,
            head: None,
            next_start: Some(start.clone()),
            is_fetching: false,
        }
    }

    fn needs_page(&self) -> bool {
        self.next_start.is_some() && self.items.len() <= self.page_items / 2
    }

    fn start_fetch(&mut self, shard: u32) -> Option<Fetch> {
        let start = self.next_start.clone()?;
        self.is_fetching = true;
        Some(Fetch { shard, start })
    }
}

impl Merge {
    /// Starts a merge of these hash ranges, which must not overlap. They are numbered from 1.
    pub fn of_parts(parts: impl IntoIterator<Item = HashRange>, options: &MergeOptions) -> Self {
        let parts: Vec<HashRange> = parts.into_iter().collect();
        let mut merge = Self {
            cursors: BTreeMap::new(),
            heads: BTreeSet::new(),
            missing: BTreeSet::new(),
            wanted: BTreeSet::new(),
            bytes: 0,
            bytes_max: options.bytes_max,
            items_seen: 0,
            bytes_seen: 0,
            page_items_max: page_items_max(options.limit, parts.len()),
            parts: Vec::new(),
            bytes_guess: if options.keys_only { KEY_BYTES_GUESS } else { ITEM_BYTES_GUESS },
        };
        for range in parts {
            merge.add_part(range, Cursor::new(&options.start));
        }
        merge
    }

    /// Returns the next item in key order, if it is known.
    pub fn next_item(&mut self) -> Merged {
        if !self.missing.is_empty() {
            return Merged::Waiting;
        }
        let Some((_, shard)) = self.heads.first() else { return Merged::End };
        let shard = *shard;
        let cursor = self.cursors.get_mut(&shard).expect("every head has a cursor");
        let Some(item) = cursor.items.pop_front() else {
            // The page was evicted and is needed now.
            return Merged::Waiting;
        };
        self.bytes -= size(&item);
        self.heads.pop_first();
        cursor.head = cursor.items.front().map(|first| first.key.clone());
        if let Some(head) = &cursor.head {
            self.heads.insert((head.clone(), shard));
        } else if cursor.next_start.is_some() {
            self.missing.insert(shard);
        }
        if cursor.needs_page() {
            self.wanted.insert(shard);
        }
        Merged::Item(item)
    }

    /// Returns the most urgent page to request. No request is returned twice. Pass the response to [`Merge::page`].
    pub fn next_fetch(&mut self) -> Option<Fetch> {
        let is_free = |shard: &&u32| !self.cursors[shard].is_fetching;
        let missing = self.missing.iter().find(is_free).copied();
        let evicted = || {
            let (_, shard) = self.heads.first()?;
            let cursor = &self.cursors[shard];
            (cursor.items.is_empty() && !cursor.is_fetching).then_some(*shard)
        };
        let ahead = || {
            let has_capacity = self.bytes < self.bytes_max / 2;
            has_capacity.then(|| self.wanted.iter().find(is_free).copied()).flatten()
        };
        let shard = missing.or_else(evicted).or_else(ahead)?;
        self.wanted.remove(&shard);
        self.cursors.get_mut(&shard)?.start_fetch(shard)
    }

    /// Returns a page request for every shard that has consumed half of its buffer. No request is returned twice. Use
    /// this instead of [`Merge::next_fetch`] in a merge without a memory limit.
    pub fn all_fetches(&mut self) -> Vec<Fetch> {
        let due = self.cursors.iter_mut().filter(|(_, cursor)| !cursor.is_fetching && cursor.needs_page());
        due.filter_map(|(shard, cursor)| cursor.start_fetch(*shard)).collect()
    }

    /// Like [`Merge::all_fetches`], but once any shard needs a page, it also returns one for every shard that has at
    /// most a page buffered. The shards are then read in rounds, so that the requests to a node can share a bundle.
    pub fn round_of_fetches(&mut self) -> Vec<Fetch> {
        if !self.cursors.values().any(|cursor| !cursor.is_fetching && cursor.needs_page()) {
            return Vec::new();
        }
        let cursors = self.cursors.iter_mut();
        let due =
            cursors.filter(|(_, cursor)| !cursor.is_fetching && cursor.items.len() <= cursor.page_items);
        due.filter_map(|(shard, cursor)| cursor.start_fetch(*shard)).collect()
    }

    /// Returns how many items to request per page, so that the pages of all shards fill half of the memory limit.
    pub fn page_items(&self) -> u32 {
        let each = self.bytes_max / 2 / self.cursors.len().max(1);
        let mean = match self.items_seen {
            0 => self.bytes_guess,
            seen => self.bytes_seen / seen,
        };
        (each / mean.max(1)).clamp(1, self.page_items_max) as u32
    }

    /// Adds the page that a shard returned, and returns the key from which it was requested.
    ///
    /// # Errors
    /// The page was not requested or is out of order. The merge is unchanged.
    pub fn page(&mut self, shard: u32, reply: v1::ScanReply) -> Result<Bytes, BadPage> {
        let bad = |reason| Err(BadPage { shard, reason });
        let Some(cursor) = self.cursors.get_mut(&shard).filter(|cursor| cursor.is_fetching) else {
            return bad("no page was requested");
        };
        let Some(start) = cursor.next_start.clone() else {
            return bad("the shard's last page was already received");
        };
        let is_sorted = reply.items.windows(2).all(|pair| pair[0].key < pair[1].key);
        if !is_sorted || reply.items.first().is_some_and(|first| first.key < start) {
            return bad("its keys are out of order");
        }
        cursor.is_fetching = false;
        cursor.page_items = reply.items.len();
        cursor.next_start = match reply.items.last() {
            Some(last) if reply.more => Some(successor(&last.key)),
            // The page is empty because all of its keys were deleted during the read, so request it again from the same
            // start.
            None if reply.more => Some(start.clone()),
            Some(_) | None => None,
        };
        let bytes = reply.items.iter().map(size).sum::<usize>();
        self.bytes += bytes;
        self.bytes_seen += bytes;
        self.items_seen += reply.items.len();
        cursor.items.extend(reply.items);
        let head = cursor.items.front().map(|first| first.key.clone());
        if head != cursor.head {
            // Update the cursor's first key: either it had none, or the first key of its evicted page has since been
            // deleted.
            if let Some(old) = cursor.head.take() {
                self.heads.remove(&(old, shard));
            }
            self.heads.extend(head.clone().map(|head| (head, shard)));
            cursor.head = head;
        }
        match cursor.head.is_none() && cursor.next_start.is_some() {
            true => self.missing.insert(shard),
            false => self.missing.remove(&shard),
        };
        self.evict_pages();
        Ok(start)
    }

    /// Returns the hash range of a part.
    ///
    /// # Panics
    /// The merge never had such a part.
    pub fn hash_range(&self, part: u32) -> HashRange {
        self.parts[part as usize - 1]
    }

    /// Handles a fetch that failed with `RANGE_MOVED`. The part is replaced by one new part for each shard in `ring`
    /// that owns some of its hash range. The new parts continue at the first key that the old part has not returned. If
    /// one shard owns the whole range, the part is kept and its page is requested again.
    pub fn replan(&mut self, part: u32, ring: &Ring) {
        let range = self.hash_range(part);
        let Some(cursor) = self.cursors.get_mut(&part).filter(|cursor| cursor.is_fetching) else { return };
        cursor.is_fetching = false;
        if ring.owner_of(range).is_some() {
            if !cursor.items.is_empty() {
                self.wanted.insert(part);
            }
            return;
        }
        let replaced = self.cursors.remove(&part).expect("it was just found");
        self.bytes -= replaced.items.iter().map(size).sum::<usize>();
        self.missing.remove(&part);
        self.wanted.remove(&part);
        if let Some(head) = &replaced.head {
            self.heads.remove(&(head.clone(), part));
        }
        let start = replaced.head.or(replaced.next_start).expect("a cursor that fetches has a next page");
        for (_, range) in ring.parts(range) {
            self.add_part(range, Cursor::new(&start));
        }
    }

    fn add_part(&mut self, range: HashRange, cursor: Cursor) {
        self.parts.push(range);
        let part = u32::try_from(self.parts.len()).expect("the number of parts fits in 32 bits");
        self.cursors.insert(part, cursor);
        self.missing.insert(part);
    }

    /// Returns the number of parts, without those that have been replaced.
    pub fn part_count(&self) -> usize {
        self.cursors.len()
    }

    /// Returns the number of buffered items.
    pub fn buffered(&self) -> usize {
        self.cursors.values().map(|cursor| cursor.items.len()).sum()
    }

    /// Evicts the pages that are needed last until the rest fits. The page that is needed next always stays.
    fn evict_pages(&mut self) {
        if self.bytes <= self.bytes_max {
            return;
        }
        for (head, shard) in self.heads.iter().skip(1).rev() {
            let cursor = self.cursors.get_mut(shard).expect("every head has a cursor");
            // A fetch in flight continues after the buffered page, so evicting that page would leave a gap.
            if cursor.is_fetching || cursor.items.is_empty() {
                continue;
            }
            self.bytes -= cursor.items.iter().map(size).sum::<usize>();
            cursor.items = VecDeque::new();
            cursor.next_start = Some(head.clone());
            self.wanted.remove(shard);
            if self.bytes <= self.bytes_max {
                return;
            }
        }
    }
}

/// Returns the maximum page size for a scan of `limit` items. Keys are spread evenly over the shards, so twice a
/// shard's share is nearly always enough.
fn page_items_max(limit: usize, part_count: usize) -> usize {
    match limit {
        0 => ITEMS_MAX,
        limit => (limit.saturating_mul(2) / part_count.max(1) + 2).min(ITEMS_MAX),
    }
}

fn size(item: &v1::ScanItem) -> usize {
    item.key.len() + item.value.len()
}

#[cfg(test)]
mod tests {
    use crate::routing::ring_position;
    use proptest::prelude::*;

    use super::*;

    fn merge(shard_count: u32, bytes_max: usize) -> Merge {
        of_slices(shard_count, &MergeOptions { bytes_max, ..MergeOptions::default() })
    }

    fn of_slices(count: u32, options: &MergeOptions) -> Merge {
        Merge::of_parts((1..=count).map(|slice| HashRange::of_slice(slice, count)), options)
    }

    /// Returns the page that a shard with these keys and value lengths would send.
    fn page_of(keys: &BTreeMap<Bytes, usize>, fetch: &Fetch, items_max: usize) -> v1::ScanReply {
        let mut rest = keys.range(fetch.start.clone()..);
        let items = rest.by_ref().take(items_max).map(|(key, length)| v1::ScanItem {
            key: key.clone(),
            value: vec![7; *length].into(),
            version: 1,
            ..Default::default()
        });
        let items: Vec<_> = items.collect();
        v1::ScanReply { more: items.len() == items_max, items, ..Default::default() }
    }

    /// Scans everything with up to `at_once` fetches in flight, answered in an order seeded by `order`. Returns the
    /// keys and the peak memory use.
    fn scan(
        shards: &[BTreeMap<Bytes, usize>],
        bytes_max: usize,
        at_once: usize,
        mut order: u64,
    ) -> (Vec<Bytes>, usize) {
        let mut merge = merge(shards.len() as u32, bytes_max);
        let mut in_flight: Vec<(Fetch, usize)> = Vec::new();
        let mut found = Vec::new();
        let mut most = 0;
        loop {
            let merged = merge.next_item();
            while in_flight.len() < at_once
                && let Some(fetch) = merge.next_fetch()
            {
                in_flight.push((fetch, merge.page_items() as usize));
            }
            match merged {
                Merged::Item(item) => found.push(item.key),
                Merged::End => return (found, most),
                Merged::Waiting => {
                    assert!(!in_flight.is_empty(), "the merge waits for a page that was not requested");
                    order = order.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                    let (fetch, items_max) = in_flight.swap_remove((order >> 33) as usize % in_flight.len());
                    let reply = page_of(&shards[fetch.shard as usize - 1], &fetch, items_max);
                    merge.page(fetch.shard, reply).unwrap();
                    most = most.max(merge.bytes);
                }
            }
        }
    }

    proptest! {
        #[test]
        fn every_key_is_returned_once_in_order(
            keys in prop::collection::btree_map(prop::collection::vec(0u8..4, 1..6), (0usize..200, 0usize..5), 0..120),
            bytes_max in 1usize..20_000,
            at_once in 1usize..5,
            order: u64,
        ) {
            let mut shards = vec![BTreeMap::new(); 5];
            for (key, (length, shard)) in &keys {
                shards[*shard].insert(Bytes::from(key.clone()), *length);
            }
            let (found, _) = scan(&shards, bytes_max, at_once, order);
            let expected: Vec<Bytes> = keys.keys().map(|key| Bytes::from(key.clone())).collect();
            prop_assert_eq!(found, expected);
        }
    }

    #[test]
    fn scan_continues_at_the_first_unreturned_key_after_a_hash_range_is_split() {
        let keys: BTreeMap<Bytes, usize> = (0u8..40).map(|key| (Bytes::from(vec![key]), 1)).collect();
        let (mut merge, ring) = (merge(1, usize::MAX), Ring::plain(3));
        let (mut found, mut pages) = (Vec::new(), 0);
        loop {
            match merge.next_item() {
                Merged::Item(item) => found.push(item.key),
                Merged::End => break,
                Merged::Waiting => {}
            }
            while let Some(fetch) = merge.next_fetch() {
                pages += 1;
                if pages == 2 {
                    assert!(merge.buffered() > 0);
                    merge.replan(fetch.shard, &ring);
                    continue;
                }
                let mut part = keys.clone();
                part.retain(|key, _| merge.hash_range(fetch.shard).contains(ring_position(key)));
                merge.page(fetch.shard, page_of(&part, &fetch, 8)).unwrap();
            }
        }
        assert_eq!(found, keys.into_keys().collect::<Vec<_>>());
    }

    #[test]
    fn page_is_requested_again_if_its_whole_hash_range_moved_to_one_shard() {
        let mut merge = merge(2, 1000);
        let fetch = merge.next_fetch().unwrap();
        merge.replan(fetch.shard, &Ring::plain(1));
        assert_eq!(merge.next_fetch(), Some(fetch));
    }

    #[test]
    fn round_begins_when_one_shard_needs_a_page_and_buffers_at_most_two_pages_of_the_others() {
        let keys = |shard: u8| (0u8..40).map(|key| (Bytes::from(vec![shard, key]), 1)).collect();
        let shards: [BTreeMap<Bytes, usize>; 2] = [keys(1), keys(2)];
        let (mut merge, mut rounds) = (merge(2, usize::MAX), Vec::new());
        for _ in 0..13 {
            let fetches = merge.round_of_fetches();
            rounds.extend((!fetches.is_empty()).then_some(fetches.len()));
            for fetch in fetches {
                merge.page(fetch.shard, page_of(&shards[fetch.shard as usize - 1], &fetch, 8)).unwrap();
            }
            assert!(matches!(merge.next_item(), Merged::Item(_)));
        }
        assert_eq!(rounds, [2, 2, 1]);
    }

    #[test]
    fn small_item_limit_reduces_the_requested_page_size() {
        let page_items = |limit| {
            of_slices(64, &MergeOptions { limit, bytes_max: 8 << 20, ..MergeOptions::default() }).page_items()
        };
        assert_eq!((page_items(10), page_items(0)), (2, 64));
    }

    #[test]
    fn large_values_stay_within_the_memory_limit() {
        let shards: Vec<BTreeMap<Bytes, usize>> = (0u8..32)
            .map(|shard| (0u8..20).map(|key| (Bytes::from(vec![key, shard]), 10_000)).collect())
            .collect();
        let (found, most) = scan(&shards, 50_000, 4, 1);
        assert_eq!(found.len(), 32 * 20);
        // The limit may be exceeded by the page that is needed next, and by the pages that were being fetched during an
        // eviction.
        assert!(most <= 50_000 + 5 * 4 * 10_002, "{most}");
    }

    #[test]
    fn unrequested_page_is_rejected() {
        assert!(merge(2, 1000).page(1, v1::ScanReply::default()).is_err());
    }

    #[test]
    fn unsorted_page_is_rejected() {
        let mut merge = merge(2, 1000);
        let fetch = merge.next_fetch().unwrap();
        let item = |key: &'static [u8]| v1::ScanItem { key: key.into(), ..Default::default() };
        let reply = v1::ScanReply { items: vec![item(b"b"), item(b"a")], ..Default::default() };
        assert!(merge.page(fetch.shard, reply).is_err());
    }

    #[test]
    fn empty_page_is_fetched_again_if_more_items_follow() {
        let mut merge = merge(1, 1000);
        let fetch = merge.next_fetch().unwrap();
        merge.page(1, v1::ScanReply { more: true, ..Default::default() }).unwrap();
        assert_eq!(merge.next_item(), Merged::Waiting);
        assert_eq!(merge.next_fetch().map(|again| again.start), Some(fetch.start));
    }
}
