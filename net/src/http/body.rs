//! The two kinds of body: an [`IncomingBody`] is read from a connection, an [`OutgoingBody`] is written to one. Both
//! move in chunks, with back-pressure and within limits.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http_body::{Body as _, Frame, SizeHint};
use krita_runtime::{Instant, TaskClass, timeout};

use super::monitor::{Active, Monitor, Started};
use super::multiplex::{ExtraStream, Multiplex};
use super::{HeaderMap, HttpPeer, HttpVersion};
use crate::connection::FRAME_BYTES_PER_SECOND_MIN;
use crate::memory::{Lane, MemoryBudget, ReadPace, Reservation, WAIT_MAX};

/// The largest chunk of a response that is passed to a connection at once. HTTP/2 buffers a whole chunk, however small
/// the peer's window is.
const CHUNK_BYTES_MAX: usize = 64 * 1024;

/// The largest chunk of a response that the client may pause. It is smaller than `CHUNK_BYTES_MAX`, because a
/// connection can have thousands of such streams.
const PAUSABLE_CHUNK_BYTES_MAX: usize = 8 * 1024;

/// An HTTP/2 response up to this size needs no reservation. A larger one holds its reservation until it has left h2's
/// send buffer, where it can stay long after its request has ended.
pub(super) const UNMETERED_HTTP2_BYTES: usize = 2 * 1024;

/// A request body up to this size needs no reservation in the core's budget. The connection limit and
/// [`ExtraStream::reserve_body`] bound the total size of such bodies.
const UNMETERED_BODY_BYTES: usize = 16 * 1024;

/// The initial reservation for a body of unknown length. A body that grows beyond this reserves its maximum allowed
/// size.
const UNKNOWN_LENGTH_BYTES: usize = 1024 * 1024;

/// How many requests of one connection may wait for memory. Over HTTP/2, each waiting request fills its stream's
/// flow-control window. Together they must leave part of the connection's window free for the admitted requests.
const WAITING_BODIES_MAX: u32 = 2;

/// How long an unused HTTP/2 body is read and discarded. Doing so delays no other request.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a body could not be read.
#[derive(Debug, thiserror::Error)]
pub enum BodyError {
    /// The body exceeds its size limit.
    #[error("the body has more than {0} bytes")]
    TooLarge(usize),
    /// The body arrived too slowly.
    #[error("the body did not arrive in time")]
    Timeout,
    /// The body does not fit into the core's memory budget.
    #[error("cannot accept the request: the node's memory for requests in flight is full; retry later")]
    Overloaded,
    /// The other side stopped sending, or broke the rules of HTTP.
    #[error("the request body is incomplete: {0}")]
    Broken(#[from] hyper::Error),
    /// The peer reset the stream before the end of the body.
    #[error("the request body is incomplete: its stream was reset")]
    Reset,
}

/// The limits and shared state for the incoming bodies of one connection.
pub(super) struct BodyRules {
    pub(super) monitor: Rc<Monitor>,
    pub(super) budget: MemoryBudget,
    /// See [`MemoryOwner`].
    pub(super) owner: Cell<u64>,
    pub(super) peer: HttpPeer,
    /// The number of bodies that are waiting for memory, at most [`WAITING_BODIES_MAX`].
    pub(super) waiting: Cell<u32>,
    pub(super) multiplex: Rc<Multiplex>,
}

/// Names the owner to which a connection's large bodies are charged in the memory budget. It is that of the latest
/// request, so it is approximate if several tokens share one HTTP/2 connection.
pub struct MemoryOwner(Rc<BodyRules>);

impl MemoryOwner {
    /// Sets the owner, once a request has been authenticated.
    pub fn set(&self, owner: u64) {
        self.0.owner.set(owner);
    }

    /// The owner's handle to the core's memory budget, for data that is derived from a body.
    pub fn budget(&self) -> MemoryBudget {
        self.0.owned_budget()
    }
}

impl BodyRules {
    pub(super) fn owned_budget(&self) -> MemoryBudget {
        self.budget.for_owner(self.owner.get())
    }
}

/// The body of a request that is being received.
pub struct IncomingBody {
    inner: hyper::body::Incoming,
    rules: Rc<BodyRules>,
    /// Identifies the body to the connection's monitor.
    number: u64,
    /// When reading began. The time before the service starts to read does not count against the sender.
    began: Option<Instant>,
    received: usize,
    started: Started,
    pub(super) extra: Option<Rc<ExtraStream>>,
}

impl IncomingBody {
    pub(super) fn new(inner: hyper::body::Incoming, rules: Rc<BodyRules>, started: Started) -> Self {
        let number = rules.monitor.body_began(&inner);
        Self { inner, rules, number, began: None, received: 0, started, extra: None }
    }

    /// Where the request came from. This is stored in the body because a request extension would cost three
    /// allocations.
    pub fn peer(&self) -> HttpPeer {
        self.rules.peer
    }

    /// The owner of the memory of this body and of its response.
    pub fn memory_owner(&self) -> MemoryOwner {
        MemoryOwner(self.rules.clone())
    }

    /// Whether there is nothing more to read.
    pub fn is_end(&self) -> bool {
        self.inner.is_end_stream()
    }

    /// The length given in the headers, if there is one and nothing has been read yet.
    pub fn announced_length(&self) -> Option<u64> {
        self.inner.size_hint().exact()
    }

    /// Discards the rest of an HTTP/2 body while the response is being sent. Dropping the body would reset the stream,
    /// and a client that is still sending could see the reset instead of the response.
    pub fn discard(mut self) {
        let monitor = self.rules.monitor.clone();
        if monitor.version == HttpVersion::One || self.is_end() {
            return;
        }
        monitor.clock.clone().spawn(TaskClass::Background, "http-discard", async move {
            let discard = async {
                while let Some(Ok(_)) = poll_fn(|context| Pin::new(&mut self.inner).poll_frame(context)).await
                {
                    monitor.body_moved();
                }
            };
            // Dropping this future is safe, because it does no file I/O. A client that sends for longer gets a reset.
            let _ = timeout(&monitor.clock, DISCARD_TIMEOUT, discard).await;
        });
    }

    /// The next chunk, or `None` at the end. Trailers are dropped.
    ///
    /// # Errors
    /// See [`BodyError`]. After an error nothing more can be read.
    pub async fn chunk(&mut self) -> Result<Option<Bytes>, BodyError> {
        let monitor = self.rules.monitor.clone();
        let bytes_max = monitor.options.body_bytes_max;
        if self.announced_length().is_some_and(|length| length > bytes_max as u64) {
            return Err(BodyError::TooLarge(bytes_max));
        }
        let began = *self.began.get_or_insert_with(|| monitor.clock.now());
        loop {
            let seconds = (self.received / FRAME_BYTES_PER_SECOND_MIN) as u64;
            let on_pace = began + Duration::from_secs(seconds);
            let mut alarm = None;
            let inner = &mut self.inner;
            let polled = poll_fn(|context| {
                if let Poll::Ready(frame) = Pin::new(&mut *inner).poll_frame(context) {
                    return Poll::Ready(Ok(frame));
                }
                // Most bodies have arrived already, and need no timer.
                let left = || {
                    let now = monitor.clock.now();
                    monitor.clock.sleep((on_pace.min(now) + monitor.options.body_timeout).since(now))
                };
                alarm.get_or_insert_with(left).as_mut().poll(context).map(|()| Err(BodyError::Timeout))
            });
            let frame = polled.await?.transpose().inspect_err(|_| monitor.cancelled(self.started))?;
            if frame.is_none() || self.is_end() {
                monitor.body_ended(self.number);
            }
            let Some(frame) = frame else {
                // hyper ends a body normally if its stream is reset with `NO_ERROR`, so check that the body is
                // complete.
                let is_cut_off = monitor.version == HttpVersion::Two && !self.inner.is_end_stream();
                if is_cut_off {
                    monitor.cancelled(self.started);
                }
                return if is_cut_off { Err(BodyError::Reset) } else { Ok(None) };
            };
            let Ok(data) = frame.into_data() else { continue };
            self.received += data.len();
            monitor.body_moved();
            if self.received > bytes_max {
                return Err(BodyError::TooLarge(bytes_max));
            }
            self.reserve_unmetered(self.received)?;
            return Ok(Some(data));
        }
    }

    /// The whole body, if it has at most `bytes_max` bytes (and no more than the connection allows in general). Its
    /// memory is reserved before it is read, and stays reserved until its last slice is dropped.
    ///
    /// # Errors
    /// See [`BodyError`].
    pub async fn collect(mut self, bytes_max: usize) -> Result<Bytes, BodyError> {
        let collected = self.collect_prefixed(bytes_max, |_| Ok(None)).await;
        if matches!(collected, Err(BodyError::Overloaded)) {
            self.discard();
        }
        collected
    }

    /// Like [`Self::collect`], for a body whose first bytes state its length. `length_of` parses the length from those
    /// bytes before memory is reserved for it, and may reject the body.
    ///
    /// # Errors
    /// See [`BodyError`].
    pub async fn collect_prefixed(
        &mut self,
        bytes_max: usize,
        length_of: impl Fn(&[u8]) -> Result<Option<usize>, BodyError>,
    ) -> Result<Bytes, BodyError> {
        let bytes_max = bytes_max.min(self.rules.monitor.options.body_bytes_max);
        let announced = usize::try_from(self.announced_length().unwrap_or(0)).unwrap_or(usize::MAX);
        if announced > bytes_max {
            return Err(BodyError::TooLarge(bytes_max));
        }
        let mut reservation = None;
        if announced > UNMETERED_BODY_BYTES {
            reservation = Some(self.reserve(announced).await?);
        }
        self.reserve_unmetered(announced)?;
        let mut bytes = BytesMut::with_capacity(announced);
        while let Some(chunk) = self.chunk().await? {
            let length = bytes.len() + chunk.len();
            if length > bytes_max {
                return Err(BodyError::TooLarge(bytes_max));
            }
            bytes.extend_from_slice(&chunk);
            if length > reservation.as_ref().map_or(UNMETERED_BODY_BYTES, Reservation::bytes) {
                let guess = if length <= UNKNOWN_LENGTH_BYTES { UNKNOWN_LENGTH_BYTES } else { bytes_max };
                let stated = length_of(&bytes)?.filter(|stated| *stated >= length);
                let expected = stated.unwrap_or(guess).min(bytes_max);
                reservation = Some(self.reserve(expected).await?);
                if stated.is_some() {
                    bytes.reserve(expected - length);
                }
            }
        }
        if let Some(extra) = &self.extra {
            Box::pin(extra.start(&self.rules.monitor)).await;
        }
        Ok(match reservation {
            Some(mut reservation) => {
                reservation.shrink_to(bytes.capacity());
                reservation.attach(bytes)
            }
            None => bytes.freeze(),
        })
    }

    /// Does nothing unless the request is on an extra stream. Charges that stream for the part of a `bytes`-sized body
    /// that the core's budget does not cover.
    fn reserve_unmetered(&self, bytes: usize) -> Result<(), BodyError> {
        match self.extra.as_ref().is_none_or(|extra| extra.reserve_body(bytes.min(UNMETERED_BODY_BYTES))) {
            true => Ok(()),
            false => Err(BodyError::Overloaded),
        }
    }

    /// Reserves memory for the body. The time spent waiting does not count toward the sender's timeouts.
    async fn reserve(&mut self, bytes: usize) -> Result<Reservation, BodyError> {
        let (rules, lane) = (&*self.rules, Lane::of_request(bytes));
        let upload = self
            .extra
            .as_ref()
            .and_then(|extra| extra.reserve_upload(bytes, rules.owner.get(), &rules.monitor.options));
        if let Some(reservation) = upload {
            return Ok(reservation);
        }
        if rules.waiting.get() >= WAITING_BODIES_MAX {
            return rules.owned_budget().try_reserve(lane, bytes).ok_or(BodyError::Overloaded);
        }
        let _waiting = Waiting::new(&rules.waiting);
        let clock = &rules.monitor.clock;
        let before = clock.now();
        let reservation = rules.owned_budget().reserve_until(lane, bytes, || clock.sleep(WAIT_MAX)).await;
        self.began = self.began.map(|began| began + clock.now().since(before));
        reservation.ok_or(BodyError::Overloaded)
    }
}

/// A guard that counts a body as waiting for memory, until it is dropped.
struct Waiting<'a>(&'a Cell<u32>);

impl<'a> Waiting<'a> {
    fn new(count: &'a Cell<u32>) -> Self {
        count.set(count.get() + 1);
        Self(count)
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.set(self.0.get() - 1);
    }
}

impl fmt::Debug for IncomingBody {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("IncomingBody").field("received", &self.received).finish_non_exhaustive()
    }
}

/// The body of a response.
pub struct OutgoingBody {
    content: Content,
    /// The response's accounting against the connection's limits; `None` until the body is passed to a connection.
    watched: Option<Watched>,
}

/// Counts a response toward the limits of its connection and its core, until it has been sent or dropped.
struct Watched {
    active: Active,
    rules: Rc<BodyRules>,
    reserved: Option<(Reservation, ReadPace)>,
}

impl Watched {
    /// Accounts for a chunk that the connection takes from `content`.
    fn take(&mut self, chunk: Bytes, content: &Content) -> Result<Bytes, Aborted> {
        let monitor = &self.rules.monitor;
        if matches!(content, Content::Channel(receiver) if receiver.state.borrow().may_pause()) {
            monitor.body_moved();
            // Copy the chunk, because a slice held by h2 would keep the whole queued buffer in memory.
            return Ok(Bytes::copy_from_slice(&chunk));
        }
        monitor.taken(chunk.len());
        if let Some((reservation, pace)) = &mut self.reserved
            && pace.is_too_slow(reservation, chunk.len(), monitor.clock.now())
        {
            return Err(Aborted);
        }
        if monitor.version == HttpVersion::One {
            return Ok(chunk);
        }
        match content {
            Content::Whole { bytes, .. } => Ok(match self.reserved.take_if(|_| bytes.is_empty()) {
                Some((reservation, _)) => reservation.attach(chunk),
                None => chunk,
            }),
            Content::Channel(_) if chunk.len() <= UNMETERED_HTTP2_BYTES => Ok(Bytes::copy_from_slice(&chunk)),
            Content::Channel(_) => {
                Ok(self.rules.multiplex.reserve_response(chunk.len()).ok_or(Aborted)?.attach(chunk.to_vec()))
            }
        }
    }
}

enum Content {
    Whole { bytes: Bytes, trailers: Option<HeaderMap> },
    Channel(Receiver),
}

impl fmt::Debug for OutgoingBody {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OutgoingBody").field("waiting_bytes", &self.waiting_bytes()).finish_non_exhaustive()
    }
}

impl OutgoingBody {
    /// Creates an empty body.
    pub fn empty() -> Self {
        Self::full(Bytes::new())
    }

    /// Creates a body from its complete content.
    pub fn full(bytes: Bytes) -> Self {
        Self::new(Content::Whole { bytes, trailers: None })
    }

    /// Creates a body from its complete content and trailers. The response has no `Date` and no `Content-Length`: gRPC
    /// uses neither, and HPACK would encode both for every call.
    pub fn with_trailers(bytes: Bytes, trailers: HeaderMap) -> Self {
        Self::new(Content::Whole { bytes, trailers: Some(trailers) })
    }

    /// A body that is produced while it is being sent. [`BodySender::send`] waits for the other side, so at most one
    /// chunk is waiting.
    pub fn channel() -> (BodySender, Self) {
        let state = Rc::new(RefCell::new(Channel::default()));
        (BodySender { state: state.clone() }, Self::new(Content::Channel(Receiver { state })))
    }

    fn new(content: Content) -> Self {
        Self { content, watched: None }
    }

    /// Makes the body count toward the limits of its connection and its core.
    pub(super) fn watch(&mut self, active: Active, rules: Rc<BodyRules>, reservation: Option<Reservation>) {
        if let Content::Channel(receiver) = &self.content {
            receiver.state.borrow_mut().monitor = Some(active.monitor().clone());
        }
        active.monitor().waits(self.waiting_bytes());
        let reserved = reservation.map(|reservation| {
            let monitor = active.monitor();
            let pace = ReadPace::new(&reservation, monitor.clock.now() + monitor.options.body_timeout);
            (reservation, pace)
        });
        self.watched = Some(Watched { active, rules, reserved });
    }

    /// Whether the body was created by [`Self::with_trailers`] and has not been sent yet.
    pub(super) fn has_trailers(&self) -> bool {
        matches!(self.content, Content::Whole { trailers: Some(_), .. })
    }

    /// The number of bytes that the peer has not accepted yet; 0 for a stream that may pause.
    pub(super) fn waiting_bytes(&self) -> usize {
        match &self.content {
            Content::Whole { bytes, .. } => bytes.len(),
            Content::Channel(receiver) => receiver.state.borrow().waiting_bytes(),
        }
    }
}

/// The body was aborted while it was being sent. The stream is reset or the connection closed, so that the client
/// cannot mistake the partial body for a complete one.
#[derive(Debug, thiserror::Error)]
#[error("the response was aborted before it was complete")]
pub struct Aborted;

impl http_body::Body for OutgoingBody {
    type Data = Bytes;
    type Error = Aborted;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Aborted>>> {
        let Self { content, watched } = &mut *self;
        let polled = match content {
            Content::Whole { bytes, trailers } if bytes.is_empty() => {
                Poll::Ready(trailers.take().map(|trailers| Ok(Frame::trailers(trailers))))
            }
            Content::Whole { bytes, .. } => {
                let chunk = bytes.split_to(bytes.len().min(CHUNK_BYTES_MAX));
                Poll::Ready(Some(Ok(Frame::data(chunk))))
            }
            Content::Channel(receiver) => receiver.state.borrow_mut().poll_frame(context),
        };
        let Some(watched) = watched else { return polled };
        watched.active.sending();
        let Poll::Ready(Some(Ok(frame))) = polled else { return polled };
        Poll::Ready(Some(match frame.into_data() {
            Ok(chunk) => watched.take(chunk, content).map(Frame::data),
            Err(trailers) => Ok(trailers),
        }))
    }

    fn is_end_stream(&self) -> bool {
        match &self.content {
            Content::Whole { bytes, trailers } => bytes.is_empty() && trailers.is_none(),
            Content::Channel(receiver) => receiver.state.borrow().is_end(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.content {
            Content::Whole { bytes, trailers: None } => SizeHint::with_exact(bytes.len() as u64),
            Content::Whole { trailers: Some(_), .. } | Content::Channel(_) => SizeHint::default(),
        }
    }
}

impl Drop for OutgoingBody {
    fn drop(&mut self) {
        if let Some(watched) = &self.watched {
            watched.active.monitor().taken(self.waiting_bytes());
        }
    }
}

/// The channel between a [`BodySender`] and its body.
#[derive(Default)]
struct Channel {
    monitor: Option<Rc<Monitor>>,
    queue: VecDeque<Bytes>,
    ending: Option<Ending>,
    /// The connection has dropped the body.
    reader_gone: bool,
    allows_pauses: bool,
    reader: Option<Waker>,
    sender: Option<Waker>,
}

enum Ending {
    Finished(Option<HeaderMap>),
    Aborted,
    /// Everything has been read.
    Taken,
}

impl Channel {
    /// Whether the client may stop reading this body. That is never allowed over HTTP/1.1, where an unread response
    /// stalls the whole connection.
    fn may_pause(&self) -> bool {
        self.allows_pauses && self.monitor.as_ref().is_some_and(|monitor| monitor.version == HttpVersion::Two)
    }

    /// The bytes that count toward the connection's limits.
    fn waiting_bytes(&self) -> usize {
        if self.may_pause() { 0 } else { self.queue.iter().map(Bytes::len).sum() }
    }

    fn is_end(&self) -> bool {
        self.queue.is_empty() && matches!(self.ending, Some(Ending::Finished(None) | Ending::Taken))
    }

    fn poll_frame(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Aborted>>> {
        let bytes_max = if self.may_pause() { PAUSABLE_CHUNK_BYTES_MAX } else { CHUNK_BYTES_MAX };
        if let Some(front) = self.queue.front_mut() {
            let chunk = front.split_to(front.len().min(bytes_max));
            if front.is_empty() {
                self.queue.pop_front();
                wake(&mut self.sender);
            }
            return Poll::Ready(Some(Ok(Frame::data(chunk))));
        }
        match self.ending.take() {
            None => {
                self.reader = Some(context.waker().clone());
                Poll::Pending
            }
            Some(ending) => {
                self.ending = Some(Ending::Taken);
                Poll::Ready(match ending {
                    Ending::Finished(Some(trailers)) => Some(Ok(Frame::trailers(trailers))),
                    Ending::Finished(None) | Ending::Taken => None,
                    Ending::Aborted => Some(Err(Aborted)),
                })
            }
        }
    }
}

fn wake(waker: &mut Option<Waker>) {
    if let Some(waker) = waker.take() {
        waker.wake();
    }
}

struct Receiver {
    state: Rc<RefCell<Channel>>,
}

impl Drop for Receiver {
    fn drop(&mut self) {
        let mut state = self.state.borrow_mut();
        state.reader_gone = true;
        state.queue.clear();
        wake(&mut state.sender);
    }
}

/// The client no longer reads the body, so the producer should stop.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the client is no longer reading the response")]
pub struct ReaderGone;

/// Produces a body while it is being sent. If it is dropped without [`BodySender::finish`], the other side can see
/// that the body is incomplete.
pub struct BodySender {
    state: Rc<RefCell<Channel>>,
}

impl BodySender {
    /// Lets an HTTP/2 client stop reading this body for as long as it wants, without delaying or closing its
    /// connection. The caller must bound the memory of what it sends, and call this before it sends anything.
    pub fn allow_pauses(&mut self) {
        let mut state = self.state.borrow_mut();
        assert!(state.queue.is_empty(), "queued bytes already count toward the connection's limits");
        state.allows_pauses = true;
    }

    /// Aborts the body and frees the queued chunks. When the client continues reading, it sees that the body is
    /// incomplete.
    pub fn abort(&mut self) {
        let mut state = self.state.borrow_mut();
        if let Some(monitor) = &state.monitor {
            monitor.taken(state.waiting_bytes());
        }
        state.queue.clear();
        state.ending = Some(Ending::Aborted);
        wake(&mut state.reader);
    }

    /// Queues a chunk, and waits until the other side has started to read it.
    ///
    /// # Errors
    /// [`ReaderGone`], which may also happen while it waits.
    pub async fn send(&mut self, bytes: Bytes) -> Result<(), ReaderGone> {
        if !bytes.is_empty() {
            let mut state = self.state.borrow_mut();
            if state.reader_gone {
                return Err(ReaderGone);
            }
            if let Some(monitor) = state.monitor.as_ref().filter(|_| !state.may_pause()) {
                monitor.waits(bytes.len());
            }
            state.queue.push_back(bytes);
            wake(&mut state.reader);
        }
        poll_fn(|context| {
            let mut state = self.state.borrow_mut();
            if state.reader_gone {
                return Poll::Ready(Err(ReaderGone));
            }
            if state.queue.is_empty() {
                return Poll::Ready(Ok(()));
            }
            state.sender = Some(context.waker().clone());
            Poll::Pending
        })
        .await
    }

    /// Completes when the client has disconnected or cancelled, or has read the whole body.
    pub async fn reader_gone(&mut self) {
        poll_fn(|context| {
            let mut state = self.state.borrow_mut();
            if state.reader_gone {
                return Poll::Ready(());
            }
            state.sender = Some(context.waker().clone());
            Poll::Pending
        })
        .await;
    }

    /// Ends the body, with trailers if there are any.
    pub fn finish(self, trailers: Option<HeaderMap>) {
        let mut state = self.state.borrow_mut();
        state.ending = Some(Ending::Finished(trailers));
        wake(&mut state.reader);
    }
}

impl Drop for BodySender {
    fn drop(&mut self) {
        let mut state = self.state.borrow_mut();
        if state.ending.is_none() {
            state.ending = Some(Ending::Aborted);
            wake(&mut state.reader);
        }
    }
}
