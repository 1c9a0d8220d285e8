//! Executes the steps of two-phase commit on the shards that this core leads.
//!
//! A prepare or a finish from a batch is usually proposed at once, and answered in the round that applies it. Only a
//! step that must wait for something else, or that arrives as a request, gets a task.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use krita_node_failure::Failure;
use krita_node_machine::Outcome;
use krita_node_machine::command::history::HistoryStep;
use krita_node_machine::command::step::{Decision, KeyRange, Step, TransactionId};
use krita_node_machine::command::unique::Clearance;
use krita_node_machine::unique::Demands;
use krita_node_request::responder::Responder;
use krita_node_request::validated::transaction::{
    IfUndecided, ScannedRange, StepAction, StepRequest, step_from_wire,
};
use krita_node_request::validated::{ClientRequest, KeyOperation, KeyOperationExt as _};
use krita_node_shard::write_rules::Origin;
use krita_proto::ring::HashRange;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_proto::v1::TransactionState;
use krita_runtime::{Instant, TaskClass};

use crate::transaction::claimant::{Claiming, Verdict, claim};
use crate::transaction::finisher::Finisher;
use crate::transaction::host::{ParticipantHost, Proposal, part_moved, shard_closed, shard_left};
use crate::transaction::listing::list_locks;
use crate::transaction::lock_manager::{Adds, Guard, LockManager, Request, WaitError, claims_of};
use crate::transaction::lock_queue::Priority;
use crate::transaction::outbox::{Caller, Outbox};
use crate::transaction::query_locks::QueryLocks;
use crate::transaction::resolver::Resolver;
use crate::transaction::shard_reader::Reads;
use crate::transaction::unique_values::{await_fences, has_values_per_tag};
use crate::transaction::wire::{STEP_TIMEOUT, StepResult, step_reply};

/// A transaction's operations and ranges on one shard.
struct PrepareRequest {
    transaction: TransactionId,
    priority: Priority,
    operations: Vec<KeyOperation>,
    ranges: Vec<ScannedRange>,
    /// The part of the ring in which `ranges` are checked; `None` without ranges.
    scope: Option<HashRange>,
    clearance: Option<Clearance>,
    narrows_queries: bool,
}

/// How a step from a batch has started.
enum Start<H: ParticipantHost> {
    Done(StepResult),
    /// A prepare holds its keys until its entry is applied.
    Proposed(Proposal, Option<Guard<H>>),
    MustWait(StepRequest),
}

/// A step without a task, whose entry is not applied yet.
struct Proposed<H: ParticipantHost> {
    caller: Caller,
    shard: ShardNumber,
    transaction: TransactionId,
    proposal: Proposal,
    /// `None` for a finish.
    guard: Option<Guard<H>>,
}

pub struct Participant<H: ParticipantHost> {
    host: H,
    locks: Rc<LockManager<H>>,
    finisher: Rc<Finisher<H>>,
    resolver: Rc<Resolver<H>>,
    outbox: Rc<Outbox<H>>,
    /// Raft bounds the unapplied entries.
    proposed: RefCell<Vec<Proposed<H>>>,
    /// The numbers of the attempts that this core's coordinator is working on.
    attempts: RefCell<BTreeSet<u64>>,
}

impl<H: ParticipantHost> Participant<H> {
    pub(super) fn new(
        host: H,
        locks: Rc<LockManager<H>>,
        finisher: Rc<Finisher<H>>,
        resolver: Rc<Resolver<H>>,
        outbox: Rc<Outbox<H>>,
    ) -> Self {
        let (proposed, attempts) = Default::default();
        Self { host, locks, finisher, resolver, outbox, proposed, attempts }
    }

    /// Until [`Self::end_attempt`], a shard that asks about the attempt is told to wait for its decision.
    pub(super) fn begin_attempt(&self, attempt: &TransactionId) {
        self.attempts.borrow_mut().insert(attempt.number);
    }

    pub(super) fn end_attempt(&self, attempt: &TransactionId) {
        self.attempts.borrow_mut().remove(&attempt.number);
    }

    /// Executes one step and sends the response.
    pub async fn execute(
        self: Rc<Self>,
        shard: ShardNumber,
        request: StepRequest,
        deadline: Instant,
        responder: Responder,
    ) {
        responder.result(self.step(shard, request, deadline).await);
    }

    /// Starts a step from a batch. The caller always gets a response.
    pub(super) fn receive(self: &Rc<Self>, caller: Caller, message: v1::TransactionStep) {
        let shard = ShardNumber(message.shard);
        let deadline = self.host.now() + STEP_TIMEOUT.min(Duration::from_millis(message.timeout_ms.into()));
        let request = match step_from_wire(message) {
            Ok(_) if self.host.inspect(shard, |it| it.is_leader()) != Some(true) => {
                return self.outbox.respond(caller, Err(self.outbox.not_leader(shard)));
            }
            Ok(request) => request,
            Err(failure) => return self.outbox.respond(caller, Err(failure)),
        };
        let transaction = request.transaction;
        match self.start(shard, request, deadline) {
            Start::Done(result) => self.outbox.respond(caller, result),
            Start::Proposed(proposal, guard) => {
                self.proposed.borrow_mut().push(Proposed { caller, shard, transaction, proposal, guard });
            }
            Start::MustWait(request) => {
                let participant = self.clone();
                self.host.runtime().spawn(TaskClass::Foreground, "transaction-step", async move {
                    participant.outbox.respond(caller, participant.step(shard, request, deadline).await);
                });
            }
        }
    }

    /// Responds to the steps without a task whose entries are applied, or have failed.
    pub(super) fn respond_to_applied(&self) {
        self.proposed.borrow_mut().retain_mut(|Proposed { caller, shard, transaction, proposal, guard }| {
            let Some(outcome) = proposal.try_recv().transpose() else { return true };
            let result = match (outcome.unwrap_or_else(shard_closed), guard.is_some()) {
                (Err(failure), _) => Err(failure),
                (Ok(Outcome::Prepared { version }), true) => {
                    Ok(step_reply(TransactionState::Prepared, version))
                }
                (Ok(rejected), true) => self.rejection(*shard, transaction, &rejected),
                (Ok(_), false) => Ok(step_reply(TransactionState::Finished, 0)),
            };
            if let Some(priority) = guard.take().map(|guard| guard.priority()) {
                self.locks.release(*shard, priority);
            }
            self.outbox.respond(*caller, result);
            false
        });
    }

    /// Proposes a prepare or a finish if [`Self::step`] would do so without a wait.
    fn start(&self, shard: ShardNumber, request: StepRequest, deadline: Instant) -> Start<H> {
        let (transaction, priority) = (request.transaction, priority_of(&request));
        let is_prepared =
            || self.host.transactions(shard, |known| known.is_prepared(&transaction)) == Some(true);
        let started = match &request.action {
            // Without its prepare, a finish must wait until the shard has applied all earlier entries.
            StepAction::Finish(decision) if is_prepared() => {
                let proposal = self.finisher.propose(shard, transaction, *decision, deadline);
                return proposal
                    .map_or_else(|| Start::Done(Err(shard_left())), |it| Start::Proposed(it, None));
            }
            StepAction::Prepare { operations, ranges, clearance, .. }
                if ranges.is_empty() && !operations.iter().any(KeyOperation::has_value_condition) =>
            {
                self.start_prepare(shard, (transaction, priority), operations, *clearance, deadline)
            }
            _ => Ok(None),
        };
        let start = started.unwrap_or_else(|failure| Some(Start::Done(Err(failure))));
        if matches!(start, Some(Start::Done(_))) {
            self.locks.release(shard, priority);
        }
        start.unwrap_or(Start::MustWait(request))
    }

    /// Does what [`Self::prepare`] does for keys that are free and need no read. Returns `None` for any others.
    fn start_prepare(
        &self,
        shard: ShardNumber,
        (transaction, priority): (TransactionId, Priority),
        operations: &[KeyOperation],
        mut clearance: Option<Clearance>,
        deadline: Instant,
    ) -> Result<Option<Start<H>>, Failure> {
        if let Some(vote) = self.screen(shard, &transaction, None, operations, &[])? {
            return Ok(Some(Start::Done(Ok(vote))));
        }
        if self.limit_clearance(shard, &mut clearance, operations)? {
            return Ok(None);
        }
        let claims = claims_of(operations, [], Adds::of(&transaction));
        let request =
            Request { shard, priority, claims, conditions: operations, holding: Some(transaction), deadline };
        let Some(guard) = self.locks.try_acquire(request) else { return Ok(None) };
        let operations =
            self.host.admit(shard, Origin::Participant, operations)?.convert(operations.iter().cloned());
        let request = ClientRequest { clearance, ..ClientRequest::default() };
        let proposal = self.host.propose(shard, request, operations, Step::Prepare(transaction), deadline);
        Ok(Some(Start::Proposed(proposal.ok_or_else(shard_left)?, Some(guard))))
    }

    /// Executes one step. The future must run to its end, because a prepare holds its keys until it is applied.
    async fn step(&self, shard: ShardNumber, request: StepRequest, deadline: Instant) -> StepResult {
        let (transaction, priority) = (request.transaction, priority_of(&request));
        let scope = || self.scope_of(shard, request.hash_range);
        let finished = || step_reply(TransactionState::Finished, 0);
        match request.action {
            StepAction::Prepare { operations, ranges, clearance, narrows_queries } => {
                let scope = (!ranges.is_empty()).then(scope).transpose()?;
                let part = PrepareRequest {
                    transaction,
                    priority,
                    operations,
                    ranges,
                    scope,
                    clearance,
                    narrows_queries,
                };
                let reply = self.prepare(shard, part, deadline).await;
                // Replicated locks have replaced the advisory ones, or the attempt has failed.
                self.locks.release(shard, priority);
                reply
            }
            StepAction::ListLocks(limit) => self.host.with_shard(shard, |shard| v1::TransactionStepReply {
                locks: list_locks(&self.host, &self.locks, &self.resolver, shard, limit),
                ..finished()
            }),
            StepAction::Finish(decision) => {
                self.finisher.finish(shard, transaction, decision, deadline).await.map(|()| finished())
            }
            StepAction::Settle(if_undecided) => self.settle(shard, transaction, if_undecided, deadline).await,
            StepAction::AdvanceClock(version) => {
                self.advance(shard, scope()?, Step::AdvanceClock(version), deadline).await
            }
            StepAction::PassVersion(version) => {
                // The applied state is committed, so even a deposed leader may answer from it: a shard that takes over
                // the range later also takes over the clock.
                self.check_owns(shard, Some(scope()?), &[])?;
                if self.host.with_shard(shard, |shard| shard.machine().version() >= version)? {
                    return Ok(finished());
                }
                self.advance(shard, scope()?, Step::History(HistoryStep::Advance(version)), deadline).await
            }
        }
    }

    /// Executes a step that advances the version clock of the shard that owns `scope`.
    async fn advance(
        &self,
        shard: ShardNumber,
        scope: HashRange,
        step: Step,
        deadline: Instant,
    ) -> StepResult {
        let request = ClientRequest::default().within(scope);
        match self.host.execute(shard, request, Vec::new(), step, deadline).await? {
            Outcome::Finished => Ok(step_reply(TransactionState::Finished, 0)),
            Outcome::NotOwner => Err(part_moved()),
            rejected => Err(self.host.refusal(shard, &rejected)),
        }
    }

    /// Returns the step's hash range. A step that names none refers to the slice with the shard's number.
    fn scope_of(&self, shard: ShardNumber, named: Option<HashRange>) -> Result<HashRange, Failure> {
        let slice_count = self.host.ring()?.slice_count();
        let slice = || shard.plain_slice().checked_range(slice_count);
        named.or_else(slice).ok_or_else(|| Failure::invalid("the transaction step must name a hash range"))
    }

    /// Waits for the part's keys and ranges, and locks them.
    async fn prepare(&self, shard: ShardNumber, part: PrepareRequest, deadline: Instant) -> StepResult {
        let PrepareRequest {
            transaction,
            priority,
            operations,
            ranges: scanned,
            scope,
            clearance,
            narrows_queries,
        } = part;
        let ranges: Vec<KeyRange> = scanned.iter().map(|scanned| scanned.range.clone()).collect();
        if let Some(vote) = self.screen(shard, &transaction, scope, &operations, &ranges)? {
            return Ok(vote);
        }
        let mut query_locks = QueryLocks::default();
        if narrows_queries
            && self.locks.admits_predicates()
            && self.host.transactions(shard, |known| known.is_prepared(&transaction)) == Some(false)
        {
            let reads = Reads { shard, scope, ranges: &scanned, deadline };
            query_locks = Box::pin(QueryLocks::list(&self.host, reads)).await;
        }
        let claims = claims_of(&operations, query_locks.claims(&ranges), Adds::of(&transaction));
        let conditions = &operations[..];
        let request = Request { shard, priority, claims, conditions, holding: Some(transaction), deadline };
        let guard = match self.locks.acquire(request).await {
            Ok(guard) => guard,
            Err(error) => return vote_to_abort(error),
        };
        let operations = self.host.resolve_conditions(shard, operations, deadline).await?;

        let step = match ranges.is_empty() {
            true => Step::Prepare(transaction),
            false => Step::PrepareRanges { transaction, ranges, predicates: query_locks.predicates.clone() },
        };
        let request = ClientRequest { scope, clearance, ..Default::default() };
        let (outcome, demands) = self.lock(shard, request, operations, step, deadline).await?;
        let version = match outcome {
            Outcome::Prepared { version } => version,
            rejected => return self.rejection(shard, &transaction, &rejected),
        };
        if narrows_queries && !query_locks.are_complete(&self.host, shard, &transaction) {
            return Ok(v1::TransactionStepReply { lost_race: true, ..conflict() });
        }
        let mut reply = step_reply(TransactionState::Prepared, version);
        reply.contended = guard.waited_for().map(|index| index as u32);
        drop(guard);
        if !demands.wanted().is_empty() {
            match Box::pin(claim(&self.host, &demands, deadline)).await {
                Err(failure) if failure.cause == v1::ErrorCause::Conflict => {
                    return Ok(conflict());
                }
                Err(failure) => return Err(failure),
                Ok(Verdict::Free { above, .. }) => reply.version = version.max(above),
                Ok(Verdict::Taken(conflicts)) => {
                    let demand = &conflicts[0].demand;
                    // The vote is still "prepared", so that the coordinator can check the ranges first.
                    (reply.stale, reply.version) = (Some(demand.operation as u32), demand.value.index.0);
                }
            }
        }
        if let Some(scope) = scope {
            // The ranges are locked, so they cannot change while they are read.
            let digests = self.host.digest_ranges(shard, &transaction, scope, &scanned).await?.into_iter();
            reply.ranges =
                digests.map(|found| v1::RangeContent { keys: found.keys, digest: found.digest }).collect();
        }
        Ok(reply)
    }

    /// Returns the vote of a prepare that must not even queue for its keys.
    fn screen(
        &self,
        shard: ShardNumber,
        transaction: &TransactionId,
        scope: Option<HashRange>,
        operations: &[KeyOperation],
        ranges: &[KeyRange],
    ) -> Result<Option<v1::TransactionStepReply>, Failure> {
        self.check_owns(shard, scope, operations)?;
        if !self.host.admits(shard, transaction) {
            return Err(too_many_transactions());
        }
        let now = self.host.now();
        if self.host.inspect(shard, |shard| shard.has_starving_scan(operations, now)) == Some(true) {
            return Ok(Some(conflict()));
        }
        self.host.check(shard, Origin::Participant, operations.iter())?;
        let refuses = self.host.inspect(shard, |shard| shard.refuses_locks(operations, ranges, now));
        Ok((refuses == Some(true)).then(conflict))
    }

    /// Limits a clearance to the indexes that the shard enforces. Returns whether it must check values per hash tag.
    fn limit_clearance(
        &self,
        shard: ShardNumber,
        clearance: &mut Option<Clearance>,
        operations: &[KeyOperation],
    ) -> Result<bool, Failure> {
        let Some(Clearance { checked, .. }) = clearance else { return Ok(false) };
        // The shard may start to enforce another index before it applies the prepare. Nothing has checked that one.
        self.host.with_shard(shard, |shard| {
            *checked = shard.machine().enforced().last_id().min(*checked);
            has_values_per_tag(shard.machine(), operations.iter())
        })
    }

    /// Commits the prepare. Returns its outcome, and the values per hash tag that remain to be claimed under its locks.
    async fn lock(
        &self,
        shard: ShardNumber,
        request: ClientRequest,
        operations: Vec<KeyOperation>,
        step: Step,
        deadline: Instant,
    ) -> Result<(Outcome, Demands), Failure> {
        let execute = async |clearance, operations: Vec<KeyOperation>, step| {
            let operations = self.host.admit(shard, Origin::Participant, &operations)?.convert(operations);
            self.host.execute(shard, ClientRequest { clearance, ..request }, operations, step, deadline).await
        };
        let (mut clearance, mut demands) = (request.clearance, Demands::default());
        if self.limit_clearance(shard, &mut clearance, &operations)? {
            await_fences(&self.host, shard, operations.iter(), deadline).await?;
            let check = |claiming| Box::pin(self.host.check_per_tag(shard, &operations, claiming));
            let (local, left) = check(Claiming::InEntry).await?;
            let local = clearance.map(|Clearance { checked, .. }| Clearance { checked, ..local });
            match execute(local, operations.clone(), step.clone()).await? {
                Outcome::LostRace => (_, demands) = check(Claiming::Separately).await?,
                outcome => return Ok((outcome, left)),
            }
        }
        Ok((execute(clearance, operations, step).await?, demands))
    }

    /// Fails early if the shard does not own the step's scope or keys. That avoids a lock wait and a log entry.
    fn check_owns(
        &self,
        shard: ShardNumber,
        scope: Option<HashRange>,
        operations: &[KeyOperation],
    ) -> Result<(), Failure> {
        let owns = self.host.with_shard(shard, |shard| {
            let ownership = shard.machine().ownership();
            scope.is_none_or(|scope| ownership.owns(scope))
                && operations.iter().all(|operation| ownership.owns_key(&operation.key))
        })?;
        if owns { Ok(()) } else { Err(part_moved()) }
    }

    /// The response to a prepare that locked nothing.
    fn rejection(&self, shard: ShardNumber, transaction: &TransactionId, outcome: &Outcome) -> StepResult {
        let failure = self.host.refusal(shard, outcome);
        match outcome {
            // The failure carries this shard's log time, from which the next attempt takes its deadline.
            Outcome::Over if failure.log_time_ms > transaction.deadline_ms => {
                let message = "the shard's log time is past the transaction's deadline".to_owned();
                Err(Failure { message, ..failure })
            }
            Outcome::Locked(_) => Ok(v1::TransactionStepReply { lost_race: true, ..conflict() }),
            Outcome::LostRace | Outcome::Over => Ok(conflict()),
            Outcome::NoRoom => Err(too_many_transactions()),
            Outcome::NotOwner => Err(part_moved()),
            _ => Err(failure),
        }
    }

    /// Returns this shard's decision as the transaction's coordinator.
    async fn settle(
        &self,
        shard: ShardNumber,
        transaction: TransactionId,
        if_undecided: IfUndecided,
        deadline: Instant,
    ) -> StepResult {
        self.host.barrier(shard, deadline).await?;
        if let Some(commit) = self.host.transactions(shard, |known| known.commit_of(&transaction)).flatten() {
            return Ok(step_reply(TransactionState::Committed, commit.version()));
        }
        // No task will decide an attempt of an earlier leader, or one whose abort was lost. An abort is always safe,
        // because the log orders it after any decision in flight.
        let is_orphan = !self.attempts.borrow().contains(&transaction.number);
        let may_abort = is_orphan || if_undecided == IfUndecided::Abort;
        if !may_abort && self.host.log_time_ms(shard) <= transaction.deadline_ms {
            return Ok(step_reply(TransactionState::Undecided, 0));
        }
        let step = Step::Settle(transaction);
        match self.host.execute(shard, ClientRequest::default(), Vec::new(), step, deadline).await? {
            Outcome::Settled(Decision::Commit { version }) => {
                Ok(step_reply(TransactionState::Committed, version))
            }
            Outcome::Settled(Decision::Abort) => Ok(step_reply(TransactionState::GivenUp, 0)),
            _ => Err(too_many_transactions()),
        }
    }
}

fn priority_of(request: &StepRequest) -> Priority {
    let id = if request.lock_owner == 0 { request.transaction.number } else { request.lock_owner };
    Priority { began_ms: request.transaction.began_ms, id }
}

/// The response to a prepare that did not get its keys.
fn vote_to_abort(error: WaitError) -> StepResult {
    match error {
        WaitError::Blocked { index, holder } => Ok(v1::TransactionStepReply {
            contended: Some(index as u32),
            blocking_shard: holder.map_or(0, |holder| holder.coordinator.0),
            ..conflict()
        }),
        WaitError::Stale { index } => {
            Ok(v1::TransactionStepReply { stale: Some(index as u32), ..conflict() })
        }
        WaitError::Ended => Ok(conflict()),
        WaitError::Failed(failure) => Err(failure),
    }
}

fn too_many_transactions() -> Failure {
    Failure::shed("too many transactions are in progress")
}

fn conflict() -> v1::TransactionStepReply {
    step_reply(TransactionState::Conflict, 0)
}
