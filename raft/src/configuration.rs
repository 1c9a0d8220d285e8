//! The members of a group, and what a quorum of them is.
//!
//! A joint configuration has two sets of voters, and a quorum needs a majority of each: for votes, commits, confirmed
//! reads and leases alike (Ongaro and Ousterhout 2014, section 6). All quorum calculations use this file, so that none
//! can omit the second majority.

use std::collections::BTreeSet;

use crate::types::ReplicaId;

/// Maximum number of voters in one half of a configuration.
pub const VOTERS_MAX: usize = 31;
/// Maximum number of learners.
pub const LEARNERS_MAX: usize = 4096;

/// The members of a group.
///
/// Invariants: no member is in both `learners` and `voters`; `voters` is empty only if all sets are, which means that
/// the members are unknown. A joining replica starts that way, and learns the members from the entry that adds it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Configuration {
    /// The voters; in a joint configuration, the incoming half.
    pub voters: BTreeSet<ReplicaId>,
    /// The outgoing half of a joint configuration; empty otherwise.
    pub voters_outgoing: BTreeSet<ReplicaId>,
    /// Replicas that receive the log but neither vote nor count towards quorums. A learner that is also in the outgoing
    /// half votes until the joint phase ends, and is demoted then.
    pub learners: BTreeSet<ReplicaId>,
}

/// The state of an election.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum VoteResult {
    /// A quorum has granted its votes.
    Won,
    /// A quorum is no longer possible.
    Lost,
    /// Undecided.
    Pending,
}

impl Configuration {
    /// A non-joint configuration with these voters and learners.
    pub fn new(
        voters: impl IntoIterator<Item = ReplicaId>,
        learners: impl IntoIterator<Item = ReplicaId>,
    ) -> Self {
        Configuration {
            voters: voters.into_iter().collect(),
            voters_outgoing: BTreeSet::new(),
            learners: learners.into_iter().collect(),
        }
    }

    /// Whether `id` votes, in either half.
    pub fn is_voter(&self, id: ReplicaId) -> bool {
        self.voters.contains(&id) || self.voters_outgoing.contains(&id)
    }

    /// Whether two majorities are needed.
    pub fn is_joint(&self) -> bool {
        !self.voters_outgoing.is_empty()
    }

    /// Whether `id` is the one and only voter.
    pub fn is_sole_voter(&self, id: ReplicaId) -> bool {
        self.voters.len() <= 1 && self.all_voters().eq([id])
    }

    /// Returns the voters of both halves, sorted and without duplicates.
    pub fn all_voters(&self) -> impl Iterator<Item = ReplicaId> + '_ {
        self.voters.union(&self.voters_outgoing).copied()
    }

    /// Whether `id` is a voter, in either half, or a learner.
    pub fn is_member(&self, id: ReplicaId) -> bool {
        self.is_voter(id) || self.learners.contains(&id)
    }

    /// The configuration that follows when the joint phase ends: the incoming half.
    pub fn left(&self) -> Configuration {
        Configuration { voters_outgoing: BTreeSet::new(), ..self.clone() }
    }

    /// Whether the invariants hold and there are not too many members.
    pub fn is_well_formed(&self) -> bool {
        let is_known = !self.voters.is_empty() || (!self.is_joint() && self.learners.is_empty());
        let is_bounded = self.voters.len().max(self.voters_outgoing.len()) <= VOTERS_MAX
            && self.learners.len() <= LEARNERS_MAX;
        is_known && is_bounded && self.learners.is_disjoint(&self.voters)
    }

    /// The bytes that represent a configuration in an entry: three lists (voters, outgoing voters, learners), each a
    /// u16 count and that many ascending u64 replica ids, little-endian. There is only one valid form.
    pub fn encode(&self) -> Vec<u8> {
        assert!(self.is_well_formed(), "a configuration is checked before it is written");
        let mut bytes = Vec::new();
        for list in [&self.voters, &self.voters_outgoing, &self.learners] {
            let count = u16::try_from(list.len()).expect("bounded above");
            bytes.extend_from_slice(&count.to_le_bytes());
            for id in list {
                bytes.extend_from_slice(&id.0.to_le_bytes());
            }
        }
        bytes
    }

    /// Decodes a configuration from an entry. Returns `None` if the bytes are not a valid encoding, or if there are no
    /// voters.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (configuration, rest) = Self::decode_prefix(bytes)?;
        (rest.is_empty() && !configuration.voters.is_empty()).then_some(configuration)
    }

    /// Like [`Configuration::decode`], but also returns the bytes that follow, and accepts a configuration without
    /// members.
    pub(crate) fn decode_prefix(mut bytes: &[u8]) -> Option<(Self, &[u8])> {
        let mut list = || {
            let (count, rest) = bytes.split_first_chunk::<2>()?;
            bytes = rest;
            let mut ids: BTreeSet<ReplicaId> = BTreeSet::new();
            for _ in 0..u16::from_le_bytes(*count) {
                let (id, rest) = bytes.split_first_chunk::<8>()?;
                bytes = rest;
                let id = ReplicaId(u64::from_le_bytes(*id));
                if ids.last().is_some_and(|last| *last >= id) {
                    return None;
                }
                ids.insert(id);
            }
            Some(ids)
        };
        let configuration = Configuration { voters: list()?, voters_outgoing: list()?, learners: list()? };
        configuration.is_well_formed().then_some((configuration, bytes))
    }

    /// Returns all voters and learners as a sorted set.
    pub fn members(&self) -> BTreeSet<ReplicaId> {
        self.all_voters().chain(self.learners.iter().copied()).collect()
    }

    /// Whether the voters for which `holds` is true form a quorum.
    pub fn is_quorum(&self, mut holds: impl FnMut(ReplicaId) -> bool) -> bool {
        self.quorum_value(|id| u8::from(holds(id))) == 1
    }

    /// Whether every majority of either half contains a voter for which `holds` is true.
    pub(crate) fn meets_every_majority(&self, holds: impl Fn(ReplicaId) -> bool) -> bool {
        let meets = |half: &BTreeSet<ReplicaId>| {
            let without = half.iter().filter(|id| !holds(**id)).count();
            half.is_empty() || without <= half.len() / 2
        };
        meets(&self.voters) && meets(&self.voters_outgoing)
    }

    /// Returns the highest value that a quorum has reached. A voter counts as having reached `value_of(voter)` and
    /// every lower value.
    pub fn quorum_value<T: Ord + Copy>(&self, mut value_of: impl FnMut(ReplicaId) -> T) -> T {
        let incoming = majority_value(&self.voters, &mut value_of);
        if self.is_joint() {
            incoming.min(majority_value(&self.voters_outgoing, &mut value_of))
        } else {
            incoming
        }
    }

    pub(crate) fn vote_result(&self, vote_of: impl Fn(ReplicaId) -> Option<bool>) -> VoteResult {
        if self.is_quorum(|id| vote_of(id) == Some(true)) {
            VoteResult::Won
        } else if self.is_quorum(|id| vote_of(id) != Some(false)) {
            VoteResult::Pending
        } else {
            VoteResult::Lost
        }
    }
}

fn majority_value<T: Ord + Copy>(
    voters: &BTreeSet<ReplicaId>,
    value_of: &mut impl FnMut(ReplicaId) -> T,
) -> T {
    let mut rest = voters.iter();
    let first = value_of(*rest.next().expect("a group has at least one voter"));
    // The values are sorted in descending order. They stay on the stack, because this runs for every append response.
    let mut values = [first; VOTERS_MAX];
    for (count, id) in (1..).zip(rest) {
        let value = value_of(*id);
        let mut slot = count;
        while slot > 0 && values[slot - 1] < value {
            values[slot] = values[slot - 1];
            slot -= 1;
        }
        values[slot] = value;
    }
    // If a majority is k voters, then the k-th highest value is the highest that a majority has reached.
    values[voters.len() / 2]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(numbers: &[u64]) -> BTreeSet<ReplicaId> {
        numbers.iter().map(|number| ReplicaId(*number)).collect()
    }

    #[test]
    fn quorum_requires_more_than_half_of_the_voters() {
        for (count, reached, expected) in [
            (1, 0, false),
            (1, 1, true),
            (2, 1, false),
            (3, 1, false),
            (3, 2, true),
            (4, 2, false),
            (5, 3, true),
        ] {
            let configuration = Configuration::new((1..=count).map(ReplicaId), []);
            assert_eq!(configuration.is_quorum(|id| id.0 <= reached), expected, "{reached} of {count}");
        }
    }

    #[test]
    fn joint_quorum_requires_a_majority_of_both_voter_sets() {
        let configuration = Configuration {
            voters: ids(&[1, 2, 3]),
            voters_outgoing: ids(&[3, 4, 5]),
            learners: BTreeSet::new(),
        };
        assert!(!configuration.is_quorum(|id| id.0 <= 3));
        assert!(configuration.is_quorum(|id| id.0 == 1 || id.0 == 3 || id.0 == 5));
        assert_eq!(configuration.quorum_value(|id| 10 * id.0), 20);
        let votes = |id: ReplicaId| match id.0 {
            1 | 2 => Some(true),
            4 | 5 => Some(false),
            _ => None,
        };
        assert_eq!(configuration.vote_result(votes), VoteResult::Lost);
    }

    #[test]
    fn encoding_round_trips_and_rejects_invalid_bytes() {
        let joint = Configuration {
            voters: ids(&[1, 1 << 40]),
            voters_outgoing: ids(&[1, 7]),
            learners: ids(&[7, 8]),
        };
        let bytes = joint.encode();
        assert_eq!(Configuration::decode(&bytes), Some(joint));
        for length in 0..bytes.len() {
            assert_eq!(Configuration::decode(&bytes[..length]), None, "cut at {length}");
        }
        assert_eq!(Configuration::decode(&[0; 6]), None, "an entry must have voters");
        let one = |id: u64| id.to_le_bytes().to_vec();
        let descending = [vec![2, 0], one(2), one(1), vec![0; 4]].concat();
        assert_eq!(Configuration::decode(&descending), None, "ids ascend");
        let both = [vec![1, 0], one(2), vec![0, 0], vec![1, 0], one(2)].concat();
        assert_eq!(Configuration::decode(&both), None, "a learner cannot be a voter");
        let many: Vec<u8> = (1..=40_u64).flat_map(u64::to_le_bytes).collect();
        assert_eq!(Configuration::decode(&[vec![40, 0], many, vec![0; 4]].concat()), None, "too many");
    }

    #[test]
    fn learners_do_not_count_towards_a_quorum() {
        let configuration = Configuration::new([ReplicaId(1), ReplicaId(2)], [ReplicaId(3)]);
        assert!(!configuration.is_quorum(|id| id.0 != 1));
        assert_eq!(configuration.members(), ids(&[1, 2, 3]));
    }
}
