//! Sends the parts of a non-atomic REST or gRPC batch (`plan`) to their shards, on the core that received it.
//!
//! The parts of one shard are bundled in one request. A shard executes and records a part in the same way whether it
//! arrives alone or in a bundle, so bundling needs no stable grouping. A part whose bundle could not execute it is sent
//! again alone. Here, a bundle is a `Batch` with parts, not the native `Bundle` message.
//!
//! A response can be as large as a log entry, so each request with gets reserves memory for its values. If there are
//! too many requests for that, each gets a share, and the shard enforces it.

use std::collections::VecDeque;
use std::future::Future;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use krita_node_failure::Failure;
use krita_node_request::access::Caller;
use krita_proto::batch::{ANY_SLICE, Size, bundle};
use krita_proto::error::ErrorCode;
use krita_proto::routing::ENTRY_BYTES_MAX;
use krita_proto::sharding::{ShardNumber, ShardRing};
use krita_proto::v1;
use krita_runtime::Runtime;
use prost::Message as _;

use crate::batches::operations::{PARTS_AT_ONCE, is_get, key_of};
use crate::batches::plan::{PlannedPart, Record};
use crate::deadline::Deadline;
use crate::idempotency;

#[cfg(test)]
mod tests;

/// The most bytes of values that the requests in flight may return.
const VALUE_BYTES_AT_ONCE: usize = 8 * ENTRY_BYTES_MAX;

/// An upper bound on the bytes that an operation needs in a log entry, besides those of its message.
const OPERATION_OVERHEAD_BYTES: usize = 64;

/// Sends the parts of one batch.
pub(super) struct Sender<'a, S> {
    pub(super) clock: &'a Runtime,
    pub(super) deadline: Deadline,
    pub(super) batch: &'a v1::KeyBatch,
    /// The ID of the parts that are recorded as the batch.
    pub(super) request_id: Option<v1::RequestId>,
    /// The client, with the fingerprint if the parts have one.
    pub(super) caller: &'a Caller,
    /// The cluster's setting `read_fallback`.
    pub(super) falls_back: bool,
    /// Executes one request within a time limit.
    pub(super) send: S,
}

/// The results of a part that has succeeded.
#[derive(Debug)]
pub(super) struct PartReply {
    pub(super) reply: v1::BatchReply,
    /// The positions in the part of the gets whose values did not fit.
    pub(super) omitted: Vec<u32>,
}

/// One request to a shard.
struct ShardBatch {
    /// At least one part.
    parts: Vec<PlannedPart>,
    /// The most bytes of values in the response: 0 without gets, [`ENTRY_BYTES_MAX`] without a limit, or else a share
    /// of [`VALUE_BYTES_AT_ONCE`].
    value_bytes: usize,
}

impl ShardBatch {
    fn has_share(&self) -> bool {
        (1..ENTRY_BYTES_MAX).contains(&self.value_bytes)
    }

    /// Whether the message lists its parts. Otherwise it is a batch of one slice.
    fn is_bundle(&self) -> bool {
        self.parts.len() > 1 || self.has_share()
    }
}

impl<S, F> Sender<'_, S>
where
    S: Fn(Caller, v1::Batch, Duration) -> F,
    F: Future<Output = Result<v1::BatchReply, Failure>>,
{
    /// Sends the parts, and calls `finish` once for each as its response arrives. A request that has not started by the
    /// deadline fails without being sent.
    pub(super) async fn send_all(
        &self,
        ring: &ShardRing,
        parts: Vec<PlannedPart>,
        mut finish: impl FnMut(PlannedPart, Result<PartReply, Failure>),
    ) {
        let (mut waiting, mut running, mut reserved) =
            (self.requests(ring, parts), FuturesUnordered::new(), 0);
        loop {
            while running.len() < PARTS_AT_ONCE
                && waiting.front().is_some_and(|next| reserved + next.value_bytes <= VALUE_BYTES_AT_ONCE)
                && let Some(request) = waiting.pop_front()
            {
                reserved += request.value_bytes;
                running.push(self.execute(request));
            }
            let Some((request, response)) = running.next().await else { return };
            reserved -= request.value_bytes;
            let results = self.results_of(&request, response);
            for (part, result) in request.parts.into_iter().zip(results) {
                match result {
                    Some(result) => finish(part, result),
                    None => waiting.push_back(self.request(vec![part])),
                }
            }
        }
    }

    fn requests(&self, ring: &ShardRing, parts: Vec<PlannedPart>) -> VecDeque<ShardBatch> {
        // Each part has its own record, and one request cancels only one.
        if self.caller.cancels() {
            return parts.into_iter().map(|part| self.request(vec![part])).collect();
        }
        let describe = |part: &PlannedPart| {
            let bytes =
                self.operations(part).map(|operation| operation.encoded_len() + OPERATION_OVERHEAD_BYTES);
            let size = Size { operations: part.positions.len(), bytes: bytes.sum() };
            (self.owner(ring, part).map(|shard| shard.0), size)
        };
        let mut requests: VecDeque<ShardBatch> =
            bundle(parts, Size::MAX, describe).into_iter().map(|parts| self.request(parts)).collect();
        let with_gets = requests.iter().filter(|request| request.value_bytes > 0).count();
        let share = VALUE_BYTES_AT_ONCE / with_gets.clamp(1, PARTS_AT_ONCE);
        // A part with gets and writes cannot be sent again for its values, so its request keeps the whole limit.
        let is_mixed = |part: &PlannedPart| self.operations(part).any(is_get) && !self.is_read(part);
        for request in requests.iter_mut().filter(|request| !request.parts.iter().any(is_mixed)) {
            request.value_bytes = request.value_bytes.min(share);
        }
        requests
    }

    /// Returns a request without a limit on its values.
    fn request(&self, parts: Vec<PlannedPart>) -> ShardBatch {
        let has_gets = parts.iter().any(|part| self.operations(part).any(is_get));
        ShardBatch { parts, value_bytes: if has_gets { ENTRY_BYTES_MAX } else { 0 } }
    }

    /// The shard that owns all keys of the part; `None` if a shard boundary divides them.
    fn owner(&self, ring: &ShardRing, part: &PlannedPart) -> Option<ShardNumber> {
        let range = part.slice.exists(ring.slice_count()).then(|| part.slice.range(ring.slice_count()));
        range.and_then(|range| ring.owner_of(range)).or_else(|| {
            let mut owners = self.operations(part).map(|operation| ring.shard_of(key_of(operation)));
            owners.next().filter(|first| owners.all(|owner| owner == *first))
        })
    }

    async fn execute(&self, request: ShardBatch) -> (ShardBatch, Result<v1::BatchReply, Failure>) {
        let (caller, mut message) = match &request.parts[..] {
            [part] if !request.is_bundle() => self.single_message(part),
            _ => (self.caller.clone(), self.bundle_message(&request)),
        };
        if !self.deadline.has_time_to_search(self.clock) && may_fall_back(&message, self.falls_back) {
            // No time is left to wait for leaders, so the remaining shards are read from any replica.
            message.consistency = v1::Consistency::Any as i32;
        }
        let response = match self.deadline.left(self.clock) {
            Ok(left) => (self.send)(caller, message, left).await,
            Err(failure) => Err(failure),
        };
        (request, response)
    }

    fn single_message(&self, part: &PlannedPart) -> (Caller, v1::Batch) {
        let operations: Vec<v1::Operation> = self.operations(part).cloned().collect();
        let caller = match part.record {
            Record::None | Record::OfBatch => self.caller.clone(),
            Record::OfWrite => idempotency::for_one_write(self.caller, key_of(&operations[0])),
        };
        let request_id = self.request_id(part);
        (caller, v1::Batch { shard: part.slice.0, operations, request_id, ..self.empty_message() })
    }

    fn bundle_message(&self, request: &ShardBatch) -> v1::Batch {
        let value_bytes_max = if request.has_share() { request.value_bytes as u32 } else { 0 };
        let mut message = v1::Batch { shard: ANY_SLICE, value_bytes_max, ..self.empty_message() };
        for part in &request.parts {
            let added = message.push_part(self.operations(part).cloned());
            added.request_id = self.request_id(part);
            if part.record == Record::OfWrite {
                let key = key_of(&self.batch.operations[part.positions[0]]);
                added.receipt_id =
                    Bytes::copy_from_slice(&idempotency::fingerprint_of_write(self.caller, key).id.0);
            }
        }
        message
    }

    fn empty_message(&self) -> v1::Batch {
        v1::Batch {
            timeout_ms: self.batch.timeout_ms,
            consistency: self.batch.consistency,
            ..Default::default()
        }
    }

    fn request_id(&self, part: &PlannedPart) -> Option<v1::RequestId> {
        self.request_id.filter(|_| part.record == Record::OfBatch)
    }

    /// Returns the result of each part of a request, or `None` for a part that must be sent again alone. Such a part
    /// has no writes, or they were not applied.
    fn results_of(
        &self,
        request: &ShardBatch,
        response: Result<v1::BatchReply, Failure>,
    ) -> Vec<Option<Result<PartReply, Failure>>> {
        if !request.is_bundle() {
            return vec![Some(response.map(|reply| PartReply { reply, omitted: Vec::new() }))];
        }
        let lengths: Vec<usize> = request.parts.iter().map(|part| part.positions.len()).collect();
        let divided = response.and_then(|mut reply| match reply.take_parts(&lengths) {
            Some(parts) => Ok((parts, reply.stale, reply.applied_index)),
            None => {
                Err(Failure::unknown_outcome("the shard's response does not match the parts of the batch"))
            }
        });
        let (replies, stale, applied_index) = match divided {
            Ok(divided) => divided,
            Err(failure) => {
                let result = |part: &PlannedPart| {
                    (!self.may_succeed_alone(part, &failure)).then(|| Err(failure.clone()))
                };
                return request.parts.iter().map(result).collect();
            }
        };
        let result =
            |(part, v1::BatchPartReply { results, error, omitted }): (&PlannedPart, v1::BatchPartReply)| {
                match error.map(Failure::from_wire) {
                    // Alone, the part is routed again, and retried while its shard elects a leader.
                    Some(failure) if failure.is_transient() => None,
                    Some(failure) => Some(Err(failure)),
                    None if !omitted.is_empty() && self.is_read(part) => None,
                    None => {
                        let reply = v1::BatchReply { results, stale, applied_index, ..Default::default() };
                        Some(Ok(PartReply { reply, omitted }))
                    }
                }
            };
        request.parts.iter().zip(replies).map(result).collect()
    }

    /// Whether the failure of a whole bundle may be the fault of another part.
    fn may_succeed_alone(&self, part: &PlannedPart, failure: &Failure) -> bool {
        matches!(failure.code, ErrorCode::InvalidArgument | ErrorCode::Corruption)
            || (matches!(failure.code, ErrorCode::UnknownOutcome | ErrorCode::Internal) && self.is_read(part))
    }

    fn is_read(&self, part: &PlannedPart) -> bool {
        self.operations(part).all(is_get)
    }

    fn operations<'p>(&'p self, part: &'p PlannedPart) -> impl Iterator<Item = &'p v1::Operation> {
        let operations = &self.batch.operations;
        part.positions.iter().map(move |position| &operations[*position])
    }
}

/// Whether the batch has only reads that any replica may serve if no leader is found.
fn may_fall_back(batch: &v1::Batch, by_default: bool) -> bool {
    let may = match v1::Consistency::try_from(batch.consistency) {
        Ok(v1::Consistency::Available) => true,
        Ok(v1::Consistency::Linearizable | v1::Consistency::PerKey) => by_default,
        Ok(v1::Consistency::Any) | Err(_) => false,
    };
    may && batch.operations.iter().all(is_get)
}
