//! The rate at which a core sweeps. Deleting a key costs about as much as writing it, and an expired key is already
//! invisible, so a backlog is spread over minutes. The rate still follows a steady stream of keys with a TTL.

use std::time::Duration;

use krita_node_machine::expiry::Queue;
use krita_runtime::{Instant, Rate};

/// The items swept per second while there is no backlog. Leases are swept faster, because clients wait for them to end.
const TTLS_PER_SECOND: u64 = 2_000;
const LEASES_PER_SECOND: u64 = 5_000;

/// The rate doubles each time the sweeper's lag grows by this much, up to a limited number of doublings.
const DOUBLING_INTERVAL_MS: u64 = 60_000;
const DOUBLINGS_MAX: u64 = 6;

/// The rate of inserts is measured over this period.
const PERIOD: Duration = Duration::from_secs(1);

/// Measures the rate of inserts, and derives the pause after each sweep.
#[derive(Default)]
pub(super) struct Pace {
    period_start: Instant,
    /// The number of items inserted in the current period, and the inserts per second in the previous period.
    inserted: u64,
    inserted_per_second: u64,
}

impl Pace {
    /// Counts the items that were inserted since the last call, on the shards that this core leads.
    pub(super) fn record_inserts(&mut self, now: Instant, items: u64) {
        self.inserted += items;
        let elapsed = now.since(self.period_start);
        if elapsed >= PERIOD {
            self.inserted_per_second =
                std::mem::take(&mut self.inserted) * 1_000 / elapsed.as_millis() as u64;
            self.period_start = now;
        }
    }

    /// The pause after a sweep of `items` items, the first of which has been due for `lag_ms`.
    pub(super) fn pause_after(&self, queue: Queue, items: usize, lag_ms: u64) -> Duration {
        let initial = match queue {
            Queue::Ttls => TTLS_PER_SECOND,
            Queue::Leases => LEASES_PER_SECOND,
        };
        let doublings = (lag_ms / DOUBLING_INTERVAL_MS).min(DOUBLINGS_MAX);
        // Add twice the insert rate, because the sweeps take time too.
        let per_second = (initial << doublings) + 2 * self.inserted_per_second;
        Rate::per_second(per_second).cost(items as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_doubles_with_each_minute_of_lag_up_to_a_limit() {
        let pause_ms = |lag_ms| Pace::default().pause_after(Queue::Ttls, 128, lag_ms).as_millis();
        assert_eq!([0, 59_999, 60_000, 120_000, u64::MAX].map(pause_ms), [64, 64, 32, 16, 1]);
    }

    #[test]
    fn sweep_rate_adapts_to_the_insert_rate_of_the_last_second() {
        let (mut pace, start) = (Pace::default(), Instant::default());
        pace.record_inserts(start + PERIOD, 9_000);
        assert_eq!(pace.pause_after(Queue::Ttls, 100, 0), Duration::from_millis(5));
        pace.record_inserts(start + 2 * PERIOD, 0);
        assert_eq!(pace.pause_after(Queue::Ttls, 100, 0), Duration::from_millis(50));
    }
}
