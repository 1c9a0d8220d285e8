//! Carries transactions through: the leader of the shard that decides has the other shards prepare, decides, answers,
//! and has them finish. `machine::transactions` says why it is all or nothing whoever dies meanwhile.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use krita_proto::error::ErrorCode;
use krita_proto::routing::{ENTRY_BYTES_MAX, RangeDigest, shard_of};
use krita_proto::v1;
use krita_proto::v1::TransactionState;
use krita_proto::v1::operation::Operation as Wire;
use krita_runtime::{Instant, Runtime, TaskClass};
use prost::Message as _;

use crate::base::failure::Failure;
use crate::core::Core;
use crate::core::callers::Caller;
use crate::core::transactions::TELLING;
use crate::machine::Outcome;
use crate::machine::command::step::{Decision, SHARDS_MAX, Step, TransactionId};
use crate::machine::command::{CLOCK_VERSIONS_SINCE, RANGES_SINCE, TRANSACTIONS_SINCE};
use crate::machine::transactions::LIFE_MS;
use crate::replica::command_operation;
use crate::replica::refusals::{SETTLED, was_settled};
use crate::replica::request::{Action, ClientRequest, KeyOperation};
use crate::replica::responder::Responder;
use crate::replica::transaction::{ScannedRange, Transaction};
use crate::requests::ranges;
use crate::requests::steps::{part_to_wire, step_message};

/// The first pause before a transaction that met another one is tried again, and the longest.
const PAUSE_MIN: Duration = Duration::from_millis(2);
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// How long one step may take on another shard.
const STEP_TIMEOUT: Duration = Duration::from_secs(2);

/// How often shards are told again how a transaction was decided, before that is left to later.
const FINISH_ATTEMPTS: u32 = 5;

/// Marks the place of an operation in the client's request, in what a session remembers of a condition that failed on
/// another shard. Without it, the place is that among the operations of the shard that decides.
const IN_REQUEST: u16 = 0x8000;

const _: () = assert!(krita_proto::routing::BATCH_OPERATIONS_MAX < IN_REQUEST as usize);

/// A transaction's operations on one shard, each with its place in the client's request.
pub(super) type Part = Vec<(usize, KeyOperation)>;

/// The times by which a request's attempts go, in milliseconds since 1970.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Times {
    began_ms: u64,
    /// The latest log time that a shard has told when it refused an attempt; 0 = none has.
    told_ms: u64,
}

impl Times {
    pub(super) fn new(began_ms: u64) -> Self {
        Self { began_ms, told_ms: 0 }
    }

    /// An attempt failed so.
    pub(super) fn learn(&mut self, failure: &Failure) {
        self.told_ms = self.told_ms.max(failure.log_time_ms);
    }
}

/// How an attempt ended.
#[derive(Clone, Debug)]
pub(super) enum Attempt {
    /// With what gets have read.
    Applied(Vec<v1::OperationResult>),
    /// Nothing was applied, and it may go better in a moment. The failure may tell a shard's log time.
    Again(Failure),
    Failed(Failure),
}

/// How the other shards answered.
pub(super) enum Prepared {
    /// All have prepared. The transaction must commit above this version; see [`Step::Decide`].
    All {
        above: u64,
    },
    /// A condition does not hold, or a range holds something else than was seen.
    Refused {
        place: usize,
        current_version: u64,
    },
    Not(Attempt),
}

impl<R: Runtime> Core<R> {
    /// Carries a transaction through that this core's shard decides.
    pub(crate) async fn transact(
        self: Rc<Self>,
        shard: u32,
        transaction: Transaction,
        deadline: Instant,
        responder: Responder,
    ) {
        if self.stamp().feature < TRANSACTIONS_SINCE {
            let message = "transactions are not available until every node supports them: the cluster is being \
                           upgraded or has just started";
            return responder.fail(&Failure::not_ready(message));
        }
        if self.stamp().feature < RANGES_SINCE && !transaction.ranges.is_empty() {
            let message = "range checks are not available until every node supports them: the cluster is being \
                           upgraded or has just started";
            return responder.fail(&Failure::not_ready(message));
        }
        let times = Times::new(self.clock.now_ms());
        let turn = match transaction.ranges.is_empty() {
            true => Ok(None),
            false => self.take_turn(shard, &transaction, deadline).await.map(Some),
        };
        let attempt = match &turn {
            Ok(_) => self.attempts(shard, &transaction, times, deadline).await,
            Err(ended) => ended.clone(),
        };
        match attempt {
            Attempt::Applied(results) => {
                if let Ok(Some(turn)) = turn {
                    turn.applied();
                }
                let served_by = self.replicas.inspect(shard, |replica| replica.served_by);
                responder.message(&v1::TransactReply { served_by, results, trace: Vec::new() });
            }
            Attempt::Again(failure) | Attempt::Failed(failure) => {
                responder.fail(&ranges::told(&transaction.ranges, failure));
            }
        }
    }

    /// Tries until it has ended, or time is up.
    async fn attempts(
        self: &Rc<Self>,
        shard: u32,
        transaction: &Transaction,
        mut times: Times,
        deadline: Instant,
    ) -> Attempt {
        let mut pause = PAUSE_MIN;
        loop {
            let attempt = match transaction.changes_data() {
                true => self.attempt(shard, transaction, times, deadline).await,
                false => self.read_together(shard, transaction, times, deadline).await,
            };
            if let Attempt::Again(failure) = &attempt {
                times.learn(failure);
            }
            // Of two that met, one comes back first.
            let jitter = pause.mul_f64((self.runtime.random_u64() % 1024) as f64 / 1024.0);
            match attempt {
                Attempt::Again(_) if self.runtime.now() + pause + jitter < deadline => {
                    self.runtime.sleep(pause + jitter).await;
                    pause = (2 * pause).min(PAUSE_MAX);
                }
                ended => return ended,
            }
        }
    }

    async fn attempt(
        self: &Rc<Self>,
        shard: u32,
        transaction: &Transaction,
        times: Times,
        deadline: Instant,
    ) -> Attempt {
        let request = transaction.request;
        let Some((remembered, shard_count)) =
            self.replicas.inspect(shard, |replica| (replica.remembered(request), replica.shard_count))
        else {
            return Attempt::Failed(Failure::unavailable("the shard is no longer on this core"));
        };
        let mut parts = parts_of(&transaction.operations, shard_count);
        let home = parts.remove(&shard).unwrap_or_default();
        if let Some(outcome) = remembered {
            return self.ended(shard, &home, &outcome);
        }
        if let Err(failure) = self.check_room(shard, &home) {
            return Attempt::Failed(failure);
        }
        let id = self.new_transaction(shard, times);
        if !transaction.ranges.is_empty() {
            parts.insert(shard, home);
            return self.attempt_with_ranges(id, transaction, parts, shard_count, deadline).await;
        }
        let others: Vec<u32> = parts.keys().copied().collect();
        if others.len() > SHARDS_MAX {
            return Attempt::Failed(too_many_shards());
        }
        let home_operations = match self.resolved(shard, &home, deadline).await {
            Ok(operations) => operations,
            Err(failure) if request.id.session == 0 || failure.code != ErrorCode::ConditionFailed => {
                return Attempt::Failed(failure);
            }
            Err(failure) => return self.refuse(shard, request, &home, &failure, deadline).await,
        };
        let above = match self.prepare_others(id, &parts, &[]).await {
            Prepared::All { above } => above,
            Prepared::Refused { place, current_version } => {
                self.tell_others(id, others, Decision::Abort);
                return self.refused(shard, request, &home, (place, current_version), deadline).await;
            }
            Prepared::Not(attempt) => {
                self.tell_others(id, others, Decision::Abort);
                return attempt;
            }
        };
        let step = Step::Decide { transaction: id, others: others.clone(), above };
        let operations = home_operations.into_iter().filter_map(command_operation).collect();
        match self.propose_step(shard, request, operations, step, deadline).await {
            Ok(outcome) => {
                // If this attempt has not committed, an earlier copy of the request was applied, or none.
                self.tell_others(id, others, self.commit_of(shard, &id).unwrap_or(Decision::Abort));
                self.ended(shard, &home, &outcome)
            }
            // Whoever leads the shard next may still decide: the others will ask.
            Err(failure) if failure.code == ErrorCode::UnknownOutcome => Attempt::Failed(failure),
            Err(failure) => {
                self.tell_others(id, others, Decision::Abort);
                Attempt::Failed(failure)
            }
        }
    }

    /// Names one attempt. Each shard judges its deadline by the time of its own log, which may be far ahead of the
    /// clocks: after a clock that was fast has been set right, for instance.
    pub(crate) fn new_transaction(&self, home: u32, times: Times) -> TransactionId {
        let number = self.runtime.random_u64();
        let now_ms = self.log_time_of(home).max(times.told_ms);
        TransactionId { deadline_ms: now_ms + LIFE_MS, number, home, began_ms: times.began_ms }
    }

    /// Reads keys of any shards at one moment: they are kept from writers meanwhile. That the deciding shard still
    /// takes a decision in the end proves that nobody has given the transaction up, and freed a key, before.
    async fn read_together(
        self: &Rc<Self>,
        shard: u32,
        transaction: &Transaction,
        times: Times,
        deadline: Instant,
    ) -> Attempt {
        let Some(shard_count) = self.replicas.inspect(shard, |replica| replica.shard_count) else {
            return Attempt::Failed(Failure::unavailable("the shard is no longer on this core"));
        };
        let kept = transaction.operations.iter().map(|(place, operation)| {
            (*place, KeyOperation { action: Action::Check, condition: None, key: operation.key.clone() })
        });
        let parts = parts_of(&kept.collect::<Vec<_>>(), shard_count);
        let id = self.new_transaction(shard, times);
        let shards: Vec<u32> = parts.keys().copied().collect();
        let read = match self.prepare_others(id, &parts, &[]).await {
            Prepared::All { .. } => match self.read_parts(&parts, deadline).await {
                Ok(results) => {
                    let step = Step::Decide { transaction: id, others: Vec::new(), above: 0 };
                    match self.propose_step(shard, ClientRequest::default(), Vec::new(), step, deadline).await
                    {
                        Ok(Outcome::Applied(_)) => Attempt::Applied(results),
                        Ok(_) => Attempt::Again(Failure::overloaded("reading the keys took too long")),
                        Err(failure) => Attempt::Failed(Failure::unavailable(failure.message)),
                    }
                }
                Err(failure) if failure.code == ErrorCode::InvalidArgument => Attempt::Failed(failure),
                Err(failure) => Attempt::Again(failure),
            },
            Prepared::Refused { .. } => Attempt::Failed(Failure::invalid("a get cannot have a condition")),
            Prepared::Not(attempt) => attempt,
        };
        self.tell_others(id, shards, Decision::Abort);
        read
    }

    async fn read_parts(
        self: &Rc<Self>,
        parts: &BTreeMap<u32, Part>,
        deadline: Instant,
    ) -> Result<Vec<v1::OperationResult>, Failure> {
        let timeout_ms =
            u32::try_from(deadline.since(self.runtime.now()).as_millis()).unwrap_or(u32::MAX).max(1);
        let asked = parts.iter().map(|(shard, part)| {
            let get = |key: &Bytes| Wire::Get(v1::OperationGet { key: key.clone() });
            let operations =
                part.iter().map(|(_, operation)| v1::Operation { operation: Some(get(&operation.key)) });
            let batch = v1::Batch {
                shard: *shard,
                operations: operations.collect(),
                timeout_ms,
                ..v1::Batch::default()
            };
            async move { self.ask(&Caller::Node, &batch).await }
        });
        let mut found = BTreeMap::new();
        let mut bytes = 0;
        for (part, answer) in parts.values().zip(join_all(asked).await) {
            let answer = answer?;
            if answer.stale {
                return Err(Failure::unavailable("no quorum confirmed the read on one of the shards"));
            }
            for ((place, _), result) in part.iter().zip(answer.results) {
                bytes += result.encoded_len();
                found.insert(*place, result);
            }
        }
        match bytes > ENTRY_BYTES_MAX {
            true => Err(Failure::invalid("the values are too large for one response: get fewer keys")),
            false => Ok(found.into_values().collect()),
        }
    }

    /// The coordinator's decision, if it is to commit and some participant has not finished yet.
    pub(super) fn commit_of(&self, shard: u32, id: &TransactionId) -> Option<Decision> {
        self.look_at_transactions(shard, |known| known.commit_of(id)).flatten()
    }

    /// Ends a transaction of which a condition did not hold on another shard, by its place and its key's version.
    pub(super) async fn refused(
        self: &Rc<Self>,
        shard: u32,
        request: ClientRequest,
        home: &Part,
        (place, current_version): (usize, u64),
        deadline: Instant,
    ) -> Attempt {
        let operation = u32::try_from(place).unwrap_or(u32::MAX);
        let failure = Failure { operation, ..condition_failed(current_version) };
        match request.id.session {
            0 => Attempt::Failed(failure),
            _ => self.refuse(shard, request, home, &failure, deadline).await,
        }
    }

    /// Puts on record that the request has failed: otherwise a copy of it that is still on its way might be applied
    /// after its client was told that it was not.
    async fn refuse(
        self: &Rc<Self>,
        shard: u32,
        request: ClientRequest,
        home: &Part,
        failure: &Failure,
        deadline: Instant,
    ) -> Attempt {
        let operation = u16::try_from(failure.operation).unwrap_or(0) | IN_REQUEST;
        let step = Step::Refuse { operation, current_version: failure.current_version };
        match self.propose_step(shard, request, Vec::new(), step, deadline).await {
            Ok(outcome) => self.ended(shard, home, &outcome),
            Err(failure) => Attempt::Failed(failure),
        }
    }

    /// What the outcome on the deciding shard means for the client.
    pub(super) fn ended(&self, shard: u32, home: &Part, outcome: &Outcome) -> Attempt {
        match outcome {
            Outcome::Applied(_) => Attempt::Applied(Vec::new()),
            Outcome::ConditionFailed { operation: SETTLED, .. } => Attempt::Failed(was_settled()),
            Outcome::ConditionFailed { operation, current_version } => {
                let place = match operation & IN_REQUEST {
                    0 => home.get(usize::from(*operation)).map_or(0, |(place, _)| *place),
                    _ => usize::from(operation & !IN_REQUEST),
                };
                let operation = u32::try_from(place).unwrap_or(u32::MAX);
                Attempt::Failed(Failure { operation, ..condition_failed(*current_version) })
            }
            refused => {
                let failure = self.replicas.inspect(shard, |replica| replica.refusal_of(refused));
                let failure =
                    failure.unwrap_or_else(|| Failure::unavailable("the shard is no longer on this core"));
                match refused {
                    Outcome::Locked(_) | Outcome::Over | Outcome::NoRoom => Attempt::Again(failure),
                    _ => Attempt::Failed(failure),
                }
            }
        }
    }

    /// Has every other shard prepare its part, all at the same time. The ranges are on all shards.
    pub(super) async fn prepare_others(
        self: &Rc<Self>,
        id: TransactionId,
        parts: &BTreeMap<u32, Part>,
        ranges: &[(usize, ScannedRange)],
    ) -> Prepared {
        let asked = parts.iter().map(|(shard, part)| {
            let operations = part.iter().map(|(_, operation)| part_to_wire(operation)).collect();
            let ranges = ranges.iter().map(|(_, range)| ranges::to_wire(range)).collect();
            let step = v1::transaction_step::Step::Prepare(v1::TransactionPart { operations, ranges });
            self.ask_step_fully(step_message(*shard, &id, step, STEP_TIMEOUT))
        });
        let answers = join_all(asked).await;
        let above = match self.meta.feature() >= CLOCK_VERSIONS_SINCE {
            true => answers.iter().flatten().map(|reply| reply.version).max().unwrap_or(0),
            false => 0,
        };
        let (mut prepared, mut told_ms) = (Prepared::All { above }, 0);
        let mut found = vec![RangeDigest::default(); ranges.len()];
        for (part, answer) in parts.values().zip(answers) {
            match answer {
                Ok(reply) if reply.state() == TransactionState::Prepared => {
                    for (found, v1::RangeContent { keys, digest }) in found.iter_mut().zip(reply.ranges) {
                        *found += RangeDigest { keys, digest };
                    }
                }
                Ok(_) => {
                    let message = "conflict with other transactions on the same keys; nothing was applied";
                    prepared = Prepared::Not(Attempt::Again(Failure::overloaded(message)));
                }
                Err(failure) if failure.code == ErrorCode::ConditionFailed => {
                    let place = part.get(failure.operation as usize).map_or(0, |(place, _)| *place);
                    return Prepared::Refused { place, current_version: failure.current_version };
                }
                // It will not go better in a moment.
                Err(failure)
                    if matches!(failure.code, ErrorCode::ResourceExhausted | ErrorCode::InvalidArgument) =>
                {
                    return Prepared::Not(Attempt::Failed(failure));
                }
                Err(failure) => {
                    told_ms = told_ms.max(failure.log_time_ms);
                    let message =
                        format!("a participant shard of the transaction failed: {}", failure.message);
                    prepared = Prepared::Not(Attempt::Again(Failure::unavailable(message)));
                }
            }
        }
        if let Prepared::Not(Attempt::Again(failure)) = &mut prepared {
            failure.log_time_ms = told_ms;
        }
        let mut compared = ranges.iter().zip(found);
        match compared.find(|((_, range), found)| range.seen != *found) {
            Some(((place, _), _)) if matches!(prepared, Prepared::All { .. }) => {
                Prepared::Refused { place: *place, current_version: 0 }
            }
            _ => prepared,
        }
    }

    /// Tells other shards how a transaction was decided, in a task of its own.
    pub(crate) fn tell_others(self: &Rc<Self>, id: TransactionId, others: Vec<u32>, decision: Decision) {
        if others.is_empty() || !self.driving.begin(TELLING, id) {
            return;
        }
        let core = self.clone();
        self.runtime.spawn(TaskClass::Foreground, "finish-transaction", async move {
            let mut left = others;
            let mut pause = PAUSE_MIN;
            for _ in 0..FINISH_ATTEMPTS {
                let told = left.iter().map(|shard| {
                    let step = v1::transaction_step::Step::Commit(decision.commits());
                    let message = step_message(*shard, &id, step, STEP_TIMEOUT);
                    core.ask_step(v1::TransactionStep { commit_version: decision.version(), ..message })
                });
                let answers = join_all(told).await;
                let has_failed = |answer: &Result<_, _>| !matches!(answer, Ok(TransactionState::Finished));
                left = left
                    .into_iter()
                    .zip(&answers)
                    .filter(|(_, answer)| has_failed(answer))
                    .map(first)
                    .collect();
                if left.is_empty() {
                    break;
                }
                core.runtime.sleep(pause).await;
                pause *= 4;
            }
            if decision.commits() && left.is_empty() {
                core.driving.note_finished(id);
            }
            core.driving.end(TELLING, id);
        });
    }
}

fn first<A, B>((first, _): (A, B)) -> A {
    first
}

fn condition_failed(current_version: u64) -> Failure {
    let message = format!("the key's current version is {current_version}; nothing was applied");
    Failure { current_version, ..Failure::new(ErrorCode::ConditionFailed, message) }
}

pub(super) fn too_many_shards() -> Failure {
    Failure::invalid(format!(
        "a transaction must involve at most {SHARDS_MAX} shards besides its coordinator shard"
    ))
}

fn parts_of(operations: &[(usize, KeyOperation)], shard_count: u32) -> BTreeMap<u32, Part> {
    let mut parts: BTreeMap<u32, Part> = BTreeMap::new();
    for (place, operation) in operations {
        parts.entry(shard_of(&operation.key, shard_count)).or_default().push((*place, operation.clone()));
    }
    parts
}
