//! The write side of a connection: a bounded queue of encoded bytes, and the one task that writes them.
//!
//! Frames are encoded directly into the queue. While one write is under way, further frames collect and are then
//! written together. So under load a round of replies costs one system call and one chain of TLS records, without a
//! timer, and without any delay when there is no load.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::BytesMut;
use futures_util::io::AsyncWrite;
use krita_proto::frame::{self, Flags, FrameError, FrameKind, FrameMessage};
use krita_proto::version_floor;
use krita_runtime::{Instant, Notify, Runtime, TaskClass};

use crate::connection::BYTES_PER_TURN;
use crate::memory::{ReadPace, Reservation, UNMETERED_BYTES};
use crate::transport::Transport;
use crate::waiting::{Alarm, Waiters};

/// How much memory a connection may use without further reservations.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Buffers {
    /// For the few connections between nodes.
    Unmetered,
    /// The connection has reserved [`Self::RESERVED_BYTES`].
    Reserved,
    /// The core has no memory to spare, so the connection allocates its buffers for each use.
    Transient,
}

impl Buffers {
    /// The read buffer, two write buffers, and the allowance for open requests.
    pub(crate) const RESERVED_BYTES: usize = 4 * UNMETERED_BYTES;

    /// A write buffer that has grown beyond this is freed once it is written.
    fn kept_bytes(self) -> usize {
        match self {
            Self::Unmetered => 256 << 10,
            Self::Reserved => UNMETERED_BYTES,
            Self::Transient => 1 << 10,
        }
    }
}

/// Why a frame was not queued.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum SendError {
    /// The queue is full: wait with [`FrameSender::writable`], or drop the frame.
    #[error("the connection's outgoing queue is full")]
    Full,
    /// The connection is closing or closed.
    #[error("the connection is closed: {0}")]
    Closed(Rc<str>),
    /// The message does not fit into a frame.
    #[error(transparent)]
    Frame(#[from] FrameError),
}

/// Queues frames on a connection. Cheap to clone; belongs to the connection's core.
#[derive(Clone)]
pub struct FrameSender {
    queue: Rc<Queue>,
}

pub(crate) struct Queue {
    /// Encoded frames that the writer has not taken yet.
    waiting: RefCell<BytesMut>,
    /// The memory reserved for `waiting`, at most one reservation for each lane.
    reserved: RefCell<Vec<Reservation>>,
    /// The number of bytes in the write in progress.
    writing: Cell<usize>,
    /// New frames are refused once `waiting + writing` reaches this limit, so the last accepted frame may exceed it.
    bytes_max: usize,
    buffers: Cell<Buffers>,
    phase: RefCell<Phase>,
    /// Wakes the writer.
    work: Notify,
    /// Tasks that wait for queue capacity, or for the last write.
    changed: Waiters,
    /// Tasks that wait for the connection to end. This list is separate so that the receiver is not woken by each
    /// write.
    ended: Waiters,
    bytes_written: Cell<u64>,
    last_write: Cell<Instant>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum Phase {
    Open,
    /// The queue accepts no new frames, but those already queued are still sent.
    Closing(Rc<str>),
    Closed(Rc<str>),
    /// Writing has failed. Frames that the peer has already sent can still be read.
    Failed(Rc<str>),
}

impl Queue {
    /// Wakes all waiting tasks after the connection's state has changed.
    fn wake_all(&self) {
        self.changed.wake_all();
        self.ended.wake_all();
    }
}

/// How the write side ended.
pub(crate) struct Ending {
    pub(crate) reason: Rc<str>,
    /// True if a write failed, and false if this side closed the connection.
    pub(crate) failed: bool,
}

impl FrameSender {
    pub(crate) fn new(bytes_max: usize, now: Instant) -> Self {
        Self {
            queue: Rc::new(Queue {
                waiting: RefCell::default(),
                reserved: RefCell::default(),
                writing: Cell::new(0),
                bytes_max,
                buffers: Cell::new(Buffers::Unmetered),
                phase: RefCell::new(Phase::Open),
                work: Notify::new(),
                changed: Waiters::default(),
                ended: Waiters::default(),
                bytes_written: Cell::new(0),
                last_write: Cell::new(now),
            }),
        }
    }

    /// Queues a frame with `message` as its body.
    pub fn send<M: FrameMessage>(
        &self,
        flags: Flags,
        correlation: u64,
        message: &M,
    ) -> Result<(), SendError> {
        self.queue(|waiting| frame::encode(waiting, flags, correlation, message))
    }

    /// Queues a frame whose body is already encoded.
    pub fn send_body(
        &self,
        kind: FrameKind,
        flags: Flags,
        correlation: u64,
        body: &[u8],
    ) -> Result<(), SendError> {
        self.queue(|waiting| frame::encode_body(waiting, kind, flags, correlation, body))
    }

    /// Like [`Self::send_body`], with a [`version_floor`] field before the body. The field is omitted if the
    /// version is 0, or if the frame would be too large.
    #[inline]
    pub fn send_with_version(
        &self,
        kind: FrameKind,
        flags: Flags,
        correlation: u64,
        version: u64,
        body: &[u8],
    ) -> Result<(), SendError> {
        if !Self::can_carry(version, body) {
            return self.send_body(kind, flags, correlation, body);
        }
        self.queue(|waiting| {
            frame::encode_with(
                waiting,
                kind,
                flags,
                correlation,
                version_floor::FIELD_BYTES + body.len(),
                |out| {
                    out.extend_from_slice(&version_floor::field(version));
                    out.extend_from_slice(body);
                },
            )
        })
    }

    #[inline]
    pub(crate) fn can_carry(version: u64, body: &[u8]) -> bool {
        version != 0 && body.len() <= frame::BODY_BYTES_MAX - version_floor::FIELD_BYTES
    }

    /// Queues a frame without a correlation id. `write` appends the body, which must have exactly `body_bytes` bytes.
    pub fn send_with(
        &self,
        kind: FrameKind,
        body_bytes: usize,
        write: impl FnOnce(&mut BytesMut),
    ) -> Result<(), SendError> {
        self.queue(|waiting| frame::encode_with(waiting, kind, Flags::NONE, 0, body_bytes, write))
    }

    /// Holds a reservation until the frame that was just queued has been written.
    pub fn hold(&self, reservation: Reservation) {
        if self.queue.waiting.borrow().is_empty() {
            return;
        }
        let mut reserved = self.queue.reserved.borrow_mut();
        let unmerged = reserved.iter_mut().try_fold(reservation, |new, held| held.merge(new));
        reserved.extend(unmerged);
    }

    /// Waits until the queue can accept a frame or is closed. If it is closed, the next send reports that.
    pub async fn writable(&self) {
        self.drained_below(self.queue.bytes_max).await;
    }

    /// Waits until fewer than `bytes` are queued, or the connection is closed.
    pub async fn drained_below(&self, bytes: usize) {
        poll_fn(|context| {
            if !self.is_open() || self.queued_bytes() < bytes {
                return Poll::Ready(());
            }
            self.queue.changed.register(context);
            Poll::Pending
        })
        .await;
    }

    /// Bytes that are queued but not yet passed to the operating system.
    pub fn queued_bytes(&self) -> usize {
        self.queue.waiting.borrow().len() + self.queue.writing.get()
    }

    /// Bytes that were passed to the operating system, before encryption.
    pub fn bytes_written(&self) -> u64 {
        self.queue.bytes_written.get()
    }

    /// Bytes that the connection may have in flight in each direction without a reservation.
    pub fn allowance_bytes(&self) -> usize {
        match self.buffers() {
            Buffers::Unmetered | Buffers::Reserved => UNMETERED_BYTES,
            Buffers::Transient => 8 << 10,
        }
    }

    pub(crate) fn buffers(&self) -> Buffers {
        self.queue.buffers.get()
    }

    pub(crate) fn set_buffers(&self, buffers: Buffers) {
        self.queue.buffers.set(buffers);
    }

    /// Whether frames can still be queued.
    pub fn is_open(&self) -> bool {
        *self.queue.phase.borrow() == Phase::Open
    }

    /// Accepts no more frames. Queued frames are still sent, then the stream is closed. The receiver also ends with
    /// `reason`. Later calls change nothing.
    pub fn close(&self, reason: &str) {
        let mut phase = self.queue.phase.borrow_mut();
        if *phase == Phase::Open {
            *phase = Phase::Closing(reason.into());
            drop(phase);
            self.queue.work.notify();
            self.queue.wake_all();
        }
    }

    /// Waits until everything queued has been written, or cannot be written any more.
    pub async fn closed(&self) {
        poll_fn(|context| {
            if matches!(*self.queue.phase.borrow(), Phase::Closed(_) | Phase::Failed(_)) {
                return Poll::Ready(());
            }
            self.queue.changed.register(context);
            Poll::Pending
        })
        .await;
    }

    /// When bytes were last passed to the operating system.
    pub(crate) fn last_write(&self) -> Instant {
        self.queue.last_write.get()
    }

    /// Returns why the connection has ended. If it is still open, this task is woken when it ends.
    pub(crate) fn poll_ended(&self, context: &Context<'_>) -> Poll<Ending> {
        match &*self.queue.phase.borrow() {
            Phase::Open => {
                self.queue.ended.register(context);
                Poll::Pending
            }
            Phase::Closing(reason) | Phase::Closed(reason) => {
                Poll::Ready(Ending { reason: reason.clone(), failed: false })
            }
            Phase::Failed(reason) => Poll::Ready(Ending { reason: reason.clone(), failed: true }),
        }
    }

    fn queue(&self, encode: impl FnOnce(&mut BytesMut) -> Result<(), FrameError>) -> Result<(), SendError> {
        match &*self.queue.phase.borrow() {
            Phase::Open => {}
            Phase::Closing(reason) | Phase::Closed(reason) | Phase::Failed(reason) => {
                return Err(SendError::Closed(reason.clone()));
            }
        }
        if self.queued_bytes() >= self.queue.bytes_max {
            return Err(SendError::Full);
        }
        encode(&mut self.queue.waiting.borrow_mut())?;
        self.queue.work.notify();
        Ok(())
    }
}

/// Writes everything queued until the connection closes or fails. One task per connection.
pub(crate) async fn write_queued(
    runtime: Runtime,
    transport: Rc<RefCell<Transport>>,
    sender: FrameSender,
    stall_timeout: Duration,
) {
    let mut writer = Writer { runtime, transport, stall_timeout, alarm: Alarm::default() };
    let queue = &sender.queue;
    let outcome = write_until_closed(&mut writer, queue).await;
    let ended = match (outcome, &*queue.phase.borrow()) {
        (Err(error), _) => Phase::Failed(format!("writing failed: {error}").into()),
        (Ok(()), Phase::Closing(reason)) => Phase::Closed(reason.clone()),
        (Ok(()), Phase::Open | Phase::Closed(_) | Phase::Failed(_)) => {
            unreachable!("the writer ends without an error only after a close")
        }
    };
    // Closing a failed stream may fail too, and no caller needs that result.
    let _ = writer.step(|transport, context| transport.poll_close(context)).await;
    *queue.phase.borrow_mut() = ended;
    *queue.waiting.borrow_mut() = BytesMut::new();
    queue.reserved.take();
    queue.writing.set(0);
    queue.wake_all();
}

async fn write_until_closed(writer: &mut Writer, queue: &Queue) -> io::Result<()> {
    let mut buffer = BytesMut::new();
    loop {
        std::mem::swap(&mut buffer, &mut *queue.waiting.borrow_mut());
        if buffer.is_empty() {
            if *queue.phase.borrow() != Phase::Open {
                return Ok(());
            }
            queue.work.notified().await;
            continue;
        }
        queue.writing.set(buffer.len());
        if queue.buffers.get() != Buffers::Unmetered {
            // The other end has turned out to be a client.
            writer.runtime.set_class(TaskClass::Foreground);
        }
        let reserved = queue.reserved.take();
        writer.write_all(&buffer, queue, reserved.iter().max_by_key(|held| held.bytes())).await?;
        writer.step(|transport, context| transport.poll_flush(context)).await?;
        queue.last_write.set(writer.runtime.now());
        queue.writing.set(0);
        buffer.clear();
        if buffer.capacity() > queue.buffers.get().kept_bytes() {
            buffer = BytesMut::new();
        }
        drop(reserved);
        queue.changed.wake_all();
    }
}

struct Writer {
    runtime: Runtime,
    transport: Rc<RefCell<Transport>>,
    stall_timeout: Duration,
    alarm: Alarm,
}

impl Writer {
    async fn write_all(
        &mut self,
        mut bytes: &[u8],
        queue: &Queue,
        reserved: Option<&Reservation>,
    ) -> io::Result<()> {
        let mut pace =
            reserved.map(|held| (held, ReadPace::new(held, self.runtime.now() + self.stall_timeout)));
        let mut this_turn = 0;
        while !bytes.is_empty() {
            if this_turn >= BYTES_PER_TURN {
                this_turn = 0;
                self.runtime.pause().await;
            }
            let written = self.step(|transport, context| transport.poll_write(context, bytes)).await?;
            if written == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
            if let Some((held, pace)) = &mut pace
                && pace.is_too_slow(held, written, self.runtime.now())
            {
                let reason = "the client reads too slowly while the node is short of memory";
                return Err(io::Error::new(io::ErrorKind::TimedOut, reason));
            }
            bytes = &bytes[written..];
            this_turn += written;
            queue.writing.set(bytes.len());
            queue.bytes_written.set(queue.bytes_written.get() + written as u64);
        }
        Ok(())
    }

    /// Performs one step of writing. Fails if the peer accepts no bytes within the stall timeout.
    async fn step<T>(
        &mut self,
        mut poll: impl FnMut(Pin<&mut Transport>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> io::Result<T> {
        let mut deadline = None;
        poll_fn(|context| {
            if let Poll::Ready(done) = poll(Pin::new(&mut *self.transport.borrow_mut()), context) {
                return Poll::Ready(done);
            }
            let deadline = *deadline.get_or_insert_with(|| self.runtime.now() + self.stall_timeout);
            self.alarm.poll_passed(&self.runtime, deadline, context).map(|()| {
                Err(io::Error::new(
                    io::ErrorKind::TimedOut,
                    "timed out because the other side is not reading",
                ))
            })
        })
        .await
    }
}
