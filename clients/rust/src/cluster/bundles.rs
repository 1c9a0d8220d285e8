//! Sends a [`Bundle`] as one call, and lets each of its groups continue as a call of its own.
//!
//! A group keeps its request id and the retry state of the bundle. So its attempts in the bundle and alone are attempts
//! of one write: it is applied at most once, and an unknown outcome can be resolved.

use bytes::Bytes;
use krita_proto::v1;

use super::Cluster;
use super::tickets::{OpenTicket, Tickets};
use crate::error::Result;
use crate::protocol::batch::{Bundle, PartResult};
use crate::protocol::call::{Attempt, Call};
use crate::protocol::message::{Request, Response};
use crate::throttle::Load;
use crate::unresolved::Clocks;

/// The call of one group, after the attempts that sent its bundle.
pub(crate) struct PartCall<'a> {
    call: Call,
    ticket: Option<OpenTicket<'a>>,
    sent_at: Clocks,
    cluster_id: Option<Bytes>,
    /// `None` if the bundle has failed as a whole.
    result: Option<PartResult>,
}

impl Cluster {
    /// Sends a bundle of several groups, with retries, and returns the call of each group for [`Cluster::finish_part`].
    pub(crate) async fn run_bundle(
        &self,
        mut call: Call,
        bundle: &Bundle,
        consistency: i32,
    ) -> Vec<PartCall<'_>> {
        let sent_at = self.clocks();
        self.reconnect_after_suspend(sent_at);
        let cluster_id = self.id();
        let mut tickets: Vec<_> = bundle.groups().iter().map(|_| None).collect();
        let mut request = Request::Batch(bundle.to_request(std::iter::repeat(None), consistency));
        let ended = self
            .run_attempts(
                &mut call,
                bundle.slice(),
                &mut request,
                &mut Tickets::Bundle(bundle, &mut tickets),
                None,
            )
            .await;
        let results = match ended {
            Ok(Response::Batch(reply)) => bundle.results(reply),
            // A response of another kind matches no part.
            Ok(_) => bundle.results(v1::BatchReply::default()),
            // The error may be the fault of one group, so each is tried alone, unless the call is exhausted.
            Err(_) => Vec::new(),
        };
        let mut results = results.into_iter();
        let parts = bundle.groups().iter().zip(tickets).map(|(group, ticket)| PartCall {
            call: call.for_part(group.kind()),
            ticket,
            sent_at,
            cluster_id: cluster_id.clone(),
            result: results.next(),
        });
        parts.collect()
    }

    /// Returns the response for one group of a bundle, like [`Cluster::run`]. Unless the bundle has produced a final
    /// outcome, this sends the request that `alone` returns.
    pub(crate) async fn finish_part<'a>(
        &'a self,
        part: PartCall<'a>,
        mut slice: u32,
        alone: impl FnOnce() -> Request,
    ) -> Result<Response> {
        let PartCall { mut call, ticket, sent_at, cluster_id, result } = part;
        let refusal = match result {
            Some(Ok(reply)) => {
                if let Some(open) = &ticket {
                    self.state().sessions.succeeded(&open.ticket);
                }
                return Ok(Response::Batch(reply));
            }
            // A connection follows a rotated token only when a whole request is rejected.
            Some(Err(error)) if error.code == crate::ErrorCode::Unauthenticated => None,
            Some(Err(error)) => Some(error),
            None => None,
        };
        let mut request = alone();
        let mut tickets = Tickets::new(call.kind(), ticket);
        let ended = Box::pin(async {
            if let Some(error) = refusal {
                self.record_refusal(&error);
                let attempt = Attempt::Refused(error);
                self.prepare_retry(&mut call, attempt, Load::Unknown, &mut slice, &mut request, &mut tickets)
                    .await?;
            }
            if call.is_exhausted() || self.id() != cluster_id {
                return Err(call.abort(self.now()));
            }
            self.run_attempts(&mut call, slice, &mut request, &mut tickets, None).await
        })
        .await;
        ended.map_err(|error| {
            self.record_unresolved(error, slice, &request, tickets.single(), sent_at, &cluster_id)
        })
    }
}
