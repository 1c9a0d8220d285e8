//! Passes attempts through the [throttle](crate::throttle), and classifies requests and their outcomes for it.

use krita_proto::error::ErrorCode;
use krita_proto::v1;

use super::Cluster;
use super::tickets::Tickets;
use crate::error::{Error, Result};
use crate::protocol::call::{Attempt, Call};
use crate::protocol::message::{Request, Response};
use crate::protocol::topology::Target;
use crate::throttle::{Candidate, Class, LaneKey, Load, Permit};

impl Cluster {
    /// Waits until an attempt may be sent, and sets its request ids. A long poll needs no permit, because it uses
    /// another connection.
    pub(super) async fn admit<'a>(
        &'a self,
        call: &mut Call,
        slice: u32,
        avoid: Option<u32>,
        request: &mut Request,
        tickets: &mut Tickets<'a, '_>,
    ) -> Result<(Target, Option<Permit<'a>>)> {
        let mut permit = None;
        // The leader may change during a wait, so the target is chosen again after each.
        loop {
            let now = self.now();
            let Some((shard, target)) = self.target(call, slice, avoid, request, now) else {
                return Err(call.abort(now));
            };
            if permit.is_none() && call.wait_ms(now) == 0 {
                let permit = permit.insert(self.enter(call, shard, request, &target));
                if !permit.is_granted() {
                    if permit.wait(self.instant(call.send_by())).await {
                        continue;
                    }
                    return Err(call.expire(self.now()));
                }
            }
            if self.take_tickets(tickets, call, slice, request)? {
                return Ok((target, permit));
            }
            permit = None;
            Box::pin(self.await_tickets(tickets, call, slice, request)).await?;
        }
    }

    /// Asks for a slot for the next attempt of a call.
    fn enter(&self, call: &Call, shard: u32, request: &Request, target: &Target) -> Permit<'_> {
        let class = match request {
            _ if call.is_urgent() => Class::Urgent,
            _ if request.takes_any() => Class::Stale,
            Request::Batch(batch) if batch.lock.is_some() => Class::Locking,
            _ => Class::Ordinary,
        };
        let lane = LaneKey { destination: shard, kind: request.kind(), class };
        let began = self.instant(call.began());
        self.throttle.enter(&Candidate { lane, target, began, is_deferred: call.is_deferred() })
    }
}

/// Whether a request resolves a write, or continues work that holds a lease, a job or locks.
///
/// An optimistic commit holds nothing. If it were urgent, nothing would limit the retries of most transactions.
pub(super) fn is_urgent(request: &Request) -> bool {
    use v1::operation::Operation::{Ack, Extend, Nack, Renew};
    let updates_lease = |operations: &[v1::Operation]| {
        operations.iter().any(|it| matches!(it.operation, Some(Renew(_) | Ack(_) | Nack(_) | Extend(_))))
    };
    match request {
        Request::Settle(_) => true,
        Request::Transact(commit) => commit.lock_owner.is_some() || updates_lease(&commit.operations),
        Request::Batch(batch) => match &batch.lock {
            Some(lock) => lock.release || lock.owner.is_some_and(|owner| owner.began_ms != 0),
            None => updates_lease(&batch.operations),
        },
        _ => false,
    }
}

/// Returns what the outcome of an attempt shows about its node's load.
pub(super) fn load_of(outcome: Result<&Response, &Attempt>, permit: &Permit<'_>) -> Load {
    let after_timeout = || if permit.was_overtaken() { Load::Overloaded } else { Load::Unknown };
    match outcome {
        Ok(_) => Load::Served,
        Err(Attempt::Refused(error)) if error.is_shed() => Load::Overloaded,
        Err(Attempt::Refused(error)) => match error.code {
            ErrorCode::DeadlineExceeded if !error.message.contended => after_timeout(),
            _ if matches!(error.to_error(), Error::Unavailable(_) | Error::UnknownOutcome(_)) => {
                Load::Unknown
            }
            _ => Load::Served,
        },
        Err(Attempt::TimedOut | Attempt::NotSent(_)) => after_timeout(),
        Err(Attempt::Lost(_)) => Load::Unknown,
    }
}
