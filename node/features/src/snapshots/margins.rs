//! Chooses the version and the time limit of a cut from the results of its probe. Plain data.
//!
//! Both are estimates of what happens during the next round. If one is too low, the attempt fails, and the next one has
//! wider margins. Safety depends on neither.

use std::time::Duration;

use krita_node_machine::versions::version_at;
use krita_node_time::clock::milliseconds;

/// Bounds on how long a shard holds its entries if the coordinator falls silent, or waits for a shard that has.
const HOLD_MIN: Duration = Duration::from_millis(50);
const HOLD_MAX: Duration = Duration::from_secs(2);

/// How far a cut is ahead of log time, at least and at most. Later writes get versions that are this far ahead.
const LEAD_MIN: Duration = Duration::from_millis(2);
const LEAD_MAX: Duration = Duration::from_secs(4);

/// During continuous backup, how far a cut is ahead of log time at most, and of a version that is already further
/// ahead. A restore converts a time to a version, and must not miss a write that was acknowledged a second earlier.
const ARCHIVED_LEAD_MAX: Duration = Duration::from_millis(800);
const ARCHIVED_ENTRIES_MAX: u64 = 20_000;

/// The entries that a shard may append between its probe and its position, however short the probe was.
const ENTRIES_MIN: u64 = 16;

const FACTOR_MAX: u32 = 64;

/// What a probe has found.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Clocks {
    /// The highest version of any shard.
    pub(super) version: u64,
    /// The highest log time of any shard.
    pub(super) log_time_ms: u64,
    /// How long the probe took.
    pub(super) round: Duration,
}

/// The margins of one request's attempts.
#[derive(Clone, Copy, Debug)]
pub(super) struct Margins {
    factor: u32,
    lead_max: Duration,
    entries_max: u64,
}

impl Margins {
    pub(super) fn new() -> Self {
        Self { factor: 1, lead_max: LEAD_MAX, entries_max: version_at(milliseconds(LEAD_MAX)) }
    }

    /// The margins while continuous backup is enabled.
    pub(super) fn archived() -> Self {
        Self { lead_max: ARCHIVED_LEAD_MAX, entries_max: ARCHIVED_ENTRIES_MAX, ..Self::new() }
    }

    pub(super) fn widen(&mut self) {
        self.factor = FACTOR_MAX.min(2 * self.factor);
    }

    /// A version that no shard should reach before its position.
    ///
    /// A version clock follows log time. If it is ahead of that, for example after the previous cut, it grows by one
    /// with each entry, and by up to 32 with a decision in escrow. The margin for this case is one version per
    /// microsecond of the probe, which is the rate of log time. Consecutive snapshots therefore do not drive the
    /// versions further and further ahead.
    pub(super) fn version(self, clocks: Clocks) -> u64 {
        let lead = self.lead_max.min(self.factor * (2 * clocks.round + LEAD_MIN));
        let entries = u64::from(self.factor) * (clocks.round.as_micros() as u64 + ENTRIES_MIN);
        let by_time = version_at(clocks.log_time_ms.saturating_add(milliseconds(lead)));
        by_time.max(clocks.version.saturating_add(entries.min(self.entries_max)))
    }

    /// The longest that a shard holds its entries.
    pub(super) fn hold(self, clocks: Clocks) -> Duration {
        HOLD_MAX.min(self.factor * HOLD_MIN.max(4 * clocks.round))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROUND: Duration = Duration::from_millis(1);

    #[test]
    fn cut_is_ahead_of_both_log_time_and_the_highest_version() {
        let cut = |version| Margins::new().version(Clocks { version, log_time_ms: 100, round: ROUND });
        assert_eq!([cut(7), cut(900_000)], [104_000, 901_016]);
    }

    #[test]
    fn consecutive_cuts_stay_close_to_log_time() {
        let mut version = 0;
        // A snapshot takes three rounds.
        for log_time_ms in (0..30_000).step_by(3) {
            version = Margins::new().version(Clocks { version, log_time_ms, round: ROUND });
            assert!(version <= version_at(log_time_ms + 4), "{version} at {log_time_ms} ms");
        }
    }

    #[test]
    fn retried_cuts_stay_within_a_second_of_log_time_during_continuous_backup() {
        let (mut margins, mut version) = (Margins::archived(), 0);
        for log_time_ms in (0..10_000).step_by(100) {
            version = margins.version(Clocks { version, log_time_ms, round: 100 * ROUND });
            assert!(version <= version_at(log_time_ms + 800), "{version} at {log_time_ms} ms");
            margins.widen();
        }
    }

    #[test]
    fn margins_widen_up_to_their_limits() {
        let (mut margins, clocks) = (Margins::new(), Clocks { round: 100 * ROUND, ..Clocks::default() });
        margins.widen();
        assert_eq!((margins.version(clocks), margins.hold(clocks)), (404_000, 800 * ROUND));
        (0..100).for_each(|_| margins.widen());
        assert_eq!((margins.version(clocks), margins.hold(clocks)), (4_000_000, HOLD_MAX));
    }
}
