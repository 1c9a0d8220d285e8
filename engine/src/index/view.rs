//! A read-only, point-in-time view of a shard's index.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::ops::Bound;
use std::rc::Rc;

use bytes::Bytes;
use futures_util::future::try_join_all;
use futures_util::stream::{self, StreamExt, TryStreamExt};
use krita_runtime::Runtime;

use super::cursor::{LayerCursor, MergeCursor};
use super::memtable::{Memtable, MemtableView};
use super::tombstones::Skipped;
use super::{Generation, Now};
use crate::borrowed::EntryRef;
use crate::epochs::Epoch;
use crate::error::ReadError;
use crate::range::{Direction, ScanPage, ScanRange, successor};
use crate::run::{Entry, HeldEntry, Run, RunCursor, Use};
use crate::types::{INLINE_DATA_BYTES_MAX, Index, SegmentId, Slot};

/// How many lookups of one call may read at the same time.
const READS_AT_ONCE: usize = 16;

/// The most tombstones that a page with [`PageLimits::bounded`] skips.
pub(crate) const PAGE_TOMBSTONES_MAX: u64 = 4096;

/// A page with [`PageLimits::bounded`] ends once its inline values take this many bytes.
const PAGE_VALUE_BYTES_MAX: usize = 1 << 20;

/// The limits at which a page of a scan ends.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PageLimits {
    items_max: usize,
    tombstones_max: u64,
    value_bytes_max: usize,
}

impl PageLimits {
    /// Limits that end a page only after `items_max` items, so a shorter page is the last one.
    pub(crate) fn items(items_max: usize) -> Self {
        Self { items_max, tombstones_max: u64::MAX, value_bytes_max: usize::MAX }
    }

    /// Limits that end a page after `items_max` items, [`PAGE_VALUE_BYTES_MAX`] bytes or [`PAGE_TOMBSTONES_MAX`]
    /// skipped tombstones, which bounds the work per page.
    pub(crate) fn bounded(items_max: usize) -> Self {
        assert!(items_max > 0, "a page must make progress");
        Self { items_max, tombstones_max: PAGE_TOMBSTONES_MAX, value_bytes_max: PAGE_VALUE_BYTES_MAX }
    }
}

/// The results of looking up some keys in the runs; `None` means that the key is absent.
pub(crate) struct Prefetched<T> {
    pub(super) generation: Generation,
    pub(super) items: Vec<(Bytes, Option<T>)>,
}

/// A point-in-time view of the index; see the module. Its async methods may be cancelled.
#[derive(Clone)]
pub(crate) struct IndexView {
    runtime: Runtime,
    /// Writes that only this view has, above all its other layers.
    overlay: Option<Rc<Memtable>>,
    active: MemtableView,
    frozen: Rc<[Rc<Memtable>]>,
    runs: Rc<[Rc<Run>]>,
    generation: Generation,
    /// Delays the reuse of the segments that this view's slots point to.
    epoch: Rc<Epoch>,
    /// The highest index that has been [noted](Self::note).
    changed_at: Cell<Index>,
}

impl IndexView {
    pub(super) fn new(
        runtime: &Runtime,
        epoch: Epoch,
        active: &Rc<Memtable>,
        frozen: Rc<[Rc<Memtable>]>,
        runs: Rc<[Rc<Run>]>,
        generation: Generation,
    ) -> Self {
        let active = MemtableView::new(active);
        Self {
            runtime: runtime.clone(),
            overlay: None,
            active,
            frozen,
            runs,
            generation,
            epoch: Rc::new(epoch),
            changed_at: Cell::new(Index(0)),
        }
    }

    /// Records that a read depends on a change of the log entry `applied`.
    #[inline]
    pub(crate) fn note(&self, applied: Index) {
        self.changed_at.set(self.changed_at.get().max(applied));
    }

    /// The highest index that lookups, pages and [`Self::entry_at`] have noted.
    pub(crate) fn changed_at(&self) -> Index {
        self.changed_at.get()
    }

    /// Returns and notes the entry at which a cursor is. A key beyond the range of a read must not be noted.
    #[inline]
    pub(crate) fn entry_at<'a>(&self, cursor: &'a MergeCursor) -> EntryRef<'a> {
        cursor.entry_noting(|applied| self.note(applied))
    }

    pub(crate) fn epoch(&self) -> &Epoch {
        &self.epoch
    }

    /// Makes a checkpoint due, unless the view's memtables are empty or flushed already.
    pub(crate) fn request_flush(&self) {
        self.active.memtable().flush_by(self.runtime.now());
    }

    /// Writes a key in this view only.
    pub(crate) fn overlay(&mut self, key: &[u8], entry: Entry) {
        self.overlay.get_or_insert_with(|| Rc::new(Memtable::new())).set(key, entry);
    }

    /// The memory of the overlay, in bytes.
    pub(crate) fn overlay_bytes(&self) -> usize {
        self.overlay.as_ref().map_or(0, |overlay| overlay.bytes())
    }

    /// The generation of the index when the view was taken.
    pub(crate) fn generation(&self) -> Generation {
        self.generation
    }

    /// The size of the view's memtables, in bytes.
    pub(crate) fn memtable_bytes(&self) -> usize {
        let frozen = self.frozen.iter().map(|memtable| memtable.bytes()).sum::<usize>();
        self.active.memtable().bytes() + frozen
    }

    /// How many items the runs have, hidden ones included.
    pub(crate) fn run_items(&self) -> u64 {
        self.runs.iter().map(|run| run.items()).sum()
    }

    /// The length of the runs without compression.
    pub(crate) fn run_plain_bytes(&self) -> u64 {
        self.runs.iter().map(|run| run.plain_length()).sum()
    }

    /// Whether [`Self::large_keys`] finds every value that is in the log.
    pub(crate) fn lists_log_values(&self) -> bool {
        [self.active.memtable()]
            .into_iter()
            .chain(self.frozen.iter())
            .all(|memtable| memtable.lists_log_values())
            && self
                .runs
                .iter()
                .flat_map(|run| run.files())
                .all(|file| file.inlines_up_to(INLINE_DATA_BYTES_MAX))
    }

    /// The view's runs, newest first.
    pub(crate) fn runs(&self) -> &[Rc<Run>] {
        &self.runs
    }

    /// Looks up the slot that a key had at the last checkpoint.
    pub(crate) async fn get_flushed(&self, key: &[u8]) -> Result<Option<Slot>, ReadError> {
        Ok(in_runs(&self.runs, key).await?.and_then(Entry::into_slot))
    }

    /// False if no run has an item for the key. No I/O.
    pub(crate) fn may_be_flushed(&self, key: &[u8]) -> bool {
        self.runs.iter().filter_map(|run| run.file_for(key)).any(|file| file.locate(key).is_some())
    }

    /// Walks the keys that have changed since the last checkpoint, including tombstones.
    pub(crate) fn unflushed(&self) -> MergeCursor {
        self.merged(Bound::Unbounded, Direction::Forward, std::iter::empty())
    }

    /// The keys whose value is large and has an extent in `segment`. Newer layers may have overwritten or deleted some
    /// of them.
    pub(crate) async fn large_keys(&self, segment: SegmentId) -> Result<BTreeSet<Bytes>, ReadError> {
        let mut keys = BTreeSet::new();
        for memtable in [self.active.memtable()].into_iter().chain(self.frozen.iter()) {
            keys.extend(memtable.large_keys(segment));
        }
        for file in self.runs.iter().flat_map(|run| run.files()) {
            keys.extend(file.large_keys(segment..=segment).await?.into_iter().map(|(key, _)| key));
        }
        Ok(keys)
    }

    pub(crate) fn in_memtables(&self, key: &[u8]) -> Option<Entry> {
        let overlaid = self.overlay.as_ref().and_then(|overlay| overlay.get_at(key, None));
        let (entry, applied) = overlaid
            .or_else(|| self.active.get(key))
            .or_else(|| self.frozen.iter().find_map(|memtable| memtable.get_at(key, None)))?;
        self.note(applied);
        Some(entry)
    }

    /// Speeds up the next lookups of these keys in the active memtable.
    pub(crate) fn warm_memtable<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) {
        self.active.memtable().warm(keys);
    }

    /// Whether the frozen memtables have one write of the key, which is a put.
    pub(crate) fn has_only_put(&self, key: &[u8]) -> bool {
        let mut with_key = self.frozen.iter().filter(|memtable| memtable.contains(key));
        with_key.next().is_some_and(|memtable| memtable.has_only_put(key)) && with_key.next().is_none()
    }

    /// Looks up a key's slot. Completes at the first poll if that needs no I/O.
    pub(crate) async fn get(&self, key: &[u8]) -> Result<Option<Slot>, ReadError> {
        let entry = match self.in_memtables(key) {
            Some(entry) => Some(entry),
            None => in_runs(&self.runs, key).await?,
        };
        Ok(entry.and_then(Entry::into_slot))
    }

    /// The slot of each key, in the order of `keys`.
    pub(crate) async fn get_many<K: AsRef<[u8]>>(&self, keys: &[K]) -> Result<Vec<Option<Slot>>, ReadError> {
        self.get_many_as(keys, |_, slot| slot).await
    }

    /// Like [`Self::get_many`], but holds only what `keep` returns for each key and slot.
    pub(crate) async fn get_many_as<K: AsRef<[u8]>, T>(
        &self,
        keys: &[K],
        mut keep: impl FnMut(&[u8], Slot) -> T,
    ) -> Result<Vec<Option<T>>, ReadError> {
        // Keys are looked up in place until one needs I/O, because a concurrent lookup allocates.
        let mut kept = Vec::with_capacity(keys.len());
        for key in keys.iter().map(AsRef::as_ref) {
            let slot = match self.in_memtables(key).map_or_else(|| in_runs_now(&self.runs, key), Now::Found) {
                Now::Found(entry) => entry.into_slot(),
                Now::Absent => None,
                Now::Unknown => break,
            };
            kept.push(slot.map(|slot| keep(key, slot)));
        }
        if let rest @ [_, ..] = &keys[kept.len()..] {
            let mut lookups =
                stream::iter(rest.iter().map(|key| self.get(key.as_ref()))).buffered(READS_AT_ONCE);
            while let Some(slot) = lookups.try_next().await? {
                kept.push(slot.map(|slot| keep(keys[kept.len()].as_ref(), slot)));
            }
        }
        Ok(kept)
    }

    /// The newest entry of each key, which may be a tombstone. Inline values stay in their blocks.
    pub(crate) async fn hold_many(&self, keys: &[&[u8]]) -> Result<Vec<Option<HeldEntry>>, ReadError> {
        let mut entries = Vec::with_capacity(keys.len());
        for group in keys.chunks(READS_AT_ONCE) {
            entries.extend(try_join_all(group.iter().map(|key| self.hold(key))).await?);
        }
        Ok(entries)
    }

    async fn hold(&self, key: &[u8]) -> Result<Option<HeldEntry>, ReadError> {
        if let Some(entry) = self.in_memtables(key) {
            return Ok(Some(HeldEntry::owned(entry)));
        }
        for file in self.runs.iter().filter_map(|run| run.file_for(key)) {
            if let Some(held) = file.hold(key).await? {
                return Ok(Some(held));
            }
        }
        Ok(None)
    }

    /// Up to `items_max` keys in order, from `start` up to but not including `end`, or to the last key without an
    /// `end`.
    pub(crate) async fn scan(
        &self,
        start: &[u8],
        end: Option<&[u8]>,
        items_max: usize,
    ) -> Result<Vec<(Bytes, Slot)>, ReadError> {
        let range = ScanRange { start, end, direction: Direction::Forward };
        self.page(range, PageLimits::items(items_max)).await.map(|(page, _)| page.items)
    }

    /// Returns the first keys of a range in scan order, and the number of skipped tombstones.
    pub(crate) async fn page(
        &self,
        range: ScanRange<'_>,
        limits: PageLimits,
    ) -> Result<(ScanPage<(Bytes, Slot)>, Skipped), ReadError> {
        let (mut page, mut skipped) = (ScanPage::default(), Skipped::default());
        if range.is_empty() || limits.items_max == 0 {
            return Ok((page, skipped));
        }
        let item_bytes = (self.run_plain_bytes() / self.run_items().max(1)).max(1) as usize;
        let mut cursor = self.page_cursor(range, limits.items_max.min(limits.value_bytes_max / item_bytes));
        let mut value_bytes = 0;
        while cursor.advance().await? && !range.is_passed_at(cursor.key()) {
            if self.entry_at(&cursor).slot().is_none() {
                skipped.count(&cursor);
                if skipped.total() >= limits.tombstones_max {
                    page.examined_to = Some(Bytes::copy_from_slice(cursor.key()));
                    break;
                }
            } else if let (key, Entry::Put(slot)) = cursor.to_item() {
                value_bytes += slot.content.inline_bytes();
                page.items.push((key, slot));
            }
            if page.items.len() == limits.items_max || value_bytes >= limits.value_bytes_max {
                page.examined_to = page.items.last().map(|(key, _)| key.clone());
                break;
            }
        }
        Ok((page, skipped))
    }

    /// A cursor over the layers that overlap a range, which reads ahead for about `items` keys.
    pub(crate) fn page_cursor(&self, range: ScanRange<'_>, items: usize) -> MergeCursor {
        let all = self.run_items().max(1);
        let runs = self.runs.iter().filter(|run| run.overlaps(range));
        let runs = runs.map(|run| {
            // The run's expected share of the page, assuming that keys are spread evenly over the runs.
            let bytes = run.bytes().saturating_mul(items as u64) / all;
            LayerCursor::run(RunCursor::new(run, range, Use::Scan, Some(bytes)))
        });
        let in_memory = self.active.memtable().len() as u64;
        let expected = (items as u64).saturating_mul(in_memory).div_ceil(in_memory + all) as usize;
        self.merged(range.origin(), range.direction, runs).expecting_newest(expected)
    }

    /// A cursor over a range whose keys all have this [prefix](crate::PrefixOf). It leaves out the runs whose filters
    /// rule the prefix out.
    pub(crate) async fn prefix_cursor(&self, prefix: &[u8], range: ScanRange<'_>) -> MergeCursor {
        let mut runs = Vec::new();
        for run in self.runs.iter() {
            if run.may_hold_prefix(prefix, range).await {
                runs.push(LayerCursor::run(RunCursor::new(run, range, Use::Scan, Some(0))));
            }
        }
        self.merged(range.origin(), range.direction, runs.into_iter())
    }

    /// Walks all keys from a given bound on, including tombstones.
    pub(crate) fn cursor(&self, from: Bound<&[u8]>, purpose: Use) -> MergeCursor {
        let start = match from {
            Bound::Unbounded => Bytes::new(),
            Bound::Included(key) => Bytes::copy_from_slice(key),
            Bound::Excluded(key) => successor(key),
        };
        let range = ScanRange::forward(&start, None);
        let runs = self.runs.iter().map(|run| LayerCursor::run(RunCursor::new(run, range, purpose, None)));
        self.merged(from, Direction::Forward, runs)
    }

    /// Prepares the first stage of a scan from `start` to `end`. Returns a cursor over the layers that may hold
    /// `start`, and the key at which the next run begins, if that is before `end`. The cursor is valid only below that
    /// key. Scanning in stages means that a scan over many runs with disjoint keys reads only the runs that it reaches.
    pub(crate) fn scan_stage(&self, start: &[u8], end: Option<&[u8]>) -> (MergeCursor, Option<&[u8]>) {
        let later = self.runs.iter().map(|run| run.start()).filter(|first| *first > start);
        let next = later.min().filter(|first| end.is_none_or(|end| *first < end));
        let range = ScanRange::forward(start, next.or(end));
        let runs = self.runs.iter().filter(|run| run.overlaps(range));
        let runs = runs.map(|run| LayerCursor::run(RunCursor::new(run, range, Use::Scan, Some(0))));
        (self.merged(range.origin(), Direction::Forward, runs), next)
    }

    /// Merges the memtables with these run cursors.
    fn merged(
        &self,
        from: Bound<&[u8]>,
        direction: Direction,
        runs: impl Iterator<Item = LayerCursor>,
    ) -> MergeCursor {
        let mut sources = Vec::with_capacity(2 + self.frozen.len() + self.runs.len());
        sources.extend(self.overlay.iter().map(|overlay| LayerCursor::memtable(overlay, from, direction)));
        sources.push(LayerCursor::view(self.active.clone(), from, direction));
        sources.extend(self.frozen.iter().map(|memtable| LayerCursor::memtable(memtable, from, direction)));
        sources.extend(runs);
        MergeCursor::new(&self.runtime, sources, direction)
    }

    /// Looks up the keys in the runs. `keep` selects the part of each slot to return.
    pub(crate) async fn prefetch<T>(
        &self,
        keys: Vec<Bytes>,
        keep: impl Fn(Slot) -> T,
    ) -> Result<Prefetched<T>, ReadError> {
        let lookups = keys.into_iter().map(|key| async {
            let entry = in_runs(&self.runs, &key).await?;
            Ok::<_, ReadError>((key, entry.and_then(Entry::into_slot).map(&keep)))
        });
        let items = stream::iter(lookups).buffered(READS_AT_ONCE).try_collect().await?;
        Ok(Prefetched { generation: self.generation, items })
    }
}

/// Looks up a key in `runs`, which are ordered newest first.
pub(crate) async fn in_runs(runs: &[Rc<Run>], key: &[u8]) -> Result<Option<Entry>, ReadError> {
    for run in runs {
        let Some(file) = run.file_for(key) else { continue };
        match file.get_now(key) {
            Now::Found(entry) => return Ok(Some(entry)),
            Now::Absent => {}
            Now::Unknown => {
                if let Some(entry) = file.get(key).await? {
                    return Ok(Some(entry));
                }
            }
        }
    }
    Ok(None)
}

/// Like [`in_runs`], but without I/O.
pub(super) fn in_runs_now(runs: &[Rc<Run>], key: &[u8]) -> Now {
    let answers = runs.iter().map(|run| run.get_now(key));
    answers.into_iter().find(|now| *now != Now::Absent).unwrap_or(Now::Absent)
}
