//! Single steps of transactions on the shards that they concern, and the care for those that whoever drove them has
//! left: a shard with keys that are kept for long asks the one that decides.

use std::rc::Rc;
use std::time::Duration;

use futures_channel::oneshot;
use krita_proto::frame::{FrameKind, FrameMessage as _};
use krita_proto::v1;
use krita_proto::v1::TransactionState;
use krita_runtime::{Instant, Runtime, TaskClass};
use prost::Message as _;

use crate::base::failure::Failure;
use crate::core::Core;
use crate::machine::Outcome;
use crate::machine::command;
use crate::machine::command::step::{Decision, SHARDS_MAX, Step, TransactionId};
use crate::machine::transactions::Transactions;
use crate::replica::request::{Action, ClientRequest, Condition, KeyOperation, ShardRequest, Write};
use crate::replica::responder::Responder;
use crate::replica::transaction::{Asked, StepRequest, id_to_wire};
use crate::replica::{Replica, command_operation};
use crate::requests::ask::decode_failure;
use crate::requests::moment::{FROZEN_FIRST, MOMENT_MAX};

/// After so long the deciding shard is asked, if anybody waits for the keys.
const ASK_AFTER: Duration = Duration::from_millis(100);

/// After so long it is asked anyhow, and to give the transaction up unless it is decided.
const GIVE_UP_AFTER: Duration = Duration::from_secs(1);

/// After so long the other shards are told again how a transaction was decided.
const TELL_AGAIN_AFTER: Duration = Duration::from_secs(2);

/// After so long a frozen shard goes on if the deciding one cannot be asked: see [`MOMENT_MAX`].
const THAW_AFTER: Duration = Duration::from_secs(10);

const _: () = assert!(THAW_AFTER.as_millis() > MOMENT_MAX.as_millis(), "all shards are held by then");

/// How long a shard may take for a step that nobody waits for.
const STEP_TIMEOUT: Duration = Duration::from_secs(2);

impl<R: Runtime> Core<R> {
    /// Has a shard take a step, wherever it is led.
    pub(crate) async fn ask_step(
        self: &Rc<Self>,
        message: v1::TransactionStep,
    ) -> Result<TransactionState, Failure> {
        self.ask_step_fully(message).await.map(|reply| reply.state())
    }

    /// The same, with all of the answer.
    pub(crate) async fn ask_step_fully(
        self: &Rc<Self>,
        message: v1::TransactionStep,
    ) -> Result<v1::TransactionStepReply, Failure> {
        let body = message.encode_to_vec().into();
        let shard_count = self.replicas.serving().as_ref().map(|serving| serving.cluster.shard_count());
        let shard_count = shard_count.ok_or_else(|| self.replicas.not_serving())?;
        let request =
            ShardRequest::decode(FrameKind::TransactionStep, &body, false, shard_count, STEP_TIMEOUT);
        let request = request.ok_or_else(|| Failure::invalid("the request is not a transaction step"))??;
        let (kind, body) = self.answer_to(request).await?;
        if kind != v1::TransactionStepReply::KIND {
            return Err(decode_failure(&body));
        }
        v1::TransactionStepReply::decode(body).map_err(|error| Failure::invalid(error.to_string()))
    }

    /// Takes a step on a shard that this core leads.
    pub(crate) async fn take_step(
        self: Rc<Self>,
        shard: u32,
        request: StepRequest,
        deadline: Instant,
        responder: Responder,
    ) {
        let transaction = request.transaction;
        let reply = match request.asked {
            Asked::Prepare { .. } | Asked::Freeze if !self.has_room_for(shard, &transaction) => {
                Ok(conflict())
            }
            // It tries again in a moment.
            Asked::Prepare { operations, .. } if self.is_scan_next(shard, &operations) => Ok(conflict()),
            Asked::Prepare { operations, ranges } if ranges.is_empty() => {
                let step = Step::Prepare(transaction);
                self.prepare(shard, transaction, step, operations, deadline).await
            }
            Asked::Prepare { operations, ranges } => {
                self.prepare_ranges(shard, transaction, operations, &ranges, deadline).await
            }
            Asked::Freeze => self.freeze(shard, transaction, deadline).await,
            Asked::Finish(decision) => {
                self.finish_here(shard, transaction, decision, deadline).await.map(|()| finished())
            }
            Asked::Settle { gives_up } => self.settle(shard, transaction, gives_up, deadline).await,
            Asked::AdvanceClock(version) => {
                let step = Step::AdvanceClock(version);
                let proposed = self.propose_step(shard, ClientRequest::default(), Vec::new(), step, deadline);
                proposed.await.map(|_| finished())
            }
        };
        match reply {
            Ok(reply) => responder.message(&reply),
            Err(failure) => responder.fail(&failure),
        }
    }

    /// Takes no more writes. The shard that is frozen first leaves writers a turn between one moment and the next.
    async fn freeze(
        self: &Rc<Self>,
        shard: u32,
        transaction: TransactionId,
        deadline: Instant,
    ) -> Result<v1::TransactionStepReply, Failure> {
        if shard == FROZEN_FIRST {
            let is_frozen =
                self.look_at_transactions(shard, |known| known.is_frozen_by_another(&transaction));
            if is_frozen == Some(true) || !self.driving.freezes.begin(transaction, self.runtime.now()) {
                return Ok(conflict());
            }
        }
        self.prepare(shard, transaction, Step::Freeze(transaction), Vec::new(), deadline).await
    }

    async fn prepare(
        self: &Rc<Self>,
        shard: u32,
        transaction: TransactionId,
        step: Step,
        operations: Vec<KeyOperation>,
        deadline: Instant,
    ) -> Result<v1::TransactionStepReply, Failure> {
        match self.propose_preparing(shard, step, operations, deadline).await? {
            Outcome::Prepared { version } => Ok(reply(TransactionState::Prepared, version)),
            Outcome::Locked(holder) => {
                // The older one goes first, so that nobody has to try for ever. A frozen shard is free in a moment.
                let is_frozen =
                    self.look_at_transactions(shard, |transactions| transactions.is_freezing(&holder));
                if transaction.is_older_than(&holder) && is_frozen != Some(true) {
                    self.begin_settling(shard, holder, true);
                }
                Ok(conflict())
            }
            refused => self.not_prepared(shard, &transaction, &refused),
        }
    }

    /// Proposes that a shard prepares these operations.
    pub(super) async fn propose_preparing(
        self: &Rc<Self>,
        shard: u32,
        step: Step,
        operations: Vec<KeyOperation>,
        deadline: Instant,
    ) -> Result<Outcome, Failure> {
        let part: Vec<(usize, KeyOperation)> = operations.into_iter().enumerate().collect();
        self.check_room(shard, &part)?;
        let operations = self.resolved(shard, &part, deadline).await?;
        let operations = operations.into_iter().filter_map(command_operation).collect();
        self.propose_step(shard, ClientRequest::default(), operations, step, deadline).await
    }

    /// What it means that a shard has not prepared anything.
    pub(super) fn not_prepared(
        &self,
        shard: u32,
        transaction: &TransactionId,
        refused: &Outcome,
    ) -> Result<v1::TransactionStepReply, Failure> {
        let failure = self.replicas.inspect(shard, |replica| replica.refusal_of(refused));
        let failure = failure.unwrap_or_else(|| Failure::unavailable("the shard is no longer on this core"));
        match refused {
            // The failure tells this shard's log time, by which the next attempt can go.
            Outcome::Over if failure.log_time_ms > transaction.deadline_ms => {
                let message = "the shard's log time is past the transaction's deadline".to_owned();
                Err(Failure { message, ..failure })
            }
            Outcome::Locked(_) | Outcome::Over | Outcome::NoRoom => Ok(conflict()),
            _ => Err(failure),
        }
    }

    /// Applies what was prepared, or gives it up.
    async fn finish_here(
        self: &Rc<Self>,
        shard: u32,
        transaction: TransactionId,
        decision: Decision,
        deadline: Instant,
    ) -> Result<(), Failure> {
        // A new leader may still have to apply what its predecessor prepared.
        self.barrier(shard, deadline).await?;
        let prepared =
            self.look_at_transactions(shard, |transactions| transactions.prepared_of(&transaction));
        let prepared = prepared.ok_or_else(|| Failure::unavailable("the shard is no longer on this core"))?;
        let operations = match (prepared, decision.commits()) {
            (None, true) => return Ok(()),
            (Some(operations), true) => operations,
            // If the first step comes late, the home is asked.
            (None, false) if !self.has_room_for(shard, &transaction) => {
                return Ok(());
            }
            // It is noted that this is over, since it may yet come to be prepared.
            (_, false) => Vec::new(),
        };
        let step = Step::Finish { transaction, decision };
        self.propose_step(shard, ClientRequest::default(), operations, step, deadline).await?;
        self.driving.freezes.end(transaction, self.runtime.now());
        Ok(())
    }

    /// How this shard decided. If it has not and `gives_up`, it never will.
    async fn settle(
        self: &Rc<Self>,
        shard: u32,
        transaction: TransactionId,
        gives_up: bool,
        deadline: Instant,
    ) -> Result<v1::TransactionStepReply, Failure> {
        self.barrier(shard, deadline).await?;
        if let Some(commit) = self.commit_of(shard, &transaction) {
            return Ok(reply(TransactionState::Committed, commit.version()));
        }
        // A snapshot over a slow network outlasts the participants' patience, but it has a time limit of its own.
        let may_abort = gives_up && !self.driving.freezes.is_coordinating(&transaction);
        if !may_abort && self.log_time_of(shard) <= transaction.deadline_ms {
            return Ok(reply(TransactionState::Undecided, 0));
        }
        let step = Step::Settle(transaction);
        match self.propose_step(shard, ClientRequest::default(), Vec::new(), step, deadline).await? {
            Outcome::Settled(Decision::Commit { version }) => Ok(reply(TransactionState::Committed, version)),
            Outcome::Settled(Decision::Abort) => Ok(reply(TransactionState::GivenUp, 0)),
            _ => Err(Failure::overloaded("too many transactions are in progress")),
        }
    }

    fn is_scan_next(&self, shard: u32, operations: &[KeyOperation]) -> bool {
        let now = self.runtime.now();
        self.replicas.inspect(shard, |replica| replica.is_scan_next(operations, now)) == Some(true)
    }

    fn has_room_for(&self, shard: u32, transaction: &TransactionId) -> bool {
        let log_time_ms = self.log_time_of(shard);
        self.look_at_transactions(shard, |known| known.has_room_for(transaction, log_time_ms)) != Some(false)
    }

    /// The log time that the next command of a shard would get which this core leads.
    pub(super) fn log_time_of(&self, shard: u32) -> u64 {
        let (now, clock_ms) = (self.runtime.now(), self.clock.now_ms());
        self.replicas.inspect(shard, |replica| replica.log_time_at(now, clock_ms)).unwrap_or(clock_ms)
    }

    /// Looks at the transactions of a shard that this core has.
    pub(super) fn look_at_transactions<T>(
        &self,
        shard: u32,
        look: impl FnOnce(&Transactions) -> T,
    ) -> Option<T> {
        self.replicas.inspect(shard, |replica| replica.machine.transactions().map(look)).flatten()
    }

    /// Proposes a step, and waits for its outcome.
    pub(crate) async fn propose_step(
        &self,
        shard: u32,
        request: ClientRequest,
        operations: Vec<command::Operation>,
        step: Step,
        deadline: Instant,
    ) -> Result<Outcome, Failure> {
        let stamp = self.stamp();
        let outcome: Option<oneshot::Receiver<_>> = self
            .replicas
            .with_replica(shard, |replica| replica.propose_step(stamp, request, operations, step, deadline));
        let outcome = outcome.ok_or_else(|| Failure::unavailable("the shard is no longer on this core"))?;
        outcome.await.unwrap_or_else(|_| Err(Failure::unknown_outcome("the shard was closed")))
    }

    /// Refuses new values for a full disk, as those of plain writes are refused.
    pub(super) fn check_room(&self, shard: u32, part: &[(usize, KeyOperation)]) -> Result<(), Failure> {
        let operations = part.iter().map(|(_, operation)| operation);
        let refusal = self.replicas.inspect(shard, |replica| self.refusal_for_room(replica, operations));
        refusal.flatten().map_or(Ok(()), Err)
    }

    /// A part's operations with conditions on versions alone. A failure counts operations by their places in the part's
    /// request.
    pub(crate) async fn resolved(
        &self,
        shard: u32,
        part: &[(usize, KeyOperation)],
        deadline: Instant,
    ) -> Result<Vec<KeyOperation>, Failure> {
        let operations: Vec<KeyOperation> = part.iter().map(|(_, operation)| operation.clone()).collect();
        let asks_values =
            operations.iter().any(|operation| matches!(operation.condition, Some(Condition::Value(_))));
        if !asks_values {
            return Ok(operations);
        }
        let as_of = self.barrier(shard, deadline).await?;
        let mut write = Write { operations, request_id: v1::RequestId::default(), is_batch: true };
        let resolved = self.resolve(shard, as_of, &mut write, deadline).await;
        resolved.map_err(|failure| {
            let place = part.get(failure.operation as usize).map_or(0, |(place, _)| *place);
            Failure { operation: u32::try_from(place).unwrap_or(u32::MAX), ..failure }
        })?;
        Ok(write.operations)
    }

    /// Looks after transactions of this core's shards that nobody drives any more, for as long as the core lives.
    pub(crate) async fn mind_transactions(self: Rc<Self>) {
        while !self.lifecycle.is_ending() {
            self.driving.wake.notified().await;
            for (shard, transactions) in self.driving.take_finished() {
                for some in transactions.chunks(SHARDS_MAX) {
                    let (stamp, deadline) = (self.stamp(), self.runtime.now() + STEP_TIMEOUT);
                    let step = Step::Forget(some.to_vec());
                    // What is not forgotten now is finished once more later.
                    self.replicas.with_replica(shard, |replica| {
                        drop(replica.propose_step(
                            stamp,
                            ClientRequest::default(),
                            Vec::new(),
                            step,
                            deadline,
                        ));
                    });
                }
            }
            for overdue in self.overdue() {
                match overdue {
                    Overdue::Undecided { shard, transaction, gives_up } => {
                        self.begin_settling(shard, transaction, gives_up);
                    }
                    Overdue::Decided { transaction, others, commit } => {
                        self.tell_others(transaction, others, commit)
                    }
                }
            }
        }
    }

    /// Whether it has frozen a shard for so long that whoever wanted that moment has it, or never will. A mere look
    /// must not keep writers out while its home cannot be asked.
    fn has_outlasted(&self, shard: u32, transaction: &TransactionId) -> bool {
        self.driving.ages.of(self.runtime.now(), shard, transaction) > THAW_AFTER
            && self.look_at_transactions(shard, |known| known.is_freezing(transaction)) == Some(true)
    }

    fn overdue(&self) -> Vec<Overdue> {
        let now = self.runtime.now();
        let guard = self.replicas.serving();
        let replicas = || guard.as_ref().map(|serving| serving.replicas.values()).into_iter().flatten();
        self.driving.ages.follow(now, replicas().flat_map(transactions_of));
        let led = replicas().filter(|replica| replica.is_leader());
        led.flat_map(|replica| {
            overdue_of(replica, |transaction| self.driving.ages.of(now, replica.shard, transaction))
        })
        .collect()
    }

    /// Asks the deciding shard about a transaction that keeps keys of this one, and finishes it here.
    pub(super) fn begin_settling(self: &Rc<Self>, shard: u32, transaction: TransactionId, gives_up: bool) {
        if !self.driving.begin(shard, transaction) {
            return;
        }
        let core = self.clone();
        self.runtime.spawn(TaskClass::Foreground, "settle-transaction", async move {
            let step = v1::transaction_step::Step::Settle(gives_up);
            let asked = step_message(transaction.home, &transaction, step, STEP_TIMEOUT);
            let decision = match core.ask_step_fully(asked).await.map(|reply| (reply.state(), reply.version))
            {
                Ok((TransactionState::Committed, version)) => Some(Decision::Commit { version }),
                Ok((TransactionState::GivenUp, _)) => Some(Decision::Abort),
                Ok(_) | Err(_) => core.has_outlasted(shard, &transaction).then_some(Decision::Abort),
            };
            if let Some(decision) = decision {
                let deadline = core.runtime.now() + STEP_TIMEOUT;
                // If this fails, it is asked again.
                let _ = core.finish_here(shard, transaction, decision, deadline).await;
            }
            core.driving.end(shard, transaction);
        });
    }
}

/// A transaction that should be further.
enum Overdue {
    /// Prepared on this shard.
    Undecided { shard: u32, transaction: TransactionId, gives_up: bool },
    /// Committed here, and not finished by all other shards.
    Decided { transaction: TransactionId, others: Vec<u32>, commit: Decision },
}

/// All that a replica knows, each with its shard.
fn transactions_of<R: Runtime>(replica: &Replica<R>) -> impl Iterator<Item = (u32, TransactionId)> {
    let transactions = replica.machine.transactions().into_iter();
    let shard = replica.shard;
    transactions.flat_map(move |known| {
        let decided = known.decided().map(|(transaction, _)| transaction);
        known.prepared().chain(decided).map(move |transaction| (shard, transaction))
    })
}

fn overdue_of<R: Runtime>(replica: &Replica<R>, age: impl Fn(&TransactionId) -> Duration) -> Vec<Overdue> {
    let Some(transactions) = replica.machine.transactions().filter(|known| !known.is_empty()) else {
        return Vec::new();
    };
    let (shard, is_waited_for) = (replica.shard, replica.is_waited_for());
    let undecided = transactions.prepared().filter_map(|transaction| {
        let age = age(&transaction);
        let gives_up = age > GIVE_UP_AFTER;
        let is_due = gives_up || is_waited_for && age > ASK_AFTER;
        is_due.then_some(Overdue::Undecided { shard, transaction, gives_up })
    });
    let decided = transactions.decided().filter_map(|(transaction, others)| {
        let is_due = age(&transaction) > TELL_AGAIN_AFTER;
        let commit = transactions.commit_of(&transaction).filter(|_| is_due)?;
        Some(Overdue::Decided { transaction, others: others.to_vec(), commit })
    });
    undecided.chain(decided).collect()
}

/// The message that has a shard take a step.
pub(crate) fn step_message(
    shard: u32,
    transaction: &TransactionId,
    step: v1::transaction_step::Step,
    limit: Duration,
) -> v1::TransactionStep {
    let timeout_ms = u32::try_from(limit.as_millis()).unwrap_or(u32::MAX);
    let transaction = Some(id_to_wire(transaction));
    v1::TransactionStep { shard, transaction, step: Some(step), timeout_ms, commit_version: 0 }
}

/// A participant's or coordinator's response to a step.
pub(super) fn reply(state: TransactionState, version: u64) -> v1::TransactionStepReply {
    v1::TransactionStepReply { state: state as i32, ranges: Vec::new(), version }
}

fn conflict() -> v1::TransactionStepReply {
    reply(TransactionState::Conflict, 0)
}

fn finished() -> v1::TransactionStepReply {
    reply(TransactionState::Finished, 0)
}

/// An operation of a transaction as its client sent it.
pub(crate) fn part_to_wire(operation: &KeyOperation) -> v1::Operation {
    use v1::condition::Condition as Kind;
    use v1::operation::Operation as Wire;
    let KeyOperation { key, action, condition } = operation.clone();
    let condition = condition.map(|condition| {
        let condition = match condition {
            Condition::Version(version) => Kind::IfVersion(version),
            Condition::Value(value) => Kind::IfValue(value),
        };
        v1::Condition { condition: Some(condition) }
    });
    let operation = match action {
        Action::Put(value) => Wire::Put(v1::OperationPut { key, value, condition }),
        Action::Delete => Wire::Delete(v1::OperationDelete { key, condition }),
        Action::Check => Wire::Check(v1::OperationCheck { key, condition }),
        Action::Get => Wire::Get(v1::OperationGet { key }),
    };
    v1::Operation { operation: Some(operation) }
}
