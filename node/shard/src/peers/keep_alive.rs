//! How often a core sends keep-alives: empty bursts, which replace the heartbeats of all quiescent groups between two
//! cores.
//!
//! The more links a core keeps, the less often each sends, so that the core's total stays about the same. Failover
//! depends only on the links between a leader and its voters, which therefore send at least three times per election
//! timeout. The others may be slower. Their bursts announce the interval, and the receiver waits that much longer.

use std::time::Duration;

/// Each link that a core keeps lengthens the interval by this much.
const INTERVAL_PER_LINK: Duration = Duration::from_millis(50);

/// The fewest keep-alives between a leader and a voter in one election timeout.
const PER_ELECTION_TIMEOUT_MIN: u32 = 3;

/// Why a core keeps a link to another. Of several reasons, the greatest counts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Relation {
    /// The cores exchange reports, and must be connected before an election begins.
    Member,
    /// One of the cores leads a group in which the other votes.
    Leadership,
}

/// How often one link sends keep-alives.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Pace {
    pub(super) interval: Duration,
    /// The value of `RaftBurst.keep_alive_ms`.
    pub(super) announced_ms: u32,
}

/// The paces of one core's links.
pub(super) struct Paces {
    /// For a node that does not understand announcements, and expects keep-alives on every link.
    pub(super) heartbeat: Pace,
    leadership: Pace,
    member: Pace,
}

impl Paces {
    /// `relations` has one item for each kept link. `election_timeout` is the shortest of all nodes.
    pub(super) fn new(
        relations: impl Iterator<Item = Relation>,
        heartbeat_interval: Duration,
        election_timeout: Duration,
    ) -> Self {
        let (mut links, mut members) = (0_u32, 0_u32);
        for relation in relations {
            links += 1;
            members += u32::from(relation == Relation::Member);
        }
        let unannounced = |interval| Pace { interval, announced_ms: 0 };
        let longest = election_timeout / PER_ELECTION_TIMEOUT_MIN;
        let leadership = unannounced((INTERVAL_PER_LINK * links).min(longest).max(heartbeat_interval));
        let interval = INTERVAL_PER_LINK * members;
        let member = match interval > leadership.interval {
            true => Pace { interval, announced_ms: u32::try_from(interval.as_millis()).unwrap_or(u32::MAX) },
            false => leadership,
        };
        Self { heartbeat: unannounced(heartbeat_interval), leadership, member }
    }

    pub(super) fn of(&self, relation: Relation) -> Pace {
        match relation {
            Relation::Member => self.member,
            Relation::Leadership => self.leadership,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::iter::repeat_n;

    use super::*;

    /// The interval and its announcement, in milliseconds, for each kind of link.
    fn paces(leaderships: usize, members: usize, heartbeat_ms: u64, election_ms: u64) -> [(u128, u32); 2] {
        let relations =
            repeat_n(Relation::Leadership, leaderships).chain(repeat_n(Relation::Member, members));
        let paces =
            Paces::new(relations, Duration::from_millis(heartbeat_ms), Duration::from_millis(election_ms));
        let of = |relation| (paces.of(relation).interval.as_millis(), paces.of(relation).announced_ms);
        [of(Relation::Leadership), of(Relation::Member)]
    }

    #[test]
    fn core_with_few_links_sends_at_the_heartbeat_interval() {
        assert_eq!(paces(1, 1, 100, 750), [(100, 0); 2]);
        assert_eq!(paces(4, 2, 375, 750), [(375, 0); 2]);
    }

    #[test]
    fn leader_and_voter_exchange_three_keep_alives_per_election_timeout_at_any_size() {
        assert_eq!(paces(4, 2, 100, 750), [(250, 0); 2]);
        assert_eq!(paces(400, 200, 100, 750)[0], (250, 0));
        assert_eq!(paces(4, 2, 50, 300)[0], (100, 0));
    }

    #[test]
    fn other_links_together_send_twenty_keep_alives_per_second_at_any_size() {
        assert_eq!(paces(4, 45, 100, 750)[1], (2_250, 2_250));
        assert_eq!(paces(4, 200, 100, 750)[1], (10_000, 10_000));
    }
}
