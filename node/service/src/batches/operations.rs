//! Validates a REST or gRPC batch, and inspects the operations of a valid one.

use krita_node_failure::Failure;
use krita_node_request::validated::{check_distinct, check_key};
use krita_proto::routing::BATCH_OPERATIONS_MAX;
use krita_proto::v1;
use krita_proto::v1::operation::Operation as Kind;

/// The maximum number of requests that one batch has in flight.
pub(crate) const PARTS_AT_ONCE: usize = 64;

/// The key of an operation in a validated batch that is not atomic.
pub(crate) fn key_of(operation: &v1::Operation) -> &[u8] {
    operation.key().expect("only an atomic batch passes validation with an operation that has no key")
}

pub(crate) fn is_get(operation: &v1::Operation) -> bool {
    matches!(operation.operation, Some(Kind::Get(_)))
}

/// Validates a batch before it is split. After the split, some shards could apply their parts of an invalid batch, and
/// some mistakes would not be visible to any shard.
pub(super) fn validate(request: &v1::KeyBatch) -> Result<(), Failure> {
    let v1::KeyBatch { operations, atomic, lock, lock_owner, coordinator_key, .. } = request;
    let invalid = |message: &str| Err(Failure::invalid(message));
    let locks_ranges = lock.as_ref().is_some_and(|lock| !lock.ranges.is_empty());
    if (operations.is_empty() && !locks_ranges) || operations.len() > BATCH_OPERATIONS_MAX {
        let count = operations.len();
        return invalid(&format!(
            "a batch must have 1 to {BATCH_OPERATIONS_MAX} operations, but has {count}"
        ));
    }
    let is_check = |operation: &v1::Operation| matches!(operation.operation, Some(Kind::Check(_)));
    let is_range = |operation: &v1::Operation| matches!(operation.operation, Some(Kind::CheckRange(_)));
    let features = [
        (!request.spread_adds.is_empty(), "a spread add"),
        (lock_owner.is_some() || !coordinator_key.is_empty(), "a lock owner or a coordinator key"),
        (operations.iter().any(v1::Operation::is_on_job), "an operation on a job"),
        (operations.iter().any(is_check), "a check"),
        (operations.iter().any(is_range), "a range check"),
    ];
    if let Some((_, feature)) = features.iter().find(|(is_used, _)| *is_used && !atomic) {
        return invalid(&format!("{feature} is only allowed in an atomic batch; set atomic to true"));
    }
    match (operations.iter().filter(|it| it.operation.is_none()).count(), request.spread_adds.len()) {
        (empty, adds) if empty == adds => {}
        (_, 0) => return invalid("an operation in the batch is empty or not supported by this node"),
        _ => return invalid("a batch must have one empty operation for each spread add"),
    }
    if let Some(lock) = lock {
        if *atomic || !operations.iter().all(is_get) {
            return invalid("a batch with lock must contain only gets, and must not be atomic");
        }
        if request.consistency != v1::Consistency::Linearizable as i32 {
            return invalid("a batch with lock must use linearizable consistency");
        }
        if lock.release && lock.owner.is_none_or(|owner| owner.id == 0) {
            return invalid("a release must name the owner of the locks");
        }
    }
    if !coordinator_key.is_empty() {
        if !operations.iter().any(|operation| operation.key() == Some(coordinator_key)) {
            return invalid("coordinator_key must be one of the batch's keys");
        }
        if request.request_id.is_some_and(|id| id.session != 0 && !id.coordinate_by_key) {
            return invalid(
                "the request id of a batch with a coordinator_key must have coordinate_by_key set",
            );
        }
    }
    // A transaction is not split, so the validation of its one request checks its keys.
    if *atomic {
        return Ok(());
    }
    for (position, operation) in operations.iter().enumerate() {
        check_key(key_of(operation))
            .or_else(|it| invalid(&format!("operation {position}: {}", it.message)))?;
    }
    check_distinct(operations.iter().filter_map(v1::Operation::key))
}
