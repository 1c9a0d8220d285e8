//! Finds the key ranges in which scans keep skipping the tombstones of runs, such as the head of a backlog.
//!
//! Such a range is merged on its own, through all runs. That writes only its live keys, however large the index is.

use super::tombstones::SKIPS_PER_ITEM;
use super::{FileSize, MergeLimits, ShardIndex, WALKED_ITEM_BYTES};
use crate::range::KeyRange;
use crate::run::RunFile;

/// The most ranges that an index tracks. A new one replaces the coldest, so the others still become due in turn.
const RANGES_MAX: usize = 32;

/// The fixed cost of merging a range, in skipped tombstones. It is lower than that of a run, since it rarely writes.
const SKIPS_PER_RANGE: u64 = 32 << 10;

/// A range in which scans have skipped tombstones.
pub(super) struct HotRange {
    keys: KeyRange,
    skips: u64,
    /// The cost of the merge, in skipped tombstones.
    cost: u64,
    /// Whether the skips have cost as much as the merge would.
    is_due: bool,
}

impl ShardIndex {
    /// Records the skips of one scan. Returns true if that has just made a merge due.
    pub(super) fn record_hot_range(&mut self, keys: KeyRange, skips: u64) -> bool {
        let items = |file: &RunFile| file.record().items.max(file.plain_length() / WALKED_ITEM_BYTES);
        let cost = SKIPS_PER_RANGE + self.total_within(&keys, items) * SKIPS_PER_ITEM;
        // The latest scan redefines a range of a similar size. A much longer one would make it too expensive, and a
        // much shorter one would spend its skips on a merge that leaves its tombstones.
        let is_similar = |range: &mut HotRange| {
            range.cost.max(cost) < 2 * range.cost.min(cost) && range.keys.intersection(&keys).is_some()
        };
        let known = self.hot_ranges.extract_if(.., is_similar).next();
        let skips = skips + known.as_ref().map_or(0, |known| known.skips);
        let is_due = skips >= cost
            // An old view skips tombstones that may be gone.
&& self.runs.iter().any(|run| run.sum_within(keys.forward(), |file, _| file.tombstones()) > 0);
        if self.hot_ranges.len() == RANGES_MAX {
            self.hot_ranges.sort_by_key(|range| std::cmp::Reverse(range.skips));
            self.hot_ranges.pop();
        }
        self.hot_ranges.push(HotRange { keys, skips, cost, is_due });
        is_due && known.is_none_or(|known| !known.is_due)
    }

    /// The keys to merge in all runs now, if any.
    pub(crate) fn range_merge_due(&self, limits: MergeLimits) -> Option<KeyRange> {
        let fits =
            |keys| (1..=limits.free_bytes).contains(&self.total_within(keys, |file| file.record().length));
        let due = self.hot_ranges.iter().find(|range| range.is_due && fits(&range.keys))?;
        (limits.file_size != FileSize::UNCUT && self.is_intact()).then(|| due.keys.clone())
    }

    /// Records that these keys were merged in all runs. Their skips no longer count towards a larger merge.
    pub(crate) fn finish_range_merge(&mut self, keys: &KeyRange) {
        for HotRange { skips, .. } in self.hot_ranges.extract_if(.., |range| keys.covers(&range.keys)) {
            self.skips.since_young_merge = self.skips.since_young_merge.saturating_sub(skips);
            self.skips.since_full_merge = self.skips.since_full_merge.saturating_sub(skips);
        }
    }

    /// The share of a range in a total of the files.
    pub(super) fn total_within(&self, keys: &KeyRange, of: fn(&RunFile) -> u64) -> u64 {
        self.runs
            .iter()
            .map(|run| run.sum_within(keys.forward(), |file, part| file.share_within(of(file), part)))
            .sum()
    }
}
