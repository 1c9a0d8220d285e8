//! The requests and responses in flight on one native connection, and their memory. Owned by the connection's core.
//!
//! Three limits apply. The connection has its own bounds on open requests and unsent responses. Everything beyond a
//! small allowance is also reserved in the core's [`MemoryBudget`]. When either is exhausted, the node stops reading
//! from a client until some of its requests have completed; a client with one small request at a time never waits.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;

use bytes::Bytes;
use krita_net::memory::UNMETERED_BYTES;
use krita_net::{FrameSender, Lane, MemoryBudget, Reservation, SendError};
use krita_node_failure::Failure;
use krita_node_limits::budget::{Budget, Share};
use krita_node_request::LocalNode;
use krita_node_request::responder::ReplySink;
use krita_proto::frame::{Flags, FrameKind};
use krita_runtime::{Notify, Runtime, TaskClass};
use prost::Message as _;

/// The maximum number of open requests on one connection.
const REQUESTS_MAX: u32 = 4096;

/// The limit on one connection's responses that wait for space in its outgoing queue.
const WAITING_BYTES_MAX: usize = 64 << 20;

/// The maximum number of bytes that this core has read from disk for one connection but not yet queued.
const UNQUEUED_BYTES_MAX: u64 = 16 << 20;

/// The maximum total size of one client's open requests. Requests smaller than [`REQUEST_BYTES`] are not counted.
const HELD_BYTES_MAX: usize = 64 << 20;

/// The bytes charged to each open request, for its bookkeeping and a small body. Only larger bodies are tracked
/// individually, so small requests need no extra allocation.
pub const REQUEST_BYTES: usize = 2 << 10;

/// The state of one connection.
pub struct InFlight {
    sender: FrameSender,
    /// Has the version that every response reports.
    node: Rc<LocalNode>,
    memory: MemoryBudget,
    /// The number of requests whose response has not been queued yet.
    open: Cell<u32>,
    responded: Notify,
    /// Responses that did not fit into the outgoing queue. A task moves them into the queue as it drains.
    waiting: RefCell<VecDeque<Response>>,
    waiting_bytes: Cell<usize>,
    is_moving: Cell<bool>,
    /// The total size of the large open requests, which is limited by [`HELD_BYTES_MAX`].
    held_bytes: Cell<usize>,
    /// The part of `held_bytes` that belongs to requests without their own reservation in the core's budget.
    unreserved_bytes: Cell<usize>,
    /// The memory reserved for pipelined requests beyond the connection's allowance.
    window: RefCell<Reservation>,
    /// The budget for bytes that were read from disk but not yet queued; see [`UNQUEUED_BYTES_MAX`].
    unqueued: Rc<Budget>,
    /// The memory reserved for responses that are still being produced, by correlation id.
    prepared: RefCell<BTreeMap<u64, Prepared>>,
    /// The latest correlation ids that the other node has canceled; at most [`REQUESTS_MAX`]. A node never reuses an
    /// id, so that of a finished request is harmless.
    canceled: RefCell<BTreeSet<u64>>,
}

#[derive(Default)]
struct Prepared {
    _share: Option<Share>,
    reservation: Option<Reservation>,
}

struct Response {
    correlation: u64,
    kind: FrameKind,
    body: Bytes,
    prepared: Option<Prepared>,
}

impl InFlight {
    pub fn new(sender: FrameSender, memory: MemoryBudget, node: Rc<LocalNode>) -> Rc<Self> {
        Rc::new(Self {
            sender,
            node,
            window: RefCell::new(memory.empty(Lane::SmallRequests)),
            memory,
            open: Cell::new(0),
            responded: Notify::new(),
            waiting: RefCell::default(),
            waiting_bytes: Cell::new(0),
            is_moving: Cell::new(false),
            held_bytes: Cell::new(0),
            unreserved_bytes: Cell::new(0),
            unqueued: Budget::new(UNQUEUED_BYTES_MAX),
            prepared: RefCell::default(),
            canceled: RefCell::default(),
        })
    }

    /// Counts a request until its response is queued.
    pub fn begin(&self) {
        self.open.set(self.open.get() + 1);
    }

    /// Stops counting a request.
    #[inline]
    pub(super) fn end(&self) {
        self.open.set(self.open.get().saturating_sub(1));
        self.shrink_window();
        self.responded.notify();
    }

    /// Whether responses can still be sent.
    pub fn is_open(&self) -> bool {
        self.sender.is_open()
    }

    /// Records that the other node no longer waits for a request.
    pub fn cancel(&self, correlation: u64) {
        let mut canceled = self.canceled.borrow_mut();
        canceled.insert(correlation);
        if canceled.len() > REQUESTS_MAX as usize {
            canceled.pop_first();
        }
    }

    pub(super) fn is_canceled(&self, correlation: u64) -> bool {
        self.canceled.borrow().contains(&correlation)
    }

    /// Whether so many requests are open that delaying a response could soon stop the node from reading others.
    pub fn is_crowded(&self) -> bool {
        self.open.get() >= REQUESTS_MAX / 4
    }

    /// Whether the connection has reached one of the per-connection limits.
    pub fn is_full(&self) -> bool {
        self.open.get() >= REQUESTS_MAX
            || self.held_bytes.get() >= HELD_BYTES_MAX
            || !self.waiting.borrow().is_empty()
    }

    /// Waits until the next request of a client may be read, or the connection is closed.
    pub async fn ready_for_request(&self) {
        while (self.is_full() || !self.grow_window()) && self.sender.is_open() {
            self.responded.notified().await;
        }
        if self.sender.queued_bytes() > self.sender.allowance_bytes() {
            match self.memory.has_capacity(Lane::SmallResponses, UNMETERED_BYTES) {
                true => self.sender.writable().await,
                false => self.sender.drained_below(self.sender.allowance_bytes()).await,
            }
        }
    }

    /// The memory that the open requests need beyond the connection's allowance.
    fn window_bytes(&self) -> usize {
        (self.open.get() as usize * REQUEST_BYTES + self.unreserved_bytes.get())
            .saturating_sub(self.sender.allowance_bytes())
    }

    /// Reserves memory for the open requests, and returns whether that succeeded. It can fail only while requests are
    /// open, so a later response will free memory.
    fn grow_window(&self) -> bool {
        let (needed, mut window) = (self.window_bytes(), self.window.borrow_mut());
        needed <= window.bytes() || window.try_resize(needed.next_multiple_of(self.sender.allowance_bytes()))
    }

    fn shrink_window(&self) {
        let mut window = self.window.borrow_mut();
        if window.bytes() > 0 {
            window.shrink_to(self.window_bytes().next_multiple_of(self.sender.allowance_bytes()));
        }
    }

    /// Bytes of responses that the client has not read yet.
    pub(super) fn unsent_bytes(&self) -> usize {
        self.sender.queued_bytes() + self.waiting_bytes.get()
    }

    /// Queues a response, or returns it if the outgoing queue is full.
    fn queue(&self, response: Response) -> Option<Response> {
        let (kind, latest) = (response.kind, self.node.input().versions.latest());
        match self.sender.send_with_version(kind, Flags::NONE, response.correlation, latest, &response.body) {
            Ok(()) => match response.prepared.and_then(|prepared| prepared.reservation) {
                Some(mut reservation) => {
                    reservation.shrink_to(response.body.len());
                    self.sender.hold(reservation);
                }
                None if self.sender.queued_bytes() > self.sender.allowance_bytes() => {
                    let bytes = response.body.len();
                    self.sender.hold(self.memory.charge(Lane::of_response(bytes), bytes));
                }
                None => {}
            },
            Err(SendError::Closed(_)) => {}
            Err(SendError::Full) => return Some(response),
            Err(SendError::Frame(error)) => {
                tracing::error!(%error, "closing a connection: a response exceeds the maximum frame size");
                self.sender.close("a response exceeds the maximum frame size");
            }
        }
        self.end();
        None
    }

    /// Moves waiting responses into the outgoing queue as it drains. Returns soon after the connection closes.
    async fn move_waiting(self: Rc<Self>) {
        loop {
            self.sender.writable().await;
            let Some(response) = self.waiting.borrow_mut().pop_front() else { break };
            let bytes = response.body.len();
            match self.queue(response) {
                None => self.waiting_bytes.set(self.waiting_bytes.get() - bytes),
                Some(response) => self.waiting.borrow_mut().push_front(response),
            }
        }
        self.is_moving.set(false);
        self.responded.notify();
    }
}

/// Sends responses to the connection's outgoing queue. A burst of responses can exceed the queue's capacity even if the
/// client reads promptly, so the excess waits in a separate list.
pub struct ConnectionSink {
    pub runtime: Runtime,
    pub in_flight: Rc<InFlight>,
    /// True if the other end is a node. Its connection also carries Raft messages, so it is never closed for being
    /// slow.
    pub is_node: bool,
}

impl ReplySink for ConnectionSink {
    fn reply(&self, correlation: u64, kind: FrameKind, body: Bytes) {
        let in_flight = &self.in_flight;
        let prepared = in_flight.prepared.borrow_mut().remove(&correlation);
        let Some(mut response) = in_flight.queue(Response { correlation, kind, body, prepared }) else {
            return;
        };
        if in_flight.waiting_bytes.get() + response.body.len() > WAITING_BYTES_MAX {
            if !self.is_node {
                // Close the connection, because silently dropping the response would leave the client waiting.
                in_flight.sender.close("the client does not read its responses");
                // The closed queue discards the response, but queuing it still marks the request as completed.
                in_flight.queue(response);
                return;
            }
            if let Some(failure) = replacement_error(kind) {
                let body = failure.to_wire().encode_to_vec().into();
                response = Response { correlation, kind: FrameKind::Error, body, prepared: None };
            }
        }
        in_flight.waiting_bytes.set(in_flight.waiting_bytes.get() + response.body.len());
        in_flight.waiting.borrow_mut().push_back(response);
        if !in_flight.is_moving.replace(true) {
            self.runtime.spawn(TaskClass::Foreground, "answers", in_flight.clone().move_waiting());
        }
    }

    fn is_open(&self) -> bool {
        self.in_flight.sender.is_open()
    }

    fn is_canceled(&self, ticket: u64) -> bool {
        self.in_flight.is_canceled(ticket)
    }

    fn budgets(&self) -> Option<(&Rc<Budget>, &MemoryBudget)> {
        Some((&self.in_flight.unqueued, &self.in_flight.memory))
    }

    fn hold(&self, ticket: u64, share: Share, reservation: Option<Reservation>) {
        self.in_flight.prepared.borrow_mut().insert(ticket, Prepared { _share: Some(share), reservation });
    }

    fn admit(&self, ticket: u64, bytes: usize) -> bool {
        let in_flight = &self.in_flight;
        let is_unmetered = in_flight.unsent_bytes() + bytes <= in_flight.sender.allowance_bytes();
        let mut prepared = in_flight.prepared.borrow_mut();
        if is_unmetered && !prepared.contains_key(&ticket) {
            return true;
        }
        let reservation = &mut prepared.entry(ticket).or_default().reservation;
        match reservation {
            Some(reservation) if bytes <= reservation.bytes() => reservation.shrink_to(bytes),
            _ if is_unmetered => {}
            _ => {
                // Reserve memory now: either the earlier reservation was too small, or there is none because another
                // core or node produced the response.
                let larger = in_flight.memory.try_reserve(Lane::of_response(bytes), bytes);
                *reservation = larger;
                return reservation.is_some();
            }
        }
        true
    }
}

/// Holds the memory of a request with a body of at least [`REQUEST_BYTES`] until its response is sent.
pub struct LargeSink {
    inner: Rc<dyn ReplySink>,
    in_flight: Rc<InFlight>,
    /// The amounts that the request adds to the connection's `held_bytes` and `unreserved_bytes`.
    held_bytes: usize,
    unreserved_bytes: usize,
    reservation: Cell<Option<Reservation>>,
}

impl LargeSink {
    /// Wraps the sink of a large request. `held_bytes` counts towards the connection's limit. `reservation` is the
    /// memory that was reserved for the request's frame, if any.
    pub fn new(
        inner: Rc<dyn ReplySink>,
        in_flight: &Rc<InFlight>,
        held_bytes: usize,
        reservation: Option<Reservation>,
    ) -> Rc<Self> {
        let unreserved_bytes = if reservation.is_some() { 0 } else { held_bytes };
        in_flight.held_bytes.set(in_flight.held_bytes.get() + held_bytes);
        in_flight.unreserved_bytes.set(in_flight.unreserved_bytes.get() + unreserved_bytes);
        let (in_flight, reservation) = (in_flight.clone(), Cell::new(reservation));
        Rc::new(Self { inner, in_flight, held_bytes, unreserved_bytes, reservation })
    }
}

impl ReplySink for LargeSink {
    fn reply(&self, correlation: u64, kind: FrameKind, body: Bytes) {
        let in_flight = &self.in_flight;
        in_flight.held_bytes.set(in_flight.held_bytes.get() - self.held_bytes);
        in_flight.unreserved_bytes.set(in_flight.unreserved_bytes.get() - self.unreserved_bytes);
        self.reservation.take();
        self.inner.reply(correlation, kind, body);
    }

    fn inner(&self) -> Option<&dyn ReplySink> {
        Some(&*self.inner)
    }
}

/// Sends the response to a long poll. While the poll waits, it does not count as an open request of the connection.
pub struct LongPollSink {
    pub inner: Rc<dyn ReplySink>,
    pub in_flight: Rc<InFlight>,
}

impl ReplySink for LongPollSink {
    fn reply(&self, correlation: u64, kind: FrameKind, body: Bytes) {
        self.in_flight.begin();
        self.inner.reply(correlation, kind, body);
    }

    fn is_open(&self) -> bool {
        self.inner.is_open()
    }

    fn admit(&self, ticket: u64, bytes: usize) -> bool {
        self.inner.admit(ticket, bytes)
    }
}

/// Returns the error to send to another node instead of a potentially large response, when too many responses are
/// already waiting. Returns `None` for the other kinds: they are small, and that node's open requests are bounded.
fn replacement_error(kind: FrameKind) -> Option<Failure> {
    let reason = "cannot send the response: the forwarding node has too many unread responses";
    match kind {
        FrameKind::GetReply
        | FrameKind::ScanReply
        | FrameKind::FetchValueReply
        | FrameKind::QueryNodeReply => Some(Failure::shed(reason)),
        // The request may have applied writes.
        FrameKind::BatchReply | FrameKind::BundleReply => Some(Failure::unknown_outcome(reason)),
        _ => None,
    }
}
