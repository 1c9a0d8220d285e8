//! A long-lived, point-in-time view of a shard, which a scan reads page by page while the shard changes.

use std::rc::Rc;

use bytes::Bytes;

use crate::error::ReadError;
use crate::index::{Generation, IndexView, PageLimits};
use crate::inner::Inner;
use crate::range::{ScanPage, ScanRange};
use crate::run::{Entry, HeldEntry};
use crate::scan::{Finder, Scan, prefix_end};
use crate::shard::Shard;
use crate::spaces::SpaceView;
use crate::store::Store;
use crate::types::{Index, ShardId, Slot, Space};

/// A shard's keys as of one applied entry; see [`Store::pinned`]. While it is held, [`Store::value`] can read the
/// slots that it returns.
///
/// A view costs space: it retains overwritten versions and flushed memtables ([`PinnedView::retained_bytes`]), replaced
/// runs, and segments that slots have pointed to. It never throttles writers. So [complete](PinnedView::complete) a
/// view that may live long, and drop it once it [retains scarce space](PinnedView::retains_scarce_space).
pub struct PinnedView {
    inner: Rc<Inner>,
    shard: ShardId,
    applied: Index,
    view: IndexView,
    /// Views of the secondary spaces that were in use when this view was taken.
    spaces: Vec<SpaceView>,
}

/// Identifies the memory that a view retains. Views with equal identifiers retain the same memory, except for
/// overwritten versions that only one of them can see.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct RetainedMemory(Generation, u64);

impl Store {
    /// A fixed view of the shard as it is now.
    pub fn pinned(&self, shard: ShardId) -> Result<PinnedView, ReadError> {
        let view = self.view(shard)?;
        let pinned = self.with(shard, |state| {
            view.note(state.change_floor());
            (state.applied, state.spaces.views())
        });
        let (applied, spaces) = pinned.ok_or(ReadError::UnknownShard(shard))?;
        Ok(PinnedView { inner: self.inner.clone(), shard, applied, view, spaces })
    }

    /// Like [`PinnedView::changed_at`], for one key of the current state. It needs no I/O. The result is the highest
    /// index if the store lacks the shard.
    pub fn changed_at(&self, shard: ShardId, key: &[u8]) -> Index {
        self.with(shard, |state| state.index.changed_at(key).max(state.change_floor()))
            .unwrap_or(Index(u64::MAX))
    }

    /// Counts every key of the shard as changed by the last applied entry, in all later views. This is for changes
    /// that the store cannot see, such as those of ownership, or the completion of a derived space.
    pub fn raise_floor(&self, shard: ShardId) {
        if let Some(state) = self.inner.shards.borrow_mut().get_mut(&shard) {
            state.raise_floor();
        }
    }

    /// Until when large writes should leave the log to small ones. It may be in the past, and is `None` if large
    /// entries have the log to themselves.
    pub fn rests_until(&self) -> Option<krita_runtime::Instant> {
        self.inner.log.borrow().fair_share.rests_until(self.inner.runtime.now())
    }

    /// How far the log's garbage collection lags behind writes. At 0 or below, it keeps up. At 1 or above, it runs at
    /// full speed and writers are throttled, so a bulk delete should slow down before the value reaches 1.
    pub fn garbage_pressure(&self) -> f64 {
        self.inner.compaction.borrow().pressure(self.inner.used_bytes()).unwrap_or_default()
    }
}

impl PinnedView {
    /// The last entry whose changes this view includes.
    pub fn applied(&self) -> Index {
        self.applied
    }

    /// The last entry that may have changed anything that was read from this view so far. Those reads would have had
    /// the same results after every entry from this one through [`Self::applied`]. An overlay is not covered.
    ///
    /// A read counts the entries of the memtables that it passes, also tombstones, and the trims and dead ranges that
    /// it skips. All other changes raise the *floor*, below which the result never is: checkpoints, Raft snapshots,
    /// range and predicate tombstones, repairs of runs, and [`Store::raise_floor`].
    pub fn changed_at(&self) -> Index {
        self.indexes().map(IndexView::changed_at).fold(Index(0), Index::max)
    }

    /// Up to `items_max` keys in order, from `start` up to but not including `end`, or to the last key without an
    /// `end`.
    pub async fn scan(
        &self,
        start: &[u8],
        end: Option<&[u8]>,
        items_max: usize,
    ) -> Result<Vec<(Bytes, Slot)>, ReadError> {
        self.inner.scan(self.shard, &self.view, start, end, items_max).await
    }

    /// The first keys of a range, in its direction. The page ends after `items_max` keys, which must not be 0, after a
    /// megabyte of inline values, or after a few thousand tombstones. Only [`ScanPage::examined_to`] shows whether the
    /// range is finished.
    pub async fn page(
        &self,
        range: ScanRange<'_>,
        items_max: usize,
    ) -> Result<ScanPage<(Bytes, Slot)>, ReadError> {
        self.inner.page(self.shard, Space::DATA, &self.view, range, PageLimits::bounded(items_max)).await
    }

    /// Lends the keys of a range. The first reads of the runs are sized for about `expected` keys.
    pub fn scan_keys(&self, range: ScanRange<'_>, expected: usize) -> Scan<'_> {
        let cursor = (!range.is_empty()).then(|| (self.view.page_cursor(range, expected), &self.view));
        Scan::new(&self.inner, (self.shard, Space::DATA), range, cursor)
    }

    /// Like [`Self::scan_keys`], for a derived space. It may leave out entries that are stale in this view.
    pub fn scan_entries(&self, space: Space, range: ScanRange<'_>, expected: usize) -> Scan<'_> {
        let view = self.space(space);
        let range = view.map_or(range, |view| view.live_part(range));
        let index = view.filter(|_| !range.is_empty()).map(SpaceView::index);
        let cursor = index.map(|index| (index.page_cursor(range, expected), index));
        Scan::new(&self.inner, (self.shard, space), range, cursor)
    }

    /// Like [`Self::scan_entries`], for the keys from `start` on for which [`crate::PrefixOf`] returns `prefix`. If
    /// there is none, it reads almost nothing.
    pub async fn probe(&self, space: Space, prefix: &[u8], start: &[u8]) -> Scan<'_> {
        let end = prefix_end(prefix);
        let range = ScanRange::forward(start.max(prefix), end.as_deref());
        let Some(view) = self.space(space) else {
            return Scan::new(&self.inner, (self.shard, space), range, None);
        };
        let range = view.live_part(range);
        let index = view.index();
        let cursor =
            if range.is_empty() { None } else { Some((index.prefix_cursor(prefix, range).await, index)) };
        Scan::new(&self.inner, (self.shard, space), range, cursor)
    }

    /// The newest entry of each key, which may be a tombstone. Each may hold a block instead of a copy of its value, so
    /// pass only a few keys.
    pub async fn hold_many(&self, keys: &[&[u8]]) -> Result<Vec<Option<HeldEntry>>, ReadError> {
        self.view.hold_many(keys).await.inspect_err(|error| self.inner.report_index(self.shard, error))
    }

    /// Looks up keys in memory.
    pub fn finder(&self) -> Finder<'_> {
        Finder::new(&self.view)
    }

    /// Writes a key in this view only; `None` deletes it. The slot may point into a segment that is newer than the
    /// view: until it is [completed](Self::complete), the view retains every segment that becomes dead.
    pub fn overlay(&mut self, space: Space, key: &[u8], slot: Option<Slot>) {
        let entry = slot.map_or(Entry::Tombstone(Index(0)), Entry::Put);
        if space == Space::DATA {
            return self.view.overlay(key, entry);
        }
        if self.space(space).is_none() {
            self.spaces.push(SpaceView::empty(&self.inner.runtime, space));
        }
        self.spaces
            .iter_mut()
            .find(|view| view.space() == space)
            .expect("it was just added")
            .overlay(key, entry);
    }

    /// Ends the calls of [`Self::overlay`]. The view then retains no segment that begins later, so it never takes more
    /// disk space than the store has now.
    pub fn complete(&self) {
        self.view.epoch().limit_to(self.inner.log.borrow().head.segment);
    }

    /// Whether the disk is low, and the view retains a segment or a run that the store no longer needs.
    pub fn retains_scarce_space(&self) -> bool {
        let (epoch, reclaiming) = (self.view.epoch(), self.inner.reclaiming.borrow());
        let mut files = self.indexes().flat_map(IndexView::runs).flat_map(|run| run.files());
        self.inner.is_disk_low.get()
            && (reclaiming.unreachable().any(|(segment, since)| epoch.retains(segment, since))
                || files.any(|file| file.is_retired()))
    }

    /// Makes a checkpoint due if the view's memtables still receive writes. The view retains those writes too, so
    /// this bounds the memory of a long-lived view.
    pub fn request_flush(&self) {
        self.view.request_flush();
    }

    /// The memory that [`Self::overlay`] has taken, in bytes.
    pub fn overlay_bytes(&self) -> usize {
        self.indexes().map(IndexView::overlay_bytes).sum()
    }

    /// The slot of each key, in the order of `keys`.
    pub async fn get_many<K: AsRef<[u8]>>(&self, keys: &[K]) -> Result<Vec<Option<Slot>>, ReadError> {
        self.view.get_many(keys).await.inspect_err(|error| self.inner.report_index(self.shard, error))
    }

    /// Like [`PinnedView::page`], for the keys of a secondary space. It reads a block of every run that overlaps the
    /// range, so [`PinnedView::scan_space`] suits a queue better.
    pub async fn space_keys(
        &self,
        space: Space,
        range: ScanRange<'_>,
        items_max: usize,
    ) -> Result<ScanPage<Bytes>, ReadError> {
        match self.space(space) {
            Some(view) => view.keys(&self.inner, self.shard, range, items_max).await,
            None => Ok(ScanPage::default()),
        }
    }

    /// Like [`Store::get_space`], as of this view.
    pub async fn get_space(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, ReadError> {
        match self.space(space) {
            Some(view) => view.get(&self.inner, self.shard, key).await,
            None => Ok(None),
        }
    }

    /// Like [`Store::scan_space`], as of this view.
    pub async fn scan_space(
        &self,
        space: Space,
        start: &[u8],
        end: Option<&[u8]>,
        items_max: usize,
        bytes_max: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, ReadError> {
        match self.space(space) {
            Some(view) => view.scan(&self.inner, self.shard, (start, end), items_max, bytes_max).await,
            None => Ok(Vec::new()),
        }
    }

    fn indexes(&self) -> impl Iterator<Item = &IndexView> {
        std::iter::once(&self.view).chain(self.spaces.iter().map(SpaceView::index))
    }

    fn space(&self, space: Space) -> Option<&SpaceView> {
        self.spaces.iter().find(|view| view.space() == space)
    }

    /// Identifies the memory that this view may retain.
    pub fn retained_memory(&self) -> RetainedMemory {
        let flushes = self.spaces.iter().map(|space| space.index().generation().flushes()).sum();
        RetainedMemory(self.view.generation(), flushes)
    }

    /// An upper bound of the memory, in bytes, that would be freed by dropping this view and all views with the same
    /// [`RetainedMemory`]. It is 0 until the view's memtables are flushed.
    pub fn retained_bytes(&self) -> usize {
        let shards = self.inner.shards.borrow();
        let is_current = |view: &IndexView| {
            let mut indexes = shards.get(&self.shard).into_iter().flat_map(Shard::indexes);
            indexes.any(|(_, index)| index.generation() == view.generation())
        };
        self.indexes().filter(|view| !is_current(view)).map(IndexView::memtable_bytes).sum()
    }
}
