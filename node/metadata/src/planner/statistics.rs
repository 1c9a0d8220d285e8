//! The size and load of each shard, which the leader of shard 0 collects from the shards' leaders.
//!
//! Keys are hashed, so both are normally proportional to the width of a shard's hash range. Balancing therefore weighs
//! a shard by its width, corrected by a *skew* that changes only when the measurements clearly disagree. Estimates
//! fluctuate, and moving replicas after every fluctuation would never end.

use std::collections::BTreeMap;

use krita_proto::ring::HashRange;
use krita_proto::v1;

use crate::{MetaState, Setting, ShardNumber};

/// The most ring positions in a shard's report.
pub const SAMPLES_MAX: usize = 64;

/// The most ring positions in a sample of a shard's bytes.
pub const BYTE_SAMPLES_MAX: usize = 256;

/// The skew of a shard whose size or load is proportional to its width.
pub(super) const NO_SKEW: u64 = 1_000;

/// A shard's report is discarded after this long plus [`EXPIRY_MS_PER_SHARD`] for each shard, because polling many
/// shards takes longer.
const EXPIRY_MS: u64 = 30_000;
const EXPIRY_MS_PER_SHARD: u64 = 50;

/// The time constant with which the peak load decays: it takes about ten minutes to fall to a quarter.
const PEAK_DECAY_MS: u64 = 420_000;

/// A difference in size causes no skew if it is small compared to this number of bytes.
const SIGNIFICANT_BYTES: u64 = 64 << 20;

/// The latest statistics of the shards that own a range.
#[derive(Clone, Default, Debug)]
pub struct Statistics {
    shards: BTreeMap<ShardNumber, ShardStatistics>,
}

/// What is known about one shard since its range last changed. Times are those of a monotonic clock.
#[derive(Clone, Debug)]
pub(super) struct ShardStatistics {
    range: HashRange,
    pub(super) bytes: u64,
    /// Requests per second.
    pub(super) load: u64,
    /// The highest recent load; at least `load`.
    pub(super) peak_load: u64,
    /// The positions of recently requested keys, sorted, and within `range`.
    pub(super) positions: Vec<u64>,
    /// Positions that each stand for an equal share of the bytes, sorted, and within `range`. Empty if the bytes are
    /// spread evenly; `None` unless the leader has sampled them.
    pub(super) byte_positions: Option<Vec<u64>>,
    /// The shard's size and load per unit of width, relative to those of the median shard, times [`NO_SKEW`].
    pub(super) byte_skew: u64,
    pub(super) load_skew: u64,
    first_reported_ms: u64,
    reported_ms: u64,
    overloaded_since_ms: Option<u64>,
    oversized_since_ms: Option<u64>,
}

impl Statistics {
    /// Whether plans for this cluster depend on statistics. Otherwise all shards count as equal.
    pub fn are_needed(state: &MetaState) -> bool {
        let map = state.map();
        let is_plain = map.ring().is_plain() && map.ring().shard_count() == map.data_shards() as usize;
        !is_plain || state.settings().get(Setting::AutoShard) == 1
    }

    /// The shards whose measured size is meaningful. A shard in a transfer is excluded, because it also stores keys
    /// that it does not own.
    pub fn measurable(state: &MetaState) -> impl Iterator<Item = ShardNumber> + '_ {
        let shards = state.map().shards();
        shards.filter(|(_, it)| it.arc_start.is_some() && it.transfer.is_none()).map(|(number, _)| number)
    }

    /// Records new reports and discards outdated ones. `state` must be from before the reports were requested.
    pub fn update(&mut self, state: &MetaState, reports: &[(ShardNumber, v1::ShardStatistics)], now_ms: u64) {
        let expiry_ms = EXPIRY_MS + EXPIRY_MS_PER_SHARD * self.shards.len() as u64;
        self.shards.retain(|number, known| {
            state.map().range_of(*number) == Some(known.range) && now_ms < known.reported_ms + expiry_ms
        });
        let load_max = state.settings().get(Setting::ShardLoadMax);
        let bytes_max = state.settings().get(Setting::ShardBytesMax);
        for (number, report) in reports {
            let Some(range) = state.map().range_of(*number) else { continue };
            let known = self.shards.entry(*number).or_insert_with(|| ShardStatistics::new(range, now_ms));
            known.record(report, bytes_max, load_max, now_ms);
        }
        // The median means little until most shards have reported.
        if !reports.is_empty() && 2 * self.shards.len() > state.map().ring().shard_count() {
            let (bytes, load) = (self.median(|shard| shard.bytes), self.median(|shard| shard.load));
            for shard in self.shards.values_mut() {
                let expected = |median: u128| (median.saturating_mul(shard.range.width()) >> 64) as u64;
                let (bytes, load) = (expected(bytes), expected(load));
                shard.byte_skew = next_skew(shard.byte_skew, shard.bytes, bytes, SIGNIFICANT_BYTES);
                shard.load_skew = next_skew(shard.load_skew, shard.load, load, load_max.div_ceil(8));
            }
        }
    }

    /// A shard's statistics, if they were measured while it owned this range.
    pub(super) fn get(&self, number: ShardNumber, range: HashRange) -> Option<&ShardStatistics> {
        self.shards.get(&number).filter(|known| known.range == range)
    }

    /// The median of a measurement over the shards, after scaling each shard's value to the width of the whole ring.
    fn median(&self, measured: impl Fn(&ShardStatistics) -> u64) -> u128 {
        let scaled = |shard: &ShardStatistics| (u128::from(measured(shard)) << 64) / shard.range.width();
        let mut values: Vec<u128> = self.shards.values().map(scaled).collect();
        let middle = (values.len() - 1) / 2;
        *values.select_nth_unstable(middle).1
    }
}

impl ShardStatistics {
    /// For how long the shard has been measured.
    pub(super) fn measured_ms(&self) -> u64 {
        self.reported_ms - self.first_reported_ms
    }

    /// For how long the load has been above `shard_load_max`.
    pub(super) fn overloaded_ms(&self) -> u64 {
        self.overloaded_since_ms.map_or(0, |since_ms| self.reported_ms - since_ms)
    }

    /// For how long the size has been above `shard_bytes_max`.
    pub(super) fn oversized_ms(&self) -> u64 {
        self.oversized_since_ms.map_or(0, |since_ms| self.reported_ms - since_ms)
    }

    fn new(range: HashRange, now_ms: u64) -> Self {
        Self {
            range,
            bytes: 0,
            load: 0,
            peak_load: 0,
            positions: Vec::new(),
            byte_positions: None,
            byte_skew: NO_SKEW,
            load_skew: NO_SKEW,
            first_reported_ms: now_ms,
            reported_ms: now_ms,
            overloaded_since_ms: None,
            oversized_since_ms: None,
        }
    }

    fn record(&mut self, report: &v1::ShardStatistics, bytes_max: u64, load_max: u64, now_ms: u64) {
        // The limits keep sums and products of a peer's measurements from overflowing.
        (self.bytes, self.load) = (report.bytes.min(1 << 50), report.load.min(1 << 32));
        let elapsed_ms = (now_ms - self.reported_ms).min(PEAK_DECAY_MS);
        self.peak_load -= (self.peak_load * elapsed_ms).div_ceil(PEAK_DECAY_MS);
        self.peak_load = self.peak_load.max(self.load);
        let positions = report.sampled_positions.iter().copied().take(SAMPLES_MAX);
        self.positions = positions.filter(|position| self.range.contains(*position)).collect();
        self.positions.sort_unstable();
        self.byte_positions = report.byte_sample.as_ref().map(|sample| {
            let positions = sample.positions.iter().copied().take(BYTE_SAMPLES_MAX);
            let mut positions: Vec<u64> =
                positions.filter(|position| self.range.contains(*position)).collect();
            positions.sort_unstable();
            positions
        });
        self.overloaded_since_ms = (self.load > load_max).then(|| self.overloaded_since_ms.unwrap_or(now_ms));
        self.oversized_since_ms = (self.bytes > bytes_max).then(|| self.oversized_since_ms.unwrap_or(now_ms));
        self.reported_ms = now_ms;
    }
}

/// Keeps the current skew unless the measurement differs from it by more than a third. Adding `significant` to both
/// `measured` and `expected` hides differences that are small in absolute terms.
fn next_skew(skew: u64, measured: u64, expected: u64, significant: u64) -> u64 {
    let ratio = (measured + significant) * NO_SKEW / expected.saturating_add(significant);
    let ratio = ratio.clamp(NO_SKEW / 8, NO_SKEW * 16);
    let is_within = |skew: u64, percent: u64| 100 * ratio.max(skew) <= (100 + percent) * ratio.min(skew);
    match (is_within(NO_SKEW, 10), is_within(skew, 33)) {
        (true, _) => NO_SKEW,
        (false, true) => skew,
        (false, false) => ratio,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::formed;

    const GIB: u64 = 1 << 30;

    /// Reports these sizes and loads for four shards of equal width.
    fn report(statistics: &mut Statistics, figures: [(u64, u64); 4], now_ms: u64) {
        let report = |(bytes, load)| v1::ShardStatistics {
            bytes,
            load,
            sampled_positions: vec![u64::MAX, 7],
            byte_sample: None,
        };
        let reports: Vec<_> = (1..).map(ShardNumber).zip(figures.map(report)).collect();
        statistics.update(&formed(1, 4, 1), &reports, now_ms);
    }

    fn first(statistics: &Statistics) -> Option<&ShardStatistics> {
        statistics.get(ShardNumber(1), HashRange::of_slice(1, 4))
    }

    #[test]
    fn skew_ignores_fluctuations() {
        let mut statistics = Statistics::default();
        let mut skew_at = |bytes: u64| {
            report(&mut statistics, [(bytes, 0), (GIB, 0), (GIB, 0), (GIB, 0)], 0);
            first(&statistics).unwrap().byte_skew
        };
        assert_eq!([GIB, GIB * 5 / 4, GIB * 4 / 5].map(&mut skew_at), [NO_SKEW; 3]);
        let skew = skew_at(3 * GIB);
        assert!((2_800..3_000).contains(&skew), "{skew}");
        assert_eq!([GIB * 5 / 2, GIB * 7 / 2, GIB].map(&mut skew_at), [skew, skew, NO_SKEW]);
    }

    #[test]
    fn small_shards_have_no_skew() {
        let mut statistics = Statistics::default();
        report(&mut statistics, [(5 << 20, 100), (0, 0), (0, 0), (0, 0)], 0);
        let shard = first(&statistics).unwrap();
        assert_eq!((shard.byte_skew, shard.load_skew), (NO_SKEW, NO_SKEW));
    }

    #[test]
    fn low_load_report_ends_an_overload_but_keeps_the_peak_load() {
        let mut statistics = Statistics::default();
        let mut after = |load: u64, now_ms: u64| {
            report(&mut statistics, [(0, load); 4], now_ms);
            first(&statistics).map(|shard| (shard.overloaded_ms(), shard.peak_load > 25_000)).unwrap()
        };
        assert_eq!([after(30_000, 0), after(30_000, 5_000)], [(0, true), (5_000, true)]);
        assert_eq!([after(10, 10_000), after(30_000, 15_000)], [(0, true); 2]);
    }

    #[test]
    fn shard_report_is_discarded_when_it_expires_or_the_range_changes() {
        let mut statistics = Statistics::default();
        report(&mut statistics, [(u64::MAX, u64::MAX); 4], 0);
        assert_eq!(first(&statistics).unwrap().positions, [7]);
        assert!(statistics.get(ShardNumber(1), HashRange::ALL).is_none());
        statistics.update(&formed(1, 4, 1), &[], 2 * EXPIRY_MS);
        assert!(first(&statistics).is_none());
    }
}
