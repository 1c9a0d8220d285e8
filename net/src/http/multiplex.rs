//! Bounds the cost of the streams of one HTTP/2 connection.
//!
//! A connection may have thousands of streams, because long polls are idle and a client queues every call beyond the
//! stream limit. The first [`HttpOptions::requests_max`] streams are admitted without a reservation. Each further
//! stream is an [`ExtraStream`], which reserves memory from a pool that all connections of the core share. Unless it
//! is a long poll, it also needs a permit before it is executed. A connection has `requests_max` permits.
//!
//! Many connections would multiply the streams without a reservation, so [`FirstStreams`] also bounds those per core.
//!
//! A burst may wait for permits for any time. Its [`Backlog`] lets the service push back, so that further gRPC calls
//! wait in the client.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use ::http::Request;
use futures_channel::oneshot;
use krita_runtime::Instant;

use super::body::IncomingBody;
use super::monitor::{Monitor, Started};
use super::{Backlog, HttpOptions};
use crate::memory::{Lane, MemoryBudget, NO_OWNER, Reservation};

/// The flow-control windows, which limit the unread bytes of one request body and of all bodies of a connection. h2
/// closes a connection that has more than one small unread DATA frame per [`FRAME_WINDOW_BYTES`] of its window. So the
/// window must be large enough for all calls that are received before their tasks run.
pub(super) const STREAM_WINDOW_BYTES: u32 = 256 * 1024;
pub(super) const CONNECTION_WINDOW_BYTES: u32 = 2 * 1024 * 1024;
const FRAME_WINDOW_BYTES: u64 = 512;

/// The part of a connection's window that the bodies of held requests may occupy. The admitted requests need the rest.
const HELD_BYTES_MAX: usize = CONNECTION_WINDOW_BYTES as usize / 2;

/// How long h2 remembers a stream that it has reset.
const RESET_RETENTION: Duration = Duration::from_secs(5);

/// Within that time, a core may reset one stream for this many bytes of its pools' limit. Each takes a tenth of that.
const POOL_BYTES_PER_RESET: usize = 4 << 10;

/// The bytes charged for a stream's task and state, in addition to its headers and body.
const STREAM_BYTES: usize = 8 << 10;

/// The bytes charged for each header field, in addition to its name and value.
const FIELD_BYTES: usize = 128;

/// How many bytes of small, unsent responses one connection may have before they count toward the core's budget.
const RESPONSE_ALLOWANCE_BYTES: usize = 16 << 20;

/// A connection whose requests wait this long for a permit has more than it executes.
const BACKLOG_WAIT: Duration = Duration::from_millis(100);

/// A core admits one stream without a reservation for this many bytes of its pools' limit, and at least the minimum.
const FIRST_STREAM_BYTES: usize = 2 * STREAM_BYTES;
const FIRST_STREAMS_MIN: usize = 1_024;

/// Counts the first [`HttpOptions::requests_max`] requests of all connections of a core.
pub(super) struct FirstStreams {
    memory: MemoryBudget,
    open: Cell<usize>,
}

impl FirstStreams {
    pub(super) fn new(memory: MemoryBudget) -> Self {
        Self { memory, open: Cell::new(0) }
    }

    pub(super) fn begin(&self) {
        self.open.update(|open| open + 1);
    }

    pub(super) fn end(&self) {
        self.open.update(|open| open - 1);
    }

    /// Whether further streams need a reservation.
    pub(super) fn is_full(&self) -> bool {
        let open = self.open.get();
        open >= FIRST_STREAMS_MIN && open >= self.memory.statistics().pool_limit_bytes / FIRST_STREAM_BYTES
    }
}

/// Bounds the streams that the connections of a core have reset recently.
///
/// h2 remembers twice [`HttpOptions::streams_max`] of them per connection, and hyper cannot configure that.
pub(super) struct SharedResets {
    memory: MemoryBudget,
    /// The start of the current period of [`RESET_RETENTION`], and the resets since then.
    period: Cell<(Instant, usize)>,
}

impl SharedResets {
    pub(super) fn new(memory: MemoryBudget) -> Self {
        Self { memory, period: Cell::default() }
    }

    /// Counts a reset. Returns false if it exceeds the limit, so that its connection must close.
    pub(super) fn admit(&self, now: Instant) -> bool {
        let current = Some(self.period.get()).filter(|(began, _)| now.since(*began) < RESET_RETENTION);
        let (began, resets) = current.unwrap_or((now, 0));
        self.period.set((began, resets + 1));
        resets < self.memory.statistics().pool_limit_bytes / POOL_BYTES_PER_RESET
    }
}

/// The shared state of one connection's streams.
pub(super) struct Multiplex {
    memory: MemoryBudget,
    /// The same ledger, with this connection as the owner.
    own_memory: MemoryBudget,
    /// The number of unused permits. It is 0 whenever a stream in `queue` is waiting.
    free_permits: Cell<u32>,
    /// The streams that wait for a permit: at most `queue_max` entries, including those of cancelled streams.
    queue: RefCell<VecDeque<(Instant, oneshot::Sender<Permit>)>>,
    queue_max: usize,
}

/// A stream beyond the first [`HttpOptions::requests_max`] of its connection, or beyond [`FirstStreams`].
pub(super) struct ExtraStream {
    multiplex: Rc<Multiplex>,
    memory: RefCell<Reservation>,
    head_bytes: usize,
    needs_permit: Cell<bool>,
    permit: Cell<Option<Permit>>,
    started: Cell<Started>,
}

/// Lets one extra stream execute, until it is dropped.
struct Permit(Rc<Multiplex>);

impl Multiplex {
    pub(super) fn new(options: &HttpOptions, memory: MemoryBudget, connection: u64) -> Self {
        Self {
            own_memory: memory.for_owner(NO_OWNER + 1 + connection),
            memory,
            free_permits: Cell::new(options.requests_max),
            queue: RefCell::default(),
            queue_max: 2 * options.streams_max as usize,
        }
    }

    /// Admits an extra stream, or returns `None` if the core has no memory for it.
    pub(super) fn admit(
        self: &Rc<Self>,
        request: &Request<IncomingBody>,
        started: Started,
    ) -> Option<ExtraStream> {
        let fields =
            request.headers().iter().map(|(name, value)| FIELD_BYTES + name.as_str().len() + value.len());
        let target = request.uri().path_and_query().map_or(0, |target| target.as_str().len());
        let authority = request.uri().authority().map_or(0, |authority| authority.as_str().len());
        let head_bytes = STREAM_BYTES + target + authority + fields.sum::<usize>();
        Some(ExtraStream {
            memory: RefCell::new(self.memory.try_reserve(Lane::Streams, head_bytes)?),
            multiplex: self.clone(),
            head_bytes,
            needs_permit: Cell::new(!started.is_idle),
            permit: Cell::new(None),
            started: Cell::new(started),
        })
    }

    /// Reserves memory for a small response, or for one chunk of a streamed one.
    pub(super) fn reserve_response(&self, bytes: usize) -> Option<Reservation> {
        let is_allowed =
            self.own_memory.owned_bytes(Lane::StreamResponses) + bytes <= RESPONSE_ALLOWANCE_BYTES;
        let pooled = is_allowed.then(|| self.own_memory.try_reserve(Lane::StreamResponses, bytes)).flatten();
        pooled.or_else(|| self.memory.try_reserve(Lane::SmallResponses, bytes))
    }

    /// Reserves what the unread body of a held request can take of the window and of memory. `None`: the request must
    /// not be held. A body of unknown length is often streamed in tiny frames, of which h2 tolerates few.
    pub(super) fn reserve_held(&self, body: &IncomingBody) -> Option<Reservation> {
        if body.is_end() {
            return Some(self.own_memory.empty(Lane::Streams));
        }
        let bytes = body.announced_length()?.clamp(FRAME_WINDOW_BYTES, STREAM_WINDOW_BYTES.into());
        let fits = self.own_memory.owned_bytes(Lane::Streams) + bytes as usize <= HELD_BYTES_MAX;
        fits.then(|| self.own_memory.pool(Lane::Streams).try_take(bytes)).flatten()
    }

    /// Waits for a permit, in the order of arrival.
    async fn permit(self: &Rc<Self>, now: Instant) -> Permit {
        if let Some(free) = self.free_permits.get().checked_sub(1) {
            self.free_permits.set(free);
            return Permit(self.clone());
        }
        let permit = self.enqueue(now).await.expect("only a permit ends the wait of a stream");
        // Yield once, because hyper checks for a reset only while the request is pending. Otherwise, if a client
        // cancelled all queued requests, each would still receive the permit and start.
        let mut has_yielded = false;
        poll_fn(|context| {
            if std::mem::replace(&mut has_yielded, true) {
                return Poll::Ready(());
            }
            context.waker().wake_by_ref();
            Poll::Pending
        })
        .await;
        permit
    }

    pub(super) fn backlog(&self, now: impl FnOnce() -> Instant) -> Backlog {
        let is_long =
            self.queue.borrow().front().is_some_and(|(arrived, _)| *arrived + BACKLOG_WAIT <= now());
        if is_long { Backlog::Long } else { Backlog::Short }
    }

    fn enqueue(&self, now: Instant) -> oneshot::Receiver<Permit> {
        let (sender, receiver) = oneshot::channel();
        let mut queue = self.queue.borrow_mut();
        if queue.len() >= self.queue_max {
            queue.retain(|(_, sender)| !sender.is_canceled());
        }
        queue.push_back((now, sender));
        receiver
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let multiplex = &self.0;
        let next = std::iter::from_fn(|| multiplex.queue.borrow_mut().pop_front())
            .find(|(_, sender)| !sender.is_canceled());
        match next {
            Some((_, sender)) => drop(sender.send(Self(multiplex.clone()))),
            None => multiplex.free_permits.update(|free| free + 1),
        }
    }
}

impl ExtraStream {
    /// Grows the stream's reservation to cover a body of size `bytes`. Returns false if the core lacks the memory.
    pub(super) fn reserve_body(&self, bytes: usize) -> bool {
        self.memory.borrow_mut().try_resize(self.head_bytes + bytes)
    }

    /// Reserves memory for a large body from the streams' pool, so that a burst of queued uploads does not exhaust the
    /// core's main budget. The body must be small enough that the main budget could hold one such body per permit. That
    /// way the main budget still bounds the requests being executed.
    pub(super) fn reserve_upload(
        &self,
        bytes: usize,
        owner: u64,
        options: &HttpOptions,
    ) -> Option<Reservation> {
        let memory = &self.multiplex.memory;
        let is_moderate = bytes <= memory.statistics().limit_bytes / options.requests_max as usize;
        is_moderate.then(|| memory.for_owner(owner).try_reserve(Lane::StreamUploads, bytes)).flatten()
    }

    /// Waits until the request may be executed. Its body must have been read: an unread one would occupy the
    /// connection's window, which the other requests need.
    pub(super) async fn start(&self, monitor: &Monitor) {
        if !self.needs_permit.take() {
            return;
        }
        self.started.update(|started| Started { is_idle: true, ..started });
        self.permit.set(Some(self.multiplex.permit(monitor.clock.now()).await));
        monitor.capacity().await;
        self.started.set(Started { at: monitor.clock.now(), is_idle: false });
    }

    /// Releases the permit, so that the next request can start.
    pub(super) fn finish(&self) {
        self.permit.set(None);
    }

    /// Returns when the request arrived. For a request that was queued, returns when its execution began instead.
    pub(super) fn started(&self) -> Started {
        self.started.get()
    }
}
