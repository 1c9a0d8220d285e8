//! One TCP or TLS connection on tokio. A task does the I/O for [`Connection`], and delivers each response to its
//! caller.
//!
//! The TLS server name selects the core that serves the connection (`c<core>.node.krita.internal`). Every node's
//! certificate is valid for all of these names.

mod dial;

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Buf, Bytes};
use krita_proto::error::ErrorCode;
use krita_proto::routing::TIMEOUT_MS_MAX;
use krita_proto::trace_context::TraceContext;
use krita_proto::v1::{HelloReply, Lineage};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::task::AbortHandle;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_rustls::TlsConnector;

use crate::error::{Error, Result};
use crate::options::{Options, Security};
use crate::protocol::call::{Attempt, LAST_ATTEMPT_MS};
use crate::protocol::connection::Event;
use crate::protocol::connection::{Connection, ConnectionError, Greeting, IN_FLIGHT_MAX};
use crate::protocol::floor::VersionFloor;
use crate::protocol::message::{Request, Response};
use crate::protocol::retry::milliseconds;
use crate::resolver::Resolver;
use crate::tls::tls_configuration;
use crate::token::TokenSource;
use crate::traceparent::TraceSource;

/// The capacity of a connection's request queue. Further callers wait for a free slot.
const QUEUE_MAX: usize = 256;

/// While this many bytes wait for the socket, no more requests are encoded.
const OUTGOING_BYTES_MAX: usize = 1024 * 1024;

/// A connection is closed if it has an unanswered request and has received nothing for this long. A call with a shorter
/// timeout leaves the connection open for other calls.
const SILENCE_MS_MAX: u64 = 1_000;

/// A request or response of at least this size does not time out while its transfer makes progress.
const LARGE_BYTES: usize = 64 * 1024;

/// A request that has been queued for this long is sent only if enough of its time is left.
const DELAYED_MIN: Duration = Duration::from_millis(100);

/// How long a caller waits for a response.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AttemptTimeout {
    pub(crate) began: Instant,
    /// The normal timeout. With a large request or response, it counts from the connection's last activity instead.
    pub(crate) idle: Duration,
    /// The hard limit, which applies even while a transfer makes progress.
    pub(crate) deadline: Instant,
}

impl AttemptTimeout {
    /// When the wait ends if no large transfer is in progress.
    pub(crate) fn until(self) -> Instant {
        (self.began + self.idle).min(self.deadline)
    }
}

/// Returns a server-side timeout that is slightly shorter than the client's, so that the server's error arrives in
/// time.
pub(crate) fn server_timeout_ms(attempt_ms: u64) -> u32 {
    let early = (attempt_ms / 8).min(200);
    u32::try_from(attempt_ms - early).unwrap_or(TIMEOUT_MS_MAX).clamp(1, TIMEOUT_MS_MAX)
}

/// A byte stream, plain or TLS.
trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}
impl<S: AsyncRead + AsyncWrite + Unpin + Send> Stream for S {}

struct Outgoing {
    request: Request,
    /// Boxed, so that requests without one stay small.
    context: Option<Box<TraceContext>>,
    caller: Caller,
    queued_at: Instant,
    timeout: AttemptTimeout,
    /// Set by the driver when it takes the request, or by the caller when it times out. Whoever is first decides
    /// whether the request is sent.
    is_taken: Arc<AtomicBool>,
}

struct Caller {
    answer: oneshot::Sender<Result<Response, Attempt>>,
    slot: Option<PollSlot>,
}

/// A long poll's slot on a connection. It stays occupied until the response arrives, even if the caller has stopped
/// waiting.
pub(crate) type PollSlot = OwnedSemaphorePermit;

/// A connection that has completed its handshake. Concurrent requests share it.
#[derive(Debug)]
pub(crate) struct Link {
    sender: mpsc::Sender<Outgoing>,
    shared: Arc<Shared>,
    task: AbortHandle,
    poll_slots: Arc<Semaphore>,
    /// The log time from the handshake, or 0 after `take_log_time` has returned it.
    log_time_ms: AtomicU64,
    /// The cluster id from the handshake. It is empty if the node has not joined a cluster, and `None` if the node
    /// reported no identity.
    cluster_id: Option<Bytes>,
    /// That cluster's lineage at the time of the handshake.
    lineage: Lineage,
    /// The node's number in that cluster, if it has one and reported it.
    node_number: Option<u32>,
    /// The token of the handshake, and its source.
    token: Option<(String, Arc<TokenSource>)>,
    trace_source: TraceSource,
}

#[derive(Debug)]
struct Shared {
    is_open: AtomicBool,
    opened: Instant,
    /// The peer's last activity, in milliseconds since `opened`: it sent bytes, or a blocked write to it made progress.
    active_ms: AtomicU64,
    /// The start time of the first call that has timed out since the peer's last activity. If there is no such call,
    /// this is at most `active_ms`.
    unanswered_since_ms: AtomicU64,
    /// The bytes received so far of an incomplete response.
    partial_response_bytes: AtomicUsize,
    /// The bytes of requests that have not been written to the socket yet.
    unsent_bytes: AtomicUsize,
}

impl Shared {
    fn new() -> Self {
        Self {
            is_open: AtomicBool::new(true),
            opened: Instant::now(),
            active_ms: AtomicU64::new(0),
            unanswered_since_ms: AtomicU64::new(0),
            partial_response_bytes: AtomicUsize::new(0),
            unsent_bytes: AtomicUsize::new(0),
        }
    }

    fn elapsed_ms(&self) -> u64 {
        milliseconds(self.opened.elapsed())
    }

    fn record_activity(&self) {
        self.active_ms.store(self.elapsed_ms(), Ordering::Relaxed);
    }

    /// Returns the extended deadline while a large request or response is in transit, and otherwise `None`.
    fn extended_deadline(&self, is_request_large: bool, attempt_timeout: AttemptTimeout) -> Option<Instant> {
        let is_response_large = self.partial_response_bytes.load(Ordering::Relaxed) >= LARGE_BYTES;
        let active_at = self.opened + Duration::from_millis(self.active_ms.load(Ordering::Relaxed));
        (is_request_large || is_response_large)
            .then(|| (active_at + attempt_timeout.idle).min(attempt_timeout.deadline))
    }

    /// Records the timeout of a call that started at `began_ms`. Returns whether the peer has been silent long enough
    /// to count as dead, even if TCP reports no error.
    fn is_peer_dead(&self, began_ms: u64) -> bool {
        let active_ms = self.active_ms.load(Ordering::Relaxed);
        if active_ms > began_ms {
            return false;
        }
        let mut since_ms = self.unanswered_since_ms.load(Ordering::Relaxed);
        if since_ms <= active_ms {
            since_ms = began_ms;
            self.unanswered_since_ms.store(began_ms, Ordering::Relaxed);
        }
        self.elapsed_ms().saturating_sub(since_ms) >= SILENCE_MS_MAX
    }
}

/// How long the client believes a handshake that did not report its cluster's id. After that, the address may lead to
/// a member.
const MISMATCH_TRUST_MS: u64 = 100;

/// Opens connections to one cluster.
pub(crate) struct Connector {
    cluster_name: String,
    token: Arc<TokenSource>,
    client_name: String,
    guarded: bool,
    connect_timeout: Duration,
    resolver: Resolver,
    tls: Option<TlsConnector>,
    floor: VersionFloor,
    trace_source: TraceSource,
}

impl Connector {
    pub(crate) fn new(options: &Options) -> Result<Self> {
        let tls = match &options.security {
            Security::Tls { ca_pem } => Some(TlsConnector::from(tls_configuration(ca_pem)?)),
            Security::Insecure => None,
        };
        Ok(Self {
            cluster_name: options.cluster_name.clone(),
            token: Arc::new(TokenSource::new(options)),
            client_name: options.client_name.clone(),
            guarded: !options.unguarded,
            connect_timeout: options.connect_timeout,
            resolver: Resolver::new(options.connect_timeout),
            trace_source: options.trace_source.clone(),
            floor: VersionFloor::default(),
            tls,
        })
    }

    /// Connects and completes the handshake. After an error, no request has been sent. Sets `is_accepted` once the
    /// TCP connection is open.
    pub(crate) async fn connect(
        &self,
        address: &str,
        core: Option<u16>,
        is_accepted: &mut bool,
    ) -> Result<Link> {
        let mut is_retry = false;
        loop {
            let token = self.token.load().await?;
            let accepted = Arc::new(AtomicBool::new(false));
            let connecting = self.connect_unbounded(address, core, &token, &accepted);
            let ended = timeout(self.connect_timeout, connecting).await;
            *is_accepted |= accepted.load(Ordering::Relaxed);
            let Ok(connected) = ended else {
                let waited = self.connect_timeout.as_millis();
                return Err(unreachable_node(address, format!("the connection timed out after {waited} ms")));
            };
            if is_retry || !matches!(connected, Err(Error::Denied(_))) || !self.token.replace(&token) {
                return connected;
            }
            is_retry = true;
        }
    }

    async fn connect_unbounded(
        &self,
        address: &str,
        core: Option<u16>,
        token: &str,
        is_accepted: &Arc<AtomicBool>,
    ) -> Result<Link> {
        let mut stream = self.dial(address, core, is_accepted).await?;
        let greeting = Greeting {
            cluster_name: self.cluster_name.clone(),
            token: token.to_owned(),
            core,
            client_name: self.client_name.clone(),
            guarded: self.guarded,
        };
        let mut connection = Connection::new(&greeting).with_floor(self.floor.clone());
        let greeted = greet(&mut stream, &mut connection, address, self.tls.is_some()).await;
        let hello = greeted.map_err(|error| self.explained(error, token))?;
        let token = Some((greeting.token, self.token.clone()));
        Ok(Link { token, trace_source: self.trace_source.clone(), ..Link::start(stream, connection, &hello) })
    }

    /// Extends a handshake error with advice: where to find a token if none was given, or a note that this client has
    /// TLS disabled.
    fn explained(&self, error: Error, token: &str) -> Error {
        match error {
            Error::InvalidRequest(mut detail) if self.tls.is_none() => {
                detail
                    .message
                    .push_str(" (this client has TLS disabled; to enable it, pass the cluster's ca.crt)");
                Error::InvalidRequest(detail)
            }
            Error::Denied(mut detail) if token.is_empty() => {
                detail.message.push_str(" (`init` and the demo write the admin token to admin.token)");
                Error::Denied(detail)
            }
            other => other,
        }
    }
}

/// Splits an IPv6 address with a zone, such as `[fe80::1%eth0]:8080`, into host and port. Only the system's resolver
/// understands interface names.
fn with_zone(address: &str) -> Option<(&str, u16)> {
    let (host, port) = address.strip_prefix('[')?.rsplit_once("]:")?;
    host.contains('%').then_some((host, port.parse().ok()?))
}

fn unreachable_node(address: &str, reason: impl std::fmt::Display) -> Error {
    Error::new(ErrorCode::Unavailable, format!("cannot reach {address}: {reason}"))
}

fn not_sent(reason: &str) -> Attempt {
    Attempt::NotSent(Error::new(ErrorCode::Unavailable, reason))
}

fn queued_too_long() -> Attempt {
    Attempt::NotSent(Error::new(ErrorCode::DeadlineExceeded, "the request timed out before it was sent"))
}

fn misconfigured(address: &str, reason: impl std::fmt::Display) -> Error {
    Error::new(ErrorCode::WrongCluster, format!("cannot connect to {address}: {reason}"))
}

/// Sends the handshake and returns the reply.
async fn greet(
    stream: &mut Box<dyn Stream>,
    connection: &mut Connection,
    address: &str,
    is_tls: bool,
) -> Result<HelloReply> {
    let broken =
        |error: std::io::Error| unreachable_node(address, format!("the handshake was interrupted: {error}"));
    stream.write_all_buf(connection.outgoing()).await.map_err(broken)?;
    stream.flush().await.map_err(broken)?;
    loop {
        match connection.next_event() {
            Ok(Some(Event::Ready(reply))) => return Ok(reply),
            Ok(Some(Event::Answer { .. })) => {
                return Err(misconfigured(
                    address,
                    "the server sent a response before the handshake completed",
                ));
            }
            Ok(None) => {}
            Err(ConnectionError::Refused(error)) => return Err(error.to_error()),
            Err(ConnectionError::Frame(error)) => {
                let hint = if is_tls { "" } else { " (it may require TLS)" };
                return Err(misconfigured(
                    address,
                    format!("the server does not use Krita's native protocol{hint}: {error}"),
                ));
            }
            Err(error @ ConnectionError::Protocol(_)) => return Err(misconfigured(address, error)),
        }
        let bytes = stream.read(connection.space()).await.map_err(broken)?;
        if bytes == 0 {
            let hint = if is_tls { "" } else { "; it may require TLS" };
            return Err(unreachable_node(
                address,
                format!("the server closed the connection during the handshake{hint}"),
            ));
        }
        connection.received(bytes);
    }
}

impl Link {
    fn start(stream: Box<dyn Stream>, connection: Connection, hello: &HelloReply) -> Self {
        let (sender, receiver) = mpsc::channel(QUEUE_MAX);
        let shared = Arc::new(Shared::new());
        let driver = Driver {
            stream,
            connection,
            receiver,
            waiting: BTreeMap::new(),
            shared: shared.clone(),
            is_flushed: true,
            is_write_blocked: false,
            is_abandoned: false,
        };
        let task = tokio::spawn(driver.run()).abort_handle();
        let cluster_id = hello.node.as_ref().map(|node| node.cluster_id.clone());
        let node_number = hello.node.as_ref().map(|node| node.node_number).filter(|number| *number != 0);
        let (poll_slots, log_time_ms) = (Arc::new(Semaphore::new(IN_FLIGHT_MAX)), hello.log_time_ms.into());
        let (token, trace_source) = (None, TraceSource::default());
        let lineage = hello.lineage.clone().unwrap_or_default();
        Self {
            sender,
            shared,
            task,
            poll_slots,
            log_time_ms,
            cluster_id,
            lineage,
            node_number,
            token,
            trace_source,
        }
    }

    /// Whether requests may be sent on this connection.
    pub(crate) fn is_open(&self) -> bool {
        // The driver task also ends if its runtime shuts down.
        self.shared.is_open.load(Ordering::Acquire) && !self.sender.is_closed()
    }

    /// Whether the node belongs to this cluster, or reported no identity. A different cluster may have the same name.
    pub(crate) fn is_of(&self, cluster_id: &Bytes) -> bool {
        self.cluster_id.as_ref().is_none_or(|own| own == cluster_id)
    }

    /// The ID and the lineage of the node's cluster, if it has reported one.
    pub(crate) fn cluster(&self) -> Option<(Bytes, Lineage)> {
        Some((self.cluster_id.clone().filter(|id| !id.is_empty())?, self.lineage.clone()))
    }

    /// The node's number, if it reported one in the handshake.
    pub(crate) fn node_number(&self) -> Option<u32> {
        self.node_number
    }

    /// Returns the log time from the handshake, to the first caller only.
    pub(crate) fn take_log_time(&self) -> Option<u64> {
        match self.log_time_ms.swap(0, Ordering::Relaxed) {
            0 => None,
            log_time_ms => Some(log_time_ms),
        }
    }

    /// Sends a request and waits for its response.
    pub(crate) fn call(
        &self,
        request: Request,
        attempt_timeout: AttemptTimeout,
    ) -> impl Future<Output = Result<Response, Attempt>> {
        self.exchange(request, None, attempt_timeout)
    }

    /// Takes a slot for a long poll, unless all are in use.
    pub(crate) fn reserve(&self) -> Option<PollSlot> {
        self.poll_slots.clone().try_acquire_owned().ok()
    }

    /// Like [`Link::call`], for a long poll. The timeout and the detection of a dead connection start only when the
    /// wait has ended.
    pub(crate) async fn long_poll(
        &self,
        request: Request,
        slot: PollSlot,
        attempt_timeout: AttemptTimeout,
    ) -> Result<Response, Attempt> {
        let began = attempt_timeout.began + Duration::from_millis(request.wait_ms().into());
        self.exchange(request, Some(slot), AttemptTimeout { began, ..attempt_timeout }).await
    }

    async fn exchange(
        &self,
        request: Request,
        slot: Option<PollSlot>,
        attempt_timeout: AttemptTimeout,
    ) -> Result<Response, Attempt> {
        let began_ms = self.shared.elapsed_ms() + u64::from(request.wait_ms());
        let is_large = request.bytes() >= LARGE_BYTES;
        let mut until = attempt_timeout.until();
        let (answer, mut wait) = oneshot::channel();
        let (context, caller) = (self.trace_source.current().map(Box::new), Caller { answer, slot });
        let is_taken = Arc::new(AtomicBool::new(false));
        let queued_at = Instant::now();
        let outgoing = Outgoing {
            request,
            context,
            caller,
            queued_at,
            timeout: attempt_timeout,
            is_taken: is_taken.clone(),
        };
        match timeout_at(until, self.sender.send(outgoing)).await {
            Ok(Ok(())) => {}
            Ok(Err(_)) => return Err(not_sent("the connection closed before the request was sent")),
            Err(_) => return Err(not_sent("the connection's request queue is full")),
        }
        loop {
            match timeout_at(until, &mut wait).await {
                Ok(Ok(Err(Attempt::Refused(error)))) if self.retire_if_rotated(error.code) => {
                    return Err(not_sent("the token was rotated"));
                }
                Ok(Ok(outcome)) => return outcome,
                Ok(Err(_)) => return Err(Attempt::Lost("closed by the server or the network".to_owned())),
                Err(_) => {}
            }
            match self.shared.extended_deadline(is_large, attempt_timeout) {
                Some(later) if later > until => until = later,
                Some(_) | None => break,
            }
        }
        let is_sent = is_taken.swap(true, Ordering::Relaxed);
        // If a large request times out before it is fully sent, its remaining bytes would delay all later requests.
        let blocks_others =
            is_sent && is_large && self.shared.unsent_bytes.load(Ordering::Relaxed) >= LARGE_BYTES;
        if blocks_others || self.shared.is_peer_dead(began_ms) {
            self.close();
        }
        Err(if is_sent { Attempt::TimedOut } else { queued_too_long() })
    }

    /// Takes no more requests if the node has rejected a token that has a successor. Those in flight continue.
    fn retire_if_rotated(&self, code: ErrorCode) -> bool {
        let is_rotated = code == ErrorCode::Unauthenticated
            && self.token.as_ref().is_some_and(|(used, source)| source.replace(used));
        self.shared.is_open.fetch_and(!is_rotated, Ordering::Release);
        is_rotated
    }

    /// Closes a connection that was opened before the node joined a cluster, because it may have joined one since.
    pub(crate) fn close_if_unjoined(&self) {
        if self.cluster_id.as_ref().is_some_and(Bytes::is_empty) {
            self.close_unless_new();
        }
    }

    /// Closes a connection that does not lead to the client's cluster, because the next one to its address may.
    pub(crate) fn close_unless_new(&self) {
        if self.shared.elapsed_ms() >= MISMATCH_TRUST_MS {
            self.close();
        }
    }

    fn close(&self) {
        self.shared.is_open.store(false, Ordering::Release);
        self.task.abort();
    }
}

/// The I/O task of one connection. It ends when the connection fails, or when the link has been dropped and only long
/// polls remain.
struct Driver {
    stream: Box<dyn Stream>,
    connection: Connection,
    receiver: mpsc::Receiver<Outgoing>,
    /// The callers of the requests in flight, by correlation id.
    waiting: BTreeMap<u64, Caller>,
    shared: Arc<Shared>,
    is_flushed: bool,
    /// The last write blocked, because the peer was not reading.
    is_write_blocked: bool,
    is_abandoned: bool,
}

impl Driver {
    async fn run(mut self) {
        let end = std::future::poll_fn(|context| self.poll(context)).await;
        self.shared.is_open.store(false, Ordering::Release);
        tracing::debug!(reason = end, "connection closed");
        // Queued requests were never sent. Requests in flight have an unknown outcome.
        self.receiver.close();
        while let Ok(outgoing) = self.receiver.try_recv() {
            let error = Error::new(
                ErrorCode::Unavailable,
                format!("the connection closed before the request was sent: {end}"),
            );
            let _gone = outgoing.caller.answer.send(Err(Attempt::NotSent(error)));
        }
        for caller in std::mem::take(&mut self.waiting).into_values() {
            let _gone = caller.answer.send(Err(Attempt::Lost(end.clone())));
        }
    }

    /// Writes and reads until the socket blocks. Returns the reason once the connection has ended.
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<String> {
        loop {
            self.take_requests(context);
            if let Err(error) = self.write(context) {
                return Poll::Ready(error.to_string());
            }
            self.shared.unsent_bytes.store(self.connection.outgoing().len(), Ordering::Relaxed);
            if self.is_abandoned && self.waiting.values().all(|caller| caller.slot.is_some()) {
                return Poll::Ready("no longer in use".to_owned());
            }
            match self.read(context) {
                Poll::Ready(Ok(())) => {}
                Poll::Ready(Err(reason)) => return Poll::Ready(reason),
                Poll::Pending => return Poll::Pending,
            }
        }
    }

    fn take_requests(&mut self, context: &mut Context<'_>) {
        while !self.is_abandoned
            && self.connection.in_flight() < IN_FLIGHT_MAX
            && self.connection.outgoing().len() < OUTGOING_BYTES_MAX
        {
            match self.receiver.poll_recv(context) {
                Poll::Ready(Some(outgoing)) => self.encode(outgoing),
                Poll::Ready(None) => self.is_abandoned = true,
                Poll::Pending => return,
            }
        }
    }

    fn encode(&mut self, mut outgoing: Outgoing) {
        if outgoing.caller.answer.is_closed() || outgoing.is_taken.swap(true, Ordering::Relaxed) {
            return;
        }
        let waited = outgoing.queued_at.elapsed();
        if waited >= DELAYED_MIN && outgoing.caller.slot.is_none() {
            let is_large = outgoing.request.bytes() >= LARGE_BYTES;
            let until = if is_large { outgoing.timeout.deadline } else { outgoing.timeout.until() };
            let left_ms = milliseconds((until - Instant::now()).min(outgoing.timeout.idle));
            let needed = waited.min(outgoing.timeout.idle / 2);
            if left_ms < LAST_ATTEMPT_MS.min(milliseconds(needed)) {
                let _gone = outgoing.caller.answer.send(Err(queued_too_long()));
                return;
            }
            outgoing.request.set_timeout_ms(server_timeout_ms(left_ms));
        }
        match self.connection.send(&outgoing.request, outgoing.context.as_deref()) {
            Ok(correlation) => {
                self.waiting.insert(correlation, outgoing.caller);
            }
            Err(error) => {
                let error = Error::invalid(error.to_string());
                let _gone = outgoing.caller.answer.send(Err(Attempt::NotSent(error)));
            }
        }
    }

    fn write(&mut self, context: &mut Context<'_>) -> std::io::Result<()> {
        while !self.connection.outgoing().is_empty() {
            match Pin::new(&mut self.stream).poll_write(context, self.connection.outgoing()) {
                Poll::Ready(Ok(0)) => return Err(ErrorKind::WriteZero.into()),
                Poll::Ready(Ok(bytes)) => {
                    self.connection.outgoing().advance(bytes);
                    self.is_flushed = false;
                    self.record_write();
                    // The buffer is empty again, so encode the requests that were waiting for space.
                    if self.connection.outgoing().is_empty() {
                        self.take_requests(context);
                    }
                }
                Poll::Ready(Err(error)) => return Err(error),
                Poll::Pending => {
                    self.is_write_blocked = true;
                    return Ok(());
                }
            }
        }
        if !self.is_flushed {
            match Pin::new(&mut self.stream).poll_flush(context) {
                Poll::Ready(Ok(())) => {
                    self.is_flushed = true;
                    self.record_write();
                }
                Poll::Ready(Err(error)) => return Err(error),
                Poll::Pending => self.is_write_blocked = true,
            }
        }
        Ok(())
    }

    /// Records a successful write. It shows that the peer is alive only if the previous write blocked, because
    /// otherwise the socket buffer may have absorbed it.
    fn record_write(&mut self) {
        if std::mem::take(&mut self.is_write_blocked) {
            self.shared.record_activity();
        }
    }

    fn read(&mut self, context: &mut Context<'_>) -> Poll<Result<(), String>> {
        let mut buffer = ReadBuf::new(self.connection.space());
        match Pin::new(&mut self.stream).poll_read(context, &mut buffer) {
            Poll::Pending => return Poll::Pending,
            Poll::Ready(Err(error)) => return Poll::Ready(Err(error.to_string())),
            Poll::Ready(Ok(())) => {}
        }
        let bytes = buffer.filled().len();
        if bytes == 0 {
            return Poll::Ready(Err("closed by the server".to_owned()));
        }
        self.connection.received(bytes);
        self.shared.record_activity();
        self.shared.partial_response_bytes.fetch_add(bytes, Ordering::Relaxed);
        loop {
            match self.connection.next_event() {
                Ok(None) => return Poll::Ready(Ok(())),
                Ok(Some(Event::Answer { correlation, answer })) => {
                    self.shared.partial_response_bytes.store(0, Ordering::Relaxed);
                    let Some(waiting) = self.waiting.remove(&correlation) else { continue };
                    // The caller may have stopped waiting.
                    let _gone = waiting.answer.send(answer.map_err(Attempt::Refused));
                }
                Ok(Some(Event::Ready(_))) => {
                    return Poll::Ready(Err("the server sent a second handshake".to_owned()));
                }
                Err(error) => return Poll::Ready(Err(error.to_string())),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::{Bytes, BytesMut};
    use krita_proto::frame::{self, BODY_BYTES_MAX, Flags, FrameReader};
    use tokio::io::DuplexStream;
    use tokio::time::sleep;

    use super::*;
    use krita_proto::v1;

    /// The simulated slow link transfers this many bytes, then pauses.
    const CHUNK_BYTES: usize = 16 * 1024;
    const PAUSE: Duration = Duration::from_millis(100);

    fn encoded<M: frame::FrameMessage>(correlation: u64, message: &M) -> BytesMut {
        let mut bytes = BytesMut::new();
        frame::encode(&mut bytes, Flags::NONE, correlation, message).unwrap();
        bytes
    }

    /// Returns a connection that has completed its handshake, and the server's end of it.
    fn connected() -> (Link, DuplexStream) {
        let greeting = Greeting {
            cluster_name: "c".to_owned(),
            token: String::new(),
            core: None,
            client_name: "test".to_owned(),
            guarded: false,
        };
        let mut connection = Connection::new(&greeting);
        connection.outgoing().clear();
        let hello = encoded(1, &v1::HelloReply { protocol_version: 1, ..Default::default() });
        connection.space()[..hello.len()].copy_from_slice(&hello);
        connection.received(hello.len());
        assert!(matches!(connection.next_event(), Ok(Some(Event::Ready(_)))));
        let (near, far) = tokio::io::duplex(CHUNK_BYTES);
        (Link::start(Box::new(near), connection, &HelloReply::default()), far)
    }

    fn attempt_timeout(idle_ms: u64, deadline_ms: u64) -> AttemptTimeout {
        let began = Instant::now();
        let deadline = began + Duration::from_millis(deadline_ms);
        AttemptTimeout { began, idle: Duration::from_millis(idle_ms), deadline }
    }

    fn get() -> Request {
        Request::Get(v1::Get { key: "k".into(), ..Default::default() })
    }

    /// Reads one request and responds to it over the slow link.
    async fn answer<M: frame::FrameMessage>(mut far: DuplexStream, message: M) -> DuplexStream {
        let mut reader = FrameReader::new(BODY_BYTES_MAX);
        let correlation = loop {
            if let Some(frame) = reader.next_frame().unwrap() {
                break frame.correlation;
            }
            let mut chunk = vec![0; CHUNK_BYTES];
            let bytes = far.read(&mut chunk).await.unwrap();
            reader.feed(&chunk[..bytes]);
            sleep(PAUSE).await;
        };
        for chunk in encoded(correlation, &message).chunks(CHUNK_BYTES) {
            far.write_all(chunk).await.unwrap();
            sleep(PAUSE).await;
        }
        far
    }

    #[tokio::test(start_paused = true)]
    async fn large_transfer_does_not_time_out_while_it_progresses() {
        let value = Bytes::from(vec![7; 1024 * 1024]);
        let (link, far) = connected();
        let written = v1::WriteReply { version: 5, ..Default::default() };
        let node = tokio::spawn(answer(far, written.clone()));
        let put = Request::Put(v1::Put { key: "k".into(), value: value.clone(), ..Default::default() });
        let took = Instant::now();
        assert_eq!(
            link.call(put.clone(), attempt_timeout(2_000, 60_000)).await,
            Ok(Response::Write(written))
        );
        assert!(took.elapsed() > Duration::from_secs(6), "the transfer outlasted the idle timeout");

        let found = v1::GetReply { found: true, value, ..Default::default() };
        let node = tokio::spawn(answer(node.await.unwrap(), found.clone()));
        assert_eq!(link.call(get(), attempt_timeout(2_000, 60_000)).await, Ok(Response::Get(found.clone())));

        let _node = tokio::spawn(answer(node.await.unwrap(), found));
        assert_eq!(
            link.call(put, attempt_timeout(2_000, 4_000)).await,
            Err(Attempt::TimedOut),
            "the deadline applies"
        );
        assert!(!link.is_open(), "the unsent bytes would delay other requests");
    }

    #[tokio::test(start_paused = true)]
    async fn long_poll_is_silent_without_ending_the_connection() {
        let (link, _far) = connected();
        let wait = Request::Wait(v1::Wait { key: "k".into(), wait_ms: 30_000, ..Default::default() });
        let poll = |timeout_ms| {
            link.long_poll(wait.clone(), link.reserve().unwrap(), attempt_timeout(timeout_ms, 60_000))
        };
        let began = Instant::now();
        assert_eq!(poll(10).await, Err(Attempt::TimedOut));
        assert!(began.elapsed() >= Duration::from_millis(30_010) && link.is_open());
        assert_eq!(link.poll_slots.available_permits(), IN_FLIGHT_MAX - 1, "the node still holds the poll");
        assert_eq!(poll(SILENCE_MS_MAX).await, Err(Attempt::TimedOut));
        assert!(!link.is_open(), "the response is overdue");
    }

    #[tokio::test(start_paused = true)]
    async fn queued_request_is_not_sent_with_little_time_left() {
        let (link, far) = connected();
        let put =
            Request::Put(v1::Put { value: vec![7; 2 * OUTGOING_BYTES_MAX].into(), ..Default::default() });
        let _node = tokio::spawn(answer(far, v1::WriteReply::default()));
        // The put blocks the queue for 6.4 s.
        let (written, expired, late) = tokio::join!(
            link.call(put, attempt_timeout(2_000, 60_000)),
            link.call(get(), attempt_timeout(2_000, 2_000)),
            link.call(get(), attempt_timeout(7_000, 7_000)),
        );
        assert!(written.is_ok());
        assert_eq!([expired, late], [Err(queued_too_long()), Err(queued_too_long())]);
    }

    #[test]
    fn only_ipv6_addresses_with_a_zone_are_split_into_host_and_port() {
        assert_eq!(with_zone("[fe80::1%eth0]:8080"), Some(("fe80::1%eth0", 8080)));
        for plain in ["[fe80::1]:8080", "node1:8080", "10.0.0.1:8080", "[fe80::1%eth0]"] {
            assert_eq!(with_zone(plain), None, "{plain}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn short_timeouts_close_the_connection_only_after_long_silence() {
        let (link, far) = connected();
        let began = Instant::now();
        let mut calls = 0;
        while link.is_open() && calls < 1_000 {
            assert_eq!(link.call(get(), attempt_timeout(10, 10)).await, Err(Attempt::TimedOut));
            calls += 1;
        }
        let silent = Duration::from_millis(SILENCE_MS_MAX);
        assert!((silent..2 * silent).contains(&began.elapsed()), "{calls} calls in {:?}", began.elapsed());
        drop(far);
    }
}
