//! [`Ready`]: the work that a replica hands to the driver, its order, and what must be durable first. This is the whole
//! I/O contract.

use std::fmt;

use crate::membership::Membership;
use crate::message::Message;
use crate::types::{Entry, HardState, Index, Position, ReadToken, ReadyNumber, ReplicaId, Term};

/// The work that has accumulated since the last call of [`Raft::ready`](crate::Raft::ready).
///
/// The driver
///
/// 1. sends `messages`, which is safe BEFORE anything here is durable;
/// 2. writes the records atomically, in this order: `hard_state`, `truncate_after`, `entries`;
/// 3. once these and the records of every earlier Ready are durable, sends `messages_after` and calls
///    [`Raft::durable`](crate::Raft::durable) with `number`;
/// 4. applies entries up to `apply_through` at any time, and reports that with [`Raft::applied`](crate::Raft::applied);
/// 5. handles the rest (`reads`, `log_loads`, `snapshots`, `changes`) at any time, in order.
///
/// Several Readies may be outstanding. Their records are written in the order of their numbers.
#[derive(Clone, Debug)]
pub struct Ready<P> {
    /// The sequence number of this Ready.
    pub number: ReadyNumber,
    /// The hard state to write, if any. Term and vote must be DURABLE BEFORE `messages_after` are sent. The commit
    /// index is included only to speed up a restart, and need not be durable.
    pub hard_state: Option<HardState>,
    /// If set, remove all entries after this index from the log, atomically with writing `entries`. If `entries` is not
    /// empty, it begins right after this index. The index is never below the commit index.
    pub truncate_after: Option<Index>,
    /// Entries to append, without gaps. They must be DURABLE BEFORE `messages_after` are sent.
    pub entries: Vec<Entry<P>>,
    /// Messages that may be sent BEFORE the records are durable: a leader sends its appends while its own write is
    /// under way.
    pub messages: Vec<Message<P>>,
    /// Messages that may be sent only AFTER the records of this Ready, and of all earlier ones, are durable: votes,
    /// vote requests and acknowledgements of entries.
    pub messages_after: Vec<Message<P>>,
    /// The commit index. On a follower, it may be ahead of the disk, so do not use it for applying.
    pub commit: Index,
    /// The last index that may be applied. The entries up to it are committed, and durable on this replica. It never
    /// decreases.
    pub apply_through: Index,
    /// Reads that were confirmed, or failed.
    pub reads: Vec<ReadOutcome>,
    /// Old entries that the leader needs from the log on disk. Answer each with
    /// [`Raft::log_loaded`](crate::Raft::log_loaded) or [`Raft::log_load_failed`](crate::Raft::log_load_failed).
    pub log_loads: Vec<LogLoad>,
    /// Followers that need a snapshot. Answer each with [`Raft::snapshot_sent`](crate::Raft::snapshot_sent) or
    /// [`Raft::snapshot_failed`](crate::Raft::snapshot_failed).
    pub snapshots: Vec<SnapshotNeeded>,
    /// Changes of leadership and of the group, in order.
    pub changes: Vec<Change>,
}

impl<P> Ready<P> {
    /// Whether there is anything to write.
    pub fn has_records(&self) -> bool {
        self.hard_state.is_some() || self.truncate_after.is_some() || !self.entries.is_empty()
    }
}

/// The result of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadOutcome {
    /// The read is confirmed. It is linearizable once the state machine has applied `index`.
    Done {
        /// The read.
        token: ReadToken,
        /// Serve the read once this entry is applied.
        index: Index,
    },
    /// Leadership ended before the read was confirmed; ask the new leader.
    Failed {
        /// The read.
        token: ReadToken,
    },
}

/// Entries that the leader needs from the log on disk. Each follower has at most one such request open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogLoad {
    /// The follower to which the entries will be sent.
    pub to: ReplicaId,
    /// The first index to read.
    pub from: Index,
    /// The last index to read. The driver may return fewer entries, but at least one.
    pub through: Index,
    /// The limit on the total size of the entries. Return at least one entry, even if it is larger.
    pub bytes_max: usize,
}

/// A follower needs entries that are no longer in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotNeeded {
    /// The follower.
    pub to: ReplicaId,
}

/// The metadata of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotMeta {
    /// The position of the last entry that the snapshot covers.
    pub position: Position,
    /// The membership as of the snapshot's last entry.
    pub membership: Membership,
}

/// A change of leadership or of the group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// This replica now leads, and accepts proposals.
    BecameLeader {
        /// The term in which it leads.
        term: Term,
    },
    /// This replica no longer leads. The outcome of its unapplied proposals of `term` is unknown until their indexes
    /// are applied: a proposal succeeded if the entry at its index has this term.
    LostLeadership {
        /// The term in which it led.
        term: Term,
    },
    /// The known leader has changed, possibly to `None`.
    LeaderKnown {
        /// The current term.
        term: Term,
        /// The leader.
        leader: Option<ReplicaId>,
    },
    /// The configuration in effect has changed; see [`Raft::membership`](crate::Raft::membership). The cause is an
    /// append, a truncation or a snapshot, so the configuration is not necessarily committed.
    Membership {
        /// The position of the entry that set the new configuration.
        set_by: Position,
    },
    /// A [survey](crate::Raft::begin_survey) has succeeded, so this replica applies entries to its own state again. The
    /// driver must keep the persisted suspicion until [`Change::Healed`].
    Reinstated,
    /// This replica has been healed durably, and is no longer suspect. The driver may clear the persisted suspicion at
    /// any time: if it crashes first, the replica is just healed again.
    Healed {
        /// The term in which it was healed.
        term: Term,
    },
}

/// Why a proposal was refused. A refused proposal is never applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProposeError {
    /// This replica is not the leader; retry on the leader, if one is known.
    NotLeader {
        /// The leader.
        leader: Option<ReplicaId>,
    },
    /// Too many proposals are uncommitted; try again when some have committed.
    TooMuchPending,
    /// Leadership is being transferred; retry shortly on the new leader.
    Transferring,
}

/// Why a read was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadError {
    /// This replica is not the leader; retry on the leader, if one is known.
    NotLeader {
        /// The leader.
        leader: Option<ReplicaId>,
    },
    /// Too many reads are pending.
    TooMuchPending,
}

/// Why leadership cannot be transferred.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransferError {
    /// This replica is not the leader; retry on the leader, if one is known.
    NotLeader {
        /// The leader.
        leader: Option<ReplicaId>,
    },
    /// The target is not another voter.
    NotAnotherVoter,
    /// Another transfer is under way.
    InProgress,
    /// The target is suspect and may not lead.
    Suspect,
}

/// Why a campaign was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CampaignError {
    /// This replica is already the leader.
    AlreadyLeader,
    /// This replica is not a voter.
    NotVoter,
    /// A leader's lease may rely on this replica's promise, because the replica has recently started or received a
    /// message from a leader.
    Promised,
    /// This replica is suspect: it may have lost acknowledged entries or a vote.
    Suspect,
}

impl fmt::Display for ProposeError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ProposeError::NotLeader { leader } => not_leader(formatter, *leader),
            ProposeError::TooMuchPending => formatter.write_str("too many uncommitted proposals"),
            ProposeError::Transferring => formatter.write_str("leadership is being transferred"),
        }
    }
}

impl fmt::Display for ReadError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ReadError::NotLeader { leader } => not_leader(formatter, *leader),
            ReadError::TooMuchPending => formatter.write_str("too many pending reads"),
        }
    }
}

impl fmt::Display for TransferError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            TransferError::NotLeader { leader } => not_leader(formatter, *leader),
            TransferError::NotAnotherVoter => {
                formatter.write_str("the target must be a voter other than the leader")
            }
            TransferError::InProgress => formatter.write_str("another leadership transfer is in progress"),
            TransferError::Suspect => formatter.write_str("the target may have lost acknowledged entries"),
        }
    }
}

impl fmt::Display for CampaignError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            CampaignError::AlreadyLeader => "the replica is already the leader",
            CampaignError::NotVoter => "the replica is not a voter",
            CampaignError::Promised => "the replica started or received a message from a leader too recently",
            CampaignError::Suspect => "the replica may have lost acknowledged entries",
        })
    }
}

fn not_leader(formatter: &mut fmt::Formatter<'_>, leader: Option<ReplicaId>) -> fmt::Result {
    match leader {
        Some(leader) => write!(formatter, "not the leader; the leader is replica {leader}"),
        None => formatter.write_str("not the leader, and no leader is known"),
    }
}

impl std::error::Error for ProposeError {}
impl std::error::Error for ReadError {}
impl std::error::Error for TransferError {}
impl std::error::Error for CampaignError {}
