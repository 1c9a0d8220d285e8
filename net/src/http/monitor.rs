//! Enforces the limits of one HTTP connection, by tracking what each side is waiting for and since when.
//!
//! The stream's adapter, the requests and the bodies of a connection report here what happens. The connection's own
//! task polls the monitor, which is the only place that checks the time, and ends the connection if a limit is
//! exceeded.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use krita_runtime::{Instant, OwnedFuture, Runtime};

use super::multiplex::{ExtraStream, FirstStreams, SharedResets};
use super::pushback::StreamLimit;
use super::{HttpEnd, HttpOptions, HttpVersion};
use crate::waiting::Waiters;

/// The allowance for HTTP/2 frames that make no progress (pings, settings, window updates, resets, endless headers):
/// the bytes that one connection may send in a burst, and the refill per second. Any progress restores the full
/// allowance. The allowance exceeds the connection's window, so a body that is waiting to be read never exhausts it.
const CHATTER_BYTES: u64 = 4 << 20;
const CHATTER_BYTES_PER_SECOND: u64 = 64 << 10;

/// How many bytes a connection reads before it yields to other tasks. That is enough for thousands of small frames.
const TURN_BYTES: usize = 64 << 10;

/// A connection can open this many streams even if other connections have used up the core's memory.
const GUARANTEED_STREAMS: u32 = 4;

/// Cancelling a stream counts as a rapid reset only if the stream is younger than this.
const RAPID_RESET_AGE: Duration = Duration::from_millis(100);

/// How many rapid resets of running requests one connection may send per second, once it has used up
/// [`HttpOptions::resets_max`]. A request's work continues after its reset, so the concurrency limit does not bound
/// that work.
const RESETS_PER_SECOND: u64 = 100;

/// How many rapid resets one connection may send per second in total, including resets of idle streams, which leave no
/// work running. A burst may reset every open stream once.
const IDLE_RESETS_PER_SECOND: u64 = 10_000;

/// How many streams one connection may reset without counting toward [`SharedResets`]: in a burst, and per second.
const OWN_RESETS_BURST: u64 = 50;
const OWN_RESETS_PER_SECOND: u64 = 10;

pub(super) type Timer = OwnedFuture<()>;

/// A token bucket.
struct TokenBucket {
    left: Cell<u64>,
    burst: u64,
    per_second: u64,
    grown_at: Cell<Instant>,
}

impl TokenBucket {
    fn new(burst: u64, per_second: u64, now: Instant) -> Self {
        Self { left: Cell::new(burst), burst, per_second, grown_at: Cell::new(now) }
    }

    fn renew(&self) {
        self.left.set(self.burst);
    }

    fn refund(&self, amount: u64) {
        self.left.set((self.left.get() + amount).min(self.burst));
    }

    /// Takes `amount` tokens, or all that are left.
    fn take(&self, amount: u64, now: Instant) {
        let seconds = now.since(self.grown_at.get()).as_secs();
        if seconds > 0 {
            self.grown_at.set(now);
            let grown = self.left.get().saturating_add(seconds.saturating_mul(self.per_second));
            self.left.set(grown.min(self.burst));
        }
        self.left.set(self.left.get().saturating_sub(amount));
    }

    fn is_used_up(&self) -> bool {
        self.left.get() == 0
    }
}

/// The state of one connection; see the module.
pub(super) struct Monitor {
    pub(super) clock: Runtime,
    pub(super) options: Rc<HttpOptions>,
    pub(super) version: HttpVersion,
    /// The number of requests whose response has not been sent completely.
    active: Cell<u32>,
    /// The long polls among them.
    long_polls: Cell<u32>,
    /// Counts `min(active, requests_max)` for this connection.
    first_streams: Rc<FirstStreams>,
    /// Whether the connection has received any request.
    is_used: Cell<bool>,
    /// When the last request ended.
    idle_since: Cell<Instant>,
    /// When the first byte of the current HTTP/1.1 request arrived. It is set only while the request's headers are
    /// incomplete.
    head_began: Cell<Option<Instant>>,
    /// The number of the latest request's body.
    latest_body: Cell<u64>,
    /// Whether the service has not read that body to its end.
    has_unread_body: Cell<bool>,
    /// The bytes of responses that the peer has not read yet.
    waiting_bytes: Cell<usize>,
    /// When the peer last read response bytes, or when the backlog of unread bytes began.
    taken_at: Cell<Instant>,
    capacity: Waiters,
    chatter: TokenBucket,
    resets: TokenBucket,
    idle_resets: TokenBucket,
    /// The streams that the connection may reset before they count toward `shared_resets`.
    own_resets: TokenBucket,
    shared_resets: Rc<SharedResets>,
    exceeds_shared_resets: Cell<bool>,
    /// Whether the transport has sent everything that hyper has passed to it.
    pub(super) is_flushed: Cell<bool>,
    /// HTTP/2: when bytes last arrived.
    received_at: Cell<Instant>,
    /// The bytes that the connection may still read in this poll of its task.
    turn_bytes: Cell<usize>,
    has_requested_turn: Cell<bool>,
    pub(super) streams: StreamLimit,
    task: RefCell<Option<Waker>>,
    timer: RefCell<Option<(Instant, Timer)>>,
}

impl Monitor {
    pub(super) fn new(
        clock: Runtime,
        options: Rc<HttpOptions>,
        version: HttpVersion,
        first_streams: Rc<FirstStreams>,
        shared_resets: Rc<SharedResets>,
    ) -> Self {
        let now = clock.now();
        let (resets_max, streams_max) = (u64::from(options.resets_max), u64::from(options.streams_max));
        Self {
            streams: StreamLimit::new(options.streams_max, version),
            clock,
            options,
            version,
            active: Cell::new(0),
            long_polls: Cell::new(0),
            first_streams,
            is_used: Cell::new(false),
            idle_since: Cell::new(now),
            // The header timeout of the first request starts when the connection opens.
            head_began: Cell::new((version == HttpVersion::One).then_some(now)),
            latest_body: Cell::new(0),
            has_unread_body: Cell::new(false),
            waiting_bytes: Cell::new(0),
            taken_at: Cell::new(now),
            capacity: Waiters::default(),
            chatter: TokenBucket::new(CHATTER_BYTES, CHATTER_BYTES_PER_SECOND, now),
            resets: TokenBucket::new(resets_max, RESETS_PER_SECOND, now),
            idle_resets: TokenBucket::new(streams_max + resets_max, IDLE_RESETS_PER_SECOND, now),
            own_resets: TokenBucket::new(OWN_RESETS_BURST, OWN_RESETS_PER_SECOND, now),
            shared_resets,
            exceeds_shared_resets: Cell::new(false),
            is_flushed: Cell::new(true),
            received_at: Cell::new(now),
            turn_bytes: Cell::new(TURN_BYTES),
            has_requested_turn: Cell::new(false),
            task: RefCell::default(),
            timer: RefCell::default(),
        }
    }

    /// Resets the read allowance, at the start of each poll of the connection.
    pub(super) fn begin_turn(&self) {
        self.turn_bytes.set(TURN_BYTES);
        self.has_requested_turn.set(false);
    }

    /// The active requests, except long polls.
    pub(super) fn in_flight(&self) -> u32 {
        self.active.get() - self.long_polls.get()
    }

    pub(super) fn long_polls(&self) -> u32 {
        self.long_polls.get()
    }

    /// Schedules the connection's next poll. It does so only once per turn, because hyper retries the read for each
    /// stream that it accepts.
    pub(super) fn request_turn(&self, context: &Context<'_>) {
        if !self.has_requested_turn.replace(true) {
            context.waker().wake_by_ref();
        }
    }

    /// How many bytes the connection may read before it must yield to the core's other tasks.
    pub(super) fn turn_bytes(&self) -> usize {
        self.turn_bytes.get()
    }

    /// HTTP/1.1: whether the next bytes belong to the head of a request.
    pub(super) fn awaits_request(&self) -> bool {
        self.version == HttpVersion::One && self.active.get() == 0
    }

    /// HTTP/1.1: whether every response has been sent, and the next request has not begun. If a body is unread, only
    /// hyper knows where that request begins.
    pub(super) fn is_at_rest(&self) -> bool {
        self.awaits_request() && self.begins_request() && self.is_flushed.get() && !self.has_unread_body.get()
    }

    /// Records the body of a new request, and returns its number.
    pub(super) fn body_began(&self, body: &impl http_body::Body) -> u64 {
        self.has_unread_body.set(!body.is_end_stream());
        self.latest_body.update(|number| number + 1);
        self.latest_body.get()
    }

    /// Records that the service has read a body to its end. A body can outlive its request.
    pub(super) fn body_ended(&self, number: u64) {
        if number == self.latest_body.get() {
            self.has_unread_body.set(false);
        }
    }

    /// True if the connection is waiting for the first byte of the next request.
    pub(super) fn begins_request(&self) -> bool {
        self.head_began.get().is_none()
    }

    /// True until the connection's first request has been received.
    pub(super) fn is_first_request(&self) -> bool {
        !self.is_used.get()
    }

    /// Whether a stopping server may begin this connection's graceful shutdown. Over HTTP/1.1 the shutdown waits for
    /// the first request, which would otherwise get no response.
    pub(super) fn may_shut_down(&self) -> bool {
        self.version == HttpVersion::Two || self.is_used.get()
    }

    /// Records that bytes have arrived.
    pub(super) fn received(&self, bytes: usize) {
        self.turn_bytes.set(self.turn_bytes.get().saturating_sub(bytes));
        match self.version {
            HttpVersion::One if self.active.get() == 0 && self.head_began.get().is_none() => {
                self.head_began.set(Some(self.clock.now()));
            }
            HttpVersion::One => {}
            HttpVersion::Two => {
                self.received_at.set(self.clock.now());
                self.chatter.take(bytes as u64, self.received_at.get());
            }
        }
    }

    /// Returns the start time and kind of a request that has just been received.
    pub(super) fn start(&self, is_long_poll: bool) -> Started {
        Started { at: self.received_at.get(), is_idle: is_long_poll }
    }

    /// Whether the next request would be an [`ExtraStream`].
    pub(super) fn is_crowded(&self) -> bool {
        let active = self.active.get();
        active >= self.options.requests_max || (active >= GUARANTEED_STREAMS && self.first_streams.is_full())
    }

    /// Records that the client has cancelled a request before its response.
    pub(super) fn cancelled(&self, started: Started) {
        // Use the time at which the reset was read, so that a busy core's delay in handling it does not add to the
        // request's age.
        let now = self.received_at.get();
        if self.version == HttpVersion::Two && now.since(started.at) < RAPID_RESET_AGE {
            self.idle_resets.take(1, now);
            self.resets.take(u64::from(!started.is_idle), now);
            self.wake();
        }
    }

    /// Records that the connection has reset a stream.
    pub(super) fn sent_reset(&self) {
        let now = self.clock.now();
        self.own_resets.take(1, now);
        if self.own_resets.is_used_up() && !self.shared_resets.admit(now) {
            self.exceeds_shared_resets.set(true);
        }
    }

    /// Records progress on a body: the service has read part of a request, or the client has read part of a response
    /// that it may pause.
    pub(super) fn body_moved(&self) {
        self.chatter.renew();
    }

    /// Records that `bytes` more response bytes are waiting for the client to read them.
    pub(super) fn waits(&self, bytes: usize) {
        if self.waiting_bytes.get() == 0 {
            self.taken_at.set(self.clock.now());
        }
        self.waiting_bytes.set(self.waiting_bytes.get() + bytes);
    }

    /// Records that bytes of a response are no longer waiting, because they were read or dropped.
    pub(super) fn taken(&self, bytes: usize) {
        if bytes == 0 {
            return;
        }
        self.waiting_bytes.set(self.waiting_bytes.get() - bytes);
        // The next backlog sets the time again.
        if self.waiting_bytes.get() > 0 {
            self.taken_at.set(self.clock.now());
        }
        self.chatter.renew();
        self.capacity.wake_all();
    }

    /// Completes once the size of the unread responses is below the connection's limit.
    pub(super) async fn capacity(&self) {
        poll_fn(|context| {
            if self.waiting_bytes.get() < self.options.outgoing_bytes_max {
                return Poll::Ready(());
            }
            self.capacity.register(context);
            Poll::Pending
        })
        .await;
    }

    /// Wakes the connection's task, so that it checks the limits again.
    pub(super) fn wake(&self) {
        if let Some(task) = self.task.borrow_mut().take() {
            task.wake();
        }
    }

    /// Checks the connection's limits, and is ready with the reason once one is exceeded.
    pub(super) fn poll_broken(&self, context: &mut Context<'_>) -> Poll<HttpEnd> {
        self.task.borrow_mut().get_or_insert_with(|| context.waker().clone()).clone_from(context.waker());
        if self.chatter.is_used_up() {
            return Poll::Ready(HttpEnd::Chatter);
        }
        if self.resets.is_used_up() || self.idle_resets.is_used_up() {
            return Poll::Ready(HttpEnd::Resets);
        }
        if self.exceeds_shared_resets.get() {
            return Poll::Ready(HttpEnd::OwnResets);
        }
        loop {
            let (deadline, end) = self.due();
            if deadline <= self.clock.now() {
                match end {
                    Some(end) => return Poll::Ready(end),
                    None => self.taken_at.set(self.clock.now()),
                }
                continue;
            }
            let mut timer = self.timer.borrow_mut();
            // A timer that fires too early only causes another check, so a busy connection needs one timer for many
            // requests.
            if timer.as_ref().is_none_or(|(fires_at, _)| deadline < *fires_at) {
                *timer = Some((deadline, self.clock.sleep(deadline.since(self.clock.now()))));
            }
            let fired = timer.as_mut().is_some_and(|(_, timer)| timer.as_mut().poll(context).is_ready());
            if !fired {
                return Poll::Pending;
            }
            *timer = None;
        }
    }

    /// Returns the next deadline, and the error with which the connection ends at that time. If the error is `None`,
    /// the deadline only triggers another check of the limits.
    fn due(&self) -> (Instant, Option<HttpEnd>) {
        let options = &self.options;
        let stalled_at = self.taken_at.get() + options.stall_timeout;
        if self.waiting_bytes.get() > 0 {
            return (stalled_at, Some(HttpEnd::Stalled));
        }
        if self.active.get() > 0 {
            return (stalled_at, None);
        }
        if let Some(began) = self.head_began.get() {
            return (began + options.header_timeout, Some(HttpEnd::SlowHeaders));
        }
        let idle_timeout = match self.version {
            HttpVersion::One => options.idle_timeout_http1,
            HttpVersion::Two if self.is_used.get() => options.idle_timeout_http2,
            HttpVersion::Two => options.idle_timeout_http1,
        };
        (self.idle_since.get() + idle_timeout, Some(HttpEnd::Idle))
    }
}

/// The facts about a request that decide whether its cancellation is a rapid reset.
#[derive(Clone, Copy)]
pub(super) struct Started {
    pub(super) at: Instant,
    /// True if the request is a long poll, or is waiting to be executed.
    pub(super) is_idle: bool,
}

/// Marks a request as active until its response has been sent or dropped.
pub(super) struct Active {
    monitor: Rc<Monitor>,
    /// The start of the request, or `None` once the response is being sent. From then on, a reset does not count as a
    /// rapid reset.
    started: Option<Started>,
    is_long_poll: bool,
    /// Whether the request waits for its owner's limit, so that a reset leaves no work running.
    pub(super) is_held: bool,
    extra: Option<Rc<ExtraStream>>,
}

impl Active {
    pub(super) fn new(monitor: Rc<Monitor>, started: Started, extra: Option<Rc<ExtraStream>>) -> Self {
        if monitor.active.get() < monitor.options.requests_max {
            monitor.first_streams.begin();
        }
        monitor.active.set(monitor.active.get() + 1);
        monitor.long_polls.update(|count| count + u32::from(started.is_idle));
        monitor.is_used.set(true);
        monitor.head_began.set(None);
        monitor.chatter.renew();
        Self { monitor, started: Some(started), is_long_poll: started.is_idle, is_held: false, extra }
    }

    pub(super) fn monitor(&self) -> &Rc<Monitor> {
        &self.monitor
    }

    pub(super) fn extra(&self) -> Option<&ExtraStream> {
        self.extra.as_deref()
    }

    /// Records that the response has no body. The server cannot observe whether such a response is delivered.
    pub(super) fn answered_without_body(&mut self) {
        self.started = None;
    }

    /// Records that the connection is sending the response's body, so the client has not cancelled the request.
    pub(super) fn sending(&mut self) {
        if self.started.take().is_some() {
            self.monitor.resets.refund(1);
        }
    }
}

impl Drop for Active {
    fn drop(&mut self) {
        let monitor = &self.monitor;
        if let Some(started) = self.started {
            let started = self.extra().map_or(started, ExtraStream::started);
            monitor.cancelled(Started { is_idle: started.is_idle || self.is_held, ..started });
        }
        monitor.active.set(monitor.active.get() - 1);
        monitor.long_polls.update(|count| count - u32::from(self.is_long_poll));
        if monitor.active.get() < monitor.options.requests_max {
            monitor.first_streams.end();
        }
        if monitor.active.get() == 0 {
            monitor.idle_since.set(monitor.clock.now());
        }
        monitor.wake();
    }
}
