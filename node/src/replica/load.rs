//! Measures the reads and writes per second of one replica, for status reports.

use std::cell::Cell;

use krita_raft::Index;
use krita_runtime::Instant;

/// Writes are derived from the applied index, so only reads cost a counter. A batch is one log entry, hence one write.
#[derive(Default)]
pub(crate) struct Load {
    /// Reads since the last sample.
    reads: Cell<u64>,
    /// The time and the applied index of the last sample.
    sampled: Cell<Option<(Instant, Index)>>,
    rates: Cell<Rates>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Rates {
    pub(crate) reads_per_second: u64,
    pub(crate) writes_per_second: u64,
}

impl Load {
    #[inline]
    pub(crate) fn count_read(&self) {
        self.reads.set(self.reads.get().wrapping_add(1));
    }

    /// Ends a measurement and begins the next.
    pub(crate) fn sample(&self, now: Instant, applied: Index) {
        let reads = self.reads.take();
        let Some((since, applied_before)) = self.sampled.replace(Some((now, applied))) else { return };
        let elapsed_ms = (now.since(since).as_millis() as u64).max(1);
        let rate = |count: u64| (count.saturating_mul(1_000).saturating_add(elapsed_ms / 2)) / elapsed_ms;
        let writes = applied.0.saturating_sub(applied_before.0);
        self.rates.set(Rates { reads_per_second: rate(reads), writes_per_second: rate(writes) });
    }

    /// The rates between the last two samples.
    pub(crate) fn rates(&self) -> Rates {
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
}
