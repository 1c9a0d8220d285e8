//! Settles a released client's write. The client names the slice that it has computed, and not always a position.
//!
//! If that slice has recorded a failed condition, the record may be the [marker](super::writes) of a translated write.
//! The parts of such a write can be anywhere, so every slice is then asked for the last part and for the first.

use futures_util::stream::{self, StreamExt as _};
use krita_node_api::access::Caller;
use krita_node_base::failure::Failure;
use krita_proto::error::ErrorCode;
use krita_proto::sharding::{ShardRing, SliceNumber};
use krita_proto::v1;
use krita_runtime::Runtime;

use super::sessions::PartSession;
use crate::batching::PARTS_AT_ONCE;
use crate::deadline::Deadline;
use crate::executor::Scope;
use crate::gateway::Gateway;

/// How long a settle request may register a session, in milliseconds of log time.
const REGISTRATION_MS: u64 = 20_000;

/// The search for one write.
struct Search<'a, R: Runtime> {
    gateway: &'a Gateway<R>,
    request: &'a v1::Settle,
    ring: &'a ShardRing,
    deadline: Deadline,
}

/// Returns whether a write was applied; if not, it never will be.
pub(super) async fn settle<R: Runtime>(
    gateway: &Gateway<R>,
    caller: &Caller,
    request: v1::Settle,
) -> Result<v1::SettleReply, Failure> {
    let (ring, id) = (gateway.ring()?, request.request_id.unwrap_or_default());
    let search = Search {
        gateway,
        request: &request,
        ring: &ring,
        deadline: gateway.deadline(request.timeout_ms, None),
    };
    let at_home = match gateway.execute_part(caller, &request, None, Scope::Part).await {
        Err(failure) if failure.code == ErrorCode::RangeMoved => {
            search.settle_in(caller, &[SliceNumber(request.shard)], id).await?
        }
        result => result?,
    };
    if !at_home.condition_failed {
        return Ok(at_home);
    }
    // The first request has authorized the client.
    let slices: Vec<SliceNumber> = SliceNumber::all(ring.slice_count()).collect();
    let last = search.settle_in(&Caller::Node, &slices, PartSession::Last.request_id(id)).await?;
    if !last.applied
        && search.settle_in(&Caller::Node, &slices, PartSession::First.request_id(id)).await?.applied
    {
        return Err(Failure::unknown_outcome(
            "the batch's keys are on several shards, and only some of its writes were applied",
        ));
    }
    Ok(last)
}

impl<R: Runtime> Search<'_, R> {
    /// Settles a request id on every shard of these slices.
    async fn settle_in(
        &self,
        caller: &Caller,
        slices: &[SliceNumber],
        id: v1::RequestId,
    ) -> Result<v1::SettleReply, Failure> {
        let so_far = self.ask_all(caller, slices, id).await?;
        if so_far.applied || so_far.condition_failed {
            return Ok(so_far);
        }
        // No shard has applied the write, but a delayed copy may have a restored registration limit. Register the
        // session, so that every shard records the refusal.
        let register_until_ms = self.gateway.management().log_time_ms() + REGISTRATION_MS;
        self.ask_all(caller, slices, v1::RequestId { register_until_ms, ..id }).await
    }

    /// Returns the reply of a shard that has recorded the write. If there is none, every shard must have responded.
    async fn ask_all(
        &self,
        caller: &Caller,
        slices: &[SliceNumber],
        id: v1::RequestId,
    ) -> Result<v1::SettleReply, Failure> {
        let parts = slices.iter().flat_map(|slice| self.ring.parts(slice.range(self.ring.slice_count())));
        let requests = parts.map(|(_, part)| async move {
            let settle = v1::Settle {
                shard: SliceNumber::at(part.first(), self.ring.slice_count()).0,
                position: Some(part.first()),
                request_id: Some(id),
                ..self.request.clone()
            };
            let left = self.deadline.left(self.gateway.runtime())?;
            self.gateway.execute_part(caller, &settle, Some(left), Scope::Part).await
        });
        let mut replies = stream::iter(requests).buffer_unordered(PARTS_AT_ONCE);
        let mut outcome = Ok(v1::SettleReply::default());
        while let Some(reply) = replies.next().await {
            match reply {
                Ok(reply) if reply.applied || reply.condition_failed => {
                    return Ok(v1::SettleReply { served_by: None, ..reply });
                }
                Ok(_) => {}
                // A shard whose request failed may still know the outcome, so prefer its error to an unknown outcome.
                Err(failure) if outcome.is_ok() || failure.code != ErrorCode::UnknownOutcome => {
                    outcome = Err(Failure { hint: None, ..failure });
                }
                Err(_) => {}
            }
        }
        // A shard that was split meanwhile may have passed the record on to one that was not asked.
        if outcome.is_ok() && *self.gateway.ring()? != *self.ring {
            return Err(Failure::unavailable("a hash range has moved to another shard; retry"));
        }
        outcome
    }
}
