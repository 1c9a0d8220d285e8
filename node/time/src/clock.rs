//! The source of log time, which leaders write into entries. It stays close to most nodes' clocks, never goes back, and
//! is not moved by one wrong clock.
//!
//! Keys and sessions expire by log time, so a jump of an hour would expire many of them at once. Log time never falls,
//! so it would also stay ahead for a long time. No single wall clock is therefore trusted. Nodes send their time with
//! every burst of Raft messages, and each node derives the *bounds* of the true time from the clocks that it knows,
//! including its own, on the assumption that a minority of them is wrong (Marzullo and Owicki 1983).
//!
//! - With enough clocks, both bounds are the median, and the node uses it.
//! - With fewer, it follows its monotonic clock. It runs slightly faster or slower only while it is out of bounds.
//! - After its start, it has no time to continue from, so it uses the lower bound until both agree; see [`Trust`].

use std::time::Duration;

use krita_runtime::Instant;

/// The most clocks that are assumed to be wrong at once, however large the cluster is.
const WRONG_CLOCKS_MAX: usize = 2;

/// Clocks agree if they differ by at most this many milliseconds.
pub const AGREEMENT_MS: u64 = 2_000;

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
    trust: Trust,
}

/// How far other nodes have confirmed a core's time since it started.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Trust {
    /// The core has not compared clocks yet. It does so before it serves.
    Starting,
    /// No other member has been reached. The time may be ahead, so it must not enter a log.
    Alone,
    /// The known clocks disagree, and too few are known to tell which is wrong. The time is not ahead, but it may be
    /// behind, and jump forward later. That would shorten a TTL that was set now.
    Disputed,
    /// The time has been within the bounds of agreeing clocks. This state is final.
    Confirmed,
}

/// The input of an adjustment.
#[derive(Clone, Copy, Debug)]
pub struct Readings<'a> {
    /// This node's wall clock.
    pub wall_ms: u64,
    /// Each reachable peer's offset from it.
    pub ahead_ms: &'a [i64],
    /// The number of members, including this node.
    pub members: usize,
    /// The latest time in this core's logs. It matters only until the time is confirmed.
    pub logged_ms: u64,
}

impl Readings<'_> {
    /// The bounds of the true time, and whether they are the median.
    fn bounds_ms(self) -> (u64, u64, bool) {
        let offsets = self.ahead_ms.iter().chain(&[0]);
        let mut clocks: Vec<u64> = offsets.map(|ahead| self.wall_ms.saturating_add_signed(*ahead)).collect();
        clocks.sort_unstable();
        let last = clocks.len() - 1;
        let wrong = (self.members.saturating_sub(1) / 2).clamp(1, WRONG_CLOCKS_MAX);
        match last >= 2 * wrong {
            // Of two medians, use the earlier: log time can catch up later, but it cannot go back.
            true => (clocks[last / 2], clocks[last / 2], true),
            // Among any `wrong + 1` clocks, one is right.
            false => (clocks[last.saturating_sub(wrong)], clocks[wrong.min(last)], false),
        }
    }
}

impl Clock {
    /// Starts at the wall clock's time.
    pub fn new(now: Instant, wall_ms: u64) -> Self {
        Self { set_ms: wall_ms, at: now, trust: Trust::Starting }
    }

    /// The time now, in milliseconds since 1970.
    pub fn now_ms(self, now: Instant) -> u64 {
        self.set_ms.saturating_add(milliseconds(now.since(self.at)))
    }

    /// How far other nodes have confirmed the time.
    pub fn trust(self) -> Trust {
        self.trust
    }

    /// The time up to which a reading of this clock may advance a log. At 0, the log continues from its own time.
    #[inline]
    pub fn for_log_ms(self, reading_ms: u64) -> u64 {
        if self.trust == Trust::Alone { 0 } else { reading_ms }
    }

    /// Whether log time may be behind, and jump forward when more clocks become known.
    #[inline]
    pub fn may_be_behind(self) -> bool {
        matches!(self.trust, Trust::Alone | Trust::Disputed)
    }

    /// Whether the next adjustment is due.
    pub fn is_due(self, now: Instant) -> bool {
        now.since(self.at) >= SET_INTERVAL
    }

    /// Adjusts the clock.
    #[must_use]
    pub fn set(self, now: Instant, readings: Readings<'_>) -> Self {
        let (low_ms, high_ms, is_median) = readings.bounds_ms();
        let steady_ms = self.now_ms(now);
        let (clocks, is_confirmed) = (readings.ahead_ms.len() + 1, self.trust == Trust::Confirmed);
        // The log has only times that were not ahead, so a clock that is far behind it is wrong.
        let is_behind_log = |time_ms: u64| time_ms.saturating_add(STEP_MS) < readings.logged_ms;
        let (set_ms, trust) = if is_median {
            (low_ms, Trust::Confirmed)
        } else if clocks == 1 && readings.members > 1 {
            (steady_ms, if is_confirmed { Trust::Confirmed } else { Trust::Alone })
        } else if is_confirmed {
            // Either bound may be wrong. Following the lower one is unsafe too: time would jump forward when another
            // clock becomes reachable again.
            let slew_max = (steady_ms - self.set_ms) as i64 / SLEW_DIVISOR;
            let error = steady_ms.clamp(low_ms, high_ms).wrapping_sub(steady_ms) as i64;
            (steady_ms.saturating_add_signed(error.clamp(-slew_max, slew_max)), Trust::Confirmed)
        } else if clocks == 2 && is_behind_log(low_ms) && !is_behind_log(high_ms) {
            (high_ms, Trust::Confirmed)
        } else if high_ms - low_ms <= AGREEMENT_MS || clocks >= readings.members {
            // A cluster of two has no third clock that could make the time jump.
            (low_ms, Trust::Confirmed)
        } else {
            (low_ms, Trust::Disputed)
        };
        Self { set_ms, at: now, trust }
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

    /// The true time at the instant 0.
    const START_MS: i64 = 100 * HOUR;

    /// A node among `members`, whose log ends `idle_ms` before its start.
    struct Node {
        clock: Clock,
        members: usize,
        idle_ms: i64,
    }

    impl Node {
        fn start(members: usize, error_ms: i64, idle_ms: i64) -> Self {
            Self { clock: Clock::new(at(0), (START_MS + error_ms) as u64), members, idle_ms }
        }

        /// Compares clocks with these errors, the node's own first. Returns the error of the result, and its trust.
        fn compare(&mut self, now_ms: u64, errors_ms: &[i64]) -> (i64, Trust) {
            let true_ms = START_MS + now_ms as i64;
            let ahead_ms: Vec<i64> = errors_ms[1..].iter().map(|error| error - errors_ms[0]).collect();
            let readings = Readings {
                wall_ms: (true_ms + errors_ms[0]) as u64,
                ahead_ms: &ahead_ms,
                members: self.members,
                logged_ms: (START_MS - self.idle_ms) as u64,
            };
            self.clock = self.clock.set(at(now_ms), readings);
            (self.clock.now_ms(at(now_ms)) as i64 - true_ms, self.clock.trust())
        }
    }

    #[test]
    fn one_wrong_clock_of_three_is_ignored() {
        for errors in [[0, HOUR, 0], [0, -HOUR, 0], [HOUR, 0, 0], [-HOUR, 0, 0]] {
            assert_eq!(Node::start(3, errors[0], 0).compare(1_000, &errors), (0, Trust::Confirmed));
        }
    }

    #[test]
    fn fast_clock_never_enters_the_log_however_late_the_peers_start() {
        let mut node = Node::start(3, HOUR, 0);
        assert_eq!(node.compare(60_000, &[HOUR]).1, Trust::Alone);
        assert_eq!(node.clock.for_log_ms(7), 0);
        assert_eq!(node.compare(61_000, &[HOUR, 0]), (0, Trust::Disputed));
        assert_eq!(node.compare(62_000, &[HOUR, 0, 0]), (0, Trust::Confirmed));
    }

    #[test]
    fn slow_clock_is_disputed_unless_the_log_refutes_it() {
        for errors in [[0, -HOUR], [-HOUR, 0]] {
            assert_eq!(Node::start(3, errors[0], 0).compare(1_000, &errors), (0, Trust::Confirmed));
            assert_eq!(Node::start(3, errors[0], 2 * HOUR).compare(1_000, &errors), (-HOUR, Trust::Disputed));
        }
    }

    #[test]
    fn two_wrong_clocks_of_five_do_not_outvote_a_right_one() {
        let mut node = Node::start(5, 0, 0);
        assert_eq!(node.compare(1_000, &[0, HOUR, HOUR]), (0, Trust::Disputed));
        assert_eq!(node.compare(2_000, &[0, HOUR, HOUR, 0, 0]), (0, Trust::Confirmed));
        assert_eq!(node.compare(9_000, &[0, HOUR, HOUR]), (0, Trust::Confirmed));
    }

    #[test]
    fn confirmed_time_moves_only_if_two_clocks_jump() {
        let jumps: [(&[i64], i64); 6] = [
            (&[HOUR], 0),
            (&[HOUR, 0], 0),
            (&[-HOUR, 0], 0),
            (&[0, HOUR], 0),
            (&[0, -HOUR], 0),
            (&[HOUR, HOUR], 2_000),
        ];
        for (errors, moved) in jumps {
            let mut node = Node::start(3, 0, 0);
            node.compare(0, &[0, 0]);
            assert_eq!(node.compare(20_000, errors), (moved, Trust::Confirmed), "{errors:?}");
        }
    }

    #[test]
    fn single_node_follows_a_clock_jump_slowly() {
        let mut node = Node::start(1, 0, 0);
        let steps = [(1_000, 0), (2_000, HOUR), (3_000, 0), (4_000, -HOUR)];
        assert_eq!(steps.map(|(now_ms, error)| node.compare(now_ms, &[error]).0), [0, 100, 0, -100]);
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
