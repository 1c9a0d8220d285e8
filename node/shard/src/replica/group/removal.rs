//! How a replica detects that its group has removed it: from its own log, or by querying other replicas.
//! `replication::membership` acts on the result, and explains why these rules are safe.

use std::time::Duration;

use krita_proto::v1;
use krita_raft::{Index, ReplicaId};
use krita_runtime::Instant;

use crate::replica::group::Group;
use crate::replica::lifecycle::ReplicaLifecycle;

/// A member asks whether it was removed after this long without a message from a leader.
const MEMBER_SILENCE: Duration = Duration::from_secs(3);

/// A replica that has never been a member waits longer, since it may be about to be added.
const NON_MEMBER_SILENCE: Duration = Duration::from_secs(30);

/// The state with which a replica detects its own removal.
#[derive(Clone, Copy, Debug)]
pub(super) struct RemovalWatch {
    /// The index of the newest configuration that was checked.
    checked: Index,
    /// An applied configuration has included this replica.
    was_member: bool,
    /// When the last message from a leader arrived.
    leader_contact_at: Instant,
}

impl RemovalWatch {
    /// Creates the state for a replica that was just opened.
    pub(super) fn new(applied: &krita_raft::Membership, id: ReplicaId, now: Instant) -> Self {
        let was_member = applied.configuration.is_member(id);
        Self { checked: applied.set_by.index, was_member, leader_contact_at: now }
    }

    /// Records the applied membership. Returns true if it has just removed the replica.
    fn observe(&mut self, applied: &krita_raft::Membership, id: ReplicaId) -> bool {
        // A quarantined replica may be sent a snapshot from before it joined, by a leader that cannot take a new
        // checkpoint or runs an older release. That is not a removal.
        if applied.set_by.index <= self.checked {
            return false;
        }
        let (was_member, is_member) = (self.was_member, applied.configuration.is_member(id));
        self.checked = applied.set_by.index;
        self.was_member |= is_member;
        was_member && !is_member
    }
}

impl Group {
    /// Records that a message from a leader has arrived.
    pub fn record_leader_contact(&mut self, now: Instant) {
        self.removal_watch.leader_contact_at = now;
    }

    /// Whether the replica has applied its own removal since the last call.
    pub(crate) fn has_been_removed(&mut self) -> bool {
        self.removal_watch.observe(self.raft.applied_membership(), self.id)
    }

    /// Builds the query that asks whether this replica was removed, if there is reason to ask. A follower of a
    /// quiescent group expects no messages, so it asks only if `includes_quiescent` is set.
    pub(crate) fn removal_query(
        &self,
        lifecycle: &ReplicaLifecycle,
        now: Instant,
        includes_quiescent: bool,
    ) -> Option<v1::MembershipQuestion> {
        let membership = self.raft.membership();
        let is_member = membership.configuration.is_member(self.id);
        let silence =
            if is_member || self.removal_watch.was_member { MEMBER_SILENCE } else { NON_MEMBER_SILENCE };
        let expects_messages = includes_quiescent || self.leader.is_none() || !self.raft.status().quiesced;
        if self.is_leader()
            || lifecycle.is_removing()
            || !expects_messages
            || now < self.removal_watch.leader_contact_at + silence
        {
            return None;
        }
        Some(v1::MembershipQuestion {
            shard: self.shard.0,
            replica_id: self.id.0,
            configuration_index: membership.set_by.index.0,
            is_member,
        })
    }

    /// True if this replica leads, and the query comes from a member that does not know that it is a member. That
    /// member has lost its log, and is rebuilt only once the leader contacts it.
    pub(crate) fn is_query_from_empty_member(&self, query: &v1::MembershipQuestion) -> bool {
        let sender = ReplicaId(query.replica_id);
        self.is_leader() && !query.is_member && self.raft.configuration().is_member(sender)
    }

    /// Answers another replica's query, if this one is certain that the other was removed.
    pub(crate) fn confirm_removal(
        &self,
        lifecycle: &ReplicaLifecycle,
        applied_index: Index,
        query: &v1::MembershipQuestion,
    ) -> Option<v1::RemovedReplica> {
        let applied = self.raft.applied_membership();
        let id = ReplicaId(query.replica_id);
        if lifecycle.is_removing() || lifecycle.lacks_state() || applied.configuration.voters.is_empty() {
            return None;
        }
        let is_removed = !applied.configuration.is_member(id)
            && match query.is_member {
                true => applied_index.0 >= query.configuration_index,
                // The querying replica may be about to be added. Only the leader can rule that out, and only while no
                // change is in progress.
                false => self.is_leader() && self.raft.membership() == applied,
            };
        is_removed.then_some(v1::RemovedReplica {
            shard: self.shard.0,
            replica_id: id.0,
            as_of_index: applied_index.0,
        })
    }

    /// Whether a confirmation of this replica's removal is still valid. The replica may have learned a newer membership
    /// since it asked.
    pub(crate) fn accepts_removal(&self, now: Instant, removed: &v1::RemovedReplica) -> bool {
        let membership = self.raft.membership();
        let is_newer =
            !membership.configuration.is_member(self.id) || membership.set_by.index.0 <= removed.as_of_index;
        let has_leader_contact = now < self.removal_watch.leader_contact_at + MEMBER_SILENCE;
        self.id.0 == removed.replica_id && is_newer && !has_leader_contact && !self.is_leader()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::group::tests::{at, follower, id};

    #[test]
    fn member_asks_whether_it_was_removed_only_after_losing_leader_contact() {
        let (mut group, lifecycle) = (follower(), ReplicaLifecycle::new(None));
        group.record_leader_contact(at(1_000));
        let queries = [3_999, 4_000].map(|now| group.removal_query(&lifecycle, at(now), false).is_some());
        assert_eq!(queries, [false, true]);
    }

    #[test]
    fn membership_from_before_a_replica_joined_is_not_its_removal() {
        let without_it = |index| {
            let mut membership = follower().raft.applied_membership().clone();
            membership.set_by.index = Index(index);
            membership
        };
        let mut joined = without_it(5);
        joined.configuration.voters.insert(id(4));
        let mut watch = RemovalWatch::new(&joined, id(4), at(0));
        assert_eq!([3, 7].map(|index| watch.observe(&without_it(index), id(4))), [false, true]);
    }

    #[test]
    fn removal_is_confirmed_only_from_a_state_as_new_as_the_query() {
        let (group, lifecycle) = (follower(), ReplicaLifecycle::new(None));
        let is_confirmed = |node, applied| {
            let query = v1::MembershipQuestion {
                shard: 5,
                replica_id: id(node).0,
                configuration_index: 8,
                is_member: true,
            };
            group.confirm_removal(&lifecycle, Index(applied), &query).is_some()
        };
        assert_eq!([is_confirmed(4, 7), is_confirmed(4, 8), is_confirmed(2, 8)], [false, true, false]);
    }
}
