//! The messages between replicas of one group. They mirror `RaftMessage` in `proto/krita/v1/peer.proto`.
//!
//! Messages may be lost, delayed, duplicated and reordered; the protocol stays safe.

use crate::suspect::Marks;
use crate::types::{Entry, Index, ReplicaId, Round, Term};

/// One message from one replica to another of the same group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message<P> {
    /// The sender.
    pub from: ReplicaId,
    /// The receiver. A replica ignores messages for others.
    pub to: ReplicaId,
    /// The sender's term. In a [`Body::PreVote`], and in a reply that grants one, it is instead the term in which the
    /// candidate would campaign.
    pub term: Term,
    /// The content.
    pub body: Body<P>,
    /// The fields used for recovery from data loss.
    pub marks: Marks,
}

/// The kinds of messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Body<P> {
    /// "Would you vote for me in this term?" Changes nothing at the receiver.
    PreVote {
        /// Last index of the sender's log.
        last_index: Index,
        /// The term of the sender's last entry.
        last_term: Term,
    },
    /// The response to a [`Body::PreVote`].
    PreVoteReply {
        /// Whether the pre-vote is granted. If so, the message carries the requested term; otherwise it carries the
        /// voter's own term.
        granted: bool,
    },
    /// "Vote for me."
    Vote {
        /// Last index of the sender's log.
        last_index: Index,
        /// The term of the sender's last entry.
        last_term: Term,
        /// This election is a leadership transfer. The leader has forfeited its lease for the rest of the term, so
        /// voters are released from their promises.
        transfer: bool,
    },
    /// The response to a [`Body::Vote`]; sent only once the vote is durable.
    VoteReply {
        /// Whether the vote was given.
        granted: bool,
    },
    /// Entries, possibly none, that follow (`previous_index`, `previous_term`).
    Append {
        /// Index of the entry before the first of `entries`.
        previous_index: Index,
        /// The term of the entry at `previous_index`.
        previous_term: Term,
        /// The leader's commit index.
        commit: Index,
        /// Consecutive entries, starting at `previous_index + 1`.
        entries: Vec<Entry<P>>,
        /// The leader's newest round when this was sent.
        round: Round,
    },
    /// The response to a [`Body::Append`].
    AppendReply {
        /// The round of the append.
        round: Round,
        /// The result.
        result: AppendResult,
    },
    /// Asserts leadership and carries the commit index. It does not check the follower's log.
    Heartbeat {
        /// The lower of the leader's commit index and what this follower has acknowledged.
        commit: Index,
        /// The round of this heartbeat.
        round: Round,
    },
    /// The response to a [`Body::Heartbeat`], which confirms the leader's term. With a higher term and round 0, it
    /// makes a stale leader step down.
    HeartbeatReply {
        /// The round of the heartbeat.
        round: Round,
    },
    /// The leader asks the receiver to campaign at once.
    TimeoutNow,
    /// The leader proposes to quiesce: everything is replicated, committed and applied.
    Quiesce {
        /// Last index of the leader's log.
        last_index: Index,
        /// The term of the leader's last entry.
        last_term: Term,
    },
    /// The response to a [`Body::Quiesce`].
    QuiesceReply {
        /// Whether the follower has stopped its election timer.
        agreed: bool,
    },
    /// Wakes the receiver if it is quiesced.
    Wake,
}

/// The result of an append.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AppendResult {
    /// The follower's log is durable and matches the leader's up to `matched`.
    Accepted {
        /// The last index up to which the logs are known to match.
        matched: Index,
    },
    /// The follower has no entry (`previous_index`, `previous_term`).
    Rejected {
        /// The append's `previous_index`.
        rejected_index: Index,
        /// The last index at which the follower's log may still agree with the leader's.
        hint_index: Index,
        /// The term of the follower's entry at `hint_index`.
        hint_term: Term,
    },
}
