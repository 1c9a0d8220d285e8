//! Coordinates a client's transaction on the leader of its coordinator shard. An attempt that loses a conflict, or
//! meets a moving hash range, is planned again and retried with the same priority until the deadline.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use krita_node_failure::Failure;
use krita_node_limits::tenant::Tenant;
use krita_node_machine::command::patch::{PatchStep, Rejection};
use krita_node_machine::command::step::{Step, TransactionId};
use krita_node_machine::command::unique::UniqueStep;
use krita_node_machine::expiry::HELD_LEASE;
use krita_node_machine::transactions::ATTEMPT_TTL_MS;
use krita_node_machine::{FailedOperation, Outcome};
use krita_node_request::metrics::idempotency::Binding;
use krita_node_request::metrics::table::Id;
use krita_node_request::metrics::transactions::AbortCause;
use krita_node_request::rejection::{condition_failed, name_add_key, patch_failed};
use krita_node_request::responder::Responder;
use krita_node_request::timeline::Timeline;
use krita_node_request::validated::transaction::Transaction;
use krita_node_request::validated::{Condition, KeyOperationExt as _};
use krita_proto::counter::AddError;
use krita_proto::error::ErrorCode;
use krita_proto::feature::Feature;
use krita_proto::marks::Marks;
use krita_proto::ring::HashRange;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_runtime::{Backoff, Instant, jitter, timeout};

use crate::transaction::attempt::{Attempt, AttemptResult, not_applied_if_read_only, result_of};
use crate::transaction::cells::{may_create_cells, run_with_new_cells};
use crate::transaction::finisher::Finisher;
use crate::transaction::host::{CoordinatorHost, timeout_ms};
use crate::transaction::jobs::run_with_jobs;
use crate::transaction::lanes::LaneBudget;
use crate::transaction::lock_manager::{LockManager, conflict};
use crate::transaction::lock_queue::Priority;
use crate::transaction::outages::Outages;
use crate::transaction::outbox::Outbox;
use crate::transaction::participant::Participant;
use crate::transaction::patches::run_with_patches;
use crate::transaction::prepare::{AttemptError, AttemptIds, Request, is_rejection};
use crate::transaction::range_order::{RangeOrder, RangeState, Turn};
use crate::transaction::read_only;
use crate::transaction::seniority::Retried;
use crate::transaction::snapshot_reads::SnapshotReads;
use crate::transaction::totals::{confirm_scans_are_whole, run_with_total, scanned_counters};
use crate::transaction::wire::send;

/// The pause between two attempts, before jitter.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(4), Duration::from_millis(200));

/// A retry starts only if a margin remains between the end of its pause and the deadline. The margin is four times the
/// pause, but at most this long.
const RETRY_MARGIN_MAX: Duration = Duration::from_millis(100);

/// The bits of a transaction's number that come from its lock owner. They make advisory and replicated locks agree on
/// the order of two transactions from the same millisecond.
const OWNER_BITS: u64 = u64::MAX << 32;

/// The result of a transaction. If it committed, this holds the results of the gets.
type TransactResult = Result<Vec<v1::OperationResult>, Failure>;

pub struct Coordinator<H: CoordinatorHost> {
    host: H,
    locks: Rc<LockManager<H>>,
    finisher: Rc<Finisher<H>>,
    participant: Rc<Participant<H>>,
    outbox: Rc<Outbox<H>>,
    range_order: RangeOrder,
    outages: Outages,
    snapshots: Rc<SnapshotReads<H>>,
    marks: RefCell<Marks>,
    lanes: LaneBudget,
}

impl<H: CoordinatorHost> Coordinator<H> {
    pub(super) fn new(
        host: H,
        locks: Rc<LockManager<H>>,
        finisher: Rc<Finisher<H>>,
        participant: Rc<Participant<H>>,
        outbox: Rc<Outbox<H>>,
        snapshots: Rc<SnapshotReads<H>>,
    ) -> Self {
        Self {
            host,
            locks,
            finisher,
            participant,
            outbox,
            range_order: RangeOrder::default(),
            outages: Outages::default(),
            snapshots,
            marks: RefCell::default(),
            lanes: LaneBudget::default(),
        }
    }

    /// Runs a transaction that `shard` coordinates, and sends the response. This call registers it, even before the
    /// future is polled.
    pub fn transact(
        self: Rc<Self>,
        shard: ShardNumber,
        transaction: Transaction,
        deadline: Instant,
        responder: Responder,
    ) -> impl Future<Output = ()> {
        let registration = self.host.register(shard, &transaction);
        self.run(shard, transaction, registration, deadline, responder)
    }

    async fn run(
        self: Rc<Self>,
        shard: ShardNumber,
        mut transaction: Transaction,
        registration: H::Registration,
        deadline: Instant,
        mut responder: Responder,
    ) {
        if let Err(failure) = self.host.ring() {
            return responder.fail(&failure);
        }
        if transaction.is_atomic_read()
            || (!transaction.changes_data() && !self.accepts_session(shard, &transaction))
        {
            // Drop the session: a read can be repeated without one, and a rejected session would make its outcome
            // unknown. A session could not return the values of an atomic read again.
            transaction.request = transaction.request.without_session();
        }
        if self.host.feature() >= Feature::WholeCounters.version() {
            transaction.require_cells();
        }
        let (contended, lost_races, stages) =
            (RefCell::default(), Cell::new(0), responder.explain(self.host.runtime()));
        let request = &Request {
            shard,
            transaction,
            began: self.host.now(),
            deadline,
            interest: responder.interest(),
            contended,
            lost_races,
            has_met_violation: Cell::new(false),
            stages,
        };
        // Each attempt looks up the session. An idempotency record may be on disk, so it is read only once.
        let recorded = match request.transaction.request.fingerprint {
            Some(_) => self.host.outcome(shard, &request.transaction, deadline).await,
            None => Ok(None),
        };
        if let (Ok(outcome), true) = (&recorded, request.transaction.waives_binding) {
            self.host.metrics().idempotency.count_binding(match outcome {
                None => Binding::New,
                Some(Outcome::KeyReused) => Binding::Reused,
                Some(_) => Binding::Repeated,
            });
        }
        let result = match recorded {
            Err(failure) => Err(failure),
            Ok(Some(outcome)) => self.final_result(request, &outcome),
            Ok(None) if request.transaction.ranges.is_empty() => self.retry(request).await,
            Ok(None) => {
                request.stages.enter("queue");
                Box::pin(self.run_in_order(request)).await
            }
        };
        self.respond(request, registration, result, responder).await;
    }

    /// Whether the shard knows the session, or will still register it when an attempt is decided.
    fn accepts_session(&self, shard: ShardNumber, transaction: &Transaction) -> bool {
        let (id, anchor) = (transaction.request.id, transaction.position);
        self.host.inspect(shard, |shard| shard.machine().knows_session(anchor, id.session)) == Some(true)
            || id.register_until_ms > self.host.log_time_ms(shard) + ATTEMPT_TTL_MS
    }

    fn release_advisory_locks(&self, request: &Request) {
        if let Some(v1::LockOwner { began_ms, id }) = request.transaction.lock_owner {
            self.locks.release(request.shard, Priority { began_ms, id });
        }
    }

    async fn respond(
        &self,
        request: &Request,
        registration: H::Registration,
        result: TransactResult,
        responder: Responder,
    ) {
        let Request { shard, ref transaction, deadline, .. } = *request;
        // This copy will propose nothing more. Another one may be waiting for it, or for its locks.
        drop(registration);
        self.release_advisory_locks(request);
        let result = match result {
            // The log has recorded a failed condition or add, and an unknown outcome contradicts no other copy.
            Err(failure)
                if transaction.changes_data()
                    && !is_rejection(&failure)
                    && failure.code != ErrorCode::UnknownOutcome =>
            {
                let earlier = Box::pin(self.host.refuse(shard, transaction, failure, deadline)).await;
                earlier.and_then(|outcome| self.final_result(request, &outcome))
            }
            result => result,
        };
        let result = match result {
            // This follows the lookup of earlier copies, so that a retry does not take its own commit for a repeat.
            Err(failure) if transaction.once.is_some() => {
                Err(Box::pin(or_repeat(&self.host, request, failure)).await)
            }
            result => result,
        };
        match result {
            Ok(results) => {
                let served_by = self.host.inspect(request.shard, |shard| shard.served_by());
                let contended = request.contended.take().into_iter().collect();
                responder.message(&v1::TransactReply { served_by, results, contended, trace: Vec::new() });
            }
            Err(failure) => {
                let failure = name_add_key(failure, |position| {
                    let add =
                        request.transaction.operation_at(position).filter(|found| found.action.is_add());
                    add.map(|add| &add.key)
                });
                let failure = request.transaction.describe_job_failure(failure);
                let failure = request.transaction.describe_counter_failure(failure);
                count_changed_read(&self.host, transaction, &failure);
                responder.fail(&describe_range_failure(&request.transaction, failure));
            }
        }
    }

    /// Runs a range transaction after the conflicting ones that this core coordinates. A transaction with advisory
    /// locks skips this order: it has already waited for its turn, and the others may be waiting for it. So does
    /// a reader that needs no locks.
    async fn run_in_order(&self, request: &Request) -> TransactResult {
        if request.transaction.lock_owner.is_some() || read_only::is_eligible(&request.transaction) {
            return self.retry(request).await;
        }
        match self.wait_for_turn(request).await? {
            (turn, RangeState::Unchanged) => self.retry(request).await.inspect(|_| turn.commit()),
            (turn, RangeState::Changed) => {
                drop(turn);
                self.host.metrics().transactions.count_abort(AbortCause::Condition);
                let position = request.transaction.ranges.first().map_or(0, |(position, _)| *position);
                self.reject(request, condition_failed(position, 0)).await
            }
        }
    }

    async fn wait_for_turn(&self, request: &Request) -> Result<(Turn, RangeState), Failure> {
        let transaction = &request.transaction;
        let has_predicates = self.host.reader().is_some();
        let ranges = transaction
            .ranges
            .iter()
            .map(|(_, it)| (it.range.clone(), it.predicate().filter(|_| has_predicates)))
            .collect();
        let on_write = if transaction.has_queries() { RangeState::Unchanged } else { RangeState::Changed };
        let writes = transaction.operations.iter().filter(|(_, operation)| operation.is_write());
        let writes = writes.map(|(_, it)| (it.key.clone(), it.action.value().cloned())).collect();
        let time_left = request.deadline.since(self.host.now());
        let turn =
            timeout(self.host.runtime(), time_left, self.range_order.enter(ranges, writes, on_write)).await;
        turn.map_err(|_| {
            Failure::conflict("timed out waiting for conflicting transactions; this attempt was not applied")
        })
    }

    async fn retry(&self, request: &Request) -> TransactResult {
        let Self { host, locks, finisher, participant, outbox, outages, snapshots, marks, .. } = self;
        let owner = request.transaction.lock_owner;
        let retried = Retried::write(request.transaction.request.id);
        let began_ms =
            owner.map_or_else(|| locks.seniority().resume(retried, host.clock_ms()), |owner| owner.began_ms);
        let mut ids = AttemptIds::new(began_ms);
        let mut failures = 0;
        loop {
            let mut id = ids.next(host, request.shard);
            id.number = owner.map_or(id.number, |owner| (owner.id & OWNER_BITS) | (id.number & !OWNER_BITS));
            id.escrow = request.transaction.has_adds() && request.may_race();
            let ring = host.ring()?;
            if id.escrow {
                id.lane_doublings = self.lanes.doublings(&ring, request.shard, || host.now());
            }
            let attempt = Attempt {
                host,
                locks,
                finisher,
                outbox,
                outages,
                snapshots,
                marks,
                request,
                original: request,
                id,
                ring: &ring,
            };
            participant.begin_attempt(&id);
            // The rare steps are boxed, so that other transactions do not pay for the size of their futures.
            let scans = match scanned_counters(&request.transaction).next() {
                Some(_) => Box::pin(confirm_scans_are_whole(&attempt)).await,
                None => Ok(()),
            };
            let result = match scans {
                Err(error) => Err(error),
                Ok(()) if may_create_cells(&attempt, failures) => {
                    Box::pin(run_with_new_cells(attempt, failures)).await
                }
                Ok(()) if request.transaction.has_jobs() => Box::pin(run_with_jobs(attempt, failures)).await,
                Ok(()) if request.transaction.has_patches() => Box::pin(run_with_patches(attempt)).await,
                Ok(()) if request.transaction.counters.total().is_some() => {
                    Box::pin(run_with_total(attempt)).await
                }
                Ok(()) => attempt.run().await,
            };
            participant.end_attempt(&id);
            self.count(request, &id, &result);
            let failure = match result {
                Ok(results) => return Ok(results),
                Err(AttemptError::Fatal(failure)) => return Err(failure),
                Err(AttemptError::Rejected(failure)) => return self.reject(request, failure).await,
                Err(AttemptError::PatchRejected { position, error }) => {
                    let step = PatchStep::Reject { operation: position, reason: Rejection::Value(error) };
                    return self.record(request, Step::Patch(step), patch_failed(position, error)).await;
                }
                Err(AttemptError::Violation { position, index }) => {
                    host.metrics().add(Id::UniqueViolations, 1);
                    let operation = FailedOperation::InRequest(u16::try_from(position).unwrap_or(0));
                    let failure = host.refusal(request.shard, &Outcome::UniqueViolation { operation, index });
                    let step = UniqueStep::Refuse { operation, index, patches: Vec::new() };
                    return self.record(request, Step::Unique(step), failure).await;
                }
                Err(AttemptError::Stale { position }) => {
                    match Box::pin(self.confirm_stale(request, position)).await {
                        failure if is_rejection(&failure) => return self.reject(request, failure).await,
                        failure => failure,
                    }
                }
                Err(AttemptError::Retry(failure)) => failure,
            };
            failures += 1;
            let pause = jitter(BACKOFF.delay(failures), host.runtime().random_u64());
            // An attempt that starts just before the deadline would end with an unknown outcome.
            if host.now() + pause + RETRY_MARGIN_MAX.min(4 * pause) >= request.deadline {
                locks.seniority().suspend(retried, began_ms);
                return Err(failure);
            }
            ids.observe(&failure);
            host.metrics().add(Id::TransactionRetries, 1);
            request.stages.enter("backoff");
            host.runtime().sleep(pause).await;
            request.interest.check()?;
        }
    }

    fn count(&self, request: &Request, id: &TransactionId, result: &AttemptResult) {
        let metrics = &self.host.metrics().transactions;
        let is_wounded =
            || self.host.transactions(id.coordinator, |known| known.has_ended(id, 0)) == Some(true);
        metrics.count_abort(match result {
            Ok(_) => return count_commit(&self.host, request),
            Err(
                AttemptError::Rejected(_)
                | AttemptError::PatchRejected { .. }
                | AttemptError::Violation { .. }
                | AttemptError::Stale { .. },
            ) => AbortCause::Condition,
            Err(AttemptError::Fatal(failure))
                if is_rejection(failure) || failure.code == ErrorCode::QuotaExceeded =>
            {
                AbortCause::Condition
            }
            Err(AttemptError::Fatal(failure)) if failure.code == ErrorCode::UnknownOutcome => return,
            Err(AttemptError::Retry(_)) if is_wounded() => AbortCause::Wounded,
            Err(AttemptError::Retry(failure)) if failure.cause == v1::ErrorCause::Conflict => {
                AbortCause::Conflict
            }
            Err(AttemptError::Retry(_) | AttemptError::Fatal(_)) => AbortCause::Unavailable,
        });
    }

    /// Confirms a stale condition by reading the key's version linearizably. The shard that reported it may have the
    /// key locked by a transaction that has already committed. Returns the failed condition, or a reason to retry.
    async fn confirm_stale(&self, request: &Request, position: usize) -> Failure {
        // Release the advisory locks first, because the read may wait for a transaction that waits for them.
        self.release_advisory_locks(request);
        let operation = request.transaction.operations.iter().find(|(at, _)| *at == position);
        let Some((_, operation)) = operation else { return conflict() };
        let ring = match self.host.ring() {
            Ok(ring) => ring,
            Err(failure) => return failure,
        };
        let scan = v1::Scan {
            shard: ring.slice_of(&operation.key).0,
            hash_range: Some(HashRange::at(ring.position(&operation.key)).to_wire()),
            start: operation.key.clone(),
            end: [&operation.key[..], b"\0"].concat().into(),
            keys_only: true,
            timeout_ms: timeout_ms(request.deadline.since(self.host.now())),
            ..v1::Scan::default()
        };
        let version = match send(&self.host, scan, Tenant::default()).await {
            Ok(page) if page.items.is_empty() && page.more => return conflict(),
            Ok(page) => page.items.first().map_or(0, |item| item.version),
            Err(failure) => return failure.retryable(&failure.message),
        };
        match operation.condition {
            Some(Condition::Version(expected)) if expected != version => condition_failed(position, version),
            Some(_) | None => conflict(),
        }
    }

    /// Fails the request because of one of its operations. The session records the failure; otherwise a delayed copy of
    /// the request could be applied after the client has seen the error. An earlier copy's outcome takes precedence.
    async fn reject(&self, request: &Request, failure: Failure) -> TransactResult {
        let operation = FailedOperation::InRequest(u16::try_from(failure.operation).unwrap_or(0));
        let step = match AddError::from_code(failure.code) {
            Some(error) => Step::RefuseAdd { operation, error },
            None if failure.lock_held => Step::Refuse { operation, current_version: HELD_LEASE },
            None => Step::Refuse { operation, current_version: failure.current_version },
        };
        self.record(request, step, failure).await
    }

    /// Proposes the step that records `failure`, if the request has a session or an idempotency key.
    async fn record(&self, request: &Request, step: Step, failure: Failure) -> TransactResult {
        let Request { shard, ref transaction, deadline, .. } = *request;
        if !transaction.request.is_recorded() {
            return Err(failure);
        }
        request.stages.enter("decide");
        let outcome = self.host.execute(shard, transaction.request, Vec::new(), step, deadline).await;
        let outcome = outcome.map_err(|failure| not_applied_if_read_only(request, failure))?;
        self.final_result(request, &outcome)
    }

    /// Converts an outcome to the client's result when no further attempt follows.
    fn final_result(&self, request: &Request, outcome: &Outcome) -> TransactResult {
        result_of(&self.host, request, outcome).map_err(|error| match error {
            AttemptError::Retry(failure) | AttemptError::Rejected(failure) | AttemptError::Fatal(failure) => {
                failure
            }
            AttemptError::PatchRejected { position, error } => patch_failed(position, error),
            AttemptError::Stale { .. } | AttemptError::Violation { .. } => conflict(),
        })
    }
}

/// Replaces a final failure if the transaction's marker exists. The request that has created the marker may be the
/// cause, for example by spending a balance, and a transaction reports only one of its failed operations.
async fn or_repeat(host: &impl CoordinatorHost, request: &Request, failure: Failure) -> Failure {
    let is_final = !failure.describes_only_attempt() && failure.code != ErrorCode::UnknownOutcome;
    let Some((once, key)) = request.transaction.marker().filter(|_| is_final) else { return failure };
    let timeout_ms = timeout_ms(request.deadline.since(host.now()));
    match send(host, v1::Get { key: key.clone(), timeout_ms, ..v1::Get::default() }, Tenant::default()).await
    {
        Ok(marker) if marker.found => once.repeated(&marker.value, marker.version),
        Ok(_) => failure,
        Err(unread) => unread.retryable(format!("cannot read the idempotency key: {}", unread.message)),
    }
}

fn count_commit(host: &impl CoordinatorHost, request: &Request) {
    let (metrics, shards) =
        (&host.metrics().transactions, request.stages.timeline().map_or(1, Timeline::shard_count));
    metrics.count_commit(shards);
    if request.transaction.changes_data() {
        // The application has waited since its first read for update, and perhaps through earlier attempts.
        let since_lock_ms =
            request.transaction.lock_owner.map_or(0, |it| host.clock_ms().saturating_sub(it.began_ms));
        metrics
            .chart_commit(shards, host.now().since(request.began).max(Duration::from_millis(since_lock_ms)));
    }
}

/// Counts a conflict if a key or a range has changed since the transaction read it. A key that must not exist is
/// usually the record of a repeated request instead.
fn count_changed_read(host: &impl CoordinatorHost, transaction: &Transaction, failure: &Failure) {
    let position = failure.operation as usize;
    let range = transaction.ranges.iter().find(|(at, _)| *at == position);
    let (key, is_write) = match (transaction.operation_at(position), range) {
        _ if failure.code != ErrorCode::ConditionFailed => return,
        (Some(it), _) if matches!(it.condition, Some(Condition::Version(1..) | Condition::Unchanged(_))) => {
            (&it.key, it.is_write())
        }
        (None, Some((_, scanned))) => (&scanned.range.start, false),
        _ => return,
    };
    host.metrics().costs.conflicted(
        host.now(),
        if is_write { v1::CostKind::Update } else { v1::CostKind::Lock },
        key,
    );
    host.metrics().transactions.chart_conflict();
}

/// Replaces the message of a failed range check, because a range has no version.
fn describe_range_failure(transaction: &Transaction, failure: Failure) -> Failure {
    let range = transaction.ranges.iter().find(|(position, _)| *position == failure.operation as usize);
    let message = match range.filter(|_| failure.code == ErrorCode::ConditionFailed) {
        Some((_, range)) if range.is_query() => "the result of the query has changed; nothing was applied",
        Some(_) => "keys in the range have changed since it was scanned; nothing was applied",
        None => return failure,
    };
    Failure { message: message.to_owned(), ..failure }
}
