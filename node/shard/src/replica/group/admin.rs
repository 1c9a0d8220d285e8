//! Admin commands on a shard's leader: change the group's membership, transfer the leadership, or describe the group.
//! `replication::admin_commands` retries the attempts that are defined here, on the replica's core.
//!
//! A command is a compare-and-set: it names the configuration that it changes by the index of the entry that set it,
//! so it may safely be lost, repeated or late. Raft rejects unsafe changes (`krita_raft::ConfigurationError`). This
//! file adds the rules that depend on the meaning of a replica ID:
//!
//! - A new replica's ID names this shard, and a member node that has no replica of it yet. So when a leader contacts a
//!   newer replica on a node, the removal of the older one is committed.
//! - Its generation is above those of all members, so that no ID is reused.

use krita_node_failure::Failure;
use krita_node_metadata::driver::ShardAction;
use krita_node_metadata::{NodeNumber, Role, generation_of, node_of};
use krita_proto::ordering::CollectTree as _;
use krita_proto::v1;
use krita_proto::v1::OrderOutcome;
use krita_raft::{
    Configuration, ConfigurationChange, ConfigurationError, Index, Membership, ReplicaId, ReplicationMode,
    TransferError,
};
use krita_runtime::Instant;

use crate::replica::group::Group;
use crate::replica::raft_time;

/// A follower that lacks fewer entries than this can catch up during a leadership transfer.
const TRANSFER_LAG_MAX: u64 = 1_000;

/// A replica's role in a configuration, if it is a member.
fn role_in(configuration: &Configuration, id: ReplicaId) -> Option<Role> {
    let is_in = configuration.voters.contains(&id);
    let is_out = configuration.voters_outgoing.contains(&id);
    match (is_in, is_out) {
        (true, false) if configuration.is_joint() => Some(Role::Incoming),
        (true, _) => Some(Role::Voter),
        (false, true) => Some(Role::Outgoing),
        (false, false) => configuration.learners.contains(&id).then_some(Role::Learner),
    }
}

fn wire_role(role: Role) -> v1::MemberRole {
    match role {
        Role::Voter => v1::MemberRole::Voter,
        Role::Learner => v1::MemberRole::Learner,
        Role::Incoming => v1::MemberRole::Incoming,
        Role::Outgoing => v1::MemberRole::Outgoing,
    }
}

/// Whether the action has already taken effect.
fn is_reached(configuration: &Configuration, leader: Option<ReplicaId>, action: ShardAction) -> bool {
    let role = |id: ReplicaId| role_in(configuration, id);
    match action {
        ShardAction::AddLearner(id) => role(id).is_some(),
        ShardAction::Swap { promote, demote } => {
            promote.is_none_or(|id| role(id) == Some(Role::Voter))
                && demote.is_none_or(|id| matches!(role(id), Some(Role::Learner) | None))
        }
        ShardAction::RemoveLearner(id) => role(id).is_none(),
        ShardAction::TransferLeader(id) => leader == Some(id),
    }
}

/// The configuration change for an action; `None` for a leadership transfer.
fn change_of(action: ShardAction) -> Option<ConfigurationChange> {
    match action {
        ShardAction::AddLearner(id) => Some(ConfigurationChange::add(id)),
        ShardAction::Swap { promote, demote } => Some(ConfigurationChange {
            demote: demote.into_iter().collect_tree(),
            ..ConfigurationChange::promote(promote)
        }),
        ShardAction::RemoveLearner(id) => Some(ConfigurationChange::remove([id])),
        ShardAction::TransferLeader(_) => None,
    }
}

/// Why an action is invalid in this configuration, although Raft would accept it.
fn rejection(
    configuration: &Configuration,
    action: ShardAction,
    is_node: impl Fn(NodeNumber) -> bool,
) -> Option<(OrderOutcome, String)> {
    match action {
        ShardAction::AddLearner(id) => {
            let node = node_of(id);
            if !is_node(node) {
                return Some((
                    OrderOutcome::NodeUnknown,
                    format!("node {node} is not a member of the cluster"),
                ));
            }
            let members = configuration.members();
            if let Some(other) = members.iter().find(|member| node_of(**member) == node) {
                let reason = format!("node {node} already has replica {other}");
                return Some((OrderOutcome::Mismatch, reason));
            }
            let newest = members.iter().map(|member| generation_of(*member)).max().unwrap_or(0);
            (generation_of(id) <= newest).then(|| {
                let reason = format!(
                    "a new replica must have a generation above {newest}: replica ids are never reused"
                );
                (OrderOutcome::Mismatch, reason)
            })
        }
        ShardAction::RemoveLearner(id) => {
            let role = role_in(configuration, id);
            (role != Some(Role::Learner)).then(|| {
                (OrderOutcome::Mismatch, format!("replica {id} is not a learner in this Raft group"))
            })
        }
        ShardAction::Swap { .. } | ShardAction::TransferLeader(_) => None,
    }
}

/// The progress of a command, kept between attempts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Progress {
    /// Nothing has been done yet.
    Waiting,
    /// The change whose first entry has this index is in progress.
    Changing(Index),
    /// The leadership is being transferred.
    Transferring,
}

/// The result of one attempt to execute a command.
pub enum Attempt {
    /// The final outcome, and its reason.
    Finished(OrderOutcome, String),
    /// The command must be attempted again. The fields give the outcome to report if its deadline passes.
    Wait(OrderOutcome, String),
    /// This replica does not lead.
    NotLeader(Failure),
}

impl Attempt {
    fn done() -> Self {
        Self::Finished(OrderOutcome::Done, String::new())
    }

    fn rejected(error: ConfigurationError, failure: impl FnOnce() -> Failure) -> Self {
        let reason = error.to_string();
        match error {
            ConfigurationError::NotLeader { .. } => Self::NotLeader(failure()),
            ConfigurationError::Transferring => Self::Wait(OrderOutcome::Transferring, reason),
            ConfigurationError::TermNotCommitted => Self::Wait(OrderOutcome::TermNotCommitted, reason),
            ConfigurationError::InProgress => Self::Wait(OrderOutcome::InProgress, reason),
            ConfigurationError::Stale { .. } => Self::Finished(OrderOutcome::Stale, reason),
            ConfigurationError::Mismatch { .. }
            | ConfigurationError::Nothing
            | ConfigurationError::NoVoterLeft => Self::Finished(OrderOutcome::Mismatch, reason),
            ConfigurationError::NoQuorum => Self::Finished(OrderOutcome::NoQuorum, reason),
            ConfigurationError::TooManyMembers => Self::Finished(OrderOutcome::TooMany, reason),
            ConfigurationError::NotCaughtUp { .. } => Self::Finished(OrderOutcome::NotCaughtUp, reason),
            ConfigurationError::Suspect { .. } => Self::Finished(OrderOutcome::Suspect, reason),
        }
    }
}

impl Group {
    /// Advances a command by one step. Idempotent.
    pub(crate) fn attempt_command(
        &mut self,
        now: Instant,
        (configuration_index, action): (u64, ShardAction),
        progress: &mut Progress,
        is_node: impl Fn(NodeNumber) -> bool,
    ) -> Attempt {
        let applied = self.raft.applied_membership().clone();
        let is_stable = *self.raft.membership() == applied && !applied.configuration.is_joint();
        if is_stable && is_reached(&applied.configuration, self.leader, action) {
            return Attempt::done();
        }
        if !self.is_leader() {
            return Attempt::NotLeader(self.not_leader());
        }
        match *progress {
            Progress::Changing(_) if !is_stable => {
                return Attempt::Wait(OrderOutcome::InProgress, "the change is not committed yet".to_owned());
            }
            Progress::Changing(_) | Progress::Transferring | Progress::Waiting => {}
        }
        if is_stable && applied.set_by.index.0 != configuration_index {
            let reason = format!("the current configuration is from log entry {}", applied.set_by.index);
            return Attempt::Finished(OrderOutcome::Stale, reason);
        }
        if let Some((outcome, reason)) =
            rejection(&applied.configuration, action, is_node).filter(|_| is_stable)
        {
            return Attempt::Finished(outcome, reason);
        }
        self.start_command(now, action, &applied, progress)
    }

    fn start_command(
        &mut self,
        now: Instant,
        action: ShardAction,
        applied: &Membership,
        progress: &mut Progress,
    ) -> Attempt {
        let Some(change) = change_of(action) else { return self.start_transfer(now, action, progress) };
        match self.raft.propose_configuration(raft_time(now), &change, applied.set_by) {
            Ok((_, index)) => {
                tracing::debug!(
                    shard = self.shard.0,
                    index = index.0,
                    ?action,
                    "changing Raft group membership"
                );
                *progress = Progress::Changing(index);
                Attempt::Wait(OrderOutcome::InProgress, "the change is not committed yet".to_owned())
            }
            Err(error) => Attempt::rejected(error, || self.not_leader()),
        }
    }

    fn start_transfer(&mut self, now: Instant, action: ShardAction, progress: &mut Progress) -> Attempt {
        let ShardAction::TransferLeader(to) = action else { return Attempt::done() };
        let wait = |reason: &str| Attempt::Wait(OrderOutcome::Transferring, reason.to_owned());
        let status = self.raft.status();
        let follower = status.followers.iter().find(|follower| follower.id == to);
        // A follower that keeps up still lacks the entries in flight, which may be many.
        let may_begin = follower.is_none_or(|follower| follower.suspect || follower.is_caught_up);
        let is_voter = to != self.id && self.raft.configuration().voters.contains(&to);
        if is_voter && self.is_less_fit(to) {
            return Attempt::Wait(OrderOutcome::NotCaughtUp, format!("replica {to} is stalled or damaged"));
        }
        if is_voter && !may_begin && status.transferring_to.is_none() && !self.is_caught_up(to) {
            // A quiescent leader would not see the follower's progress.
            self.raft.wake(raft_time(now));
            return Attempt::Wait(
                OrderOutcome::NotCaughtUp,
                format!("replica {to} has not caught up enough to become the leader"),
            );
        }
        match self.raft.transfer_leadership(raft_time(now), to) {
            Ok(()) if *progress == Progress::Waiting => {
                tracing::debug!(shard = self.shard.0, to = to.0, "transferring leadership as requested");
                *progress = Progress::Transferring;
                wait("leadership is being transferred")
            }
            Ok(()) | Err(TransferError::InProgress) => wait("leadership is being transferred"),
            Err(TransferError::NotLeader { .. }) => Attempt::NotLeader(self.not_leader()),
            Err(error @ TransferError::NotAnotherVoter) => {
                Attempt::Finished(OrderOutcome::Mismatch, format!("replica {to}: {error}"))
            }
            Err(error @ TransferError::Suspect) => {
                Attempt::Finished(OrderOutcome::Suspect, format!("replica {to}: {error}"))
            }
        }
    }

    /// Whether a follower could take over quickly, and would keep the leadership.
    pub fn is_ready_to_lead(&self, to: ReplicaId) -> bool {
        self.is_caught_up(to) && !self.is_less_fit(to)
    }

    /// Whether a follower could take over quickly. During a transfer, the shard accepts no writes until that follower
    /// has the whole log.
    pub(crate) fn is_caught_up(&self, to: ReplicaId) -> bool {
        let status = self.raft.status();
        status.transferring_to.is_none()
            && status.followers.iter().any(|follower| {
                follower.id == to
                    && follower.mode == ReplicationMode::Pipeline
                    && follower.matched.0 + TRANSFER_LAG_MAX > status.last.0
            })
    }

    /// The group's membership as this replica has applied it, without statistics.
    pub(in crate::replica) fn describe(&self, outcome: OrderOutcome, reason: String) -> v1::ShardView {
        let (status, applied) = (self.raft.status(), self.raft.applied_membership());
        let member = |id: ReplicaId| {
            let follower = status.followers.iter().find(|follower| follower.id == id);
            let role = role_in(&applied.configuration, id).expect("it is a member");
            v1::ShardMember {
                replica_id: id.0,
                node_number: node_of(id).0,
                role: wire_role(role).into(),
                caught_up: id == self.id
                    || follower.is_some_and(|it| it.is_caught_up && !self.is_less_fit(id)),
                matched: if id == self.id {
                    status.durable.0
                } else {
                    follower.map_or(0, |one| one.matched.0)
                },
                suspect: match id == self.id {
                    true => status.suspect.is_some(),
                    false => follower.is_some_and(|follower| follower.suspect),
                },
            }
        };
        v1::ShardView {
            lost_ranges: Vec::new(),
            lost_digest: 0,
            shard: self.shard.0,
            configuration_index: applied.set_by.index.0,
            configuration_term: applied.set_by.term.0,
            members: applied.configuration.members().into_iter().map(member).collect(),
            leader: self.leader.map_or(0, |leader| leader.0),
            term: status.term.0,
            changing: self.raft.membership() != applied || applied.configuration.is_joint(),
            outcome: outcome.into(),
            reason,
            served_by: Some(self.served_by),
            statistics: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use krita_node_metadata::{ShardNumber, replica_id};

    use super::*;

    fn id(node: u32, generation: u32) -> ReplicaId {
        replica_id(ShardNumber(5), NodeNumber(node), generation)
    }

    fn three() -> Configuration {
        Configuration::new([id(1, 0), id(2, 0), id(3, 0)], [])
    }

    #[test]
    fn new_replica_needs_its_own_node_and_a_new_generation() {
        let rejected = |id| rejection(&three(), ShardAction::AddLearner(id), |node| node.0 <= 5);
        assert_eq!(rejected(id(4, 1)), None);
        assert_eq!(rejected(id(6, 1)).expect("it is rejected").0, OrderOutcome::NodeUnknown);
        assert_eq!(rejected(id(3, 1)).expect("it is rejected").0, OrderOutcome::Mismatch, "node 3 has one");
        assert_eq!(
            rejected(id(4, 0)).expect("it is rejected").0,
            OrderOutcome::Mismatch,
            "an old generation"
        );
        let remove = |id| rejection(&three(), ShardAction::RemoveLearner(id), |_| true);
        assert_eq!(
            remove(id(1, 0)).expect("it is rejected").0,
            OrderOutcome::Mismatch,
            "a voter is demoted first"
        );
    }

    #[test]
    fn admin_action_that_has_already_taken_effect_is_recognized() {
        let swap = ShardAction::Swap { promote: Some(id(4, 1)), demote: Some(id(1, 0)) };
        let before = Configuration::new([id(1, 0), id(2, 0), id(3, 0)], [id(4, 1)]);
        let after = Configuration::new([id(2, 0), id(3, 0), id(4, 1)], [id(1, 0)]);
        assert!(!is_reached(&before, None, swap) && is_reached(&after, None, swap));
        let joint = Configuration { voters_outgoing: before.voters.clone(), ..after.clone() };
        assert_eq!(role_in(&joint, id(4, 1)), Some(Role::Incoming));
        assert_eq!(role_in(&joint, id(1, 0)), Some(Role::Outgoing));
        assert_eq!(role_in(&joint, id(2, 0)), Some(Role::Voter));
        assert!(is_reached(&three(), None, ShardAction::RemoveLearner(id(4, 1))));
        assert!(!is_reached(&before, None, ShardAction::RemoveLearner(id(4, 1))));
        assert!(is_reached(&three(), Some(id(2, 0)), ShardAction::TransferLeader(id(2, 0))));
    }
}
