//! The garbage collection policy: which segment to collect next, and how fast. All functions are pure.
//!
//! Only an upper bound of a segment's live bytes is known, because a slot that a newer layer hides is counted until the
//! runs are merged. [`Hidden`] estimates the hidden bytes from earlier merges, and the number of newer keys bounds the
//! error of that estimate. The log may grow to `factor` = 1.75 times the bytes that are certainly live, which keeps it
//! below twice the true live size. It may always grow to 1.25 times the estimate, and a log of only a few segments by
//! one or two more segments.
//!
//! ```text
//!   used   ──────────┬───────────────┬───────────────┬──────────▶
//!                  compaction      compaction      factor x live
//!                  starts, with    runs at full    + two segments: writes
//!                  pauses          speed           are throttled severely
//!   urgency          0               1               2
//! ```
//!
//! The victim is the segment with the fewest live bytes. The larger the log may grow, the fewer those are. Under
//! uniform overwrites, a log that is two thirds live has victims that are about two fifths live, and a write
//! amplification of about 1.7. At four fifths live, the write amplification is nearly 3.

use std::time::Duration;

use krita_runtime::Rate;

use crate::types::SegmentId;

/// The log may always grow to this multiple of the estimated live bytes.
const FACTOR_OF_ESTIMATE: f64 = 1.25;
/// By how many segments the log may exceed its allowed size.
const OVERSHOOT: f64 = 2.0;
/// The documented bound: the files take at most twice the live bytes, plus this many segments.
const SEGMENTS_ABOVE: u64 = 4;
/// No spare segment file is kept while [`Sizes::pressure`] is above this value.
const PRESSURE_WITH_SPARES: f64 = 4.0;
/// A segment is not worth garbage-collecting if more than this share of its bytes is live.
const LIVE_SHARE_MAX: f64 = 0.9;
/// The minimum duty cycle of compaction while it has work.
const URGENCY_MIN: f64 = 0.1;
/// Limits the bytes copied out of segments that are not free yet. The limit is one segment plus this share of the live
/// bytes.
const COPIES_SHARE: f64 = 1.0 / 32.0;
/// The longest pause, so that compaction notices soon when the store is closed.
const PAUSE_MAX: Duration = Duration::from_millis(500);
/// A full walk of an index is cheaper than random lookups if the index has fewer than this many items for each key to
/// look up.
pub(super) const WALK_ITEMS_PER_KEY: u64 = 128;
/// Examining one index item takes as long as reading this many bytes of a segment.
const ITEM_BYTES: u64 = 256;
/// An index walk may cost at most as much as reading this many segments, however much of the victim is live. The cap
/// matters for an index with a few large values among many small ones.
const WALK_SEGMENTS_MAX: u64 = 16;

/// Sizes of a log, in bytes.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) struct Sizes {
    pub(crate) segment: u64,
    /// Bytes of the segments in use, including the head but excluding garbage-collected segments.
    pub(crate) used: u64,
    /// Bytes of the garbage-collected segments that cannot be reused yet.
    pub(crate) leaving: u64,
    /// The part of `leaving` that readers have pinned.
    pub(crate) read: u64,
    /// The part of `used` and `leaving` that neither relocation nor checkpoints can free. It is retained for views,
    /// for Raft snapshots in transit, for replicas that wait for one, and for the migration.
    pub(crate) kept: u64,
    /// Live bytes that were copied out of the garbage-collected segments. Copies from pinned segments count only on a
    /// full disk.
    pub(crate) copies: u64,
    /// Bytes of the spare segment files.
    pub(crate) spare: u64,
    /// Estimated live bytes in the used segments.
    pub(crate) live: u64,
    /// The maximum error by which `live` may overestimate the live bytes.
    pub(crate) uncertainty: u64,
    /// How large the log may grow, as a multiple of the bytes that are certainly live.
    pub(crate) factor: f64,
    /// The disk is nearly full: free whatever can be freed.
    pub(crate) is_disk_low: bool,
    /// True if small values are stored in runs. The log then holds them only until checkpoints cover their entries.
    pub(crate) has_runs_with_values: bool,
    /// The total size of all runs. It is small unless they hold inline values.
    pub(crate) runs: u64,
}

impl Sizes {
    /// The allowed size of the log: the head segment and one more, plus `factor` times the live bytes. Retained bytes
    /// are added on top, because throttling writers would not free them.
    fn allowed(&self) -> f64 {
        let (segment, live_min) = (self.segment as f64, self.live.saturating_sub(self.uncertainty) as f64);
        // A log of any size overshoots its allowed size by a few segments before throttling takes effect.
        let large = (live_min * self.factor).min(2.0 * live_min - OVERSHOOT * segment);
        let by_estimate = self.live as f64 * self.factor.min(FACTOR_OF_ESTIMATE);
        // In a log with few segments, even the best victim is mostly live, so one extra segment saves much copying.
        // Files come in whole segments, so the documented size bound allows the extra one only with at least two
        // segments of live bytes.
        let small = live_min + (live_min - segment).clamp(0.0, segment) + segment;
        let base = large.max(by_estimate).max(small) + 2.0 * segment + self.uncovered() as f64;
        base - self.taken_by_runs() as f64 + self.kept as f64
    }

    /// The part of the log's allowed size that is set aside for runs with inline values, in bytes. It is at most one
    /// segment, and 0 unless the log also holds live values. The runs count twice, because a merge writes its output
    /// before it deletes its inputs.
    fn taken_by_runs(&self) -> u64 {
        let live_min = self.live.saturating_sub(self.uncertainty);
        let most = live_min.saturating_sub(self.segment).min(self.segment);
        if self.has_runs_with_values { (2 * self.runs).min(most) } else { 0 }
    }

    /// Extra space for a log whose values are almost all inline. Checkpoints free its segments, but frequent
    /// checkpoints would write tiny runs, so the log may grow by one more segment first.
    fn uncovered(&self) -> u64 {
        let live_min = self.live.saturating_sub(self.uncertainty);
        if self.has_runs_with_values { self.segment.saturating_sub(live_min) } else { 0 }
    }

    /// How urgent it is to free segments. At 0 or below there is nothing to do, at 1 compaction runs at full speed, and
    /// at 2 the log has reached its allowed size.
    pub(crate) fn urgency(&self) -> f64 {
        let urgency = self.urgency_at(self.used + self.read);
        if self.needs_disk_space() { urgency.max(1.0) } else { urgency }
    }

    /// Whether the disk is nearly full and compacting everything would free a segment. The head segment counts in full.
    pub(crate) fn needs_disk_space(&self) -> bool {
        self.is_disk_low && self.used + self.read >= self.live + self.kept + 2 * self.segment
    }

    /// Like [`Sizes::urgency`], but for throttling writers: garbage-collected segments count until they are reused.
    pub(crate) fn pressure(&self) -> f64 {
        self.urgency_at(self.used + self.leaving)
    }

    fn urgency_at(&self, used: u64) -> f64 {
        2.0 + (used as f64 - self.allowed()) / self.span()
    }

    /// The growth that raises the urgency by 1. An older segment has fewer live bytes to copy, so garbage collection
    /// starts only when the log is close to its allowed size.
    fn span(&self) -> f64 {
        self.segment as f64 / 2.0 + self.live as f64 / 32.0
    }

    /// Whether to checkpoint now in order to free segments. In a log whose segments are freed mainly by checkpoints,
    /// this becomes true early, so that no writer has to wait for a checkpoint.
    pub(crate) fn wants_checkpoints(&self) -> bool {
        let is_large = if self.uncovered() > 0 { self.pressure() >= 0.0 } else { self.pressure() > 1.0 };
        is_large || self.is_over() || self.needs_disk_space()
    }

    /// Whether compaction must wait for checkpoints to free the garbage-collected segments, because more copies would
    /// only grow the log. On a nearly full disk, it waits after every segment.
    pub(crate) fn has_enough_copies(&self) -> bool {
        if self.is_disk_low {
            return self.copies > 0;
        }
        self.copies as f64 >= self.segment as f64 + self.live as f64 * COPIES_SHARE
    }

    /// How many spare segment files to keep.
    ///
    /// All files together stay below twice the certainly live bytes plus four segments, minus a margin for manifests,
    /// runs and per-value overhead. Four files are always allowed, or five with inline values; otherwise a nearly empty
    /// log would delete and create a file for every segment that it fills. One spare is kept until throttling is
    /// severe, so that writers do not wait for a new file to be zeroed.
    pub(crate) fn spares_max(&self) -> usize {
        let live_min = self.live.saturating_sub(self.uncertainty);
        let others = (live_min * 35 / 100 + self.segment * 3 / 10).min(2 * self.segment);
        let least = SEGMENTS_ABOVE * self.segment + self.uncovered();
        let bound = (2 * live_min + least - others).max(least);
        // The number of files on a disk fits into `usize`.
        let spares = (bound.saturating_sub(self.used + self.leaving) / self.segment) as usize;
        spares.max(usize::from(self.pressure() <= PRESSURE_WITH_SPARES))
    }

    /// Whether the log has so many files that spares must be deleted and checkpoints must free segments. Two extra
    /// segments are tolerated: segments are freed in bursts, and creating a file again means zeroing all of it.
    pub(crate) fn is_over(&self) -> bool {
        (self.used + self.leaving + self.spare) as f64 > self.allowed() + 2.0 * self.segment as f64
    }
}

/// The size of the log by which writers are throttled. It is the allowed size, except after that has dropped.
///
/// A bulk delete, or the end of a retention, lowers the allowed size at once, although the log has not grown. Writers
/// must not wait until all of that space is freed, so the ceiling only follows the log down.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub(crate) struct Ceiling {
    bytes: f64,
    /// The number of segments that had been freed at the last update.
    freed: u64,
}

impl Ceiling {
    /// Records a measurement, and the number of segments that have ever been freed.
    pub(crate) fn update(&mut self, sizes: &Sizes, freed: u64) {
        // Writers may use half of what is freed, so the ceiling reaches the allowed size however fast they are.
        let lowered = self.bytes - ((freed - self.freed) * sizes.segment) as f64 / 2.0;
        let above_log = (sizes.used + sizes.leaving + 2 * sizes.segment) as f64 + sizes.span();
        *self = Self { bytes: lowered.min(above_log).max(sizes.allowed()), freed };
    }

    /// Like [`Sizes::pressure`], relative to the ceiling.
    pub(crate) fn pressure(&self, sizes: &Sizes) -> f64 {
        // The estimate of the live bytes varies by a segment or two, and its peaks must not raise the log's bound.
        let excess = self.bytes - sizes.allowed();
        let has_dropped = excess > OVERSHOOT * sizes.segment as f64;
        sizes.pressure() - if has_dropped { excess / sizes.span() } else { 0.0 }
    }
}

/// The ratio of the space that relocated values take in the log to the length of their keys and values. For values of a
/// few bytes, the overhead exceeds the data. Without this correction, a log of such values would always be over its
/// limit, and compaction would move them repeatedly for no gain.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) struct Overhead(f64);

impl Default for Overhead {
    fn default() -> Self {
        Self(1.0)
    }
}

impl Overhead {
    /// The allowed size already includes overhead up to this factor.
    const FREE: f64 = 1.1;
    /// Smaller samples are ignored.
    const BYTES_MIN: u64 = 4096;

    /// Records that `live` bytes took `packed` bytes in the log.
    pub(crate) fn learn(&mut self, live: u64, packed: u64) {
        if live >= Self::BYTES_MIN {
            let seen = (packed as f64 / live as f64 / Self::FREE).max(1.0);
            self.0 += (seen - self.0) / 2.0;
        }
    }

    /// Estimates the log space that `live` bytes take, including the overhead.
    pub(crate) fn apply(&self, live: u64) -> u64 {
        (live as f64 * self.0) as u64
    }
}

/// Estimates how many bytes of older index layers are hidden by newer layers. The estimate is based on earlier full
/// merges, because only a merge reveals whether a key in a newer layer is new or overwrites an older slot.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub(crate) struct Hidden {
    /// The estimated bytes that each newer key hides; `None` before the first full merge. Until then, each key is
    /// assumed to hide an average value of the oldest layer. At worst, compaction then searches for dead bytes that do
    /// not exist.
    bytes_per_item: Option<f64>,
}

/// Totals over some of the newer layers of an index.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Newer {
    pub(crate) items: u64,
    /// How many of the items are tombstones.
    pub(crate) tombstones: u64,
    /// The size of these layers in memory or on disk, in bytes.
    pub(crate) bytes: u64,
    /// The log bytes that the slots of these layers point to.
    pub(crate) points_to: u64,
}

/// The sizes of one index's layers.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Layers {
    pub(crate) in_memory: Newer,
    /// Totals over the runs that are newer than the oldest layer.
    pub(crate) young: Newer,
    pub(crate) oldest_items: u64,
    /// The log bytes that the oldest layer's slots point to.
    pub(crate) oldest_bytes: u64,
    /// The size of the oldest layer's file in bytes, if it holds inline values.
    pub(crate) oldest_inline_bytes: u64,
}

impl Layers {
    pub(crate) fn items_above(&self) -> u64 {
        self.in_memory.items + self.young.items
    }

    /// The most bytes that `items` newer keys can hide, if each hides an average value of the oldest layer.
    pub(crate) fn hidden_max(&self, items: u64) -> u64 {
        ((items as f64 * self.average()) as u64).min(self.oldest_bytes)
    }

    /// Estimates the bytes that merging the newer layers would free. Overwritten inline values count only on a full
    /// disk: size-triggered merges normally remove them, but a full disk accepts no writes that would trigger one.
    pub(crate) fn freed_by(&self, newer: Newer, is_full: bool) -> u64 {
        let overwritten = if is_full && self.oldest_inline_bytes > 0 { newer.bytes } else { 0 };
        self.hidden_max(newer.items) + self.inline_bytes_freed(newer.tombstones) + overwritten
    }

    /// Estimates the bytes that the newer keys hide, assuming that each replaces a value of the same length.
    fn replaced(&self) -> u64 {
        let tombstones = self.in_memory.tombstones + self.young.tombstones;
        self.in_memory.points_to + self.young.points_to + self.hidden_max(tombstones)
    }

    /// Estimates the bytes of inline values that this many tombstones free.
    fn inline_bytes_freed(&self, tombstones: u64) -> u64 {
        let average = self.oldest_inline_bytes as f64 / self.oldest_items.max(1) as f64;
        ((tombstones as f64 * average) as u64).min(self.oldest_inline_bytes)
    }

    /// The average log bytes per key of the oldest layer.
    fn average(&self) -> f64 {
        self.oldest_bytes as f64 / self.oldest_items.max(1) as f64
    }
}

impl Hidden {
    /// Records a merge of `items` keys into the layer below, which reduced the referenced bytes from `before` to
    /// `after`.
    pub(crate) fn learn(&mut self, items: u64, before: u64, after: u64) {
        if items > 0 {
            let seen = before.saturating_sub(after) as f64 / items as f64;
            let known = self.bytes_per_item.unwrap_or(seen);
            self.bytes_per_item = Some(known + (seen - known) / 2.0);
        }
    }

    /// Estimates the bytes of the oldest layer that newer keys hide. It uses the bytes per key seen in earlier merges,
    /// capped by [`Layers::replaced`]. Without the cap, each of many small values would be assumed to hide as much as a
    /// few large values did.
    pub(crate) fn estimate(&self, layers: Layers) -> u64 {
        let per_item = self.bytes_per_item.unwrap_or(layers.average());
        let shown = (layers.items_above() as f64 * per_item) as u64;
        shown.min(layers.replaced()).min(layers.oldest_bytes)
    }

    /// The number of bytes by which [`Hidden::estimate`] may be too low, assuming that each newer key hides at most an
    /// average value of the oldest layer.
    pub(crate) fn uncertainty(&self, layers: Layers) -> u64 {
        layers.hidden_max(layers.items_above()).saturating_sub(self.estimate(layers))
    }
}

/// A segment that may be garbage-collected.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Candidate {
    pub(crate) segment: SegmentId,
    /// An upper bound of its live bytes.
    pub(crate) live: u64,
}

/// Chooses the segment with the fewest live bytes, and the oldest on a tie. `None` if no segment is worth collecting.
pub(crate) fn victim(candidates: &[Candidate], segment_bytes: u64) -> Option<Candidate> {
    let worth = |candidate: &&Candidate| (candidate.live as f64) <= segment_bytes as f64 * LIVE_SHARE_MAX;
    candidates.iter().filter(worth).min_by_key(|candidate| (candidate.live, candidate.segment)).copied()
}

/// Like [`victim`], for a manual compaction. It requires a quarter of the segment to be dead, so that a repeated
/// compaction moves nothing.
pub(crate) fn requested_victim(candidates: &[Candidate], segment_bytes: u64) -> Option<Candidate> {
    victim(candidates, segment_bytes).filter(|victim| victim.live <= segment_bytes / 4 * 3)
}

/// Whether walking indexes with this many items is less work than reading the victim and looking up its keys. Walking
/// is cheaper if the indexes are small, or if the victim holds so many of the live values that the lookups would read
/// most of the indexes anyway.
pub(crate) fn is_walking_cheaper(items: u64, live: u64, victim: Candidate, segment_bytes: u64) -> bool {
    let work = items.saturating_mul(ITEM_BYTES);
    let is_much_here = live <= victim.live.saturating_mul(WALK_ITEMS_PER_KEY);
    work <= segment_bytes || (is_much_here && work <= segment_bytes * WALK_SEGMENTS_MAX)
}

/// How long to pause after a slice of work that took `took` and moved `bytes`. The pause is proportional to `took`, so
/// compaction backs off on a busy disk, and shrinks as urgency grows. It also enforces `bytes_per_second`. From urgency
/// 1 on there is no pause, because garbage accumulates faster than it is collected.
pub(crate) fn pause(took: Duration, bytes: u64, urgency: f64, bytes_per_second: u64) -> Duration {
    if urgency >= 1.0 {
        return Duration::ZERO;
    }
    let urgency = urgency.max(URGENCY_MIN);
    let by_duty_cycle = took.mul_f64((1.0 - urgency) / urgency);
    let least = Rate::per_second(bytes_per_second).cost(bytes);
    by_duty_cycle.max(least.saturating_sub(took)).min(PAUSE_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn small_log_keeps_freed_segments_as_spares() {
        // A log with few keys uses three segments, and then two of them are freed.
        let of = |used, live| Sizes { used: used * SEGMENT, ..sizes(0, live) };
        for live in [0, SEGMENT / 5, SEGMENT] {
            assert!(of(1, live).spares_max() >= 2, "{live} live bytes");
            assert!(of(2, live).spares_max() >= 2, "{live} live bytes");
            assert!(of(3, live).spares_max() >= 1, "{live} live bytes");
        }
        // Inline values do not count as live in the log. The log grows until checkpoints start, and while they are
        // written.
        for used in 1..=4 {
            let sizes = Sizes { has_runs_with_values: true, ..of(used, 0) };
            assert_eq!(used + sizes.spares_max() as u64, 5, "{used} used");
            assert_eq!(sizes.wants_checkpoints(), used > 2, "{used} used");
        }
        let (live, has_runs_with_values) = (5 * SEGMENT, true);
        let mixed = Sizes { has_runs_with_values, ..of(10, live) };
        assert_eq!(mixed.allowed(), of(10, live).allowed(), "large values determine the allowed size");
        let with_runs = Sizes { runs: SEGMENT / 4, ..mixed };
        assert_eq!(with_runs.allowed(), mixed.allowed() - SEGMENT as f64 / 2.0, "runs count twice");
        let full = of(12, 4 * SEGMENT + SEGMENT / 2);
        assert_eq!(full.spares_max(), 0, "the used segments reach the bound");
    }

    #[test]
    fn bulk_delete_throttles_writers_only_if_the_log_grows() {
        let mut ceiling = Ceiling::default();
        let mut pressure = |used, live, freed| {
            let sizes = sizes(used * SEGMENT, live * SEGMENT);
            ceiling.update(&sizes, freed);
            ceiling.pressure(&sizes)
        };
        assert!(pressure(50, 48, 0) <= 1.0);
        assert!(pressure(50, 0, 0) <= 1.0, "everything is deleted");
        assert!(pressure(53, 0, 0) > 2.0, "the log grows");
        assert!(pressure(30, 0, 25) <= 1.0, "the log shrinks");
        assert!(pressure(30, 0, 35) > 2.0, "writers use all that is freed");
    }

    const SEGMENT: u64 = 1 << 20;

    fn sizes(used: u64, live: u64) -> Sizes {
        Sizes {
            segment: SEGMENT,
            used,
            leaving: 0,
            read: 0,
            kept: 0,
            copies: 0,
            spare: 2 * SEGMENT,
            live,
            uncertainty: 0,
            factor: 1.5,
            is_disk_low: false,
            has_runs_with_values: false,
            runs: 0,
        }
    }

    proptest! {
        #[test]
        fn garbage_collection_chooses_the_segment_with_the_fewest_live_bytes(
            live in proptest::collection::vec(0u64..SEGMENT + 1, 0..40),
        ) {
            let candidates: Vec<Candidate> = (1..).zip(&live)
                .map(|(segment, live)| Candidate { segment: SegmentId(segment), live: *live })
                .collect();
            let chosen = victim(&candidates, SEGMENT);
            let least = candidates.iter().map(|candidate| candidate.live).min();
            match chosen {
                None => prop_assert!(least.is_none_or(|least| least > SEGMENT * 9 / 10)),
                Some(Candidate { segment, .. }) => {
                    let position = candidates.iter().position(|candidate| Some(candidate.live) == least);
                    prop_assert_eq!(Some(segment), position.map(|position| candidates[position].segment));
                }
            }
        }

        #[test]
        fn compaction_pauses_are_bounded_and_shrink_as_urgency_grows(
            took in 0u64..10_000_000, bytes in 0u64..1 << 24, one in -1.0f64..3.0, other in -1.0f64..3.0,
        ) {
            let took = Duration::from_micros(took);
            let (calm, urgent) = if one < other { (one, other) } else { (other, one) };
            let rate = 64 << 20;
            prop_assert!(pause(took, bytes, urgent, rate) <= pause(took, bytes, calm, rate));
            prop_assert!(pause(took, bytes, calm, rate) <= PAUSE_MAX);
            let least = Duration::from_nanos(bytes * 1_000_000_000 / rate).min(PAUSE_MAX);
            prop_assert!(urgent >= 1.0 || took + pause(took, bytes, urgent, rate) >= least, "not faster than the rate");
            prop_assert!(urgent < 1.0 || pause(took, bytes, urgent, rate).is_zero());
        }

        #[test]
        fn compaction_urgency_grows_with_the_log_size(used in 1u64..1000, live in 0u64..1000) {
            let (used, live) = (used * SEGMENT, live * SEGMENT);
            let now = sizes(used, live);
            prop_assert!(now.urgency() < sizes(used + SEGMENT, live).urgency());
            prop_assert!(!now.is_over() || now.urgency() > 0.0, "a log over its bound is urgent");
            prop_assert!(sizes(live + SEGMENT, live).urgency() <= 0.0, "a fully live log is not compacted");
            let bound = sizes(now.allowed() as u64, live);
            prop_assert!((bound.urgency() - 2.0).abs() < 1e-3);
            prop_assert!(now.allowed() <= (2 * live + 3 * SEGMENT) as f64, "the bound leaves space for a spare");
            prop_assert!(live > SEGMENT || now.allowed() <= (live + 3 * SEGMENT) as f64, "also in whole segments");
        }
    }

    #[test]
    fn compaction_walks_the_indexes_if_cheaper_than_reading_the_segment() {
        const SEGMENT: u64 = 64 << 20;
        let is_walked = |items, live, here| {
            is_walking_cheaper(items, live, Candidate { segment: SegmentId(1), live: here }, SEGMENT)
        };
        assert!(is_walked(100_000, 1 << 40, 0), "a small index");
        assert!(is_walked(1_000_000, 2 * SEGMENT, SEGMENT / 2), "the victim has a quarter of all keys");
        assert!(!is_walked(1_000_000, 1000 * SEGMENT, SEGMENT / 2), "a few keys of many");
        assert!(
            !is_walked(20_000_000, 40 * SEGMENT, SEGMENT / 2),
            "a few large values among many small ones"
        );
    }

    #[test]
    fn estimate_of_overwritten_bytes_adapts_to_merge_results_up_to_a_cap() {
        let above = |items| Layers {
            young: Newer { items, points_to: items * (1 << 20) / 10_000, ..Newer::default() },
            oldest_items: 10_000,
            oldest_bytes: 1 << 20,
            ..Layers::default()
        };
        let mut hidden = Hidden::default();
        assert_eq!(hidden.estimate(above(1_000)), (1 << 20) / 10, "each may hide one");
        let small = Newer { items: 9_000, ..Newer::default() };
        let with_small = Layers { in_memory: small, ..above(1_000) };
        assert_eq!(hidden.estimate(with_small), (1 << 20) / 10, "small values hide small ones");
        let deleted = Newer { tombstones: 9_000, ..small };
        let with_deleted = Layers { in_memory: deleted, ..above(1_000) };
        assert!(hidden.estimate(with_deleted) > (1 << 20) * 99 / 100, "tombstones may hide any value");
        (0..10).for_each(|_| hidden.learn(100, 50_000, 45_000));
        assert_eq!(hidden.estimate(above(1_000)), 50_000, "every key hid fifty bytes");
        assert_eq!(hidden.estimate(above(1_000_000)), 1 << 20, "capped by the oldest layer");
        (0..20).for_each(|_| hidden.learn(100, 40_000, 40_000));
        assert!(hidden.estimate(above(1_000)) < 100, "keys are new now");
        hidden.learn(0, 10, 0);
    }

    /// Simulates uniform overwrites under this policy. Returns the write amplification and the peak number of segments.
    fn overwrite(live_segments: u64, rounds: u64, shadowed: f64) -> (f64, u64) {
        const SLOTS: u64 = 64;
        let keys = live_segments * SLOTS;
        let mut place: Vec<u64> = (0..keys).map(|key| key / SLOTS).collect();
        let mut live: std::collections::BTreeMap<u64, u64> =
            (0..live_segments).map(|id| (id, SLOTS)).collect();
        let (mut head, mut fill, mut seed) = (live_segments, 0u64, 88172645463325252u64);
        let (mut written, mut moved, mut used_max) = (0u64, 0u64, 0u64);
        live.insert(head, 0);
        let mut put = |key: u64, place: &mut Vec<u64>, live: &mut std::collections::BTreeMap<u64, u64>| {
            *live.get_mut(&place[key as usize]).expect("every place is counted") -= 1;
            place[key as usize] = head;
            *live.get_mut(&head).expect("the head is counted") += 1;
            fill += 1;
            if fill == SLOTS {
                head += 1;
                fill = 0;
                live.insert(head, 0);
            }
            head
        };
        for _ in 0..rounds * keys {
            seed ^= seed << 13;
            seed ^= seed >> 7;
            seed ^= seed << 17;
            let head = put(seed % keys, &mut place, &mut live);
            written += 1;
            loop {
                live.retain(|id, count| *id == head || *count > 0);
                let bytes = |slots: u64| slots * SEGMENT / SLOTS;
                let used = live.len() as u64 * SEGMENT;
                // Simulate an index that overestimates the live bytes.
                let known = |slots: u64| ((bytes(slots) as f64) * shadowed) as u64;
                let sizes = sizes(used, known(keys));
                if sizes.urgency() <= 0.0 {
                    break;
                }
                let candidates: Vec<Candidate> = live
                    .range(..head)
                    .map(|(id, count)| Candidate { segment: SegmentId(*id), live: known(*count) })
                    .collect();
                let Some(victim) = victim(&candidates, SEGMENT) else { break };
                for key in 0..keys {
                    if place[key as usize] == victim.segment.0 {
                        put(key, &mut place, &mut live);
                        moved += 1;
                    }
                }
            }
            used_max = used_max.max(live.len() as u64);
        }
        ((written + moved) as f64 / written as f64, used_max)
    }

    #[test]
    fn log_stays_within_twice_the_live_bytes_under_uniform_overwrites() {
        for (live, shadowed) in [(4, 1.0), (20, 1.0), (20, 1.25), (40, 1.2)] {
            let (amplification, used_max) = overwrite(live, 8, shadowed);
            println!(
                "{live} live segments, estimated as {shadowed} times: written {amplification:.2} times, used {used_max}"
            );
            // `used_max` does not include the two spare segments.
            assert!(used_max <= 2 * live + 2, "{used_max} segments for {live}");
            assert!(amplification < 2.2);
        }
    }
}
