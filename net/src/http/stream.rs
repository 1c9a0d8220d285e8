//! Provides a connection's bytes in the form that hyper expects, over the streams of our runtime.

use std::cell::RefCell;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::io::{AsyncRead, AsyncWrite};
use hyper::rt::ReadBufCursor;

use super::HttpVersion;
use super::frames::{Frames, RST_STREAM};
use super::monitor::Monitor;

/// Size of the buffer that all connections of a core read through.
pub(super) const SCRATCH_BYTES: usize = 64 * 1024;

/// The most bytes of one HTTP/1.1 read. Whenever a read fills hyper's buffer, hyper doubles it, and an idle connection
/// then keeps it.
const HTTP1_READ_BYTES_MAX: usize = 16 * 1024 - 1;

/// The I/O buffer of a core. It holds bytes only while a stream is being polled.
pub(super) type Scratch = Rc<RefCell<Box<[u8]>>>;

/// A stream for hyper; see the module.
pub(super) struct HttpStream<T> {
    pub(super) transport: T,
    /// Bytes that reads return first: those that were read to detect the protocol or to end an idle period, and those
    /// from [`Self::unread`].
    received: Bytes,
    monitor: Rc<Monitor>,
    scratch: Scratch,
    incoming: Incoming,
    outgoing: Frames,
}

impl<T> HttpStream<T> {
    pub(super) fn new(transport: T, received: Bytes, monitor: Rc<Monitor>, scratch: Scratch) -> Self {
        let incoming = match monitor.version {
            HttpVersion::One => Incoming::Http1(RequestLine::Awaited),
            HttpVersion::Two => Incoming::Http2(Frames::of_client()),
        };
        Self { transport, received, monitor, scratch, incoming, outgoing: Frames::default() }
    }

    /// Makes reads return these bytes again.
    pub(super) fn unread(&mut self, bytes: &[u8]) {
        self.received = [bytes, &self.received].concat().into();
    }
}

impl<T: AsyncRead + Unpin> HttpStream<T> {
    /// HTTP/1.1: ready with true once a read would return bytes, and with false if the stream has ended or failed.
    pub(super) fn poll_has_bytes(&mut self, context: &mut Context<'_>) -> Poll<bool> {
        if self.received.is_empty() {
            let scratch = &mut self.scratch.borrow_mut()[..HTTP1_READ_BYTES_MAX];
            let length = ready!(Pin::new(&mut self.transport).poll_read(context, scratch)).unwrap_or(0);
            self.received = Bytes::copy_from_slice(&scratch[..length]);
        }
        Poll::Ready(!self.received.is_empty())
    }
}

/// The position in the received bytes.
enum Incoming {
    Http1(RequestLine),
    Http2(Frames),
}

/// How much of the current HTTP/1.1 request line has been read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RequestLine {
    Awaited,
    Begun,
    Passed,
}

impl RequestLine {
    /// Makes hyper reject a request target that contains `#`. hyper would otherwise drop the fragment, and the request
    /// would address a different key.
    fn refuse_fragments(&mut self, monitor: &Monitor, bytes: &mut [u8]) {
        if !monitor.awaits_request() {
            *self = Self::Awaited;
            return;
        }
        if monitor.begins_request() {
            *self = Self::Awaited;
        }
        for byte in bytes {
            match (*self, *byte) {
                (Self::Passed, _) => return,
                // Skip empty lines only before the first request. After that, an empty line may be the end of headers
                // that began in an earlier read.
                (Self::Awaited, b'\r' | b'\n') if monitor.is_first_request() => {}
                (_, b'\n') => *self = Self::Passed,
                (_, b'#') => (*self, *byte) = (Self::Begun, 0),
                _ => *self = Self::Begun,
            }
        }
    }
}

impl Incoming {
    /// Changes the received bytes that hyper would mishandle.
    fn inspect(&mut self, monitor: &Monitor, bytes: &mut [u8]) {
        match self {
            Self::Http1(line) => line.refuse_fragments(monitor, bytes),
            Self::Http2(frames) => monitor.streams.hide_acknowledgements(frames, bytes),
        }
    }
}

impl<T: AsyncRead + Unpin> hyper::rt::Read for HttpStream<T> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        mut buffer: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.monitor.turn_bytes() == 0 {
            this.monitor.request_turn(context);
            return Poll::Pending;
        }
        if !this.received.is_empty() {
            let length = this.received.len().min(buffer.remaining());
            let mut first = this.received.split_to(length).to_vec();
            this.incoming.inspect(&this.monitor, &mut first);
            buffer.put_slice(&first);
            this.monitor.received(length);
            return Poll::Ready(Ok(()));
        }
        // hyper's buffer is not initialised, and declaring a part of it as filled would be unsafe, so copy instead.
        let mut scratch = this.scratch.borrow_mut();
        let length_max = buffer.remaining().min(match this.monitor.version {
            HttpVersion::One => HTTP1_READ_BYTES_MAX,
            HttpVersion::Two => scratch.len().min(this.monitor.turn_bytes()),
        });
        let polled = Pin::new(&mut this.transport).poll_read(context, &mut scratch[..length_max]);
        polled.map_ok(|length| {
            this.incoming.inspect(&this.monitor, &mut scratch[..length]);
            buffer.put_slice(&scratch[..length]);
            this.monitor.received(length);
        })
    }
}

impl<T: AsyncWrite + Unpin> hyper::rt::Write for HttpStream<T> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        this.monitor.is_flushed.set(false);
        let length = ready!(Pin::new(&mut this.transport).poll_write(context, bytes))?;
        // h2 makes no vectored writes, so all of its frames pass here.
        if this.monitor.version == HttpVersion::Two {
            while let Some((at, _)) = this.outgoing.next_type(&bytes[..length]) {
                if bytes[at] == RST_STREAM {
                    this.monitor.sent_reset();
                }
            }
        }
        Poll::Ready(Ok(length))
    }

    /// Gathers the parts, so that a response's head and body share one system call and one TLS record.
    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        this.monitor.is_flushed.set(false);
        if let Some(first) = parts.first().filter(|first| parts.len() == 1 || first.len() >= SCRATCH_BYTES) {
            return Pin::new(&mut this.transport).poll_write(context, first);
        }
        let mut scratch = this.scratch.borrow_mut();
        let length = io::Write::write_vectored(&mut &mut scratch[..], parts)?;
        Pin::new(&mut this.transport).poll_write(context, &scratch[..length])
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.transport).poll_flush(context).map_ok(|()| self.monitor.is_flushed.set(true))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.transport).poll_close(context)
    }
}
