//! Measures the reads and writes per second of one replica, for status reports, and samples its requested keys, for
//! the decision to split it.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;

use bytes::Bytes;
use krita_node_machine::command::Operation;
use krita_node_metadata::planner::statistics::SAMPLES_MAX;
use krita_proto::placement::KeyPlacement;
use krita_proto::v1;
use krita_raft::Index;
use krita_runtime::Instant;

use crate::replica::key_sample::{SampledKey, largest_tags};

/// The time constant with which the rate of requests for keys is smoothed.
const SMOOTHING_MS: u64 = 20_000;

/// The load of one replica. Only reads need a counter, because writes are derived from the applied index. A batch is
/// one log entry, so it counts as one write.
#[derive(Default)]
pub struct Load {
    /// Reads since the last sample.
    reads: Cell<u64>,
    /// The time and the applied index of the last sample.
    sampled: Cell<Option<(Instant, Index)>>,
    rates: Cell<Rates>,
    /// How many requests for keys to skip before the next one is sampled.
    skip: Cell<u32>,
    keys: RefCell<KeyLoad>,
}

/// The requests that name a key. Scans do not count: each half of a split shard would get all of them.
#[derive(Default)]
struct KeyLoad {
    /// The last sampled keys, oldest first; at most [`SAMPLES_MAX`].
    sampled: VecDeque<SampledKey>,
    samples_taken: u32,
    /// The estimated number of requests in this interval.
    requests: u64,
    /// The smoothed rate of requests.
    per_second: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Rates {
    pub reads_per_second: u64,
    pub writes_per_second: u64,
}

impl Load {
    #[inline]
    pub(crate) fn count_read(&self) {
        self.reads.set(self.reads.get().wrapping_add(1));
    }

    /// Counts a request for a key, and samples about one in 16.
    #[inline]
    pub(crate) fn count_key(&self, key: &[u8]) {
        match self.skip.get().checked_sub(1) {
            Some(skip) => self.skip.set(skip),
            None => self.sample_key(key),
        }
    }

    /// Counts the keys of a proposal that Raft has accepted. A rejected one would count again with each retry.
    #[inline]
    pub(crate) fn count_writes(&self, operations: &[Operation]) {
        operations.iter().for_each(|operation| self.count_key(&operation.key));
    }

    #[cold]
    fn sample_key(&self, key: &[u8]) {
        let mut keys = self.keys.borrow_mut();
        // Vary the gap between samples. Otherwise a client that cycles through a few keys could always be sampled at
        // the same key.
        keys.samples_taken = keys.samples_taken.wrapping_add(1);
        let skip = 8 + keys.samples_taken % 15;
        self.skip.set(skip);
        keys.requests += u64::from(skip) + 1;
        if keys.sampled.len() == SAMPLES_MAX {
            keys.sampled.pop_front();
        }
        keys.sampled.push_back(SampledKey::of(key));
    }

    /// The report for the leader of shard 0.
    pub fn statistics(&self, bytes: u64, placement: KeyPlacement) -> v1::ShardStatistics {
        let keys = self.keys.borrow();
        let sampled_positions = keys.sampled.iter().map(|key| key.position(placement)).collect();
        v1::ShardStatistics { bytes, load: keys.per_second, sampled_positions, byte_sample: None }
    }

    /// The hash tags that get more than `load_max` requests per second: a key prefix and the estimated rate of each.
    pub(crate) fn hot_tags(&self, load_max: u64) -> Vec<(Bytes, u64)> {
        let keys = self.keys.borrow();
        largest_tags(keys.sampled.iter(), keys.per_second, load_max)
    }

    /// Ends a measurement and begins the next.
    pub fn sample(&self, now: Instant, applied: Index) {
        let mut keys = self.keys.borrow_mut();
        let (reads, requests) = (self.reads.take(), std::mem::take(&mut keys.requests));
        let Some((since, applied_before)) = self.sampled.replace(Some((now, applied))) else { return };
        let elapsed_ms = (now.since(since).as_millis() as u64).max(1);
        let rate = |count: u64| (count.saturating_mul(1_000).saturating_add(elapsed_ms / 2)) / elapsed_ms;
        let writes = applied.0.saturating_sub(applied_before.0);
        self.rates.set(Rates { reads_per_second: rate(reads), writes_per_second: rate(writes) });
        let weight = elapsed_ms.min(SMOOTHING_MS);
        keys.per_second =
            (keys.per_second * (SMOOTHING_MS - weight) + rate(requests) * weight) / SMOOTHING_MS;
    }

    /// The rates between the last two samples.
    pub fn rates(&self) -> Rates {
        self.rates.get()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_cover_only_the_last_interval() {
        let (load, at) = (Load::default(), |seconds: u64| Instant::from_nanoseconds(seconds * 1_000_000_000));
        load.sample(at(5), Index(9_000));
        assert_eq!(load.rates(), Rates::default(), "entries from before the start are not load");
        (0..50).for_each(|_| load.count_read());
        load.sample(at(10), Index(9_010));
        assert_eq!(load.rates(), Rates { reads_per_second: 10, writes_per_second: 2 });
        load.sample(at(15), Index(9_010));
        assert_eq!(load.rates(), Rates::default());
    }

    #[test]
    fn keys_are_sampled_evenly_and_their_rate_is_smoothed() {
        let (load, at) = (Load::default(), |seconds: u64| Instant::from_nanoseconds(seconds * 1_000_000_000));
        let keys = [b"a", b"b"];
        let mut rates = Vec::new();
        for seconds in (0..100).step_by(5) {
            load.sample(at(seconds), Index(0));
            rates.push(load.statistics(0, KeyPlacement::HashTag).load);
            keys.iter().cycle().take(5_000).for_each(|key| load.count_key(*key));
        }
        assert!(rates[1] < 300 && (980..=1_010).contains(&rates[19]), "{rates:?}");
        let positions = load.statistics(0, KeyPlacement::HashTag).sampled_positions;
        let of_first =
            positions.iter().filter(|position| **position == KeyPlacement::HashTag.position(b"a")).count();
        assert!(positions.len() == SAMPLES_MAX && (24..=40).contains(&of_first), "{of_first}");
    }
}
