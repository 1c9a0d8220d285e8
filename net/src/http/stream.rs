//! Provides a connection's bytes in the form that hyper expects, over the streams of our runtime.

use std::cell::RefCell;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::io::{AsyncRead, AsyncWrite};
use hyper::rt::ReadBufCursor;

use super::HttpVersion;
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
    /// Bytes that were read to detect the protocol. Reads return them first.
    received: Bytes,
    monitor: Rc<Monitor>,
    scratch: Scratch,
    line: RequestLine,
}

impl<T> HttpStream<T> {
    pub(super) fn new(transport: T, received: Bytes, monitor: Rc<Monitor>, scratch: Scratch) -> Self {
        Self { transport, received, monitor, scratch, line: RequestLine::default() }
    }
}

/// How much of the current HTTP/1.1 request line has been read.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum RequestLine {
    #[default]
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

/// Changes the received bytes that hyper would mishandle.
fn inspect(line: &mut RequestLine, monitor: &Monitor, bytes: &mut [u8]) {
    match monitor.version {
        HttpVersion::One => line.refuse_fragments(monitor, bytes),
        HttpVersion::Two => monitor.streams.hide_acknowledgements(bytes),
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
            inspect(&mut this.line, &this.monitor, &mut first);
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
            inspect(&mut this.line, &this.monitor, &mut scratch[..length]);
            buffer.put_slice(&scratch[..length]);
            this.monitor.received(length);
        })
    }
}

impl<T: AsyncWrite + Unpin> hyper::rt::Write for HttpStream<T> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.transport).poll_write(context, bytes)
    }

    /// Gathers the parts, so that a response's head and body share one system call and one TLS record.
    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        if let Some(first) = parts.first().filter(|first| parts.len() == 1 || first.len() >= SCRATCH_BYTES) {
            return Pin::new(&mut this.transport).poll_write(context, first);
        }
        let mut scratch = this.scratch.borrow_mut();
        let length = io::Write::write_vectored(&mut &mut scratch[..], parts)?;
        Pin::new(&mut this.transport).poll_write(context, &scratch[..length])
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.transport).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.transport).poll_close(context)
    }
}
