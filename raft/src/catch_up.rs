//! Measures a member's replication lag in rounds, so that the leader can decide when to promote a learner.
//!
//! A voter that lacks much of the log reduces availability: it enlarges the quorum but cannot acknowledge new entries.
//! So a learner first catches up in rounds (Ongaro's thesis, section 4.2.1). Each round replicates the entries that the
//! log had when the round began. Rounds get shorter if the member is faster than the log grows. Once a round takes at
//! most an election timeout, the promotion can stall the group no longer than an election would.
//!
//! Unlike in the thesis, the number of rounds is unlimited, because no request waits for them: the leader rejects the
//! promotion until the learner has caught up, and the caller decides when to stop retrying.

use std::time::Duration;

use crate::types::{Index, Time};

#[derive(Clone, Debug)]
pub(crate) struct CatchUp {
    rounds: u64,
    /// The current round's target index and start time.
    round: Option<(Index, Time)>,
    /// How long the last complete round took.
    took: Option<Duration>,
}

impl CatchUp {
    /// Starts the first round, whose target is the index `last`.
    pub(crate) fn new(last: Index, now: Time) -> Self {
        CatchUp { rounds: 0, round: Some((last, now)), took: None }
    }

    /// Records that the member's log matches the leader's up to `matched`, and that the leader's log ends at `last`.
    pub(crate) fn observe(&mut self, matched: Index, last: Index, now: Time) {
        if let Some((target, started)) = self.round
            && matched >= target
        {
            self.rounds += 1;
            self.took = Some(now.since(started));
            self.round = None;
        }
        if self.round.is_none() && matched < last {
            self.round = Some((last, now));
        } else if self.round.is_none() {
            // The next round would be empty, and so take no time.
            self.took = Some(Duration::ZERO);
        }
    }

    /// Discards the earlier measurements, which are no longer valid.
    pub(crate) fn start_over(&mut self, last: Index, now: Time) {
        *self = CatchUp { rounds: self.rounds, ..CatchUp::new(last, now) };
    }

    /// Whether the last complete round took at most `limit`, and the current round has not exceeded it.
    pub(crate) fn is_close(&self, now: Time, limit: Duration) -> bool {
        self.took.is_some_and(|took| took <= limit)
            && self.round.is_none_or(|(_, started)| now.since(started) <= limit)
    }

    pub(crate) fn rounds(&self) -> u64 {
        self.rounds
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Duration = Duration::from_nanos(10);

    #[test]
    fn member_counts_as_caught_up_after_a_short_replication_round() {
        let mut rounds = CatchUp::new(Index(100), Time(0));
        rounds.observe(Index(60), Index(120), Time(20));
        assert!(!rounds.is_close(Time(20), LIMIT));
        rounds.observe(Index(100), Index(130), Time(30));
        assert!(!rounds.is_close(Time(30), LIMIT), "the first round took 30");
        rounds.observe(Index(130), Index(135), Time(38));
        assert!(rounds.is_close(Time(38), LIMIT) && rounds.is_close(Time(48), LIMIT));
        assert!(!rounds.is_close(Time(49), LIMIT), "the third round takes too long");
        rounds.observe(Index(135), Index(136), Time(60));
        assert!(!rounds.is_close(Time(60), LIMIT), "the third round took 22");
        rounds.observe(Index(136), Index(136), Time(91));
        assert!(rounds.is_close(Time(500), LIMIT), "it lacks nothing");
        assert_eq!(rounds.rounds(), 4);
    }
}
