//! Decides which segment to evacuate next, and how fast. Pure: everything is an argument.
//!
//! Only an upper bound is known of what is alive in a segment: newer layers of an index hide slots of older ones, and
//! these count until runs are merged. How much is hidden in all is estimated from what earlier merges found
//! ([`Hidden`]). How wrong the estimate may be is known too, by the number of newer keys. The log may grow to
//! `factor` = 1.75 times what is surely alive, so that it stays below twice what is really alive; and in any case to
//! 1.25 times the estimate. A log of a few segments may grow by one or two more.
//!
//! ```text
//!   used   ──────────┬───────────────┬───────────────┬──────────▶
//!                  begin to        move values     factor x alive
//!                  move values,    without rest    + two segments: writes
//!                  with rests                      are delayed severely
//!   urgency          0               1               2
//! ```
//!
//! The victim is the segment with the least alive. The larger the log may grow, the less that is. If a log that is
//! two thirds alive is overwritten uniformly, victims are about two fifths alive and every byte is written about 1.7
//! times; if it is four fifths alive, nearly three times.

use std::time::Duration;

use crate::types::SegmentId;

/// How large the log may grow in any case, as a multiple of what is estimated to be alive.
const FACTOR_DOUBTFUL: f64 = 1.25;
/// By how many segments the log may exceed its allowed size.
const OVERSHOOT: f64 = 2.0;
/// The promise is that files take at most twice what is alive, plus this many segments.
const SEGMENTS_ABOVE: u64 = 4;
/// Above this pressure no spare file is kept.
const PRESSURE_WITH_SPARES: f64 = 4.0;
/// A segment of which a larger share is alive is not worth moving.
const ALIVE_SHARE_MAX: f64 = 0.9;
/// The smallest share of its time for which compaction works while there is something to gain.
const URGENCY_MIN: f64 = 0.1;
/// How fast others may make the log grow when delays begin, in bytes a second; how many times slower for each further
/// unit of pressure; and the longest delay of one write.
const GROWTH: f64 = (256 << 20) as f64;
const GROWTH_FALL: f64 = 4.0;
const HOLD_UP_MAX: Duration = Duration::from_secs(4);
/// How many copies may exist while their originals still take space: one segment, plus this share of what is alive.
const COPIES_SHARE: f64 = 1.0 / 32.0;
/// The longest pause, since the store may be closed in the meantime.
const PAUSE_MAX: Duration = Duration::from_millis(500);
/// If an index has fewer items than this for each key to look up, walking it is cheaper than reading its blocks at
/// random.
pub(super) const WALK_ITEMS_PER_KEY: u64 = 128;
/// Looking at one item of an index takes as long as reading this many bytes of a segment.
const ITEM_BYTES: u64 = 256;
/// However much of a segment is alive, a walk should not take longer than reading this many segments: it may hold a
/// few large values among many small ones.
const WALK_SEGMENTS_MAX: u64 = 16;

/// Sizes of a log, in bytes.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) struct Sizes {
    pub(crate) segment: u64,
    /// Segments that hold something, including the one being written, but not the evacuated ones.
    pub(crate) used: u64,
    /// Evacuated segments that cannot be reused yet.
    pub(crate) leaving: u64,
    /// The part of these that somebody still reads: it is kept, too.
    pub(crate) read: u64,
    /// The part of all these that neither moving nor checkpoints can free: it is kept for snapshots being sent or
    /// received, and for replicas that wait for one.
    pub(crate) kept: u64,
    /// Copies of what was alive in the evacuated segments. Those of segments that are read count on a full disk only.
    pub(crate) copies: u64,
    /// Spare segment files.
    pub(crate) spare: u64,
    /// Estimate of what is alive in the used segments.
    pub(crate) alive: u64,
    /// By how much the estimate may be too high.
    pub(crate) doubt: u64,
    /// How large the log may grow, as a multiple of what is surely alive.
    pub(crate) factor: f64,
    /// The disk is nearly full: free whatever can be freed.
    pub(crate) wants_room: bool,
    /// Small values are in runs, and in the log only until checkpoints cover their entries.
    pub(crate) has_runs_with_values: bool,
    /// What all runs take. It is little as long as they hold no values.
    pub(crate) runs: u64,
}

impl Sizes {
    /// The allowed size of the log: the segment being written and one more, and `factor` times what is alive. What is
    /// kept for others comes on top: delaying writers for its sake would not free it.
    fn allowed(&self) -> f64 {
        let (segment, surely) = (self.segment as f64, self.alive.saturating_sub(self.doubt) as f64);
        // Above the allowed size the log grows by a few more segments, whatever its size, before writers feel the
        // delays.
        let large = (surely * self.factor).min(2.0 * surely - OVERSHOOT * segment);
        let doubtful = self.alive as f64 * self.factor.min(FACTOR_DOUBTFUL);
        // With few segments, even the one with the least alive holds much, and each additional segment saves moving
        // most of that again. From two live segments on there is room for one more; below that, whole segments would
        // break the promise.
        let small = surely + (surely - segment).clamp(0.0, segment) + segment;
        let room = large.max(doubtful).max(small) + 2.0 * segment + self.uncovered() as f64;
        room - self.taken_by_runs() as f64 + self.kept as f64
    }

    /// What runs with values take of the room of a log that has large values too, up to a segment: twice their size,
    /// since a merge writes them anew beside the old ones.
    fn taken_by_runs(&self) -> u64 {
        let surely = self.alive.saturating_sub(self.doubt);
        let most = surely.saturating_sub(self.segment).min(self.segment);
        if self.has_runs_with_values { (2 * self.runs).min(most) } else { 0 }
    }

    /// What a log with hardly anything but small values may have besides. Its segments are freed by checkpoints, and
    /// one of a few entries writes a small run: so they may wait for one more segment.
    fn uncovered(&self) -> u64 {
        let surely = self.alive.saturating_sub(self.doubt);
        if self.has_runs_with_values { self.segment.saturating_sub(surely) } else { 0 }
    }

    /// How urgent it is to free segments: at 0 and below, not at all; at 1, as fast as the disk can; at 2, the log
    /// has reached its allowed size.
    pub(crate) fn urgency(&self) -> f64 {
        let urgency = self.urgency_at(self.used + self.read);
        if self.lacks_room() { urgency.max(1.0) } else { urgency }
    }

    /// Whether the disk is nearly full and packing everything would free a segment. The segment being written counts
    /// in full.
    pub(crate) fn lacks_room(&self) -> bool {
        self.wants_room && self.used + self.read >= self.alive + self.kept + 2 * self.segment
    }

    /// The same for those who make the log grow: evacuated segments take space until they are reused.
    pub(crate) fn pressure(&self) -> f64 {
        self.urgency_at(self.used + self.leaving)
    }

    fn urgency_at(&self, used: u64) -> f64 {
        // Space that may be used without moving anything is what makes moving cheap, so work begins only close to the
        // allowed size.
        let span = self.segment as f64 / 2.0 + self.alive as f64 / 32.0;
        2.0 + (used as f64 - self.allowed()) / span
    }

    /// Whether checkpoints should free a part of the log now. Where they free most of it they begin early enough that
    /// no writer waits for them.
    pub(crate) fn wants_checkpoints(&self) -> bool {
        let is_large = if self.uncovered() > 0 { self.pressure() >= 0.0 } else { self.pressure() > 1.0 };
        is_large || self.is_over() || self.lacks_room()
    }

    /// Whether so many copies exist whose original segments cannot be reused yet that more would only make the log
    /// larger: checkpoints come first. On a nearly full disk, copies from one segment are enough.
    pub(crate) fn has_copies_enough(&self) -> bool {
        if self.wants_room {
            return self.copies > 0;
        }
        self.copies as f64 >= self.segment as f64 + self.alive as f64 * COPIES_SHARE
    }

    /// How many spare segment files to keep. All files together stay below twice what is surely alive plus four
    /// segments, minus something for manifests, for runs, and for what values take beyond their own length. Four
    /// files always stay, or five: if next to nothing is alive, a file would otherwise be removed and created again for
    /// each one that is filled. One spare is kept until writers are slowed down severely, because they would otherwise
    /// wait for a new file to be filled with zeros.
    pub(crate) fn spares_max(&self) -> usize {
        let surely = self.alive.saturating_sub(self.doubt);
        let others = (surely * 35 / 100 + self.segment * 3 / 10).min(2 * self.segment);
        let least = SEGMENTS_ABOVE * self.segment + self.uncovered();
        let bound = (2 * surely + least - others).max(least);
        // A small number: a disk has no room for many more.
        let spares = (bound.saturating_sub(self.used + self.leaving) / self.segment) as usize;
        spares.max(usize::from(self.pressure() <= PRESSURE_WITH_SPARES))
    }

    /// Whether there are so many files that spare ones are removed and replay must free segments too. Two more than
    /// allowed are fine: segments come back in bursts, and a file that was removed too early has to be created again,
    /// which writes all of it.
    pub(crate) fn is_over(&self) -> bool {
        (self.used + self.leaving + self.spare) as f64 > self.allowed() + 2.0 * self.segment as f64
    }
}

/// What values take in the log beyond their keys and their own length, learned from moved values. For values of a few
/// bytes it is more than the values themselves. A log of such values is larger than its limit however well it is
/// packed, and moving them again and again would gain nothing.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) struct Overhead(f64);

impl Default for Overhead {
    fn default() -> Self {
        Self(1.0)
    }
}

impl Overhead {
    /// Overhead up to this factor is part of the allowed size anyway.
    const FREE: f64 = 1.1;
    /// Samples smaller than this say little.
    const BYTES_MIN: u64 = 4096;

    /// Learns that values counted as `alive` bytes took `packed` bytes.
    pub(crate) fn learn(&mut self, alive: u64, packed: u64) {
        if alive >= Self::BYTES_MIN {
            let seen = (packed as f64 / alive as f64 / Self::FREE).max(1.0);
            self.0 += (seen - self.0) / 2.0;
        }
    }

    /// The bytes that `alive` bytes take in the log.
    pub(crate) fn apply(&self, alive: u64) -> u64 {
        (alive as f64 * self.0) as u64
    }
}

/// Estimates how much of older index layers is hidden by newer ones, learned from merges of whole indexes. A key in a
/// newer layer may be new or may hide an older slot; only a merge tells.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub(crate) struct Hidden {
    /// `None` before the first such merge. Until then, each key is assumed to hide as much as an average key of the
    /// oldest layer has, which at worst makes compaction look for dead bytes that are not there.
    bytes_per_item: Option<f64>,
}

/// Some newer layers of an index.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Newer {
    pub(crate) items: u64,
    /// How many of them are tombstones.
    pub(crate) tombstones: u64,
    /// What they take in memory, or in files.
    pub(crate) bytes: u64,
    /// Bytes to which their slots point.
    pub(crate) points_to: u64,
}

/// What is known of one index: its oldest layer, and the newer ones.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Layers {
    pub(crate) in_memory: Newer,
    /// The runs between memory and the oldest layer.
    pub(crate) young: Newer,
    pub(crate) oldest_items: u64,
    /// Bytes to which its slots point.
    pub(crate) oldest_bytes: u64,
    /// Bytes of its file, if that holds values.
    pub(crate) oldest_beside: u64,
}

impl Layers {
    pub(crate) fn items_above(&self) -> u64 {
        self.in_memory.items + self.young.items
    }

    /// The most that this many newer keys can hide, if each hides as much as an average key of the oldest layer has.
    pub(crate) fn hidden_max(&self, items: u64) -> u64 {
        ((items as f64 * self.average()) as u64).min(self.oldest_bytes)
    }

    /// About how much merging newer layers may free. What was overwritten beside its key usually goes with ordinary
    /// merges; on a full disk no more comes that would make one due.
    pub(crate) fn freed_by(&self, newer: Newer, is_full: bool) -> u64 {
        let overwritten = if is_full && self.oldest_beside > 0 { newer.bytes } else { 0 };
        self.hidden_max(newer.items) + self.beside(newer.tombstones) + overwritten
    }

    /// What the newer keys hide if none of them is new and each value is as long as the one that it replaces.
    fn replaced(&self) -> u64 {
        let tombstones = self.in_memory.tombstones + self.young.tombstones;
        self.in_memory.points_to + self.young.points_to + self.hidden_max(tombstones)
    }

    /// How much so many tombstones free of what lies beside the keys.
    fn beside(&self, tombstones: u64) -> u64 {
        let average = self.oldest_beside as f64 / self.oldest_items.max(1) as f64;
        ((tombstones as f64 * average) as u64).min(self.oldest_beside)
    }

    /// Average bytes of a key in the oldest layer.
    fn average(&self) -> f64 {
        self.oldest_bytes as f64 / self.oldest_items.max(1) as f64
    }
}

impl Hidden {
    /// Learns from a merge of `items` keys with the layer below them, which turned `before` bytes of slots into
    /// `after`.
    pub(crate) fn learn(&mut self, items: u64, before: u64, after: u64) {
        if items > 0 {
            let seen = before.saturating_sub(after) as f64 / items as f64;
            let known = self.bytes_per_item.unwrap_or(seen);
            self.bytes_per_item = Some(known + (seen - known) / 2.0);
        }
    }

    /// Estimates how much of an index's oldest layer the newer keys hide: as much as merges have shown, but no more
    /// than [`Layers::replaced`]. Where most keys have small values, few large ones would else count for all.
    pub(crate) fn estimate(&self, layers: Layers) -> u64 {
        let per_item = self.bytes_per_item.unwrap_or(layers.average());
        let shown = (layers.items_above() as f64 * per_item) as u64;
        shown.min(layers.replaced()).min(layers.oldest_bytes)
    }

    /// How much more than the estimate they may hide, if each hides as much as an average key of the oldest layer
    /// has.
    pub(crate) fn doubt(&self, layers: Layers) -> u64 {
        layers.hidden_max(layers.items_above()).saturating_sub(self.estimate(layers))
    }
}

/// A segment that may be evacuated.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Candidate {
    pub(crate) segment: SegmentId,
    /// The most that may be alive in it, in bytes.
    pub(crate) alive: u64,
}

/// The segment to evacuate: the one with the least alive, and of equal ones the oldest. `None` if too much of each is
/// alive.
pub(crate) fn victim(candidates: &[Candidate], segment_bytes: u64) -> Option<Candidate> {
    let worth = |candidate: &&Candidate| (candidate.alive as f64) <= segment_bytes as f64 * ALIVE_SHARE_MAX;
    candidates.iter().filter(worth).min_by_key(|candidate| (candidate.alive, candidate.segment)).copied()
}

/// The same for a manual compaction, which is not short of space: it leaves a segment alone unless a quarter of it is
/// dead. So repeating it moves nothing again.
pub(crate) fn requested_victim(candidates: &[Candidate], segment_bytes: u64) -> Option<Candidate> {
    victim(candidates, segment_bytes).filter(|victim| victim.alive <= segment_bytes / 4 * 3)
}

/// Whether walking indexes with this many items is less work than reading the victim and looking up its keys. It is
/// if the indexes are small, or if the victim holds such a large part of all live values that the lookups would
/// amount to a walk.
pub(crate) fn is_walking_cheaper(items: u64, alive: u64, victim: Candidate, segment_bytes: u64) -> bool {
    let work = items.saturating_mul(ITEM_BYTES);
    let is_much_here = alive <= victim.alive.saturating_mul(WALK_ITEMS_PER_KEY);
    work <= segment_bytes || (is_much_here && work <= segment_bytes * WALK_SEGMENTS_MAX)
}

/// How long to rest after a slice of work that took `took` and moved `bytes`. The more urgent, the shorter; and a
/// slice that took long because others use the disk is followed by a long rest. Never faster than `bytes_per_second`,
/// until the log is about to exceed its allowed size: then there is no rest, since dead bytes appear faster than they
/// are cleared.
pub(crate) fn pause(took: Duration, bytes: u64, urgency: f64, bytes_per_second: u64) -> Duration {
    if urgency >= 1.0 {
        return Duration::ZERO;
    }
    let urgency = urgency.max(URGENCY_MIN);
    let polite = took.mul_f64((1.0 - urgency) / urgency);
    let least = Duration::from_secs_f64(bytes as f64 / bytes_per_second.max(1) as f64);
    polite.max(least.saturating_sub(took)).min(PAUSE_MAX)
}

/// How long to delay somebody's write of this many bytes while segments are evacuated, so that dead bytes do not
/// appear faster than they are cleared.
pub(crate) fn hold_up(pressure: f64, bytes: usize) -> Duration {
    if pressure <= 1.0 {
        return Duration::ZERO;
    }
    let rate = GROWTH / GROWTH_FALL.powf((pressure - 1.0).min(10.0));
    Duration::from_secs_f64(bytes as f64 / rate).min(HOLD_UP_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn what_is_used_again_soon_is_not_given_away() {
        // A log of few keys uses three segments, then two of them are freed.
        let of = |used, alive| Sizes { used: used * SEGMENT, ..sizes(0, alive) };
        for alive in [0, SEGMENT / 5, SEGMENT] {
            assert!(of(1, alive).spares_max() >= 2, "{alive} alive");
            assert!(of(2, alive).spares_max() >= 2, "{alive} alive");
            assert!(of(3, alive).spares_max() >= 1, "{alive} alive");
        }
        // Of small values nothing is alive there. The log grows until checkpoints begin, and while they are written.
        for used in 1..=4 {
            let sizes = Sizes { has_runs_with_values: true, ..of(used, 0) };
            assert_eq!(used + sizes.spares_max() as u64, 5, "{used} used");
            assert_eq!(sizes.wants_checkpoints(), used > 2, "{used} used");
        }
        let (alive, has_runs_with_values) = (5 * SEGMENT, true);
        let mixed = Sizes { has_runs_with_values, ..of(10, alive) };
        assert_eq!(mixed.allowed(), of(10, alive).allowed(), "large values are what counts there");
        let with_runs = Sizes { runs: SEGMENT / 4, ..mixed };
        assert_eq!(with_runs.allowed(), mixed.allowed() - SEGMENT as f64 / 2.0, "and all files");
        let full = of(12, 4 * SEGMENT + SEGMENT / 2);
        assert_eq!(full.spares_max(), 0, "there is hardly room for what is used");
    }

    const SEGMENT: u64 = 1 << 20;

    fn sizes(used: u64, alive: u64) -> Sizes {
        Sizes {
            segment: SEGMENT,
            used,
            leaving: 0,
            read: 0,
            kept: 0,
            copies: 0,
            spare: 2 * SEGMENT,
            alive,
            doubt: 0,
            factor: 1.5,
            wants_room: false,
            has_runs_with_values: false,
            runs: 0,
        }
    }

    proptest! {
        #[test]
        fn the_least_alive_goes_first(alive in proptest::collection::vec(0u64..SEGMENT + 1, 0..40)) {
            let candidates: Vec<Candidate> = (1..).zip(&alive)
                .map(|(segment, alive)| Candidate { segment: SegmentId(segment), alive: *alive })
                .collect();
            let chosen = victim(&candidates, SEGMENT);
            let least = candidates.iter().map(|candidate| candidate.alive).min();
            match chosen {
                None => prop_assert!(least.is_none_or(|least| least > SEGMENT * 9 / 10)),
                Some(Candidate { segment, .. }) => {
                    let position = candidates.iter().position(|candidate| Some(candidate.alive) == least);
                    prop_assert_eq!(Some(segment), position.map(|position| candidates[position].segment));
                }
            }
        }

        #[test]
        fn pauses_are_bounded_and_fall_with_urgency(
            took in 0u64..10_000_000, bytes in 0u64..1 << 24, one in -1.0f64..3.0, other in -1.0f64..3.0,
        ) {
            let took = Duration::from_micros(took);
            let (calm, urgent) = if one < other { (one, other) } else { (other, one) };
            let rate = 64 << 20;
            prop_assert!(pause(took, bytes, urgent, rate) <= pause(took, bytes, calm, rate));
            prop_assert!(pause(took, bytes, calm, rate) <= PAUSE_MAX);
            let least = Duration::from_secs_f64(bytes as f64 / rate as f64).min(PAUSE_MAX);
            prop_assert!(urgent >= 1.0 || took + pause(took, bytes, urgent, rate) >= least, "not faster than the rate");
            prop_assert!(urgent < 1.0 || pause(took, bytes, urgent, rate).is_zero());
        }

        #[test]
        fn more_use_is_more_urgent(used in 1u64..1000, alive in 0u64..1000) {
            let (used, alive) = (used * SEGMENT, alive * SEGMENT);
            let now = sizes(used, alive);
            prop_assert!(now.urgency() < sizes(used + SEGMENT, alive).urgency());
            prop_assert!(!now.is_over() || now.urgency() > 0.0, "what is over the bound is urgent");
            prop_assert!(sizes(alive + SEGMENT, alive).urgency() <= 0.0, "a log that is all alive is left alone");
            let bound = sizes(now.allowed() as u64, alive);
            prop_assert!((bound.urgency() - 2.0).abs() < 1e-3);
            prop_assert!(now.allowed() <= (2 * alive + 3 * SEGMENT) as f64, "with a spare one it is within the bound");
            prop_assert!(alive > SEGMENT || now.allowed() <= (alive + 3 * SEGMENT) as f64, "whole segments, too");
            prop_assert!(hold_up(now.urgency(), 4096).is_zero() == (now.urgency() <= 1.0));
            prop_assert!(hold_up(now.urgency(), 4096) <= hold_up(now.urgency() + 0.1, 4096));
            prop_assert!(hold_up(now.urgency(), 1 << 30) <= HOLD_UP_MAX);
        }
    }

    #[test]
    fn indexes_are_walked_where_that_is_less_work() {
        const SEGMENT: u64 = 64 << 20;
        let is_walked = |items, alive, here| {
            is_walking_cheaper(items, alive, Candidate { segment: SegmentId(1), alive: here }, SEGMENT)
        };
        assert!(is_walked(100_000, 1 << 40, 0), "a small index");
        assert!(is_walked(1_000_000, 2 * SEGMENT, SEGMENT / 2), "a quarter of all keys lies there");
        assert!(!is_walked(1_000_000, 1000 * SEGMENT, SEGMENT / 2), "a few keys of many");
        assert!(
            !is_walked(20_000_000, 40 * SEGMENT, SEGMENT / 2),
            "a few large values beside many small ones"
        );
    }

    #[test]
    fn what_newer_layers_hide_is_learnt_and_bounded() {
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
        assert!(hidden.estimate(with_deleted) > (1 << 20) * 99 / 100, "and tombstones may hide any");
        (0..10).for_each(|_| hidden.learn(100, 50_000, 45_000));
        assert_eq!(hidden.estimate(above(1_000)), 50_000, "every key hid fifty bytes");
        assert_eq!(hidden.estimate(above(1_000_000)), 1 << 20, "no more than there is");
        (0..20).for_each(|_| hidden.learn(100, 40_000, 40_000));
        assert!(hidden.estimate(above(1_000)) < 100, "keys are new now");
        hidden.learn(0, 10, 0);
    }

    /// Simulates a log that is overwritten uniformly, with victims chosen as above. Returns how often a byte is
    /// written, and the highest number of segments.
    fn overwrite(live_segments: u64, rounds: u64, shadowed: f64) -> (f64, u64) {
        const SLOTS: u64 = 64;
        let keys = live_segments * SLOTS;
        let mut place: Vec<u64> = (0..keys).map(|key| key / SLOTS).collect();
        let mut alive: std::collections::BTreeMap<u64, u64> =
            (0..live_segments).map(|id| (id, SLOTS)).collect();
        let (mut head, mut fill, mut seed) = (live_segments, 0u64, 88172645463325252u64);
        let (mut written, mut moved, mut used_max) = (0u64, 0u64, 0u64);
        alive.insert(head, 0);
        let mut put = |key: u64, place: &mut Vec<u64>, alive: &mut std::collections::BTreeMap<u64, u64>| {
            *alive.get_mut(&place[key as usize]).expect("every place is counted") -= 1;
            place[key as usize] = head;
            *alive.get_mut(&head).expect("the head is counted") += 1;
            fill += 1;
            if fill == SLOTS {
                head += 1;
                fill = 0;
                alive.insert(head, 0);
            }
            head
        };
        for _ in 0..rounds * keys {
            seed ^= seed << 13;
            seed ^= seed >> 7;
            seed ^= seed << 17;
            let head = put(seed % keys, &mut place, &mut alive);
            written += 1;
            loop {
                alive.retain(|id, count| *id == head || *count > 0);
                let bytes = |slots: u64| slots * SEGMENT / SLOTS;
                let used = alive.len() as u64 * SEGMENT;
                // The index sees more as alive than really is.
                let known = |slots: u64| ((bytes(slots) as f64) * shadowed) as u64;
                let sizes = sizes(used, known(keys));
                if sizes.urgency() <= 0.0 {
                    break;
                }
                let candidates: Vec<Candidate> = alive
                    .range(..head)
                    .map(|(id, count)| Candidate { segment: SegmentId(*id), alive: known(*count) })
                    .collect();
                let Some(victim) = victim(&candidates, SEGMENT) else { break };
                for key in 0..keys {
                    if place[key as usize] == victim.segment.0 {
                        put(key, &mut place, &mut alive);
                        moved += 1;
                    }
                }
            }
            used_max = used_max.max(alive.len() as u64);
        }
        ((written + moved) as f64 / written as f64, used_max)
    }

    #[test]
    fn a_uniform_overwrite_stays_within_twice_what_is_alive() {
        for (live, shadowed) in [(4, 1.0), (20, 1.0), (20, 1.25), (40, 1.2)] {
            let (amplification, used_max) = overwrite(live, 8, shadowed);
            println!(
                "{live} segments alive, known as {shadowed} times: written {amplification:.2} times, used {used_max}"
            );
            // This does not count the two spare segments.
            assert!(used_max <= 2 * live + 2, "{used_max} segments for {live}");
            assert!(amplification < 2.2);
        }
    }
}
