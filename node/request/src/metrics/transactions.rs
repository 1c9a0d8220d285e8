//! Counts the transactions that a core coordinates, and the waits for locks on the shards that it leads.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use krita_proto::v1::TransactionInterval;

use crate::metrics::sample::CoreSample;
use crate::metrics::table::Id;
use crate::metrics::{SLOWEST_US, count, interval};

/// Why an attempt of a transaction did not commit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AbortCause {
    /// A key had changed since it was read, or a condition or an add failed.
    Condition,
    /// The transaction did not get a lock in time.
    Conflict,
    /// The transaction was aborted by an older transaction, or by a participant that had waited too long.
    Wounded,
    /// A shard did not respond, or rejected the request.
    Unavailable,
}

impl AbortCause {
    const ALL: [Self; 4] = [Self::Condition, Self::Conflict, Self::Wounded, Self::Unavailable];

    fn label(self) -> &'static str {
        match self {
            Self::Condition => "condition",
            Self::Conflict => "conflict",
            Self::Wounded => "wounded",
            Self::Unavailable => "unavailable",
        }
    }
}

#[derive(Default)]
pub struct TransactionMetrics {
    commits: Cell<u64>,
    aborts: [Cell<u64>; AbortCause::ALL.len()],
    waits_begun: Cell<u64>,
    /// The number of lock waits that have ended; at most `waits_begun`.
    waits_ended: Cell<u64>,
    waited: Cell<Duration>,
    oldest_lock: Cell<Duration>,
    /// The sum of the numbers of shards of all commits.
    shards: Cell<u64>,
    interval: RefCell<TransactionInterval>,
}

impl TransactionMetrics {
    pub fn count_commit(&self, shards: usize) {
        count(&self.commits);
        self.shards.update(|sum| sum + shards as u64);
    }

    /// Records the commit of a transaction that writes, for the console's charts.
    pub fn chart_commit(&self, shards: usize, took: Duration) {
        let counted = &mut *self.interval.borrow_mut();
        (counted.commits, counted.shards) = (counted.commits + 1, counted.shards + shards as u64);
        interval::record(&mut counted.times, (took.as_micros() as u64).min(SLOWEST_US), 1);
    }

    /// Records that an attempt has failed because of another transaction.
    pub fn chart_conflict(&self) {
        self.interval.borrow_mut().conflicts += 1;
    }

    /// Returns what was charted since the last call.
    pub fn take_interval(&self) -> TransactionInterval {
        self.interval.take()
    }

    pub fn count_abort(&self, cause: AbortCause) {
        count(&self.aborts[cause as usize]);
        if matches!(cause, AbortCause::Conflict | AbortCause::Wounded) {
            self.chart_conflict();
        }
    }

    pub fn begin_lock_wait(&self) {
        count(&self.waits_begun);
        self.interval.borrow_mut().lock_waits += 1;
    }

    pub fn end_lock_wait(&self, waited: Duration) {
        count(&self.waits_ended);
        self.waited.set(self.waited.get() + waited);
    }

    pub fn set_oldest_lock_age(&self, age: Duration) {
        self.oldest_lock.set(age);
    }

    /// Adds these metrics to `sample`, labelled with the core number `core`.
    pub fn sample(&self, core: &str, sample: &mut CoreSample) {
        sample.add(Id::TransactionCommits, &[], self.commits.get());
        for cause in AbortCause::ALL {
            sample.add(Id::TransactionAborts, &[cause.label()], self.aborts[cause as usize].get());
        }
        sample.add(Id::TransactionShards, &[], self.shards.get());
        sample.add(Id::LockWaits, &[], self.waits_begun.get());
        sample.add_fraction(Id::LockWaitTime, &[], self.waited.get().as_secs_f64());
        sample.add(Id::LockWaiters, &[], self.waits_begun.get() - self.waits_ended.get());
        sample.add_fraction(Id::OldestLockAge, &[core], self.oldest_lock.get().as_secs_f64());
    }
}
