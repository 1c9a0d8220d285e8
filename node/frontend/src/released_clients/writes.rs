//! Applies a released client's writes to keys that are not where the client expects them, at most once.
//!
//! The client records and settles a write in the slice that it has computed. The write first leaves a **marker** there:
//! a failed condition under the client's request id. Its [parts](super::plan) then go to their real shards, under
//! [derived ids](super::sessions). A retry repeats all steps, and each returns its recorded outcome.
//!
//! Conditional parts go first, so a failed condition usually leaves nothing applied. Any failure after the first part
//! is an unknown outcome, because the client takes every other error to mean that nothing was applied.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use krita_node_api::access::Caller;
use krita_node_api::access::events::of_batch;
use krita_node_api::request::{batch_operation, check_distinct};
use krita_node_base::failure::Failure;
use krita_proto::error::ErrorCode;
use krita_proto::placement::KeyPlacement;
use krita_proto::routing::BATCH_OPERATIONS_MAX;
use krita_proto::sharding::{ShardRing, SliceNumber};
use krita_proto::v1;
use krita_runtime::Runtime;

use super::plan::{self, Part};
use super::sessions::{PartSession, RegistrationLimits};
use super::{is_tagged, reads};
use crate::batching::{PARTS_AT_ONCE, is_get, key_of};
use crate::deadline::Deadline;
use crate::executor::Scope;
use crate::gateway::Gateway;

/// A write with several parts starts only if its sessions can register for at least this long, in milliseconds.
const REGISTRATION_LEFT_MIN_MS: u64 = 5_000;

/// A version that no key can reach.
const VERSION_OF_NO_KEY: u64 = (1 << 53) - 1;

/// One attempt of a write.
struct Attempt<'a, R: Runtime> {
    gateway: &'a Gateway<R>,
    caller: &'a Caller,
    ring: &'a ShardRing,
    operations: &'a [v1::Operation],
    deadline: Deadline,
}

/// Executes a batch that has a write.
pub(super) async fn apply<R: Runtime>(
    gateway: &Gateway<R>,
    limits: &RegistrationLimits,
    caller: &Caller,
    batch: v1::Batch,
) -> Result<v1::BatchReply, Failure> {
    let operations = &batch.operations[..];
    validate(operations)?;
    let allowed = gateway.authorizer().authorize_batch(caller, operations);
    gateway.auditor().record_if_denied(caller, || of_batch(operations), allowed)?;
    let (ring, log_time_ms) = (gateway.ring()?, gateway.management().log_time_ms());
    let deadline = gateway.deadline(batch.timeout_ms, None);
    let attempt = Attempt { gateway, caller, ring: &ring, operations, deadline };
    let id = batch.request_id.filter(|id| id.session != 0).map(|id| limits.restore(id, log_time_ms));
    let parts = plan::parts(ring.placement(), operations);
    let cannot_register = |id: v1::RequestId| id.register_until_ms < log_time_ms + REGISTRATION_LEFT_MIN_MS;
    if parts.len() > 1 && id.is_some_and(cannot_register) {
        let message = "cannot continue this session; this attempt was not applied: open a new session";
        return Err(Failure { log_time_ms, ..Failure::unknown_outcome(message) });
    }

    let mut results = vec![v1::OperationResult::default(); operations.len()];
    let mut store = |indexes: &[usize], found: Vec<v1::OperationResult>| {
        indexes.iter().zip(found).for_each(|(index, result)| results[*index] = result);
    };
    let gets: Vec<usize> = (0..operations.len()).filter(|index| is_get(&operations[*index])).collect();
    let read =
        v1::Batch { operations: attempt.select(&gets), timeout_ms: batch.timeout_ms, ..Default::default() };
    store(&gets, reads::get(gateway, caller, read).await?.results);
    for (part, found) in attempt.write(&parts, id).await? {
        store(&part.indexes, found);
    }
    Ok(v1::BatchReply { results, ..Default::default() })
}

/// Rejects what a single shard would reject, before any part is applied.
fn validate(operations: &[v1::Operation]) -> Result<(), Failure> {
    if operations.len() > BATCH_OPERATIONS_MAX {
        let count = operations.len();
        return Err(Failure::invalid(format!(
            "a batch must have 1 to {BATCH_OPERATIONS_MAX} operations, not {count}"
        )));
    }
    check_distinct(&operations.iter().cloned().map(batch_operation).collect::<Result<Vec<_>, _>>()?)
}

impl<R: Runtime> Attempt<'_, R> {
    /// Applies all parts, and returns the results of each.
    async fn write<'p>(
        &self,
        parts: &'p [Part],
        id: Option<v1::RequestId>,
    ) -> Result<Vec<(&'p Part, Vec<v1::OperationResult>)>, Failure> {
        let send = async |part: &'p Part, session: PartSession| {
            Ok((part, self.send(part, id.map(|id| session.request_id(id))).await?))
        };
        let has_tag = self.operations.iter().any(|operation| is_tagged(self.ring, key_of(operation)));
        if let ([only], false) = (parts, has_tag) {
            // The write's anchor is where the client expects it, so it needs no marker.
            return Ok(vec![(only, self.send(only, id).await?)]);
        }
        if let Some(id) = id {
            self.leave_marker(id).await?;
        }
        let (last, earlier) = parts.split_last().expect("the batch has a write");
        let Some((first, middle)) = earlier.split_first() else {
            return Ok(vec![send(last, PartSession::Last).await?]);
        };
        let mut applied = vec![send(first, PartSession::First).await?];

        let mut ranks: BTreeMap<SliceNumber, u64> = BTreeMap::new();
        let middle = middle.iter().map(|part| {
            let rank = ranks.entry(self.slice_of(part)).or_default();
            *rank += 1;
            send(part, PartSession::Middle(*rank - 1))
        });
        let results: Result<Vec<_>, Failure> =
            stream::iter(middle).buffered(PARTS_AT_ONCE).try_collect().await;
        applied.extend(results.map_err(partly_applied)?);
        applied.push(send(last, PartSession::Last).await.map_err(partly_applied)?);
        Ok(applied)
    }

    /// Records a failed condition under the client's id, at the anchor that the client has computed. Fails if the write
    /// has been settled, or its session is unknown there.
    async fn leave_marker(&self, id: v1::RequestId) -> Result<(), Failure> {
        let first_write = self.operations.iter().find(|operation| !is_get(operation));
        let key = Bytes::copy_from_slice(key_of(first_write.expect("the batch has a write")));
        let position = KeyPlacement::WholeKey.position(&key);
        let never = v1::Condition { condition: Some(v1::condition::Condition::IfVersion(VERSION_OF_NO_KEY)) };
        let delete = v1::operation::Operation::Delete(v1::OperationDelete { key, condition: Some(never) });
        let marker = v1::Transact {
            shard: SliceNumber::at(position, self.ring.slice_count()).0,
            position: Some(position),
            operations: vec![v1::Operation { operation: Some(delete) }],
            request_id: Some(id),
            ..Default::default()
        };
        let left = self.deadline.left(self.gateway.runtime())?;
        match self.gateway.execute_part(&Caller::Node, &marker, Some(left), Scope::Part).await {
            Err(failure) if failure.code != ErrorCode::ConditionFailed => Err(failure),
            Ok(_) | Err(_) => Ok(()),
        }
    }

    async fn send(
        &self,
        part: &Part,
        request_id: Option<v1::RequestId>,
    ) -> Result<Vec<v1::OperationResult>, Failure> {
        let batch = v1::Batch { operations: self.select(&part.indexes), request_id, ..Default::default() };
        let left = self.deadline.left(self.gateway.runtime())?;
        match self.gateway.execute_part(self.caller, &batch, Some(left), Scope::Part).await {
            Ok(reply) => Ok(reply.results),
            Err(failure) if failure.code == ErrorCode::RangeMoved => {
                Err(Failure::unavailable(failure.message))
            }
            Err(failure) => {
                let index = part.indexes.get(failure.operation as usize).copied().unwrap_or(0);
                Err(Failure { operation: index as u32, hint: None, ..failure })
            }
        }
    }

    fn select(&self, indexes: &[usize]) -> Vec<v1::Operation> {
        indexes.iter().map(|index| self.operations[*index].clone()).collect()
    }

    /// The slice of a part's anchor, which has its session.
    fn slice_of(&self, part: &Part) -> SliceNumber {
        self.ring.slice_of(key_of(&self.operations[part.indexes[0]]))
    }
}

fn partly_applied(failure: Failure) -> Failure {
    Failure::unknown_outcome(format!(
        "the batch's keys are on several shards, and only some of its writes were applied: {}",
        failure.message
    ))
}
