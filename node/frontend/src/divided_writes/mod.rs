//! Applies a REST or gRPC batch at most once although its slice is divided, so that its one request id must cover
//! several shards.
//!
//! The sender retries and settles the writes at their anchor. They first leave a **marker** there, which
//! records the request id as divided. Their [parts](plan) then go to the real shards, under [derived ids](sessions). A
//! retry repeats all steps, and each returns its recorded outcome. [`settling`] follows the marker to the parts.
//!
//! Conditional parts go first, so a failed condition usually leaves nothing applied. Any failure after the first part
//! is an unknown outcome, because the client takes every other error to mean that nothing was applied.
//!
//! The outcome also stays unknown if a merge has closed a derived session that a later part needs. So it does if a part
//! without a registration limit was never applied and any shard has received a range in the last minute, because that
//! shard cannot rule out an eviction. `Acquire` leaves no marker, so an abandoned grant lasts until its TTL ends.

mod plan;
mod sessions;
pub(crate) mod settling;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use krita_node_api::access::Caller;
use krita_node_api::access::events::of_batch;
use krita_node_api::request::{KeyOperation, batch_operation, check_distinct};
use krita_node_api::storage_quotas;
use krita_node_base::failure::Failure;
use krita_proto::error::ErrorCode;
use krita_proto::routing::BATCH_OPERATIONS_MAX;
use krita_proto::sharding::{ShardRing, SliceNumber};
use krita_proto::v1;

use self::plan::Part;
use self::sessions::PartSession;
use crate::batching::{self, PARTS_AT_ONCE, is_get, key_of};
use crate::deadline::Deadline;
use crate::executor::Scope;
use crate::gateway::Gateway;

/// A write with several parts starts only if its sessions can register for at least this long, in milliseconds.
const REGISTRATION_LEFT_MIN_MS: u64 = 5_000;

/// One attempt of a write.
struct Attempt<'a> {
    gateway: &'a Gateway,
    caller: &'a Caller,
    ring: &'a ShardRing,
    operations: &'a [v1::Operation],
    deadline: Deadline,
    /// The position at which the sender expects the session.
    anchor: u64,
}

/// Executes a batch that has a write.
pub(crate) async fn apply(
    gateway: &Gateway,
    caller: &Caller,
    batch: v1::Batch,
) -> Result<v1::BatchReply, Failure> {
    let operations = &batch.operations[..];
    let decoded = validate(operations)?;
    let allowed = gateway.authorizer().authorize_batch(caller, operations);
    gateway.auditor().record_if_denied(caller, || of_batch(operations), allowed)?;
    let (ring, log_time_ms) = (gateway.ring()?, gateway.management().log_time_ms());
    let deadline = gateway.deadline(batch.timeout_ms, None);
    let first_write = operations.iter().find(|operation| !is_get(operation)).expect("the batch has a write");
    let anchor = ring.position(key_of(first_write));
    let attempt = Attempt { gateway, caller, ring: &ring, operations, deadline, anchor };
    let id = batch.request_id.filter(|id| id.session != 0);
    let parts = plan::parts(ring.placement(), operations);
    let cannot_register = |id: v1::RequestId| id.register_until_ms < log_time_ms + REGISTRATION_LEFT_MIN_MS;
    if parts.len() > 1 && id.is_some_and(cannot_register) {
        let message = "cannot continue this session; this attempt was not applied: open a new session";
        return Err(Failure { log_time_ms, ..Failure::unknown_outcome(message) });
    }
    // Otherwise a quota could reject one part after another has been applied.
    if parts.len() > 1
        && let Some(quota) = storage_quotas::exceeded(gateway.meta(), decoded.iter())
        && !attempt.has_begun(id).await?
    {
        let mut failure = storage_quotas::failure(&quota);
        if id.is_some() {
            failure.message.push_str("; a retry needs a new request ID");
        }
        return Err(failure);
    }

    let mut results = vec![v1::OperationResult::default(); operations.len()];
    let mut store = |indexes: &[usize], found: Vec<v1::OperationResult>| {
        indexes.iter().zip(found).for_each(|(index, result)| results[*index] = result);
    };
    let gets: Vec<usize> = (0..operations.len()).filter(|index| is_get(&operations[*index])).collect();
    let read =
        v1::Batch { operations: attempt.select(&gets), timeout_ms: batch.timeout_ms, ..Default::default() };
    store(&gets, batching::get_together(gateway, caller, read).await?.results);
    for (indexes, found) in attempt.write(&parts, id).await? {
        store(&indexes, found);
    }
    Ok(v1::BatchReply { results, ..Default::default() })
}

/// Rejects what a single shard would reject, before any part is applied.
fn validate(operations: &[v1::Operation]) -> Result<Vec<KeyOperation>, Failure> {
    if operations.len() > BATCH_OPERATIONS_MAX {
        let count = operations.len();
        return Err(Failure::invalid(format!(
            "a batch must have 1 to {BATCH_OPERATIONS_MAX} operations, not {count}"
        )));
    }
    let decoded = operations.iter().cloned().map(batch_operation).collect::<Result<Vec<_>, _>>()?;
    check_distinct(&decoded).map(|()| decoded)
}

impl Attempt<'_> {
    /// Applies all parts, and returns the indexes and the results of each.
    async fn write(
        &self,
        parts: &[Part],
        id: Option<v1::RequestId>,
    ) -> Result<Vec<(Vec<usize>, Vec<v1::OperationResult>)>, Failure> {
        let marker_slice = SliceNumber::at(self.anchor, self.ring.slice_count());
        let send = async |part: &Part, session: PartSession| {
            let id = id.map(|id| session.request_id(id, marker_slice));
            Ok((part.indexes.clone(), self.send(&part.indexes, id).await?))
        };
        let is_whole = match id {
            _ if parts.len() == 1 => true,
            Some(id) => !self.settle(v1::Settle { divide: true, ..self.marker(id) }).await?.divided,
            None => false,
        };
        if is_whole {
            // If the id already has an outcome at the anchor, the shard repeats it.
            let writes: Vec<usize> =
                (0..self.operations.len()).filter(|at| !is_get(&self.operations[*at])).collect();
            let results = self.send(&writes, id).await?;
            return Ok(vec![(writes, results)]);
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

    /// Whether an earlier attempt has applied the write or left its marker. If not, no attempt ever will.
    async fn has_begun(&self, id: Option<v1::RequestId>) -> Result<bool, Failure> {
        let Some(id) = id else { return Ok(false) };
        self.settle(self.marker(id)).await.map(|reply| reply.applied || reply.divided)
    }

    /// The request that settles the id at the anchor. With `divide`, it records the id as divided, unless it already
    /// has another outcome.
    fn marker(&self, id: v1::RequestId) -> v1::Settle {
        v1::Settle {
            shard: SliceNumber::at(self.anchor, self.ring.slice_count()).0,
            position: Some(self.anchor),
            request_id: Some(id),
            ..Default::default()
        }
    }

    async fn settle(&self, settle: v1::Settle) -> Result<v1::SettleReply, Failure> {
        let left = self.deadline.left(self.gateway.runtime())?;
        self.gateway.execute_part(&Caller::Node, &settle, Some(left), Scope::Part).await
    }

    async fn send(
        &self,
        indexes: &[usize],
        request_id: Option<v1::RequestId>,
    ) -> Result<Vec<v1::OperationResult>, Failure> {
        let batch = v1::Batch { operations: self.select(indexes), request_id, ..Default::default() };
        let left = self.deadline.left(self.gateway.runtime())?;
        match self.gateway.execute_part(self.caller, &batch, Some(left), Scope::Part).await {
            Ok(reply) => Ok(reply.results),
            Err(failure) if failure.code == ErrorCode::RangeMoved => {
                Err(Failure::unavailable(failure.message))
            }
            Err(failure) => {
                let index = indexes.get(failure.operation as usize).copied().unwrap_or(0);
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
