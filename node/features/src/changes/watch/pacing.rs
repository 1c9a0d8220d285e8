//! Decides how long a tail pauses between reads. A read costs about the same for one change as for hundreds, so a busy
//! tail lets changes accumulate, and leaves the CPU time to writes. A quiet tail never pauses.

use std::time::Duration;

use krita_runtime::{Instant, Rate};

/// After it has woken many watchers, a tail pauses for about as long as their replies take.
const WATCHER_RATE: Rate = Rate::one_per(Duration::from_micros(20));
const WATCHERS_PAUSE_MAX: Duration = Duration::from_millis(50);

/// The rate of changes is measured over this period.
const PERIOD: Duration = Duration::from_millis(100);

/// The pause grows with each change beyond this number in the last period. The number corresponds to 2,000 changes per
/// second.
const UNPACED_CHANGES_MAX: usize = 200;
const EXCESS_CHANGE_RATE: Rate = Rate::one_per(Duration::from_micros(20));
const CHANGES_PAUSE_MAX: Duration = Duration::from_millis(10);

/// A shorter pause is not worth a timer.
const PAUSE_MIN: Duration = Duration::from_millis(1);

/// Measures a tail's rate of changes, and derives its pauses.
#[derive(Default)]
pub(super) struct Pacing {
    period_start: Instant,
    /// The number of changes in the current period, and in the one before.
    current: usize,
    previous: usize,
}

/// What one read of a tail has delivered.
#[derive(Clone, Copy)]
pub(super) struct Published {
    pub(super) changes: usize,
    pub(super) watchers_woken: usize,
}

impl Pacing {
    /// The pause after a read.
    pub(super) fn pause_after(&mut self, now: Instant, published: Published) -> Option<Duration> {
        let elapsed = now.since(self.period_start);
        if elapsed >= PERIOD {
            self.previous = if elapsed < 2 * PERIOD { self.current } else { 0 };
            (self.period_start, self.current) = (now, 0);
        }
        self.current += published.changes;
        let for_watchers = WATCHER_RATE.cost(published.watchers_woken as u64).min(WATCHERS_PAUSE_MAX);
        let excess = self.previous.saturating_sub(UNPACED_CHANGES_MAX);
        let pause = for_watchers.max(EXCESS_CHANGE_RATE.cost(excess as u64).min(CHANGES_PAUSE_MAX));
        (published.changes > 0 && pause >= PAUSE_MIN).then_some(pause)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates one second with a read of `changes` changes per millisecond, and returns the last pause.
    fn steady(pacing: &mut Pacing, changes: usize, watchers_woken: usize) -> Option<Duration> {
        let at = |ms| Instant::default() + Duration::from_millis(ms);
        let pauses = (0..1_000).map(|ms| pacing.pause_after(at(ms), Published { changes, watchers_woken }));
        pauses.fold(None, |_, pause| pause)
    }

    #[test]
    fn pause_grows_with_the_rate_of_changes_up_to_a_limit() {
        let pauses = [1, 2, 5, 100].map(|changes| steady(&mut Pacing::default(), changes, 1));
        assert_eq!(pauses, [None, None, Some(Duration::from_millis(6)), Some(CHANGES_PAUSE_MAX)]);
    }

    #[test]
    fn pause_grows_with_the_woken_watchers_up_to_a_limit() {
        let pauses = [49, 1_000, 100_000].map(|watchers| steady(&mut Pacing::default(), 1, watchers));
        assert_eq!(pauses, [None, Some(Duration::from_millis(20)), Some(WATCHERS_PAUSE_MAX)]);
    }

    #[test]
    fn earlier_load_does_not_delay_a_later_change() {
        let mut pacing = Pacing::default();
        steady(&mut pacing, 100, 1);
        let later = Instant::default() + Duration::from_millis(1_200);
        assert_eq!(pacing.pause_after(later, Published { changes: 1, watchers_woken: 1 }), None);
    }
}
