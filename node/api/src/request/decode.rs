//! Decodes and validates the requests to one shard, on the core that receives them. [`super::route`] finds the shard.

use std::time::Duration;

use bytes::Bytes;
use krita_node_base::failure::Failure;
use krita_node_base::tenant::Tenant;
use krita_node_machine::command::step::KeyRange;
use krita_node_meta::change::ChangeRequest;
use krita_node_meta::order::Order;
use krita_node_meta::recovery::Recovery;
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
use prost::Message as _;

use super::{
    Action, Condition, KeyOperation, Route, Scan, Settle, ShardOperation, ShardRequest, SnapshotRequest,
    Write,
};
use crate::request::parts::Parts;
use crate::request::receipt::{self, receipt_of};
use crate::request::{KeyOperationExt as _, expiry, index, lock, long_poll, patch, transaction, transfer};
use crate::tracer::{context_of, with_context};

impl ShardRequest {
    /// Whether frames of this kind are requests to one shard.
    #[cold]
    pub fn has_kind(kind: FrameKind) -> bool {
        Self::decode(kind, &Bytes::new(), false, &ShardRing::plain(1), Duration::ZERO).is_some()
    }

    /// Decodes a request, and routes it by `ring`. Returns `None` if frames of this kind are not shard requests.
    pub fn decode(
        kind: FrameKind,
        body: &Bytes,
        forwarded: bool,
        ring: &ShardRing,
        timeout_default: Duration,
    ) -> Option<Result<Self, Failure>> {
        let decoded = match kind {
            FrameKind::Put => decode_put(body, ring),
            FrameKind::Delete => decode_delete(body, ring),
            FrameKind::Get => decode_get(body, ring),
            FrameKind::Batch => decode_batch(body, ring),
            FrameKind::Scan => decode_scan(body, ring),
            FrameKind::Verify => decode_verify(body),
            FrameKind::BackupStep => super::backup::decode(body, ring),
            FrameKind::QuotaUsage => decode_quota_usage(body),
            FrameKind::IndexProgress | FrameKind::VerifyIndex => index::decode(kind, body),
            FrameKind::ClaimStep => super::claims::decode(body),
            FrameKind::Transfer => transfer::decode(body),
            FrameKind::QueuePartition => crate::queue::request::decode_partition(body, ring),
            FrameKind::ShardOrder => decode_order(body),
            FrameKind::ClusterRead => decode_meta_read(body),
            FrameKind::ClusterChange => match index::with_tag_field(body) {
                Some(body) => return Self::decode(kind, &body, forwarded, ring, timeout_default),
                None => decode_meta_change(body),
            },
            FrameKind::Transact => transaction::decode(body, ring),
            FrameKind::TransactionStep => transaction::decode_step(body),
            FrameKind::Settle => decode_settle(body, ring),
            FrameKind::Moment => decode_snapshot(body, ring),
            FrameKind::Wait | FrameKind::Acquire => {
                long_poll::decode_round(kind, body, ring, timeout_default)
            }
            _ => return None,
        };
        let timeout = |timeout_ms: u32| match timeout_ms {
            0 => timeout_default,
            milliseconds => Duration::from_millis(u64::from(milliseconds.min(TIMEOUT_MS_MAX))),
        };
        let request =
            decoded.map(|Checked { route, operation, parts, timeout_ms, consistency, proves, is_traced }| {
                Self {
                    shard: route.shard,
                    slice: route.slice,
                    spans_shards: route.spans_shards,
                    operation,
                    parts,
                    kind,
                    body: body.clone(),
                    forwarded,
                    fans_out: false,
                    timeout: timeout(timeout_ms),
                    stated_timeout: timeout(timeout_ms),
                    consistency,
                    proves,
                    is_traced,
                    has_span: false,
                    tenant: Tenant::default(),
                }
            });
        match request {
            // The body changes too, because the node that it is forwarded to may be of 0.4.0.
            Ok(request) if request.consistency == v1::Consistency::PerKey => {
                Some(request.with_consistency(v1::Consistency::Linearizable))
            }
            request => Some(request),
        }
    }

    /// Returns this read request with its consistency level changed to `wanted`. A stale read has no proof.
    pub fn with_consistency(mut self, wanted: v1::Consistency) -> Result<Self, Failure> {
        self.proves &= wanted != v1::Consistency::Any;
        let (body, consistency, prove) = (self.body.clone(), wanted as i32, self.proves);
        let body = match self.kind {
            FrameKind::Get => {
                v1::Get { consistency, ..v1::Get::decode(body).map_err(malformed)? }.encode_to_vec()
            }
            FrameKind::Scan => {
                v1::Scan { consistency, prove, ..v1::Scan::decode(body).map_err(malformed)? }.encode_to_vec()
            }
            FrameKind::Batch => {
                v1::Batch { consistency, prove, ..v1::Batch::decode(body).map_err(malformed)? }
                    .encode_to_vec()
            }
            other => return Err(Failure::invalid(format!("{other} requests have no consistency option"))),
        };
        self.body = match context_of(&self.body) {
            Some(context) => with_context(&body, &context),
            None => body.into(),
        };
        self.consistency = wanted;
        Ok(self)
    }
}

/// The validated contents of a request's message.
pub struct Checked {
    route: Route,
    operation: ShardOperation,
    parts: Option<Box<Parts>>,
    timeout_ms: u32,
    consistency: v1::Consistency,
    proves: bool,
    is_traced: bool,
}

impl Checked {
    pub fn traced(self, is_traced: bool) -> Self {
        Self { is_traced, ..self }
    }

    pub fn new(route: Route, operation: ShardOperation, timeout_ms: u32) -> Self {
        let consistency = v1::Consistency::Linearizable;
        Self { route, operation, parts: None, timeout_ms, consistency, proves: false, is_traced: false }
    }
}

pub type Decoded = Result<Checked, Failure>;

/// Rejects unknown consistency levels, which a newer client may send, instead of treating them as the default.
pub fn consistency(number: i32) -> Result<v1::Consistency, Failure> {
    v1::Consistency::try_from(number)
        .map_err(|_| Failure::invalid(format!("consistency level {number} is not supported by this node")))
}

fn decode_put(body: &Bytes, ring: &ShardRing) -> Decoded {
    let put = v1::Put::decode(body.clone()).map_err(malformed)?;
    check_key(&put.key)?;
    check_value(&put.value)?;
    let route = Route::of_key(ring, &put.key);
    let operation =
        KeyOperation { key: put.key, action: Action::Put(put.value), condition: condition(put.condition)? };
    let checked = Checked::new(route, single(operation, put.request_id, body), put.timeout_ms);
    Ok(Checked { is_traced: put.trace, ..checked })
}

fn decode_delete(body: &Bytes, ring: &ShardRing) -> Decoded {
    let delete = v1::Delete::decode(body.clone()).map_err(malformed)?;
    check_key(&delete.key)?;
    let route = Route::of_key(ring, &delete.key);
    let operation =
        KeyOperation { key: delete.key, action: Action::Delete, condition: condition(delete.condition)? };
    let checked = Checked::new(route, single(operation, delete.request_id, body), delete.timeout_ms);
    Ok(Checked { is_traced: delete.trace, ..checked })
}

fn decode_get(body: &Bytes, ring: &ShardRing) -> Decoded {
    let get = v1::Get::decode(body.clone()).map_err(malformed)?;
    check_key(&get.key)?;
    let (route, consistency) = (Route::of_key(ring, &get.key), consistency(get.consistency)?);
    let operation = ShardOperation::Get { key: get.key };
    Ok(Checked { consistency, is_traced: get.trace, ..Checked::new(route, operation, get.timeout_ms) })
}

fn decode_batch(body: &Bytes, ring: &ShardRing) -> Decoded {
    let mut batch = v1::Batch::decode(body.clone()).map_err(malformed)?;
    let receipt = receipt_of(body);
    let parts = Parts::take(&mut batch, receipt.as_ref())?;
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
    if let Some(lock) = batch.lock.take() {
        return lock::decode(batch, lock, ring);
    }
    if let Some(receipt) = receipt.filter(|_| batch.operations.is_empty()) {
        return Ok(receipt::claims(receipt, body, ring, batch.timeout_ms));
    }
    if batch.operations.is_empty() || batch.operations.len() > BATCH_OPERATIONS_MAX {
        return Err(Failure::invalid(format!(
            "a batch must have 1 to {BATCH_OPERATIONS_MAX} operations, not {}",
            batch.operations.len()
        )));
    }
    let mut entry_bytes = 0;
    let mut operations = Vec::with_capacity(batch.operations.len());
    for wire in batch.operations {
        let operation = match wire.operation {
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
    check_distinct(&operations)?;
    let write = Write {
        receipt: receipt.filter(|_| operations.iter().any(KeyOperation::is_write)).map(Box::new),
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
    Ok(Checked {
        parts,
        consistency,
        proves: batch.prove,
        is_traced: batch.trace,
        ..Checked::new(route, operation, batch.timeout_ms)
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

fn decode_scan(body: &Bytes, ring: &ShardRing) -> Decoded {
    let scan = v1::Scan::decode(body.clone()).map_err(malformed)?;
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
        start: scan.start,
        end: scan.end,
        items_max,
        bytes_max: (scan.bytes_max != 0).then_some(scan.bytes_max as usize),
        keys_only: scan.keys_only,
        keys: scan.keys,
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
    let checked = Checked::new(route, ShardOperation::Scan(Box::new(page)), scan.timeout_ms);
    Ok(Checked { consistency, proves: scan.prove, ..checked })
}

fn decode_snapshot(body: &Bytes, ring: &ShardRing) -> Decoded {
    let snapshot = v1::Moment::decode(body.clone()).map_err(malformed)?;
    let route = Route::in_slice(ring, SliceNumber(snapshot.shard), None)?.0;
    check_range(&snapshot.start, &snapshot.end)?;
    // An unknown coverage becomes the whole ring, which includes every other.
    let coverage = snapshot.coverage();
    let request = SnapshotRequest { range: KeyRange { start: snapshot.start, end: snapshot.end }, coverage };
    Ok(Checked::new(route, ShardOperation::Snapshot(Box::new(request)), snapshot.timeout_ms))
}

pub fn check_range(start: &[u8], end: &[u8]) -> Result<(), Failure> {
    match start.len() > KEY_BYTES_MAX + 1 || end.len() > KEY_BYTES_MAX + 1 {
        true => Err(Failure::invalid("a scan bound is longer than the maximum key length")),
        false => Ok(()),
    }
}

fn decode_settle(body: &Bytes, ring: &ShardRing) -> Decoded {
    let settle = v1::Settle::decode(body.clone()).map_err(malformed)?;
    let receipt = receipt_of(body);
    if settle.shard == 0 {
        check_key(&settle.key)?;
    }
    let position = settle_position(&settle, ring)?;
    let route = Route::at(ring, position);
    let request_id = settle.request_id.unwrap_or_default();
    if request_id.session == 0 && receipt.is_none() {
        return Err(Failure::invalid("only a write with a request id can be settled"));
    }
    let age = (settle.age_ms != 0).then(|| Duration::from_millis(settle.age_ms));
    let operation = ShardOperation::Settle(Settle {
        request_id,
        receipt,
        key: settle.key,
        position,
        age,
        divides: settle.divide,
    });
    Ok(Checked::new(route, operation, settle.timeout_ms))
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

fn decode_order(body: &Bytes) -> Decoded {
    let order = v1::ShardOrder::decode(body.clone()).map_err(malformed)?;
    let operation = match &order.action {
        Some(v1::shard_order::Action::Recover(recovery)) => {
            ShardOperation::Recover(Box::new(Recovery::from_wire(ShardNumber(order.shard), recovery)?))
        }
        _ => ShardOperation::Order(Order::from_wire(&order)?),
    };
    // Shard 0 is allowed here, because the meta group changes its members like any other Raft group.
    Ok(Checked::new(Route::to_group(ShardNumber(order.shard)), operation, order.timeout_ms))
}

fn decode_meta_read(body: &Bytes) -> Decoded {
    let read = v1::ClusterRead::decode(body.clone()).map_err(malformed)?;
    let timeout_ms = read.timeout_ms;
    Ok(Checked::new(Route::META, ShardOperation::MetaRead { read: Box::new(read) }, timeout_ms))
}

fn decode_meta_change(body: &Bytes) -> Decoded {
    let change = v1::ClusterChange::decode(body.clone()).map_err(malformed)?;
    let timeout_ms = change.timeout_ms;
    let operation = ShardOperation::MetaChange(Box::new(ChangeRequest::from_wire(change)?));
    Ok(Checked::new(Route::META, operation, timeout_ms))
}

fn single(operation: KeyOperation, request_id: Option<v1::RequestId>, body: &[u8]) -> ShardOperation {
    let (request_id, receipt) = (request_id.unwrap_or_default(), receipt_of(body).map(Box::new));
    ShardOperation::Write(Write {
        operations: vec![operation],
        request_id,
        is_batch: false,
        transaction: 0,
        receipt,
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

pub fn check_distinct(operations: &[KeyOperation]) -> Result<(), Failure> {
    let mut keys: Vec<&[u8]> = operations.iter().map(|operation| &operation.key[..]).collect();
    keys.sort_unstable();
    match keys.windows(2).any(|pair| pair[0] == pair[1]) {
        true => Err(Failure::invalid("a batch must not contain the same key twice")),
        false => Ok(()),
    }
}

pub fn malformed(error: prost::DecodeError) -> Failure {
    Failure::invalid(format!("cannot decode the request: {error}"))
}

fn decode_quota_usage(body: &Bytes) -> Decoded {
    let v1::QuotaUsage { shard, timeout_ms } = v1::QuotaUsage::decode(body.clone()).map_err(malformed)?;
    Ok(Checked::new(Route::to_shard(ShardNumber(shard))?, ShardOperation::QuotaUsage, timeout_ms))
}

/// Decodes the request to compare a shard's replicas.
fn decode_verify(body: &Bytes) -> Decoded {
    let verify = v1::Verify::decode(body.clone()).map_err(malformed)?;
    Ok(Checked::new(Route::to_shard(ShardNumber(verify.shard))?, ShardOperation::Verify, verify.timeout_ms))
}
