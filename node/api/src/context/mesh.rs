//! Sends and receives one core's messages to and from the other cores of its node, and tracks the requests that await a
//! reply.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use krita_node_base::failure::Failure;
use krita_runtime::{CoreId, Mesh, MeshFull, Network, Runtime, TaskClass};

use crate::context::Lifecycle;
use crate::context::messages::CoreMessage;
use crate::responder::Responder;

/// The maximum number of requests for which one core awaits a reply from other cores. Up to 32,768 of them are `Wait`
/// and `Acquire` long polls.
const TICKETS_MAX: usize = 48 * 1024;

/// The interval between attempts to send a message to a full queue.
const RETRY_INTERVAL: Duration = Duration::from_millis(1);

type Message<R> = CoreMessage<<R as Network>::Handoff>;

/// Sends and receives [`CoreMessage`]s. A request carries a ticket, which its reply repeats.
pub struct CoreMesh<R: Runtime> {
    runtime: R,
    endpoint: R::Mesh<Message<R>>,
    lifecycle: Rc<Lifecycle>,
    last_ticket: Cell<u64>,
    /// The responders of the requests that await a reply, by ticket; at most [`TICKETS_MAX`].
    tickets: RefCell<BTreeMap<u64, Responder>>,
}

impl<R: Runtime> CoreMesh<R> {
    pub fn new(runtime: R, endpoint: R::Mesh<Message<R>>, lifecycle: Rc<Lifecycle>) -> Self {
        Self { runtime, endpoint, lifecycle, last_ticket: Cell::new(0), tickets: RefCell::default() }
    }

    /// How many cores the node has.
    pub fn cores(&self) -> u16 {
        self.endpoint.cores()
    }

    /// Queues a message, or returns it if the queue is full.
    pub fn try_send(&self, to: CoreId, message: Message<R>) -> Result<(), MeshFull<Message<R>>> {
        self.endpoint.send(to, message)
    }

    /// Queues a message that must not be lost. If the queue is full, a task retries until this core ends, so a later
    /// message may overtake this one.
    pub fn send(self: &Rc<Self>, to: CoreId, message: Message<R>) {
        if let Err(MeshFull(mut message)) = self.try_send(to, message) {
            let mesh = self.clone();
            self.runtime.spawn(TaskClass::Foreground, "mesh-retry", async move {
                while let Err(MeshFull(returned)) = mesh.try_send(to, message) {
                    message = returned;
                    mesh.runtime.sleep(RETRY_INTERVAL).await;
                    if mesh.lifecycle.is_ending() {
                        return;
                    }
                }
            });
        }
    }

    /// Sends a message to every other core, as [`Self::send`] does.
    pub fn broadcast(self: &Rc<Self>, message: impl Fn() -> Message<R>) {
        for core in (0..self.cores()).map(CoreId).filter(|core| *core != self.runtime.core()) {
            self.send(core, message());
        }
    }

    /// The next message for this core. Only one task may receive.
    pub fn receive(&self) -> impl Future<Output = Message<R>> {
        self.endpoint.receive()
    }

    /// Stores the responder of a request to another core and returns its ticket. If too many requests are waiting,
    /// fails the request as overloaded and returns `None`.
    pub fn issue_ticket(&self, responder: Responder) -> Option<u64> {
        let mut tickets = self.tickets.borrow_mut();
        if tickets.len() >= TICKETS_MAX {
            responder.fail(&Failure::overloaded("too many requests are waiting for other cores"));
            return None;
        }
        let ticket = self.last_ticket.get() + 1;
        self.last_ticket.set(ticket);
        tickets.insert(ticket, responder);
        Some(ticket)
    }

    /// Removes and returns the responder of a ticket.
    pub fn redeem_ticket(&self, ticket: u64) -> Option<Responder> {
        self.tickets.borrow_mut().remove(&ticket)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::context::testing;

    #[test]
    fn a_message_for_a_full_queue_is_delivered_later() {
        testing::run(async |context| {
            let mut queued = 0;
            while context.mesh.try_send(CoreId(1), CoreMessage::Finish).is_ok() {
                queued += 1;
            }
            let state = "last".to_owned();
            context
                .mesh
                .broadcast(|| CoreMessage::FormingStatus { state: state.clone(), problems: Vec::new() });
            for _ in 0..queued {
                assert!(matches!(context.other_core.receive().await, CoreMessage::Finish));
            }
            assert!(matches!(context.other_core.receive().await, CoreMessage::FormingStatus { .. }));
        });
    }

    #[test]
    fn request_to_another_core_is_rejected_if_too_many_await_replies() {
        testing::run(async |context| {
            let responses = Rc::new(testing::Responses::default());
            let issue = || context.mesh.issue_ticket(responses.responder());
            let tickets: Vec<u64> = (0..TICKETS_MAX).map(|_| issue().expect("below the limit")).collect();
            assert_eq!(issue(), None);
            let error = responses.take::<krita_proto::v1::Error>().expect("a rejection");
            assert_eq!(error.code, krita_proto::error::ErrorCode::Overloaded as u32);
            assert!(context.mesh.redeem_ticket(tickets[0]).is_some());
            assert!(context.mesh.redeem_ticket(tickets[0]).is_none());
            assert!(issue().is_some());
        });
    }
}
