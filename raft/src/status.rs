//! [`Status`]: a copy of a replica's state, for operators, metrics and tests.

use crate::suspect::SuspectStatus;
use crate::types::{Index, Position, ReplicaId, Term, Time};

/// A role, without its state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RoleKind {
    /// Follows a leader, or waits for one.
    Follower,
    /// Runs a pre-vote.
    PreCandidate,
    /// Requests votes.
    Candidate,
    /// Leads.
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
    /// Its vote in this term.
    pub vote: Option<ReplicaId>,
    /// The leader as far as it knows, which may be itself.
    pub leader: Option<ReplicaId>,
    /// First index still in the log.
    pub first: Index,
    /// Last index of the log.
    pub last: Index,
    /// The term of that entry.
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
    /// The entry that set the configuration in effect; the default for the first one.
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
    /// The next entry to send to it.
    pub next: Index,
    /// How entries are sent to it.
    pub mode: ReplicationMode,
    /// Appends in flight.
    pub inflight: usize,
    /// When its last response arrived.
    pub last_seen_at: Time,
    /// It has reported that it may have lost acknowledged data, so it does not count towards quorums.
    pub suspect: bool,
    /// False if the replica has been removed, and receives entries only so that it learns of its removal.
    pub is_member: bool,
    /// It has caught up enough to become a voter; see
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
    /// Appends follow each other without waiting.
    Pipeline,
    /// A snapshot is in flight; nothing else is sent.
    Snapshot,
}
