//! Persistent connections to the cores of other nodes.
//!
//! A [`PeerLink`] owns one outgoing connection from this core to one core of another node. It reconnects after each
//! loss, with a jittered, growing backoff. Two kinds of traffic share it. Raft's one-way messages are dropped rather
//! than queued without limit, because Raft retransmits them. Requests have a deadline, and are matched with their
//! responses by correlation id.
//!
//! The other node sends only responses on this connection. It sends its own messages and requests on its own link.
//!
//! A link with a [`Supervisor`] also measures its round trip (`probes`), and avoids a faulty path (`paths`).

mod floors;
mod paths;
mod probes;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::{Future, pending, poll_fn};
use std::pin::pin;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_channel::oneshot;
use futures_util::future::{Either, select};
use krita_proto::error::ErrorCode;
use krita_proto::frame::{Flags, Frame, FrameError, FrameKind, FrameMessage, KindRole, RequestMessage};
use krita_proto::v1;
use krita_runtime::{Backoff, Instant, Notify, Runtime, TaskClass, jitter, timeout};

use crate::connect::ConnectOptions;
use crate::connection::{FrameReceiver, ReceiveError, Received};
use crate::memory::{Lane, MemoryBudget, UNMETERED_BYTES};
use crate::outgoing::{FrameSender, SendError};
use crate::peer::paths::{Alarms, Opened, Paths};
use crate::tunnel::Detour;
use crate::waiting::Waiters;

/// A connection that has lasted this long resets the backoff.
const STABLE_AFTER: Duration = Duration::from_secs(5);

/// How long a replaced connection may go without a response before it is closed, if its path was faulty and if it was
/// not.
const DRAIN_FAULTY: Duration = Duration::from_millis(250);
const DRAIN_HEALTHY: Duration = Duration::from_secs(5);

/// What a link between members needs from its core. The link's task calls it.
pub trait Supervisor {
    /// One of the detours that may reach the peer. Successive turns go through all of them.
    fn detour(&self, turn: u64) -> Option<Detour>;

    /// The next probe to send.
    fn probe(&self) -> v1::Probe;

    /// Receives the result of a probe.
    fn on_probed(&self, round_trip: Duration, reply: &v1::ProbeReply);
}

/// The settings of a link.
#[derive(Clone)]
pub struct PeerOptions {
    /// Where and how to connect, and the connection's limits.
    pub connect: ConnectOptions,
    /// Builds the hello for each new connection.
    pub hello: Rc<dyn Fn() -> v1::Hello>,
    /// Validates the peer's reply to the hello. An error ends the connection attempt, and is reported as the link's
    /// `problem`.
    pub check: Rc<HelloCheck>,
    /// Called whenever a connection is established or lost. The callback runs on the link's task, so it must be short.
    /// It may use the link.
    pub on_event: Rc<dyn Fn(LinkEvent)>,
    /// The pause before each attempt to reconnect.
    pub backoff: Backoff,
    /// The maximum number of requests that may be waiting for a response, including forwarded long polls.
    pub requests_max: usize,
    /// The budget to which large frames are charged. They are charged at once, and never wait for memory.
    pub memory: MemoryBudget,
    /// `None` for a link that sends no probes and takes no detours.
    pub supervisor: Option<Rc<dyn Supervisor>>,
}

/// Checks the answer to a hello; see [`PeerOptions::check`].
pub type HelloCheck = dyn Fn(&v1::HelloReply) -> Result<(), String>;

impl PeerOptions {
    /// Returns the default limits, with no check of the reply to the hello.
    pub fn new(connect: ConnectOptions, hello: Rc<dyn Fn() -> v1::Hello>) -> Self {
        Self {
            connect,
            hello,
            check: Rc::new(|_| Ok(())),
            on_event: Rc::new(|_| {}),
            backoff: Backoff::new(Duration::from_millis(20), Duration::from_secs(1)),
            requests_max: 4096 + 32 * 1024,
            memory: MemoryBudget::new(usize::MAX),
            supervisor: None,
        }
    }
}

/// What can happen to a link.
#[derive(Clone, Debug)]
pub enum LinkEvent {
    /// An attempt to connect directly has failed. The peer may be dead.
    Unreachable,
    /// A connection was established, or has replaced another. Contains the peer's reply to the hello.
    Connected(Box<v1::HelloReply>),
    /// The connection was lost: one-way messages queued on it may not have arrived.
    Lost {
        /// The reason, as human-readable text.
        problem: String,
    },
}

/// The state of a link, for health output.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct LinkState {
    /// There is a connection now.
    pub connected: bool,
    /// The most recent connection error. It is empty while the link is connected, and until the first attempt fails.
    pub problem: String,
    /// The number of the node through which the connection passes, unless it is direct.
    pub via_node: Option<u32>,
    /// The highest feature version that the peer supports, according to its last handshake.
    pub feature_max: u32,
    /// Connections made since the start.
    pub connections: u64,
    /// One-way messages that were dropped because there was no connection or its queue was full.
    pub bursts_dropped: u64,
}

/// Why a request failed.
#[derive(Clone, PartialEq, Debug, thiserror::Error)]
pub enum RequestError {
    /// The request was not sent, so it has had no effect.
    #[error("not sent: {0}")]
    NotSent(String),
    /// The request was sent, but the connection was lost before the response arrived. It may have been executed.
    #[error("no response: {0}")]
    Lost(String),
    /// The request was sent, but the deadline passed before the response arrived. It may have been executed, or may
    /// still be.
    #[error("timed out waiting for the response")]
    Timeout,
    /// The other side answered with an error.
    #[error("{}: {}", ErrorCode::from_number(.0.code), .0.message)]
    Refused(Box<v1::Error>),
    /// The answer does not match the request.
    #[error("the response does not match the request: {0}")]
    Answer(#[from] FrameError),
}

/// A persistent connection to one core of one node, which reconnects automatically. It is cheap to clone, and belongs
/// to this core.
pub struct PeerLink {
    inner: Rc<Inner>,
}

impl Clone for PeerLink {
    fn clone(&self) -> Self {
        Self { inner: self.inner.clone() }
    }
}

struct Inner {
    runtime: Runtime,
    options: PeerOptions,
    state: RefCell<LinkState>,
    /// The sending half of the current connection; `None` while disconnected.
    sender: RefCell<Option<FrameSender>>,
    next_correlation: Cell<u64>,
    /// The channels of the requests that wait for a response, by correlation id. There are at most `requests_max`, and
    /// all belong to the current connection, or to one that it has just replaced.
    awaiting: RefCell<BTreeMap<u64, oneshot::Sender<Result<Frame, RequestError>>>>,
    stopped: Cell<bool>,
    changed: Waiters,
    /// Wakes the probes.
    traffic: Notify,
    wants_probe: Cell<bool>,
    floors: floors::Floors,
}

impl PeerLink {
    /// Starts connecting.
    pub fn start(runtime: &Runtime, options: PeerOptions) -> Self {
        let inner = Rc::new(Inner {
            runtime: runtime.clone(),
            options,
            state: RefCell::default(),
            sender: RefCell::new(None),
            next_correlation: Cell::new(2),
            awaiting: RefCell::default(),
            stopped: Cell::new(false),
            changed: Waiters::default(),
            traffic: Notify::new(),
            wants_probe: Cell::new(false),
            floors: floors::Floors::default(),
        });
        runtime.spawn(TaskClass::Control, "peer-link", inner.clone().run());
        Self { inner }
    }

    /// The state of the link.
    pub fn state(&self) -> LinkState {
        self.inner.state.borrow().clone()
    }

    /// Sets the version floor that later forwarded requests and bundles carry.
    pub fn set_floor(&self, floor: u64) {
        self.inner.floors.floor.set(floor);
    }

    /// The highest version that the peer has reported in a response, or 0.
    pub fn reported_version(&self) -> u64 {
        self.inner.floors.reported.get()
    }

    /// Whether there is a connection now.
    pub fn is_connected(&self) -> bool {
        self.inner.sender.borrow().is_some()
    }

    /// Bytes that wait to be written; 0 without a connection.
    pub fn queued_bytes(&self) -> usize {
        self.inner.sender.borrow().as_ref().map_or(0, FrameSender::queued_bytes)
    }

    /// Bytes that the present connection has passed to the operating system.
    pub fn bytes_written(&self) -> u64 {
        self.inner.sender.borrow().as_ref().map_or(0, FrameSender::bytes_written)
    }

    /// Whether a request has been sent and still waits for its response.
    pub fn has_pending_requests(&self) -> bool {
        !self.inner.awaiting.borrow().is_empty()
    }

    /// Makes a supervised link send a probe soon. Requests do that by themselves, but one-way messages do not.
    #[inline]
    pub fn request_probe(&self) {
        if !self.inner.wants_probe.replace(true) {
            self.inner.traffic.notify();
        }
    }

    /// Sends a message that gets no answer. Returns false if it was dropped because there is no connection or its
    /// queue is full.
    pub fn send_one_way<M: FrameMessage>(&self, message: &M) -> bool {
        self.send_one_way_with(M::KIND, message.encoded_len(), |body| message.encode_raw(body))
    }

    /// Like [`PeerLink::send_one_way`], but waits while the first connection attempt is in progress.
    pub async fn send_one_way_when_connected<M: FrameMessage>(&self, message: &M) -> bool {
        self.inner.first_connection().await.is_ok() && self.send_one_way(message)
    }

    /// Like [`PeerLink::send_one_way`], for a body of exactly `body_bytes` bytes that `write` appends.
    pub fn send_one_way_with(
        &self,
        kind: FrameKind,
        body_bytes: usize,
        write: impl FnOnce(&mut BytesMut),
    ) -> bool {
        debug_assert_eq!(kind.role(), KindRole::OneWay);
        let sender = self.inner.sender.borrow();
        let sent = sender.as_ref().filter(|sender| sender.send_with(kind, body_bytes, write).is_ok());
        match sent {
            Some(sender) => self.inner.charge(sender, body_bytes),
            None => self.inner.state.borrow_mut().bursts_dropped += 1,
        }
        sent.is_some()
    }

    /// Sends a request and waits for its response, until `deadline` at the latest.
    ///
    /// While the first connection attempt is in progress, the request waits for it. Once the link is known to be down,
    /// requests fail at once. Dropping the future discards the response. It also asks the peer to stop a read, a write
    /// or a query, which may still be executed.
    pub async fn request<Q: RequestMessage>(
        &self,
        request: &Q,
        deadline: Instant,
    ) -> Result<Q::Reply, RequestError> {
        let send = |sender: &FrameSender, correlation| match Q::KIND == FrameKind::Bundle
            && self.inner.floors.floor.get() != 0
        {
            true => {
                self.inner.floors.send(sender, Q::KIND, Flags::NONE, correlation, &request.encode_to_vec())
            }
            false => sender.send(Flags::NONE, correlation, request),
        };
        let frame = self.exchange(Q::KIND, send, deadline).await?;
        frame.decode().map_err(RequestError::Answer)
    }

    /// Like [`PeerLink::request`], for a `Q` that is already encoded.
    pub async fn request_encoded<Q: RequestMessage>(
        &self,
        body: &[u8],
        deadline: Instant,
    ) -> Result<Q::Reply, RequestError> {
        let send =
            |sender: &FrameSender, correlation| sender.send_body(Q::KIND, Flags::NONE, correlation, body);
        let frame = self.exchange(Q::KIND, send, deadline).await?;
        frame.decode().map_err(RequestError::Answer)
    }

    /// Forwards a client's request unchanged, with the forwarded flag set. Returns the response unchanged: a reply
    /// frame or an `Error` frame. The response's correlation id belongs to this link, not to the client.
    pub async fn forward(
        &self,
        kind: FrameKind,
        body: &Bytes,
        deadline: Instant,
    ) -> Result<Frame, RequestError> {
        let send = |sender: &FrameSender, correlation| {
            self.inner.floors.send(sender, kind, Flags::FORWARDED, correlation, body)
        };
        match self.exchange(kind, send, deadline).await {
            Err(RequestError::Refused(error)) => Ok(Frame {
                kind: FrameKind::Error,
                flags: Flags::NONE,
                correlation: 0,
                body: prost::Message::encode_to_vec(&*error).into(),
            }),
            other => other,
        }
    }

    /// Closes the connection and stops reconnecting. Queued frames are still sent, but outstanding responses are lost.
    pub fn stop(&self) {
        self.inner.stopped.set(true);
        if let Some(sender) = &*self.inner.sender.borrow() {
            sender.close("the connection was shut down");
        }
        self.inner.changed.wake_all();
    }

    async fn probe(&self, probe: &v1::Probe, deadline: Instant) -> Result<v1::ProbeReply, RequestError> {
        let send = |sender: &FrameSender, correlation| sender.send(Flags::NONE, correlation, probe);
        Ok(self.round_trip(FrameKind::Probe, send, deadline).await?.decode()?)
    }

    /// Like [`Self::round_trip`], for a request that counts as traffic.
    fn exchange(
        &self,
        kind: FrameKind,
        send: impl Fn(&FrameSender, u64) -> Result<(), SendError>,
        deadline: Instant,
    ) -> impl Future<Output = Result<Frame, RequestError>> {
        self.inner.traffic.notify();
        self.round_trip(kind, send, deadline)
    }

    async fn round_trip(
        &self,
        kind: FrameKind,
        send: impl Fn(&FrameSender, u64) -> Result<(), SendError>,
        deadline: Instant,
    ) -> Result<Frame, RequestError> {
        let clock = &self.inner.runtime;
        let sent = timeout(clock, deadline.since(clock.now()), self.send_request(kind, send)).await;
        let (_awaited, answer) = sent.unwrap_or_else(|_| {
            Err(RequestError::NotSent(
                "timed out waiting for a connection or for space in its send queue".into(),
            ))
        })?;
        let frame = timeout(clock, deadline.since(clock.now()), answer)
            .await
            .map_err(|_| RequestError::Timeout)?
            .unwrap_or_else(|_| Err(RequestError::Lost("the connection was closed".into())))?;
        if frame.kind == FrameKind::Error {
            return Err(RequestError::Refused(Box::new(frame.decode()?)));
        }
        Ok(frame)
    }

    /// Queues a request once there is a connection with capacity. If the future is dropped, nothing has been sent.
    async fn send_request(
        &self,
        kind: FrameKind,
        send: impl Fn(&FrameSender, u64) -> Result<(), SendError>,
    ) -> Result<(Awaited, oneshot::Receiver<Result<Frame, RequestError>>), RequestError> {
        let inner = &self.inner;
        loop {
            let sender = inner.first_connection().await.map_err(RequestError::NotSent)?;
            let correlation = inner.next_correlation.get();
            let queued_before = sender.queued_bytes();
            match send(&sender, correlation) {
                Err(SendError::Full) => sender.writable().await,
                Err(error) => return Err(RequestError::NotSent(error.to_string())),
                Ok(()) => {
                    inner.charge(&sender, sender.queued_bytes() - queued_before);
                    inner.next_correlation.set(correlation + 1);
                    let (give, take) = oneshot::channel();
                    inner.awaiting.borrow_mut().insert(correlation, give);
                    return Ok((Awaited { inner: inner.clone(), kind, correlation }, take));
                }
            }
        }
    }
}

fn unexpected(kind: FrameKind) -> String {
    format!("received a {kind} frame where a response was expected")
}

/// Whether a request is of no use without its caller. The steps of a commit must finish, and long polls are idle.
fn is_cancelable(kind: FrameKind) -> bool {
    use FrameKind::{Batch, Bundle, Delete, Get, Put, QueryNode, QueryShards, Scan, Transact};
    matches!(kind, Get | Scan | Put | Delete | Batch | Transact | Bundle | QueryNode | QueryShards)
}

/// A guard that removes a request's entry from `awaiting` when the request is dropped, and cancels it at the peer.
struct Awaited {
    inner: Rc<Inner>,
    kind: FrameKind,
    correlation: u64,
}

impl Drop for Awaited {
    fn drop(&mut self) {
        let is_unanswered = self.inner.awaiting.borrow_mut().remove(&self.correlation).is_some();
        if is_unanswered
            && is_cancelable(self.kind)
            && let Some(sender) = &*self.inner.sender.borrow()
        {
            // If the queue is full, or the connection has been replaced, the request ends at its deadline.
            let _ = sender.send(Flags::NONE, 0, &v1::CancelRequest { correlation: self.correlation });
        }
    }
}

impl Inner {
    /// Charges a large frame that was just queued to the memory budget, until it has been written.
    fn charge(&self, sender: &FrameSender, bytes: usize) {
        if bytes > UNMETERED_BYTES {
            sender.hold(self.options.memory.charge(Lane::Peers, bytes));
        }
    }

    /// Returns the connection's sender. If there is no connection, waits for one, unless the link has already reported
    /// an error.
    async fn first_connection(&self) -> Result<FrameSender, String> {
        poll_fn(|context| {
            if let Some(sender) = &*self.sender.borrow() {
                if self.awaiting.borrow().len() >= self.options.requests_max {
                    return Poll::Ready(Err("too many requests are waiting for a response".to_owned()));
                }
                return Poll::Ready(Ok(sender.clone()));
            }
            if self.stopped.get() {
                return Poll::Ready(Err("the connection was shut down".to_owned()));
            }
            let problem = self.state.borrow().problem.clone();
            if !problem.is_empty() {
                return Poll::Ready(Err(problem));
            }
            self.changed.register(context);
            Poll::Pending
        })
        .await
    }

    async fn run(self: Rc<Self>) {
        let (paths, mut failures) = (Paths::new(&self.runtime, &self.options), 0_u32);
        while !self.stopped.get() {
            let Some(problem) = self.unless_stopped(self.connect_once(&paths, &mut failures)).await else {
                break;
            };
            self.state.borrow_mut().problem = problem;
            self.changed.wake_all();
            failures = failures.saturating_add(1);
            let pause = jitter(self.options.backoff.delay(failures), self.runtime.random_u64());
            if self.unless_stopped(self.runtime.sleep(pause)).await.is_none() {
                break;
            }
        }
        self.disconnected("the connection was shut down");
    }

    /// Connects, and runs until the connection is lost. Returns what ended it.
    async fn connect_once(self: &Rc<Self>, paths: &Paths<'_>, failures: &mut u32) -> String {
        let mut opened = match paths.connect(*failures).await {
            Ok(opened) => opened,
            Err(problem) => return problem,
        };
        let connected_at = self.runtime.now();
        let problem = loop {
            let Opened { connection, reply, detour } = opened;
            let boot_id = reply.node.as_ref().map_or(0, |node| node.boot_id);
            if paths.on_connected(boot_id) {
                // The backoff of the previous process must not delay the detection of this one's crash.
                *failures = 0;
            }
            let (receiver, sender) = connection.split();
            self.connected(sender, reply, detour.as_ref());
            let answers = Box::pin(self.clone().receive_answers(receiver));
            match select(answers, pin!(self.supervise(paths, detour.as_ref()))).await {
                Either::Left((problem, _)) => {
                    if detour.is_none() {
                        paths.on_lost(self.runtime.now().since(connected_at));
                    }
                    break problem;
                }
                Either::Right((better, answers)) => {
                    self.drain(answers, if better.detour.is_some() { DRAIN_FAULTY } else { DRAIN_HEALTHY });
                    opened = better;
                }
            }
        };
        if self.runtime.now().since(connected_at) >= STABLE_AFTER {
            *failures = 0;
        }
        self.disconnected(&problem);
        (self.options.on_event)(LinkEvent::Lost { problem: problem.clone() });
        problem
    }

    fn connected(&self, sender: FrameSender, reply: v1::HelloReply, detour: Option<&Detour>) {
        *self.sender.borrow_mut() = Some(sender);
        {
            let mut state = self.state.borrow_mut();
            state.connected = true;
            state.via_node = detour.map(|detour| detour.via_node);
            state.feature_max = reply.feature_version_max;
            state.connections += 1;
            state.problem.clear();
        }
        // The probes of the previous connection may have consumed the notification.
        self.wants_probe.set(false);
        self.changed.wake_all();
        (self.options.on_event)(LinkEvent::Connected(Box::new(reply)));
    }

    /// Probes the current connection, and completes when a better one is open.
    async fn supervise(self: &Rc<Self>, paths: &Paths<'_>, detour: Option<&Detour>) -> Opened {
        let Some(supervisor) = &self.options.supervisor else { return pending().await };
        let alarms = Alarms::default();
        let probes = probes::run(PeerLink { inner: self.clone() }, &**supervisor, &alarms);
        select(pin!(probes), pin!(paths.find_better(detour, &alarms))).await.factor_first().0
    }

    /// Receives the last responses of a connection that is being replaced, and then fails its remaining requests. They
    /// are never sent again, because the peer may have executed them.
    fn drain(self: &Rc<Self>, answers: impl Future + 'static, limit: Duration) {
        // The caller installs the new connection before it yields, so all lower ids belong to earlier ones.
        let (link, first_new) = (self.clone(), self.next_correlation.get());
        self.runtime.spawn(TaskClass::Foreground, "peer-link-drain", async move {
            let (mut answers, pending) =
                (pin!(answers), || link.awaiting.borrow().range(..first_new).count());
            let mut before = usize::MAX;
            while pending() < before {
                before = pending();
                if timeout(&link.runtime, limit, &mut answers).await.is_ok() {
                    break;
                }
            }
            // A request whose channel is dropped fails as lost.
            link.awaiting.borrow_mut().retain(|correlation, _| *correlation >= first_new);
        });
    }

    /// Delivers responses to their requests until the connection ends.
    async fn receive_answers(self: Rc<Self>, mut receiver: FrameReceiver) -> String {
        loop {
            let mut frame = match receiver.receive_within(&self.options.memory).await {
                Ok(Received::Frame(frame, _)) => frame,
                Ok(Received::Rejected { kind, .. }) => return unexpected(kind),
                Err(ReceiveError::Ended(reason)) => return reason.to_string(),
                Err(error) => return error.to_string(),
            };
            match frame.kind.role() {
                KindRole::Reply if frame.correlation == 0 => {
                    let reason = frame.decode::<v1::Error>().map(|error| error.message);
                    return reason.unwrap_or_else(|error| error.to_string());
                }
                KindRole::Reply => {
                    self.floors.on_response(&mut frame);
                    // A request that has timed out no longer has an entry.
                    if let Some(give) = self.awaiting.borrow_mut().remove(&frame.correlation) {
                        let _ = give.send(Ok(frame));
                    }
                }
                KindRole::Request | KindRole::OneWay => return unexpected(frame.kind),
            }
        }
    }

    /// Fails everything that depended on the connection.
    fn disconnected(&self, problem: &str) {
        *self.sender.borrow_mut() = None;
        {
            let mut state = self.state.borrow_mut();
            state.connected = false;
            state.via_node = None;
            state.problem = problem.to_owned();
        }
        let awaiting = std::mem::take(&mut *self.awaiting.borrow_mut());
        for give in awaiting.into_values() {
            let _ = give.send(Err(RequestError::Lost(problem.to_owned())));
        }
        self.changed.wake_all();
    }

    /// Runs a future until it completes or the link is stopped.
    async fn unless_stopped<T>(&self, future: impl Future<Output = T>) -> Option<T> {
        let mut future = pin!(future);
        poll_fn(|context| {
            if self.stopped.get() {
                return Poll::Ready(None);
            }
            self.changed.register(context);
            future.as_mut().poll(context).map(Some)
        })
        .await
    }
}
