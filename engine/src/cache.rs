//! A log's two size-bounded caches: values, keyed by their location in the log, and run blocks, keyed by run and block
//! number.
//!
//! The eviction policy is that of `quick_cache`, a relative of CLOCK-PRO and S3-FIFO. New items enter a cold queue and
//! move to the hot ring only if they are read again before eviction, so a full scan does not evict the hot items. An
//! item that is inserted again soon after its eviction is hot at once. The hasher has a fixed seed, which keeps
//! simulations deterministic.

use std::hash::Hash;

use bytes::Bytes;
use krita_runtime::FixedState;
use quick_cache::unsync::{Cache, DefaultLifecycle};
use quick_cache::{OptionsBuilder, Weighter};

use crate::types::{Extent, value_checksum};

/// The first extent of a value's region, which no two values share.
type ValueLocation = Extent;

/// Overhead of a cached item, in bytes.
const ENTRY_BYTES: usize = 96;
/// Values up to this length are copied into the cache, so that they do not pin the buffer that they were read into.
const COPY_BYTES_MAX: usize = 64 << 10;
/// Estimated mean item size, in bytes. It affects only how many evicted keys the cache remembers.
const MEAN_BYTES: usize = 4 << 10;

/// The most bytes that a cache evicts in one step when its budget shrinks.
const STEP_BYTES: usize = 4 << 20;

#[derive(Clone)]
struct Weight;

impl<K> Weighter<K, Bytes> for Weight {
    fn weight(&self, _: &K, item: &Bytes) -> u64 {
        (item.len() + ENTRY_BYTES) as u64
    }
}

/// A cache with a budget in bytes.
struct Bounded<K> {
    budget: usize,
    items: Cache<K, Bytes, Weight, FixedState>,
}

impl<K: Eq + Hash> Bounded<K> {
    fn new(budget: usize) -> Self {
        let mut options = OptionsBuilder::new();
        options.estimated_items_capacity(budget / MEAN_BYTES + 16).weight_capacity(budget as u64);
        let options = options.build().expect("both capacities are given");
        let items = Cache::with_options(options, Weight, FixedState::default(), DefaultLifecycle::default());
        Self { budget, items }
    }

    fn bytes(&self) -> usize {
        usize::try_from(self.items.weight()).unwrap_or(usize::MAX)
    }

    /// Whether to insert an item: it is not cached yet, and takes at most a quarter of the budget.
    fn admits(&self, key: &K, item: &[u8]) -> bool {
        item.len() + ENTRY_BYTES <= self.budget / 4 && self.items.peek(key).is_none()
    }

    /// Moves the capacity one step towards `budget`. Returns true once the capacity equals `budget`.
    fn approach(&mut self, budget: usize) -> bool {
        let next = budget.max(self.budget.min(self.bytes()).saturating_sub(STEP_BYTES));
        if self.budget == 0 {
            // A cache that was created with no capacity has no ghost queue, so rebuild it.
            *self = Self::new(next);
        } else if next != self.budget {
            self.items.set_capacity(next as u64);
            self.budget = next;
        }
        next == budget
    }
}

/// Cached values, checked against the index on each lookup. See the module.
pub(crate) struct ValueCache(Bounded<ValueLocation>);

/// The result of a lookup.
#[derive(PartialEq, Eq, Debug)]
pub(crate) enum Lookup {
    Hit(Bytes),
    Miss,
    /// The cached bytes were corrupt or belonged to another key, and have been evicted.
    Corrupt,
}

impl ValueCache {
    pub(crate) fn new(budget: usize) -> Self {
        Self(Bounded::new(budget))
    }

    /// Moves the capacity one step towards `budget`. Small steps keep eviction from stalling the core. Returns true
    /// once the capacity equals `budget`.
    pub(crate) fn approach(&mut self, budget: usize) -> bool {
        self.0.approach(budget)
    }

    /// Bytes in use.
    pub(crate) fn bytes(&self) -> usize {
        self.0.bytes()
    }

    /// Looks up the value at `location`, and verifies that `checksum` matches the value and `key`.
    pub(crate) fn get(&mut self, location: ValueLocation, key: &[u8], checksum: u32) -> Lookup {
        let Some(value) = self.0.items.get(&location) else { return Lookup::Miss };
        if value_checksum(key, value) == checksum {
            return Lookup::Hit(value.clone());
        }
        self.0.items.remove(&location);
        Lookup::Corrupt
    }

    /// Caches a value that was read, unless it is already cached or too large.
    pub(crate) fn insert(&mut self, location: ValueLocation, value: &Bytes) {
        if self.0.admits(&location, value) {
            let is_short = value.len() <= COPY_BYTES_MAX;
            let value = if is_short { Bytes::copy_from_slice(value) } else { value.clone() };
            self.0.items.insert(location, value);
        }
    }

    /// Like [`ValueCache::insert`], but always copies, so that the value does not pin a larger buffer.
    pub(crate) fn insert_copy(&mut self, location: ValueLocation, value: &[u8]) {
        if self.0.admits(&location, value) {
            self.0.items.insert(location, Bytes::copy_from_slice(value));
        }
    }

    /// Updates the cache key of a relocated value.
    pub(crate) fn moved(&mut self, from: ValueLocation, to: ValueLocation) {
        if let Some((_, value)) = self.0.items.remove(&from) {
            self.0.items.insert(to, value);
        }
    }
}

/// Identifies a block by the ID that its run was assigned when opened, and its number in the run.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) struct BlockKey {
    pub(crate) run: u32,
    pub(crate) block: u32,
}

/// Cached blocks of runs, checked when they were read. See the module.
pub(crate) struct BlockCache(Bounded<BlockKey>);

impl BlockCache {
    pub(crate) fn new(budget: usize) -> Self {
        Self(Bounded::new(budget))
    }

    /// Moves the capacity one step towards `budget`. Small steps keep eviction from stalling the core. Returns true
    /// once the capacity equals `budget`.
    pub(crate) fn approach(&mut self, budget: usize) -> bool {
        self.0.approach(budget)
    }

    /// Bytes in use.
    pub(crate) fn bytes(&self) -> usize {
        self.0.bytes()
    }

    pub(crate) fn get(&self, key: BlockKey) -> Option<Bytes> {
        self.0.items.get(&key).cloned()
    }

    /// Caches a block, unless it is already cached or too large. `block` must not pin a larger buffer.
    pub(crate) fn insert(&mut self, key: BlockKey, block: Bytes) {
        if self.0.admits(&key, &block) {
            self.0.items.insert(key, block);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::SegmentId;

    fn location(number: u32) -> ValueLocation {
        Extent { segment: SegmentId(1), offset: number * 8, length: 4 }
    }

    #[test]
    fn cache_stays_within_its_budget_and_keeps_hot_items_during_a_scan() {
        let mut cache = ValueCache::new(100_000);
        let value = Bytes::from(vec![7; 1000]);
        let sum = value_checksum(b"k", &value);
        for hot in 0..20 {
            cache.insert(location(hot), &value);
            assert_eq!(cache.get(location(hot), b"k", sum), Lookup::Hit(value.clone()));
        }
        for cold in 100..2000 {
            cache.insert(location(cold), &value);
            assert!(cache.bytes() <= 100_000);
        }
        let kept =
            (0..20).filter(|hot| cache.get(location(*hot), b"k", sum) == Lookup::Hit(value.clone())).count();
        assert_eq!(kept, 20, "values that were read twice survive a scan");
        assert_eq!(cache.get(location(1900), b"k", sum), Lookup::Miss, "scanned values are evicted");
    }

    #[test]
    fn cache_shrinks_to_a_lower_budget_in_steps() {
        let mut cache = ValueCache::new(20 << 20);
        let value = Bytes::from(vec![7; 1000]);
        let fill =
            |cache: &mut ValueCache| (0..40_000).for_each(|number| cache.insert(location(number), &value));
        fill(&mut cache);
        let before = cache.bytes();
        assert!(before > 19 << 20 && !cache.approach(1 << 20));
        assert!(cache.bytes() >= before - STEP_BYTES - 2000, "one step is {}", before - cache.bytes());
        let steps = (1..).find(|_| cache.approach(1 << 20)).expect("the budget is reached");
        assert!(steps == 4 && cache.bytes() <= 1 << 20, "{steps} steps to {} bytes", cache.bytes());
        assert!(cache.approach(30 << 20), "a larger budget applies at once");
        fill(&mut cache);
        assert!(cache.bytes() > 29 << 20);
        while !cache.approach(0) {}
        fill(&mut cache);
        assert_eq!(cache.bytes(), 0);
        assert!(cache.approach(10 << 20));
        fill(&mut cache);
        assert!(cache.bytes() > 9 << 20);
    }

    #[test]
    fn checksum_mismatch_evicts_the_value() {
        let mut cache = ValueCache::new(100_000);
        cache.insert(location(1), &Bytes::from_static(b"v"));
        let sum = value_checksum(b"k", b"v");
        assert_eq!(cache.get(location(1), b"k", sum), Lookup::Hit(Bytes::from_static(b"v")));
        assert_eq!(cache.get(location(1), b"other", sum), Lookup::Corrupt);
        assert_eq!(cache.get(location(1), b"k", sum), Lookup::Miss, "the value was evicted");
        cache.insert(location(1), &Bytes::from_static(b"v"));
        assert_eq!(cache.get(location(1), b"k", sum + 1), Lookup::Corrupt, "another value of the key");
    }

    #[test]
    fn zero_budget_disables_the_cache() {
        let mut cache = BlockCache::new(0);
        cache.insert(BlockKey { run: 1, block: 2 }, Bytes::from_static(b"block"));
        assert_eq!((cache.get(BlockKey { run: 1, block: 2 }), cache.bytes()), (None, 0));
    }
}
