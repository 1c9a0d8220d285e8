//! Requests to one shard: decoded and checked once, where they enter the node. The rest of the node relies on that.

use std::time::Duration;

use bytes::Bytes;
use krita_proto::counter::Addition;
use krita_proto::frame::FrameKind;
use krita_proto::routing::{
    BATCH_OPERATIONS_MAX, ENTRY_BYTES_MAX, KEY_BYTES_MAX, SCAN_ITEMS_DEFAULT, SCAN_ITEMS_MAX, TIMEOUT_MS_MAX,
    VALUE_BYTES_MAX, shard_of, value_checksum,
};
use krita_proto::v1;
use prost::Message as _;

use crate::base::failure::Failure;
use crate::base::tenant::Tenant;
use crate::machine::command::step::KeyRange;
use crate::machine::command::{self, digest};
use crate::meta::META_SHARD;
use crate::meta::change::MetaChange;
use crate::meta::order::Order;
use crate::meta::recovery::Recovery;
use crate::replica::expiry::request as expiry_request;
use crate::replica::hashes;
use crate::replica::indexing::{self, IndexRequest};
use crate::replica::lock_request::{self, LockRequest};
use crate::replica::long_poll::{self, Round};
use crate::replica::patch;
use crate::replica::transaction::{self, StepRequest, Transaction};

/// A checked request for one shard, with the frame it came in (for forwarding). Cheap to send to another core.
#[derive(Clone, Debug)]
pub(crate) struct ShardRequest {
    pub(crate) shard: u32,
    pub(crate) operation: ShardOperation,
    pub(crate) kind: FrameKind,
    pub(crate) body: Bytes,
    /// Another node forwarded it; it is not forwarded again.
    pub(crate) forwarded: bool,
    pub(crate) timeout: Duration,
    /// How fresh the answer of a read must be.
    pub(crate) consistency: v1::Consistency,
    /// The answer tells where its time went.
    pub(crate) is_traced: bool,
    /// The token whose share it uses.
    pub(crate) tenant: Tenant,
}

/// What is asked of the shard.
#[derive(Clone, Debug)]
pub(crate) enum ShardOperation {
    Write(Write),
    Get {
        key: Bytes,
    },
    /// Boxed, since every request is as large as the largest.
    Scan(Box<Scan>),
    /// Compare the replicas.
    Verify,
    /// Report or verify the secondary indexes.
    Index(Box<IndexRequest>),
    /// Change the group, or tell who is in it.
    Order(Order),
    /// Go on with one replica.
    Recover(Box<Recovery>),
    /// Read the cluster's own state.
    MetaRead {
        read: Box<v1::ClusterRead>,
    },
    /// Change the cluster's own state.
    MetaChange(Box<MetaChange>),
    /// Change keys of several shards, and decide whether.
    Transact(Box<Transaction>),
    /// Read keys for update, or release their locks.
    Lock(Box<LockRequest>),
    /// Take a step of such a transaction.
    Step(Box<StepRequest>),
    /// Make the outcome of a write final.
    Settle(Settle),
    /// Hold all shards as of one moment, for scans of these keys.
    Moment(KeyRange),
    /// Execute a round of a `Wait` or an `Acquire`.
    Round(Box<Round>),
}

/// Changes to keys of one shard, all or none.
#[derive(Clone, Debug)]
pub(crate) struct Write {
    pub(crate) operations: Vec<KeyOperation>,
    pub(crate) request_id: v1::RequestId,
    /// A Batch is answered by a BatchReply, Put and Delete by a WriteReply.
    pub(crate) is_batch: bool,
    /// Of a batch of gets: the number of the atomic read that has locked its keys; 0 = none.
    pub(crate) transaction: u64,
}

/// A write with such a value takes a while on slow lines and disks.
const LARGE_BYTES: usize = 1 << 20;

impl Write {
    pub(crate) fn is_large(&self) -> bool {
        self.operations
            .iter()
            .any(|operation| operation.action.value().is_some_and(|value| value.len() >= LARGE_BYTES))
    }

    pub(crate) fn request(&self) -> ClientRequest {
        ClientRequest::new(&self.request_id, self.operations.iter())
    }
}

/// An operation as the client sent it: the value has no checksum yet, and the condition may be on the value.
pub(crate) type KeyOperation = command::Operation<Bytes, Option<Condition>>;

/// What a [`KeyOperation`] does.
pub(crate) type Action = command::Action<Bytes>;

/// A request as its client names it, and what it asks for.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct ClientRequest {
    pub(crate) id: command::RequestId,
    /// 0 = not told.
    pub(crate) digest: u32,
}

impl ClientRequest {
    pub(crate) fn new<'a>(id: &v1::RequestId, operations: impl Iterator<Item = &'a KeyOperation>) -> Self {
        let digest = match id.session {
            0 => 0,
            _ => digest::of_operations(operations, |key, value| value_checksum(key, value)),
        };
        Self { id: request_id(id), digest }
    }
}

pub(crate) fn request_id(id: &v1::RequestId) -> command::RequestId {
    command::RequestId {
        session: id.session,
        sequence: id.sequence,
        lowest_unacknowledged: id.lowest_unacknowledged,
        register_until_ms: id.register_until_ms,
    }
}

/// What must hold for the whole write to be applied.
#[derive(Clone, Debug)]
pub(crate) enum Condition {
    /// The key's version is this; 0 = absent.
    Version(u64),
    /// The key is present with this value. Resolved to a version before the write is proposed.
    Value(Bytes),
}

/// A write whose outcome is to be final.
#[derive(Clone, Debug)]
pub(crate) struct Settle {
    pub(crate) request_id: v1::RequestId,
    /// One of its keys, if that was told.
    pub(crate) key: Bytes,
    /// How long ago it was first sent, if that was told.
    pub(crate) age: Option<Duration>,
}

/// Stands for the applied index of earlier pages where another request has read them, maybe of another leader.
pub(crate) const RESUMED: u64 = u64::MAX;

/// From this feature version on every node knows it.
pub(crate) const RESUMED_SINCE: u32 = 9;

/// One page of keys in order.
#[derive(Clone, Default, Debug)]
pub(crate) struct Scan {
    pub(crate) start: Bytes,
    /// Exclusive; empty = to the last key.
    pub(crate) end: Bytes,
    pub(crate) items_max: usize,
    pub(crate) keys_only: bool,
    /// Names the scan that the page is part of; 0 = none.
    pub(crate) scan_id: u64,
    /// The applied index that the scan's earlier pages were read at; 0 = there were none, or see [`RESUMED`].
    pub(crate) applied_index: u64,
    /// The view is kept after the last page, too.
    pub(crate) keep: bool,
    /// Reads nothing: the scan has ended, and its view is dropped.
    pub(crate) release: bool,
    /// The view was taken for a moment of all shards: no other will do.
    pub(crate) of_moment: bool,
    /// Values that are not newer are left out; 0 = none is.
    pub(crate) values_since: u64,
    /// The node that has the view of a moment; 0 = not told.
    pub(crate) held_by: u32,
    /// As [`ShardRequest::tenant`].
    pub(crate) tenant: Tenant,
}

impl Scan {
    pub(crate) fn range(&self) -> KeyRange {
        KeyRange { start: self.start.clone(), end: self.end.clone() }
    }
}

impl ShardRequest {
    /// Decodes a data request. `None` if the kind is not one.
    pub(crate) fn decode(
        kind: FrameKind,
        body: &Bytes,
        forwarded: bool,
        shard_count: u32,
        timeout_default: Duration,
    ) -> Option<Result<Self, Failure>> {
        let decoded = match kind {
            FrameKind::Put => decode_put(body, shard_count),
            FrameKind::Delete => decode_delete(body, shard_count),
            FrameKind::Get => decode_get(body, shard_count),
            FrameKind::Batch => decode_batch(body, shard_count),
            FrameKind::Scan => decode_scan(body, shard_count),
            FrameKind::Verify => hashes::decode_verify(body, shard_count),
            FrameKind::IndexProgress | FrameKind::VerifyIndex => indexing::decode(kind, body, shard_count),
            FrameKind::ShardOrder => decode_order(body, shard_count),
            FrameKind::ClusterRead => decode_meta_read(body),
            FrameKind::ClusterChange => decode_meta_change(body),
            FrameKind::Transact => transaction::decode(body, shard_count),
            FrameKind::TransactionStep => transaction::decode_step(body, shard_count),
            FrameKind::Settle => decode_settle(body, shard_count),
            FrameKind::Moment => decode_moment(body, shard_count),
            FrameKind::Wait | FrameKind::Acquire => {
                long_poll::decode_round(kind, body, shard_count, timeout_default)
            }
            _ => return None,
        };
        Some(decoded.map(|Checked { shard, operation, timeout_ms, consistency, is_traced }| Self {
            shard,
            operation,
            kind,
            body: body.clone(),
            forwarded,
            timeout: match timeout_ms {
                0 => timeout_default,
                milliseconds => Duration::from_millis(u64::from(milliseconds.min(TIMEOUT_MS_MAX))),
            },
            consistency,
            is_traced,
            tenant: Tenant::default(),
        }))
    }

    /// Whether only nodes may ask for it, of themselves.
    pub(crate) fn is_between_nodes(&self) -> bool {
        match &self.operation {
            ShardOperation::MetaChange(change) => change.is_between_nodes(),
            ShardOperation::Step(_) | ShardOperation::Round(_) => true,
            ShardOperation::Index(request) => matches!(**request, IndexRequest::Progress),
            ShardOperation::Transact(_)
            | ShardOperation::Settle(_)
            | ShardOperation::Lock(_)
            | ShardOperation::Moment(_)
            | ShardOperation::Write(_)
            | ShardOperation::Get { .. }
            | ShardOperation::Scan(_)
            | ShardOperation::Verify
            | ShardOperation::Order(_)
            | ShardOperation::Recover(_)
            | ShardOperation::MetaRead { .. } => false,
        }
    }

    /// The same read with another consistency.
    pub(crate) fn with_consistency(mut self, wanted: v1::Consistency) -> Result<Self, Failure> {
        let (body, consistency) = (self.body.clone(), wanted as i32);
        let body = match self.kind {
            FrameKind::Get => {
                v1::Get { consistency, ..v1::Get::decode(body).map_err(malformed)? }.encode_to_vec()
            }
            FrameKind::Scan => {
                v1::Scan { consistency, ..v1::Scan::decode(body).map_err(malformed)? }.encode_to_vec()
            }
            FrameKind::Batch => {
                v1::Batch { consistency, ..v1::Batch::decode(body).map_err(malformed)? }.encode_to_vec()
            }
            other => return Err(Failure::invalid(format!("{other} requests have no consistency option"))),
        };
        (self.body, self.consistency) = (body.into(), wanted);
        Ok(self)
    }

    /// Whether it only says that a scan has ended.
    pub(crate) fn is_release(&self) -> bool {
        matches!(&self.operation, ShardOperation::Scan(scan) if scan.release)
    }

    /// Whether it reads keys and changes nothing.
    pub(crate) fn is_read(&self) -> bool {
        match &self.operation {
            ShardOperation::Get { .. } | ShardOperation::Scan(_) => true,
            ShardOperation::Write(write) => !write.changes_data(),
            ShardOperation::Verify
            | ShardOperation::Index(_)
            | ShardOperation::Order(_)
            | ShardOperation::Recover(_)
            | ShardOperation::MetaRead { .. }
            | ShardOperation::MetaChange(_)
            | ShardOperation::Transact(_)
            | ShardOperation::Settle(_)
            | ShardOperation::Lock(_)
            | ShardOperation::Moment(_)
            | ShardOperation::Round(_)
            | ShardOperation::Step(_) => false,
        }
    }

    /// Whether a lost answer leaves the outcome open.
    pub(crate) fn changes_data(&self) -> bool {
        match &self.operation {
            ShardOperation::Write(write) => write.changes_data(),
            ShardOperation::Get { .. } | ShardOperation::Scan(_) | ShardOperation::Verify => false,
            // Whoever repeats one does no harm.
            ShardOperation::Order(_)
            | ShardOperation::Index(_)
            | ShardOperation::Recover(_)
            | ShardOperation::MetaRead { .. }
            | ShardOperation::Settle(_)
            | ShardOperation::Lock(_)
            | ShardOperation::Moment(_)
            | ShardOperation::Step(_) => false,
            ShardOperation::MetaChange(_) => true,
            ShardOperation::Round(round) => matches!(**round, Round::Grant(_)),
            ShardOperation::Transact(transaction) => transaction.changes_data(),
        }
    }
}

impl Write {
    /// False for a batch of nothing but gets.
    pub(crate) fn changes_data(&self) -> bool {
        self.operations.iter().any(|operation| !matches!(operation.action, Action::Get))
    }
}

/// What a request's message says.
pub(super) struct Checked {
    shard: u32,
    operation: ShardOperation,
    timeout_ms: u32,
    consistency: v1::Consistency,
    is_traced: bool,
}

impl Checked {
    pub(super) fn traced(self, is_traced: bool) -> Self {
        Self { is_traced, ..self }
    }

    pub(super) fn new(shard: u32, operation: ShardOperation, timeout_ms: u32) -> Self {
        Self { shard, operation, timeout_ms, consistency: v1::Consistency::Linearizable, is_traced: false }
    }
}

pub(super) type Decoded = Result<Checked, Failure>;

/// A newer client may know others: they must not be taken for one of these.
pub(crate) fn consistency(number: i32) -> Result<v1::Consistency, Failure> {
    v1::Consistency::try_from(number)
        .map_err(|_| Failure::invalid(format!("consistency level {number} is not supported by this node")))
}

fn decode_put(body: &Bytes, shard_count: u32) -> Decoded {
    let put = v1::Put::decode(body.clone()).map_err(malformed)?;
    check_key(&put.key)?;
    check_value(&put.value)?;
    let shard = shard_of(&put.key, shard_count);
    let operation =
        KeyOperation { key: put.key, action: Action::Put(put.value), condition: condition(put.condition)? };
    let checked = Checked::new(shard, single(operation, put.request_id), put.timeout_ms);
    Ok(Checked { is_traced: put.trace, ..checked })
}

fn decode_delete(body: &Bytes, shard_count: u32) -> Decoded {
    let delete = v1::Delete::decode(body.clone()).map_err(malformed)?;
    check_key(&delete.key)?;
    let shard = shard_of(&delete.key, shard_count);
    let operation =
        KeyOperation { key: delete.key, action: Action::Delete, condition: condition(delete.condition)? };
    let checked = Checked::new(shard, single(operation, delete.request_id), delete.timeout_ms);
    Ok(Checked { is_traced: delete.trace, ..checked })
}

fn decode_get(body: &Bytes, shard_count: u32) -> Decoded {
    let get = v1::Get::decode(body.clone()).map_err(malformed)?;
    check_key(&get.key)?;
    let (shard, consistency) = (shard_of(&get.key, shard_count), consistency(get.consistency)?);
    let operation = ShardOperation::Get { key: get.key };
    Ok(Checked { consistency, is_traced: get.trace, ..Checked::new(shard, operation, get.timeout_ms) })
}

fn decode_batch(body: &Bytes, shard_count: u32) -> Decoded {
    let mut batch = v1::Batch::decode(body.clone()).map_err(malformed)?;
    check_shard(batch.shard, shard_count)?;
    if let Some(lock) = batch.lock.take() {
        return lock_request::decode(batch, lock, shard_count);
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
        let operation = batch_operation(wire)?;
        if shard_of(&operation.key, shard_count) != batch.shard {
            return Err(Failure::invalid(format!(
                "a key in the batch does not belong to shard {}",
                batch.shard
            )));
        }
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
        operations,
        request_id: batch.request_id.unwrap_or_default(),
        is_batch: true,
        transaction: batch.transaction,
    };
    let consistency = consistency(batch.consistency)?;
    if consistency != v1::Consistency::Linearizable && write.changes_data() {
        return Err(Failure::invalid("a batch with writes must use linearizable consistency"));
    }
    let operation = ShardOperation::Write(write);
    Ok(Checked {
        consistency,
        is_traced: batch.trace,
        ..Checked::new(batch.shard, operation, batch.timeout_ms)
    })
}

pub(super) fn batch_operation(wire: v1::Operation) -> Result<KeyOperation, Failure> {
    use v1::operation::Operation as Kind;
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
            let action = Action::PutExpiring(put.value, expiry_request::expiry(put.expiry)?);
            KeyOperation { key: put.key, action, condition: condition(put.condition)? }
        }
        Some(Kind::Touch(touch)) => {
            let action = expiry_request::touch(&touch)?;
            KeyOperation { key: touch.key, action, condition: condition(touch.condition)? }
        }
        Some(Kind::Patch(wire)) => {
            let action = patch::decode_action(wire.patch)?;
            KeyOperation { key: wire.key, action, condition: condition(wire.condition)? }
        }
        Some(Kind::Renew(renew)) => expiry_request::renewal(renew)?,
        Some(Kind::Check(_) | Kind::CheckRange(_)) => {
            return Err(Failure::invalid(
                "checks are allowed only in a transaction, not in a single-shard batch",
            ));
        }
        Some(Kind::Add(add)) => {
            let addition = Addition::new(add.delta, add.at_least, add.at_most);
            if addition.at_least > addition.at_most {
                return Err(Failure::invalid("at_least must not be greater than at_most"));
            }
            let ttl_ms = add.ttl_ms.map(expiry_request::ttl).transpose()?;
            let action = Action::Add { addition, return_value: add.return_value, ttl_ms };
            KeyOperation { key: add.key, action, condition: None }
        }
        None => {
            return Err(Failure::invalid("an operation in the batch is empty or not supported by this node"));
        }
    };
    check_key(&operation.key)?;
    Ok(operation)
}

fn decode_scan(body: &Bytes, shard_count: u32) -> Decoded {
    let scan = v1::Scan::decode(body.clone()).map_err(malformed)?;
    check_shard(scan.shard, shard_count)?;
    check_range(&scan.start, &scan.end)?;
    let items_max = match scan.items_max as usize {
        0 => SCAN_ITEMS_DEFAULT,
        items => items.min(SCAN_ITEMS_MAX),
    };
    let consistency = consistency(scan.consistency)?;
    let page = Scan {
        start: scan.start,
        end: scan.end,
        items_max,
        keys_only: scan.keys_only,
        scan_id: scan.scan_id,
        applied_index: scan.applied_index,
        keep: scan.keep,
        release: scan.release,
        of_moment: scan.of_moment,
        values_since: scan.values_since,
        held_by: scan.held_by,
        tenant: Tenant::default(),
    };
    Ok(Checked {
        consistency,
        ..Checked::new(scan.shard, ShardOperation::Scan(Box::new(page)), scan.timeout_ms)
    })
}

fn decode_moment(body: &Bytes, shard_count: u32) -> Decoded {
    let moment = v1::Moment::decode(body.clone()).map_err(malformed)?;
    check_shard(moment.shard, shard_count)?;
    check_range(&moment.start, &moment.end)?;
    let range = KeyRange { start: moment.start, end: moment.end };
    Ok(Checked::new(moment.shard, ShardOperation::Moment(range), moment.timeout_ms))
}

pub(crate) fn check_range(start: &[u8], end: &[u8]) -> Result<(), Failure> {
    match start.len() > KEY_BYTES_MAX + 1 || end.len() > KEY_BYTES_MAX + 1 {
        true => Err(Failure::invalid("a scan bound is longer than the maximum key length")),
        false => Ok(()),
    }
}

fn decode_settle(body: &Bytes, shard_count: u32) -> Decoded {
    let settle = v1::Settle::decode(body.clone()).map_err(malformed)?;
    let shard = match settle.shard {
        0 => {
            check_key(&settle.key)?;
            shard_of(&settle.key, shard_count)
        }
        shard => shard,
    };
    check_shard(shard, shard_count)?;
    let request_id = settle.request_id.unwrap_or_default();
    if request_id.session == 0 {
        return Err(Failure::invalid("only a write with a request id can be settled"));
    }
    let age = (settle.age_ms != 0).then(|| Duration::from_millis(settle.age_ms));
    let operation = ShardOperation::Settle(Settle { request_id, key: settle.key, age });
    Ok(Checked::new(shard, operation, settle.timeout_ms))
}

fn decode_order(body: &Bytes, shard_count: u32) -> Decoded {
    let order = v1::ShardOrder::decode(body.clone()).map_err(malformed)?;
    // The meta group's members change like any other's.
    if order.shard != META_SHARD.0 {
        check_shard(order.shard, shard_count)?;
    }
    let operation = match &order.action {
        Some(v1::shard_order::Action::Recover(recovery)) => {
            ShardOperation::Recover(Box::new(Recovery::from_wire(order.shard, recovery)?))
        }
        _ => ShardOperation::Order(Order::from_wire(&order)?),
    };
    Ok(Checked::new(order.shard, operation, order.timeout_ms))
}

fn decode_meta_read(body: &Bytes) -> Decoded {
    let read = v1::ClusterRead::decode(body.clone()).map_err(malformed)?;
    let timeout_ms = read.timeout_ms;
    Ok(Checked::new(META_SHARD.0, ShardOperation::MetaRead { read: Box::new(read) }, timeout_ms))
}

fn decode_meta_change(body: &Bytes) -> Decoded {
    let change = v1::ClusterChange::decode(body.clone()).map_err(malformed)?;
    let timeout_ms = change.timeout_ms;
    let operation = ShardOperation::MetaChange(Box::new(MetaChange::from_wire(change)?));
    Ok(Checked::new(META_SHARD.0, operation, timeout_ms))
}

fn single(operation: KeyOperation, request_id: Option<v1::RequestId>) -> ShardOperation {
    let request_id = request_id.unwrap_or_default();
    ShardOperation::Write(Write { operations: vec![operation], request_id, is_batch: false, transaction: 0 })
}

fn condition(wire: Option<v1::Condition>) -> Result<Option<Condition>, Failure> {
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
        // A newer client may know others: they must not be ignored.
        Some(v1::Condition { condition: None }) => {
            Err(Failure::invalid("the condition is empty or not supported by this node"))
        }
    }
}

pub(crate) fn check_key(key: &[u8]) -> Result<(), Failure> {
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

pub(super) fn check_shard(shard: u32, shard_count: u32) -> Result<(), Failure> {
    if shard == 0 || shard > shard_count {
        return Err(Failure::invalid(format!(
            "there is no shard {shard}: shards are numbered 1 to {shard_count}"
        )));
    }
    Ok(())
}

pub(super) fn check_distinct(operations: &[KeyOperation]) -> Result<(), Failure> {
    let mut keys: Vec<&[u8]> = operations.iter().map(|operation| &operation.key[..]).collect();
    keys.sort_unstable();
    match keys.windows(2).any(|pair| pair[0] == pair[1]) {
        true => Err(Failure::invalid("a batch must not contain the same key twice")),
        false => Ok(()),
    }
}

pub(crate) fn malformed(error: prost::DecodeError) -> Failure {
    Failure::invalid(format!("cannot decode the request: {error}"))
}
