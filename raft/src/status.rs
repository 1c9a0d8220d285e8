//! [`Status`]: a copy of a replica's state, for operators, metrics and tests.

use crate::suspect::SuspectStatus;
use crate::types::{Index, Position, ReplicaId, Term, Time};

/// A role, without its state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RoleKind {
    /// The replica follows a leader, or waits for one.
    Follower,
    /// The replica is running a pre-vote.
    PreCandidate,
    /// The replica is requesting votes.
    Candidate,
    /// The replica is the leader.
    Leader,
}

/// A replica's state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// The replica.
    pub id: ReplicaId,
    /// Its role.
    pub role: RoleKind,
    /// Its term.
    pub term: Term,
    /// The candidate for which the replica voted in this term.
    pub vote: Option<ReplicaId>,
    /// The leader known to this replica, which may be the replica itself.
    pub leader: Option<ReplicaId>,
    /// First index still in the log.
    pub first: Index,
    /// Last index of the log.
    pub last: Index,
    /// The term of the log's last entry.
    pub last_term: Term,
    /// The last durable entry.
    pub durable: Index,
    /// Commit index.
    pub commit: Index,
    /// Applied index.
    pub applied: Index,
    /// The group is quiesced.
    pub quiesced: bool,
    /// The end of a leader's lease: until then, reads need no quorum. `None` if there is no lease.
    pub lease_until: Option<Time>,
    /// The target of a leadership transfer in progress.
    pub transferring_to: Option<ReplicaId>,
    /// The position of the entry that set the configuration in effect. It is the default value for the initial
    /// configuration.
    pub configuration_set_by: Position,
    /// Set while this replica may have lost acknowledged data.
    pub suspect: Option<SuspectStatus>,
    /// What a leader knows of the other members; empty for other roles.
    pub followers: Vec<FollowerStatus>,
}

/// What a leader knows of one other member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FollowerStatus {
    /// The member.
    pub id: ReplicaId,
    /// The index up to which the member's log is durable and matches the leader's.
    pub matched: Index,
    /// The index of the next entry to send to the member.
    pub next: Index,
    /// How entries are sent to the member.
    pub mode: ReplicationMode,
    /// Appends in flight.
    pub inflight: usize,
    /// When the member's last response arrived.
    pub last_seen_at: Time,
    /// True if the member has reported that it may have lost acknowledged data. It then does not count towards quorums.
    pub suspect: bool,
    /// False if the replica has been removed, and receives entries only so that it learns of its removal.
    pub is_member: bool,
    /// True if the member has caught up enough to become a voter; see
    /// [`Raft::propose_configuration`](crate::Raft::propose_configuration).
    pub is_caught_up: bool,
    /// The number of catch-up rounds that the member has completed under this leader.
    pub catch_up_rounds: u64,
}

/// How a leader sends entries to a follower.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicationMode {
    /// One append at a time, to find where the logs agree.
    Probe,
    /// Appends are sent without waiting for earlier ones to be acknowledged.
    Pipeline,
    /// A snapshot is in flight; nothing else is sent.
    Snapshot,
}
