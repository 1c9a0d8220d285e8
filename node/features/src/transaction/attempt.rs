//! One attempt of a transaction on its coordinator. [`super::coordinator`] owns the retries.
//!
//! | Stage | Job | Returns |
//! |---|---|---|
//! | 1. Deduplicate | Answers a retry from its session, and checks that this shard may coordinate | |
//! | 2. Plan | Divides the operations among the shards. A [read](super::read_only) ends here. | [`Plan`] |
//! | 3. Admit | Checks limits, finds the unique values, and probes shards that have failed | [`WithinLimits`] |
//! | 4. Choose | Selects the cheapest way that is safe | [`Strategy`] |
//! | 5. Prepare | Locks the keys, claims the unique values, and checks the ranges | [`Commit`] |
//! | 6. Decide | Proposes the deciding entry, and sends its outcome to the participants | |
//!
//! Stages 1 to 4 lock nothing, so their errors need no cleanup. From stage 5 on, the participants get a decision on
//! every path, unless the deciding entry may still commit. They then ask for it.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use bytes::Bytes;
use krita_node_failure::Failure;
use krita_node_machine::command::step::{Decision, KeyRange, SHARDS_MAX, Step, TransactionId};
use krita_node_machine::command::unique::Clearance;
use krita_node_machine::{FailedOperation, Outcome, ranks};
use krita_node_request::rejection::{add_failed, condition_failed, was_settled};
use krita_node_request::responder::check_time_to_commit;
use krita_node_request::storage_quotas::Credit;
use krita_node_request::validated::{Action, ClientRequest, Condition, KeyOperation, KeyOperationExt as _};
use krita_node_shard::write_rules::Origin;
use krita_node_telemetry::events;
use krita_proto::error::ErrorCode;
use krita_proto::marks::Marks;
use krita_proto::ordering::CollectTree as _;
use krita_proto::ring::HashRange;
use krita_proto::sharding::{ShardNumber, ShardRing, SliceNumber};
use krita_proto::v1;

use crate::transaction::credits::read_credits;
use crate::transaction::finisher::Finisher;
use crate::transaction::host::{CoordinatorHost, outcome_of};
use crate::transaction::lock_manager;
use crate::transaction::lock_manager::{
    Adds, Guard, LockManager, WaitError, claims_of, conflict, stale_condition,
};
use crate::transaction::lock_queue::{Mode, Priority};
use crate::transaction::outages::Outages;
use crate::transaction::outbox::Outbox;
use crate::transaction::prepare::{
    AttemptError, Request, ShardOperations, is_rejection, position_of, prepare_all, rejection_in,
};
use crate::transaction::query_checks::check_queries;
use crate::transaction::query_locks::QueryLocks;
use crate::transaction::read_only;
use crate::transaction::shard_reader::Reads;
use crate::transaction::snapshot_reads::SnapshotReads;
use crate::transaction::strategy::{Facts, Plan, Strategy};
use crate::transaction::totals::moved_amount;
use crate::transaction::unique_values::UniqueValues;
use crate::transaction::wire::release_locks;

/// The result of an attempt. If it committed, this holds the results of the gets.
pub(super) type AttemptResult = Result<Vec<v1::OperationResult>, AttemptError>;

pub(super) struct Attempt<'a, H: CoordinatorHost> {
    pub(super) host: &'a H,
    pub(super) locks: &'a Rc<LockManager<H>>,
    pub(super) finisher: &'a Rc<Finisher<H>>,
    pub(super) outbox: &'a Rc<Outbox<H>>,
    pub(super) outages: &'a Outages,
    pub(super) snapshots: &'a Rc<SnapshotReads<H>>,
    pub(super) marks: &'a RefCell<Marks>,
    /// The request with this attempt's operations, in which jobs are placed, and patches and moves are resolved.
    pub(super) request: &'a Request,
    /// The request as it was decoded. An outcome may be that of an attempt with other operations, so only these ranks
    /// can identify its failed operation.
    pub(super) original: &'a Request,
    pub(super) id: TransactionId,
    /// The ring by which this attempt is planned. Each shard checks that it owns its part.
    pub(super) ring: &'a ShardRing,
}

/// The transaction is within the limits, and none of its shards is known to be unavailable.
struct WithinLimits {
    /// What the transaction frees under exceeded quotas.
    credits: Vec<Credit>,
    unique: UniqueValues,
}

/// What the deciding entry contains.
struct Commit<H: CoordinatorHost> {
    operations: Vec<KeyOperation>,
    /// The participants for which the coordinator must remember the commit.
    writers: Vec<ShardNumber>,
    /// The version that the commit version must exceed.
    above: u64,
    clearance: Option<Clearance>,
    /// Holds the keys of `operations` until they are proposed.
    guard: Option<Guard<H>>,
}

impl<H: CoordinatorHost> Attempt<'_, H> {
    pub(super) async fn run(mut self) -> AttemptResult {
        self.request.stages.enter("prepare");
        if let Some(outcome) = self.deduplicate()? {
            return result_of(self.host, self.original, &outcome);
        }
        let plan = Plan::new(&self.request.transaction, self.request.shard, self.ring);
        self.record_shards(&plan);
        // The rare strategies are boxed, so that they do not enlarge the future of the common one.
        if read_only::is_eligible(&self.request.transaction) {
            // A batch of gets has its own admission, which a shard with a stalled log still passes.
            return Box::pin(read_only::run(&self)).await;
        }
        let WithinLimits { credits, unique } = self.admit(&plan).await?;
        let strategy = Strategy::choose(self.facts(&plan, &unique));
        let (commit, participants) = self.prepare(strategy, plan, &unique).await?;
        self.decide(commit, participants, &credits).await
    }

    /// Stage 1. Returns the outcome of an earlier copy of the request.
    pub(super) fn deduplicate(&self) -> Result<Option<Outcome>, Failure> {
        let (shard, session, anchor) =
            (self.request.shard, self.request.transaction.request, self.request.transaction.position);
        let remembered =
            self.host.with_shard(shard, |it| it.machine().remembered(anchor, session.id, session.digest))?;
        if remembered.is_none() {
            // Only the shard that owns the session may coordinate. The client retries on that shard.
            self.host.check_owns(shard, HashRange::at(anchor))?;
            if self.ring.shard_at(anchor) != shard {
                return Err(Failure::not_owner());
            }
        }
        Ok(remembered)
    }

    fn record_shards(&self, plan: &Plan) {
        let Request { shard, ref transaction, ref stages, .. } = *self.request;
        stages.timeline().inspect(|timeline| timeline.set_shards(shard, plan.others.keys().copied()));
        if !plan.others.is_empty() && transaction.changes_data() {
            let keys = transaction.operations.iter().map(|(_, it)| (&it.key[..], it.action.may_spread()));
            self.host.metrics().costs.spanned(self.host.now(), keys);
        }
    }

    /// Stage 3.
    async fn admit(&self, plan: &Plan) -> Result<WithinLimits, AttemptError> {
        let credits = match self.check(&plan.own, &[]) {
            Ok(()) => Vec::new(),
            Err(failure) if failure.code == ErrorCode::QuotaExceeded => {
                let credits = Box::pin(read_credits(self.host, self.request, self.ring)).await?;
                self.check(&plan.own, &credits)?;
                credits
            }
            Err(failure) => return Err(failure.into()),
        };
        let unique = UniqueValues::of(self.host, self.request, self.ring).await?;
        self.outages.check(self, plan.others.keys().copied().chain(unique.shards(self.ring))).await?;
        Ok(WithinLimits { credits, unique })
    }

    /// The input of stage 4.
    fn facts(&self, plan: &Plan, unique: &UniqueValues) -> Facts {
        let transaction = &self.request.transaction;
        Facts {
            changes_data: transaction.changes_data(),
            has_ranges: !transaction.ranges.is_empty(),
            spans_shards: !plan.others.is_empty(),
            has_unlocked_reads: self.host.reader().is_some(),
            is_optimistic: self.request.is_optimistic(),
            locks_unique_values: unique.needs_locks(self.request, &plan.own),
        }
    }

    /// Stage 5. Also returns the shards that must learn the decision. After an error, it aborts them itself.
    async fn prepare(
        &mut self,
        strategy: Strategy,
        Plan { own, others: mut parts }: Plan,
        unique: &UniqueValues,
    ) -> Result<(Commit<H>, Vec<ShardNumber>), AttemptError> {
        let Request { shard, ref transaction, .. } = *self.request;
        assert!(!parts.contains_key(&shard), "the plan keeps the coordinator's part apart");
        if strategy != Strategy::PrepareOthers {
            // This is the last change of the id, which every step carries.
            self.id.escrow &= !self.request.adds_within_ranges();
        }
        let commit = match strategy {
            Strategy::ScanInOneEntry => {
                assert!(parts.is_empty(), "one entry covers only one shard");
                Box::pin(self.scan_in_one_entry(&own, unique)).await
            }
            Strategy::PrepareEverywhere => {
                if !own.is_empty() || !transaction.ranges.is_empty() {
                    parts.insert(shard, own.clone());
                }
                let writers = self.writers(&parts, |part| part.iter().any(|(_, it)| it.is_write()))?;
                Box::pin(self.prepare_everywhere(&parts, &own, writers, unique)).await
            }
            Strategy::PrepareOthers => {
                assert!(transaction.ranges.is_empty(), "a range needs a lock on the coordinator's shard too");
                let writers = self.writers(&parts, |_| true)?;
                if !writers.is_empty() {
                    self.await_own_writers(&own).await?;
                }
                self.check_own_versions(&own, &writers)?;
                self.prepare_others(&parts, &own, &[], writers, unique).await
            }
        };
        let participants: Vec<ShardNumber> = parts.into_keys().collect();
        let error = match commit {
            Ok(commit) => return Ok((commit, participants)),
            Err(error) => error,
        };
        self.outages.observe(self.host, participants.iter().copied().chain(unique.shards(self.ring)), &error);
        // Only the deciding entry could commit this attempt, so an abort needs no entry here.
        self.finisher.broadcast(self.id, participants, Decision::Abort);
        if matches!(error, AttemptError::Violation { .. })
            && strategy == Strategy::PrepareOthers
            && can_fail(&own)
        {
            // A failed condition or add takes precedence. Only locks show that none fails at the same time.
            self.request.has_met_violation.set(true);
            return Err(AttemptError::Retry(conflict()));
        }
        Err(error)
    }

    /// Releases the owner's advisory locks on the coordinator's shard, and in the background on `others`. If that
    /// fails, they expire.
    pub(super) fn release_advisory_locks(
        &self,
        owner: v1::LockOwner,
        others: impl Iterator<Item = ShardNumber>,
    ) {
        self.locks.release(self.request.shard, Priority { began_ms: owner.began_ms, id: owner.id });
        let others: BTreeSet<ShardNumber> =
            others.filter(|shard| *shard != self.request.shard).collect_tree();
        for range in others.into_iter().filter_map(|shard| self.ring.range_of(shard)) {
            release_locks(self.host, self.ring, owner, range);
        }
    }

    fn check(&self, own: &ShardOperations, credits: &[Credit]) -> Result<(), Failure> {
        let origin = Origin::Coordinator(&self.request.transaction, credits);
        self.host.check(self.request.shard, origin, own.iter().map(|(_, operation)| operation))
    }

    /// Checks the ranges of a transaction that involves only the coordinator's shard, without a prepare. The caller
    /// must propose the decision before it awaits anything; see [`super::shard_reader`].
    async fn scan_in_one_entry(
        &self,
        own: &ShardOperations,
        unique: &UniqueValues,
    ) -> Result<Commit<H>, AttemptError> {
        let Request { shard, ref transaction, deadline, .. } = *self.request;
        let lost_race = || {
            self.request.lost_races.update(|count| count + 1);
            AttemptError::Retry(conflict())
        };
        let reader = self.host.reader().ok_or_else(lost_race)?;
        let ranges: Vec<_> = transaction.ranges.iter().map(|(_, scanned)| scanned.clone()).collect();
        let reads = Reads { shard, scope: self.ring.range_of(shard), ranges: &ranges, deadline };
        let queries = match transaction.has_queries() {
            true => QueryLocks::list(self.host, reads).await,
            false => QueryLocks::default(),
        };
        let claims = queries.claims(&ranges.iter().map(|it| it.range.clone()).collect::<Vec<_>>());
        let commit = match self.prepare_others(&BTreeMap::new(), own, &claims, Vec::new(), unique).await {
            // The value may come from a scan that is no longer valid.
            Err(AttemptError::Violation { .. }) => return Err(lost_race()),
            commit => commit?,
        };
        let check = check_queries(self.host, self.request, 0);
        let found = reader.check_for_entry(reads, &queries.predicates, check).await;
        let are_current = queries.are_current(self.host, shard);
        let found = match found {
            Ok(Some(found)) if are_current => found,
            Ok(_) | Err(AttemptError::Retry(_)) => return Err(lost_race()),
            Err(error) => return Err(error),
        };
        tracing::trace!(name: events::RANGES_CHECKED_IN_ONE_ENTRY, "checked ranges without a prepare");
        let scans = transaction.ranges.iter().filter(|(_, scanned)| !scanned.is_query());
        match scans.zip(found).find(|((_, scanned), found)| scanned.seen != *found) {
            Some(((position, _), _)) => Err(AttemptError::Rejected(condition_failed(*position, 0))),
            None => Ok(commit),
        }
    }

    fn writers(
        &self,
        parts: &BTreeMap<ShardNumber, ShardOperations>,
        is_writer: impl Fn(&ShardOperations) -> bool,
    ) -> Result<Vec<ShardNumber>, Failure> {
        let writers = parts.iter().filter(|(shard, part)| **shard != self.request.shard && is_writer(part));
        let writers: Vec<ShardNumber> = writers.map(|(shard, _)| *shard).collect();
        match writers.len() > SHARDS_MAX {
            true => Err(Failure::invalid(format!(
                "a transaction must involve at most {SHARDS_MAX} shards besides its coordinator shard"
            ))),
            false => Ok(writers),
        }
    }

    /// Waits for the older requests that are about to change a key whose version the coordinator's part expects. The
    /// attempt will most likely fail, and its prepares would meanwhile lock the keys of other shards again and again.
    /// A transaction with advisory locks has already waited for its turn.
    async fn await_own_writers(&self, own: &ShardOperations) -> Result<(), AttemptError> {
        if self.request.transaction.lock_owner.is_some() {
            return Ok(());
        }
        let claimed = self.locks.with_queue(self.request.shard, |queue| {
            let expected = own.iter().filter(|(_, it)| matches!(it.condition, Some(Condition::Version(_))));
            expected
                .filter(|(_, it)| queue.is_claimed(&it.key, Mode::Shared))
                .cloned()
                .collect::<ShardOperations>()
        });
        let Some(claimed) = claimed.filter(|part| !part.is_empty()) else { return Ok(()) };
        let operations: Vec<KeyOperation> = claimed.iter().map(|(_, operation)| operation.clone()).collect();
        // The guard blocks older requests too, so holding it during the prepares could deadlock.
        Box::pin(self.acquire(&claimed, &operations, &[], None)).await.map(drop)
    }

    /// Fails early if a version condition on the coordinator's shard is stale, so that no participant prepares in vain.
    /// A transaction with advisory locks prepares anyway, because that releases them.
    fn check_own_versions(
        &self,
        own: &ShardOperations,
        participants: &[ShardNumber],
    ) -> Result<(), AttemptError> {
        if participants.is_empty() || self.request.transaction.lock_owner.is_some() {
            return Ok(());
        }
        let operations = own.iter().map(|(_, operation)| operation);
        match self.host.with_shard(self.request.shard, |shard| stale_condition(shard, operations))? {
            Some(index) => Err(AttemptError::Stale { position: position_of(own, index) }),
            None => Ok(()),
        }
    }

    /// Prepares only the other shards, which is the usual case. The coordinator takes no replicated lock, and checks
    /// its own operations in the deciding entry. It also queues for `ranges`.
    async fn prepare_others(
        &self,
        parts: &BTreeMap<ShardNumber, ShardOperations>,
        own: &ShardOperations,
        ranges: &[KeyRange],
        writers: Vec<ShardNumber>,
        unique: &UniqueValues,
    ) -> Result<Commit<H>, AttemptError> {
        let Request { shard, deadline, .. } = *self.request;
        let mut clearance = unique.clearance;
        let mut above = match parts.is_empty() {
            true => 0,
            false => {
                prepare_all(self.host, self.outbox, self.request, self.id, self.ring, parts, clearance)
                    .await?
            }
        };
        if let Some(unclaimed) = clearance {
            let (claimed, version) =
                Box::pin(unique.claim_unlocked(self.host, self.request, own, unclaimed)).await?;
            (clearance, above) = (Some(claimed), above.max(version));
        }
        let mut operations: Vec<KeyOperation> = own.iter().map(|(_, operation)| operation.clone()).collect();
        let mut guard = None;
        if operations.iter().any(KeyOperation::has_value_condition)
            || !ranges.is_empty()
            || self.host.with_shard(shard, |replica| {
                self.locks.is_contended(shard, replica.machine(), &operations, Adds::of(&self.id))
            })?
        {
            let holding = (!parts.is_empty()).then_some(self.id);
            guard = Some(Box::pin(self.acquire(own, &operations, ranges, holding)).await?);
            operations = match Box::pin(self.host.resolve_conditions(shard, operations, deadline)).await {
                Ok(operations) => operations,
                Err(failure) if is_rejection(&failure) => return Err(rejection_in(own, failure)),
                Err(failure) if failure.code == ErrorCode::RangeMoved => {
                    return Err(AttemptError::Retry(Failure::not_owner()));
                }
                Err(failure) => return Err(failure.into()),
            };
        }
        Ok(Commit { operations, writers, above, clearance, guard })
    }

    async fn acquire(
        &self,
        own: &ShardOperations,
        operations: &[KeyOperation],
        ranges: &[KeyRange],
        holding: Option<TransactionId>,
    ) -> Result<Guard<H>, AttemptError> {
        let Request { shard, ref transaction, deadline, .. } = *self.request;
        let id = transaction.lock_owner.map_or(self.id.number, |owner| owner.id);
        let priority = Priority { began_ms: self.id.began_ms, id };
        let claims = claims_of(operations, ranges.iter().cloned(), Adds::of(&self.id));
        let request =
            lock_manager::Request { shard, priority, claims, conditions: operations, holding, deadline };
        let acquire = self.request.interest.bound(self.host.runtime(), self.locks.acquire(request));
        self.request.stages.enter("lock");
        let guard = acquire.await.map_err(|error| match error {
            WaitError::Blocked { index, holder } => {
                self.request.blocked(own, index, holder.map(|holder| holder.coordinator))
            }
            WaitError::Stale { index } => AttemptError::Stale { position: position_of(own, index) },
            WaitError::Ended => AttemptError::Retry(conflict()),
            WaitError::Failed(failure) => AttemptError::Fatal(failure),
        })?;
        if let Some(index) = guard.waited_for() {
            self.request.record_wait(own, index);
        }
        self.request.stages.enter("prepare");
        Ok(guard)
    }

    /// Prepares the coordinator's shard like a participant, for transactions with ranges, contested values or no
    /// writes. All keys are then locked at the same time. The decision only proves that the transaction was not
    /// aborted, and therefore that no lock was released early.
    async fn prepare_everywhere(
        &self,
        parts: &BTreeMap<ShardNumber, ShardOperations>,
        own: &ShardOperations,
        writers: Vec<ShardNumber>,
        unique: &UniqueValues,
    ) -> Result<Commit<H>, AttemptError> {
        let mut above =
            prepare_all(self.host, self.outbox, self.request, self.id, self.ring, parts, unique.clearance)
                .await?;
        if unique.needs_claims() {
            above = above.max(unique.claim(self.host, self.request).await?);
        }
        // The conditions hold, because the keys are locked. The decision applies the reserved adds without naming them.
        let reserved = match self.id.escrow && parts.contains_key(&self.request.shard) {
            true => self.reserved_keys()?,
            false => BTreeSet::new(),
        };
        let writes =
            own.iter().filter(|(_, operation)| operation.is_write() && !reserved.contains(&operation.key));
        let operations =
            writes.map(|(_, operation)| KeyOperation { condition: None, ..operation.clone() }).collect();
        Ok(Commit { operations, writers, above, clearance: unique.clearance, guard: None })
    }

    /// The keys to which the coordinator's own prepare has reserved adds.
    fn reserved_keys(&self) -> Result<BTreeSet<Bytes>, AttemptError> {
        let keys = self.host.transactions(self.request.shard, |known| {
            let adds = known.prepared_operations(&self.id).iter().filter(|it| it.action.is_add());
            known.is_prepared(&self.id).then(|| adds.map(|add| add.key.clone()).collect_tree())
        });
        keys.flatten().ok_or_else(|| AttemptError::Retry(conflict()))
    }

    /// Stage 6.
    async fn decide(
        &self,
        commit: Commit<H>,
        mut participants: Vec<ShardNumber>,
        credits: &[Credit],
    ) -> AttemptResult {
        self.request.stages.enter("decide");
        let Commit { operations, writers, above, clearance, guard } = commit;
        let (Request { shard, deadline, .. }, id) = (self.request, self.id);
        // The shard keeps its decision until the writers have finished. Any other shard would be told "aborted".
        assert!(!writers.contains(shard), "the decision itself finishes the coordinator's part");
        assert!(writers.iter().all(|it| participants.binary_search(it).is_ok()), "every writer has prepared");
        let admitted = check_time_to_commit(self.request.began, self.host.now(), *deadline).and_then(|()| {
            self.host.admit(*shard, Origin::Coordinator(&self.request.transaction, credits), &operations)
        });
        let operations = match admitted {
            Ok(admitted) => admitted.convert(operations),
            Err(failure) => {
                self.finisher.broadcast(id, participants, Decision::Abort);
                return Err(failure.into());
            }
        };
        let above = above.max(self.request.transaction.last_job_name());
        let step = Step::Decide { transaction: id, others: writers, above };
        let counter_note = self.request.transaction.counter_note(operations.iter().map(|it| &it.key));
        let request = ClientRequest { clearance, counter_note, ..self.request.transaction.request };
        let proposal = self.host.propose(*shard, request, operations, step, *deadline);
        // Release the keys. The log already orders later writes after this one, so they can share its flush.
        drop(guard);
        let outcome = match outcome_of(proposal).await {
            Ok(outcome) => outcome,
            // The next leader may still commit the decision. The participants will ask it.
            Err(failure)
                if failure.code == ErrorCode::UnknownOutcome && self.request.transaction.changes_data() =>
            {
                return Err(failure.into());
            }
            Err(failure) => {
                self.finisher.broadcast(id, participants, Decision::Abort);
                return Err(not_applied_if_read_only(self.request, failure).into());
            }
        };
        let is_fenced = clearance.is_some() && outcome == Outcome::LostRace;
        self.request
            .lost_races
            .update(|count| count + u32::from(is_fenced || matches!(outcome, Outcome::Locked(_))));
        // Without a recorded commit, this attempt wrote nothing on other shards, even if an earlier copy of the request
        // did.
        let state = self.host.transactions(*shard, |known| (known.commit_of(&id), known.is_prepared(&id)));
        if let Some((decision, holds_own_locks)) = state {
            participants.retain(|participant| participant != shard || holds_own_locks);
            self.finisher.broadcast(id, participants, decision.unwrap_or(Decision::Abort));
        }
        result_of(self.host, self.original, &outcome)
    }
}

/// Whether the state of its keys can make a part fail.
fn can_fail(part: &ShardOperations) -> bool {
    let is_blind = |action: &Action| action.value().is_some() || *action == Action::Delete;
    part.iter().any(|(_, operation)| operation.condition.is_some() || !is_blind(&operation.action))
}

/// Converts an unknown outcome to a "not applied" error if the transaction writes nothing.
pub(super) fn not_applied_if_read_only(request: &Request, failure: Failure) -> Failure {
    match failure.code == ErrorCode::UnknownOutcome && !request.transaction.changes_data() {
        true => Failure::unavailable(failure.message),
        false => failure,
    }
}

/// Converts an outcome on the coordinator's shard to the client's result. `request` must be as it was decoded.
pub(super) fn result_of(host: &impl CoordinatorHost, request: &Request, outcome: &Outcome) -> AttemptResult {
    let shard = request.shard;
    let position = |operation: &FailedOperation| {
        host.ring().map_or(0, |ring| position_in_request(&ring, request, *operation))
    };
    match outcome {
        Outcome::Applied(results) => Ok(moved_amount(request, results)),
        Outcome::ConditionFailed { operation: FailedOperation::Settled, .. } => Err(was_settled().into()),
        Outcome::ConditionFailed { operation, current_version } => {
            Err(condition_failed(position(operation), *current_version).into())
        }
        Outcome::AddFailed { operation, error } => Err(add_failed(position(operation), *error).into()),
        Outcome::UniqueViolation { operation, .. } => {
            Err(Failure { operation: position(operation) as u32, ..host.refusal(shard, outcome) }.into())
        }
        Outcome::Locked(_) | Outcome::LostRace | Outcome::Over | Outcome::NoRoom | Outcome::NotOwner => {
            Err(AttemptError::Retry(host.refusal(shard, outcome)))
        }
        _ => Err(host.refusal(shard, outcome).into()),
    }
}

/// The position in the client's request of the operation that an outcome names.
fn position_in_request(ring: &ShardRing, request: &Request, operation: FailedOperation) -> usize {
    let ([operations, cells], anchor) = (request.transaction.split_at_cells(), request.transaction.position);
    match operation {
        FailedOperation::Index(index) if !cells.is_empty() => position_of(cells, index.into()),
        FailedOperation::Index(index) => {
            let slice = SliceNumber::at(anchor, ring.slice_count());
            let mut in_slice =
                operations.iter().filter(|(_, operation)| ring.slice_of(&operation.key) == slice);
            in_slice.nth(usize::from(index)).map_or(0, |(position, _)| *position)
        }
        FailedOperation::Rank(rank) => {
            let keys = operations.iter().map(|(_, operation)| &operation.key);
            ranks::index_of(ring.placement(), anchor, keys, usize::from(rank))
                .map_or(0, |index| position_of(operations, index))
        }
        FailedOperation::InRequest(_) | FailedOperation::Divided | FailedOperation::Settled => {
            operation.number()
        }
    }
}
