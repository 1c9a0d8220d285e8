//! Resolves a transaction's patches on its coordinator, before each attempt.
//!
//! The coordinator reads the patched keys for update, and replaces each patch with a put of its result on
//! [`Condition::Unchanged`]. Participants and the log therefore never see a patch. If a key has changed, nothing is
//! recorded, and the next attempt reads it again. The request id, digest and fingerprint remain those of the client's
//! request.
//!
//! The advisory locks have the transaction's priority, which all its attempts share. Transactions that patch one key
//! thus queue instead of invalidating each other, and the oldest always commits.

use bytes::Bytes;
use krita_node_failure::Failure;
use krita_node_limits::tenant::Tenant;
use krita_node_request::rejection::condition_failed;
use krita_node_request::validated::patch::resolve as resolve_patch;
use krita_node_request::validated::transaction::Transaction;
use krita_node_request::validated::{Action, Condition, KeyOperation, KeyOperationExt as _};
use krita_proto::batch::Size;
use krita_proto::error::ErrorCode;
use krita_proto::ring::HashRange;
use krita_proto::routing::TRANSACTION_BYTES_MAX;
use krita_proto::sharding::ShardRing;
use krita_proto::v1;

use crate::transaction::attempt::{Attempt, AttemptResult};
use crate::transaction::gets::get_all;
use crate::transaction::host::{CoordinatorHost, Environment, RequestSender, timeout_ms};
use crate::transaction::lock_manager::conflict;
use crate::transaction::prepare::{AttemptError, Request};
use crate::transaction::wire::{STEP_TIMEOUT, send};

/// The bytes of values and patches that are processed before other tasks get their turn.
const BYTES_PER_TURN: usize = 32 << 10;

/// Runs one attempt of a transaction that has patches.
pub(super) async fn run_with_patches<H: CoordinatorHost>(attempt: Attempt<'_, H>) -> AttemptResult {
    let Attempt { host, outages, request, id, ring, .. } = attempt;
    let Request { shard, ref transaction, .. } = *request;
    let (session, anchor) = (transaction.request, transaction.position);
    if host
        .with_shard(shard, |shard| shard.machine().remembered(anchor, session.id, session.digest))?
        .is_some()
    {
        // The attempt returns the outcome of the earlier copy, before it looks at any operation.
        return attempt.run().await;
    }
    host.check_owns(shard, HashRange::at(anchor))?;
    outages
        .check(&attempt, transaction.operations.iter().map(|(_, operation)| ring.shard_of(&operation.key)))
        .await?;
    let patched_shards = || patches(transaction).map(|(_, key)| ring.shard_of(key));

    let owner =
        transaction.lock_owner.unwrap_or(v1::LockOwner { began_ms: id.began_ms, id: id.number.max(1) });
    let result = async {
        request.stages.enter("lock");
        let stored = read_for_update(host, request, ring, owner).await;
        let stored = stored.inspect_err(|error| outages.observe(host, patched_shards(), error))?;
        // Do not wait for memory: waiters would hold the values that they have read, and locks that others need.
        let bytes = stored.iter().map(|stored| stored.value.len()).sum();
        let _memory = host.try_reserve_patched(bytes).ok_or_else(|| {
            AttemptError::Retry(Failure::shed("cannot patch: too many large values are being patched"))
        })?;
        let operations = resolve(host, transaction, stored, bytes_max(request, ring)).await?;
        let resolved =
            request.adapted(Transaction { operations, lock_owner: Some(owner), ..transaction.clone() });
        let result = Attempt { request: &resolved, ..attempt }.run().await;
        request.absorb(&resolved);
        result.map_err(|error| retry_if_changed(&resolved.transaction, error))
    }
    .await;

    // A participant releases its advisory locks when it prepares, but a failed attempt may not have got that far.
    attempt.release_advisory_locks(owner, patched_shards().filter(|_| result.is_err()));
    result
}

fn patches(transaction: &Transaction) -> impl Iterator<Item = (usize, &Bytes)> {
    let patches = transaction.operations.iter().filter(|(_, operation)| operation.action.is_patch());
    patches.map(|(position, operation)| (*position, &operation.key))
}

/// Locks and reads the patched keys. Returns one result for each patch.
async fn read_for_update(
    host: &impl RequestSender,
    request: &Request,
    ring: &ShardRing,
    owner: v1::LockOwner,
) -> Result<Vec<v1::OperationResult>, AttemptError> {
    let (positions, keys): (Vec<usize>, Vec<&Bytes>) = patches(&request.transaction).unzip();
    let template = v1::Batch {
        lock: Some(v1::LockRequest { owner: Some(owner), ..v1::LockRequest::default() }),
        timeout_ms: timeout_ms(STEP_TIMEOUT.min(request.deadline.since(host.now()))),
        ..v1::Batch::default()
    };
    match get_all(ring, &keys, template, |batch| send(host, batch, Tenant::default())).await {
        // The read must be linearizable, because no shard validates it if a patch is rejected.
        Ok(reply) if reply.stale || reply.results.len() != keys.len() => {
            Err(AttemptError::Retry(Failure::unavailable("no quorum confirmed the read of a patched key")))
        }
        Ok(reply) => {
            // The reply does not say for which of several keys it has waited.
            if let (Some(timeline), [key], true) = (request.stages.timeline(), &keys[..], reply.waited) {
                timeline.set_waited_for(key);
            }
            Ok(reply.results)
        }
        Err(failure) if failure.code == ErrorCode::InvalidArgument => Err(AttemptError::Fatal(failure)),
        Err(failure) if failure.contended => {
            let position = positions.get(failure.operation as usize).copied().unwrap_or(0);
            Err(AttemptError::Retry(Failure { operation: position as u32, hint: None, ..failure }))
        }
        Err(failure) => Err(AttemptError::Retry(
            failure.retryable(format!("cannot read a patched key: {}", failure.message)),
        )),
    }
}

/// The limit on the size of the resolved operations, which is that of a transaction with such puts.
fn bytes_max(request: &Request, ring: &ShardRing) -> usize {
    let Transaction { operations, ranges, .. } = &request.transaction;
    let is_local = operations.iter().all(|(_, operation)| ring.shard_of(&operation.key) == request.shard);
    if is_local && ranges.is_empty() { Size::MAX.bytes } else { TRANSACTION_BYTES_MAX }
}

/// Returns the transaction's operations with a put for each patch.
async fn resolve(
    host: &impl Environment,
    transaction: &Transaction,
    stored: Vec<v1::OperationResult>,
    bytes_max: usize,
) -> Result<Vec<(usize, KeyOperation)>, AttemptError> {
    let mut operations = transaction.operations.clone();
    let mut bytes: usize = operations.iter().map(|(_, operation)| operation.entry_bytes()).sum();
    let mut turn_bytes = 0;
    let patches = operations.iter_mut().filter(|(_, operation)| operation.action.is_patch());
    for ((position, operation), stored) in patches.zip(stored) {
        if turn_bytes > BYTES_PER_TURN {
            host.runtime().pause().await;
            turn_bytes = 0;
        }
        turn_bytes += operation.entry_bytes() + stored.value.len();
        bytes -= operation.action.value().map_or(0, Bytes::len);
        *operation = put_of(*position, operation, &stored, bytes_max.saturating_sub(bytes))?;
        bytes += operation.action.value().map_or(0, Bytes::len);
    }
    Ok(operations)
}

/// Evaluates the patch at `position`, and its condition.
fn put_of(
    position: usize,
    KeyOperation { key, condition, action }: &KeyOperation,
    stored: &v1::OperationResult,
    result_bytes_max: usize,
) -> Result<KeyOperation, AttemptError> {
    let Action::Patch(patch, options) = action else { unreachable!("the caller passes only patches") };
    let value = stored.existed.then_some(&stored.value[..]);
    let result = resolve_patch(value, patch, options.as_deref(), result_bytes_max)
        .map_err(|error| Failure { operation: position as u32, ..Failure::invalid(error.to_string()) })?;
    if condition.as_ref().is_some_and(|condition| !condition.holds_for(stored.version, &stored.value)) {
        return Err(AttemptError::Rejected(condition_failed(position, stored.version)));
    }
    let position = u16::try_from(position).expect("a transaction has fewer operations");
    let action = result.map_err(|error| AttemptError::PatchRejected { position, error })?;
    Ok(KeyOperation { key: key.clone(), action, condition: Some(Condition::Unchanged(stored.version)) })
}

/// Turns the failure of a [`Condition::Unchanged`], which a participant reports like any other, into a retry.
fn retry_if_changed(resolved: &Transaction, error: AttemptError) -> AttemptError {
    let is_computed = |position: usize| {
        let operation = resolved.operation_at(position);
        operation.is_some_and(|operation| matches!(operation.condition, Some(Condition::Unchanged(_))))
    };
    let has_changed = match &error {
        AttemptError::Stale { position } => is_computed(*position),
        AttemptError::Rejected(failure) => {
            failure.code == ErrorCode::ConditionFailed && is_computed(failure.operation as usize)
        }
        AttemptError::PatchRejected { .. }
        | AttemptError::Violation { .. }
        | AttemptError::Retry(_)
        | AttemptError::Fatal(_) => false,
    };
    if has_changed { AttemptError::Retry(conflict()) } else { error }
}

#[cfg(test)]
mod tests {
    use krita_node_machine::command::Expiry;
    use krita_node_machine::command::patch::PatchError;

    use super::*;

    fn evaluate(
        condition: Option<Condition>,
        version: u64,
        value: &'static str,
    ) -> Result<KeyOperation, AttemptError> {
        let patch =
            KeyOperation { key: "k".into(), condition, action: Action::Patch(r#"{"b":2}"#.into(), None) };
        let stored =
            v1::OperationResult { version, existed: version != 0, value: value.into(), deadline: None };
        put_of(3, &patch, &stored, 100)
    }

    #[test]
    fn patch_becomes_a_put_that_depends_on_the_version_read() {
        let Ok(put) = evaluate(Some(Condition::NotVersion(0)), 7, r#"{"a":1}"#) else {
            panic!("the key exists")
        };
        assert_eq!(put.action, Action::PutExpiring(r#"{"a":1,"b":2}"#.into(), Expiry::Keep));
        assert_eq!(put.condition, Some(Condition::Unchanged(7)));
    }

    #[test]
    fn coordinator_evaluates_the_condition_and_the_patch() {
        let failing =
            [(Condition::NotVersion(0), 0), (Condition::Version(6), 7), (Condition::Value("".into()), 0)];
        for (condition, version) in failing {
            let Err(AttemptError::Rejected(failure)) = evaluate(Some(condition), version, "") else {
                panic!("the condition does not hold");
            };
            assert_eq!((failure.operation, failure.current_version), (3, version));
        }
        let rejected = evaluate(None, 7, "text");
        assert!(matches!(
            rejected,
            Err(AttemptError::PatchRejected { position: 3, error: PatchError::NotJson })
        ));
    }
}
