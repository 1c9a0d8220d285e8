//! Serves HTTP connections: hyper reads and writes the protocol, and our runtime provides streams, tasks and time.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::{Duration, UNIX_EPOCH};

use ::http::{HeaderValue, Request, Response, header};
use futures_util::io::{AsyncRead, AsyncWriteExt};
use http_body::Body as _;
use hyper::server::conn::{http1, http2};
use krita_runtime::{Instant, Notify, Runtime, TaskClass, timeout};

use super::body::{BodyRules, IncomingBody, OutgoingBody, UNMETERED_HTTP2_BYTES};
use super::cork::Corked;
use super::monitor::{Active, Monitor};
use super::multiplex::{CONNECTION_WINDOW_BYTES, FirstStreams, Multiplex, STREAM_WINDOW_BYTES, SharedResets};
use super::pushback::{Gates, Pass};
use super::stream::{HttpStream, SCRATCH_BYTES, Scratch};
use super::{Backlog, HttpConnection, HttpEnd, HttpOptions, HttpPeer, HttpService, HttpVersion};
use crate::memory::{Lane, MemoryBudget, NO_OWNER, Reservation, UNMETERED_BYTES, WAIT_MAX};
use crate::transport::{Transport, UPLOAD_LIMITS, linger_within};

/// The time limit for closing a connection gracefully.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// A response waits for memory only if fewer than this many messages are already waiting, because its body occupies
/// memory during the wait.
const WAITING_RESPONSES_MAX: usize = 3;

/// HTTP/2: how many bytes of one response may wait for the socket.
const SEND_BUFFER_BYTES: usize = 128 * 1024;

/// HTTP/1.1: how many bytes may be buffered in each direction.
const HTTP1_BUFFER_BYTES: usize = 128 * 1024;

/// HTTP/1.1: what hyper keeps between requests, once it has read a large one.
const HTTP1_KEPT_BYTES: usize = 48 * 1024;

/// The owner of those bytes in [`Lane::Buffers`], for all connections together.
const HTTP1_BUFFERS_OWNER: u64 = u64::MAX;

/// The HTTP server of one core.
pub struct HttpServer<S: HttpService> {
    runtime: Runtime,
    service: Rc<S>,
    options: Rc<HttpOptions>,
    memory: MemoryBudget,
    first_streams: Rc<FirstStreams>,
    shared_resets: Rc<SharedResets>,
    gates: Gates,
    scratch: Scratch,
    date: RefCell<(u64, HeaderValue)>,
    connections: RefCell<BTreeMap<u64, Rc<Monitor>>>,
    connections_ever: Cell<u64>,
    is_closing: Cell<bool>,
    gone: Notify,
}

/// A guard that removes a connection from the server's list when the connection ends for any reason.
struct Listed<S: HttpService> {
    server: Rc<HttpServer<S>>,
    number: u64,
}

impl<S: HttpService> Drop for Listed<S> {
    fn drop(&mut self) {
        self.server.connections.borrow_mut().remove(&self.number);
        self.server.gone.notify();
    }
}

impl<S: HttpService> HttpServer<S> {
    /// Creates a server that passes requests to `service`. Large bodies are charged to `memory`.
    pub fn new(runtime: Runtime, service: S, options: HttpOptions, memory: MemoryBudget) -> Rc<Self> {
        Rc::new(Self {
            runtime,
            service: Rc::new(service),
            first_streams: Rc::new(FirstStreams::new(memory.clone())),
            shared_resets: Rc::new(SharedResets::new(memory.clone())),
            memory,
            options: Rc::new(options),
            gates: Gates::default(),
            scratch: Rc::new(RefCell::new(vec![0; SCRATCH_BYTES].into_boxed_slice())),
            date: RefCell::new((u64::MAX, HeaderValue::from_static(""))),
            connections: RefCell::default(),
            connections_ever: Cell::new(0),
            is_closing: Cell::new(false),
            gone: Notify::new(),
        })
    }

    /// Reserves memory for a response. It waits briefly for memory, unless too many other messages are waiting.
    async fn reserve_response(&self, memory: MemoryBudget, bytes: usize) -> Option<Reservation> {
        let lane = Lane::of_response(bytes);
        match memory.statistics().waiting < WAITING_RESPONSES_MAX {
            true => memory.reserve(&self.runtime, lane, bytes, WAIT_MAX).await,
            false => memory.try_reserve(lane, bytes),
        }
    }

    /// Makes every connection, including new ones, finish its active requests and accept no others: with GOAWAY in
    /// HTTP/2, and `connection: close` in HTTP/1.1.
    pub fn close(&self) {
        self.is_closing.set(true);
        for monitor in self.connections.borrow().values() {
            monitor.wake();
        }
    }

    /// Completes when no connection is left. Only one task may wait.
    pub async fn closed(&self) {
        while !self.connections.borrow().is_empty() {
            self.gone.notified().await;
        }
    }

    /// Serves a connection until it ends.
    ///
    /// # Errors
    /// [`HttpEnd`] names the limit that the peer exceeded, or the failure.
    pub async fn serve(self: &Rc<Self>, connection: HttpConnection) -> Result<(), HttpEnd> {
        let HttpConnection { transport, received, version, is_surplus } = connection;
        // The monitor closes a connection whose peer does not read, so the transport's own stall timeout must be longer
        // than the monitor's.
        transport.set_stall_timeout(self.options.stall_timeout + 10 * CLOSE_TIMEOUT);
        let monitor = Rc::new(Monitor::new(
            self.runtime.clone(),
            self.options.clone(),
            version,
            self.first_streams.clone(),
            self.shared_resets.clone(),
        ));
        let number = self.connections_ever.get();
        self.connections_ever.set(number + 1);
        self.connections.borrow_mut().insert(number, monitor.clone());
        let _listed = Listed { server: self.clone(), number };

        let (address, is_encrypted) = (transport.peer_address(), transport.is_encrypted());
        let rules = Rc::new(BodyRules {
            monitor: monitor.clone(),
            budget: self.memory.clone(),
            owner: Cell::new(NO_OWNER),
            peer: HttpPeer { address, is_encrypted, is_surplus },
            waiting: Cell::new(0),
            multiplex: Rc::new(Multiplex::new(&self.options, self.memory.clone(), number)),
        });
        let calls = Calls { server: self.clone(), rules };
        match version {
            HttpVersion::One => {
                let stream = HttpStream::new(transport, received, monitor.clone(), self.scratch.clone());
                self.serve_http1(stream, calls).await
            }
            HttpVersion::Two => {
                let stream =
                    HttpStream::new(Corked::new(transport), received, monitor.clone(), self.scratch.clone());
                // The box keeps h2's state out of the tasks of HTTP/1.1 connections.
                Box::pin(self.serve_http2(stream, calls, &monitor)).await
            }
        }
    }

    async fn serve_http1(&self, mut stream: HttpStream<Transport>, calls: Calls<S>) -> Result<(), HttpEnd> {
        let mut shutdown = Shutdown::default();
        let outcome = loop {
            if let Some(outcome) = Box::pin(self.serve_requests(&mut stream, &calls, &mut shutdown)).await {
                break outcome;
            }
            if let Some(outcome) = self.rest(&mut stream, &calls.rules.monitor, &mut shutdown).await {
                break outcome;
            }
        };
        if matches!(outcome, Err(HttpEnd::Stalled)) {
            return outcome;
        }
        // Close carefully: a TCP reset could discard the error response to invalid input or to a rejected body before
        // the client reads it.
        let closed = timeout(&self.runtime, CLOSE_TIMEOUT, stream.transport.close()).await;
        let was_answered = shutdown.ends_at.is_none() && !matches!(outcome, Err(HttpEnd::SlowHeaders));
        if matches!(closed, Ok(Ok(()))) && was_answered {
            let mut turn = 0;
            linger_within(&self.runtime, UPLOAD_LIMITS, |context, scratch| {
                if turn >= SCRATCH_BYTES {
                    // Yield to the other tasks.
                    turn = 0;
                    context.waker().wake_by_ref();
                    return Poll::Pending;
                }
                let polled = Pin::new(&mut stream.transport).poll_read(context, scratch);
                if let Poll::Ready(Ok(read)) = &polled {
                    turn += *read;
                }
                polled
            })
            .await;
        }
        outcome
    }

    /// Waits, without hyper, until an idle HTTP/1.1 connection ends. `None`: hyper must read bytes or shut down.
    async fn rest(
        &self,
        stream: &mut HttpStream<Transport>,
        monitor: &Monitor,
        shutdown: &mut Shutdown,
    ) -> Option<Result<(), HttpEnd>> {
        let mut is_woken = false;
        poll_fn(|context| {
            // Yield first, so that a client that keeps sending cannot occupy the core. In this very poll, hyper has
            // waited for the socket and the monitor for its timer, so both wake the task.
            if !std::mem::replace(&mut is_woken, true) {
                return Poll::Pending;
            }
            match stream.poll_has_bytes(context) {
                Poll::Ready(true) => Poll::Ready(None),
                Poll::Ready(false) => Poll::Ready(Some(Ok(()))),
                Poll::Pending => shutdown.poll(self, monitor, context).map(|end| end.map(Err)),
            }
        })
        .await
    }

    /// Reserves the buffers of an HTTP/1.1 connection. Half of their lane is left for native connections.
    fn reserve_buffers(&self) -> Option<Reservation> {
        let memory = self.memory.for_owner(HTTP1_BUFFERS_OWNER);
        let bytes_max = Lane::Buffers.bytes_max(memory.statistics().pool_limit_bytes) / 2;
        let fits = memory.owned_bytes(Lane::Buffers) + HTTP1_KEPT_BYTES <= bytes_max;
        fits.then(|| memory.pool(Lane::Buffers).try_take(HTTP1_KEPT_BYTES as u64)).flatten()
    }

    /// Serves HTTP/1.1 requests until the connection ends. hyper never frees its buffers, so if they do not fit the
    /// core's pool, this returns `None` as soon as the connection is idle.
    async fn serve_requests(
        &self,
        stream: &mut HttpStream<Transport>,
        calls: &Calls<S>,
        shutdown: &mut Shutdown,
    ) -> Option<Result<(), HttpEnd>> {
        let monitor = &calls.rules.monitor;
        let buffers = self.reserve_buffers();
        let mut builder = http1::Builder::new();
        // The monitor enforces the time limits.
        builder.header_read_timeout(None).auto_date_header(false).half_close(false).keep_alive(true);
        builder.max_headers(self.options.headers_max).max_header_size(self.options.header_bytes_max);
        // Otherwise hyper copies each response into a buffer that it never shrinks.
        builder.writev(true);
        builder.max_buf_size(HTTP1_BUFFER_BYTES.max(self.options.header_bytes_max));
        let mut connection = builder.serve_connection(stream, calls);
        let outcome = poll_fn(|context| {
            monitor.begin_turn();
            loop {
                if shutdown.should_close(self, monitor) {
                    Pin::new(&mut connection).graceful_shutdown();
                }
                if let Poll::Ready(ended) = connection.poll_without_shutdown(context) {
                    return Poll::Ready(Some(ended.map_err(HttpEnd::Protocol)));
                }
                match shutdown.poll(self, monitor, context) {
                    Poll::Ready(Some(end)) => return Poll::Ready(Some(Err(end))),
                    Poll::Ready(None) => {}
                    Poll::Pending => break,
                }
            }
            if buffers.is_some() || shutdown.ends_at.is_some() || !monitor.is_at_rest() {
                return Poll::Pending;
            }
            // hyper ends at once only if it is between two requests, where a new instance can continue.
            Pin::new(&mut connection).graceful_shutdown();
            connection.poll_without_shutdown(context).map(|ended| ended.err().map(HttpEnd::Protocol).map(Err))
        })
        .await;
        let parts = connection.into_parts();
        parts.io.unread(&parts.read_buf);
        outcome
    }

    async fn serve_http2(
        &self,
        stream: HttpStream<Corked<Transport>>,
        calls: Calls<S>,
        monitor: &Monitor,
    ) -> Result<(), HttpEnd> {
        let mut builder = http2::Builder::new(Tasks(self.runtime.clone()));
        let header_bytes_max = u32::try_from(self.options.header_bytes_max).unwrap_or(u32::MAX);
        // h2's two limits on resets cannot distinguish long polls from other requests, and the limit on local resets
        // counts over the connection's whole lifetime. So they only bound h2's memory, and the monitor detects rapid
        // resets.
        let resets_max = self.options.streams_max as usize;
        builder
            .auto_date_header(false)
            .max_concurrent_streams(self.options.streams_max)
            .max_header_list_size(header_bytes_max)
            .max_pending_accept_reset_streams(resets_max)
            .max_local_error_reset_streams(resets_max)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_send_buf_size(SEND_BUFFER_BYTES);
        let cork = stream.transport.clone();
        let mut connection = std::pin::pin!(builder.serve_connection(stream, calls));
        let mut shutdown = Shutdown::default();
        poll_fn(|context| {
            monitor.begin_turn();
            loop {
                if shutdown.should_close(self, monitor) {
                    connection.as_mut().graceful_shutdown();
                }
                let polled = connection.as_mut().poll(context);
                monitor
                    .streams
                    .poll_advertise(&self.runtime, monitor.long_polls(), context, |it| cork.insert(it));
                match (polled, cork.poll_uncork(context)) {
                    (Poll::Ready(ended), _) => return Poll::Ready(ended.map_err(HttpEnd::Protocol)),
                    (Poll::Pending, Poll::Ready(Err(error))) => {
                        return Poll::Ready(Err(HttpEnd::Write(error)));
                    }
                    (Poll::Pending, Poll::Ready(Ok(())) | Poll::Pending) => {}
                }
                match shutdown.poll(self, monitor, context) {
                    Poll::Ready(Some(end)) => return Poll::Ready(Err(end)),
                    Poll::Ready(None) => {}
                    Poll::Pending => return Poll::Pending,
                }
            }
        })
        .await
    }

    /// Limits the streams of a connection if its new request meets pushback. Returns whether the request is exempt
    /// instead, so that a connection with only such requests keeps its streams.
    fn freeze_limit(&self, rules: &BodyRules, request: &Request<IncomingBody>, now: Instant) -> bool {
        let backlog = rules.multiplex.backlog(|| now);
        if !self.service.pushes_back(rules.owner.get(), backlog) {
            return false;
        }
        let is_exempt = backlog == Backlog::Short && !self.service.is_new_work(request);
        if !is_exempt {
            rules.monitor.streams.freeze(rules.monitor.in_flight(), now);
        }
        is_exempt
    }

    /// Holds a request until its owner's limit admits it. `None`: the request does not count toward that limit.
    async fn hold(
        &self,
        owner: u64,
        rules: &BodyRules,
        body: &IncomingBody,
        active: &mut Active,
    ) -> Option<Pass> {
        let _unread = match rules.monitor.version {
            HttpVersion::One => None,
            HttpVersion::Two => Some(rules.multiplex.reserve_held(body)?),
        };
        active.is_held = true;
        let pass = self.gates.enter(owner, &self.runtime).await;
        active.is_held = false;
        pass
    }

    /// Adapts the limit on the requests of a connection, or of their owner, to a response.
    fn adapt_limit(&self, rules: &BodyRules, owner: u64) {
        let now = || self.runtime.now();
        let (monitor, backlog) = (&rules.monitor, rules.multiplex.backlog(now));
        match (monitor.streams.applies(), self.service.pushes_back(owner, backlog)) {
            (true, true) => monitor.streams.lower(monitor.in_flight(), now()),
            (true, false) => monitor.streams.raise(),
            // The backlog of one connection is no reason to delay the owner's other connections.
            (false, true) if backlog == Backlog::Short || self.service.pushes_back(owner, Backlog::Short) => {
                self.gates.lower(owner, now());
            }
            (false, _) => self.gates.raise(owner, now),
        }
    }

    /// Whether a connection must close because the server is stopping.
    fn ends(&self, monitor: &Monitor) -> bool {
        self.is_closing.get() && monitor.may_shut_down()
    }

    /// The Date header of a response, from the runtime's clock.
    fn date(&self) -> HeaderValue {
        let second = self.runtime.wall_clock().0 / 1000;
        let mut date = self.date.borrow_mut();
        if date.0 != second {
            // Formatting panics after the year 9999, so a later time is shown as the last second of that year.
            let time = UNIX_EPOCH + Duration::from_secs(second.min(253_402_300_799));
            let text = httpdate::fmt_http_date(time);
            *date = (second, HeaderValue::from_str(&text).unwrap_or(HeaderValue::from_static("")));
        }
        date.1.clone()
    }
}

/// The state of a connection's graceful shutdown, with its deadline.
#[derive(Default)]
struct Shutdown {
    is_idle: bool,
    ends_at: Option<Instant>,
    close_timer: Option<super::monitor::Timer>,
}

impl Shutdown {
    /// Returns true if the graceful shutdown must begin now. It returns true at most once.
    fn should_close<S: HttpService>(&mut self, server: &HttpServer<S>, monitor: &Monitor) -> bool {
        if self.ends_at.is_some() || !(self.is_idle || server.ends(monitor)) {
            return false;
        }
        let left = if self.is_idle { CLOSE_TIMEOUT } else { server.options.shutdown_timeout };
        self.ends_at = Some(monitor.clock.now() + left);
        self.close_timer = Some(monitor.clock.sleep(left));
        true
    }

    /// Ready with the reason if the connection must close at once, or with `None` if its graceful shutdown must begin.
    fn poll<S: HttpService>(
        &mut self,
        server: &HttpServer<S>,
        monitor: &Monitor,
        context: &mut Context<'_>,
    ) -> Poll<Option<HttpEnd>> {
        if let Some(close_timer) = &mut self.close_timer
            && close_timer.as_mut().poll(context).is_ready()
        {
            return Poll::Ready(Some(if self.is_idle { HttpEnd::Idle } else { HttpEnd::Closing }));
        }
        if self.ends_at.is_none() && server.ends(monitor) {
            return Poll::Ready(None);
        }
        match monitor.poll_broken(context) {
            Poll::Ready(HttpEnd::Idle) if self.ends_at.is_none() => {
                self.is_idle = true;
                Poll::Ready(None)
            }
            // Ignore the idle timeout, because the connection is already closing.
            Poll::Ready(HttpEnd::Idle) | Poll::Pending => Poll::Pending,
            Poll::Ready(end) => Poll::Ready(Some(end)),
        }
    }
}

/// Runs hyper's tasks as tasks of the core.
#[derive(Clone)]
struct Tasks(Runtime);

impl<F: Future<Output = ()> + 'static> hyper::rt::Executor<F> for Tasks {
    fn execute(&self, future: F) {
        self.0.spawn_boxed(TaskClass::Foreground, "http-request", Box::pin(future));
    }
}

/// Passes the requests of one connection to the service.
struct Calls<S: HttpService> {
    server: Rc<HttpServer<S>>,
    rules: Rc<BodyRules>,
}

type ResponseFuture = Pin<Box<dyn Future<Output = Result<Response<OutgoingBody>, Infallible>>>>;

impl<S: HttpService> hyper::service::Service<Request<hyper::body::Incoming>> for Calls<S> {
    type Response = Response<OutgoingBody>;
    type Error = Infallible;
    type Future = ResponseFuture;

    fn call(&self, request: Request<hyper::body::Incoming>) -> ResponseFuture {
        let (server, rules) = (self.server.clone(), self.rules.clone());
        // An earlier request over HTTP/1.1 may have left the connection's task in another class.
        server.runtime.set_class(TaskClass::Foreground);
        let is_http2 = rules.monitor.version == HttpVersion::Two;
        let started = rules
            .monitor
            .start(is_http2 && server.service.is_long_poll(request.method(), request.uri().path()));
        let mut request = request.map(|body| IncomingBody::new(body, rules.clone(), started));
        let streams = &rules.monitor.streams;
        if streams.applies() && !server.service.client_queues_calls(request.headers()) {
            streams.abolish();
        }
        let client_queues = streams.applies();
        let is_exempt = client_queues && server.freeze_limit(&rules, &request, started.at);
        let is_extra = rules.monitor.is_crowded();
        let extra = if is_extra { rules.multiplex.admit(&request, started).map(Rc::new) } else { None };
        let is_rejected = is_extra && extra.is_none();
        let may_wait = !(client_queues || is_rejected || started.is_idle);
        let mut active = Active::new(rules.monitor.clone(), started, extra.clone());
        request.body_mut().extra = extra;
        Box::pin(async move {
            let is_gated = may_wait && !server.gates.is_empty() && server.service.is_new_work(&request);
            let owner = is_gated.then(|| server.service.owner_to_delay(&request)).flatten();
            let _pass = match owner {
                Some(owner) => Box::pin(server.hold(owner, &rules, request.body(), &mut active)).await,
                None => None,
            };
            match active.extra() {
                Some(extra) if request.body().is_end() => Box::pin(extra.start(&rules.monitor)).await,
                // An extra stream starts executing once its body has been read.
                Some(_) => {}
                None => rules.monitor.capacity().await,
            }
            let mut response = if is_rejected {
                let response = server.service.too_many_streams(request.uri(), request.headers());
                request.into_body().discard();
                response
            } else {
                server.service.call(request).await
            };
            if !is_exempt {
                server.adapt_limit(&rules, owner.unwrap_or(rules.owner.get()));
            }
            let bytes = response.body().waiting_bytes();
            let mut reservation = None;
            if bytes > if is_http2 { UNMETERED_HTTP2_BYTES } else { UNMETERED_BYTES } {
                reservation = match bytes > UNMETERED_BYTES {
                    true => Box::pin(server.reserve_response(rules.owned_budget(), bytes)).await,
                    false => rules.multiplex.reserve_response(bytes),
                };
                if reservation.is_none() {
                    response = server.service.overloaded(&response);
                }
            }
            if let Some(extra) = active.extra() {
                extra.finish();
            }
            if !response.body().has_trailers() {
                response.headers_mut().insert(header::DATE, server.date());
            }
            if server.is_closing.get() && !is_http2 {
                // Set the header here, because the connection's graceful shutdown may not have begun yet.
                response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
            }
            if response.body().is_end_stream() {
                active.answered_without_body();
            }
            response.body_mut().watch(active, rules, reservation);
            Ok(response)
        })
    }
}
