//! Arithmetic on `MetricsInterval`, the unit of a node's recent metrics: differences of running totals, sums over
//! cores and nodes, and percentiles.
//!
//! Latencies are histograms with fixed buckets, because percentiles cannot be added. A bucket is 19 % wider than the
//! one before it, which bounds the error of a percentile.

use krita_proto::v1::{MetricsInterval, NodeLoad, TransactionInterval};

/// The length of an interval. Intervals end at multiples of this length in log time.
pub const INTERVAL_MS: u64 = 5_000;

/// The value of `free_bytes` if it is unknown.
pub const UNKNOWN_BYTES: u64 = u64::MAX;

/// The median of fewer flushes says little about a disk.
const FLUSHES_MIN: u64 = 20;

const BUCKETS_PER_DOUBLING: f64 = 4.0;

/// Adds `count` samples of this duration to a histogram. Counts wrap, so that running totals can be subtracted.
pub(super) fn record(histogram: &mut Vec<u32>, microseconds: u64, count: u64) {
    let bucket = ((microseconds.max(1) as f64).log2() * BUCKETS_PER_DOUBLING) as usize;
    histogram.resize(histogram.len().max(bucket + 1), 0);
    histogram[bucket] = histogram[bucket].wrapping_add(count as u32);
}

/// What one core counted between two readings of its running totals.
pub fn difference(later: &MetricsInterval, earlier: &MetricsInterval) -> MetricsInterval {
    let subtract = |later: &[u32], earlier: &[u32]| {
        let earlier = earlier.iter().copied().chain(std::iter::repeat(0));
        let mut counts: Vec<u32> =
            later.iter().zip(earlier).map(|(later, earlier)| later.wrapping_sub(earlier)).collect();
        counts.truncate(counts.iter().rposition(|count| *count != 0).map_or(0, |last| last + 1));
        counts
    };
    let busy_us = later.busy_us.saturating_sub(earlier.busy_us);
    MetricsInterval {
        reads: later.reads - earlier.reads,
        writes: later.writes - earlier.writes,
        errors: later.errors - earlier.errors,
        read_times: subtract(&later.read_times, &earlier.read_times),
        write_times: subtract(&later.write_times, &earlier.write_times),
        flush_times: subtract(&later.flush_times, &earlier.flush_times),
        cores: 1,
        busy_us,
        busiest_core_us: busy_us,
        ..MetricsInterval::default()
    }
}

/// Scales counts that cover `period_ms` down to the length of one interval, so that the rates derived from them stay
/// correct.
pub fn shorten(interval: &mut MetricsInterval, period_ms: u64) {
    let MetricsInterval { reads, writes, errors, busy_us, busiest_core_us, .. } = interval;
    for count in [reads, writes, errors, busy_us, busiest_core_us] {
        *count = count.saturating_mul(INTERVAL_MS).div_ceil(period_ms);
    }
}

/// Adds the metrics that another core or node measured in the same interval. Sums saturate, so an unknown `free_bytes`
/// stays unknown.
pub fn add(sum: &mut MetricsInterval, other: &MetricsInterval) {
    for (sum, other) in [
        (&mut sum.reads, other.reads),
        (&mut sum.writes, other.writes),
        (&mut sum.errors, other.errors),
        (&mut sum.busy_us, other.busy_us),
        (&mut sum.memory_bytes, other.memory_bytes),
        (&mut sum.stored_bytes, other.stored_bytes),
        (&mut sum.free_bytes, other.free_bytes),
    ] {
        *sum = sum.saturating_add(other);
    }
    sum.busiest_core_us = sum.busiest_core_us.max(other.busiest_core_us);
    sum.cores = sum.cores.saturating_add(other.cores);
    add_times(&mut sum.read_times, &other.read_times);
    add_times(&mut sum.write_times, &other.write_times);
    add_times(&mut sum.flush_times, &other.flush_times);
}

/// Like [`add`].
pub fn add_transactions(sum: &mut TransactionInterval, other: &TransactionInterval) {
    sum.commits = sum.commits.saturating_add(other.commits);
    sum.shards = sum.shards.saturating_add(other.shards);
    sum.conflicts = sum.conflicts.saturating_add(other.conflicts);
    sum.lock_waits = sum.lock_waits.saturating_add(other.lock_waits);
    add_times(&mut sum.times, &other.times);
}

fn add_times(sum: &mut Vec<u32>, other: &[u32]) {
    sum.resize(sum.len().max(other.len()), 0);
    sum.iter_mut().zip(other).for_each(|(sum, other)| *sum = sum.saturating_add(*other));
}

/// The mean load of one node over some of its intervals.
pub fn load(intervals: &[MetricsInterval]) -> NodeLoad {
    let mut sum = MetricsInterval::default();
    intervals.iter().for_each(|interval| add(&mut sum, interval));
    let percent = |busy_us: u64| (busy_us / (10 * INTERVAL_MS)).min(100) as u32;
    let has_flushes = sum.flush_times.iter().map(|count| u64::from(*count)).sum::<u64>() >= FLUSHES_MIN;
    NodeLoad {
        busy_percent: percent(sum.busy_us / u64::from(sum.cores.max(1))),
        busiest_core_percent: percent(sum.busiest_core_us),
        flush_us: percentile_us(&sum.flush_times, 50).filter(|_| has_flushes).unwrap_or(0),
        requests_per_second: (sum.reads + sum.writes) * 1_000 / (INTERVAL_MS * intervals.len().max(1) as u64),
    }
}

/// Returns a percentile of a histogram in microseconds, or `None` if the histogram is empty.
pub fn percentile_us(histogram: &[u32], percent: u8) -> Option<u64> {
    let total: f64 = histogram.iter().copied().map(f64::from).sum();
    let mut rank = total * f64::from(percent) / 100.0;
    for (bucket, count) in histogram.iter().copied().map(f64::from).enumerate() {
        if count > 0.0 && rank <= count {
            return Some(((bucket as f64 + rank / count) / BUCKETS_PER_DOUBLING).exp2().round() as u64);
        }
        rank -= count;
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reads(times: &[(u64, u64)]) -> MetricsInterval {
        let mut interval = MetricsInterval::default();
        for &(microseconds, count) in times {
            record(&mut interval.read_times, microseconds, count);
            interval.reads += count;
        }
        interval
    }

    #[test]
    fn combined_percentiles_weight_each_node_by_its_request_count() {
        let mut sum = reads(&[(100, 980)]);
        add(&mut sum, &reads(&[(50_000, 20)]));
        for (percent, expected) in [(50, 100.0), (99, 50_000.0)] {
            let ratio = percentile_us(&sum.read_times, percent).unwrap() as f64 / expected;
            assert!((1.0 / 1.19..1.19).contains(&ratio), "p{percent} is off by {ratio}");
        }
        assert_eq!(percentile_us(&[0, 0], 50), None);
    }

    #[test]
    fn sum_keeps_the_time_of_the_busiest_core() {
        let mut sum = MetricsInterval::default();
        for busy_us in [10, 70, 20] {
            let totals = MetricsInterval { busy_us, ..Default::default() };
            add(&mut sum, &difference(&totals, &MetricsInterval::default()));
        }
        assert_eq!((sum.cores, sum.busy_us, sum.busiest_core_us), (3, 100, 70));
    }

    #[test]
    fn interval_difference_is_correct_after_a_bucket_count_overflows() {
        let before = u64::from(u32::MAX) - 1;
        let earlier = reads(&[(100, before), (9_000, 1)]);
        let interval = difference(&reads(&[(100, before + 5), (9_000, 1)]), &earlier);
        assert_eq!(interval, MetricsInterval { cores: 1, ..reads(&[(100, 5)]) });
    }
}
