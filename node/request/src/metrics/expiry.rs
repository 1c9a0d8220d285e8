//! Counts the keys and leases that expire on the shards that a core leads.

use std::cell::Cell;
use std::time::Duration;

use krita_node_machine::expiry::Queue;

use crate::metrics::count;
use crate::metrics::sample::CoreSample;
use crate::metrics::table::Id;

#[derive(Default)]
pub struct ExpiryMetrics {
    /// The number of expirations, by [`Queue`].
    expired: [Cell<u64>; Queue::ALL.len()],
    postponed_reads: Cell<u64>,
    lag: Cell<Duration>,
}

impl ExpiryMetrics {
    pub fn count_expired(&self, queue: Queue, keys: usize) {
        self.expired[queue as usize].update(|expired| expired + keys as u64);
    }

    pub fn count_postponed_read(&self) {
        count(&self.postponed_reads);
    }

    pub fn set_lag(&self, lag: Duration) {
        self.lag.set(lag);
    }

    /// Adds these metrics to `sample`, labelled with the core number `core`.
    pub fn sample(&self, core: &str, sample: &mut CoreSample) {
        sample.add(Id::ExpiredKeys, &[], self.expired[Queue::Ttls as usize].get());
        sample.add(Id::ExpiredLeases, &[], self.expired[Queue::Leases as usize].get());
        sample.add(Id::ExpiryReadWaits, &[], self.postponed_reads.get());
        sample.add_fraction(Id::ExpiryLag, &[core], self.lag.get().as_secs_f64());
    }
}
