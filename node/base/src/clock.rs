//! The time that is written into the log: close to most nodes' clocks, never going back, and not moved by one wrong
//! clock.
//!
//! Sessions expire by it, so a jump of an hour would let them all expire at once; and since log time never falls, it
//! would stand still for an hour after. Hence nobody's wall clock is taken as it is. Nodes tell each other the time
//! with every burst. Where three or more are heard, the median is the time: one of them may say what it likes. Where
//! there are fewer, this node's time runs on steadily, and runs a little faster or slower only while all clocks that it
//! has are ahead of it, or all behind. A node that has just started hears one clock after the other: of the first
//! two the earlier one counts.

use std::time::Duration;

use krita_runtime::Instant;

/// So many clocks decide by their median.
const ENOUGH: usize = 3;

/// For so long after its start a node has nothing but its own clock to go by, and believes another one as well.
const STARTS_WITHIN: Duration = Duration::from_secs(10);

/// How often clocks are compared.
const SET_INTERVAL: Duration = Duration::from_millis(100);

/// A clock that nobody else can judge moves time by this part of what has passed.
const FOLLOWS_BY: i64 = 10;

/// A shard whose log time is ahead runs at half speed until the others have caught up.
const AHEAD_SLOWER: u32 = 2;

/// The time as this core would write it into a log: what was true when it was last set, and what has passed since.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    set_ms: u64,
    at: Instant,
    /// By how many clocks it was set at most.
    clocks_max: usize,
    began: Instant,
}

impl Clock {
    /// Begins with what the wall clock says.
    pub fn new(now: Instant, wall_ms: u64) -> Self {
        Self { set_ms: wall_ms, at: now, clocks_max: 1, began: now }
    }

    /// The time now, in milliseconds since 1970.
    pub fn tell(self, now: Instant) -> u64 {
        self.set_ms.saturating_add(milliseconds(now.since(self.at)))
    }

    /// Whether the node has started a moment ago.
    pub fn is_starting(self, now: Instant) -> bool {
        now.since(self.began) < STARTS_WITHIN
    }

    /// Whether it is time to set it again.
    pub fn is_due(self, now: Instant) -> bool {
        now.since(self.at) >= SET_INTERVAL
    }

    /// Sets it by this node's wall clock, and by how much those of the other nodes that are heard are ahead of that.
    /// `log_ms`: what the log says, while that matters (see [`Self::is_starting`]).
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
        let steady = self.tell(now);
        let told_ms = wall_ms.saturating_add_signed(median_ms);
        // The log has the time of most nodes: a clock that is behind it is the wrong one.
        let is_first_look =
            clocks > self.clocks_max && self.is_starting(now) && told_ms.saturating_add(STEP_MS) >= log_ms;
        let set_ms = match clocks >= ENOUGH || is_first_look {
            true => told_ms,
            false => {
                let most = (steady - self.set_ms) as i64 / FOLLOWS_BY;
                // Either of two clocks may be wrong. Following a slow one is unsafe too: time would jump forward
                // when a third clock is back.
                let target_ms = steady.clamp(told_ms, wall_ms.saturating_add_signed(latest_ahead_ms));
                let error = target_ms.wrapping_sub(steady) as i64;
                steady.saturating_add_signed(error.clamp(-most, most))
            }
        };
        Self { set_ms, at: now, clocks_max: self.clocks_max.max(clocks), began: self.began }
    }
}

/// Log time that runs further ahead of what has passed than by this has made a step.
pub const STEP_MS: u64 = 10_000;

/// The log time of one shard, as its leader carries it on.
#[derive(Clone, Copy, Debug, Default)]
pub struct LogTime {
    /// The highest in the log.
    last_ms: u64,
    /// Since when this has been so.
    since: Instant,
    /// Since when this replica has led and log time has made no step; `None`: it has never led.
    even_since: Option<Instant>,
    /// The least by which log time was ahead of this core's since then, in milliseconds.
    ahead_min_ms: u64,
}

impl LogTime {
    /// The next command's: what the node's clock says, or, where the log is ahead of it, what has passed since.
    pub fn next(&mut self, now: Instant, applied_ms: u64, clock_ms: u64) -> u64 {
        self.observe(now, applied_ms);
        let passed = milliseconds(now.since(self.since) / AHEAD_SLOWER);
        clock_ms.max(self.last_ms.saturating_add(passed))
    }

    /// Records the applied log time, from which time runs on if it is ahead of the clock.
    pub fn observe(&mut self, now: Instant, applied_ms: u64) {
        if applied_ms > self.last_ms {
            (self.last_ms, self.since) = (applied_ms, now);
        }
    }

    /// That time is in the log.
    pub fn proposed(&mut self, now: Instant, log_time_ms: u64) {
        if log_time_ms > self.last_ms {
            (self.last_ms, self.since) = (log_time_ms, now);
        }
        let ahead_ms = log_time_ms.saturating_sub(now.as_nanoseconds() / 1_000_000);
        if let Some(since) = &mut self.even_since
            && ahead_ms > self.ahead_min_ms.saturating_add(STEP_MS)
        {
            (*since, self.ahead_min_ms) = (now, ahead_ms);
        }
        self.ahead_min_ms = self.ahead_min_ms.min(ahead_ms);
    }

    /// This replica leads from here on: whatever comes into the log has its time.
    pub fn leads(&mut self, now: Instant) {
        (self.even_since, self.ahead_min_ms) = (Some(now), u64::MAX);
    }

    /// Whether whatever has come into the log since then has this replica's time, which ran ahead of what has passed
    /// by [`STEP_MS`] at most.
    pub fn is_even_since(&self, then: Instant) -> bool {
        self.even_since.is_some_and(|since| since <= then)
    }
}

/// By how much the median of all clocks is ahead of this node's, and how many clocks that is of. Of an even number the
/// earlier one counts: time that was not told yet is told later.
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
    fn one_wrong_clock_of_three_says_nothing() {
        for others in [[HOUR, 3], [-HOUR, 3], [3, 5]] {
            let clock = Clock::new(at(0), 1_000_000).set(at(1_000), 1_001_000, 0, others);
            let told = clock.tell(at(2_000));
            assert!(told.abs_diff(1_002_000) <= 5, "{told} beside {others:?}");
        }
        // This node's own is the wrong one, from its start.
        let clock = Clock::new(at(0), 9_000_000).set(at(1_000), 9_001_000, 0, [-8_000_000, -8_000_002]);
        assert_eq!(clock.tell(at(1_000)), 1_001_000);
    }

    #[test]
    fn of_the_first_two_clocks_the_earlier_one_counts() {
        let hour = HOUR as u64;
        let clock = Clock::new(at(0), hour).set(at(1_000), hour + 1_000, 0, [-HOUR]);
        assert_eq!(clock.tell(at(1_000)), 1_000);
        let clock = clock.set(at(2_000), hour + 2_000, 0, [-HOUR]);
        assert_eq!(clock.tell(at(2_000)), 2_000, "from then on it runs steadily");
        let clock =
            clock.set(at(3_000), hour + 3_000, 0, []).set(at(4_000), hour + 4_000, 0, [-HOUR, -HOUR + 5]);
        assert_eq!(clock.tell(at(4_000)), 4_005);
        // The log says that the other clock is late.
        let clock = Clock::new(at(0), hour).set(at(1_000), hour + 1_000, hour, [-HOUR]);
        assert_eq!(clock.tell(at(1_000)), hour + 1_000);
    }

    #[test]
    fn two_clocks_move_time_only_if_they_agree() {
        let start_ms = 10 * HOUR;
        for (own, peer, moved) in
            [(HOUR, 0, 0), (-HOUR, 0, 0), (0, HOUR, 0), (0, -HOUR, 0), (HOUR, HOUR, 2_000)]
        {
            let wall_ms = (start_ms + 20_000 + own) as u64;
            let clock = Clock::new(at(0), start_ms as u64).set(at(20_000), wall_ms, 0, [peer - own]);
            assert_eq!(clock.tell(at(20_000)) as i64, start_ms + 20_000 + moved, "errors {own} and {peer}");
        }
    }

    #[test]
    fn alone_a_step_is_followed_slowly() {
        let clock = Clock::new(at(0), 1_000_000).set(at(1_000), 1_001_000, 0, []);
        assert_eq!(clock.tell(at(2_000)), 1_002_000);
        let clock = clock.set(at(2_000), 1_002_000 + HOUR as u64, 0, []);
        assert_eq!(clock.tell(at(2_000)), 1_002_100);
        let clock = clock.set(at(3_000), 1_003_000, 0, [0]);
        assert_eq!(clock.tell(at(3_000)), 1_003_000, "it is right again");
        assert_eq!(clock.set(at(4_000), 0, 0, []).tell(at(4_000)), 1_003_900);
    }

    #[test]
    fn log_time_goes_on_where_it_is_ahead() {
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
    fn a_step_of_log_time_is_noticed_and_a_long_pause_is_none() {
        let mut time = LogTime::default();
        time.proposed(at(500), 1_000_500);
        assert!(!time.is_even_since(at(600)), "it does not lead");
        time.leads(at(1_000));
        time.proposed(at(2_000), 1_002_000);
        time.proposed(at(HOUR as u64), 1_000_000 + HOUR as u64);
        assert!(time.is_even_since(at(1_000)) && !time.is_even_since(at(999)));
        // It falls behind, and a little later catches up.
        let behind = HOUR as u64 + 60_000;
        time.proposed(at(behind), 1_000_000 + behind - 2 * STEP_MS);
        assert!(time.is_even_since(at(1_000)));
        time.proposed(at(behind + 5), 1_000_000 + behind);
        assert!(!time.is_even_since(at(behind)) && time.is_even_since(at(behind + 5)));
    }
}
