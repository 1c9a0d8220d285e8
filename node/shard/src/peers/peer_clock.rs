//! One core's estimate of a peer's wall clock, from the readings in the peer's bursts.
//!
//! A burst that waited in a partition or a paused process makes the clock seem behind by its delay. Log time would
//! follow several such readings and then jump forward, which shortens every TTL that was set in between. A burst can be
//! late but never early, so the estimate follows a later clock at once, and an earlier one only if that persists.

use std::time::Duration;

use krita_node_time::clock::milliseconds;
use krita_runtime::Instant;

/// A reading that is at most this far behind the estimate replaces it at once.
const JITTER_MS: i64 = 10;

/// The peer's clock counts as set back when all readings have been behind for this long.
const SET_BACK_AFTER: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Default)]
pub(super) struct PeerClock {
    /// See [`Self::base_ms`]. An offset between wall clocks would become wrong when this node's clock steps.
    base_ms: Option<u64>,
    /// When the first of an unbroken series of readings behind the estimate arrived.
    behind_since: Option<Instant>,
}

impl PeerClock {
    /// The peer's wall clock minus this node's monotonic clock, wrapping; `None` if the peer sends no time.
    pub(super) fn base_ms(self) -> Option<u64> {
        self.base_ms
    }

    /// Returns the estimate after a reading that arrives at `now`. A reading of 0 means that the burst has no time.
    #[inline]
    pub(super) fn with_reading(self, wall_ms: u64, now: Instant) -> Self {
        let base_ms = (wall_ms != 0).then(|| wall_ms.wrapping_sub(milliseconds(now.since_origin())));
        let is_behind =
            base_ms.zip(self.base_ms).is_some_and(|(new, known)| known.wrapping_sub(new) as i64 > JITTER_MS);
        let since = self.behind_since.unwrap_or(now);
        match is_behind && now < since + SET_BACK_AFTER {
            true => Self { behind_since: Some(since), ..self },
            false => Self { base_ms, behind_since: None },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The estimate after each `(arrival, reading)`, both in milliseconds.
    fn estimates<const N: usize>(readings: [(u64, u64); N]) -> [u64; N] {
        let mut clock = PeerClock::default();
        readings.map(|(arrival_ms, wall_ms)| {
            clock = clock.with_reading(wall_ms, Instant::default() + Duration::from_millis(arrival_ms));
            clock.base_ms().unwrap()
        })
    }

    #[test]
    fn bursts_delayed_by_partitions_do_not_move_the_estimate() {
        let readings = [(0, 9_000), (3_000, 9_050), (3_001, 11_000), (3_002, 12_002), (7_000, 12_050)];
        assert_eq!(estimates(readings), [9_000; 5]);
    }

    #[test]
    fn step_forward_is_followed_at_once_and_step_back_after_a_second() {
        let readings = [(0, 9_000), (100, 20_100), (200, 5_200), (1_199, 6_199), (1_200, 6_200)];
        assert_eq!(estimates(readings), [9_000, 20_000, 20_000, 20_000, 5_000]);
    }
}
