//! The path of a write through its shard's leader. Each core has one [`Pipeline`].
//!
//! | Stage | Job | Returns |
//! |---|---|---|
//! | 0. Queue | Waits for the core's governor, in `routing::admission`. The router asserts this. | A permit |
//! | 1. Deduplicate | Answers a retry from its session or record, and binds a new idempotency key | [`New`] |
//! | 2. Lock | Waits for older requests and transactions that have the keys | [`Locked`] |
//! | 3. Resolve | Reads what the entry depends on: compared values, patched values, unique values | [`Resolved`] |
//! | 4. Admit | Checks ownership, disk space, quotas and other limits | [`Admitted`] |
//! | 5. Propose | Appends the entry. The replica responds when it applies it. | |
//!
//! A write becomes a [`Request`] before any stage can wait, which registers it with the deduplicator.
//!
//! Each stage takes the value of the one before. The only shortcut is in [`Pipeline::submit`], for when
//! stages 1 to 3 have nothing to do. Stages 1 to 4 never respond: they return a [`Stop`] for [`Pipeline::respond`]. One
//! loop owns the retries, as in CockroachDB's `executeBatchWithConcurrencyRetries`.
//!
//! The state machine checks sessions, locks, versions and unique values again when it applies the entry. An entry that
//! was resolved from stale state has no effect there, and is attempted again.
//!
//! `batch_parts` calls the same methods for each part of a batch. A transaction locks and resolves on several shards,
//! so its coordinator has its own loop, over the same [`Stages`] and the same lock manager.

use std::rc::Rc;
use std::time::Duration;

use futures_channel::oneshot;
use krita_net::Reservation;
use krita_node_failure::Failure;
use krita_node_machine::Outcome;
use krita_node_machine::command::step::Step;
use krita_node_request::metrics::idempotency::Binding;
use krita_node_request::metrics::table::Id;
use krita_node_request::responder::{Interest, Responder, check_time_to_commit};
use krita_node_request::validated::{KeyOperation, KeyOperationExt as _, Write};
use krita_node_shard::handles::{Handles, LeaderHandle, ReplicaSet};
use krita_node_shard::replica::Replica;
use krita_node_shard::replica::parts::ResolvedPart;
use krita_node_shard::replica::patch::{Attempt, Retry};
use krita_node_shard::replica::proposer::Admitted;
use krita_node_shard::write_rules::Origin;
use krita_node_telemetry::events;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1::IdempotencyClaim;
use krita_runtime::{Backoff, Instant, Runtime, TaskClass, jitter};

use crate::transaction::claimant::Claiming;
use crate::transaction::{Adds, Guard, LockManager, ResolverHost, UniqueChecks};
use crate::unique::{Setback, needs_check};
use crate::writes::conditions::{self, Mismatch};
use crate::writes::deduplicator::{Registration, is_throttled_retry};
use crate::writes::{Stages, closed, spans};

/// The pause between two attempts, before jitter. It lets one of several conflicting writes finish.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(2), Duration::from_millis(200));

/// An attempt that starts this close to the deadline could end with an unknown outcome.
const RETRY_MARGIN: Duration = Duration::from_millis(50);

/// After this many attempts, a write that loses a race releases its keys and pauses.
const IMMEDIATE_RETRIES_MAX: u32 = 16;

const CONFLICT: &str =
    "conflict with other writes of the same keys or unique values; this attempt was not applied";

pub struct Pipeline<H: ResolverHost + UniqueChecks> {
    runtime: Runtime,
    replicas: Rc<ReplicaSet>,
    leader: LeaderHandle,
    stages: Rc<Stages>,
    locks: Rc<LockManager<H>>,
    host: H,
}

/// A write as the client sent it. While this exists, no other copy is told that nothing was applied.
pub(crate) struct Request {
    shard: ShardNumber,
    write: Write,
    binding: IdempotencyClaim,
    deadline: Instant,
    registration: Option<Registration>,
    /// Whether the write is known to only free space under the exceeded quotas.
    is_shrinking: bool,
    /// Whether the next attempt may be a span delete. Only the first is, so that other writers cannot starve it.
    may_be_span: bool,
    claiming: Claiming,
    interest: Interest,
}

/// The write has no known outcome.
pub(super) struct New(());

/// No older request and no transaction has the write's keys.
pub(super) struct Locked<H: ResolverHost + UniqueChecks> {
    /// A copy of the request, in which stage 3 replaces the conditions.
    write: Write,
    /// `None` if the keys were free and there is nothing to resolve, so that the write is proposed without a wait.
    guard: Option<Guard<H>>,
}

/// The write's entry depends only on versions, which the state machine can check.
pub(super) struct Resolved<H: ResolverHost + UniqueChecks> {
    locked: Locked<H>,
    /// The entry, if it is not the write itself.
    attempt: Option<Attempt>,
}

/// Why an attempt has ended without an outcome from the log.
pub(super) enum Stop {
    /// An earlier copy has this outcome.
    Repeat(Outcome),
    Refuse(Failure),
    /// Another attempt may succeed. If there is no time for one, the write is refused with this failure.
    Retry(Failure),
}

impl<H: ResolverHost + UniqueChecks> Pipeline<H> {
    pub fn new(handles: &Handles<'_>, stages: Rc<Stages>, host: H, locks: Rc<LockManager<H>>) -> Rc<Self> {
        Rc::new(Self {
            runtime: handles.runtime.clone(),
            replicas: handles.replicas.clone(),
            leader: LeaderHandle::new(handles),
            stages,
            locks,
            host,
        })
    }

    /// Executes a write on a replica that leads its shard, and responds. Most writes are proposed within this call,
    /// because stages 1 to 3 have nothing to do for them.
    #[inline]
    pub fn submit(
        self: &Rc<Self>,
        replica: &mut Replica,
        write: Write,
        binding: IdempotencyClaim,
        deadline: Instant,
        responder: Responder,
    ) {
        let is_ready = match binding {
            IdempotencyClaim::Waived => {
                self.stages.records.accepts_at_once(replica, &write) && !self.needs_lock(replica, &write)
            }
            IdempotencyClaim::Claimed | IdempotencyClaim::Unclaimed => self.is_ready(replica, &write),
        };
        let may_be_span = spans::is_candidate(&write);
        if is_ready
            && !may_be_span
            && !is_throttled_retry(replica, &write)
            && let Ok(admitted) =
                self.stages.write_rules.admit(replica, Origin::Write(&write), write.operations.iter())
        {
            if binding == IdempotencyClaim::Waived {
                self.host.metrics().idempotency.count_binding(Binding::New);
            }
            replica.proposer().propose(admitted, self.leader.stamp(), write, binding, deadline, responder);
            return self.replicas.mark_dirty(replica);
        }
        let registration = self.stages.deduplicator.register_write(replica, &write);
        let request = Request::new(replica.shard(), write, binding, deadline, registration);
        self.spawn(Request { may_be_span, ..request }, responder);
    }

    #[inline(never)]
    pub(super) fn spawn(self: &Rc<Self>, request: Request, responder: Responder) {
        self.runtime.spawn(TaskClass::Foreground, "write", self.clone().execute(request, responder));
    }

    /// Attempts the write until the log decides it, or it is refused.
    async fn execute(self: Rc<Self>, mut request: Request, mut responder: Responder) {
        let began = self.runtime.now();
        request.interest = responder.interest();
        let (mut held, mut attempts) = (None, 0);
        let stop = loop {
            attempts += 1;
            let proposal = match self.prepare(&mut request, held.take()).await {
                Ok((resolved, admitted)) => {
                    match check_time_to_commit(began, self.runtime.now(), request.deadline) {
                        Ok(()) => Ok(self.propose(&request, resolved, admitted, responder)),
                        Err(failure) => break Stop::Refuse(failure),
                    }
                }
                Err(Stop::Retry(failure)) => Err((failure, responder)),
                Err(stop) => break stop,
            };
            let conflict;
            (conflict, responder) = match proposal {
                Err(setback) => setback,
                Ok(None) => return,
                Ok(Some((locked, retry))) => {
                    // The replica returns the responder only if the entry had no effect.
                    let Ok(retry) = retry.await else { return };
                    if request.write.has_patches() {
                        self.host.metrics().add(Id::PatchRetries, 1);
                    }
                    // The lock manager does not know the result of a patch, so it lets that pass a predicate.
                    if attempts > 2 && matches!(retry, Retry::Locked(_)) {
                        self.locks.pause_predicates();
                    }
                    // Only the lock manager may wait for a transaction, because it prevents deadlocks.
                    held =
                        matches!(retry, Retry::LostRace(_)).then_some(locked).filter(|it| it.guard.is_some());
                    let (Retry::LostRace(returned) | Retry::Locked(returned)) = retry;
                    (Failure::conflict(CONFLICT), returned)
                }
            };
            request.claiming = Claiming::Separately;
            // A patch loses only to an entry that was proposed before it got its keys, or to expiry, so it keeps its
            // turn. A conflict over unique values is with a write that may be waiting for these keys.
            let is_unique =
                self.inspect(&request, |replica| needs_check(replica, &request.write)).unwrap_or(false);
            if is_unique || attempts >= IMMEDIATE_RETRIES_MAX {
                held = None;
                if !responder.is_wanted() || !self.back_off(attempts, request.deadline).await {
                    break Stop::Refuse(conflict);
                }
            }
        };
        assert!(held.is_none(), "another copy may be waiting for the keys");
        // Boxed, like the other rare steps, so that the task of every write stays small.
        Box::pin(self.respond(request, stop, responder)).await;
    }

    /// Stages 1 to 4. `held` has the keys, if the previous attempt has kept them.
    async fn prepare(
        &self,
        request: &mut Request,
        held: Option<Locked<H>>,
    ) -> Result<(Resolved<H>, Admitted), Stop> {
        // This precedes the lock, because a write without a guard must not wait after it.
        let span = match std::mem::take(&mut request.may_be_span) {
            true => Box::pin(spans::find(&self.replicas, request.shard, &request.write)).await,
            false => None,
        };
        let mut locked = match held {
            Some(locked) => locked,
            None => {
                if self.inspect(request, |replica| is_throttled_retry(replica, &request.write))? {
                    let deduplicator = &self.stages.deduplicator;
                    let copies =
                        deduplicator.await_proposed_copies(request.shard, &request.write, request.deadline);
                    Box::pin(request.interest.bound(&self.runtime, copies)).await?;
                }
                let new = self.deduplicate(request).await?;
                // This precedes the lock, because a write that a quota rejects must not wait for one.
                let (write_rules, write) = (&self.stages.write_rules, &request.write);
                if write_rules.exceeds_quota(write) {
                    let source = self.inspect(request, |replica| replica.source().clone())?;
                    request.is_shrinking =
                        Box::pin(write_rules.only_shrinks(&source.store, source.shard, write)).await;
                }
                self.lock(request, new).await?
            }
        };
        // The memory is reserved only after the wait for a quorum, so that a lost shard cannot hold all of it. It is
        // released on return, because Raft limits the proposed bytes itself.
        self.resolve_conditions(request, &mut locked).await?;
        let mut memory = self.stages.patcher.reserve(request.write.patch_count(), request.deadline).await?;
        let resolved = match span.map(Step::DeleteSpan) {
            Some(step) => {
                let attempt = Attempt { operations: locked.write.operations.clone(), step, clearance: None };
                Resolved { locked, attempt: Some(attempt) }
            }
            None => self.resolve(request, locked, &mut memory).await?,
        };
        let admitted = self.admit(request, &resolved)?;
        Ok((resolved, admitted))
    }

    /// Stage 1. A retry gets its outcome before it waits for a lock, or is replicated again.
    pub(super) async fn deduplicate(&self, request: &mut Request) -> Result<New, Stop> {
        let Request { shard, ref write, binding, deadline, .. } = *request;
        let (placement, records) = (self.replicas.placement(shard), &self.stages.records);
        if write.fingerprint.is_some() {
            // A new leader could otherwise mistake a retry for a new key, and count it against a limit.
            self.replicas.await_current(shard, self.runtime.now(), deadline).await?;
        }
        let outcome =
            self.stages.deduplicator.outcome(shard, write.request(placement), write.anchor(placement));
        if let Some(outcome) = outcome.await? {
            if binding != IdempotencyClaim::Claimed {
                let binding = if outcome == Outcome::KeyReused { Binding::Reused } else { Binding::Repeated };
                self.host.metrics().idempotency.count_binding(binding);
            }
            return Err(Stop::Repeat(outcome));
        }
        if let (IdempotencyClaim::Waived, Some(fingerprint)) = (binding, write.fingerprint.as_deref()) {
            let checked =
                self.inspect(request, |it| self.stages.write_rules.check_waived_key(it, fingerprint.token))?;
            self.host.metrics().idempotency.count_binding(if checked.is_ok() {
                Binding::New
            } else {
                Binding::Full
            });
            checked?;
            request.binding = IdempotencyClaim::Claimed;
        }
        if let (IdempotencyClaim::Unclaimed, Some(fingerprint)) = (binding, write.fingerprint.as_deref()) {
            // The write's own entry can bind the key only if no later stage waits: the token's capacity could change.
            let carries_binding = write.operations.len() == 1
                && records.may_bind_with_write(shard, fingerprint).await
                && self.inspect(request, |replica| !self.needs_lock(replica, write))?;
            if !carries_binding {
                // A token without capacity here must not fill other shards with bindings.
                self.inspect(request, |it| {
                    self.stages.write_rules.check_capacity(it, Origin::Write(write))
                })??;
                records.bind_anywhere(&self.host, *fingerprint, deadline).await?;
                request.binding = IdempotencyClaim::Claimed;
            }
        }
        Ok(New(()))
    }

    /// Stage 2. The lock queue is in the leader's memory, and orders requests by age, so that none starves.
    pub(super) async fn lock(&self, request: &Request, _: New) -> Result<Locked<H>, Stop> {
        let Request { shard, ref write, deadline, .. } = *request;
        let mut guard = None;
        if self.inspect(request, |replica| self.needs_lock(replica, write))? {
            // A write that stage 4 would refuse now must not wait, abort a transaction, or store a binding.
            let (write_rules, operations) = (&self.stages.write_rules, write.operations.iter());
            self.inspect(request, |replica| write_rules.check(replica, request.origin(), operations))??;
            let acquire = self.locks.acquire_for_write(shard, write, deadline);
            guard = Some(Box::pin(request.interest.bound(&self.runtime, acquire)).await?);
        }
        Ok(Locked { write: write.clone(), guard })
    }

    /// The first half of stage 3, which needs a quorum.
    pub(super) async fn resolve_conditions(
        &self,
        request: &Request,
        locked: &mut Locked<H>,
    ) -> Result<(), Stop> {
        let operations = &mut locked.write.operations;
        if operations.iter().any(KeyOperation::has_unresolved_condition) {
            let mismatch = if request.registration.is_some() { Mismatch::Record } else { Mismatch::Fail };
            Box::pin(conditions::resolve(
                &self.replicas,
                request.shard,
                operations,
                mismatch,
                request.deadline,
            ))
            .await?;
        }
        Ok(())
    }

    /// Stage 3. `memory` is reserved for the patched values. A rejected patch and a violated index become entries too,
    /// so that every copy of the request gets the same error.
    pub(super) async fn resolve(
        &self,
        request: &Request,
        locked: Locked<H>,
        memory: &mut Option<Reservation>,
    ) -> Result<Resolved<H>, Stop> {
        let (Request { shard, deadline, .. }, write) = (request, &locked.write);
        assert!(!write.operations.iter().any(KeyOperation::has_unresolved_condition), "they come first");
        let is_unique = self.inspect(request, |replica| needs_check(replica, write))?;
        if !is_unique && !write.has_patches() {
            return Ok(Resolved { locked, attempt: None });
        }
        assert!(memory.is_some() || !write.has_patches(), "a small patch can produce a large value");
        // Patches come first, because the unique values are in their results.
        let mut attempt = Box::pin(self.stages.patcher.resolve(*shard, write, *deadline)).await?;
        if is_unique {
            attempt = Box::pin(self.stages.unique.check(
                &self.host,
                (*shard, write),
                attempt,
                request.claiming,
                memory,
                *deadline,
            ))
            .await?;
        }
        Ok(Resolved { locked, attempt: Some(attempt) })
    }

    /// Stage 4. It comes last and does not wait, so every rule still holds when the entry is appended.
    pub(super) fn admit(&self, request: &Request, resolved: &Resolved<H>) -> Result<Admitted, Failure> {
        let (origin, operations) = (request.origin(), resolved.operations().iter());
        self.inspect(request, |replica| self.stages.write_rules.admit(replica, origin, operations))?
    }

    /// Stage 5. Returns the keys and a receiver if the entry can lose a race. Later writes of those keys then wait for
    /// its outcome. Otherwise the keys are released at once: the log orders the writes, and they can share a flush.
    fn propose(
        &self,
        &Request { shard, binding, deadline, .. }: &Request,
        Resolved { locked, attempt }: Resolved<H>,
        admitted: Admitted,
        responder: Responder,
    ) -> Option<(Locked<H>, oneshot::Receiver<Retry>)> {
        if binding == IdempotencyClaim::Unclaimed {
            assert!(locked.guard.is_none() && attempt.is_none(), "a write that waits binds its key first");
            tracing::trace!(name: events::BOUND_WITH_WRITE, "proposing a write with its binding");
            self.host.metrics().idempotency.count_binding(Binding::New);
        }
        let proposed = self.leader.with_stamp(shard, |replica, stamp| {
            let mut proposer = replica.proposer();
            let Some(attempt) = attempt else {
                proposer.propose(admitted, stamp, locked.write, binding, deadline, responder);
                return None;
            };
            let retry =
                proposer.propose_attempt(admitted, stamp, &locked.write, attempt, deadline, responder);
            Some((locked, retry))
        });
        proposed.expect("the replica has just admitted the write")
    }

    /// Responds to a write that the log has not decided.
    async fn respond(&self, request: Request, stop: Stop, responder: Responder) {
        let Request { shard, write, deadline, registration, .. } = request;
        // This copy will propose nothing, so other refused copies need not wait for it.
        drop(registration);
        let outcome = match stop {
            Stop::Repeat(outcome) => Ok(outcome),
            Stop::Refuse(failure) | Stop::Retry(failure) => {
                let placement = self.replicas.placement(shard);
                let (request, anchor) = (write.request(placement), write.anchor(placement));
                self.stages.deduplicator.refuse(shard, request, anchor, failure, deadline).await
            }
        };
        match outcome {
            Ok(outcome) => {
                self.replicas
                    .with_replica(shard, |it| it.replier().reply_remembered(&write, responder, &outcome));
            }
            Err(failure) => responder.fail(&failure),
        }
    }

    /// Pauses before the next attempt. Returns false at once if there is no time for one.
    async fn back_off(&self, attempts: u32, deadline: Instant) -> bool {
        let pause = jitter(BACKOFF.delay(attempts), self.runtime.random_u64());
        let has_time = self.runtime.now() + pause + RETRY_MARGIN < deadline;
        if has_time {
            self.runtime.sleep(pause).await;
        }
        has_time
    }

    /// The result of stages 1 to 3, if they have nothing to do.
    pub(super) fn shortcut(&self, replica: &Replica, Request { write, .. }: &Request) -> Option<Resolved<H>> {
        let locked = self.is_ready(replica, write).then(|| Locked { write: write.clone(), guard: None })?;
        Some(Resolved { locked, attempt: None })
    }

    /// A small write leaves its session to the state machine, because a lookup here would checksum its values twice.
    #[inline]
    fn is_ready(&self, replica: &Replica, write: &Write) -> bool {
        let is_retry = || {
            let placement = replica.machine().placement();
            replica.state().remembered(write.anchor(placement), write.request(placement)).is_some()
        };
        write.fingerprint.is_none() && !(write.is_large() && is_retry()) && !self.needs_lock(replica, write)
    }

    #[inline]
    fn needs_lock(&self, replica: &Replica, write: &Write) -> bool {
        write.needs_resolving() || needs_check(replica, write) || self.is_contended(replica, write)
    }

    /// Whether the write may have to wait for its keys. The gets of a batch count too: if they had to wait for a lock
    /// after its writes were applied, they would see a later state. A new leader does not know all locks yet.
    #[inline]
    pub(super) fn is_contended(&self, replica: &Replica, write: &Write) -> bool {
        let is_taken =
            |machine| self.locks.is_contended(replica.shard(), machine, &write.operations, Adds::Exclusive);
        replica.machine().data().is_some_and(is_taken)
            || (write.is_batch
                && !write.operations.iter().all(KeyOperation::is_write)
                && !replica.is_current())
    }

    fn inspect<T>(&self, request: &Request, read: impl FnOnce(&Replica) -> T) -> Result<T, Failure> {
        self.replicas.inspect(request.shard, read).ok_or_else(closed)
    }
}

impl Request {
    pub(super) fn new(
        shard: ShardNumber,
        write: Write,
        binding: IdempotencyClaim,
        deadline: Instant,
        registration: Option<Registration>,
    ) -> Self {
        assert!(write.changes_data(), "a batch of gets is a read");
        assert!(
            binding == IdempotencyClaim::Claimed || write.fingerprint.is_some(),
            "only an idempotency key is bound"
        );
        let has_identity = write.fingerprint.is_some() || write.request_id.session != 0;
        assert!(registration.is_some() == has_identity, "a write that can have copies is registered");
        Self {
            shard,
            write,
            binding,
            deadline,
            registration,
            is_shrinking: false,
            may_be_span: false,
            claiming: Claiming::InEntry,
            interest: Interest::default(),
        }
    }

    pub(super) fn write(&self) -> &Write {
        &self.write
    }

    fn origin(&self) -> Origin<'_> {
        if self.is_shrinking { Origin::Shrinking(&self.write) } else { Origin::Write(&self.write) }
    }
}

impl<H: ResolverHost + UniqueChecks> Resolved<H> {
    /// The operations of the entry.
    pub(super) fn operations(&self) -> &[KeyOperation] {
        self.attempt.as_ref().map_or(&self.locked.write.operations, |attempt| &attempt.operations)
    }

    pub(super) fn holds_keys(&self) -> bool {
        self.locked.guard.is_some()
    }

    /// Converts the write for an entry that it shares with others. The guard holds its keys.
    pub(super) fn into_part(self, admitted: Admitted, replica: &Replica) -> (ResolvedPart, Option<Guard<H>>) {
        let Locked { write, guard } = self.locked;
        (ResolvedPart::new(admitted, write, replica.machine().placement(), self.attempt), guard)
    }
}

impl From<Failure> for Stop {
    fn from(failure: Failure) -> Self {
        Self::Refuse(failure)
    }
}

impl From<Setback> for Stop {
    fn from(setback: Setback) -> Self {
        match setback {
            Setback::Retry(failure) => Self::Retry(failure),
            Setback::Fail(failure) => Self::Refuse(failure),
        }
    }
}
