//! The index of one shard: an LSM tree that maps keys to slots. A slot holds an inline value or a pointer into the log.
//! The newest layer that has a key decides.
//!
//! ```text
//!   newest   active memtable     put, delete, relocate
//!      │     frozen memtables    being written as runs
//!      │     runs                immutable files, merged now and then
//!   oldest   base run            no tombstones, since there is nothing older to hide
//! ```
//!
//! Applying a change does not look up the key. Precedence depends on the *layer*, never on the version: a value that
//! compaction has moved keeps its version, and only its newer layer makes the new location win.
//!
//! An [`IndexView`] is a point-in-time view of all layers. [`merge`] decides when runs are merged, and writes them.
//! This module publishes nothing: before calling [`ShardIndex::flushed`] or [`ShardIndex::merged`], the caller must
//! have made the new run durable and recorded it in the manifest.

mod cursor;
mod emptied;
mod files;
mod hot_ranges;
mod key_map;
mod known;
mod memtable;
mod merge;
mod size;
mod stored;
#[cfg(test)]
mod tests;
mod tombstones;
mod view;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;

use krita_runtime::{CollectTree as _, Instant, Runtime};

use crate::compact::{Layers, Newer};
use crate::epochs::Epochs;
use crate::predicate::Predicates;
use crate::range::{Direction, ScanRange};
use crate::run::{Entry, Now, Run, RunFile, splice};
use crate::types::{Deadline, Index, KeyState, SegmentId, Slot, SlotContent};

pub(crate) use cursor::MergeCursor;
pub(crate) use files::{FileSize, MergeLimits};
use hot_ranges::HotRange;
use known::PrefetchCache;
pub(crate) use memtable::Memtable;
pub(crate) use merge::{
    FlushSizes, RunInput, RunTarget, WriteError, YOUNG_MAX, merge_plan, newest_to_merge, write_file,
};
pub(crate) use tombstones::Skipped;
use tombstones::{CHECKPOINT_DELAY, Counts, DERIVED_DELAY, DERIVED_INSERTS, SkipTotals};
pub(crate) use view::{IndexView, PAGE_TOMBSTONES_MAX, PageLimits, Prefetched, in_runs};

/// If there are more frozen memtables than this, they are combined into one.
const FROZEN_MAX: usize = 8;

/// Walking this many bytes of a run costs about as much as walking one short item.
pub(crate) const WALKED_ITEM_BYTES: u64 = 128;

/// Identifies the contents of an index's runs. It changes with each flush, because lookups in the runs may then have
/// different results. A merge does not change it. It is unique across indexes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Generation {
    index: u64,
    flushes: u64,
}

impl Generation {
    /// How many memtables the index had flushed.
    pub(crate) fn flushes(self) -> u64 {
        self.flushes
    }
}

/// The result of [`ShardIndex::relocate`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Relocated {
    /// The key now points to the new location.
    Done,
    /// The key no longer points to the old location, so the copy is garbage.
    Superseded,
    /// The runs have changed since the lookup, and deciding needs I/O: look the key up again.
    LookUpAgain,
}

/// The index of one shard; see the module.
pub(crate) struct ShardIndex {
    runtime: Runtime,
    epochs: Rc<Epochs>,
    active: Rc<Memtable>,
    /// The frozen memtables, newest first.
    frozen: Rc<[Rc<Memtable>]>,
    /// The index's runs, newest first.
    runs: Rc<[Rc<Run>]>,
    generation: Generation,
    flush_sizes: FlushSizes,
    known: PrefetchCache,
    skips: SkipTotals,
    hot_ranges: Vec<HotRange>,
    /// When the oldest tombstone in the memtables was written; `None` if no key was deleted since the last flush.
    deleting_since: Option<Instant>,
}

impl ShardIndex {
    /// Creates an index from these runs, ordered newest first. Its views enter the store's `epochs`.
    pub(crate) fn new(runtime: &Runtime, epochs: &Rc<Epochs>, runs: Vec<Rc<Run>>) -> Self {
        Self {
            runtime: runtime.clone(),
            epochs: epochs.clone(),
            active: Rc::new(Memtable::new()),
            frozen: Rc::new([]),
            runs: runs.into(),
            generation: Generation { index: runtime.random_u64(), flushes: 0 },
            flush_sizes: FlushSizes::default(),
            known: PrefetchCache::default(),
            skips: SkipTotals::default(),
            hot_ranges: Vec::new(),
            deleting_since: None,
        }
    }

    /// Maps the key to this value. In all changes, `applied` is the index of the log entry that makes them.
    pub(crate) fn put(&mut self, key: &[u8], slot: Slot, applied: Index) {
        self.active.apply(key, Entry::Put(slot), applied);
    }

    /// Writes a tombstone for the key.
    pub(crate) fn delete(&mut self, key: &[u8], version: Index, applied: Index) {
        self.deleting_since.get_or_insert_with(|| self.runtime.now());
        self.active.apply(key, Entry::Tombstone(version), applied);
    }

    /// Like [`Self::delete`], for a key whose blocks are probably cached. `version_for` gets the key's slot, if that is
    /// cached and has not changed since the last checkpoint.
    pub(crate) fn delete_cached(
        &mut self,
        key: &[u8],
        applied: Index,
        version_for: impl FnOnce(Option<Slot>) -> Index,
    ) {
        let mut newest = Now::Absent;
        if !self.memtables().any(|memtable| memtable.contains(key)) {
            // Older runs are visited too, because their items for the key count as deleted.
            for file in self.runs.iter().filter_map(|run| run.file_for(key)) {
                let found = file.get_to_delete(key, &self.active.deleted);
                newest = if newest == Now::Absent { found } else { newest };
            }
        }
        let slot = if let Now::Found(entry) = newest { entry.into_slot() } else { None };
        self.delete(key, version_for(slot), applied);
    }

    /// Hides the matching keys of all present layers.
    pub(crate) fn delete_where(&mut self, predicates: Predicates) {
        if !self.active.is_empty() {
            self.freeze();
        }
        self.active = Rc::new(Memtable::with_predicates(predicates));
    }

    /// Whether a memtable has a predicate tombstone.
    pub(crate) fn has_unflushed_predicates(&self) -> bool {
        self.memtables().any(|memtable| !memtable.predicates.is_empty())
    }

    /// Whether any layer has a predicate tombstone.
    pub(crate) fn has_predicates(&self) -> bool {
        self.has_unflushed_predicates() || self.runs.iter().any(|run| run.has_predicates())
    }

    /// Sets a key's deadline, and its version if one is given. The key's slot must be available from
    /// [`ShardIndex::slot_now`].
    pub(crate) fn set_deadline(
        &mut self,
        key: &[u8],
        deadline: Deadline,
        version: Option<Index>,
        applied: Index,
    ) {
        let slot = self.slot_now(key).expect("a key is in memory before it is touched or renewed");
        self.known.release_slot(key);
        self.put(key, Slot { version: version.unwrap_or(slot.version), deadline, ..slot }, applied);
    }

    /// Points a key to `to`, if it still points to the same copy as `from`. The key keeps its current version and
    /// deadline, which a touch may have changed. `looked_up` is the generation in which a lookup returned `from`.
    pub(crate) fn relocate(
        &mut self,
        key: &[u8],
        from: &Slot,
        to: SlotContent,
        looked_up: Generation,
    ) -> Relocated {
        let present = match self.in_memtables(key) {
            Some(entry) => entry.into_slot(),
            // No flush has happened, so the runs still hold `from`.
            None if looked_up == self.generation => Some(from.clone()),
            None => match view::in_runs_now(&self.runs, key) {
                Now::Found(entry) => entry.into_slot(),
                Now::Absent => None,
                Now::Unknown => return Relocated::LookUpAgain,
            },
        };
        let Some(present) = present.filter(|slot| slot.has_same_copy(from)) else {
            return Relocated::Superseded;
        };
        self.put(key, Slot { content: to, ..present }, self.changed_at(key));
        Relocated::Done
    }

    /// Looks up a key without I/O. The result may be a tombstone.
    pub(crate) fn get_now(&self, key: &[u8]) -> Now {
        match self.in_memtables(key) {
            Some(entry) => Now::Found(entry),
            None => view::in_runs_now(&self.runs, key),
        }
    }

    /// A key's state, if it is in memory or was prefetched. The inner `None` means that the key is absent.
    pub(crate) fn state_now(&self, key: &[u8]) -> Option<Option<KeyState>> {
        if let Some(entry) = self.in_memtables(key) {
            return Some(entry.state());
        }
        self.known.state(key).or_else(|| match view::in_runs_now(&self.runs, key) {
            Now::Found(entry) => Some(entry.state()),
            Now::Absent => Some(None),
            Now::Unknown => None,
        })
    }

    /// A key's slot, if the key exists and is in memory or was prefetched.
    pub(crate) fn slot_now(&self, key: &[u8]) -> Option<Slot> {
        match self.get_now(key) {
            Now::Found(entry) => entry.into_slot(),
            Now::Absent => None,
            Now::Unknown => self.known.slot(key),
        }
    }

    /// The index that has applied the key's entry, if a memtable has one; otherwise 0.
    pub(crate) fn changed_at(&self, key: &[u8]) -> Index {
        self.memtables()
            .find_map(|memtable| memtable.get_at(key, None))
            .map_or(Index(0), |(_, applied)| applied)
    }

    fn in_memtables(&self, key: &[u8]) -> Option<Entry> {
        self.active.get(key).or_else(|| self.frozen.iter().find_map(|memtable| memtable.get(key)))
    }

    /// Records that a newer layer hides a corrupt value of this key. If that layer is a memtable, a checkpoint becomes
    /// due, because Raft snapshots read only the runs.
    pub(crate) fn record_hidden_corruption(&self, key: &[u8]) {
        if let Some(memtable) = self.memtables().find(|memtable| memtable.get(key).is_some()) {
            memtable.record_hidden_corruption(self.runtime.now());
        }
    }

    /// When a memtable was first found to hide a corrupt value in the runs; `None` if that has not happened.
    pub(crate) fn hides_corruption_since(&self) -> Option<Instant> {
        self.memtables().filter_map(|memtable| memtable.hides_corruption_since()).min()
    }

    /// A view of the current state. It is cheap, but retains overwritten versions in memory while it is held.
    pub(crate) fn view(&self) -> IndexView {
        IndexView::new(
            &self.runtime,
            self.epochs.enter(),
            &self.active,
            self.frozen.clone(),
            self.runs.clone(),
            self.generation,
        )
    }

    /// Returns the index's current [`Generation`], which changes with each flush.
    pub(crate) fn generation(&self) -> Generation {
        self.generation
    }

    /// Caches prefetched states for [`ShardIndex::state_now`], up to the latest [`known::KEYS_MAX`] keys. Returns false
    /// if the runs have changed since the lookup, which must then be repeated.
    pub(crate) fn remember_states(&mut self, prefetched: Prefetched<KeyState>) -> bool {
        let fresh = prefetched.generation == self.generation;
        if fresh {
            self.known.insert_states(prefetched.items);
        }
        fresh
    }

    /// Like [`ShardIndex::remember_states`], for [`ShardIndex::slot_now`]. These keys replace those of the previous
    /// call, and their number is not limited.
    pub(crate) fn remember_slots(&mut self, prefetched: Prefetched<Slot>) -> bool {
        let fresh = prefetched.generation == self.generation;
        if fresh {
            self.known.replace_slots(prefetched.items);
        }
        fresh
    }

    /// Freezes the memtables that a checkpoint must write, and returns them, oldest first.
    pub(crate) fn freeze_for_checkpoint(&mut self) -> Vec<Rc<Memtable>> {
        if !self.active.is_empty() {
            self.freeze();
        }
        self.join_frozen();
        self.frozen.iter().rev().cloned().collect()
    }

    /// Freezes the active memtable and starts a new one. The frozen one stays part of the index until
    /// [`ShardIndex::flushed`].
    pub(crate) fn freeze(&mut self) -> Rc<Memtable> {
        let frozen = std::mem::replace(&mut self.active, Rc::new(Memtable::new()));
        self.frozen = std::iter::once(&frozen).chain(self.frozen.iter()).cloned().collect();
        frozen
    }

    /// Combines the frozen memtables into one if failed checkpoints have left too many. Each of them would slow down
    /// lookups and become a separate run.
    pub(crate) fn join_frozen(&mut self) {
        if self.frozen.len() <= FROZEN_MAX {
            return;
        }
        let joined =
            Memtable::with_predicates(Predicates::union(self.frozen.iter().map(|it| &it.predicates)));
        for (position, memtable) in self.frozen.iter().enumerate() {
            memtable.copy_into(&joined, &self.frozen[..position]);
        }
        self.frozen = Rc::new([Rc::new(joined)]);
    }

    /// Replaces the oldest frozen memtable with its durable runs, newest first. There is none if there was nothing to
    /// write.
    pub(crate) fn flushed(&mut self, memtable: &Rc<Memtable>, runs: impl IntoIterator<Item = Rc<Run>>) {
        let (last, rest) = self.frozen.split_last().expect("a flushed memtable was frozen");
        assert!(Rc::ptr_eq(last, memtable), "memtables are flushed in the order in which they were frozen");
        self.known.flushed(memtable);
        // Excised keys say nothing about how much of the remaining slices is overwritten.
        let excised = memtable.excised_ranges();
        for older in self.files() {
            older
                .hide_sampled(|key| memtable.contains(key) && !excised.iter().any(|keys| keys.contains(key)));
            older.clear_blocks(&memtable.deleted);
        }
        self.frozen = rest.into();
        let runs = runs.into_iter().inspect(|run| {
            run.files().iter().for_each(|file| file.set_sample_checked());
            self.flush_sizes.record(run.bytes());
        });
        let runs = runs_after_flush(&self.runs, memtable, runs);
        self.replace_runs(runs.into());
        self.generation.flushes += 1;
        (self.skips.since_checkpoint, self.skips.stale_lookups) = (0, 0);
        self.deleting_since = (self.memtable_counts().tombstones > 0).then(|| self.runtime.now());
    }

    /// Replaces the adjacent runs `old` with the durable result of a merge step.
    pub(crate) fn merged(&mut self, old: &[Rc<Run>], new: &[Rc<Run>]) {
        let first = old.first().expect("a merge has inputs");
        let start = self.runs.iter().position(|run| Rc::ptr_eq(run, first));
        let start = start.expect("merged runs belong to the index");
        let (newer, rest) = self.runs.split_at(start);
        let (merged, older) = rest.split_at(old.len());
        assert!(merged.iter().zip(old).all(|(one, other)| Rc::ptr_eq(one, other)), "neighbours are merged");
        self.replace_runs(newer.iter().chain(new).chain(older).cloned().collect());
    }

    /// Replaces a run with the durable result of a repair. Earlier lookups are void, since values may have moved.
    pub(crate) fn repaired(&mut self, old: &Rc<Run>, new: &[Rc<Run>]) {
        self.merged(std::slice::from_ref(old), new);
        self.known = PrefetchCache::default();
        self.generation.flushes += 1;
    }

    /// Sets the runs to those that the manifest has now, and retires the files that they no longer use.
    fn replace_runs(&mut self, runs: Rc<[Rc<Run>]>) {
        let used: BTreeSet<u64> =
            runs.iter().flat_map(|run| run.files()).map(|file| file.record().number).collect_tree();
        self.files().filter(|file| !used.contains(&file.record().number)).for_each(|file| file.retire());
        self.runs = runs;
    }

    /// Records that a merge of runs has finished, above this many older ones.
    pub(crate) fn finish_merge(&mut self, older: usize) {
        if older <= 1 {
            self.skips.since_young_merge = 0;
        }
        if older == 0 {
            self.skips.since_full_merge = 0;
            self.hot_ranges.clear();
        }
    }

    /// Returns the positions in [`ShardIndex::runs`] of the runs to merge now, if any. If a full merge does not fit on
    /// the disk, a merge of young runs may be chosen instead. `is_short` means that disk space is low, so overwritten
    /// values are dropped sooner.
    pub(crate) fn merge_due(&self, limits: MergeLimits, is_short: bool) -> Option<Range<usize>> {
        let sizes: Vec<u64> = self.runs.iter().map(|run| run.bytes()).collect();
        let fits = |range: &Range<usize>| self.can_merge(&self.runs[range.clone()], limits);
        if let Some(damaged) = self.runs.iter().position(|run| run.is_corrupt()) {
            // Leave the corrupt run, and merge only newer ones.
            return merge::merge_plan(&sizes[..=damaged], u64::MAX, self.flush_sizes).filter(fits);
        }
        let hidden = self.runs.iter().position(|run| run.has_predicates()).map(|first| first..sizes.len());
        let overwritten = || self.overwritten_excess(limits.file_size, 0).map(|_| 0..sizes.len());
        if let Some(range) = hidden.or_else(overwritten).filter(fits) {
            return Some(range);
        }
        let base = self.runs.last()?;
        let young_bytes_max = if is_short {
            merge::young_bytes_least(base)
        } else {
            // Appended runs are among the young ones, and they also raise the limit as the base would.
            merge::young_bytes_max(base) + 2 * merge::appended_bytes(&self.runs)
        };
        let deleted: u64 = self.runs.iter().rev().skip(1).map(|run| run.tombstones()).sum();
        let due = merge::merge_plan(
            &sizes,
            young_bytes_max.saturating_sub(merge::hidden_inline_bytes(deleted, base)),
            self.flush_sizes,
        );
        due.filter(fits).or_else(|| merge::merge_plan(&sizes, u64::MAX, self.flush_sizes).filter(fits))
    }

    /// Records the tombstones that a scan has skipped. Returns true if that has just made a merge due.
    pub(crate) fn record_skips(&mut self, scan: ScanRange<'_>, skipped: &Skipped) -> bool {
        let limits = MergeLimits { free_bytes: u64::MAX, file_size: FileSize::UNCUT };
        let before = self.tombstone_merge_due(limits);
        self.skips.record(skipped);
        skipped.range_in_runs(scan).is_some_and(|keys| self.record_hot_range(keys, skipped.in_runs))
            || self.tombstone_merge_due(limits) != before
    }

    /// Records the insert of a derived entry, which may replace a stale one. Many of those do not wait for a reader.
    pub(crate) fn record_derived_insert(&mut self) {
        self.skips.derived_inserts += 1;
        if self.skips.derived_inserts.is_multiple_of(DERIVED_INSERTS) {
            self.active.flush_by(self.runtime.now() + DERIVED_DELAY);
        }
    }

    /// Records that a reader has wasted a lookup on a derived entry of `key`, which the next checkpoint may remove. The
    /// checkpoint is due once such lookups have cost as much as it does, and otherwise after a delay.
    pub(crate) fn record_stale_lookup(&mut self, key: &[u8]) {
        if self.active.contains(key) {
            self.skips.stale_lookups += 1;
            let (now, is_paid_for) =
                (self.runtime.now(), self.memtable_counts().is_paid_for_by_lookups(self.skips.stale_lookups));
            self.active.flush_by(if is_paid_for { now } else { now + CHECKPOINT_DELAY });
        }
    }

    /// Whether a memtable has reached the time that [`Memtable::flush_by`] has set.
    pub(crate) fn is_flush_due(&self, now: Instant) -> bool {
        self.memtables().any(|memtable| memtable.is_flush_due(now))
    }

    /// Whether the tombstones in the memtables make a checkpoint due; see [`tombstones`].
    pub(crate) fn is_tombstone_checkpoint_due(&self, now: Instant) -> bool {
        let Some(since) = self.deleting_since else { return false };
        let memtables = self.memtable_counts();
        let is_dense = |counts: Counts| counts.is_dense(|| self.stored_bytes_of_runs());
        // If the runs alone are already dense with tombstones, merge them before taking a checkpoint.
        let makes_dense =
            || memtables.tombstones > 0 && is_dense(self.counts()) && !is_dense(counts_of(&self.runs));
        self.is_checkpoint_paid_for() || (now.since(since) >= CHECKPOINT_DELAY && makes_dense())
    }

    /// Whether all layers together are dense with tombstones.
    pub(crate) fn has_dense_tombstones(&self) -> bool {
        self.counts().is_dense(|| self.stored_bytes_of_runs())
    }

    /// Whether scans have spent as much work on skipping tombstones in the runs as a full merge would cost.
    pub(crate) fn is_merge_paid_for(&self) -> bool {
        is_rewrite_paid_for(&self.runs, self.skips.since_full_merge)
    }

    /// Whether scans have spent as much work on skipping tombstones in the memtables as a checkpoint would cost.
    pub(crate) fn is_checkpoint_paid_for(&self) -> bool {
        self.memtable_counts().is_paid_for_by(self.skips.since_checkpoint)
    }

    /// Which runs to merge because of their tombstones, if that fits on the disk; see [`tombstones`].
    pub(crate) fn tombstone_merge_due(&self, limits: MergeLimits) -> Option<Range<usize>> {
        let (_, young) = self.runs.split_last()?;
        let all = counts_of(&self.runs);
        let is_due = all.is_dense(|| self.stored_bytes_of_runs()) || self.is_merge_paid_for();
        if is_due && self.can_merge(&self.runs, limits) {
            return Some(0..self.runs.len());
        }
        // Short-lived keys never reach the base, so merging the young runs is enough to drop their tombstones.
        let is_due = young.len() > 1 && is_rewrite_paid_for(young, self.skips.since_young_merge);
        (is_due && self.can_merge(young, limits)).then_some(0..young.len())
    }

    /// Counts the items and tombstones in the memtables.
    pub(crate) fn memtable_counts(&self) -> Counts {
        self.memtables().fold(Counts::default(), |sum, memtable| {
            sum + Counts { items: memtable.len() as u64, tombstones: memtable.tombstones() as u64 }
        })
    }

    /// Counts the items and tombstones in all layers.
    pub(crate) fn counts(&self) -> Counts {
        self.memtable_counts() + counts_of(&self.runs)
    }

    /// The bytes of the runs, and of the log to which they point.
    fn stored_bytes_of_runs(&self) -> u64 {
        self.run_bytes() + self.runs.iter().map(|run| run.log_bytes()).sum::<u64>()
    }

    /// The most bytes that a merge of all runs may write.
    pub(crate) fn run_bytes(&self) -> u64 {
        self.runs.iter().map(|run| run.bytes()).sum()
    }

    /// About how much a merge of all runs writes, if each tombstone hides one value and values have similar sizes.
    pub(crate) fn merged_bytes_estimate(&self) -> u64 {
        let counts = counts_of(&self.runs);
        (u128::from(self.run_bytes()) * u128::from(counts.keys_estimate()) / u128::from(counts.puts().max(1)))
            as u64
    }

    /// Whether no run is known to be corrupt.
    pub(crate) fn is_intact(&self) -> bool {
        !self.runs.iter().any(|run| run.is_corrupt())
    }

    /// Returns the index's runs, newest first.
    pub(crate) fn runs(&self) -> &[Rc<Run>] {
        &self.runs
    }

    /// The sizes of the flushes, for the merge policy.
    pub(crate) fn flush_sizes(&self) -> FlushSizes {
        self.flush_sizes
    }

    /// The files of all runs.
    pub(crate) fn files(&self) -> impl Iterator<Item = &Rc<RunFile>> {
        self.runs.iter().flat_map(|run| run.files())
    }

    /// The memtables: the active one, then the frozen ones, newest first.
    pub(crate) fn memtables(&self) -> impl Iterator<Item = &Rc<Memtable>> {
        std::iter::once(&self.active).chain(self.frozen.iter())
    }

    /// Bytes of memory of all memtables.
    pub(crate) fn memtable_bytes(&self) -> usize {
        self.memtables().map(|memtable| memtable.bytes()).sum()
    }

    /// The cost of walking all layers, in items. An item with a long inline value counts as several.
    pub(crate) fn walk_cost(&self) -> u64 {
        self.counts()
            .items
            .max(self.runs.iter().map(|run| run.plain_length()).sum::<u64>() / WALKED_ITEM_BYTES)
    }

    /// About how many keys there are; keys in several layers count several times.
    pub(crate) fn items_estimate(&self) -> u64 {
        counts_of(&self.runs).keys_estimate_below(self.memtable_counts())
    }

    /// Like [`ShardIndex::items_estimate`], but counts only the runs.
    pub(crate) fn run_items_estimate(&self) -> u64 {
        counts_of(&self.runs).keys_estimate()
    }

    /// Like [`ShardIndex::items_estimate`], for the keys from `start` up to but not including `end`.
    pub(crate) fn items_estimate_within(&self, start: &[u8], end: Option<&[u8]>) -> u64 {
        let range = ScanRange { start, end, direction: Direction::Forward };
        if range.is_empty() {
            return 0;
        }
        let in_memtables = self.memtables().map(|memtable| memtable.counts_within(start, end, usize::MAX));
        let in_runs = self.runs.iter().map(|run| Counts {
            items: run.sum_within(range, |file, part| file.share_within(file.record().items, part)),
            tombstones: run.sum_within(range, |file, part| file.share_within(file.tombstones(), part)),
        });
        in_runs.sum::<Counts>().keys_estimate_below(in_memtables.sum())
    }

    /// See [`crate::Store::keys_estimate_low`].
    pub(crate) fn items_estimate_low(&self, range: ScanRange<'_>, items_max: usize) -> usize {
        if range.is_empty() {
            return 0;
        }
        let in_memtables =
            self.memtables().map(|memtable| memtable.counts_within(range.start, range.end, items_max));
        let in_runs = self.runs.iter().map(|run| {
            let items = run.sum_within(range, |file, part| file.share_inside(file.record().items, part));
            let tombstones = run.sum_within(range, |file, part| file.share_inside(file.tombstones(), part));
            Counts { items, tombstones: tombstones.min(items) }
        });
        in_runs.sum::<Counts>().keys_estimate_below(in_memtables.sum()).min(items_max as u64) as usize
    }

    /// Adds the bytes (keys and regions) that the slots of all layers point to, by segment, to `total`. This is an
    /// upper bound of the live bytes, because newer layers may hide slots of older ones.
    pub(crate) fn add_segments(&self, total: &mut BTreeMap<SegmentId, u64>) {
        for memtable in self.memtables() {
            for (segment, bytes) in memtable.segments().iter() {
                *total.entry(*segment).or_default() += bytes;
            }
        }
        for (segment, bytes) in self.runs.iter().flat_map(|run| run.segments()) {
            *total.entry(*segment).or_default() += bytes;
        }
    }

    /// The sizes of the layers, for compaction's estimates.
    pub(crate) fn layers(&self) -> Layers {
        let Some((oldest, young)) = self.runs.split_last() else { return Layers::default() };
        let sum = |of: fn(&Memtable) -> usize| self.memtables().map(|memtable| of(memtable) as u64).sum();
        Layers {
            in_memory: Newer {
                items: sum(Memtable::len),
                tombstones: sum(Memtable::tombstones),
                bytes: sum(Memtable::bytes),
                points_to: self.memtables().map(|memtable| memtable.segments().values().sum::<u64>()).sum(),
            },
            young: Newer {
                items: young.iter().map(|run| run.items()).sum(),
                tombstones: young.iter().map(|run| run.tombstones()).sum(),
                bytes: young.iter().map(|run| run.bytes()).sum(),
                points_to: young.iter().map(|run| run.log_bytes()).sum(),
            },
            oldest_items: oldest.items(),
            oldest_bytes: oldest.log_bytes(),
            oldest_inline_bytes: if merge::holds_values(oldest) { oldest.bytes() } else { 0 },
        }
    }

    /// Whether any layer has a slot in this segment.
    pub(crate) fn holds(&self, segment: SegmentId) -> bool {
        self.memtables().any(|memtable| memtable.segments().contains_key(&segment))
            || self.files().any(|file| file.segments().contains_key(&segment))
    }
}

/// The runs of an index after a memtable has become the `new` runs above the `older` ones. All are newest first.
pub(crate) fn runs_after_flush(
    older: &[Rc<Run>],
    memtable: &Memtable,
    new: impl Iterator<Item = Rc<Run>>,
) -> Vec<Rc<Run>> {
    let older = memtable.excised_ranges().iter().fold(older.to_vec(), |runs, keys| splice(&runs, keys, &[]));
    new.chain(older).collect()
}

/// Counts the items and tombstones in these runs.
fn counts_of(runs: &[Rc<Run>]) -> Counts {
    let of = |run: &Rc<Run>| Counts { items: run.items(), tombstones: run.tombstones() };
    runs.iter().fold(Counts::default(), |sum, run| sum + of(run))
}

/// Whether this many skipped tombstones have cost as much as merging the runs would. A long item counts as several.
fn is_rewrite_paid_for(runs: &[Rc<Run>], skips: u64) -> bool {
    let items = runs.iter().map(|run| run.items().max(run.plain_length() / WALKED_ITEM_BYTES)).sum();
    Counts { items, ..counts_of(runs) }.is_paid_for_by(skips)
}
