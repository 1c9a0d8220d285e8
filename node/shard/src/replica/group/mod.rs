//! A replica's Raft instance, and what it knows about the group's leader. Owned by the replica.
//!
//! Nothing here depends on the shard's data. `admin` changes the membership and the leader on request, `removal`
//! detects that the group has removed a replica, and `reports` knows which members should not lead.

use std::time::Duration;

use krita_node_failure::Failure;
use krita_node_metadata::node_of;
use krita_node_request::raft_wire::Payload;
use krita_proto::error::ErrorCode;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_raft::{ProposeError, Raft, ReplicaId};
use krita_runtime::Instant;

use crate::peers::Relation;
use crate::replica::group::removal::RemovalWatch;
use crate::replica::group::reports::Reports;

pub mod admin;
mod removal;
mod reports;

/// A group that has had no leader for less than this is not reported as leaderless, because a leadership transfer may
/// be in progress.
const HANDOVER_MAX: Duration = Duration::from_secs(1);

/// One member of one Raft group.
pub struct Group {
    shard: ShardNumber,
    id: ReplicaId,
    raft: Raft<Payload>,
    /// The leader as of the last `Ready`. Raft itself may already know a newer one.
    leader: Option<ReplicaId>,
    led_until: Option<Instant>,
    served_by: v1::ServedBy,
    removal_watch: RemovalWatch,
    reports: Reports,
    /// The earliest time for an automatic leadership transfer. It is kept across terms, so that a re-elected replica
    /// does not repeat a failed transfer at once.
    next_transfer_at: Instant,
}

impl Group {
    pub(super) fn new(
        shard: ShardNumber,
        raft: Raft<Payload>,
        served_by: v1::ServedBy,
        now: Instant,
    ) -> Self {
        let id = raft.status().id;
        Self {
            removal_watch: RemovalWatch::new(raft.applied_membership(), id, now),
            reports: Reports::default(),
            shard,
            id,
            raft,
            leader: None,
            led_until: None,
            served_by,
            next_transfer_at: Instant::default(),
        }
    }

    pub(super) fn shard(&self) -> ShardNumber {
        self.shard
    }

    pub(super) fn id(&self) -> ReplicaId {
        self.id
    }

    pub(super) fn raft(&self) -> &Raft<Payload> {
        &self.raft
    }

    pub(super) fn raft_mut(&mut self) -> &mut Raft<Payload> {
        &mut self.raft
    }

    /// This node and core, as replies report them.
    pub fn served_by(&self) -> v1::ServedBy {
        self.served_by
    }

    /// Sets the epoch of the shard map, which replies report.
    pub(crate) fn set_epoch(&mut self, epoch: u64) {
        self.served_by.epoch = epoch;
    }

    pub fn leader(&self) -> Option<ReplicaId> {
        self.leader
    }

    /// The leader's node, as far as this replica knows.
    pub fn leader_node(&self) -> Option<u32> {
        Some(node_of(self.leader?).0)
    }

    pub(super) fn is_leader(&self) -> bool {
        self.leader == Some(self.id)
    }

    /// When the replica last lost its leader. `None` if it has not lost one since it was opened.
    pub fn led_until(&self) -> Option<Instant> {
        self.led_until
    }

    /// Whether the group has a leader, or had one very recently. A leadership transfer is not a fault.
    pub fn is_led(&self, now: Instant) -> bool {
        self.leader.is_some() || self.led_until.is_some_and(|until| now < until + HANDOVER_MAX)
    }

    /// Records a change of the leader that Raft has reported.
    pub(super) fn set_leader(&mut self, leader: Option<ReplicaId>, now: Instant) {
        if self.leader.is_some() && leader.is_none() {
            self.led_until = Some(now);
        }
        self.leader = leader;
    }

    /// The earliest time for an automatic leadership transfer. Admin commands ignore it.
    pub(crate) fn next_transfer_at(&self) -> Instant {
        self.next_transfer_at
    }

    pub(crate) fn delay_transfer_until(&mut self, at: Instant) {
        self.next_transfer_at = self.next_transfer_at.max(at);
    }

    pub(crate) fn reports(&self) -> &Reports {
        &self.reports
    }

    pub(crate) fn reports_mut(&mut self) -> &mut Reports {
        &mut self.reports
    }

    /// Whether a member would pass the leadership back, because it is unfit and this replica is not.
    pub(crate) fn is_less_fit(&self, member: ReplicaId) -> bool {
        self.reports.is_unfit(member) && !self.reports.is_unfit(self.id)
    }

    /// Whether this replica is the group's only voter.
    pub fn is_alone(&self) -> bool {
        self.raft.configuration().is_sole_voter(self.id)
    }

    /// The group's member on a node.
    pub fn member_on(&self, node_number: u32) -> Option<ReplicaId> {
        let configuration = self.raft.configuration();
        let mut members = configuration.all_voters().chain(configuration.learners.iter().copied());
        members.find(|id| node_of(*id).0 == node_number)
    }

    /// The nodes of the other members, in ascending order.
    pub(super) fn other_nodes(&self) -> Vec<u32> {
        let members = self.raft.configuration().members();
        let mut nodes: Vec<u32> =
            members.into_iter().filter(|id| *id != self.id).map(|id| node_of(id).0).collect();
        nodes.sort_unstable();
        nodes.dedup();
        nodes
    }

    /// The nodes of the other members and of the leader, each with its relation to this replica. A node may repeat.
    pub fn relations(&self) -> impl Iterator<Item = (u32, Relation)> {
        let configuration = self.raft.configuration();
        let leads = move |leader, voter| self.leader == Some(leader) && configuration.is_voter(voter);
        // A leader that is leaving is not in the configuration, and a new replica has no configuration yet.
        let ids = configuration.all_voters().chain(configuration.learners.iter().copied()).chain(self.leader);
        ids.filter(move |id| *id != self.id).map(move |id| match leads(self.id, id) || leads(id, self.id) {
            true => (node_of(id).0, Relation::Leadership),
            false => (node_of(id).0, Relation::Member),
        })
    }

    /// The error for a request that needs the leader. It names the leader's node, if that is known.
    pub fn not_leader(&self) -> Failure {
        let Some(node) = self.leader_node().filter(|_| !self.is_leader()) else {
            return Failure::unavailable(format!("shard {} has no known leader", self.shard));
        };
        let hint = v1::ServedBy {
            shard: self.shard.0,
            node_number: node,
            core: 0,
            epoch: self.served_by.epoch,
            shard_number: self.shard.0,
        };
        Failure::new(ErrorCode::NotLeader, format!("node {node} leads shard {}", self.shard))
            .with_hint(Some(hint))
    }

    /// The error for a proposal that Raft has rejected.
    pub(super) fn propose_failure(&self, error: ProposeError) -> Failure {
        match error {
            ProposeError::NotLeader { .. } => self.not_leader(),
            ProposeError::TooMuchPending => {
                Failure::shed(format!("too many writes are waiting for shard {}", self.shard))
            }
            ProposeError::Transferring => {
                Failure::unavailable("leadership of the shard is being transferred")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use krita_node_metadata::{NodeNumber, ShardNumber, replica_id};
    use krita_raft::{Config, Configuration, Restored, Time};

    use super::*;

    pub(super) fn id(node: u32) -> ReplicaId {
        replica_id(ShardNumber(5), NodeNumber(node), 0)
    }

    pub(super) fn at(milliseconds: u64) -> Instant {
        Instant::default() + Duration::from_millis(milliseconds)
    }

    /// The member on node 1 of a new group on nodes 1 to 3.
    pub(super) fn follower() -> Group {
        let restored = Restored::first_start(Configuration::new([id(1), id(2), id(3)], []));
        let raft = Raft::new(Config::new(id(1)), restored, Time(0)).expect("the configuration is valid");
        Group::new(ShardNumber(5), raft, v1::ServedBy::default(), at(0))
    }

    #[test]
    fn group_is_not_reported_as_leaderless_during_a_leadership_transfer() {
        let mut group = follower();
        assert!(!group.is_led(at(0)));
        group.set_leader(Some(id(2)), at(100));
        group.set_leader(None, at(5_000));
        group.set_leader(None, at(5_500));
        assert_eq!([5_999, 6_000].map(|now| group.is_led(at(now))), [true, false]);
    }

    #[test]
    fn not_leader_error_names_the_leader_if_it_is_known() {
        let mut group = follower();
        assert_eq!(group.not_leader().code, ErrorCode::Unavailable);
        group.set_leader(Some(id(3)), at(0));
        group.set_epoch(7);
        let hint = group.not_leader().to_wire().hint.expect("the leader is known");
        assert_eq!((hint.node_number, hint.epoch), (3, 7));
    }

    #[test]
    fn only_a_leader_and_its_voters_depend_on_each_other_for_failover() {
        let mut group = follower();
        let mut relations = |leader: Option<u32>| {
            group.set_leader(leader.map(id), at(0));
            group.relations().collect::<std::collections::BTreeMap<_, _>>().into_iter().collect::<Vec<_>>()
        };
        assert_eq!(relations(None), [(2, Relation::Member), (3, Relation::Member)]);
        assert_eq!(relations(Some(3)), [(2, Relation::Member), (3, Relation::Leadership)]);
        assert_eq!(relations(Some(1)), [(2, Relation::Leadership), (3, Relation::Leadership)]);
        assert_eq!(relations(Some(4))[2], (4, Relation::Leadership), "a leader that is leaving");
    }

    #[test]
    fn earliest_leadership_transfer_time_never_moves_back() {
        let mut group = follower();
        group.delay_transfer_until(at(900));
        group.delay_transfer_until(at(100));
        assert_eq!(group.next_transfer_at(), at(900));
    }
}
