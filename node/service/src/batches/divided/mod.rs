//! Applies a REST or gRPC batch at most once although its slice is divided, so that its one request id must cover
//! several shards. Only clusters below feature version 24 begin such a write; the others are sent alone.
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
use krita_node_failure::Failure;
use krita_node_request::access::Caller;
use krita_node_request::storage_quotas;
use krita_node_request::validated::batch_operation;
use krita_proto::error::ErrorCode;
use krita_proto::sharding::{ShardRing, SliceNumber};
use krita_proto::v1;

use self::plan::WriteGroup;
use self::sessions::PartSession;
use crate::batches::operations::{PARTS_AT_ONCE, key_of};
use crate::chain::Scope;
use crate::deadline::Deadline;
use crate::gateway::Gateway;

/// A write with several parts starts only if its sessions can register for at least this long, in milliseconds.
const REGISTRATION_LEFT_MIN_MS: u64 = 5_000;

/// One attempt of a write.
struct Attempt<'a> {
    gateway: &'a Gateway,
    caller: &'a Caller,
    ring: &'a ShardRing,
    operations: &'a [v1::Operation],
    id: v1::RequestId,
    deadline: Deadline,
    /// The position at which the sender expects the session.
    anchor: u64,
}

/// Applies the writes of one slice of an authorized batch, and returns their results.
pub(crate) async fn apply(
    gateway: &Gateway,
    caller: &Caller,
    operations: &[v1::Operation],
    id: v1::RequestId,
    deadline: Deadline,
) -> Result<Vec<v1::OperationResult>, Failure> {
    // Reject what a single shard would reject, before any part is applied.
    let decoded = operations.iter().cloned().map(batch_operation).collect::<Result<Vec<_>, _>>()?;
    let (ring, log_time_ms) = (gateway.ring()?, gateway.management().log_time_ms());
    let anchor = ring.position(key_of(&operations[0]));
    let attempt = Attempt { gateway, caller, ring: &ring, operations, id, deadline, anchor };
    let parts = plan::parts(ring.placement(), operations);
    if parts.len() > 1 {
        if id.register_until_ms < log_time_ms + REGISTRATION_LEFT_MIN_MS {
            let message = "cannot continue this session; this attempt was not applied: open a new session";
            return Err(Failure { log_time_ms, ..Failure::unknown_outcome(message) });
        }
        // A quota could reject one part after another has been applied. So unless an earlier attempt has begun the
        // write, this one settles it, and no attempt ever will.
        let quota = storage_quotas::exceeded(gateway.meta(), decoded.iter());
        let at_anchor = attempt.settle(quota.is_none()).await?;
        if at_anchor.divided {
            let mut results = vec![v1::OperationResult::default(); operations.len()];
            for (part, found) in parts.iter().zip(attempt.write(&parts).await?) {
                part.indexes.iter().zip(found).for_each(|(index, result)| results[*index] = result);
            }
            return Ok(results);
        }
        if at_anchor.failed {
            return Err(Failure::unknown_outcome(
                "another attempt of the batch was executed meanwhile: retry",
            ));
        }
        if let Some(quota) = quota.filter(|_| !at_anchor.applied) {
            let mut failure = storage_quotas::failure(&quota);
            failure.message.push_str("; a retry needs a new request ID");
            return Err(failure);
        }
    }
    // If the id already has an outcome at the anchor, the shard repeats it.
    attempt.send(&Vec::from_iter(0..operations.len()), id).await
}

impl Attempt<'_> {
    /// Applies several parts, and returns the results of each.
    async fn write(&self, parts: &[WriteGroup]) -> Result<Vec<Vec<v1::OperationResult>>, Failure> {
        let marker_slice = SliceNumber::at(self.anchor, self.ring.slice_count());
        let send = async |part: &WriteGroup, session: PartSession| {
            self.send(&part.indexes, session.request_id(self.id, marker_slice)).await
        };
        let [first, middle @ .., last] = parts else { unreachable!("a single part is not divided") };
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

    /// Settles the id at the anchor. With `divide`, it records the id as divided, unless it has another outcome.
    async fn settle(&self, divide: bool) -> Result<v1::SettleReply, Failure> {
        let settle = v1::Settle {
            shard: SliceNumber::at(self.anchor, self.ring.slice_count()).0,
            position: Some(self.anchor),
            request_id: Some(self.id),
            divide,
            ..Default::default()
        };
        let left = self.deadline.left(self.gateway.runtime())?;
        self.gateway.execute_part(&Caller::Node, &settle, Some(left), Scope::Part).await
    }

    async fn send(&self, indexes: &[usize], id: v1::RequestId) -> Result<Vec<v1::OperationResult>, Failure> {
        let operations = indexes.iter().map(|index| self.operations[*index].clone()).collect();
        let batch = v1::Batch { operations, request_id: Some(id), ..Default::default() };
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

    /// The slice of a part's anchor, which has its session.
    fn slice_of(&self, part: &WriteGroup) -> SliceNumber {
        self.ring.slice_of(key_of(&self.operations[part.indexes[0]]))
    }
}

fn partly_applied(failure: Failure) -> Failure {
    Failure::unknown_outcome(format!(
        "the batch's keys are on several shards, and only some of its writes were applied: {}",
        failure.message
    ))
}
