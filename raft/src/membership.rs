//! The history of configurations in the log. A configuration is in effect from when its entry is appended until the
//! entry is superseded or truncated.
//!
//! A replica uses the newest configuration in its log, committed or not (Ongaro's thesis, section 4.1). If it waited
//! for the commit, one leader could commit under one configuration while the next is elected under another that shares
//! no voter with it. As a consequence, truncating an entry reverts its configuration, so the earlier ones are retained,
//! back to that of the last applied entry.

use std::collections::VecDeque;

use crate::configuration::Configuration;
use crate::types::{Index, Position, ReplicaId};

/// A configuration, and the position of the entry that set it. The position is unique, so a membership change uses it
/// to identify the configuration on which the change is based.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Membership {
    /// The members.
    pub configuration: Configuration,
    /// The position of the entry that set the configuration. The default value marks the initial configuration of a new
    /// group or a joining replica.
    pub set_by: Position,
}

impl Membership {
    /// The membership with which a group is created.
    pub fn first(configuration: Configuration) -> Self {
        Membership { configuration, set_by: Position::default() }
    }

    /// Encodes the membership for checkpoints and snapshots. The encoded configuration comes first. The index and term
    /// of its entry follow as little-endian u64s, except for the group's initial membership. There is only one valid
    /// encoding.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = self.configuration.encode();
        if self.set_by != Position::default() {
            bytes.extend_from_slice(&self.set_by.index.0.to_le_bytes());
            bytes.extend_from_slice(&self.set_by.term.0.to_le_bytes());
        }
        bytes
    }

    /// Decodes a membership. Returns `None` if the bytes are not a valid encoding.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (configuration, rest) = Configuration::decode_prefix(bytes)?;
        if rest.is_empty() {
            return Some(Membership::first(configuration));
        }
        let (index, rest) = rest.split_first_chunk::<8>()?;
        let (term, rest) = rest.split_first_chunk::<8>()?;
        let set_by = Position {
            index: Index(u64::from_le_bytes(*index)),
            term: crate::types::Term(u64::from_le_bytes(*term)),
        };
        let is_canonical = rest.is_empty() && set_by != Position::default();
        is_canonical.then_some(Membership { configuration, set_by })
    }
}

/// The memberships in a log. The first was in effect at the last applied entry, and the last is in effect now.
///
/// Invariants: never empty; `set_by.index` strictly ascends; the first one is at or below the applied index.
pub(crate) struct Memberships {
    known: VecDeque<Membership>,
}

impl Memberships {
    pub(crate) fn new(applied: Membership, behind: Vec<Membership>) -> Self {
        let mut known = VecDeque::from(behind);
        known.push_front(applied);
        Memberships { known }
    }

    /// The membership in effect.
    pub(crate) fn current(&self) -> &Membership {
        self.known.back().expect("the list is never empty")
    }

    /// The membership as of the entry at `index`, which must not be below the applied index.
    pub(crate) fn as_of(&self, index: Index) -> &Membership {
        let after = self.known.partition_point(|membership| membership.set_by.index <= index);
        &self.known[after.saturating_sub(1)]
    }

    /// Adds the membership of a configuration entry that has just been appended.
    pub(crate) fn append(&mut self, membership: Membership) {
        assert!(membership.set_by.index > self.current().set_by.index, "entries are appended in order");
        self.known.push_back(membership);
    }

    /// Reverts the memberships set after `after`. Returns whether the current one changed.
    pub(crate) fn truncate(&mut self, after: Index) -> bool {
        let before = self.known.len();
        while self.known.len() > 1 && self.current().set_by.index > after {
            self.known.pop_back();
        }
        self.known.len() != before
    }

    /// Drops the memberships that were superseded at or before `applied`.
    pub(crate) fn applied(&mut self, applied: Index) {
        while self.known.get(1).is_some_and(|next| next.set_by.index <= applied) {
            self.known.pop_front();
        }
    }

    /// Replaces all memberships with that of a snapshot. Returns whether the current one changed.
    pub(crate) fn reset(&mut self, membership: Membership) -> bool {
        let differs = *self.current() != membership;
        self.known.clear();
        self.known.push_back(membership);
        differs
    }

    /// Returns the configurations that may still become the group's: the one as of `commit`, and all later ones.
    fn possible(&self, commit: Index) -> impl Iterator<Item = &Configuration> {
        let after = self.known.partition_point(|membership| membership.set_by.index <= commit);
        self.known.range(after.saturating_sub(1)..).map(|membership| &membership.configuration)
    }

    /// Whether `id` may become leader: it is a voter, or would be if uncommitted entries were truncated. A removed
    /// replica may be the only one that has its removal entry, and so the only one that can be elected. It then leads
    /// without counting itself in quorums (Ongaro's thesis, section 4.2.2).
    pub(crate) fn may_lead(&self, id: ReplicaId, commit: Index) -> bool {
        self.possible(commit).any(|configuration| configuration.is_voter(id))
    }

    /// Whether `id` is a member, or would be if uncommitted entries were truncated.
    pub(crate) fn may_belong(&self, id: ReplicaId, commit: Index) -> bool {
        self.possible(commit).any(|configuration| configuration.is_member(id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Term;

    fn membership(index: u64, voters: &[u64]) -> Membership {
        let configuration = Configuration::new(voters.iter().map(|id| ReplicaId(*id)), []);
        Membership { configuration, set_by: Position { index: Index(index), term: Term(index.min(1)) } }
    }

    #[test]
    fn truncation_reverts_to_previous_membership() {
        let mut known = Memberships::new(membership(0, &[1]), vec![membership(4, &[1, 2])]);
        known.append(membership(7, &[2]));
        assert_eq!(known.current(), &membership(7, &[2]));
        assert_eq!(known.as_of(Index(6)), &membership(4, &[1, 2]));
        assert!(known.may_lead(ReplicaId(1), Index(6)) && !known.may_lead(ReplicaId(1), Index(7)));
        assert!(!known.truncate(Index(7)) && known.truncate(Index(6)));
        assert_eq!(known.current(), &membership(4, &[1, 2]));
        known.applied(Index(5));
        assert_eq!(known.as_of(Index(5)), &membership(4, &[1, 2]));
        assert_eq!(known.known.len(), 1);
    }

    #[test]
    fn encoding_round_trips_and_rejects_invalid_bytes() {
        for membership in [membership(0, &[1, 1 << 40]), membership(9, &[3]), Membership::default()] {
            let bytes = membership.encode();
            assert_eq!(Membership::decode(&bytes), Some(membership));
            for length in 1..bytes.len() {
                let cut = Membership::decode(&bytes[..length]);
                assert!(cut.is_none_or(|cut| cut.encode() == bytes[..length]), "cut at {length}");
            }
            assert_eq!(Membership::decode(&[&bytes[..], &[0]].concat()), None);
        }
        let padded = [membership(0, &[1]).encode(), vec![0; 16]].concat();
        assert_eq!(Membership::decode(&padded), None, "the encoding must be canonical");
    }
}
