//! Settles a write that may have been divided. The client names one of its keys.
//!
//! If that key's slice has the write's marker, the parts can be anywhere. Every slice is then asked for the last part,
//! and for the first.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream::{self, StreamExt as _};
use krita_node_failure::Failure;
use krita_node_request::access::Caller;
use krita_proto::error::ErrorCode;
use krita_proto::sharding::{ShardRing, SliceNumber};
use krita_proto::v1;

use super::sessions::PartSession;
use crate::batches::operations::PARTS_AT_ONCE;
use crate::chain::Scope;
use crate::deadline::Deadline;
use crate::gateway::Gateway;

/// How long a settle request may register a session, in milliseconds of log time.
const REGISTRATION_MS: u64 = 20_000;

/// The search for one write.
struct Search<'a> {
    gateway: &'a Gateway,
    request: &'a v1::Settle,
    ring: Arc<ShardRing>,
    deadline: Deadline,
}

/// Returns the outcome of a write, given the reply of the shard that has its session. The request for that reply must
/// have authorized the client.
pub(crate) async fn follow_marker(
    gateway: &Gateway,
    request: &v1::Settle,
    at_anchor: v1::SettleReply,
) -> Result<v1::SettleReply, Failure> {
    if !at_anchor.divided {
        return Ok(at_anchor);
    }
    let search = Search {
        gateway,
        request,
        ring: gateway.ring()?,
        deadline: gateway.deadline(request.timeout_ms, None),
    };
    let (id, marker_slice) = (request.request_id.unwrap_or_default(), search.ring.slice_of(&request.key));
    let find = async |part: PartSession| search.settle(part.request_id(id, marker_slice)).await;
    let last = find(PartSession::Last).await?;
    if !last.applied && find(PartSession::First).await?.applied {
        return Err(Failure::unknown_outcome(
            "the batch's keys are on several shards, and only some of its writes were applied",
        ));
    }
    Ok(last)
}

impl Search<'_> {
    /// Settles a request id in every slice.
    async fn settle(&self, id: v1::RequestId) -> Result<v1::SettleReply, Failure> {
        let so_far = self.ask_all(id).await?;
        if so_far.applied || so_far.divided {
            return Ok(so_far);
        }
        // No shard has applied the write, but a delayed copy may have a restored registration limit. Register the
        // session, so that every shard records the refusal.
        let register_until_ms = self.gateway.management().log_time_ms() + REGISTRATION_MS;
        self.ask_all(v1::RequestId { register_until_ms, ..id }).await
    }

    /// Returns the reply of a shard that has recorded the write. If there is none, every shard must have responded.
    async fn ask_all(&self, id: v1::RequestId) -> Result<v1::SettleReply, Failure> {
        let slices = SliceNumber::all(self.ring.slice_count());
        let parts = slices.flat_map(|slice| self.ring.parts(slice.range(self.ring.slice_count())));
        let requests = parts.map(|(_, part)| async move {
            let settle = v1::Settle {
                shard: SliceNumber::at(part.first(), self.ring.slice_count()).0,
                position: Some(part.first()),
                request_id: Some(id),
                key: Bytes::new(),
                ..self.request.clone()
            };
            let left = self.deadline.left(self.gateway.runtime())?;
            self.gateway.execute_part(&Caller::Node, &settle, Some(left), Scope::Part).await
        });
        let outcome = find_record(requests, Ok(v1::SettleReply::default())).await?;
        // A shard that was split meanwhile may have passed the record on to one that was not asked.
        if !outcome.applied && !outcome.divided && *self.gateway.ring()? != *self.ring {
            return Err(Failure::unavailable("a hash range has moved to another shard; retry"));
        }
        Ok(outcome)
    }
}

/// Runs settle requests until one finds that the write was applied or divided. Otherwise it returns a shard's error, or
/// else the outcome so far.
pub(crate) async fn find_record(
    requests: impl Iterator<Item: Future<Output = Result<v1::SettleReply, Failure>>>,
    mut outcome: Result<v1::SettleReply, Failure>,
) -> Result<v1::SettleReply, Failure> {
    let mut replies = stream::iter(requests).buffer_unordered(PARTS_AT_ONCE);
    while let Some(reply) = replies.next().await {
        match reply {
            Ok(reply) if reply.applied || reply.divided => return Ok(reply),
            // A shard whose request failed may still know the outcome, so prefer its error to an unknown outcome.
            Err(failure) if outcome.is_ok() || failure.code != ErrorCode::UnknownOutcome => {
                outcome = Err(Failure { hint: None, ..failure });
            }
            Ok(_) | Err(_) => {}
        }
    }
    outcome
}
