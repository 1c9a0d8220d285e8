//! Builds and sends the messages of two-phase commit. [`krita_node_request::validated`] validates them.

use std::time::Duration;

use bytes::Bytes;
use krita_node_failure::Failure;
use krita_node_limits::tenant::Tenant;
use krita_node_machine::command::Expiry;
use krita_node_machine::command::step::{KeyRange, TransactionId};
use krita_node_request::access::Caller;
use krita_node_request::header::{Header, Request};
use krita_node_request::message::Message;
use krita_node_request::validated::transaction::{ScannedRange, id_to_wire};
use krita_node_request::validated::{Action, Condition, KeyOperation};
use krita_node_service::backend::decode_failure;
use krita_node_telemetry::events;
use krita_proto::error::ErrorCode;
use krita_proto::frame::{FrameKind, RequestMessage};
use krita_proto::ring::HashRange;
use krita_proto::sharding::{ShardNumber, ShardRing, SliceNumber};
use krita_proto::v1;
use krita_proto::v1::TransactionState;
use krita_proto::v1::transaction_step::Step;
use krita_runtime::{TaskClass, join_all};

use crate::transaction::host::{RequestSender, StepTransport, timeout_ms};

/// How long a shard may take for one step.
pub(super) const STEP_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) type StepResult = Result<v1::TransactionStepReply, Failure>;

pub(super) fn step_message(
    shard: ShardNumber,
    transaction: &TransactionId,
    step: Step,
    timeout: Duration,
) -> v1::TransactionStep {
    v1::TransactionStep {
        shard: shard.0,
        transaction: Some(id_to_wire(transaction)),
        step: Some(step),
        timeout_ms: timeout_ms(timeout),
        ..Default::default()
    }
}

/// Builds a step that the shard executes only if it owns all of `part`.
pub(super) fn step_message_for_part(
    (shard, part): (ShardNumber, HashRange),
    transaction: &TransactionId,
    step: Step,
    timeout: Duration,
) -> v1::TransactionStep {
    v1::TransactionStep {
        hash_range: Some(part.to_wire()),
        ..step_message(shard, transaction, step, timeout)
    }
}

/// Sends a step to its shard's leader, on any node, as a request of its own.
pub(crate) async fn send_step(host: &impl StepTransport, step: v1::TransactionStep) -> StepResult {
    tracing::trace!(name: events::TRANSACTION_STEP_SENT, shard = step.shard, "sending a transaction step");
    let timeout = Duration::from_millis(step.timeout_ms.into());
    decode_reply(host.send_step(step, timeout).await?)
}

/// The body of a response, or the failure that it reports.
pub(crate) fn body_of((kind, body): (FrameKind, Bytes)) -> Result<Bytes, Failure> {
    if kind == FrameKind::Error { Err(decode_failure(&body)) } else { Ok(body) }
}

pub(crate) fn decode_reply<M: prost::Message + Default>(body: Bytes) -> Result<M, Failure> {
    M::decode(body).map_err(|error| Failure::new(ErrorCode::Internal, error.to_string()))
}

/// Sends a step that belongs to no transaction, such as one that advances a version clock, to one of many shards.
pub async fn fan_out_to_part(
    host: &impl RequestSender,
    part: (ShardNumber, HashRange),
    step: Step,
    timeout: Duration,
) -> Result<(), Failure> {
    fan_out_step(host, step_message_for_part(part, &TransactionId::default(), step, timeout)).await.map(drop)
}

/// Like [`send_step`], for one of the steps that a task sends to many shards at once.
pub(super) async fn fan_out_step(host: &impl RequestSender, step: v1::TransactionStep) -> StepResult {
    tracing::trace!(name: events::TRANSACTION_STEP_SENT, shard = step.shard, "sending a transaction step");
    fan_out(host, step, Tenant::default()).await
}

/// Like [`send`], for one of the requests that a task sends to many shards at once.
pub(super) async fn fan_out<M: RequestMessage + Into<Message>>(
    host: &impl RequestSender,
    request: M,
    tenant: Tenant,
) -> Result<M::Reply, Failure> {
    decode_reply(host.fan_out(on_behalf(tenant, request)).await?)
}

/// Sends a request to its shard's leader on behalf of a tenant.
pub async fn send<M: RequestMessage + Into<Message>>(
    host: &impl RequestSender,
    request: M,
    tenant: Tenant,
) -> Result<M::Reply, Failure> {
    decode_reply(host.send(on_behalf(tenant, request)).await?)
}

fn on_behalf(tenant: Tenant, message: impl Into<Message>) -> Request {
    Request { header: Header { tenant, ..Header::new(Caller::Node) }, message: message.into() }
}

pub(super) fn step_reply(state: TransactionState, version: u64) -> v1::TransactionStepReply {
    v1::TransactionStepReply { state: state as i32, version, ..v1::TransactionStepReply::default() }
}

/// Converts an operation back to the form in which its client sent it.
pub(super) fn operation_to_wire(operation: &KeyOperation) -> v1::Operation {
    use v1::operation::Operation as Wire;
    let KeyOperation { key, action, condition } = operation.clone();
    let condition = condition.as_ref().map(Condition::to_wire);
    let operation = match action {
        Action::Put(value) => Wire::Put(v1::OperationPut { key, value, condition }),
        Action::Delete => Wire::Delete(v1::OperationDelete { key, condition }),
        Action::Add { addition, ttl_ms, .. } => {
            Wire::Add(v1::OperationAdd { ttl_ms, condition, ..addition.to_wire(key) })
        }
        Action::PutExpiring(value, expiry) => Wire::PutExpiring(v1::OperationPutExpiring {
            key,
            value,
            condition,
            expiry: Some(expiry_to_wire(expiry)),
        }),
        Action::Touch { ttl_ms } => {
            Wire::Touch(v1::OperationTouch { key, ttl_ms, persist: ttl_ms.is_none(), condition })
        }
        Action::Renew { .. } => unreachable!("a transaction with a renewal is rejected when it is decoded"),
        Action::Patch(..) => unreachable!("the coordinator has resolved the patches"),
        Action::Check => Wire::Check(v1::OperationCheck { key, condition }),
        Action::Get => Wire::Get(v1::OperationGet { key, shared: false }),
    };
    v1::Operation { operation: Some(operation) }
}

pub(super) fn is_lease(operation: &KeyOperation) -> bool {
    matches!(operation.action, Action::PutExpiring(_, Expiry::Lease { .. }))
}

fn expiry_to_wire(expiry: Expiry) -> v1::Expiry {
    use v1::expiry::Expiry as Wire;
    let expiry = match expiry {
        Expiry::After { ttl_ms } => Wire::TtlMs(ttl_ms),
        Expiry::At { at_ms } => Wire::AtMs(at_ms),
        Expiry::Keep => Wire::KeepTtl(true),
        // The step's `copies_leases` makes this a lease again.
        Expiry::Lease { ttl_ms } => Wire::TtlMs(ttl_ms.into()),
    };
    v1::Expiry { expiry: Some(expiry) }
}

pub(super) fn range_to_wire(scanned: &ScannedRange) -> v1::OperationCheckRange {
    let ScannedRange { range: KeyRange { start, end }, seen, query } = scanned.clone();
    v1::OperationCheckRange { start, end, keys: seen.keys, digest: seen.digest, query }
}

/// Releases the owner's advisory locks on the shard of a hash range, in the background. If that fails, they expire.
pub fn release_locks(host: &impl RequestSender, ring: &ShardRing, owner: v1::LockOwner, part: HashRange) {
    let release = v1::Batch {
        shard: SliceNumber::at(part.first(), ring.slice_count()).0,
        hash_range: Some(HashRange::at(part.first()).to_wire()),
        lock: Some(v1::LockRequest { owner: Some(owner), release: true, ..v1::LockRequest::default() }),
        timeout_ms: timeout_ms(STEP_TIMEOUT),
        ..v1::Batch::default()
    };
    let sender = host.clone();
    host.runtime().spawn(TaskClass::Foreground, "release-locks", async move {
        drop(send(&sender, release, Tenant::default()).await);
    });
}

/// Releases a snapshot's views on the nodes that hold them, in a new task. A view that is missed expires by itself.
pub fn close_snapshot<H: RequestSender>(host: &H, snapshot: &v1::MomentReply) {
    let Ok(slice_count) = host.ring().map(|ring| ring.slice_count()) else { return };
    let plain = snapshot.held_by.iter().zip(1..=slice_count).filter(|_| snapshot.parts.is_empty());
    let plain = plain.map(|(holder, slice)| (HashRange::of_slice(slice, slice_count), *holder));
    let parts = snapshot.parts.iter();
    let parts =
        parts.filter_map(|part| Some((HashRange::from_wire(part.hash_range.as_ref()?)?, part.held_by)));
    let release = |(part, held_by): (HashRange, u32)| v1::Scan {
        shard: SliceNumber::at(part.first(), slice_count).0,
        hash_range: Some(part.to_wire()),
        scan_id: snapshot.scan_id,
        of_moment: true,
        held_by,
        release: true,
        ..v1::Scan::default()
    };
    let requests: Vec<_> = plain.chain(parts).filter(|(_, holder)| *holder != 0).map(release).collect();
    let sender = host.clone();
    host.runtime().spawn(TaskClass::Foreground, "scan-release", async move {
        join_all(requests.into_iter().map(|request| fan_out(&sender, request, Tenant::default()))).await;
    });
}
