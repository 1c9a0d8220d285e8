//! Decides when the tombstones of an index are worth a checkpoint or a merge. Pure: counts in, decisions out.
//!
//! A tombstone is small, so thresholds in bytes never notice it. But it hides a value that still takes disk space, and
//! every scan of its range has to skip it. It disappears once it is written into a run that has no older version of its
//! key below it. Two triggers lead there:
//!
//! - **Density**, as in RocksDB's `CompactOnDeletionCollector` and Pebble's tombstone-density compactions: there is a
//!   tombstone for every [`PUTS_PER_TOMBSTONE`] values. So a delete pays for rewriting a bounded number of items.
//! - **Skips**, as in LevelDB's seek compaction and RocksDB's `memtable_op_scan_flush_trigger`: scans have spent as
//!   much on skipping tombstones as it costs to rewrite the layers that hold them. This catches a few tombstones in a
//!   hot range of a large index, such as the head of a queue. [`super::hot_ranges`] merges only that range.
//!
//! Both triggers require tombstones, so a workload without deletes never fires them. The triggered work removes the
//! tombstones, so an idle index stops merging.

use std::iter::Sum;
use std::ops::Add;
use std::time::Duration;

use bytes::Bytes;

use super::MergeCursor;
use crate::range::{Direction, KeyRange, ScanRange, successor};

/// How long the oldest tombstone stays in the memtables before tombstone density triggers a checkpoint. A bulk delete
/// of any speed then causes one checkpoint per shard in this period.
pub(super) const CHECKPOINT_DELAY: Duration = Duration::from_secs(10);

/// This many inserts of derived entries are followed by a checkpoint within this time, which bounds the stale entries
/// of an idle shard.
pub(super) const DERIVED_INSERTS: u64 = 2_048;
pub(super) const DERIVED_DELAY: Duration = Duration::from_secs(60);

/// Layers are dense if they have at least one tombstone per this many values.
const PUTS_PER_TOMBSTONE: u64 = 4;
/// The fewest tombstones that justify the disk flushes of a new run. Fewer are enough only if they hide
/// [`HIDDEN_BYTES_MIN`] bytes.
const TOMBSTONES_MIN: u64 = 256;
const HIDDEN_BYTES_MIN: u64 = 1 << 20;

/// Rewriting one item costs about as much as skipping this many tombstones.
pub(super) const SKIPS_PER_ITEM: u64 = 4;
/// The fixed cost of a new run and its manifest frame, in skipped tombstones.
const SKIPS_PER_RUN: u64 = 128 << 10;

/// Looking up a key and checking its value costs about as much as skipping this many tombstones.
const SKIPS_PER_LOOKUP: u64 = 4;

/// Item counts over some layers of an index. A key counts once for each layer that has it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Counts {
    /// The number of values and tombstones.
    pub(crate) items: u64,
    /// The number of tombstones; at most `items`.
    pub(crate) tombstones: u64,
}

impl Counts {
    /// The number of items that are values and not tombstones.
    pub(crate) fn puts(self) -> u64 {
        self.items - self.tombstones
    }

    /// About how many keys exist, if each tombstone hides one value.
    pub(super) fn keys_estimate(self) -> u64 {
        self.puts().saturating_sub(self.tombstones)
    }

    /// Estimates how many keys exist in these layers and the `newer` ones together. A tombstone in a memtable can hide
    /// only a value in an older layer, because a value that it replaced in the same memtable is no longer counted.
    pub(super) fn keys_estimate_below(self, newer: Self) -> u64 {
        self.keys_estimate().saturating_sub(newer.tombstones) + newer.puts()
    }

    /// Whether these layers have enough tombstones to be merged. `stored_bytes` returns their size with that of their
    /// values, and is called only if the result depends on it.
    pub(super) fn is_dense(self, stored_bytes: impl FnOnce() -> u64) -> bool {
        if self.tombstones == 0 || self.tombstones * PUTS_PER_TOMBSTONE < self.puts() {
            return false;
        }
        let hidden_bytes = || stored_bytes() / self.puts().max(1) * self.tombstones.min(self.puts());
        self.tombstones >= TOMBSTONES_MIN || hidden_bytes() >= HIDDEN_BYTES_MIN
    }

    /// Whether this many wasted lookups have cost as much as flushing these memtables would.
    pub(super) fn is_paid_for_by_lookups(self, lookups: u64) -> bool {
        lookups * SKIPS_PER_LOOKUP >= SKIPS_PER_RUN + self.items * SKIPS_PER_ITEM
    }

    /// Whether skipping this many tombstones has cost as much as rewriting these layers would.
    pub(super) fn is_paid_for_by(self, skips: u64) -> bool {
        self.tombstones > 0 && skips >= SKIPS_PER_RUN + self.items * SKIPS_PER_ITEM
    }
}

impl Add for Counts {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self { items: self.items + other.items, tombstones: self.tombstones + other.tombstones }
    }
}

impl Sum for Counts {
    fn sum<I: Iterator<Item = Self>>(layers: I) -> Self {
        layers.fold(Self::default(), Self::add)
    }
}

/// The tombstones that one scan has skipped.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Skipped {
    pub(crate) in_memtables: u64,
    pub(crate) in_runs: u64,
    /// The key of the last one in a run.
    last_in_runs: Vec<u8>,
}

impl Skipped {
    pub(crate) fn total(&self) -> u64 {
        self.in_memtables + self.in_runs
    }

    /// Counts the tombstone at which a cursor is.
    pub(crate) fn count(&mut self, cursor: &MergeCursor) {
        if cursor.is_at_run() {
            self.in_runs += 1;
            cursor.key().clone_into(&mut self.last_in_runs);
        } else {
            self.in_memtables += 1;
        }
    }

    /// The part of the scan's range from its origin through the last tombstone in a run. Starting at the first one
    /// instead would leave an empty slice between each two merges of a backlog's head.
    pub(super) fn range_in_runs(&self, scan: ScanRange<'_>) -> Option<KeyRange> {
        let last = (self.in_runs > 0).then_some(&self.last_in_runs)?;
        Some(match scan.direction {
            Direction::Forward => {
                KeyRange { start: Bytes::copy_from_slice(scan.start), end: Some(successor(last)) }
            }
            Direction::Backward => ScanRange { start: last, ..scan }.into(),
        })
    }
}

/// Counts of the tombstones that scans of one index have skipped, with one count for each kind of checkpoint or merge
/// that they can trigger.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct SkipTotals {
    /// Tombstones skipped in memtables since the last checkpoint.
    pub(super) since_checkpoint: u64,
    /// Lookups that stale derived entries have caused since the last checkpoint.
    pub(super) stale_lookups: u64,
    /// Derived entries that have ever been inserted.
    pub(super) derived_inserts: u64,
    /// Tombstones skipped in runs since all young runs were last merged.
    pub(super) since_young_merge: u64,
    /// Tombstones skipped in runs since all runs were last merged.
    pub(super) since_full_merge: u64,
}

impl SkipTotals {
    pub(super) fn record(&mut self, skipped: &Skipped) {
        self.since_checkpoint += skipped.in_memtables;
        self.since_young_merge += skipped.in_runs;
        self.since_full_merge += skipped.in_runs;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counts(puts: u64, tombstones: u64) -> Counts {
        Counts { items: puts + tombstones, tombstones }
    }

    #[test]
    fn key_estimate_subtracts_memtable_tombstones_only_from_older_layers() {
        assert_eq!(counts(0, 0).keys_estimate_below(counts(100, 100)), 100);
        assert_eq!(counts(1_000, 200).keys_estimate_below(counts(50, 100)), 750);
    }

    #[test]
    fn density_threshold_is_one_tombstone_per_four_values() {
        assert!(counts(40_000, 10_000).is_dense(|| 0));
        assert!(!counts(40_000, 9_999).is_dense(|| u64::MAX));
    }

    #[test]
    fn a_few_tombstones_trigger_a_merge_only_if_they_hide_large_values() {
        assert!(!counts(10, 10).is_dense(|| 10 * 1_000));
        assert!(counts(10, 10).is_dense(|| 10 << 20));
        assert!(!counts(1, 200).is_dense(|| 100_000), "they cannot hide more than there is");
    }

    #[test]
    fn larger_layers_need_more_skipped_tombstones_to_trigger_a_rewrite() {
        assert!(counts(0, 100).is_paid_for_by(200_000));
        assert!(!counts(1_000_000, 100).is_paid_for_by(200_000));
    }

    #[test]
    fn layers_without_tombstones_are_never_rewritten() {
        for puts in [0, 1, 1_000_000] {
            assert!(!counts(puts, 0).is_dense(|| u64::MAX));
            assert!(!counts(puts, 0).is_paid_for_by(u64::MAX));
        }
    }
}
