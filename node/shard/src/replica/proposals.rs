//! The requests that wait for the entries which this replica has proposed. Owned by the replica.
//!
//! A term and an index identify an entry. If the entry that is applied at a proposal's index has the proposal's term,
//! it is the proposed one. Otherwise the proposed one will never be applied. A deposed leader therefore waits briefly:
//! it applies what its successor commits, and can still report the outcomes to its clients. An outcome is unknown only
//! if nothing is applied at that index in time.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use futures_channel::oneshot;
use krita_node_failure::Failure;
use krita_node_machine::Outcome;
use krita_node_metadata as meta;
use krita_node_request::metrics::Milestones;
use krita_node_request::responder::Responder;
use krita_node_request::validated::{Action, Condition, Identity, Write};
use krita_raft::{Index, Term};
use krita_runtime::Instant;

use crate::replica::parts::PartsWaiter;
use crate::replica::patch::PatchWaiter;

/// How long a deposed leader waits for its successor to commit: a few heartbeats, and less than a client's timeout.
const SUCCESSOR_WAIT_MAX: Duration = Duration::from_millis(500);

/// The core's time and feature version for one proposal. `handles::LeaderHandle` creates it.
#[derive(Clone, Copy, Debug)]
pub struct Stamp {
    pub now: Instant,
    /// The core's log clock, in milliseconds since 1970.
    pub clock_ms: u64,
    /// The cluster's feature version.
    pub feature: u32,
    /// The epoch of the standby record; `None` unless the cluster is a primary.
    pub primary_epoch: Option<u64>,
}

/// A proposed entry and its waiter.
pub struct Proposal {
    index: Index,
    term: Term,
    /// The command's position in its entry.
    position: u16,
    deadline: Instant,
    proposed_at: Instant,
    /// When the write to this node's disk began and ended.
    written: Option<(Instant, Instant)>,
    /// When the entry was committed and durable here, so that it could be applied.
    replicated_at: Option<Instant>,
    pub waiter: Waiter,
}

impl Proposal {
    pub fn deadline(&self) -> Instant {
        self.deadline
    }

    /// When the entry passed each stage; `None` if another leader committed it.
    pub(crate) fn milestones(&self) -> Option<Milestones> {
        let ((appended, flushed), replicated) = self.written.zip(self.replicated_at)?;
        Some(Milestones { proposed: self.proposed_at, appended, flushed, replicated })
    }
}

/// The recipient of a proposal's outcome.
#[allow(clippy::large_enum_variant, reason = "boxing the common variant would cost every put an allocation")]
pub enum Waiter {
    /// The sender of a write.
    Write { responder: Responder, shape: ReplyShape, identity: Option<Identity> },
    /// The sender of a batch with patches.
    Patch(Box<PatchWaiter>),
    /// The sender of a batch whose parts share the entry.
    Parts(Box<PartsWaiter>),
    /// A task of this core that has proposed a step.
    Step(oneshot::Sender<Result<Outcome, Failure>>, Option<Identity>),
    /// A task of this core that has proposed a command of the meta group.
    Meta(oneshot::Sender<Result<meta::Outcome, Failure>>),
}

impl Waiter {
    /// The requests to which the entry can give an outcome.
    pub(super) fn identities(&self) -> &[Identity] {
        match self {
            Self::Write { identity, .. } | Self::Step(_, identity) => identity.as_slice(),
            Self::Patch(waiter) => waiter.identity.as_slice(),
            Self::Parts(waiter) => &waiter.identities,
            Self::Meta(_) => &[],
        }
    }

    pub fn fail(self, failure: Failure) {
        match self {
            Self::Write { responder, .. } => responder.fail(&failure),
            Self::Patch(waiter) => waiter.responder.fail(&failure),
            Self::Parts(waiter) => waiter.fail(&failure),
            // The waiting task may have ended.
            Self::Step(sender, _) => drop(sender.send(Err(failure))),
            Self::Meta(sender) => drop(sender.send(Err(failure))),
        }
    }
}

/// The outcome of an entry.
pub enum EntryOutcome {
    /// A write.
    Write(Outcome),
    /// A command of the meta group.
    Meta(meta::Outcome),
}

/// What is needed to build the reply to a write from its outcome.
pub enum ReplyShape {
    /// A `WriteReply`.
    Single,
    /// A `BatchReply` with `operations` results. `gets` has the position and key of each get, and `renewals` the
    /// position and unchanged version of each renewal.
    Batch {
        operations: usize,
        gets: Vec<(usize, Bytes)>,
        adds: Box<[BatchAdd]>,
        renewals: Box<[(usize, u64)]>,
    },
}

/// What the response needs to know about an add.
pub struct BatchAdd {
    pub position: usize,
    pub key: Bytes,
    pub return_value: bool,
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
                | Action::Patch(..)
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
    pub fn position(&self, write: u32) -> u32 {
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

/// The proposals that are not applied yet, in index order.
#[derive(Default)]
pub struct Proposals {
    waiting: VecDeque<Proposal>,
    /// The requests that have ended while their entries can still be applied. Raft and the dry run bound those entries.
    overdue: Vec<(Term, Index, Identity)>,
}

impl Proposals {
    /// Adds a proposal that Raft has appended at this term and index.
    #[inline]
    pub fn push(&mut self, now: Instant, at: (Term, Index), deadline: Instant, waiter: Waiter) {
        self.push_at(now, at, 0, deadline, waiter);
    }

    /// Like [`Self::push`], for the command at a position of the entry.
    pub(super) fn push_at(
        &mut self,
        now: Instant,
        (term, index): (Term, Index),
        position: u16,
        deadline: Instant,
        waiter: Waiter,
    ) {
        // These proposals are from an earlier term. This replica's log no longer has them, but another replica may
        // still commit them.
        while self.waiting.back().is_some_and(|last| (last.index, last.position) >= (index, position)) {
            let Some(lost) = self.waiting.pop_back() else { break };
            lost.waiter.fail(Failure::unknown_outcome("leadership was lost before the write was replicated"));
        }
        let (written, replicated_at) = (None, None);
        let proposal =
            Proposal { index, term, position, deadline, proposed_at: now, written, replicated_at, waiter };
        self.waiting.push_back(proposal);
    }

    /// Records that the log is durable through this index, by a write that lasted from `began` to `ended`.
    pub(crate) fn record_written(&mut self, began: Instant, ended: Instant, through: Index) {
        let written = self.through(through).take_while(|proposal| proposal.written.is_none());
        written.for_each(|proposal| proposal.written = Some((began, ended)));
    }

    /// Records that the log is committed, and durable on this node, through this index.
    pub(crate) fn record_replicated(&mut self, now: Instant, through: Index) {
        let replicated = self.through(through).take_while(|proposal| proposal.replicated_at.is_none());
        replicated.for_each(|proposal| proposal.replicated_at = Some(now));
    }

    /// The proposals up to and including an index, newest first.
    fn through(&mut self, index: Index) -> impl Iterator<Item = &mut Proposal> {
        let end = self.waiting.partition_point(|proposal| proposal.index <= index);
        self.waiting.range_mut(..end).rev()
    }

    /// Takes the proposal of the command that is being applied. If a different entry has replaced the proposed one,
    /// fails all its proposals as not applied.
    pub fn take(&mut self, term: Term, index: Index, position: u16) -> Option<Proposal> {
        // No earlier proposal may remain. Otherwise a client could receive the outcome of another entry.
        assert!(
            self.waiting.front().is_none_or(|first| (first.index, first.position) >= (index, position)),
            "no proposed command is skipped"
        );
        if self.waiting.front().is_some_and(|first| first.index == index && first.term != term) {
            let message = "a new leader replaced the write's log entry; this attempt was not applied";
            self.fail_entry(index, &Failure::unavailable(message));
        }
        self.waiting.pop_front_if(|first| (first.index, first.position) == (index, position))
    }

    /// Fails the proposals of an entry that is not applied as it was proposed.
    pub(super) fn fail_entry(&mut self, index: Index, failure: &Failure) {
        while let Some(proposal) = self.waiting.pop_front_if(|first| first.index == index) {
            proposal.waiter.fail(failure.clone());
        }
    }

    /// The number of unapplied commands that have joined the entry of another.
    pub(super) fn joined(&self) -> u64 {
        self.waiting.iter().filter(|proposal| proposal.position > 0).count() as u64
    }

    /// Called when a later term begins: limits the wait for the next leader's entries.
    pub(crate) fn shorten_deadlines(&mut self, now: Instant) {
        for proposal in &mut self.waiting {
            proposal.deadline = proposal.deadline.min(now + SUCCESSOR_WAIT_MAX);
        }
    }

    /// Fails the proposals whose deadline has passed.
    pub fn expire(&mut self, now: Instant) {
        if self.waiting.iter().all(|proposal| proposal.deadline > now) {
            return;
        }
        for proposal in std::mem::take(&mut self.waiting) {
            match proposal.deadline <= now {
                true => {
                    let Proposal { term, index, waiter, .. } = proposal;
                    self.overdue.extend(waiter.identities().iter().map(|identity| (term, index, *identity)));
                    waiter.fail(Failure::unknown_outcome(
                        "the deadline passed while the write was being replicated",
                    ));
                }
                false => self.waiting.push_back(proposal),
            }
        }
    }

    /// Fails all proposals with an unknown outcome.
    pub fn abandon(&mut self, reason: &str) {
        for proposal in self.waiting.drain(..) {
            proposal.waiter.fail(Failure::unknown_outcome(reason));
        }
    }

    /// Forgets the overdue requests that are decided now that this entry is applied.
    pub(super) fn forget_overdue(&mut self, applied: (Term, Index)) {
        // An entry of an earlier term can never follow this one.
        self.overdue.retain(|(term, index, _)| (*term, *index) > applied);
    }

    /// Whether an entry after `applied` has a copy of the request.
    pub(super) fn has_copy(&self, identity: Identity, applied: (Term, Index)) -> bool {
        self.waiting.iter().flat_map(|proposal| proposal.waiter.identities()).any(|it| it.covers(identity))
            || self
                .overdue
                .iter()
                .any(|(term, index, other)| other.covers(identity) && (*term, *index) > applied)
    }

    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use krita_proto::error::ErrorCode;

    type Reply = oneshot::Receiver<Result<meta::Outcome, Failure>>;

    fn at(milliseconds: u64) -> Instant {
        Instant::default() + Duration::from_millis(milliseconds)
    }

    fn propose(proposals: &mut Proposals, term: u64, index: u64) -> Reply {
        let (sender, receiver) = oneshot::channel();
        proposals.push(at(0), (Term(term), Index(index)), at(5_000), Waiter::Meta(sender));
        receiver
    }

    /// The error code that the waiter has received; `None` if it is still waiting.
    fn failure(reply: &mut Reply) -> Option<ErrorCode> {
        reply.try_recv().expect("the waiter is not dropped").map(|result| result.expect_err("a failure").code)
    }

    #[test]
    fn entries_of_the_next_leader_decide_the_outcome_of_pending_proposals() {
        let mut proposals = Proposals::default();
        let (mut first, mut second) = (propose(&mut proposals, 3, 7), propose(&mut proposals, 3, 8));
        proposals.shorten_deadlines(at(100));
        assert!(proposals.take(Term(2), Index(6), 0).is_none(), "nothing was proposed at this index");
        assert!(proposals.take(Term(3), Index(7), 0).is_some(), "the successor committed this entry");
        assert!(proposals.take(Term(4), Index(8), 0).is_none());
        assert_eq!(failure(&mut second), Some(ErrorCode::Unavailable), "not applied, and never will be");
        assert!(first.try_recv().is_err(), "the caller of `take` has dropped the waiter");
    }

    #[test]
    fn each_command_of_a_shared_entry_finds_its_own_proposal() {
        let mut proposals = Proposals::default();
        let mut replies =
            [(7, 0, 100), (7, 1, 900), (8, 0, 900), (8, 1, 900)].map(|(index, position, ms)| {
                let (sender, receiver) = oneshot::channel();
                proposals.push_at(at(0), (Term(3), Index(index)), position, at(ms), Waiter::Meta(sender));
                receiver
            });
        proposals.expire(at(100));
        assert!(proposals.take(Term(3), Index(7), 0).is_none(), "it has expired");
        assert!(proposals.take(Term(3), Index(7), 1).is_some());
        assert!(proposals.take(Term(4), Index(8), 0).is_none());
        assert!(replies[2..].iter_mut().all(|reply| failure(reply) == Some(ErrorCode::Unavailable)));
    }

    #[test]
    fn undecided_proposal_expires_with_unknown_outcome() {
        let mut proposals = Proposals::default();
        let mut reply = propose(&mut proposals, 3, 7);
        proposals.shorten_deadlines(at(100));
        proposals.expire(at(599));
        assert_eq!(failure(&mut reply), None);
        proposals.expire(at(600));
        assert_eq!(failure(&mut reply), Some(ErrorCode::UnknownOutcome));
        assert!(proposals.is_empty());
    }

    /// A third replica may still have the old entry, win an election, and commit it.
    #[test]
    fn truncated_proposal_has_unknown_outcome() {
        let mut proposals = Proposals::default();
        let (mut kept, mut lost) = (propose(&mut proposals, 3, 7), propose(&mut proposals, 3, 8));
        let mut new = propose(&mut proposals, 5, 8);
        assert_eq!(failure(&mut lost), Some(ErrorCode::UnknownOutcome));
        assert_eq!((failure(&mut kept), failure(&mut new)), (None, None));
    }
}
