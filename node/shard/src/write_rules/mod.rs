//! The rules that a client's operations must pass to enter a shard's log: stage 4 of the write pipeline. Each core has
//! one [`WriteRules`], and a new rule is one more line in its list.
//!
//! A rule depends on what only the leader knows, such as its free disk space. The log does not record a refusal, so
//! the same request can succeed later, and an earlier copy of it may be applied. The caller must account for that copy
//! before it reports the refusal.

use std::cell::Cell;
use std::iter::once;
use std::rc::Rc;

use krita_engine::{ShardId, Slot, Store};
use krita_node_failure::Failure;
use krita_node_limits::governor::{Governor, Resource};
use krita_node_limits::tenant::Tenant;
use krita_node_machine::command::Expiry;
use krita_node_machine::command::fingerprint::TokenTag;
use krita_node_metadata::Setting;
use krita_node_request::MetaView;
use krita_node_request::metrics::CoreMetrics;
use krita_node_request::metrics::idempotency::Binding;
use krita_node_request::queue::layout::{Area, parse};
use krita_node_request::queue::leased::is_extension;
use krita_node_request::storage_quotas::{self, Credit};
use krita_node_request::validated::transaction::Transaction;
use krita_node_request::validated::{Action, Condition, KeyOperation, KeyOperationExt as _, Write};

use crate::handles::{Handles, ReplicaSet};
use crate::replica::Replica;
use crate::replica::damage::lost_failure;
use crate::replica::proposer::Admitted;
use crate::replication::disk_space::DiskSpaceMonitor;

pub mod capacity;

use capacity::Capacity;

/// Where the operations of an entry come from. It decides which rules they are exempt from.
#[derive(Clone, Copy)]
pub enum Origin<'a> {
    /// A write to one shard, or a part of a batch.
    Write(&'a Write),
    /// A write that an exceeded quota admits: see [`WriteRules::only_shrinks`].
    Shrinking(&'a Write),
    /// A transaction's operations on its coordinator, which also checks the rules for the transaction as a whole.
    Coordinator(&'a Transaction, &'a [Credit]),
    /// A transaction's operations on a participant.
    Participant,
    /// A step of a queue's worker, which moves jobs that were admitted when they were sent. On a full disk, the worker
    /// plans only purges. They store the queue's counts, but must pass.
    QueueWorker,
}

/// The operations of one log entry, which each rule visits again.
pub trait Operations<'a>: Iterator<Item = &'a KeyOperation> + Clone {}

impl<'a, I: Iterator<Item = &'a KeyOperation> + Clone> Operations<'a> for I {}

pub struct WriteRules {
    meta: Rc<MetaView>,
    metrics: Rc<CoreMetrics>,
    disk_space: Rc<DiskSpaceMonitor>,
    capacity: Capacity,
    replicas: Rc<ReplicaSet>,
    governor: Rc<Governor>,
    /// Too many queue partitions of this core wait for a worker.
    has_queue_backlog: Cell<bool>,
}

impl WriteRules {
    pub fn new(handles: &Handles<'_>, disk_space: Rc<DiskSpaceMonitor>) -> Self {
        let (meta, metrics) = (handles.meta.clone(), handles.metrics.clone());
        Self {
            meta,
            metrics,
            disk_space,
            capacity: Capacity::default(),
            replicas: handles.replicas.clone(),
            governor: handles.governor.clone(),
            has_queue_backlog: Cell::new(false),
        }
    }

    /// Checks every rule. The result holds only until the caller awaits anything.
    #[inline]
    pub fn admit<'a>(
        &self,
        replica: &Replica,
        origin: Origin<'_>,
        operations: impl Operations<'a>,
    ) -> Result<Admitted, Failure> {
        self.check(replica, origin, operations.clone())?;
        // A transaction that only reads passes the checks above, because it may need no entry.
        check_not_stalled(replica)?;
        self.check_memory(replica, origin, operations.clone())?;
        self.check_queue_backlog(operations.clone())?;
        check_index_entries(replica, operations)?;
        Ok(Admitted(()))
    }

    /// Checks the rules that do not read the values. A request calls this before it waits, so that it fails early.
    #[inline]
    pub fn check<'a>(
        &self,
        replica: &Replica,
        origin: Origin<'_>,
        operations: impl Operations<'a>,
    ) -> Result<(), Failure> {
        self.check_mode(replica, origin)?;
        check_ownership(replica, origin)?;
        if let Err(failure) = check_not_stalled(replica)
            && operations.clone().any(KeyOperation::is_write)
        {
            return Err(failure);
        }
        check_readable(replica, operations.clone())?;
        self.check_disk_space(replica, origin, operations.clone())?;
        self.check_quotas(origin)?;
        self.check_capacity(replica, origin)?;
        check_clock(replica, operations)
    }

    /// Fails if the cluster is read-only, unless `epoch` is that of the standby's follower. Other writers pass 0.
    #[inline]
    pub fn check_writable(&self, replica: &Replica, epoch: u64) -> Result<(), Failure> {
        let fence = replica.machine().data().map_or(0, |machine| machine.standby_fence());
        self.meta.state().as_ref().map_or(Ok(()), |state| state.standby.admit(epoch, fence))
    }

    /// Whether the write stores a value under an exceeded quota.
    #[inline]
    pub fn exceeds_quota(&self, write: &Write) -> bool {
        storage_quotas::exceeded(&self.meta, write.operations.iter()).is_some()
    }

    /// Whether each value that the write stores under an exceeded quota replaces a given version of a longer one. That
    /// needs neither a lock nor a quorum: a version has only one value, and the state machine checks the version.
    pub async fn only_shrinks(&self, store: &Store, shard: ShardId, write: &Write) -> bool {
        let is_limited = |it: &&KeyOperation| storage_quotas::exceeded(&self.meta, once(*it)).is_some();
        for KeyOperation { key, condition, action } in write.operations.iter().filter(is_limited) {
            let (Some(Condition::Version(version)), Some(value)) = (condition, action.value()) else {
                return false;
            };
            let is_longer =
                |_: &[u8], slot: Slot| slot.version.0 == *version && slot.value_length() > value.len() as u64;
            if !matches!(store.get_many_as(shard, &[&key[..]], is_longer).await.as_deref(), Ok([Some(true)]))
            {
                return false;
            }
        }
        true
    }

    pub fn disk_space(&self) -> &DiskSpaceMonitor {
        &self.disk_space
    }

    pub fn capacity(&self) -> &Capacity {
        &self.capacity
    }

    /// Starts or stops rejecting sends, so that the core's queue partitions can catch up.
    pub fn set_queue_backlog(&self, has_backlog: bool) {
        self.has_queue_backlog.set(has_backlog);
    }

    #[inline]
    fn check_queue_backlog<'a>(&self, mut operations: impl Operations<'a>) -> Result<(), Failure> {
        let is_send = |it: &KeyOperation| {
            it.action.value().is_some()
                && parse(&it.key).is_some_and(|key| matches!(key.area, Area::New | Area::Sent))
        };
        if !self.has_queue_backlog.get() || !operations.any(is_send) {
            return Ok(());
        }
        self.governor.record_rejection(Resource::Memory, Tenant::default());
        Err(Failure::shed("cannot send the job: too many queues of this core wait to be loaded; retry later"))
    }

    /// A transaction takes effect with its coordinator's decision, so its participants need no check.
    #[inline]
    fn check_mode(&self, replica: &Replica, origin: Origin<'_>) -> Result<(), Failure> {
        match origin {
            Origin::Write(write) | Origin::Shrinking(write) if write.changes_data() => {
                self.check_writable(replica, 0)
            }
            Origin::Coordinator(whole, _) if whole.changes_data() => {
                self.check_writable(replica, whole.standby_epoch)
            }
            Origin::QueueWorker => self.check_writable(replica, 0),
            Origin::Write(_) | Origin::Shrinking(_) | Origin::Coordinator(..) | Origin::Participant => Ok(()),
        }
    }

    #[inline]
    fn check_disk_space<'a>(
        &self,
        replica: &Replica,
        origin: Origin<'_>,
        operations: impl Operations<'a>,
    ) -> Result<(), Failure> {
        let rejection = match origin {
            Origin::Write(_) | Origin::Shrinking(_) => self.disk_space.rejection(replica, operations),
            Origin::Coordinator(..) | Origin::Participant => {
                self.disk_space.rejection(replica, operations.filter(|it| !is_extension(it)))
            }
            Origin::QueueWorker => None,
        };
        rejection.map_or(Ok(()), Err)
    }

    #[inline]
    fn check_memory<'a>(
        &self,
        replica: &Replica,
        origin: Origin<'_>,
        operations: impl Operations<'a>,
    ) -> Result<(), Failure> {
        let bytes =
            || operations.map(|it| it.key.len() + it.action.value().map_or(0, |value| value.len())).sum();
        if matches!(origin, Origin::QueueWorker) || self.replicas.flow().may_propose(replica.raft(), bytes) {
            return Ok(());
        }
        self.governor.record_rejection(Resource::Disk, Tenant::default());
        Err(Failure::shed("cannot accept the write: too many writes wait for the leader's disk; retry later"))
    }

    #[inline]
    fn check_quotas(&self, origin: Origin<'_>) -> Result<(), Failure> {
        let exceeded = match origin {
            Origin::Write(write) => storage_quotas::exceeded(&self.meta, write.operations.iter()),
            // The primary has admitted what a standby's follower writes.
            Origin::Coordinator(whole, _) if whole.standby_epoch != 0 => None,
            Origin::Coordinator(whole, credits) => whole.exceeded_quota(&self.meta, credits),
            Origin::Shrinking(_) | Origin::Participant | Origin::QueueWorker => None,
        };
        exceeded.map_or(Ok(()), |quota| Err(storage_quotas::failure(&quota)))
    }

    /// Fails if the disks have no space for a new idempotency key of this token.
    pub fn check_space_for_key(&self, replica: &Replica, token: TokenTag) -> Result<(), Failure> {
        self.disk_space.rejection_of_values(replica).map_or(Ok(()), Err)?;
        self.capacity.check_binding(token, self.disk_space.spare_bytes(replica))
    }

    /// Applies the limits of a binding to a key that has none. The writes in flight can exceed the number of records.
    pub fn check_waived_key(&self, replica: &Replica, token: TokenTag) -> Result<(), Failure> {
        let records = replica.machine().data().map_or(0, |machine| machine.ledger().records_of(token));
        match records < self.meta.setting(Setting::IdempotencyRecordsMax) {
            true => self.check_space_for_key(replica, token),
            false => Err(capacity::at_capacity(replica.shard())),
        }
    }

    /// Fails if the request has an idempotency key, and its token may not store another outcome.
    #[inline]
    pub fn check_capacity(&self, replica: &Replica, origin: Origin<'_>) -> Result<(), Failure> {
        let fingerprint = match origin {
            Origin::Write(write) | Origin::Shrinking(write) => write.fingerprint.as_deref(),
            Origin::Coordinator(transaction, _) => transaction.request.fingerprint.as_ref(),
            Origin::Participant | Origin::QueueWorker => None,
        };
        let Some(fingerprint) = fingerprint else { return Ok(()) };
        let checked = match matches!(origin, Origin::Coordinator(transaction, _) if transaction.waives_binding)
        {
            true => self.check_waived_key(replica, fingerprint.token),
            false => self.capacity.check_outcome(fingerprint.token, self.disk_space.spare_bytes(replica)),
        };
        checked.inspect_err(|_| self.metrics.idempotency.count_binding(Binding::Full))
    }
}

/// Limits the records of canceled writes. They may exceed the token's limit, so that a write can be resolved at it.
pub fn check_cancel(replica: &Replica, token: TokenTag, meta: &MetaView) -> Result<(), Failure> {
    let records = replica.machine().data().map_or(0, |machine| machine.ledger().records_of(token));
    match records / 2 < meta.setting(Setting::IdempotencyRecordsMax) {
        true => Ok(()),
        false => Err(capacity::at_capacity(replica.shard())),
    }
}

/// Fails if the index entries of one log entry would take too much memory. Those of a single put never do.
#[inline]
pub fn check_index_entries<'a>(replica: &Replica, operations: impl Operations<'a>) -> Result<(), Failure> {
    let values = operations.clone().filter_map(|it| Some((&it.key[..], &it.action.value()?[..])));
    if operations.count() > 1
        && let Some(machine) = replica.machine().data()
        && !machine.indexes().live().is_empty()
        && !machine.indexes().shared().can_afford(machine.placement(), values)
    {
        return Err(Failure::invalid(
            "the values need too many entries in indexes on array elements: write fewer of them at once",
        ));
    }
    Ok(())
}

/// The state machine checks that the shard owns the written keys. A batch's gets are not in the log, and are read
/// after its writes, when it is too late to redirect the batch.
#[inline]
fn check_ownership(replica: &Replica, origin: Origin<'_>) -> Result<(), Failure> {
    let (Origin::Write(write) | Origin::Shrinking(write)) = origin else { return Ok(()) };
    if !write.is_batch {
        return Ok(());
    }
    let mut gets = write.operations.iter().filter(|operation| matches!(operation.action, Action::Get));
    gets.try_for_each(|get| replica.source().owned.check_key(&get.key))
}

/// Refuses an operation that depends on a lost key, because its entry would stall the log. A blind put replaces one.
#[inline]
fn check_readable<'a>(replica: &Replica, mut operations: impl Operations<'a>) -> Result<(), Failure> {
    let is_lost =
        |it: &KeyOperation| !is_blind(it) && replica.store().is_lost(replica.engine_shard(), &it.key);
    if !replica.damage.lost.is_empty() && operations.any(is_lost) { Err(lost_failure()) } else { Ok(()) }
}

/// Refuses an entry behind a stalled one. It could only time out, and reads of its keys would have to wait for it.
#[inline]
fn check_not_stalled(replica: &Replica) -> Result<(), Failure> {
    let repairing = || Failure::unavailable("the shard is repairing a block that its log needs: retry");
    match replica.health().stall() {
        Some(_) => Err(replica.health().stall_failure().unwrap_or_else(repairing)),
        None => replica.check_progress(),
    }
}

/// Whether the operation replaces its key without reading it.
fn is_blind(operation: &KeyOperation) -> bool {
    operation.condition.is_none()
        && (matches!(operation.action, Action::Put(_))
            || matches!(operation.action, Action::PutExpiring(_, expiry) if expiry != Expiry::Keep))
}

/// Refuses a TTL that a later correction of log time could cut short. A lease is safe, because it also needs its whole
/// TTL on a monotonic clock.
#[inline]
fn check_clock<'a>(replica: &Replica, mut operations: impl Operations<'a>) -> Result<(), Failure> {
    let has_ttl = |operation: &KeyOperation| {
        matches!(
            operation.action,
            Action::PutExpiring(_, Expiry::After { .. })
                | Action::Touch { ttl_ms: Some(_) }
                | Action::Add { ttl_ms: Some(_), .. }
        )
    };
    if replica.source().clock.get().may_be_behind() && operations.any(has_ttl) {
        return Err(Failure::unavailable(
            "cannot set a TTL: no other node has confirmed the leader's clock; correct the clocks, or start the other \
             nodes",
        ));
    }
    Ok(())
}
