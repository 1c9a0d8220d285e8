//! Turns conditions on values and on lists of versions into conditions on one version, which the state machine can
//! check without reading a value. Runs on the core of the shard's leader.
//!
//! A retry must be answered from its session first, because the original attempt may have changed the value.

use std::time::Duration;

use krita_node_failure::Failure;
use krita_node_request::validated::condition::VERSION_NEVER;
use krita_node_request::validated::{Condition, KeyOperation, KeyOperationExt as _};
use krita_node_shard::handles::ReplicaSet;
use krita_node_shard::replica::reads::value_of;
use krita_proto::error::ErrorCode;
use krita_proto::sharding::ShardNumber;
use krita_runtime::Instant;

use crate::writes::closed;

/// How often a write checks whether a transaction still has its key locked.
const LOCK_CHECK_INTERVAL: Duration = Duration::from_millis(5);

/// What becomes of a condition on a value that does not hold.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mismatch {
    /// It fails at once, without a log entry.
    Fail,
    /// It becomes a condition that never holds, so that the log records the failure for all copies of the request.
    Record,
}

/// Reads the keys linearizably, and replaces their conditions. The caller holds the keys in the lock queue.
pub(crate) async fn resolve(
    replicas: &ReplicaSet,
    shard: ShardNumber,
    operations: &mut [KeyOperation],
    mismatch: Mismatch,
    deadline: Instant,
) -> Result<(), Failure> {
    let source = replicas.inspect(shard, |replica| replica.source().clone()).ok_or_else(closed)?;
    let runtime = &source.runtime;
    let as_of = replicas.barrier(shard, runtime.now(), deadline).await?;
    for (position, operation) in (0..).zip(operations).filter(|(_, it)| it.has_unresolved_condition()) {
        // A transaction that has the key locked may already have committed on its coordinator.
        while replicas.inspect(shard, |replica| replica.machine().is_written(&operation.key)) == Some(true) {
            if runtime.now() > deadline {
                return Err(Failure::deadline());
            }
            runtime.sleep(LOCK_CHECK_INTERVAL).await;
        }
        let found = value_of(&source, as_of, &operation.key).await?;
        let version = found.as_ref().map_or(0, |found| found.version);
        let Some(Condition::Value(expected)) = &operation.condition else {
            operation.condition = operation.condition.take().map(|list| list.resolve_list(version));
            continue;
        };
        let matches = found.as_ref().is_some_and(|found| found.value == expected);
        // Only the state machine knows whether a key has expired, which the error must report.
        let may_have_expired = found.is_some_and(|found| !found.deadline.is_none());
        if !matches && mismatch == Mismatch::Fail && !may_have_expired {
            let message = "the key does not have the expected value; nothing was applied";
            let failure = Failure::new(ErrorCode::ConditionFailed, message);
            return Err(Failure { current_version: version, operation: position, ..failure });
        }
        operation.condition = Some(Condition::Version(if matches { version } else { VERSION_NEVER }));
    }
    Ok(())
}
