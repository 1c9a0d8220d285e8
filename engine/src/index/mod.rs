//! The index of one shard: an ordered map from key to slot, larger than memory. A slot holds the value or says where it
//! lies in the log. The index is made of layers; the newest layer that holds a key decides.
//!
//! ```text
//!   newest   active memtable     put, delete, relocate
//!      │     frozen memtables    being written as runs
//!      │     runs                immutable files, merged now and then
//!   oldest   base run            no tombstones: nothing lies below that they could hide
//! ```
//!
//! Applying does not look up what a key was before. The *layer* decides, never the version: a value that compaction
//! moved keeps its version, and only its newer layer shows that its new place counts.
//!
//! An [`IndexView`] is the whole index as of one moment, for as long as it is held. [`merge`] decides when runs are
//! merged, and writes them. Nothing here publishes anything: before calling [`ShardIndex::flushed`] or
//! [`ShardIndex::merged`], the caller has made the new run durable and named it in the manifest.

mod key;
mod known;
mod memtable;
mod merge;
mod size;
mod stored;
#[cfg(test)]
mod tests;
mod tombstones;
mod view;

use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;

use krita_runtime::{Instant, Runtime};

use crate::compact::{Layers, Newer};
use crate::epochs::Epochs;
use crate::range::{Direction, ScanRange};
use crate::run::{Entry, Now, Run};
use crate::types::{Deadline, Held, Index, KeyState, SegmentId, Slot};

use known::Known;
pub(crate) use memtable::Memtable;
pub(crate) use merge::{MergeCursor, RunInput, RunTarget, WriteError, merge_plan, write_run};
pub(crate) use tombstones::Skipped;
use tombstones::{CHECKPOINT_DELAY, Counts, SkipTotals};
pub(crate) use view::{IndexView, PageLimits, Prefetched};

/// Most frozen memtables that are kept apart.
const FROZEN_MAX: usize = 8;

/// Changes whenever the runs' answer for some key may have changed: with each flush, but not with a merge, which
/// changes no answer. No two indexes share one.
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

/// What became of a value's move.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Relocated {
    /// The key now maps to the new place.
    Done,
    /// The key no longer maps to the old place: the copy is dead.
    Superseded,
    /// The runs have changed since the lookup, and memory alone cannot decide: look the key up again.
    Ask,
}

/// The index of one shard; see the module.
pub(crate) struct ShardIndex<R: Runtime> {
    runtime: R,
    epochs: Rc<Epochs>,
    active: Rc<Memtable>,
    /// Newest first.
    frozen: Rc<[Rc<Memtable>]>,
    /// Newest first.
    runs: Rc<[Rc<Run<R>>]>,
    generation: Generation,
    known: Known,
    skips: SkipTotals,
    /// Since when the memtables have held tombstones; `None` if no key was deleted since the last flush.
    deleting_since: Option<Instant>,
}

impl<R: Runtime> ShardIndex<R> {
    /// An index of these runs, newest first. `epochs` are the store's; views hold them.
    pub(crate) fn new(runtime: &R, epochs: &Rc<Epochs>, runs: Vec<Rc<Run<R>>>) -> Self {
        Self {
            runtime: runtime.clone(),
            epochs: epochs.clone(),
            active: Rc::new(Memtable::new()),
            frozen: Rc::new([]),
            runs: runs.into(),
            generation: Generation { index: runtime.random_u64(), flushes: 0 },
            known: Known::default(),
            skips: SkipTotals::default(),
            deleting_since: None,
        }
    }

    /// Maps the key to this value.
    pub(crate) fn put(&mut self, key: &[u8], slot: Slot) {
        self.active.set(key, Entry::Put(slot));
    }

    /// Notes that the entry `version` deleted the key.
    pub(crate) fn delete(&mut self, key: &[u8], version: Index) {
        self.deleting_since.get_or_insert_with(|| self.runtime.now());
        self.active.set(key, Entry::Tombstone(version));
    }

    /// Gives a key another deadline, and another version if one is given. [`ShardIndex::slot_now`] must know the key.
    pub(crate) fn set_deadline(&mut self, key: &[u8], deadline: Deadline, version: Option<Index>) {
        let slot = self.slot_now(key).expect("a key is in memory before it is touched or renewed");
        self.known.release_slot(key);
        self.put(key, Slot { version: version.unwrap_or(slot.version), deadline, ..slot });
    }

    /// Moves a key's value to another place, if the key still maps to that of `from`. The key keeps its present version
    /// and deadline, which a touch may have changed since. `looked_up` is the generation at which a lookup returned
    /// `from`.
    pub(crate) fn relocate(&mut self, key: &[u8], from: &Slot, to: Held, looked_up: Generation) -> Relocated {
        let present = match self.in_memtables(key) {
            Some(entry) => entry.into_slot(),
            // The runs' answer is the same as then.
            None if looked_up == self.generation => Some(from.clone()),
            None => match view::in_runs_now(&self.runs, key) {
                Now::Found(entry) => entry.into_slot(),
                Now::Absent => None,
                Now::Unknown => return Relocated::Ask,
            },
        };
        let Some(present) = present.filter(|slot| slot.has_same_copy(from)) else {
            return Relocated::Superseded;
        };
        self.put(key, Slot { held: to, ..present });
        Relocated::Done
    }

    /// What memory alone knows of a key; it may be a tombstone.
    pub(crate) fn get_now(&self, key: &[u8]) -> Now {
        match self.in_memtables(key) {
            Some(entry) => Now::Found(entry),
            None => view::in_runs_now(&self.runs, key),
        }
    }

    /// A key's state, or that it is not there, if memory knows, including what was read ahead.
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

    /// A key's slot, if the key exists and memory has the slot, including what was read ahead.
    pub(crate) fn slot_now(&self, key: &[u8]) -> Option<Slot> {
        match self.get_now(key) {
            Now::Found(entry) => entry.into_slot(),
            Now::Absent => None,
            Now::Unknown => self.known.slot(key),
        }
    }

    fn in_memtables(&self, key: &[u8]) -> Option<Entry> {
        self.active.get(key).or_else(|| self.frozen.iter().find_map(|memtable| memtable.get(key)))
    }

    /// A run has a damaged value for this key, and a newer layer another one. If that layer is in memory, it is to
    /// become a run soon: snapshots read the runs alone.
    pub(crate) fn note_hidden_damage(&self, key: &[u8]) {
        if let Some(memtable) = self.memtables().find(|memtable| memtable.get(key).is_some()) {
            memtable.note_hidden_damage(self.runtime.now());
        }
    }

    /// Since when a value in memory hides a damaged one of the runs, if one does.
    pub(crate) fn hides_damage_since(&self) -> Option<Instant> {
        self.memtables().filter_map(|memtable| memtable.hides_damage_since()).min()
    }

    /// The index as of now, for as long as the view is held. Cheap; what is overwritten in the meantime stays in
    /// memory.
    pub(crate) fn view(&self) -> IndexView<R> {
        IndexView::new(
            &self.runtime,
            self.epochs.enter(),
            &self.active,
            self.frozen.clone(),
            self.runs.clone(),
            self.generation,
        )
    }

    /// Changes with each flush; see [`Generation`].
    pub(crate) fn generation(&self) -> Generation {
        self.generation
    }

    /// Remembers what was fetched from the runs, so that [`ShardIndex::state_now`] knows it. Returns false if the
    /// runs have changed since: then fetch it again. Keeps the latest [`known::KEYS_MAX`] keys at most.
    pub(crate) fn remember_states(&mut self, prefetched: Prefetched<KeyState>) -> bool {
        let fresh = prefetched.generation == self.generation;
        if fresh {
            self.known.insert_states(prefetched.items);
        }
        fresh
    }

    /// The same for [`ShardIndex::slot_now`]. Keeps all of these keys, instead of those of the last call.
    pub(crate) fn remember_slots(&mut self, prefetched: Prefetched<Slot>) -> bool {
        let fresh = prefetched.generation == self.generation;
        if fresh {
            self.known.replace_slots(prefetched.items);
        }
        fresh
    }

    /// Freezes what a checkpoint must write, and returns it, oldest first.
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

    /// Joins the frozen memtables if there are many. They are left by checkpoints that have failed, and would make
    /// every lookup longer, and a run of each.
    pub(crate) fn join_frozen(&mut self) {
        if self.frozen.len() <= FROZEN_MAX {
            return;
        }
        let joined = Memtable::new();
        self.frozen.iter().rev().for_each(|memtable| memtable.copy_into(&joined));
        self.frozen = Rc::new([Rc::new(joined)]);
    }

    /// The oldest frozen memtable is now durable as the newest run, or without a run if there was nothing to write.
    pub(crate) fn flushed(&mut self, memtable: &Rc<Memtable>, run: Option<Rc<Run<R>>>) {
        let (last, rest) = self.frozen.split_last().expect("what is flushed was frozen");
        assert!(Rc::ptr_eq(last, memtable), "memtables are flushed in the order in which they were frozen");
        self.known.flushed(memtable);
        self.runs.iter().for_each(|older| older.hide_sampled(|key| memtable.contains(key)));
        run.iter().for_each(|run| run.set_sample_checked());
        self.frozen = rest.into();
        self.runs = run.iter().chain(self.runs.iter()).cloned().collect();
        self.generation.flushes += 1;
        self.skips.since_checkpoint = 0;
        self.deleting_since = (self.memtable_counts().tombstones > 0).then(|| self.runtime.now());
    }

    /// The neighbouring runs `old` are now durable as one run, or without one if nothing was left. Every key still
    /// maps to what it did.
    pub(crate) fn merged(&mut self, old: &[Rc<Run<R>>], new: Option<Rc<Run<R>>>) {
        let first = old.first().expect("a merge has inputs");
        let start = self.runs.iter().position(|run| Rc::ptr_eq(run, first));
        let start = start.expect("what was merged is part of the index");
        let (newer, rest) = self.runs.split_at(start);
        let (merged, older) = rest.split_at(old.len());
        assert!(merged.iter().zip(old).all(|(one, other)| Rc::ptr_eq(one, other)), "neighbours are merged");
        if newer.is_empty() {
            new.iter().for_each(|run| run.set_sample_checked());
        }
        if older.len() <= 1 {
            self.skips.since_young_merge = 0;
        }
        if older.is_empty() {
            self.skips.since_full_merge = 0;
        }
        self.runs = newer.iter().chain(new.iter()).chain(older).cloned().collect();
    }

    /// Which runs to merge now, if any: their places in [`ShardIndex::runs`]. The new run has `room` bytes: if all of
    /// them do not fit, young ones may. Where space is short, overwritten values are not kept for long.
    pub(crate) fn merge_due(&self, room: u64, is_short: bool) -> Option<Range<usize>> {
        let sizes: Vec<u64> = self.runs.iter().map(|run| run.record().length).collect();
        let fits = |range: &Range<usize>| sizes[range.clone()].iter().sum::<u64>() <= room;
        if let Some(damaged) = self.runs.iter().position(|run| run.is_damaged()) {
            // It stays, and those above it are merged without it.
            return merge::merge_plan(&sizes[..=damaged], u64::MAX).filter(fits);
        }
        let base = self.runs.last()?.record();
        let young_bytes_max =
            if is_short { merge::young_bytes_least(base) } else { merge::young_bytes_max(base) };
        let deleted: u64 = self.runs.iter().rev().skip(1).map(|run| run.tombstones()).sum();
        let due = merge::merge_plan(&sizes, young_bytes_max.saturating_sub(merge::held_for(deleted, base)));
        due.filter(fits).or_else(|| merge::merge_plan(&sizes, u64::MAX).filter(fits))
    }

    /// Records the tombstones that a scan has skipped. Returns true if that has just made a merge due.
    pub(crate) fn record_skips(&mut self, skipped: Skipped) -> bool {
        let before = self.tombstone_merge_due(u64::MAX);
        self.skips.record(skipped);
        self.tombstone_merge_due(u64::MAX) != before
    }

    /// Whether the tombstones in the memtables call for a checkpoint; see [`tombstones`].
    pub(crate) fn is_tombstone_checkpoint_due(&self, now: Instant) -> bool {
        let Some(since) = self.deleting_since else { return false };
        let memtables = self.memtable_counts();
        let is_dense = |counts: Counts| counts.is_dense(|| self.log_bytes_of_runs());
        // If the runs are dense by themselves, their merge comes first.
        let makes_dense =
            || memtables.tombstones > 0 && is_dense(self.counts()) && !is_dense(counts_of(&self.runs));
        self.is_checkpoint_paid_for() || (now.since(since) >= CHECKPOINT_DELAY && makes_dense())
    }

    /// Whether scans have spent as much on skipping tombstones in the memtables as a checkpoint would cost.
    pub(crate) fn is_checkpoint_paid_for(&self) -> bool {
        self.memtable_counts().is_paid_for_by(self.skips.since_checkpoint)
    }

    /// Which runs to merge because of their tombstones, if they fit into `room` bytes; see [`tombstones`].
    pub(crate) fn tombstone_merge_due(&self, room: u64) -> Option<Range<usize>> {
        let (_, young) = self.runs.split_last()?;
        let can_merge = |runs: &[Rc<Run<R>>]| {
            runs.iter().map(|run| run.record().length).sum::<u64>() <= room
                && !runs.iter().any(|run| run.is_damaged())
        };
        let all = counts_of(&self.runs);
        let is_due =
            all.is_dense(|| self.log_bytes_of_runs()) || all.is_paid_for_by(self.skips.since_full_merge);
        if is_due && can_merge(&self.runs) {
            return Some(0..self.runs.len());
        }
        // Short-lived keys never reach the base, so merging the young runs is enough to drop their tombstones.
        let is_due = young.len() > 1 && counts_of(young).is_paid_for_by(self.skips.since_young_merge);
        (is_due && can_merge(young)).then_some(0..young.len())
    }

    /// What the memtables hold.
    pub(crate) fn memtable_counts(&self) -> Counts {
        self.memtables().fold(Counts::default(), |sum, memtable| {
            sum + Counts { items: memtable.len() as u64, tombstones: memtable.tombstones() as u64 }
        })
    }

    /// What all layers hold.
    pub(crate) fn counts(&self) -> Counts {
        self.memtable_counts() + counts_of(&self.runs)
    }

    /// The bytes of the log to which the runs point.
    fn log_bytes_of_runs(&self) -> u64 {
        self.runs.iter().flat_map(|run| run.segments().values()).sum()
    }

    /// The most that a merge of all runs may write.
    pub(crate) fn run_bytes(&self) -> u64 {
        self.runs.iter().map(|run| run.record().length).sum()
    }

    /// About how much a merge of all runs writes, if each tombstone hides one value and values have similar sizes.
    pub(crate) fn merged_bytes_estimate(&self) -> u64 {
        let counts = counts_of(&self.runs);
        (u128::from(self.run_bytes()) * u128::from(counts.keys_estimate()) / u128::from(counts.puts().max(1)))
            as u64
    }

    /// Whether all runs can be merged, as far as is known.
    pub(crate) fn is_whole(&self) -> bool {
        !self.runs.iter().any(|run| run.is_damaged())
    }

    /// Newest first.
    pub(crate) fn runs(&self) -> &[Rc<Run<R>>] {
        &self.runs
    }

    /// The memtables: the active one, then the frozen ones, newest first.
    pub(crate) fn memtables(&self) -> impl Iterator<Item = &Rc<Memtable>> {
        std::iter::once(&self.active).chain(self.frozen.iter())
    }

    /// Bytes of memory of all memtables.
    pub(crate) fn memtable_bytes(&self) -> usize {
        self.memtables().map(|memtable| memtable.bytes()).sum()
    }

    /// How many items all layers hold, tombstones included.
    pub(crate) fn items(&self) -> u64 {
        self.counts().items
    }

    /// About how many keys there are; keys in several layers count several times.
    pub(crate) fn items_estimate(&self) -> u64 {
        counts_of(&self.runs).keys_estimate_below(self.memtable_counts())
    }

    /// The same for the runs alone.
    pub(crate) fn run_items_estimate(&self) -> u64 {
        counts_of(&self.runs).keys_estimate()
    }

    /// Like [`ShardIndex::items_estimate`], for the keys from `start` up to but not including `end`.
    pub(crate) fn items_estimate_within(&self, start: &[u8], end: Option<&[u8]>) -> u64 {
        let range = ScanRange { start, end, direction: Direction::Forward };
        if range.is_empty() {
            return 0;
        }
        let in_memtables = self.memtables().map(|memtable| memtable.counts_within(start, end));
        let in_runs = self.runs.iter().map(|run| Counts {
            items: run.share_within(run.record().items, range),
            tombstones: run.share_within(run.tombstones(), range),
        });
        in_runs.sum::<Counts>().keys_estimate_below(in_memtables.sum())
    }

    /// Adds up the bytes (keys and regions) to which the slots of all layers point, by segment. This is an upper
    /// bound of what is alive there, since newer layers may hide slots of older ones. A segment that is not named
    /// holds nothing alive.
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

    /// The oldest run, and how many keys lie in newer layers.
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
                items: young.iter().map(|run| run.record().items).sum(),
                tombstones: young.iter().map(|run| run.tombstones()).sum(),
                bytes: young.iter().map(|run| run.record().length).sum(),
                points_to: young.iter().map(|run| run.segments().values().sum::<u64>()).sum(),
            },
            oldest_items: oldest.record().items,
            oldest_bytes: oldest.segments().values().sum(),
            oldest_beside: if merge::holds_values(oldest.record()) { oldest.record().length } else { 0 },
        }
    }

    /// Whether any layer has a slot in this segment.
    pub(crate) fn holds(&self, segment: SegmentId) -> bool {
        self.memtables().any(|memtable| memtable.segments().contains_key(&segment))
            || self.runs.iter().any(|run| run.segments().contains_key(&segment))
    }
}

/// What these runs hold.
fn counts_of<R: Runtime>(runs: &[Rc<Run<R>>]) -> Counts {
    let of = |run: &Rc<Run<R>>| Counts { items: run.record().items, tombstones: run.tombstones() };
    runs.iter().fold(Counts::default(), |sum, run| sum + of(run))
}
