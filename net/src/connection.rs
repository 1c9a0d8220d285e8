//! A framed connection: one task receives, and any task of the core can send.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::io::AsyncRead;
use krita_proto::error::ErrorCode;
use krita_proto::frame::{
    BODY_BYTES_MAX, Flags, Frame, FrameError, FrameKind, FrameReader, HELLO_BODY_BYTES_MAX,
};
use krita_proto::v1;
use krita_runtime::{Instant, Runtime, Stream, TaskClass, timeout};

use crate::memory::{Lane, MemoryBudget, Reservation, UNMETERED_BYTES, WAIT_MAX, transfer_time_max};
use crate::outgoing::{Buffers, Ending, FrameSender, SendError, write_queued};
use crate::transport::{Transport, linger};
use crate::waiting::Alarm;

/// The limits of a connection.
#[derive(Clone, Debug)]
pub struct ConnectionOptions {
    /// The maximum body size of a received frame, once the hello is accepted.
    pub body_bytes_max: usize,
    /// No more frames are queued while this many bytes are waiting to be written.
    pub outgoing_bytes_max: usize,
    /// Closes a connection on which nothing is sent or received for this long; `None` means never.
    pub idle_timeout: Option<Duration>,
    /// Once a frame has begun, it must be complete within this time, plus one second for each
    /// [`FRAME_BYTES_PER_SECOND_MIN`] bytes of its length. If a client's frame holds a memory reservation, the client
    /// must also sustain that rate throughout, and must not pause for longer than this time.
    pub frame_timeout: Duration,
    /// Closes a connection if bytes are waiting and the other side accepts none for this long.
    pub stall_timeout: Duration,
}

/// How many bytes one task reads from or writes to a connection before it yields to the core's other tasks. Otherwise a
/// peer that sends as fast as this side reads could keep the whole core busy.
pub(crate) const BYTES_PER_TURN: usize = 256 * 1024;

/// The size of the first read of a connection that has no read buffer.
const TRANSIENT_READ_BYTES: usize = 16 * 1024;

/// The minimum rate at which a large frame must arrive, in bytes per second.
pub const FRAME_BYTES_PER_SECOND_MIN: usize = 256 * 1024;

impl Default for ConnectionOptions {
    fn default() -> Self {
        Self {
            body_bytes_max: BODY_BYTES_MAX,
            outgoing_bytes_max: 4 * 1024 * 1024,
            idle_timeout: None,
            frame_timeout: Duration::from_secs(10),
            stall_timeout: Duration::from_secs(10),
        }
    }
}

/// Why a frame could not be received. Every error except a recoverable [`ReceiveError::Frame`] ends the connection.
#[derive(Debug, thiserror::Error)]
pub enum ReceiveError {
    /// The other side closed the connection between two frames.
    #[error("closed by the other side")]
    Closed,
    /// The other side closed the connection in the middle of a frame.
    #[error("closed by the other side in the middle of a frame")]
    Truncated,
    /// This side closed the connection, or could not write to it.
    #[error("closed by this node: {0}")]
    Ended(Rc<str>),
    /// The stream failed.
    #[error("reading failed: {0}")]
    Io(#[from] io::Error),
    /// The bytes are not a valid frame. On an accepted connection, a recoverable error is sent to the peer instead of
    /// being returned.
    #[error(transparent)]
    Frame(#[from] FrameError),
    /// A client sent a frame that only nodes may send.
    #[error("received a {0} frame from a client; only nodes may send it")]
    NotANode(FrameKind),
    /// Nothing was sent or received within the idle timeout.
    #[error("idle for too long")]
    Idle,
    /// A frame began but was not complete in time.
    #[error("timed out waiting for the rest of a frame")]
    FrameTimeout,
}

/// What [`FrameReceiver::receive_within`] read.
#[derive(Debug)]
pub enum Received {
    /// A frame, with the memory that was reserved for it if it is large.
    Frame(Frame, Option<Reservation>),
    /// A request that was not admitted, or did not fit into the memory budget. Its body was skipped, and the caller
    /// must answer it.
    Rejected {
        /// The request's kind.
        kind: FrameKind,
        /// The request's correlation id.
        correlation: u64,
    },
}

/// What is known about the other side of a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct PeerFacts {
    /// Whether the peer may send frames that are reserved for nodes.
    pub(crate) is_node: bool,
    /// True if the peer opened the connection, and false if this side did.
    pub(crate) connected_to_us: bool,
}

/// A connection that can both send and receive; see [`Connection::split`].
pub struct Connection {
    receiver: FrameReceiver,
    sender: FrameSender,
}

impl Connection {
    /// Starts the writer's task. `reader` may hold bytes that were received already.
    pub(crate) fn start(
        runtime: &Runtime,
        mut transport: Transport,
        reader: FrameReader,
        facts: PeerFacts,
        options: &ConnectionOptions,
    ) -> Self {
        let now = runtime.now();
        let peer_address = transport.peer_address();
        if facts.is_node {
            transport.enable_read_ahead();
        }
        let transport = Rc::new(RefCell::new(transport));
        let sender = FrameSender::new(options.outgoing_bytes_max, now);
        let writer = write_queued(runtime.clone(), transport.clone(), sender.clone(), options.stall_timeout);
        // A link between nodes carries Raft messages. Without TLS, any new connection may turn out to be one.
        let class = if facts.is_node { TaskClass::Control } else { TaskClass::Foreground };
        runtime.spawn(class, "connection-writer", writer);
        let receiver = FrameReceiver {
            runtime: runtime.clone(),
            transport,
            reader,
            sender: sender.clone(),
            facts,
            peer_address,
            options: options.clone(),
            alarm: Alarm::default(),
            last_read: now,
            frame_started: now,
            bytes_read: Rc::new(Cell::new(0)),
            bytes_this_turn: 0,
            is_paced: false,
            _buffers: None,
        };
        Self { receiver, sender }
    }

    /// A connection over a plain stream without a hello, for tests and tools. It accepts the frames that are reserved
    /// for nodes.
    pub fn plain(runtime: &Runtime, stream: Stream, options: &ConnectionOptions) -> Self {
        let facts = PeerFacts { is_node: true, connected_to_us: false };
        let reader = FrameReader::new(options.body_bytes_max);
        Self::start(runtime, Transport::Plain(stream), reader, facts, options)
    }

    /// Whether the other side is a node, according to its certificate or, without TLS, its hello.
    pub fn peer_is_node(&self) -> bool {
        self.receiver.facts.is_node
    }

    /// The address of the other end.
    pub fn peer_address(&self) -> Option<SocketAddr> {
        self.receiver.peer_address
    }

    /// Answers the hello of an accepted connection. From then on, frames of full size are accepted.
    pub fn accept(&mut self, hello_correlation: u64, reply: &v1::HelloReply) -> Result<(), SendError> {
        self.sender.send(Flags::NONE, hello_correlation, reply)?;
        self.receiver.reader.set_body_bytes_max(self.receiver.options.body_bytes_max);
        Ok(())
    }

    /// Sends the reason for a refusal, gives the peer time to read it, and closes. Takes at most the stall limit plus a
    /// second.
    pub async fn refuse(self, error: &v1::Error) {
        // If the queue is full or closed, just close the connection.
        let _ = self.sender.send(Flags::NONE, 0, error);
        self.finish("refused").await;
    }

    /// Writes what is queued, closes, and keeps reading briefly, so that a TCP reset does not overtake the last frame.
    pub(crate) async fn finish(self, reason: &str) {
        self.sender.close(reason);
        self.sender.closed().await;
        let transport = &self.receiver.transport;
        linger(&self.receiver.runtime, |context, scratch| {
            Pin::new(&mut *transport.borrow_mut()).poll_read(context, scratch)
        })
        .await;
    }

    /// Splits the connection: one task receives, and the sender may be cloned to any task of this core.
    ///
    /// Dropping the receiver closes the connection once everything queued has been written.
    pub fn split(self) -> (FrameReceiver, FrameSender) {
        (self.receiver, self.sender)
    }

    /// Returns the next frame; see [`FrameReceiver::receive`].
    pub async fn receive(&mut self) -> Result<Frame, ReceiveError> {
        self.receiver.receive().await
    }

    /// The sending half.
    pub fn sender(&self) -> &FrameSender {
        &self.sender
    }

    pub(crate) fn set_peer_is_node(&mut self, is_node: bool) {
        self.receiver.facts.is_node = is_node;
    }

    pub(crate) fn raise_frame_limit(&mut self) {
        self.receiver.reader.set_body_bytes_max(self.receiver.options.body_bytes_max);
    }
}

/// The receiving half of a connection.
pub struct FrameReceiver {
    runtime: Runtime,
    transport: Rc<RefCell<Transport>>,
    reader: FrameReader,
    sender: FrameSender,
    facts: PeerFacts,
    peer_address: Option<SocketAddr>,
    options: ConnectionOptions,
    alarm: Alarm,
    last_read: Instant,
    /// When the first byte of the unfinished frame arrived, if there is one.
    frame_started: Instant,
    bytes_read: Rc<Cell<u64>>,
    /// Bytes read since this task last yielded; see [`BYTES_PER_TURN`].
    bytes_this_turn: usize,
    /// True if the unfinished frame comes from a client and holds a reservation, so the minimum rate applies; see
    /// [`ConnectionOptions::frame_timeout`].
    is_paced: bool,
    _buffers: Option<Reservation>,
}

impl FrameReceiver {
    /// Charges the connection's buffers to `budget`. If they do not fit, the connection keeps none while it is idle.
    /// The hello must have been accepted.
    pub fn reserve_buffers(&mut self, budget: &MemoryBudget) {
        let reservation = budget.try_reserve(Lane::Buffers, Buffers::RESERVED_BYTES);
        self.sender.set_buffers(if reservation.is_some() { Buffers::Reserved } else { Buffers::Transient });
        self._buffers = reservation;
    }

    /// The size of the read buffer, in bytes.
    pub fn buffer_bytes(&self) -> usize {
        self.reader.buffer_bytes()
    }

    /// The next frame. After an error the connection cannot be used any more; drop it.
    ///
    /// If the other side connected to us, frames of unknown kind are answered with an error here and skipped. The
    /// future may be dropped at any time without losing bytes.
    pub async fn receive(&mut self) -> Result<Frame, ReceiveError> {
        loop {
            if let Some(frame) = self.try_next()? {
                return Ok(frame);
            }
            self.fill().await?;
        }
    }

    /// Like [`Self::receive`], but reserves memory for a large frame before it reads the body.
    ///
    /// A client's request waits for memory. A frame from a node never waits, because it would delay the Raft messages
    /// on the same connection: a forwarded client request is admitted or rejected at once, and every other frame is
    /// admitted.
    ///
    /// If the future is dropped, the connection cannot be used any more.
    pub async fn receive_within(&mut self, budget: &MemoryBudget) -> Result<Received, ReceiveError> {
        self.receive_if(budget, &|_, _| true).await
    }

    /// Like [`Self::receive_within`], but skips a client's large frame unless `admit` accepts its kind and size.
    pub async fn receive_if(
        &mut self,
        budget: &MemoryBudget,
        admit: &dyn Fn(Option<FrameKind>, usize) -> bool,
    ) -> Result<Received, ReceiveError> {
        loop {
            if let Some(frame) = self.try_next()? {
                return Ok(Received::Frame(frame, None));
            }
            if let Some(bytes) = self.reader.frame_bytes_announced().filter(|bytes| *bytes > UNMETERED_BYTES)
            {
                // Boxed, so that the future of the common case stays small.
                if let Some(received) = Box::pin(self.receive_large(budget, admit, bytes)).await? {
                    return Ok(received);
                }
                continue;
            }
            self.fill().await?;
        }
    }

    /// Receives or skips a large frame of size `bytes` whose header has arrived. Returns `None` if the frame was
    /// invalid and the peer has been sent an error.
    async fn receive_large(
        &mut self,
        budget: &MemoryBudget,
        admit: &dyn Fn(Option<FrameKind>, usize) -> bool,
        bytes: usize,
    ) -> Result<Option<Received>, ReceiveError> {
        let (kind, correlation) = self.reader.frame_announced().expect("the header has been received");
        let lane = Lane::of_request(bytes);
        let reservation = match kind {
            _ if !self.facts.is_node && !admit(kind, bytes) => None,
            _ if !self.facts.is_node => {
                let reservation = budget.reserve(&self.runtime, lane, bytes, WAIT_MAX).await;
                // The time spent waiting for memory does not count toward the sender's timeouts.
                self.last_read = self.runtime.now();
                self.frame_started = self.last_read;
                reservation
            }
            Some(FrameKind::Put | FrameKind::Delete | FrameKind::Batch | FrameKind::Transact) => {
                budget.try_reserve(lane, bytes)
            }
            _ => Some(budget.charge(Lane::Peers, bytes)),
        };
        let Some(reservation) = reservation else {
            self.skip(bytes).await?;
            // A rejected frame gets an error reply whatever its kind is, so the kind matters only for the metrics.
            return Ok(Some(Received::Rejected { kind: kind.unwrap_or(FrameKind::Error), correlation }));
        };
        self.is_paced = !self.facts.is_node;
        while self.reader.pending_bytes() < bytes {
            self.fill().await?;
        }
        self.is_paced = false;
        let frame = self.try_next()?;
        if self.reader.pending_bytes() == 0 {
            // The rest of the buffer would keep the frame's memory allocated after its reservation has ended.
            self.reader = FrameReader::new(self.options.body_bytes_max);
        }
        Ok(frame.map(|frame| Received::Frame(frame, Some(reservation))))
    }

    /// Reads and discards the current frame, whose size is `bytes`.
    async fn skip(&mut self, bytes: usize) -> Result<(), ReceiveError> {
        let limit = self.options.frame_timeout + transfer_time_max(bytes);
        let runtime = self.runtime.clone();
        let skip = async {
            let mut left = bytes - self.reader.discard(bytes);
            while left > 0 {
                self.fill().await?;
                left -= self.reader.discard(left);
            }
            Ok(())
        };
        timeout(&runtime, limit, skip).await.unwrap_or(Err(ReceiveError::FrameTimeout))
    }

    /// Reads more bytes into the buffer.
    async fn fill(&mut self) -> Result<(), ReceiveError> {
        if self.bytes_this_turn >= BYTES_PER_TURN {
            self.bytes_this_turn = 0;
            self.runtime.pause().await;
        }
        let read = poll_fn(|context| self.poll_read(context)).await?;
        if read == 0 {
            let is_between_frames = self.reader.pending_bytes() == 0;
            return Err(if is_between_frames { ReceiveError::Closed } else { ReceiveError::Truncated });
        }
        self.bytes_this_turn += read;
        Ok(())
    }

    /// Returns the next frame that has already been received, without waiting. Answer all such frames before waiting
    /// again, so that the responses share one write.
    pub fn try_next(&mut self) -> Result<Option<Frame>, ReceiveError> {
        loop {
            match self.reader.next_frame() {
                Ok(Some(frame)) if frame.kind.is_between_nodes() && !self.facts.is_node => {
                    self.answer(
                        frame.correlation,
                        ErrorCode::PermissionDenied,
                        "only nodes may send this frame type",
                    );
                    return Err(ReceiveError::NotANode(frame.kind));
                }
                Ok(Some(frame)) => {
                    self.frame_started = self.last_read;
                    return Ok(Some(frame));
                }
                Ok(None) => return Ok(None),
                Err(error) => {
                    self.frame_started = self.last_read;
                    let correlation = error.recoverable().unwrap_or(0);
                    let skip = error.recoverable().is_some();
                    if !self.facts.connected_to_us {
                        return Err(error.into());
                    }
                    let was_sent = self.answer(correlation, ErrorCode::InvalidArgument, &error.to_string());
                    if !skip || correlation == 0 || !was_sent {
                        return Err(error.into());
                    }
                }
            }
        }
    }

    /// The address of the other end.
    pub fn peer_address(&self) -> Option<SocketAddr> {
        self.peer_address
    }

    /// Returns a live counter of the bytes received, after decryption.
    pub fn bytes_read(&self) -> Rc<Cell<u64>> {
        self.bytes_read.clone()
    }

    fn answer(&self, correlation: u64, code: ErrorCode, message: &str) -> bool {
        let error = v1::Error { code: code as u32, message: message.into(), ..Default::default() };
        self.sender.send(Flags::NONE, correlation, &error).is_ok()
    }

    /// Replaces the empty read buffer with one that holds only what has arrived.
    #[inline(never)]
    fn poll_read_transient(&mut self, context: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let mut bytes = [0; TRANSIENT_READ_BYTES];
        let read = Pin::new(&mut *self.transport.borrow_mut()).poll_read(context, &mut bytes);
        let length = if let Poll::Ready(Ok(length)) = read { length } else { 0 };
        self.reader = FrameReader::of_bytes(self.options.body_bytes_max, &bytes[..length]);
        read
    }

    /// Reads once. Returns 0 at the end of the stream.
    fn poll_read(&mut self, context: &mut Context<'_>) -> Poll<Result<usize, ReceiveError>> {
        let ended = self.sender.poll_ended(context);
        if let Poll::Ready(Ending { reason, failed: false }) = ended {
            return Poll::Ready(Err(ReceiveError::Ended(reason)));
        }
        let was_empty = self.reader.pending_bytes() == 0;
        let read = match was_empty && self.sender.buffers() == Buffers::Transient {
            true => self.poll_read_transient(context),
            false => Pin::new(&mut *self.transport.borrow_mut())
                .poll_read(context, self.reader.space())
                .map_ok(|read| {
                    self.reader.advance(read);
                    read
                }),
        };
        if let Poll::Ready(read) = read {
            let read = read?;
            self.last_read = self.runtime.now();
            if was_empty {
                self.frame_started = self.last_read;
            }
            self.bytes_read.set(self.bytes_read.get() + read as u64);
            return Poll::Ready(Ok(read));
        }
        // Check whether the connection has ended only after reading, because the peer may have sent a reason before it
        // closed the connection.
        if let Poll::Ready(Ending { reason, .. }) = ended {
            return Poll::Ready(Err(ReceiveError::Ended(reason)));
        }
        let (deadline, error) = if was_empty {
            let Some(idle) = self.options.idle_timeout else {
                return Poll::Pending;
            };
            (self.last_read.max(self.sender.last_write()) + idle, ReceiveError::Idle)
        } else if self.is_paced {
            let on_pace = self.frame_started + transfer_time_max(self.reader.pending_bytes());
            (on_pace.min(self.last_read) + self.options.frame_timeout, ReceiveError::FrameTimeout)
        } else {
            let seconds = self.reader.frame_bytes_announced().unwrap_or(0) / FRAME_BYTES_PER_SECOND_MIN;
            let allowed = self.options.frame_timeout + Duration::from_secs(seconds as u64);
            (self.frame_started + allowed, ReceiveError::FrameTimeout)
        };
        self.alarm.poll_passed(&self.runtime, deadline, context).map(|()| Err(error))
    }
}

impl Drop for FrameReceiver {
    fn drop(&mut self) {
        self.sender.close("the connection is no longer read");
    }
}

/// Returns the frame reader that a connection uses until its hello is accepted.
pub(crate) fn hello_reader() -> FrameReader {
    FrameReader::new(HELLO_BODY_BYTES_MAX)
}
