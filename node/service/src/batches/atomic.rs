//! Executes an atomic REST or gRPC batch as one transaction, and gives its jobs their ids.

use std::time::Duration;

use krita_node_failure::Failure;
use krita_node_request::access::{Caller, Idempotency, IdempotencyScope};
use krita_node_request::queue;
use krita_proto::queue::{JobIds, for_routing};
use krita_proto::v1;
use krita_proto::v1::key_outcome::Outcome;
use krita_proto::v1::operation::Operation as Kind;
use prost::Message as _;
use twox_hash::XxHash3_64;

use crate::batches::anchors::Anchor;
use crate::batches::coordinator::{Circumstances, atomic_id, choose};
use crate::batches::outcomes::pending_outcomes;
use crate::chain::Scope;
use crate::gateway::Gateway;

/// Executes a validated atomic batch.
pub(super) async fn transact(
    gateway: &Gateway,
    caller: &Caller,
    request: v1::KeyBatch,
    anchor: Option<&Anchor>,
    limit: Option<Duration>,
    scope: Scope<'_>,
) -> Result<v1::KeyBatchReply, Failure> {
    let (ring, salt) = (gateway.ring()?, id_salt(caller, &request, anchor));
    let mut transaction = v1::Transact {
        operations: request.operations,
        request_id: request.request_id.filter(|id| id.session != 0).map(atomic_id),
        timeout_ms: request.timeout_ms,
        lock_owner: request.lock_owner,
        spread_adds: request.spread_adds,
        once: request.once,
        ..Default::default()
    };
    assign_ids(gateway, caller, transaction.request_id.as_ref(), anchor, &salt, &mut transaction.operations);
    let committed: Vec<v1::OperationResult> = transaction.operations.iter().map(committed_result).collect();
    let mut outcomes =
        pending_outcomes(&ring, &for_routing(&transaction.operations).map_err(queue::invalid)?);
    let circumstances = Circumstances {
        anchor: anchor.map(Anchor::position),
        named_key: request.coordinator_key,
        ..Circumstances::of(gateway, caller)
    };
    (transaction.shard, transaction.position) =
        choose(&transaction, &circumstances, &ring, || gateway.runtime().random_u64())?;
    if let Some(once) = &transaction.once {
        transaction.operations[once.position as usize].operation = None;
    }
    // Only a transaction of gets has results.
    let results = gateway.execute_part(caller, &transaction, limit, scope).await?.results;
    for (outcome, result) in outcomes.iter_mut().zip(results.into_iter().chain(committed)) {
        outcome.outcome = Some(Outcome::Result(result));
    }
    Ok(v1::KeyBatchReply { outcomes, lock_owner: None })
}

/// Returns what the ids of a batch's jobs depend on besides its idempotency key. Without a binding, a different batch
/// with the same key may be applied, and a job with the same id would replace the earlier one. A retry must get the
/// same ids, so this function must never change.
fn id_salt(caller: &Caller, batch: &v1::KeyBatch, anchor: Option<&Anchor>) -> Vec<u8> {
    let is_unique = matches!(caller.idempotency(), Some(Idempotency::Key(_, _, IdempotencyScope::Unique, _)));
    if !is_unique || !batch.operations.iter().any(|it| matches!(it.operation, Some(Kind::Send(_)))) {
        return Vec::new();
    }
    let content = v1::KeyBatch {
        operations: batch.operations.clone(),
        spread_adds: batch.spread_adds.clone(),
        coordinator_key: batch.coordinator_key.clone(),
        ..Default::default()
    };
    let digest = XxHash3_64::oneshot_with_seed(anchor.map_or(0, Anchor::position), &content.encode_to_vec());
    digest.to_le_bytes().to_vec()
}

/// Gives an id to each send that has none. The ids of a request that can be retried follow from its identity, so that
/// every retry is the same transaction.
fn assign_ids(
    gateway: &Gateway,
    caller: &Caller,
    request_id: Option<&v1::RequestId>,
    anchor: Option<&Anchor>,
    salt: &[u8],
    operations: &mut [v1::Operation],
) {
    if !operations.iter().any(|it| matches!(&it.operation, Some(Kind::Send(send)) if send.id.is_empty())) {
        return;
    }
    let derived = |identity: &[u8]| {
        (XxHash3_64::oneshot_with_seed(1, identity) >> 16, XxHash3_64::oneshot_with_seed(2, identity))
    };
    let (high, low) = match (caller.idempotency(), request_id) {
        (Some(Idempotency::Key(id, ..)), _) => derived(&[&id.0[..], salt].concat()),
        (Some(Idempotency::Bound(fingerprint)), _) => derived(&fingerprint.id.0),
        (None, Some(id)) => derived(&[id.session.to_le_bytes(), id.sequence.to_le_bytes()].concat()),
        (None, None) => (gateway.management().log_time_ms(), gateway.runtime().random_u64()),
    };
    let series = |number: u64| JobIds::new(high, low.wrapping_add(number));
    let mut ids = anchor.and_then(|anchor| anchor.choose_job_ids(series)).unwrap_or_else(|| series(0));
    for operation in operations {
        if let Some(Kind::Send(send)) = &mut operation.operation
            && send.id.is_empty()
        {
            send.id = ids.next_id();
        }
    }
}

/// The result of an operation in a committed atomic batch. Only a send has one: its job's id.
fn committed_result(operation: &v1::Operation) -> v1::OperationResult {
    match &operation.operation {
        Some(Kind::Send(send)) => v1::OperationResult { value: send.id.clone().into(), ..Default::default() },
        _ => v1::OperationResult::default(),
    }
}
