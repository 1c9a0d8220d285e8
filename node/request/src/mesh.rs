//! Sends and receives one core's messages to and from the other cores of its node, and tracks the requests that await a
//! reply.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use krita_node_failure::Failure;
use krita_runtime::{CoreId, Mesh, MeshFull, Notify, Runtime, TaskClass};

use crate::Lifecycle;
use crate::core_messages::CoreMessage;
use crate::responder::Responder;

/// The maximum number of requests for which one core awaits a reply from other cores. Up to 32,768 of them are `Wait`
/// and `Acquire` long polls.
const TICKETS_MAX: usize = 48 * 1024;

/// The interval between attempts to send a message to a full queue.
const RETRY_INTERVAL: Duration = Duration::from_millis(1);

/// The most messages in a batch. A full one leaves at once, so that the other core can start to work.
const BATCH_MESSAGES_MAX: usize = 64;

/// Sends and receives [`CoreMessage`]s. A request carries a ticket, which its reply repeats.
pub struct CoreMesh {
    runtime: Runtime,
    endpoint: Mesh<CoreMessage>,
    lifecycle: Rc<Lifecycle>,
    last_ticket: Cell<u64>,
    /// The responders of the requests that await a reply, by ticket; at most [`TICKETS_MAX`].
    tickets: RefCell<BTreeMap<u64, Responder>>,
    /// The messages that leave at the end of this round, by destination. No list is empty.
    outgoing: RefCell<BTreeMap<CoreId, Vec<CoreMessage>>>,
    round: Notify,
    /// The last list of abandoned tickets from each core, including this one. Tickets are never reused, so an outdated
    /// list is harmless.
    abandoned: RefCell<BTreeMap<CoreId, Arc<[u64]>>>,
}

impl CoreMesh {
    pub fn new(runtime: Runtime, endpoint: Mesh<CoreMessage>, lifecycle: Rc<Lifecycle>) -> Self {
        Self {
            runtime,
            endpoint,
            lifecycle,
            last_ticket: Cell::new(0),
            tickets: RefCell::default(),
            outgoing: RefCell::default(),
            round: Notify::new(),
            abandoned: RefCell::default(),
        }
    }

    /// How many cores the node has.
    pub fn cores(&self) -> u16 {
        self.endpoint.cores()
    }

    /// Queues a message, or returns it if the queue is full.
    pub fn try_send(&self, to: CoreId, message: CoreMessage) -> Result<(), MeshFull<CoreMessage>> {
        self.endpoint.send(to, message)
    }

    /// Queues a message that must not be lost. If the queue is full, a task retries until this core ends, so a later
    /// message may overtake this one.
    pub fn send(self: &Rc<Self>, to: CoreId, message: CoreMessage) {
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

    /// Sends a request or a reply at the end of this round, in one message with the others for that core. If its queue
    /// is full, a request fails as overloaded, and a reply is retried as in [`Self::send`].
    pub fn send_in_round(self: &Rc<Self>, to: CoreId, message: CoreMessage) {
        let mut outgoing = self.outgoing.borrow_mut();
        let batch = outgoing.entry(to).or_default();
        batch.push(message);
        // A core that shuts down may not have another round.
        let is_due =
            batch.len() >= BATCH_MESSAGES_MAX || self.lifecycle.is_stopping() || self.lifecycle.is_ending();
        drop(outgoing);
        match is_due {
            true => self.flush(),
            false => self.round.notify(),
        }
    }

    /// Sends the messages of [`Self::send_in_round`] whenever the tasks that were ready before it have run.
    pub async fn send_rounds(self: Rc<Self>) {
        loop {
            self.round.notified().await;
            self.flush();
        }
    }

    fn flush(self: &Rc<Self>) {
        for (to, mut batch) in self.outgoing.take() {
            let message = if batch.len() == 1 { batch.swap_remove(0) } else { CoreMessage::Batch(batch) };
            if let Err(MeshFull(message)) = self.try_send(to, message) {
                self.on_full_queue(to, message);
            }
        }
    }

    #[cold]
    fn on_full_queue(self: &Rc<Self>, to: CoreId, message: CoreMessage) {
        match message {
            CoreMessage::Batch(batch) => {
                batch.into_iter().for_each(|message| self.on_full_queue(to, message))
            }
            CoreMessage::Request(request) => {
                // The other core has not seen the request, so nothing was applied.
                if let Some(responder) = self.redeem_ticket(request.ticket) {
                    responder.fail(&Failure::shed(format!("{to} is overloaded")));
                }
            }
            reply => self.send(to, reply),
        }
    }

    /// Sends a message to every other core, as [`Self::send`] does.
    pub fn broadcast(self: &Rc<Self>, message: impl Fn() -> CoreMessage) {
        for core in (0..self.cores()).map(CoreId).filter(|core| *core != self.runtime.core()) {
            self.send(core, message());
        }
    }

    /// The next message for this core. Only one task may receive.
    pub fn receive(&self) -> impl Future<Output = CoreMessage> {
        self.endpoint.receive()
    }

    /// Stores the responder of a request to another core and returns its ticket. If too many requests are waiting,
    /// fails the request as overloaded and returns `None`.
    pub fn issue_ticket(&self, responder: Responder) -> Option<u64> {
        let mut tickets = self.tickets.borrow_mut();
        if tickets.len() >= TICKETS_MAX {
            responder.fail(&Failure::shed("too many requests are waiting for other cores"));
            return None;
        }
        let ticket = self.last_ticket.get() + 1;
        self.last_ticket.set(ticket);
        tickets.insert(ticket, responder);
        Some(ticket)
    }

    /// Tells the other cores which of this core's requests have lost their callers, if there are new ones.
    pub fn report_abandoned(self: &Rc<Self>) {
        let from = self.runtime.core();
        let tickets: Vec<u64> = self
            .tickets
            .borrow()
            .iter()
            .filter(|(_, it)| !it.is_wanted())
            .map(|(ticket, _)| *ticket)
            .collect();
        if tickets.iter().any(|ticket| !self.is_abandoned(from, *ticket)) {
            let tickets = Arc::<[u64]>::from(tickets);
            self.broadcast(|| CoreMessage::Abandoned { from, tickets: tickets.clone() });
            self.set_abandoned(from, tickets);
        }
    }

    /// Stores the list of a [`CoreMessage::Abandoned`].
    pub fn set_abandoned(&self, from: CoreId, tickets: Arc<[u64]>) {
        self.abandoned.borrow_mut().insert(from, tickets);
    }

    /// Whether a core has reported that the caller of its request has gone.
    pub fn is_abandoned(&self, from: CoreId, ticket: u64) -> bool {
        self.abandoned.borrow().get(&from).is_some_and(|tickets| tickets.binary_search(&ticket).is_ok())
    }

    /// Removes and returns the responder of a ticket.
    pub fn redeem_ticket(&self, ticket: u64) -> Option<Responder> {
        self.tickets.borrow_mut().remove(&ticket)
    }
}

#[cfg(test)]
mod tests {
    use krita_proto::frame::FrameKind;
    use krita_proto::v1;

    use super::*;
    use crate::access::testing::shard_request;
    use crate::core_messages::RequestFromCore;
    use crate::testing;

    fn reply(ticket: u64) -> CoreMessage {
        CoreMessage::Reply { ticket, kind: FrameKind::GetReply, body: bytes::Bytes::new() }
    }

    #[test]
    fn messages_of_one_round_share_bounded_batches() {
        testing::run(async |context| {
            context.runtime.spawn(TaskClass::Foreground, "rounds", context.mesh.clone().send_rounds());
            (0..100).for_each(|ticket| context.mesh.send_in_round(CoreId(1), reply(ticket)));
            for expected in [BATCH_MESSAGES_MAX, 100 - BATCH_MESSAGES_MAX] {
                let received = context.other_core.receive().await;
                assert!(matches!(received, CoreMessage::Batch(batch) if batch.len() == expected));
            }
        });
    }

    #[test]
    fn batch_for_a_full_queue_fails_its_requests_and_keeps_its_replies() {
        testing::run(async |context| {
            context.runtime.spawn(TaskClass::Foreground, "rounds", context.mesh.clone().send_rounds());
            while context.mesh.try_send(CoreId(1), CoreMessage::Finish).is_ok() {}
            let responses = Rc::new(testing::Responses::default());
            let ticket = context.mesh.issue_ticket(responses.responder()).unwrap();
            let request = shard_request(&v1::Get { key: "a".into(), ..Default::default() });
            let request = RequestFromCore { from: CoreId(0), ticket, request };
            context.mesh.send_in_round(CoreId(1), CoreMessage::Request(Box::new(request)));
            context.mesh.send_in_round(CoreId(1), reply(7));
            context.runtime.sleep(Duration::from_millis(100)).await;
            let error = responses.take::<v1::Error>().expect("a rejection");
            assert_eq!(error.code, krita_proto::error::ErrorCode::Overloaded as u32);
            let mut received = CoreMessage::Finish;
            while matches!(received, CoreMessage::Finish) {
                received = context.other_core.receive().await;
            }
            assert!(matches!(received, CoreMessage::Reply { ticket: 7, .. }));
        });
    }

    #[test]
    fn abandoned_requests_are_reported_once() {
        testing::run(async |context| {
            let (mesh, callers) = (&context.mesh, [(); 2].map(|()| Rc::<testing::LeavingCaller>::default()));
            let issued = callers.clone().map(|it| mesh.issue_ticket(Responder::new(it, 0, false)).unwrap());
            mesh.report_abandoned();
            callers[1].has_left.set(true);
            (0..2).for_each(|_| mesh.report_abandoned());
            mesh.send(CoreId(1), CoreMessage::Finish);
            let report = context.other_core.receive().await;
            assert!(matches!(report, CoreMessage::Abandoned { tickets, .. } if *tickets == [issued[1]]));
            assert!(matches!(context.other_core.receive().await, CoreMessage::Finish));
        });
    }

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
            let error = responses.take::<v1::Error>().expect("a rejection");
            assert_eq!(error.code, krita_proto::error::ErrorCode::Overloaded as u32);
            assert!(context.mesh.redeem_ticket(tickets[0]).is_some());
            assert!(context.mesh.redeem_ticket(tickets[0]).is_none());
            assert!(issue().is_some());
        });
    }
}
