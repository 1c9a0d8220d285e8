//! Requests that wait for what this replica proposed to its group.
//!
//! Term and index name an entry. If the entry that is applied at the index has the same term, it is the proposed one;
//! if not, the proposed one never will be applied. So a replica that loses the leadership waits for a moment: it
//! applies what the next leader commits, and can still tell its callers how their writes ended. Only if nothing is
//! applied there is an outcome unknown.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use futures_channel::oneshot;
use krita_node_api::metrics::Milestones;
use krita_node_api::request::{Action, Condition, Write};
use krita_node_api::responder::Responder;
use krita_node_base::failure::Failure;
use krita_node_machine::Outcome;
use krita_node_meta as meta;
use krita_raft::{Index, Term};
use krita_runtime::Instant;

use crate::replica::patch::PatchWaiter;

/// How long a replica waits for the next leader to commit: a few heartbeats, and less than clients wait for this
/// node.
const SETTLED_WITHIN: Duration = Duration::from_millis(500);

/// What a core knows when one of its replicas proposes a write.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Stamp {
    pub(crate) now: Instant,
    /// The time for the log; see `clock`.
    pub(crate) clock_ms: u64,
    /// The cluster's feature version.
    pub(crate) feature: u32,
}

/// An entry that somebody waits for.
pub(crate) struct Proposal {
    index: Index,
    term: Term,
    deadline: Instant,
    proposed_at: Instant,
    /// When the write to this node's disk began and ended.
    written: Option<(Instant, Instant)>,
    /// When a quorum had it.
    replicated_at: Option<Instant>,
    pub(crate) waiter: Waiter,
}

impl Proposal {
    pub(crate) fn deadline(&self) -> Instant {
        self.deadline
    }

    /// `None`: another leader committed it.
    pub(crate) fn milestones(&self) -> Option<Milestones> {
        let ((appended, flushed), replicated) = self.written.zip(self.replicated_at)?;
        Some(Milestones { proposed: self.proposed_at, appended, flushed, replicated })
    }
}

/// Who waits for it.
#[allow(clippy::large_enum_variant, reason = "boxing the common variant would cost every put an allocation")]
pub(crate) enum Waiter {
    /// Whoever sent a write.
    Write { responder: Responder, shape: ReplyShape },
    /// The sender of a batch with patches.
    Patch(Box<PatchWaiter>),
    /// A task of this core, with a step of a transaction.
    Step(oneshot::Sender<Result<Outcome, Failure>>),
    /// A task of this core, with a command of the meta group.
    Meta(oneshot::Sender<Result<meta::Outcome, Failure>>),
}

impl Waiter {
    pub(crate) fn fail(self, failure: Failure) {
        match self {
            Self::Write { responder, .. } => responder.fail(&failure),
            Self::Patch(waiter) => waiter.responder.fail(&failure),
            // The task may have ended; then there is nobody to tell.
            Self::Step(sender) => drop(sender.send(Err(failure))),
            Self::Meta(sender) => drop(sender.send(Err(failure))),
        }
    }
}

/// The outcome of an entry.
pub(crate) enum EntryOutcome {
    /// A write.
    Write(Outcome),
    /// A command of the meta group.
    Meta(meta::Outcome),
}

/// How a write is answered.
pub(crate) enum ReplyShape {
    /// By a WriteReply.
    Single,
    /// By a BatchReply with this many results; the gets among them by position, and the renewals with the version
    /// that they keep.
    Batch {
        operations: usize,
        gets: Vec<(usize, Bytes)>,
        adds: Box<[BatchAdd]>,
        renewals: Box<[(usize, u64)]>,
    },
}

/// What the response needs to know about an add.
pub(crate) struct BatchAdd {
    pub(crate) position: usize,
    pub(crate) key: Bytes,
    pub(crate) return_value: bool,
}

impl ReplyShape {
    pub(super) fn of(write: &Write) -> Self {
        if !write.is_batch {
            return Self::Single;
        }
        let gets =
            write.operations.iter().enumerate().filter_map(|(position, operation)| match operation.action {
                Action::Get => Some((position, operation.key.clone())),
                Action::Put(_)
                | Action::PutExpiring(..)
                | Action::Delete
                | Action::Add { .. }
                | Action::Touch { .. }
                | Action::Renew { .. }
                | Action::Patch(_)
                | Action::Check => None,
            });
        let adds = write.operations.iter().enumerate().filter_map(|(position, operation)| {
            let Action::Add { return_value, .. } = operation.action else { return None };
            Some(BatchAdd { position, key: operation.key.clone(), return_value })
        });
        let renewals = write.operations.iter().enumerate().filter_map(|(position, operation)| {
            let Some(Condition::Version(version)) = operation.condition else { return None };
            operation.action.is_renewal().then_some((position, version))
        });
        let (gets, adds, renewals) = (gets.collect(), adds.collect(), renewals.collect());
        Self::Batch { operations: write.operations.len(), gets, adds, renewals }
    }

    /// The key of the add at this position of the request.
    pub(crate) fn add_key(&self, position: usize) -> Option<&Bytes> {
        let Self::Batch { adds, .. } = self else { return None };
        adds.iter().find(|add| add.position == position).map(|add| &add.key)
    }

    /// The position of a write among all operations of the request. The command numbers only writes, since gets are
    /// not part of it.
    pub(crate) fn position(&self, write: u32) -> u32 {
        match self {
            Self::Single => write,
            Self::Batch { operations, gets, .. } => {
                let is_write =
                    |position: &usize| gets.binary_search_by_key(position, |(get, _)| *get).is_err();
                let position = (0..*operations).filter(is_write).nth(write as usize);
                position.and_then(|position| u32::try_from(position).ok()).unwrap_or(write)
            }
        }
    }
}

/// What was proposed here and is not applied yet, by rising index.
#[derive(Default)]
pub(crate) struct Proposals {
    waiting: VecDeque<Proposal>,
}

impl Proposals {
    /// Adds a proposal that Raft has accepted, with its place.
    pub(crate) fn push(
        &mut self,
        now: Instant,
        (term, index): (Term, Index),
        deadline: Instant,
        waiter: Waiter,
    ) {
        // These are from an earlier leadership. This log lost them, but another replica may still commit them.
        while self.waiting.back().is_some_and(|last| last.index >= index) {
            let Some(lost) = self.waiting.pop_back() else { break };
            lost.waiter.fail(Failure::unknown_outcome("leadership was lost before the write was replicated"));
        }
        let (written, replicated_at) = (None, None);
        let proposal = Proposal { index, term, deadline, proposed_at: now, written, replicated_at, waiter };
        self.waiting.push_back(proposal);
    }

    /// This node's disk has the log up to here, by a write that began and ended then.
    pub(crate) fn record_written(&mut self, began: Instant, ended: Instant, through: Index) {
        let written = self.through(through).take_while(|proposal| proposal.written.is_none());
        written.for_each(|proposal| proposal.written = Some((began, ended)));
    }

    /// Notes that a quorum has the log up to here.
    pub(crate) fn record_replicated(&mut self, now: Instant, through: Index) {
        let replicated = self.through(through).take_while(|proposal| proposal.replicated_at.is_none());
        replicated.for_each(|proposal| proposal.replicated_at = Some(now));
    }

    /// Those up to an index, the last first.
    fn through(&mut self, index: Index) -> impl Iterator<Item = &mut Proposal> {
        let end = self.waiting.partition_point(|proposal| proposal.index <= index);
        self.waiting.range_mut(..end).rev()
    }

    /// Takes the proposal whose entry is applied now. If another entry took its place, its caller is told that the
    /// write was not applied.
    pub(crate) fn take(&mut self, term: Term, index: Index) -> Option<Proposal> {
        // Otherwise a caller would be told the outcome of another entry.
        assert!(self.waiting.front().is_none_or(|first| first.index >= index), "each index has its turn");
        if self.waiting.front().is_none_or(|first| first.index > index) {
            return None;
        }
        let proposal = self.waiting.pop_front()?;
        if proposal.term == term {
            return Some(proposal);
        }
        let message = "a new leader replaced the write's log entry; it was not applied";
        proposal.waiter.fail(Failure::unavailable(message));
        None
    }

    /// Called when another leader takes over: limits how long proposals wait.
    pub(crate) fn shorten_deadlines(&mut self, now: Instant) {
        for proposal in &mut self.waiting {
            proposal.deadline = proposal.deadline.min(now + SETTLED_WITHIN);
        }
    }

    /// Fails those whose deadline has passed.
    pub(crate) fn expire(&mut self, now: Instant) {
        if self.waiting.iter().all(|proposal| proposal.deadline > now) {
            return;
        }
        for proposal in std::mem::take(&mut self.waiting) {
            match proposal.deadline <= now {
                true => proposal.waiter.fail(Failure::unknown_outcome(
                    "the deadline passed while the write was being replicated",
                )),
                false => self.waiting.push_back(proposal),
            }
        }
    }

    /// Fails all with an unknown outcome.
    pub(crate) fn abandon(&mut self, reason: &str) {
        for proposal in self.waiting.drain(..) {
            proposal.waiter.fail(Failure::unknown_outcome(reason));
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use krita_proto::error::ErrorCode;

    type Told = oneshot::Receiver<Result<meta::Outcome, Failure>>;

    fn at(milliseconds: u64) -> Instant {
        Instant::default() + Duration::from_millis(milliseconds)
    }

    fn propose(proposals: &mut Proposals, term: u64, index: u64) -> Told {
        let (sender, receiver) = oneshot::channel();
        proposals.push(at(0), (Term(term), Index(index)), at(5_000), Waiter::Meta(sender));
        receiver
    }

    /// The code of the failure that was told; `None`: nothing yet.
    fn failure(told: &mut Told) -> Option<ErrorCode> {
        told.try_recv().expect("somebody answers").map(|answer| answer.expect_err("a failure").code)
    }

    #[test]
    fn what_another_leader_commits_tells_how_a_proposal_ended() {
        let mut proposals = Proposals::default();
        let (mut first, mut second) = (propose(&mut proposals, 3, 7), propose(&mut proposals, 3, 8));
        proposals.shorten_deadlines(at(100));
        assert!(proposals.take(Term(2), Index(6)).is_none(), "nobody waits for that");
        assert!(proposals.take(Term(3), Index(7)).is_some(), "theirs");
        assert!(proposals.take(Term(4), Index(8)).is_none());
        assert_eq!(failure(&mut second), Some(ErrorCode::Unavailable), "not applied, and never will be");
        assert!(first.try_recv().is_err(), "the answer is up to whoever took it");
    }

    #[test]
    fn what_nobody_settles_is_unknown_soon() {
        let mut proposals = Proposals::default();
        let mut told = propose(&mut proposals, 3, 7);
        proposals.shorten_deadlines(at(100));
        proposals.expire(at(599));
        assert_eq!(failure(&mut told), None);
        proposals.expire(at(600));
        assert_eq!(failure(&mut told), Some(ErrorCode::UnknownOutcome));
        assert!(proposals.is_empty());
    }

    /// A third replica may have the old entry, come to lead, and commit it.
    #[test]
    fn what_this_log_lost_may_yet_be_committed() {
        let mut proposals = Proposals::default();
        let (mut kept, mut lost) = (propose(&mut proposals, 3, 7), propose(&mut proposals, 3, 8));
        let mut new = propose(&mut proposals, 5, 8);
        assert_eq!(failure(&mut lost), Some(ErrorCode::UnknownOutcome));
        assert_eq!((failure(&mut kept), failure(&mut new)), (None, None));
    }
}
