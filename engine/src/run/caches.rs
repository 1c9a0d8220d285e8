//! The memory that the runs of one log share.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use bytes::Bytes;

use super::codec::Decompressor;
use super::windows::Windows;
use crate::cache::{BlockCache, BlockKey};
use crate::read_watch::ReadWatch;
use crate::types::Space;

/// The block cache, the read-ahead, the reads in flight, and the budget of the filters.
pub(crate) struct RunCaches {
    /// Decompressed blocks.
    blocks: RefCell<BlockCache>,
    pub(super) decompressor: RefCell<Decompressor>,
    pub(super) windows: Windows,
    /// It also watches the reads of the log's segments.
    pub(crate) reads: Rc<ReadWatch>,
    hits: Cell<u64>,
    misses: Cell<u64>,
    filter_bytes_max: usize,
    filter_bytes: Cell<usize>,
    /// The number of runs opened so far, which gives each a unique ID in the cache.
    pub(super) opened: Cell<u32>,
    /// The size of the retired files that readers keep from being deleted.
    pub(crate) retired_bytes: Cell<u64>,
}

impl RunCaches {
    /// `block_bytes` bounds the block cache, `filter_bytes` all filters together.
    pub(crate) fn new(block_bytes: usize, filter_bytes: usize) -> Rc<Self> {
        Rc::new(Self {
            blocks: RefCell::new(BlockCache::new(block_bytes)),
            decompressor: RefCell::default(),
            windows: Windows::default(),
            reads: Rc::default(),
            hits: Cell::new(0),
            misses: Cell::new(0),
            filter_bytes_max: filter_bytes,
            filter_bytes: Cell::new(0),
            opened: Cell::new(0),
            retired_bytes: Cell::new(0),
        })
    }

    /// Moves the block cache's capacity one step towards `block_bytes`. Returns true once the capacity equals
    /// `block_bytes`.
    pub(crate) fn approach(&self, block_bytes: usize) -> bool {
        self.blocks.borrow_mut().approach(block_bytes)
    }

    /// Bytes of blocks in the cache.
    pub(crate) fn block_bytes(&self) -> usize {
        self.blocks.borrow().bytes()
    }

    /// Bytes of filters in memory, within the budget.
    pub(crate) fn filter_bytes(&self) -> usize {
        self.filter_bytes.get()
    }

    /// How many blocks lookups and scans have found in the cache since it was created.
    pub(crate) fn hits(&self) -> u64 {
        self.hits.get()
    }

    /// How many blocks lookups and scans have read from disk. A miss in `Run::get_now` counts only once the block is
    /// read.
    pub(crate) fn misses(&self) -> u64 {
        self.misses.get()
    }

    pub(super) fn cached(&self, key: BlockKey) -> Option<Bytes> {
        let block = self.touch(key)?;
        self.hits.set(self.hits.get() + 1);
        Some(block)
    }

    /// Like [`Self::cached`], but counts no hit. The block still gains priority in the cache.
    pub(super) fn touch(&self, key: BlockKey) -> Option<Bytes> {
        self.blocks.borrow().get(key)
    }

    pub(super) fn keep(&self, key: BlockKey, block: Bytes) {
        self.misses.set(self.misses.get() + 1);
        self.blocks.borrow_mut().insert(key, block);
    }

    /// Reserves `bytes` of the filter budget, if available. Those of secondary spaces must leave half of it for the
    /// data, whose checkpoints can drop a tombstone only with a filter in memory.
    pub(super) fn lease(self: &Rc<Self>, space: Space, bytes: usize) -> Option<FilterLease> {
        let sum = self.filter_bytes.get().checked_add(bytes)?;
        let sum_max = if space == Space::DATA { self.filter_bytes_max } else { self.filter_bytes_max / 2 };
        (sum <= sum_max).then(|| {
            self.filter_bytes.set(sum);
            FilterLease { caches: self.clone(), bytes }
        })
    }
}

/// A filter's share of the budget, returned when it is dropped.
pub(super) struct FilterLease {
    caches: Rc<RunCaches>,
    bytes: usize,
}

impl Drop for FilterLease {
    fn drop(&mut self) {
        self.caches.filter_bytes.set(self.caches.filter_bytes.get() - self.bytes);
    }
}
