//! The leader's work for idempotency keys, on the shards that this core leads: it commits claims, looks up the outcome
//! of a retry, and deletes obsolete records. `docs/internals/idempotency.md` describes the design.

use std::rc::Rc;

use krita_proto::error::ErrorCode;
use krita_proto::ring::HashRange;
use krita_runtime::{Instant, Runtime};

use crate::base::failure::Failure;
use crate::context::{Handles, Lifecycle, LogClock, MetaView, ReplicaSet};
use crate::machine::Outcome;
use crate::machine::command::receipt::{Receipt, ReceiptStep};
use crate::machine::command::step::Step;
use crate::machine::receipts::RecordKey;
use crate::meta::{SHARDING_SINCE, Setting};
use crate::metrics::CoreMetrics;
use crate::metrics::idempotency::Claim;
use crate::replica::proposals::Stamp;
use crate::replica::reads::read_failure;
use crate::replica::receipts::read_record;
use crate::replica::refusals::{DIVIDED, refusal_of};
use crate::replica::request::{ClientRequest, Write};
use crate::replication::disk_space::DiskSpaceMonitor;

mod retries;
mod sweeper;
#[cfg(test)]
pub(crate) mod tests;

use sweeper::Schedule;

/// The idempotency records of one core's shards.
pub(crate) struct IdempotencyRecords<R: Runtime> {
    runtime: R,
    lifecycle: Rc<Lifecycle>,
    replicas: Rc<ReplicaSet<R>>,
    clock: Rc<LogClock<R>>,
    meta: Rc<MetaView>,
    metrics: Rc<CoreMetrics>,
    disk_space: Rc<DiskSpaceMonitor<R>>,
    schedule: Schedule,
}

impl<R: Runtime> IdempotencyRecords<R> {
    pub(crate) fn new(handles: &Handles<'_, R>, disk_space: Rc<DiskSpaceMonitor<R>>) -> Self {
        Self {
            runtime: handles.runtime.clone(),
            lifecycle: handles.lifecycle.clone(),
            replicas: handles.replicas.clone(),
            clock: handles.clock.clone(),
            meta: handles.meta.clone(),
            metrics: handles.metrics.clone(),
            disk_space,
            schedule: Schedule::default(),
        }
    }

    /// The recorded outcome of a request. A record is committed and does not change, so it needs no confirmation by a
    /// quorum. `None` proves nothing: the state machine checks again.
    pub(crate) async fn outcome(
        &self,
        shard: u32,
        receipt: &Receipt,
        anchor: u64,
    ) -> Result<Option<Outcome>, Failure> {
        if self.meta.feature() < SHARDING_SINCE {
            return Err(Failure::needs_upgrade("idempotency keys"));
        }
        let now = self.runtime.now();
        let state =
            self.replicas.inspect(shard, |replica| (replica.source().clone(), replica.log_time_now(now)));
        let (source, log_time_ms) = state.ok_or_else(closed)?;
        let record = read_record(&source.store, source.shard, RecordKey::new(anchor, receipt.id)).await;
        let record = record.map_err(|error| read_failure(&error))?;
        Ok(record.and_then(|record| record.outcome_for(receipt, log_time_ms)))
    }

    /// Binds an idempotency key to the digest of its request.
    ///
    /// # Errors
    /// The key is bound to another request, or it is new and the shard has no capacity for it.
    pub(crate) async fn claim(&self, shard: u32, receipt: Receipt, deadline: Instant) -> Result<(), Failure> {
        let (outcome, success) = match self.outcome(shard, &receipt, receipt.claim_position()).await? {
            Some(outcome) => (outcome, Claim::Repeated),
            None => (self.commit_claim(shard, receipt, deadline).await?, Claim::New),
        };
        let (claim, result) = if let Outcome::Applied(_) = outcome {
            (success, Ok(()))
        } else if outcome == Outcome::NoRoom {
            (Claim::Full, Err(at_capacity(shard)))
        } else if outcome == Outcome::KeyReused {
            (Claim::Reused, Err(refusal_of(&outcome, 0)))
        } else {
            return Err(refusal_of(&outcome, 0));
        };
        self.metrics.idempotency.count_claim(claim);
        result
    }

    /// Records that a batch is never applied as a whole, unless it already has an outcome. Returns what is recorded.
    pub(crate) async fn record_divided(
        &self,
        shard: u32,
        write: &Write,
        deadline: Instant,
    ) -> Result<Outcome, Failure> {
        let step = Step::Refuse { operation: DIVIDED, current_version: 0 };
        self.commit(shard, write.request(), step, deadline).await.map_err(not_recorded)
    }

    async fn commit_claim(
        &self,
        shard: u32,
        receipt: Receipt,
        deadline: Instant,
    ) -> Result<Outcome, Failure> {
        let disk_full = self.replicas.inspect(shard, |replica| self.disk_space.rejection_of_values(replica));
        disk_full.flatten().map_or(Ok(()), Err)?;
        let request = ClientRequest { receipt: Some(receipt), ..ClientRequest::default() };
        let request = request.within(HashRange::at(receipt.claim_position()));
        let step = ReceiptStep::Claim { records_max: self.meta.setting(Setting::IdempotencyRecordsMax) };
        self.commit(shard, request, Step::Receipt(step), deadline).await.map_err(not_recorded)
    }

    async fn commit(
        &self,
        shard: u32,
        request: ClientRequest,
        step: Step,
        deadline: Instant,
    ) -> Result<Outcome, Failure> {
        let stamp =
            Stamp { now: self.runtime.now(), clock_ms: self.clock.now_ms(), feature: self.meta.feature() };
        let outcome = self
            .replicas
            .with_replica(shard, |replica| replica.propose_step(stamp, request, Vec::new(), step, deadline));
        outcome.ok_or_else(closed)?.await.map_err(|_| closed())?
    }
}

/// Whatever becomes of a step that changes no key, the write has not been sent.
fn not_recorded(failure: Failure) -> Failure {
    match failure.code == ErrorCode::UnknownOutcome {
        true => Failure::unavailable("cannot record the idempotency key now: retry"),
        false => failure,
    }
}

fn closed() -> Failure {
    Failure::not_ready("the shard is not open on this node")
}

fn at_capacity(shard: u32) -> Failure {
    let message = format!(
        "cannot accept a new idempotency key: shard {shard} has reached the setting idempotency_records_max; raise it, \
         or retry once older keys have expired; nothing was applied"
    );
    Failure::new(ErrorCode::ResourceExhausted, message)
}
