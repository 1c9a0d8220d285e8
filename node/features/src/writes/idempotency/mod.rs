//! The leader's work for idempotency keys, on the shards that this core leads: it binds the keys of single-key writes,
//! commits bindings, looks up the outcome of a retry, and deletes obsolete records.
//! `krita_node_machine::idempotency_records` describes the design.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use krita_node_failure::Failure;
use krita_node_machine::command::fingerprint::{Fingerprint, IdempotencyStep, TokenTag};
use krita_node_machine::command::step::Step;
use krita_node_machine::idempotency_records::{Ledger, RecordKey};
use krita_node_machine::{FailedOperation, Machine, Outcome};
use krita_node_metadata::Setting;
use krita_node_request::metrics::CoreMetrics;
use krita_node_request::metrics::idempotency::{Binding, Stored};
use krita_node_request::rejection::refusal_of;
use krita_node_request::validated::{ClientRequest, Write};
use krita_node_request::{Lifecycle, MetaView};
use krita_node_shard::handles::{Handles, LeaderHandle, ReplicaSet};
use krita_node_shard::replica::Replica;
use krita_node_shard::replica::idempotency_records::{read_record, record_in_memory};
use krita_node_shard::replica::reads::read_failure;
use krita_node_shard::write_rules::WriteRules;
use krita_node_shard::write_rules::capacity::{Fullest, at_capacity};
use krita_proto::error::ErrorCode;
use krita_proto::ring::HashRange;
use krita_proto::sharding::ShardNumber;
use krita_runtime::{Instant, Runtime};

use crate::writes::closed;

mod binding_sender;
mod bindings;
mod schedule;
mod sweeper;
#[cfg(test)]
pub(crate) mod tests;

use binding_sender::BindingSender;
use schedule::Schedule;

/// How often the records are measured, and the shards are checked for a sweep that is due.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The idempotency records of one core's shards.
pub struct IdempotencyRecords {
    runtime: Runtime,
    lifecycle: Rc<Lifecycle>,
    replicas: Rc<ReplicaSet>,
    leader: LeaderHandle,
    meta: Rc<MetaView>,
    metrics: Rc<CoreMetrics>,
    write_rules: Rc<WriteRules>,
    sender: Rc<BindingSender>,
    schedule: RefCell<Schedule>,
    is_sweeping: Cell<bool>,
    backlog: Cell<f64>,
    check_at: Cell<Instant>,
}

impl IdempotencyRecords {
    pub(crate) fn new(handles: &Handles<'_>, write_rules: Rc<WriteRules>) -> Self {
        Self {
            runtime: handles.runtime.clone(),
            lifecycle: handles.lifecycle.clone(),
            replicas: handles.replicas.clone(),
            leader: LeaderHandle::new(handles),
            meta: handles.meta.clone(),
            metrics: handles.metrics.clone(),
            write_rules,
            sender: Rc::new(BindingSender::new(handles.runtime.clone())),
            schedule: RefCell::default(),
            is_sweeping: Cell::new(false),
            backlog: Cell::default(),
            check_at: Cell::default(),
        }
    }

    /// Measures the records, and starts the sweeps that are due. Reads nothing from disk, and proposes nothing.
    pub fn tick(self: &Rc<Self>, now: Instant) {
        if now >= self.check_at.get() {
            self.check_at.set(now + CHECK_INTERVAL);
            let used_fraction = self.measure(now);
            self.schedule_sweeps(now, used_fraction);
        }
    }

    /// The recorded outcome of a request. A record is committed and does not change, so it needs no confirmation by a
    /// quorum. `None` proves nothing: the state machine checks again.
    pub async fn outcome(
        &self,
        shard: ShardNumber,
        fingerprint: &Fingerprint,
        anchor: u64,
    ) -> Result<Option<Outcome>, Failure> {
        let now = self.runtime.now();
        let state = self
            .replicas
            .inspect(shard, |replica| (replica.source().clone(), replica.state().log_time_now(now)));
        let (source, log_time_ms) = state.ok_or_else(closed)?;
        let key = RecordKey::new(anchor, fingerprint.id);
        let record = match record_in_memory(&source.store, source.shard, key) {
            Some(record) => record,
            // Boxed, so that the task of every write does not carry this large future.
            None => Box::pin(read_record(&source.store, source.shard, key))
                .await
                .map_err(|error| read_failure(&error))?,
        };
        Ok(record.and_then(|record| record.outcome_for(fingerprint, log_time_ms)))
    }

    /// Whether the key of a write without a binding is known to be new without a disk read, and its token may store it.
    pub(crate) fn accepts_at_once(&self, replica: &Replica, write: &Write) -> bool {
        write.fingerprint.as_deref().is_some_and(|fingerprint| {
            let key = RecordKey::new(write.anchor(replica.machine().placement()), fingerprint.id);
            record_in_memory(replica.store(), replica.engine_shard(), key) == Some(None)
                && replica.is_current()
                && self.write_rules.check_waived_key(replica, fingerprint.token).is_ok()
        })
    }

    /// Binds an idempotency key to the digest of its request.
    ///
    /// # Errors
    /// The key is bound to another request, or it is new and its token has no capacity for it.
    pub async fn bind(
        &self,
        shard: ShardNumber,
        fingerprint: Fingerprint,
        deadline: Instant,
    ) -> Result<(), Failure> {
        // A new leader could otherwise mistake a retry for a new key.
        self.replicas.await_current(shard, self.runtime.now(), deadline).await?;
        let (outcome, success) =
            match self.outcome(shard, &fingerprint, fingerprint.binding_position()).await? {
                Some(outcome) => (outcome, Binding::Repeated),
                None => (self.commit_binding(shard, fingerprint, deadline).await?, Binding::New),
            };
        let (binding, result) = if let Outcome::Applied(_) = outcome {
            (success, Ok(()))
        } else if outcome == Outcome::NoRoom {
            (Binding::Full, Err(at_capacity(shard)))
        } else if outcome == Outcome::KeyReused {
            (Binding::Reused, Err(refusal_of(&outcome, 0)))
        } else {
            return Err(refusal_of(&outcome, 0));
        };
        self.metrics.idempotency.count_binding(binding);
        result
    }

    /// Records that a batch is never applied as a whole, unless it already has an outcome. Returns what is recorded.
    pub(crate) async fn record_divided(
        &self,
        shard: ShardNumber,
        write: &Write,
        deadline: Instant,
    ) -> Result<Outcome, Failure> {
        // In a session, `Divided` is the marker of writes under derived IDs. After any failure, the sender of a
        // separable ID sends each write alone, and reports only those outcomes.
        let operation =
            if write.request_id.separable { FailedOperation::Index(0) } else { FailedOperation::Divided };
        let step = Step::Refuse { operation, current_version: 0 };
        // The step has no keys, so only its scope tells the shard which slice stores the session.
        let placement = self.replicas.placement(shard);
        let request = write.request(placement).within(HashRange::at(write.anchor(placement)));
        self.commit(shard, request, step, deadline).await.map_err(not_recorded)
    }

    /// Updates the metrics and each token's disk usage. Returns the highest fraction of a limit that any token has
    /// used.
    fn measure(&self, now: Instant) -> f64 {
        let serving = self.replicas.serving();
        let replicas = || serving.iter().flat_map(|serving| serving.replicas.values());
        let ledgers = || replicas().filter_map(|replica| replica.machine().data()).map(Machine::ledger);
        self.write_rules.capacity().measure(ledgers());
        let records_max = self.meta.setting(Setting::IdempotencyRecordsMax);
        let (mut led_records, mut by_records, mut spare_bytes) = (0, Fullest::default(), None);
        for replica in replicas() {
            let ledger = replica.led_machine().map(Machine::ledger);
            let Some(ledger) = ledger.filter(|ledger| ledger.records() > 0) else { continue };
            led_records += ledger.records();
            by_records = by_records.max(Fullest::by_records(ledger, records_max));
            spare_bytes =
                Some(self.write_rules.disk_space().spare_bytes(replica).min(spare_bytes.unwrap_or(u64::MAX)));
        }
        let by_disk = spare_bytes
            .map_or_else(Fullest::default, |bytes| self.write_rules.capacity().fullest_by_disk(bytes));
        self.metrics.idempotency.set_stored(Stored {
            led_records,
            bytes: ledgers().map(Ledger::bytes).sum(),
            setting_fraction: by_records.fraction,
            disk_fraction: by_disk.fraction,
        });
        let fullest = by_records.max(by_disk);
        if let Some(state) = self.meta.state().as_ref() {
            let limit = if by_disk.fraction > by_records.fraction { "disk" } else { "setting" };
            self.write_rules.capacity().warn(now, fullest, limit, state);
        }
        fullest.fraction
    }

    async fn commit_binding(
        &self,
        shard: ShardNumber,
        fingerprint: Fingerprint,
        deadline: Instant,
    ) -> Result<Outcome, Failure> {
        let admitted = self.replicas.inspect(shard, |replica| self.admit_binding(replica, fingerprint.token));
        admitted.ok_or_else(closed)?.inspect_err(|failure| {
            if failure.code != ErrorCode::PermissionDenied {
                self.metrics.idempotency.count_binding(Binding::Full);
            }
        })?;
        let request = ClientRequest { fingerprint: Some(fingerprint), ..ClientRequest::default() };
        let request = request.within(HashRange::at(fingerprint.binding_position()));
        let step =
            IdempotencyStep::Binding { records_max: self.meta.setting(Setting::IdempotencyRecordsMax) };
        self.commit(shard, request, Step::Fingerprint(step), deadline).await.map_err(not_recorded)
    }

    /// Fails if the cluster is read-only, or if the disks have no space for a new binding of this token.
    fn admit_binding(&self, replica: &Replica, token: TokenTag) -> Result<(), Failure> {
        self.write_rules.check_writable(replica, 0)?;
        self.write_rules.check_space_for_key(replica, token)
    }

    async fn commit(
        &self,
        shard: ShardNumber,
        request: ClientRequest,
        step: Step,
        deadline: Instant,
    ) -> Result<Outcome, Failure> {
        let outcome = self.leader.propose(shard, request, Vec::new(), step, deadline);
        outcome.ok_or_else(closed)?.await.map_err(|_| closed())?
    }
}

/// Converts the failure of this step into a "not applied" error: the client's write has not been proposed yet, whatever
/// the step's outcome is.
pub(super) fn not_recorded(failure: Failure) -> Failure {
    match failure.code == ErrorCode::UnknownOutcome {
        true => Failure::unavailable("cannot record the idempotency key now: retry"),
        false => failure,
    }
}
