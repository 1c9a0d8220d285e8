//! Validates the requests to one shard, on the core that receives them. [`super::route`] finds the shard.

use std::time::Duration;

use bytes::Bytes;
use krita_node_failure::Failure;
use krita_node_limits::tenant::Tenant;
use krita_node_machine::command::fingerprint::Fingerprint;
use krita_node_machine::command::step::KeyRange;
use krita_node_metadata::change::ChangeRequest;
use krita_node_metadata::order::Order;
use krita_node_metadata::recovery::Recovery;
use krita_proto::counter::Addition;
use krita_proto::frame::FrameKind;
use krita_proto::lookups::LOOKUP_KEYS_MAX;
use krita_proto::routing::{
    BATCH_OPERATIONS_MAX, ENTRY_BYTES_MAX, KEY_BYTES_MAX, SCAN_ITEMS_DEFAULT, SCAN_ITEMS_MAX, TIMEOUT_MS_MAX,
    VALUE_BYTES_MAX,
};
use krita_proto::sharding::{ShardNumber, ShardRing, SliceNumber};
use krita_proto::v1;
use krita_proto::v1::operation::Operation as Kind;

use super::{
    Action, Condition, KeyOperation, Route, Scan, Settle, ShardOperation, ShardRequest, SnapshotRequest,
    Source, Write,
};
use crate::access::Caller;
use crate::header::{Fingerprints, MESSAGE_BYTES_MAX, Request};
use crate::message::Message;
use crate::rejection::shown;
use crate::validated::index::{self, IndexRequest};
use crate::validated::parts::Parts;
use crate::validated::transfer::TransferRequest;
use crate::validated::{KeyOperationExt as _, expiry, lock, long_poll, patch, transaction};

impl ShardRequest {
    /// Whether frames of this kind are requests to one shard.
    #[inline]
    pub fn has_kind(kind: FrameKind) -> bool {
        use FrameKind::*;
        matches!(kind, Put | Delete | Get | Batch | Transact | Settle | Scan | Moment | Wait | Acquire)
            || matches!(kind, Verify | VerifyIndex | ClusterRead | ClusterChange | ShardOrder | BackupStep)
            || matches!(
                kind,
                TransactionStep | ClaimStep | QueuePartition | Transfer | IndexProgress | QuotaUsage
            )
    }

    /// Validates a request, and routes it by `ring`. Returns `None` if no single shard serves its message.
    pub fn validate(
        request: &Request,
        ring: &ShardRing,
        timeout_default: Duration,
    ) -> Option<Result<Self, Failure>> {
        let Request { header, message } = request;
        // The leader may be of 0.4.0, and must get the same form.
        let rewritten =
            if let Message::ClusterChange(change) = message { index::stored_form(change) } else { None };
        let rewritten = rewritten.map(Message::ClusterChange);
        let message = rewritten.as_ref().unwrap_or(message);
        let mut checked = check(message, header.identity.as_deref(), ring, timeout_default);
        if let Some(Ok(request)) = &mut checked {
            // A small frame cannot grow to the limit when it is encoded again, so it need not be measured.
            let small = header.frame_bytes.filter(|bytes| *bytes <= MESSAGE_BYTES_MAX / 16);
            let bytes = small.unwrap_or_else(|| message.encoded_len());
            if bytes > MESSAGE_BYTES_MAX && !header.forwarded {
                let reason = format!("a request must be at most {MESSAGE_BYTES_MAX} bytes, not {bytes}");
                return Some(Err(Failure::invalid(reason)));
            }
            // Keys and values keep their whole frame in memory, and its size decides whether it names its tenant.
            request.bytes = header.frame_bytes.unwrap_or(bytes);
            if request.timeout.is_zero() {
                request.timeout = timeout_default;
            }
            request.timeout = request.timeout.min(header.limit.unwrap_or(Duration::MAX));
            if request.consistency == v1::Consistency::PerKey {
                request.consistency = v1::Consistency::Linearizable;
            }
            request.source = Source::of(message);
            request.identity.clone_from(&header.identity);
            request.trace.clone_from(&header.trace);
            request.forwarded = header.forwarded;
            request.set_tenant(header.tenant);
        }
        checked
    }

    /// A request without a header or a message, which cannot be forwarded.
    #[inline]
    pub fn new(route: Route, operation: ShardOperation, timeout_ms: u32) -> Self {
        Self {
            shard: route.shard,
            slice: route.slice,
            spans_shards: route.spans_shards,
            operation,
            parts: None,
            source: Source::default(),
            bytes: 0,
            identity: None,
            trace: None,
            forwarded: false,
            fans_out: false,
            timeout: timeout_of(timeout_ms, Duration::ZERO),
            consistency: v1::Consistency::Linearizable,
            proves: false,
            is_traced: false,
            has_span: false,
            tenant: Tenant::default(),
        }
    }

    /// Validates a request of the node itself, which must be for one shard.
    pub fn of_node(
        message: impl Into<Message>,
        ring: &ShardRing,
        timeout_default: Duration,
    ) -> Result<Self, Failure> {
        Self::validate(&Request::new(Caller::Node, message), ring, timeout_default)
            .expect("it is a request to one shard")
    }
}

/// The timeout that a message states, where 0 means the default.
#[inline]
pub fn timeout_of(timeout_ms: u32, default: Duration) -> Duration {
    if timeout_ms == 0 { default } else { Duration::from_millis(timeout_ms.min(TIMEOUT_MS_MAX).into()) }
}

/// Returns `None` if no single shard serves the message.
pub(super) fn check(
    message: &Message,
    identity: Option<&Fingerprints>,
    ring: &ShardRing,
    timeout_default: Duration,
) -> Option<Decoded> {
    let fingerprints = identity.map_or(&[][..], |identity| &identity.fingerprints[..]);
    let fingerprint = fingerprints.first();
    let to_shard = |shard, operation, timeout_ms| {
        Route::to_shard(ShardNumber(shard)).map(|route| ShardRequest::new(route, operation, timeout_ms))
    };
    Some(match message {
        Message::Put(put) => check_put(put, fingerprint, ring),
        Message::Delete(delete) => check_delete(delete, fingerprint, ring),
        Message::Get(get) => check_get(get, ring),
        Message::Batch(batch) => check_batch(batch, fingerprints, ring),
        Message::Scan(scan) => check_scan(scan, ring),
        Message::Transact(transact) => transaction::check(v1::Transact::clone(transact), identity, ring),
        Message::TransactionStep(step) => transaction::step_from_wire(v1::TransactionStep::clone(step))
            .and_then(|request| {
                to_shard(step.shard, ShardOperation::Step(Box::new(request)), step.timeout_ms)
            }),
        Message::Settle(settle) => check_settle(settle, fingerprint.copied(), ring),
        Message::Moment(snapshot) => check_snapshot(snapshot, ring),
        Message::Wait(_) | Message::Acquire(_) => {
            long_poll::check_round(message, fingerprint.copied(), ring, timeout_default)
        }
        Message::QueuePartition(request) => crate::queue::request::check_for_partition(request.clone(), ring),
        Message::BackupStep(step) => super::backup::check(v1::BackupStep::clone(step), ring),
        Message::ClaimStep(step) => super::claims::check(step),
        Message::Verify(verify) => to_shard(verify.shard, ShardOperation::Verify, verify.timeout_ms),
        Message::QuotaUsage(usage) => to_shard(usage.shard, ShardOperation::QuotaUsage, usage.timeout_ms),
        Message::IndexProgress(progress) => to_shard(
            progress.shard,
            ShardOperation::Index(Box::new(IndexRequest::Progress)),
            progress.timeout_ms,
        ),
        Message::VerifyIndex(verify) => check_range(&verify.start, &[]).and_then(|()| {
            let request = IndexRequest::Verify { name: verify.name.clone(), start: verify.start.clone() };
            to_shard(verify.shard, ShardOperation::Index(Box::new(request)), verify.timeout_ms)
        }),
        Message::Transfer(transfer) => {
            let request = TransferRequest::from_wire(transfer.action.clone());
            to_shard(transfer.shard, ShardOperation::Transfer(Box::new(request)), transfer.timeout_ms)
        }
        Message::ShardOrder(order) => check_order(order),
        Message::ClusterRead(read) => Ok(ShardRequest::new(
            Route::META,
            ShardOperation::MetaRead { read: read.clone() },
            read.timeout_ms,
        )),
        Message::ClusterChange(change) => {
            ChangeRequest::from_wire(v1::ClusterChange::clone(change)).map(|request| {
                ShardRequest::new(
                    Route::META,
                    ShardOperation::MetaChange(Box::new(request)),
                    change.timeout_ms,
                )
            })
        }
        _ => return None,
    })
}

/// A validated message. [`ShardRequest::validate`] adds its header.
pub type Decoded = Result<ShardRequest, Failure>;

/// Rejects unknown consistency levels, which a newer client may send, instead of treating them as the default.
pub fn consistency(number: i32) -> Result<v1::Consistency, Failure> {
    v1::Consistency::try_from(number)
        .map_err(|_| Failure::invalid(format!("consistency level {number} is not supported by this node")))
}

fn check_put(put: &v1::Put, fingerprint: Option<&Fingerprint>, ring: &ShardRing) -> Decoded {
    check_key(&put.key)?;
    check_value(&put.value)?;
    let condition = condition(put.condition.clone())?;
    let operation = KeyOperation { key: put.key.clone(), action: Action::Put(put.value.clone()), condition };
    let operation = single(operation, put.request_id, fingerprint);
    Ok(ShardRequest {
        is_traced: put.trace,
        ..ShardRequest::new(Route::of_key(ring, &put.key), operation, put.timeout_ms)
    })
}

fn check_delete(delete: &v1::Delete, fingerprint: Option<&Fingerprint>, ring: &ShardRing) -> Decoded {
    check_key(&delete.key)?;
    let condition = condition(delete.condition.clone())?;
    let operation = KeyOperation { key: delete.key.clone(), action: Action::Delete, condition };
    let operation = single(operation, delete.request_id, fingerprint);
    Ok(ShardRequest {
        is_traced: delete.trace,
        ..ShardRequest::new(Route::of_key(ring, &delete.key), operation, delete.timeout_ms)
    })
}

fn check_get(get: &v1::Get, ring: &ShardRing) -> Decoded {
    check_key(&get.key)?;
    let (route, consistency) = (Route::of_key(ring, &get.key), consistency(get.consistency)?);
    let operation = ShardOperation::Get { key: get.key.clone() };
    Ok(ShardRequest {
        consistency,
        is_traced: get.trace,
        ..ShardRequest::new(route, operation, get.timeout_ms)
    })
}

fn check_batch(batch: &v1::Batch, fingerprints: &[Fingerprint], ring: &ShardRing) -> Decoded {
    let fingerprint = fingerprints.first().copied();
    let parts = Parts::of(batch, fingerprint.as_ref())?;
    if batch.prove {
        let is_get = |it: &v1::Operation| {
            matches!(
                it.operation,
                Some(Kind::Get(_) | Kind::Check(v1::OperationCheck { condition: None, .. }))
            )
        };
        let is_plain = batch.lock.is_none() && batch.transaction == 0;
        if !is_plain || batch.consistency() == v1::Consistency::Any || !batch.operations.iter().all(is_get) {
            return Err(Failure::invalid(
                "a batch with `prove` must be linearizable, and have only gets, without locks",
            ));
        }
    }
    if let Some(lock) = &batch.lock {
        return lock::check(batch, lock, ring);
    }
    // Such a batch binds the idempotency keys, on the shard that owns the first binding.
    if let Some(first) = fingerprint.filter(|_| batch.operations.is_empty()) {
        let route = Route::at(ring, first.binding_position());
        return Ok(ShardRequest::new(route, ShardOperation::Binding(fingerprints.into()), batch.timeout_ms));
    }
    if batch.operations.is_empty() || batch.operations.len() > BATCH_OPERATIONS_MAX {
        return Err(Failure::invalid(format!(
            "a batch must have 1 to {BATCH_OPERATIONS_MAX} operations, not {}",
            batch.operations.len()
        )));
    }
    let mut entry_bytes = 0;
    let mut operations = Vec::with_capacity(batch.operations.len());
    for wire in &batch.operations {
        let operation = match wire.operation.clone() {
            // The condition only says that the get needs no value. The sender compares the version.
            Some(Kind::Check(v1::OperationCheck { key, .. })) if batch.prove => {
                check_key(&key)?;
                KeyOperation { key, action: Action::Get, condition: Some(Condition::Present) }
            }
            operation => batch_operation(v1::Operation { operation })?,
        };
        entry_bytes += operation.entry_bytes();
        operations.push(operation);
    }
    if entry_bytes > ENTRY_BYTES_MAX {
        return Err(Failure::invalid(format!(
            "a batch must be at most {ENTRY_BYTES_MAX} bytes, not {entry_bytes}"
        )));
    }
    check_distinct(operations.iter().map(|operation| &operation.key))?;
    let write = Write {
        fingerprint: fingerprint.filter(|_| operations.iter().any(KeyOperation::is_write)).map(Box::new),
        operations,
        request_id: batch.request_id.unwrap_or_default(),
        is_batch: true,
        transaction: batch.transaction,
    };
    let consistency = consistency(batch.consistency)?;
    if consistency != v1::Consistency::Linearizable && write.changes_data() {
        return Err(Failure::invalid("a batch with writes must use linearizable consistency"));
    }
    let route = Route::of_batch(ring, SliceNumber(batch.shard), &write)?;
    let operation = ShardOperation::Write(write);
    Ok(ShardRequest {
        parts,
        consistency,
        proves: batch.prove,
        is_traced: batch.trace,
        ..ShardRequest::new(route, operation, batch.timeout_ms)
    })
}

pub fn batch_operation(wire: v1::Operation) -> Result<KeyOperation, Failure> {
    let operation = key_operation(wire)?;
    super::counters::check_cell_write(&operation).map(|()| operation)
}

/// Like [`batch_operation`], but allows a TTL on a cell, which a coordinator prepares for a spread add.
pub(super) fn key_operation(wire: v1::Operation) -> Result<KeyOperation, Failure> {
    let operation = match wire.operation {
        Some(Kind::Put(put)) => {
            check_value(&put.value)?;
            KeyOperation {
                key: put.key,
                action: Action::Put(put.value),
                condition: condition(put.condition)?,
            }
        }
        Some(Kind::Delete(delete)) => {
            KeyOperation { key: delete.key, action: Action::Delete, condition: condition(delete.condition)? }
        }
        Some(Kind::Get(get)) => KeyOperation { key: get.key, action: Action::Get, condition: None },
        Some(Kind::PutExpiring(put)) => {
            check_value(&put.value)?;
            let action = Action::PutExpiring(put.value, expiry::expiry(put.expiry)?);
            KeyOperation { key: put.key, action, condition: condition(put.condition)? }
        }
        Some(Kind::Touch(touch)) => {
            let action = expiry::touch(&touch)?;
            KeyOperation { key: touch.key, action, condition: condition(touch.condition)? }
        }
        Some(Kind::Patch(wire)) => patch::decode(wire)?,
        Some(Kind::PatchExtended(wire)) => patch::decode_extended(wire)?,
        Some(Kind::Renew(renew)) => expiry::renewal(renew)?,
        Some(Kind::Check(_) | Kind::CheckRange(_)) => {
            return Err(Failure::invalid(
                "checks are allowed only in a transaction, not in a single-shard batch",
            ));
        }
        Some(Kind::Send(_) | Kind::Ack(_) | Kind::Nack(_) | Kind::Extend(_)) => {
            return Err(Failure::invalid("operations on jobs are allowed only in a transaction"));
        }
        Some(Kind::Add(add)) => {
            let addition = Addition::new(add.delta, add.at_least, add.at_most);
            if addition.at_least > addition.at_most {
                return Err(Failure::invalid("at_least must not be greater than at_most"));
            }
            let ttl_ms = add.ttl_ms.map(expiry::ttl).transpose()?;
            let action = Action::Add { addition, return_value: add.return_value, ttl_ms };
            KeyOperation { key: add.key, action, condition: condition(add.condition)? }
        }
        None => {
            return Err(Failure::invalid("an operation in the batch is empty or not supported by this node"));
        }
    };
    check_key(&operation.key)?;
    Ok(operation)
}

fn check_scan(scan: &v1::Scan, ring: &ShardRing) -> Decoded {
    let part = Route::part(ring, SliceNumber(scan.shard), scan.hash_range.as_ref())?;
    // A snapshot's view stays on the shard that pinned it, even if the hash range has since been divided among several
    // shards.
    let route = match scan.held_by {
        0 => Route::of_part(ring, part)?,
        _ => Route::at(ring, part.first()),
    };
    check_range(&scan.start, &scan.end)?;
    let items_max = match scan.items_max as usize {
        0 => SCAN_ITEMS_DEFAULT,
        items => items.min(SCAN_ITEMS_MAX),
    };
    let consistency = consistency(scan.consistency)?;
    if scan.prove
        && (consistency == v1::Consistency::Any || scan.of_moment || scan.release || scan.held_by != 0)
    {
        return Err(Failure::invalid(
            "a scan with `prove` must be linearizable, and must not name a snapshot",
        ));
    }
    if let (Some(first), Some(last)) = (scan.keys.first(), scan.keys.last()) {
        let is_in_range = *first >= scan.start && (scan.end.is_empty() || *last < scan.end);
        let is_valid = is_in_range
            && scan.keys.len() <= LOOKUP_KEYS_MAX
            && scan.keys.is_sorted_by(|one, next| one < next);
        if !is_valid || !scan.of_moment || scan.applied_index == 0 {
            return Err(Failure::invalid(format!(
                "a scan with keys must read a snapshot, and name at most {LOOKUP_KEYS_MAX} keys of its range, in order"
            )));
        }
    }
    let page = Scan {
        part,
        names_part: scan.hash_range.is_some(),
        start: scan.start.clone(),
        end: scan.end.clone(),
        items_max,
        bytes_max: (scan.bytes_max != 0).then_some(scan.bytes_max as usize),
        keys_only: scan.keys_only,
        keys: scan.keys.clone(),
        scan_id: scan.scan_id,
        applied_index: scan.applied_index,
        keep: scan.keep,
        release: scan.release,
        of_moment: scan.of_moment,
        values_since: scan.values_since,
        held_by: scan.held_by,
        cores_searched: 0,
        tenant: Tenant::default(),
    };
    let checked = ShardRequest::new(route, ShardOperation::Scan(Box::new(page)), scan.timeout_ms);
    Ok(ShardRequest { consistency, proves: scan.prove, ..checked })
}

fn check_snapshot(snapshot: &v1::Moment, ring: &ShardRing) -> Decoded {
    let route = Route::in_slice(ring, SliceNumber(snapshot.shard), None)?.0;
    check_range(&snapshot.start, &snapshot.end)?;
    let range = KeyRange { start: snapshot.start.clone(), end: snapshot.end.clone() };
    // An unknown coverage becomes the whole ring, which includes every other.
    let request = SnapshotRequest { range, coverage: snapshot.coverage() };
    Ok(ShardRequest::new(route, ShardOperation::Snapshot(Box::new(request)), snapshot.timeout_ms))
}

pub fn check_range(start: &[u8], end: &[u8]) -> Result<(), Failure> {
    match start.len() > KEY_BYTES_MAX + 1 || end.len() > KEY_BYTES_MAX + 1 {
        true => Err(Failure::invalid("a scan bound is longer than the maximum key length")),
        false => Ok(()),
    }
}

fn check_settle(settle: &v1::Settle, fingerprint: Option<Fingerprint>, ring: &ShardRing) -> Decoded {
    if settle.shard == 0 {
        check_key(&settle.key)?;
    }
    let position = settle_position(settle, ring)?;
    let route = Route::at(ring, position);
    let request_id = settle.request_id.unwrap_or_default();
    if request_id.session == 0 && fingerprint.is_none() {
        return Err(Failure::invalid("only a write with a request id can be settled"));
    }
    let age = (settle.age_ms != 0).then(|| Duration::from_millis(settle.age_ms));
    let operation = ShardOperation::Settle(Settle {
        request_id,
        fingerprint,
        key: settle.key.clone(),
        position,
        age,
        divides: settle.divide,
    });
    Ok(ShardRequest::new(route, operation, settle.timeout_ms))
}

/// Returns the anchor of the write to settle. Fails rather than guess, because a shard that never saw the write would
/// report it as not applied.
fn settle_position(settle: &v1::Settle, ring: &ShardRing) -> Result<u64, Failure> {
    let of_key = (!settle.key.is_empty()).then(|| ring.position(&settle.key));
    if let (0, Some(of_key)) = (settle.shard, of_key) {
        return Ok(settle.position.unwrap_or(of_key));
    }
    let slice = Route::part(ring, SliceNumber(settle.shard), None)?;
    match settle.position.or(of_key.filter(|position| slice.contains(*position))) {
        Some(position) => Route::in_slice(ring, SliceNumber(settle.shard), Some(position)).map(|_| position),
        None => Route::of_part(ring, slice).map(|_| slice.first()),
    }
}

fn check_order(order: &v1::ShardOrder) -> Decoded {
    let operation = match &order.action {
        Some(v1::shard_order::Action::Recover(recovery)) => {
            ShardOperation::Recover(Box::new(Recovery::from_wire(ShardNumber(order.shard), recovery)?))
        }
        _ => ShardOperation::Order(Order::from_wire(order)?),
    };
    // Shard 0 is allowed here, because the meta group changes its members like any other Raft group.
    Ok(ShardRequest::new(Route::to_group(ShardNumber(order.shard)), operation, order.timeout_ms))
}

fn single(
    operation: KeyOperation,
    request_id: Option<v1::RequestId>,
    fingerprint: Option<&Fingerprint>,
) -> ShardOperation {
    let (request_id, fingerprint) = (request_id.unwrap_or_default(), fingerprint.copied().map(Box::new));
    ShardOperation::Write(Write {
        operations: vec![operation],
        request_id,
        is_batch: false,
        transaction: 0,
        fingerprint,
    })
}

pub(super) fn condition(wire: Option<v1::Condition>) -> Result<Option<Condition>, Failure> {
    use v1::condition::Condition as Kind;
    match wire {
        None => Ok(None),
        Some(v1::Condition { condition: Some(Kind::IfVersion(version)) }) => {
            Ok(Some(Condition::Version(version)))
        }
        Some(v1::Condition { condition: Some(Kind::IfValue(value)) }) => {
            check_value(&value)?;
            Ok(Some(Condition::Value(value)))
        }
        Some(v1::Condition { condition: Some(Kind::IfVersionIn(list)) }) => {
            Condition::version_in(list).map(Some)
        }
        Some(v1::Condition { condition: Some(Kind::IfVersionNotIn(list)) }) => {
            Condition::version_not_in(list).map(Some)
        }
        // A newer client may send an unknown condition, which must not be ignored.
        Some(v1::Condition { condition: None }) => {
            Err(Failure::invalid("the condition is empty or not supported by this node"))
        }
    }
}

pub fn check_key(key: &[u8]) -> Result<(), Failure> {
    if key.is_empty() || key.len() > KEY_BYTES_MAX {
        return Err(Failure::invalid(format!("a key must be 1 to {KEY_BYTES_MAX} bytes, not {}", key.len())));
    }
    Ok(())
}

fn check_value(value: &[u8]) -> Result<(), Failure> {
    if value.len() > VALUE_BYTES_MAX {
        return Err(Failure::invalid(format!(
            "a value must be at most {VALUE_BYTES_MAX} bytes, not {}",
            value.len()
        )));
    }
    Ok(())
}

pub fn check_distinct<'a>(keys: impl Iterator<Item = &'a Bytes>) -> Result<(), Failure> {
    let mut keys: Vec<&Bytes> = keys.collect();
    keys.sort_unstable();
    let Some(pair) = keys.windows(2).find(|pair| pair[0] == pair[1]) else { return Ok(()) };
    Err(Failure::invalid(format!(
        "a batch must not contain the same key twice, but repeats {}",
        shown(pair[0])
    )))
}

pub fn malformed(error: prost::DecodeError) -> Failure {
    Failure::invalid(format!("cannot decode the request: {error}"))
}
