//! Coordinates a client's transaction on the leader of its coordinator shard: prepares the participants, decides,
//! responds, and has the participants finish. An attempt that meets a conflict is retried until the deadline.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use krita_proto::counter::AddError;
use krita_proto::error::ErrorCode;
use krita_proto::routing::ENTRY_BYTES_MAX;
use krita_proto::v1;
use krita_runtime::{Clock as _, Instant, Rng as _, timeout};
use prost::Message as _;

use crate::base::failure::Failure;
use crate::base::shares::LockShares;
use crate::base::tenant::Tenant;
use crate::machine::Outcome;
use crate::machine::command::step::{Decision, SHARDS_MAX, Step, TransactionId};
use crate::machine::command::{self, CONTENTION_SINCE, RANGES_SINCE, TRANSACTIONS_SINCE};
use crate::replica::command_operation;
use crate::replica::refusals::{SETTLED, add_failed, name_add_key, was_settled};
use crate::replica::request::{Action, KeyOperation};
use crate::replica::responder::Responder;
use crate::replica::transaction::Transaction;
use crate::transaction::finisher::Finisher;
use crate::transaction::host::{Host, HostExt as _, timeout_ms};
use crate::transaction::pacing::within_share;
use crate::transaction::prepare::{
    AttemptError, AttemptIds, Part, Vote, is_write, position_of, prepare_all, split_by_shard,
};
use crate::transaction::range_order::{RangeOrder, RangeState, Turn};
use crate::transaction::wire::operation_to_wire;

/// The first and the longest pause between two attempts.
const BACKOFF_MIN: Duration = Duration::from_millis(2);
const BACKOFF_MAX: Duration = Duration::from_millis(100);

/// Marks the position of a failed condition in a session as a position in the client's request. Without the mark, it
/// is a position among the operations on the coordinator's shard.
const IN_REQUEST: u16 = 0x8000;

const _: () = assert!(krita_proto::routing::BATCH_OPERATIONS_MAX < IN_REQUEST as usize);

/// The results of the gets, if the attempt committed.
type AttemptResult = Result<Vec<v1::OperationResult>, AttemptError>;

/// One client request.
struct Request {
    /// The coordinator's shard.
    shard: u32,
    transaction: Transaction,
    deadline: Instant,
}

pub(crate) struct Coordinator<H: Host> {
    host: H,
    finisher: Rc<Finisher<H>>,
    lock_shares: Rc<LockShares>,
    range_order: RangeOrder,
}

impl<H: Host> Coordinator<H> {
    pub(super) fn new(host: H, finisher: Rc<Finisher<H>>, lock_shares: Rc<LockShares>) -> Self {
        Self { host, finisher, lock_shares, range_order: RangeOrder::default() }
    }

    /// Runs a transaction that `shard` coordinates, and sends the response.
    pub(crate) async fn transact(
        self: Rc<Self>,
        tenant: Tenant,
        shard: u32,
        transaction: Transaction,
        deadline: Instant,
        responder: Responder,
    ) {
        let request = Request { shard, transaction, deadline };
        if request.transaction.ranges.is_empty() {
            return self.run(&request, responder).await;
        }
        let run = |responder| self.run(&request, responder);
        within_share(&self.host, &self.lock_shares, tenant, deadline, responder, run).await;
    }

    async fn run(&self, request: &Request, responder: Responder) {
        let transaction = &request.transaction;
        if let Err(failure) = check_feature(self.host.feature(), transaction) {
            return responder.fail(&failure);
        }
        let ids = AttemptIds::new(self.host.clock_ms());
        let turn = match transaction.ranges.is_empty() {
            true => Ok(None),
            false => self.wait_for_turn(request).await.map(Some),
        };
        let result = match &turn {
            Ok(_) => self.retry(request, ids).await,
            Err(result) => result.clone(),
        };
        match result {
            Ok(results) => {
                if let Ok(Some(turn)) = turn {
                    turn.commit();
                }
                let served_by = self.host.inspect(request.shard, |shard| shard.served_by());
                responder.message(&v1::TransactReply { served_by, results, ..Default::default() });
            }
            Err(AttemptError::Retry(failure) | AttemptError::Fatal(failure)) => {
                let failure = name_add_key(failure, |position| transaction.key_at(position));
                responder.fail(&describe_range_failure(transaction, failure));
            }
        }
    }

    /// Waits for conflicting range transactions on this core. An error is the transaction's result.
    async fn wait_for_turn(&self, request: &Request) -> Result<Turn, AttemptResult> {
        let transaction = &request.transaction;
        let ranges = transaction.ranges.iter().map(|(_, scanned)| scanned.range.clone()).collect();
        let writes = transaction.operations.iter().filter(|(_, operation)| is_write(operation));
        let writes = writes.map(|(_, operation)| operation.key.clone()).collect();
        let time_left = request.deadline.since(self.host.now());
        match timeout(self.host.runtime(), time_left, self.range_order.enter(ranges, writes)).await {
            Ok((turn, RangeState::Unchanged)) => Ok(turn),
            Ok((_, RangeState::Changed)) => {
                let position = transaction.ranges.first().map_or(0, |(position, _)| *position);
                Err(self.reject(request, &Part::new(), condition_failed(position, 0)).await)
            }
            Err(_) => {
                let message = "timed out waiting for conflicting transactions; nothing was applied";
                Err(Err(AttemptError::Fatal(Failure::overloaded(message))))
            }
        }
    }

    async fn retry(&self, request: &Request, mut ids: AttemptIds) -> AttemptResult {
        let mut backoff = BACKOFF_MIN;
        loop {
            let result = match request.transaction.changes_data() {
                true => self.attempt_commit(request, &ids).await,
                false => self.attempt_read(request, &ids).await,
            };
            let jitter = backoff.mul_f64((self.host.runtime().random_u64() % 1024) as f64 / 1024.0);
            match result {
                Err(AttemptError::Retry(failure))
                    if self.host.now() + backoff + jitter < request.deadline =>
                {
                    ids.observe(&failure);
                    self.host.runtime().sleep(backoff + jitter).await;
                    backoff = (2 * backoff).min(BACKOFF_MAX);
                }
                result => return result,
            }
        }
    }

    async fn attempt_commit(&self, request: &Request, ids: &AttemptIds) -> AttemptResult {
        let Request { shard, ref transaction, deadline } = *request;
        let (remembered, shard_count) = self.host.with_shard(shard, |shard| {
            (
                shard.machine().remembered(transaction.request.id, transaction.request.digest),
                shard.shard_count(),
            )
        })?;
        let mut parts = split_by_shard(transaction.operations.iter().cloned(), shard_count);
        let own = parts.remove(&shard).unwrap_or_default();
        if let Some(outcome) = remembered {
            return self.result_of(shard, &own, &outcome);
        }
        self.host.check_disk_space(shard, own.iter().map(|(_, operation)| operation))?;
        let id = ids.next(&self.host, shard);
        if !transaction.ranges.is_empty() {
            parts.insert(shard, own);
            return self.attempt_with_ranges(request, id, parts, shard_count).await;
        }
        let participants: Vec<u32> = parts.keys().copied().collect();
        check_participants(&participants)?;
        let operations = own.iter().map(|(_, operation)| operation.clone()).collect();
        let operations = match self.host.resolve_conditions(shard, operations, deadline).await {
            Ok(operations) => operations.into_iter().filter_map(command_operation).collect(),
            Err(failure) => {
                let failure =
                    Failure { operation: position_of(&own, failure.operation as usize) as u32, ..failure };
                return match failure.code {
                    ErrorCode::ConditionFailed => self.reject(request, &own, failure).await,
                    _ => Err(failure.into()),
                };
            }
        };
        let vote = prepare_all(&self.host, id, &parts, &[]).await;
        self.decide(
            request,
            Prepared { id, vote, own, operations, writers: participants.clone(), participants },
        )
        .await
    }

    /// Ranges span all shards. The coordinator prepares its part like a participant, and its decision unlocks it.
    async fn attempt_with_ranges(
        &self,
        request: &Request,
        id: TransactionId,
        mut parts: BTreeMap<u32, Part>,
        shard_count: u32,
    ) -> AttemptResult {
        for shard in 1..=shard_count {
            parts.entry(shard).or_default();
        }
        let writes = |part: &Part| part.iter().any(|(_, operation)| is_write(operation));
        let writers = parts.iter().filter(|(shard, part)| **shard != request.shard && writes(part));
        let writers: Vec<u32> = writers.map(|(shard, _)| *shard).collect();
        check_participants(&writers)?;
        let vote = prepare_all(&self.host, id, &parts, &request.transaction.ranges).await;
        let own = parts.remove(&request.shard).unwrap_or_default();
        // The conditions hold, because the keys are locked.
        let operations = own.iter().filter(|(_, operation)| is_write(operation));
        let operations = operations
            .filter_map(|(_, operation)| {
                command_operation(KeyOperation { condition: None, ..operation.clone() })
            })
            .collect();
        let participants = parts.into_keys().chain([request.shard]).collect();
        self.decide(request, Prepared { id, vote, own, operations, writers, participants }).await
    }

    /// Commits or aborts according to the vote, and starts the second phase.
    async fn decide(&self, request: &Request, prepared: Prepared) -> AttemptResult {
        let Prepared { id, vote, own, operations, writers, mut participants } = prepared;
        let shard = request.shard;
        let above = match vote {
            Vote::Commit { above } => above,
            Vote::ConditionFailed { position, current_version } => {
                self.finisher.broadcast(id, participants, Decision::Abort);
                return self.reject(request, &own, condition_failed(position, current_version)).await;
            }
            Vote::AddFailed { position, error } => {
                self.finisher.broadcast(id, participants, Decision::Abort);
                return self.reject(request, &own, add_failed(position, error)).await;
            }
            Vote::Abort(error) => {
                self.finisher.broadcast(id, participants, Decision::Abort);
                return Err(error);
            }
        };
        let step = Step::Decide { transaction: id, others: writers, above };
        match self.host.execute(shard, request.transaction.request, operations, step, request.deadline).await
        {
            Ok(outcome) => {
                // Without a recorded commit, this attempt wrote nothing elsewhere, even if an earlier copy of the
                // request was applied.
                let state =
                    self.host.transactions(shard, |known| (known.commit_of(&id), known.is_prepared(&id)));
                let (commit, holds_own_locks) = state.unwrap_or_default();
                participants.retain(|participant| *participant != shard || holds_own_locks);
                self.finisher.broadcast(id, participants, commit.unwrap_or(Decision::Abort));
                self.result_of(shard, &own, &outcome)
            }
            // The next leader may still commit the decision. The participants will ask it.
            Err(failure) if failure.code == ErrorCode::UnknownOutcome => Err(failure.into()),
            Err(failure) => {
                self.finisher.broadcast(id, participants, Decision::Abort);
                Err(failure.into())
            }
        }
    }

    /// Reads keys atomically under shared locks. The final decision proves that no participant had the transaction
    /// aborted, and so that no lock was released early.
    async fn attempt_read(&self, request: &Request, ids: &AttemptIds) -> AttemptResult {
        let Request { shard, ref transaction, deadline } = *request;
        let checks = transaction.operations.iter().map(|(position, operation)| {
            (*position, KeyOperation { action: Action::Check, condition: None, key: operation.key.clone() })
        });
        let parts = split_by_shard(checks, self.host.with_shard(shard, |shard| shard.shard_count())?);
        let id = ids.next(&self.host, shard);
        let read = async {
            match prepare_all(&self.host, id, &parts, &[]).await {
                Vote::Commit { .. } => {}
                Vote::ConditionFailed { .. } | Vote::AddFailed { .. } => {
                    return Err(Failure::invalid("a get cannot have a condition").into());
                }
                Vote::Abort(error) => return Err(error),
            }
            let results = self.read_parts(&parts, deadline).await.map_err(|failure| match failure.code {
                ErrorCode::InvalidArgument => AttemptError::Fatal(failure),
                _ => AttemptError::Retry(failure),
            })?;
            let step = Step::Decide { transaction: id, others: Vec::new(), above: 0 };
            match self.host.execute_step(shard, step, deadline).await {
                Ok(Outcome::Applied(_)) => Ok(results),
                Ok(_) => Err(AttemptError::Retry(Failure::overloaded("reading the keys took too long"))),
                Err(failure) => Err(Failure::unavailable(failure.message).into()),
            }
        };
        let result = read.await;
        self.finisher.broadcast(id, parts.into_keys().collect(), Decision::Abort);
        result
    }

    async fn read_parts(
        &self,
        parts: &BTreeMap<u32, Part>,
        deadline: Instant,
    ) -> Result<Vec<v1::OperationResult>, Failure> {
        let timeout_ms = timeout_ms(deadline.since(self.host.now())).max(1);
        let requests = parts.iter().map(|(shard, part)| {
            let get = |operation: &KeyOperation| {
                operation_to_wire(&KeyOperation { action: Action::Get, ..operation.clone() })
            };
            let operations = part.iter().map(|(_, operation)| get(operation)).collect();
            let batch = v1::Batch { shard: *shard, operations, timeout_ms, ..v1::Batch::default() };
            async move { self.host.get(&batch).await }
        });
        let mut results = BTreeMap::new();
        for (part, reply) in parts.values().zip(join_all(requests).await) {
            let reply = reply?;
            if reply.stale {
                return Err(Failure::unavailable("no quorum confirmed the read on one of the shards"));
            }
            results.extend(part.iter().map(|(position, _)| *position).zip(reply.results));
        }
        match results.values().map(v1::OperationResult::encoded_len).sum::<usize>() > ENTRY_BYTES_MAX {
            true => Err(Failure::invalid("the values are too large for one response: get fewer keys")),
            false => Ok(results.into_values().collect()),
        }
    }

    /// Fails the request because of a condition or an add. The session records the failure; otherwise a delayed
    /// copy could be applied after the client has seen the error. An earlier copy's outcome takes precedence.
    async fn reject(&self, request: &Request, own: &Part, failure: Failure) -> AttemptResult {
        let session = request.transaction.request;
        if session.id.session == 0 {
            return Err(failure.into());
        }
        let operation = u16::try_from(failure.operation).unwrap_or(0) | IN_REQUEST;
        let step = match AddError::from_code(failure.code) {
            Some(error) => Step::RefuseAdd { operation, error },
            None => Step::Refuse { operation, current_version: failure.current_version },
        };
        let outcome = self.host.execute(request.shard, session, Vec::new(), step, request.deadline).await?;
        self.result_of(request.shard, own, &outcome)
    }

    /// What an outcome on the coordinator's shard means for the client.
    fn result_of(&self, shard: u32, own: &Part, outcome: &Outcome) -> AttemptResult {
        let position = |operation: &u16| match operation & IN_REQUEST {
            0 => position_of(own, usize::from(*operation)),
            _ => usize::from(operation & !IN_REQUEST),
        };
        match outcome {
            Outcome::Applied(_) => Ok(Vec::new()),
            Outcome::ConditionFailed { operation: SETTLED, .. } => Err(was_settled().into()),
            Outcome::ConditionFailed { operation, current_version } => {
                Err(condition_failed(position(operation), *current_version).into())
            }
            Outcome::AddFailed { operation, error } => Err(add_failed(position(operation), *error).into()),
            Outcome::Locked(_) | Outcome::Over | Outcome::NoRoom => {
                Err(AttemptError::Retry(self.host.refusal(shard, outcome)))
            }
            _ => Err(self.host.refusal(shard, outcome).into()),
        }
    }
}

/// An attempt after its first phase.
struct Prepared {
    id: TransactionId,
    vote: Vote,
    /// The operations on the coordinator's shard, and their form in the deciding entry.
    own: Part,
    operations: Vec<command::Operation>,
    /// The participants for which the coordinator must remember a commit.
    writers: Vec<u32>,
    /// Every shard that was asked to prepare.
    participants: Vec<u32>,
}

impl From<Failure> for AttemptError {
    fn from(failure: Failure) -> Self {
        Self::Fatal(failure)
    }
}

fn check_feature(feature: u32, transaction: &Transaction) -> Result<(), Failure> {
    let missing = match feature {
        _ if feature < TRANSACTIONS_SINCE => "transactions",
        _ if feature < RANGES_SINCE && !transaction.ranges.is_empty() => "range checks",
        _ if feature < CONTENTION_SINCE && transaction.has_adds() => "adds",
        _ => return Ok(()),
    };
    Err(Failure::needs_upgrade(missing))
}

fn check_participants(participants: &[u32]) -> Result<(), Failure> {
    match participants.len() > SHARDS_MAX {
        true => Err(Failure::invalid(format!(
            "a transaction must involve at most {SHARDS_MAX} shards besides its coordinator shard"
        ))),
        false => Ok(()),
    }
}

fn condition_failed(position: usize, current_version: u64) -> Failure {
    let message = format!("the key's current version is {current_version}; nothing was applied");
    let operation = u32::try_from(position).unwrap_or(u32::MAX);
    Failure { current_version, operation, ..Failure::new(ErrorCode::ConditionFailed, message) }
}

/// Replaces the message of a failed range check, because a range has no version.
fn describe_range_failure(transaction: &Transaction, failure: Failure) -> Failure {
    let is_range = transaction.ranges.iter().any(|(position, _)| *position == failure.operation as usize);
    match failure.code == ErrorCode::ConditionFailed && is_range {
        true => Failure {
            message: "keys in the range have changed since it was scanned; nothing was applied".to_owned(),
            ..failure
        },
        false => failure,
    }
}
