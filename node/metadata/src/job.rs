//! Jobs: background changes, which are stored in the metadata so that a new meta leader can resume them.
//!
//! A job stores its goal but not its current step, which follows from the shard's configuration. [`super::driver`]
//! decides the next step.

use krita_raft::ReplicaId;

use crate::map::{Replica, Role};
use crate::transfer::Transfer;
use crate::types::{JobNumber, NodeNumber, ShardNumber, Version};

/// The reason for changing a shard's replicas. The numbers are stable.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Reason {
    /// A replica is lost, or its node has been down for too long.
    Repair = 1,
    /// The replica's node is being drained or decommissioned.
    Leaving = 2,
    /// The shard has too few or too many replicas.
    ReplicationFactor = 3,
    /// Two replicas share a zone although they could be in different zones.
    Zones = 4,
    /// Replicas are distributed unevenly over the nodes.
    Balance = 5,
    /// The meta group needs a replica on every node and a few voters.
    MetaGroup = 6,
    /// A learner was left behind, and no job needs it.
    Leftover = 7,
    /// An operator requested it.
    Operator = 8,
}

impl Reason {
    const ALL: [Self; 8] = [
        Self::Repair,
        Self::Leaving,
        Self::ReplicationFactor,
        Self::Zones,
        Self::Balance,
        Self::MetaGroup,
        Self::Leftover,
        Self::Operator,
    ];

    /// The reason's number in commands and snapshots.
    pub fn number(self) -> u32 {
        self as u32
    }

    /// The reason with this number, if this version knows it.
    pub fn from_number(number: u32) -> Option<Self> {
        Self::ALL.into_iter().find(|reason| reason.number() == number)
    }
}

/// The goal of a replica change. At least one replica enters or leaves.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Change {
    /// The shard.
    pub shard: ShardNumber,
    /// The replica to add or to promote.
    pub enters: Option<ReplicaId>,
    /// Whether this job created the entering replica. If so, cancelling the job removes it.
    pub enters_new: bool,
    /// Whether the entering replica stays a learner.
    pub enters_as_learner: bool,
    /// The replica to demote or to remove.
    pub leaves: Option<ReplicaId>,
    /// Whether the leaving replica stays as a learner.
    pub leaves_to_learner: bool,
    /// The reason for the change.
    pub reason: Reason,
    /// The shard's configuration index when the job started. Commands that name this index may be in flight, and stay
    /// valid until the configuration changes.
    pub base_index: u64,
}

impl Change {
    /// The shard's replicas after the change, given the current ones.
    pub fn target(&self, replicas: &[Replica]) -> Vec<Replica> {
        let mut target: Vec<Replica> = Vec::with_capacity(replicas.len() + 1);
        for replica in replicas {
            let role = if replica.role.votes_next() { Role::Voter } else { Role::Learner };
            let role = if Some(replica.id) == self.enters { self.entered_role() } else { role };
            if Some(replica.id) != self.leaves {
                target.push(Replica { id: replica.id, role });
            } else if self.leaves_to_learner {
                target.push(Replica { id: replica.id, role: Role::Learner });
            }
        }
        if let Some(id) = self.enters.filter(|id| replicas.iter().all(|replica| replica.id != *id)) {
            target.push(Replica { id, role: self.entered_role() });
        }
        target.sort_unstable();
        target
    }

    /// Whether the configuration meets the job's goal.
    pub fn is_reached(&self, replicas: &[Replica]) -> bool {
        let role_of =
            |id: ReplicaId| replicas.iter().find(|replica| replica.id == id).map(|replica| replica.role);
        let entered = self.enters.is_none_or(|id| role_of(id) == Some(self.entered_role()));
        let left = self.leaves.is_none_or(|id| match role_of(id) {
            None => true,
            Some(Role::Learner) => self.leaves_to_learner,
            Some(Role::Voter | Role::Incoming | Role::Outgoing) => false,
        });
        entered && left && !replicas.iter().any(|replica| replica.role.is_half())
    }

    fn entered_role(&self) -> Role {
        if self.enters_as_learner { Role::Learner } else { Role::Voter }
    }
}

/// What a job does.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum JobKind {
    /// Changes a shard's replicas.
    Change(Change),
    /// Empties a node that stays a member.
    Drain(NodeNumber),
    /// Empties a node and removes it.
    Decommission(NodeNumber),
    /// Moves a hash range to another shard.
    Transfer(Transfer),
}

/// The state of a job.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum JobState {
    /// In progress.
    Running = 1,
    /// Being rolled back, or completed if it is too late for a rollback.
    Cancelling = 2,
    /// Completed.
    Done = 3,
    /// Rolled back after a cancellation.
    Cancelled = 4,
    /// Rolled back because it could not complete.
    Failed = 5,
}

impl JobState {
    const ALL: [Self; 5] = [Self::Running, Self::Cancelling, Self::Done, Self::Cancelled, Self::Failed];

    /// The state's number in commands and snapshots.
    pub fn number(self) -> u32 {
        self as u32
    }

    /// The state with this number, if this version knows it.
    pub fn from_number(number: u32) -> Option<Self> {
        Self::ALL.into_iter().find(|state| state.number() == number)
    }

    /// Whether the state is final.
    pub fn has_ended(self) -> bool {
        match self {
            Self::Done | Self::Cancelled | Self::Failed => true,
            Self::Running | Self::Cancelling => false,
        }
    }
}

/// One job.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Job {
    /// The job's number, which is never reused.
    pub number: JobNumber,
    /// The version at which the job last changed.
    pub version: Version,
    /// What it does.
    pub kind: JobKind,
    /// Its state.
    pub state: JobState,
    /// The progress, in bytes for a replica change or a transfer, and in replicas for a drain. `done <= total`.
    pub done: u64,
    /// The value of `done` at completion; 0 = unknown.
    pub total: u64,
    /// Why it failed; otherwise empty.
    pub failure: String,
    /// When it started, in log time; 0 if the cluster did not record that yet.
    pub started_ms: u64,
    /// When it ended, in log time; 0 while it runs, or if the cluster did not record that yet.
    pub ended_ms: u64,
}
