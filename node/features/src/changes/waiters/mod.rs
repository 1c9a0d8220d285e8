//! `Wait` and `Acquire`: the long polls on one key. Each core has both of their halves.
//!
//! ```text
//! client ─▶ front end ─▶ Relay ── rounds ──▶ (router) ──▶ Parking ─▶ the shard's leader replica
//! ```
//!
//! The [`Relay`] runs on the core that has the client's connection, because only that core knows whether the client is
//! still there and still authorized. It serves a poll as a series of *rounds*, which are routed like any request and
//! use the client's message types. [`Parking`] executes them on the core of the shard's leader:
//!
//! | Round | Message | What the leader does |
//! |---|---|---|
//! | wait | `Wait` | Responds with only the key's version, once that differs or `wait_ms` has passed |
//! | queue | `Acquire`, `wait_ms > 0` | Responds once the key is free and the ticket is first, or after `wait_ms` |
//! | grant | `Acquire`, `wait_ms = 0` | Proposes the lease if the key is free and no earlier ticket waits |
//!
//! Only a grant changes data, and it never waits. So a lease is proposed only for a client that the relay has just
//! found present, and every round that waits can be abandoned or repeated. A round lasts a few seconds at most and
//! begins with a linearizable read, so a leader that is deposed or cut off cannot keep waiters parked.
//!
//! The first waiter gets its turn as soon as the holder's release arrives, and `releases` holds that release back until
//! the grant follows, so both commit together.
//!
//! The queue is not replicated, and safety does not depend on it: a grant is a put-if-absent. Tickets come from the log
//! clock, so they keep their order under a new leader.

use std::cell::RefCell;
use std::rc::{Rc, Weak};

use bytes::Bytes;
use futures_channel::oneshot;
use krita_node_failure::Failure;
use krita_node_limits::quota::QuotaSlot;
use krita_node_request::header::Request;
use krita_node_request::metrics::CoreMetrics;
use krita_node_request::responder::{ReplySink, Responder};
use krita_node_request::validated::{ShardRequest, Write};
use krita_node_shard::replica::subscriptions::Subscription;
use krita_proto::frame::{FrameKind, FrameMessage};
use krita_proto::sharding::ShardNumber;
use krita_runtime::{Instant, Notify, Runtime};

use crate::transaction::{body_of, decode_reply};

mod parking;
mod queue;
mod relay;
mod releases;
#[cfg(test)]
mod tests;

use krita_proto::placement::KeyPlacement;
use parking::Parking;
use relay::Relay;

/// The relay and the parking of one core.
pub struct Waiters<H> {
    pub relay: Rc<Relay<H>>,
    pub parking: Rc<Parking<H>>,
}

impl<H: Host> Waiters<H> {
    pub fn new(host: H) -> Self {
        Self { relay: Rc::new(Relay::new(host.clone())), parking: Rc::new(Parking::new(host)) }
    }
}

/// What the waiters need from the rest of their core.
pub trait Host: Clone + 'static {
    fn runtime(&self) -> &Runtime;

    fn metrics(&self) -> &CoreMetrics;

    /// How many long polls the memory limit allows this core.
    fn long_polls_max(&self) -> usize;

    /// How many rounds the memory limit allows this core to pass to other cores, and how many to other nodes.
    fn relayed_rounds_max(&self) -> usize;

    /// The log clock, in milliseconds.
    fn clock_ms(&self) -> u64;

    /// Validates a round, and routes it by the core's current map.
    fn validate(&self, round: &Request) -> Result<ShardRequest, Failure>;

    /// Whether another core of this node receives the requests for the shard.
    fn is_on_other_core(&self, shard: ShardNumber) -> bool;

    /// Routes a request to its shard's leader.
    fn dispatch(&self, request: ShardRequest, responder: Responder);

    /// Subscribes to a key of this core's replica. Returns `None` if the core has no replica of the shard.
    fn subscribe(&self, shard: ShardNumber, key: &Bytes, wake: &Notify) -> Option<Subscription>;

    /// Waits until no other copy of the write is in flight on this core, and returns whether one has left an outcome.
    async fn await_outcome(
        &self,
        shard: ShardNumber,
        write: &Write,
        deadline: Instant,
    ) -> Result<bool, Failure>;

    /// How the shard derives positions from keys.
    fn placement(&self, shard: ShardNumber) -> KeyPlacement;
}

/// A request that a waiter has dispatched. Dropping it abandons the request.
struct Exchange {
    receiver: oneshot::Receiver<(FrameKind, Bytes)>,
    abandonment: Notify,
}

struct ExchangeSink {
    sender: RefCell<Option<oneshot::Sender<(FrameKind, Bytes)>>>,
    abandonment: Notify,
    /// The responder of the request that caused this exchange.
    cause: Weak<Responder>,
    /// The quota slot, which is held until the response arrives, even if the request is abandoned.
    _slot: Option<QuotaSlot>,
}

impl Exchange {
    fn begin(
        host: &impl Host,
        request: ShardRequest,
        cause: &Rc<Responder>,
        slot: Option<QuotaSlot>,
    ) -> Self {
        let ((sender, receiver), abandonment) = (oneshot::channel(), Notify::new());
        let sink = ExchangeSink {
            sender: RefCell::new(Some(sender)),
            abandonment: abandonment.clone(),
            cause: Rc::downgrade(cause),
            _slot: slot,
        };
        let responder = Responder::new(Rc::new(sink), 0, request.changes_data());
        host.dispatch(request, responder);
        Self { receiver, abandonment }
    }

    async fn response<M: FrameMessage>(mut self) -> Result<M, Failure> {
        let response = (&mut self.receiver).await.expect("a responder responds even when it is dropped");
        decode_reply(body_of(response)?)
    }
}

impl Drop for Exchange {
    fn drop(&mut self) {
        self.receiver.close();
        self.abandonment.notify();
    }
}

impl ReplySink for ExchangeSink {
    fn reply(&self, _ticket: u64, kind: FrameKind, body: Bytes) {
        if let Some(sender) = self.sender.take() {
            // An error means that the request was abandoned.
            let _ = sender.send((kind, body));
        }
    }

    fn is_open(&self) -> bool {
        self.sender.borrow().as_ref().is_some_and(|sender| !sender.is_canceled())
            && self.cause.upgrade().is_some_and(|cause| cause.is_wanted())
    }

    fn abandonment(&self) -> Option<&Notify> {
        Some(&self.abandonment)
    }
}

/// Sends a response through a responder that was shared with exchanges.
fn respond<M: FrameMessage>(responder: Rc<Responder>, result: Result<M, Failure>) {
    Rc::into_inner(responder).expect("exchanges hold only weak references").result(result);
}

fn abandoned() -> Failure {
    Failure::unavailable("the client is no longer waiting for the response")
}
