//! Counts the results of a run: latencies by operation, errors by name, and the verdicts on reads.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use hdrhistogram::Histogram;

use crate::ledger::Verdict;
use crate::workload::Operation;

/// The histograms' upper bound, in microseconds.
const SLOWEST_US: u64 = 60_000_000;

/// The counts of one interval.
#[derive(Clone, Debug, Default)]
pub struct Tally {
    /// The latencies of successful operations, in microseconds, indexed by [`Operation::position`].
    times: [Option<Histogram<u64>>; Operation::ALL.len()],
    /// The number of successful operations.
    pub operations: u64,
    /// The numbers of failed operations, by error name.
    pub errors: BTreeMap<String, u64>,
    /// Swaps and transaction attempts that conflicted with another writer.
    pub conflicts: u64,
    /// Keys and values that were written and acknowledged, in bytes.
    pub bytes_written: u64,
    /// Keys and values that were read, in bytes.
    pub bytes_read: u64,
    /// The number of values that were read and verified.
    pub checked: u64,
    /// Reads that returned a value that was never written.
    pub never_written: u64,
    /// Reads that returned an overwritten value.
    pub stale: u64,
    /// The number of reads that did not find an existing key.
    pub missing: u64,
}

fn new_histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, SLOWEST_US, 3).expect("the bounds are in order")
}

impl Tally {
    /// Records a successful operation.
    pub fn record(&mut self, operation: Operation, took: Duration) {
        let microseconds = u64::try_from(took.as_micros()).unwrap_or(SLOWEST_US).max(1);
        self.times[operation.position()].get_or_insert_with(new_histogram).saturating_record(microseconds);
        self.operations += 1;
    }

    /// Records a failed operation.
    pub fn error(&mut self, name: &str) {
        match self.errors.get_mut(name) {
            Some(count) => *count += 1,
            None => {
                self.errors.insert(name.to_owned(), 1);
            }
        }
    }

    /// Records the verdict on a read.
    pub fn record_verdict(&mut self, verdict: Verdict) {
        self.checked += 1;
        match verdict {
            Verdict::Correct => {}
            Verdict::NeverWritten => self.never_written += 1,
            Verdict::Stale => self.stale += 1,
            Verdict::Missing => self.missing += 1,
        }
    }

    /// The number of reads that failed verification.
    pub fn wrong(&self) -> u64 {
        self.never_written + self.stale + self.missing
    }

    /// The number of failed operations.
    pub fn error_count(&self) -> u64 {
        self.errors.values().sum()
    }

    /// Adds the counts of another interval.
    pub fn add(&mut self, other: &Self) {
        for (own, others) in self.times.iter_mut().zip(&other.times) {
            if let Some(others) = others {
                own.get_or_insert_with(new_histogram).add(others).expect("all have the same bounds");
            }
        }
        for (name, count) in &other.errors {
            *self.errors.entry(name.clone()).or_default() += count;
        }
        self.operations += other.operations;
        self.conflicts += other.conflicts;
        self.bytes_written += other.bytes_written;
        self.bytes_read += other.bytes_read;
        self.add_verdicts(other);
    }

    /// Adds only the verdicts on reads, because a wrong read must be reported even outside the measured period.
    pub fn add_verdicts(&mut self, other: &Self) {
        self.checked += other.checked;
        self.never_written += other.never_written;
        self.stale += other.stale;
        self.missing += other.missing;
    }

    /// The latencies of one kind of operation.
    pub fn times_of(&self, operation: Operation) -> Option<&Histogram<u64>> {
        self.times[operation.position()].as_ref()
    }

    /// The latencies of all operations.
    pub fn times(&self) -> Histogram<u64> {
        let mut all = new_histogram();
        for times in self.times.iter().flatten() {
            all.add(times).expect("all have the same bounds");
        }
        all
    }
}

/// A tally that a worker thread writes and the main thread takes once a second.
#[derive(Debug, Default)]
pub struct SharedTally(Mutex<Tally>);

impl SharedTally {
    /// Locks the tally. Never hold the guard across an await.
    pub fn lock(&self) -> MutexGuard<'_, Tally> {
        // The counts remain usable after a panic in another thread.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the counts since the previous call.
    pub fn take(&self) -> Tally {
        std::mem::take(&mut *self.lock())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adding_tallies_sums_their_counts_and_latencies() {
        let shared = SharedTally::default();
        shared.lock().record(Operation::Read, Duration::from_micros(100));
        shared.lock().error("OVERLOADED");
        shared.lock().record_verdict(Verdict::Stale);
        let mut total = shared.take();
        shared.lock().record(Operation::Update, Duration::from_micros(300));
        shared.lock().error("OVERLOADED");
        total.add(&shared.take());
        assert_eq!((total.operations, total.error_count(), total.wrong()), (2, 2, 1));
        assert_eq!((total.times().len(), total.times().max()), (2, 300));
        assert_eq!(total.times_of(Operation::Read).map(Histogram::len), Some(1));
        assert!(total.times_of(Operation::Scan).is_none());
        assert_eq!(shared.take().operations, 0);
    }
}
