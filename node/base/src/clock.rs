//! The source of log time, which leaders write into entries. It stays close to most nodes' clocks, never goes back, and
//! is not moved by one wrong clock.
//!
//! Sessions expire by log time, so a jump of an hour would expire all of them at once. Log time never falls, so it
//! would also stay ahead for a long time. No single wall clock is therefore trusted. Nodes send their time with every
//! burst of Raft messages, and each node combines the clocks that it knows, including its own:
//!
//! - With three or more clocks, it uses the median, so one of them may be arbitrarily wrong.
//! - With fewer, it follows its monotonic clock. It runs slightly faster or slower only while all known clocks are
//!   ahead of it, or all are behind.
//! - Just after its start, it uses the earlier of its first two clocks.

use std::time::Duration;

use krita_runtime::Instant;

/// With at least this many clocks, the median is used.
const MEDIAN_CLOCKS_MIN: usize = 3;

/// For this long after a node starts, it trusts its own clock no more than the clock of the first peer that it reaches.
const STARTUP_PERIOD: Duration = Duration::from_secs(10);

/// How often clocks are compared.
const SET_INTERVAL: Duration = Duration::from_millis(100);

/// With too few clocks for a median, an adjustment corrects the time by at most the elapsed time divided by this
/// number.
const SLEW_DIVISOR: i64 = 10;

/// While a shard's log time is ahead of the clock, the log time advances at half speed.
const AHEAD_DIVISOR: u32 = 2;

/// One core's estimate of the cluster's time: the value at the last adjustment, plus the monotonic time since.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    set_ms: u64,
    at: Instant,
    /// The highest number of clocks that an adjustment has used so far.
    clocks_max: usize,
    began: Instant,
}

impl Clock {
    /// Starts at the wall clock's time.
    pub fn new(now: Instant, wall_ms: u64) -> Self {
        Self { set_ms: wall_ms, at: now, clocks_max: 1, began: now }
    }

    /// The time now, in milliseconds since 1970.
    pub fn now_ms(self, now: Instant) -> u64 {
        self.set_ms.saturating_add(milliseconds(now.since(self.at)))
    }

    /// Whether the node started less than ten seconds ago.
    pub fn is_starting(self, now: Instant) -> bool {
        now.since(self.began) < STARTUP_PERIOD
    }

    /// Whether the next adjustment is due.
    pub fn is_due(self, now: Instant) -> bool {
        now.since(self.at) >= SET_INTERVAL
    }

    /// Adjusts the clock. `wall_ms` is this node's wall clock, and `ahead_ms` has each reachable peer's offset from it.
    /// `log_ms` is the log time, which matters only at startup (see [`Self::is_starting`]).
    #[must_use]
    pub fn set(
        self,
        now: Instant,
        wall_ms: u64,
        log_ms: u64,
        ahead_ms: impl IntoIterator<Item = i64>,
    ) -> Self {
        let mut latest_ahead_ms = 0;
        let (median_ms, clocks) = median_ahead_ms(
            ahead_ms.into_iter().inspect(|ahead| latest_ahead_ms = latest_ahead_ms.max(*ahead)),
        );
        let steady = self.now_ms(now);
        let median_time_ms = wall_ms.saturating_add_signed(median_ms);
        // The log reflects the time of most nodes, so a clock that is far behind it is wrong.
        let is_first_peer = clocks > self.clocks_max
            && self.is_starting(now)
            && median_time_ms.saturating_add(STEP_MS) >= log_ms;
        let set_ms = match clocks >= MEDIAN_CLOCKS_MIN || is_first_peer {
            true => median_time_ms,
            false => {
                let slew_max = (steady - self.set_ms) as i64 / SLEW_DIVISOR;
                // Either of the two clocks may be wrong. Following the slower one is unsafe too: time would jump
                // forward when a third clock becomes reachable again.
                let target_ms = steady.clamp(median_time_ms, wall_ms.saturating_add_signed(latest_ahead_ms));
                let error = target_ms.wrapping_sub(steady) as i64;
                steady.saturating_add_signed(error.clamp(-slew_max, slew_max))
            }
        };
        Self { set_ms, at: now, clocks_max: self.clocks_max.max(clocks), began: self.began }
    }
}

/// Log time counts as having jumped if it advances this many milliseconds more than the monotonic clock.
pub const STEP_MS: u64 = 10_000;

/// Chooses the log times of one shard's commands, on its leader.
#[derive(Clone, Copy, Debug, Default)]
pub struct LogTime {
    /// The highest log time that was proposed or applied.
    last_ms: u64,
    /// When `last_ms` last changed.
    since: Instant,
    /// The start of the period in which this replica has led without a jump in log time; `None` if it has never led.
    steady_since: Option<Instant>,
    /// The smallest offset of log time from the monotonic clock since `steady_since`, in milliseconds.
    ahead_min_ms: u64,
}

impl LogTime {
    /// The log time for the next command: the node's clock, or, if the log is ahead of that, the last log time plus
    /// half of the time that has passed since.
    pub fn next(&mut self, now: Instant, applied_ms: u64, clock_ms: u64) -> u64 {
        self.observe(now, applied_ms);
        let passed = milliseconds(now.since(self.since) / AHEAD_DIVISOR);
        clock_ms.max(self.last_ms.saturating_add(passed))
    }

    /// Records the applied log time. If it is ahead of the clock, later log times continue from it.
    pub fn observe(&mut self, now: Instant, applied_ms: u64) {
        if applied_ms > self.last_ms {
            (self.last_ms, self.since) = (applied_ms, now);
        }
    }

    /// Records that a command with this log time was proposed.
    pub fn proposed(&mut self, now: Instant, log_time_ms: u64) {
        if log_time_ms > self.last_ms {
            (self.last_ms, self.since) = (log_time_ms, now);
        }
        let ahead_ms = log_time_ms.saturating_sub(now.as_nanoseconds() / 1_000_000);
        if let Some(since) = &mut self.steady_since
            && ahead_ms > self.ahead_min_ms.saturating_add(STEP_MS)
        {
            (*since, self.ahead_min_ms) = (now, ahead_ms);
        }
        self.ahead_min_ms = self.ahead_min_ms.min(ahead_ms);
    }

    /// Records that this replica has become the leader, and so chooses all later log times.
    pub fn leads(&mut self, now: Instant) {
        (self.steady_since, self.ahead_min_ms) = (Some(now), u64::MAX);
    }

    /// Whether this replica has chosen all log times since `then`, and log time has advanced at most [`STEP_MS`] more
    /// than the monotonic clock.
    pub fn is_steady_since(&self, then: Instant) -> bool {
        self.steady_since.is_some_and(|since| since <= then)
    }
}

/// The offset of the median clock from this node's, and the number of clocks, including this node's. With an even
/// number, the earlier median is used: log time can catch up later, but it cannot go back.
pub fn median_ahead_ms(ahead_ms: impl IntoIterator<Item = i64>) -> (i64, usize) {
    let mut clocks: Vec<i64> = ahead_ms.into_iter().chain([0]).collect();
    clocks.sort_unstable();
    (clocks[(clocks.len() - 1) / 2], clocks.len())
}

/// A duration in milliseconds.
pub fn milliseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i64 = 3_600_000;

    fn at(milliseconds: u64) -> Instant {
        Instant::from_nanoseconds(milliseconds * 1_000_000)
    }

    #[test]
    fn one_wrong_clock_of_three_is_ignored() {
        for others in [[HOUR, 3], [-HOUR, 3], [3, 5]] {
            let clock = Clock::new(at(0), 1_000_000).set(at(1_000), 1_001_000, 0, others);
            let time_ms = clock.now_ms(at(2_000));
            assert!(time_ms.abs_diff(1_002_000) <= 5, "{time_ms} beside {others:?}");
        }
        // This node's own clock is wrong from the start.
        let clock = Clock::new(at(0), 9_000_000).set(at(1_000), 9_001_000, 0, [-8_000_000, -8_000_002]);
        assert_eq!(clock.now_ms(at(1_000)), 1_001_000);
    }

    #[test]
    fn earlier_of_two_clocks_is_used_at_startup() {
        let hour = HOUR as u64;
        let clock = Clock::new(at(0), hour).set(at(1_000), hour + 1_000, 0, [-HOUR]);
        assert_eq!(clock.now_ms(at(1_000)), 1_000);
        let clock = clock.set(at(2_000), hour + 2_000, 0, [-HOUR]);
        assert_eq!(clock.now_ms(at(2_000)), 2_000, "from then on it runs steadily");
        let clock =
            clock.set(at(3_000), hour + 3_000, 0, []).set(at(4_000), hour + 4_000, 0, [-HOUR, -HOUR + 5]);
        assert_eq!(clock.now_ms(at(4_000)), 4_005);
        // The log time shows that the other clock is behind.
        let clock = Clock::new(at(0), hour).set(at(1_000), hour + 1_000, hour, [-HOUR]);
        assert_eq!(clock.now_ms(at(1_000)), hour + 1_000);
    }

    #[test]
    fn time_follows_a_jump_of_two_clocks_only_if_both_jump() {
        let start_ms = 10 * HOUR;
        for (own, peer, moved) in
            [(HOUR, 0, 0), (-HOUR, 0, 0), (0, HOUR, 0), (0, -HOUR, 0), (HOUR, HOUR, 2_000)]
        {
            let wall_ms = (start_ms + 20_000 + own) as u64;
            let clock = Clock::new(at(0), start_ms as u64).set(at(20_000), wall_ms, 0, [peer - own]);
            assert_eq!(clock.now_ms(at(20_000)) as i64, start_ms + 20_000 + moved, "errors {own} and {peer}");
        }
    }

    #[test]
    fn single_node_follows_a_clock_jump_slowly() {
        let clock = Clock::new(at(0), 1_000_000).set(at(1_000), 1_001_000, 0, []);
        assert_eq!(clock.now_ms(at(2_000)), 1_002_000);
        let clock = clock.set(at(2_000), 1_002_000 + HOUR as u64, 0, []);
        assert_eq!(clock.now_ms(at(2_000)), 1_002_100);
        let clock = clock.set(at(3_000), 1_003_000, 0, [0]);
        assert_eq!(clock.now_ms(at(3_000)), 1_003_000, "it is right again");
        assert_eq!(clock.set(at(4_000), 0, 0, []).now_ms(at(4_000)), 1_003_900);
    }

    #[test]
    fn log_time_ahead_of_the_clock_runs_at_half_speed() {
        let mut time = LogTime::default();
        let ahead = HOUR as u64;
        assert_eq!(time.next(at(1_000), ahead, 1_000), ahead);
        let next = time.next(at(21_000), ahead, 21_000);
        assert_eq!(next, ahead + 10_000);
        time.proposed(at(21_000), next);
        assert_eq!(time.next(at(23_000), ahead, 23_000), ahead + 11_000);
        assert_eq!(time.next(at(23_000), ahead, 2 * ahead), 2 * ahead);
    }

    #[test]
    fn jump_detection_distinguishes_a_log_time_jump_from_an_idle_period() {
        let mut time = LogTime::default();
        time.proposed(at(500), 1_000_500);
        assert!(!time.is_steady_since(at(600)), "it does not lead");
        time.leads(at(1_000));
        time.proposed(at(2_000), 1_002_000);
        time.proposed(at(HOUR as u64), 1_000_000 + HOUR as u64);
        assert!(time.is_steady_since(at(1_000)) && !time.is_steady_since(at(999)));
        // Log time falls behind the monotonic clock, and catches up a little later.
        let behind = HOUR as u64 + 60_000;
        time.proposed(at(behind), 1_000_000 + behind - 2 * STEP_MS);
        assert!(time.is_steady_since(at(1_000)));
        time.proposed(at(behind + 5), 1_000_000 + behind);
        assert!(!time.is_steady_since(at(behind)) && time.is_steady_since(at(behind + 5)));
    }
}
