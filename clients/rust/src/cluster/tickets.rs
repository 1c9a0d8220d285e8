//! The request ids of a call. A write takes its id only when it is about to be sent, and returns it when a node sheds
//! it, so calls that wait in the throttle never hold back a session's window.

use std::time::Duration;

use tokio::time::Instant;

use super::Cluster;
use crate::error::Result;
use crate::protocol::batch::Bundle;
use crate::protocol::call::{Call, CallKind};
use crate::protocol::message::Request;
use crate::protocol::routing::{Operations, Route};
use crate::protocol::session::{SessionScope, Ticket};
use crate::random::unpredictable;

/// The interval at which a waiting write checks for a free slot in its session's window.
const WINDOW_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The most sessions per scope for ordinary writes. Their windows exceed what the throttle lets through, so they fill
/// only if many writes are backing off, as in an outage. Urgent writes may open one more.
const SESSIONS_MAX: u8 = 8;

/// Ends a write's ticket on drop, including when the caller cancels the call.
pub(super) struct OpenTicket<'a> {
    cluster: &'a Cluster,
    pub(super) ticket: Ticket,
}

impl Drop for OpenTicket<'_> {
    fn drop(&mut self) {
        self.cluster.state().sessions.end(&self.ticket);
        self.cluster.write_ended.notify_waiters();
    }
}

/// The tickets that a request needs. Each is `None` until [`Cluster::take_tickets`] has allocated it.
pub(super) enum Tickets<'a, 'b> {
    Read,
    Write(Option<OpenTicket<'a>>),
    /// One for each group that has writes.
    Bundle(&'b Bundle, &'b mut [Option<OpenTicket<'a>>]),
}

impl<'a> Tickets<'a, '_> {
    pub(super) fn new(kind: CallKind, ticket: Option<OpenTicket<'a>>) -> Self {
        match kind {
            CallKind::Read => Self::Read,
            CallKind::Write { .. } => Self::Write(ticket),
        }
    }

    /// The ticket of a single write.
    pub(super) fn single(&self) -> Option<&OpenTicket<'a>> {
        match self {
            Self::Write(ticket) => ticket.as_ref(),
            Self::Read | Self::Bundle(..) => None,
        }
    }

    /// Makes the next attempt use new ids. Every attempt under the old ones must have been rejected.
    pub(super) fn release(&mut self) {
        match self {
            Self::Read => {}
            Self::Write(ticket) => *ticket = None,
            Self::Bundle(_, tickets) => tickets.fill_with(|| None),
        }
    }
}

impl Cluster {
    /// Allocates the missing tickets, and sets the request's ids. Returns `false` if the windows of a scope are full.
    pub(super) fn take_tickets<'a>(
        &'a self,
        tickets: &mut Tickets<'a, '_>,
        call: &Call,
        slice: u32,
        request: &mut Request,
    ) -> Result<bool> {
        let id_of = |ticket: &mut Option<OpenTicket<'a>>, slice, route: Route<'_>| -> Result<_> {
            if ticket.is_none() {
                *ticket = self.begin_write(call, slice, &route)?;
            }
            Ok(ticket.as_ref().map(|open| self.state().sessions.request_id(&open.ticket)))
        };
        match tickets {
            Tickets::Read => {}
            Tickets::Write(ticket) => match id_of(ticket, slice, request.route())? {
                Some(id) => request.set_request_id(id),
                None => return Ok(false),
            },
            Tickets::Bundle(bundle, tickets) => {
                let Request::Batch(batch) = request else { unreachable!("a bundle is sent as a batch") };
                let groups = bundle.groups().iter().zip(tickets.iter_mut().zip(&mut batch.parts));
                for (group, (ticket, part)) in groups.filter(|(group, _)| group.has_writes) {
                    let route = Route::Batch {
                        slice: group.shard,
                        range: None,
                        operations: Operations(&group.operations),
                    };
                    part.request_id = id_of(ticket, group.shard, route)?;
                    if part.request_id.is_none() {
                        return Ok(false);
                    }
                }
            }
        }
        Ok(true)
    }

    /// Like [`Cluster::take_tickets`], but waits while the windows are full.
    pub(super) async fn await_tickets<'a>(
        &'a self,
        tickets: &mut Tickets<'a, '_>,
        call: &mut Call,
        slice: u32,
        request: &mut Request,
    ) -> Result<()> {
        let send_by = self.instant(call.send_by());
        while Instant::now() < send_by {
            let mut ended = std::pin::pin!(self.write_ended.notified());
            // Register before checking the window, so that no notification is missed in between.
            ended.as_mut().enable();
            if self.take_tickets(tickets, call, slice, request)? {
                return Ok(());
            }
            // Check periodically, because a session that is blocked by slow writes is replaced after a while.
            let _elapsed =
                tokio::time::timeout_at(send_by.min(Instant::now() + WINDOW_POLL_INTERVAL), ended).await;
        }
        Err(call.expire(self.now()))
    }

    fn begin_write(&self, call: &Call, slice: u32, route: &Route<'_>) -> Result<Option<OpenTicket<'_>>> {
        let random = unpredictable()?;
        let now = self.now();
        let mut state = self.state();
        let scope = state.topology.as_ref().map(|topology| route.session(topology.ring(), slice));
        let scope = scope.unwrap_or(SessionScope::of_slice(slice));
        let ticket = match call.wait_ms(now) {
            0 => state.sessions.begin_in_any(scope, SESSIONS_MAX + u8::from(call.is_urgent()), now, random),
            wait_ms => state.sessions.begin_write(scope, wait_ms, now, random),
        };
        Ok(ticket.map(|ticket| OpenTicket { cluster: self, ticket }))
    }
}
