//! Sends the frames that an HTTP/2 connection produces in one poll with one write.
//!
//! h2 writes and flushes a payload of 1 KiB or more by itself, so a gRPC response would take three system calls and
//! three TLS records: for its headers, its message and its trailers.

use std::cell::RefCell;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use futures_util::io::{AsyncRead, AsyncWrite};

/// The most bytes that wait for the end of a poll.
const BUFFER_BYTES_MAX: usize = 32 * 1024;

/// A larger buffer is freed once it is empty, because most connections are idle.
const KEPT_BYTES_MAX: usize = 2 * 1024;

/// A stream that ignores flushes. Its task must call [`Self::poll_uncork`] on a clone after each poll of the writer.
pub(super) struct Corked<T>(Rc<RefCell<Inner<T>>>);

struct Inner<T> {
    transport: T,
    buffer: Vec<u8>,
    /// How much of the buffer the transport has accepted; `written <= buffer.len()`.
    written: usize,
    needs_flush: bool,
    /// The writer waits for space in the buffer.
    is_blocked: bool,
    /// The writer has flushed since its last write, which it does only after whole frames and header blocks.
    is_between_frames: bool,
}

impl<T> Clone for Corked<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T: AsyncWrite + Unpin> Corked<T> {
    pub(super) fn new(transport: T) -> Self {
        let inner = Inner {
            transport,
            buffer: Vec::new(),
            written: 0,
            needs_flush: false,
            is_blocked: false,
            is_between_frames: false,
        };
        Self(Rc::new(RefCell::new(inner)))
    }

    /// Adds a frame that is not the writer's. After false, the task is woken once it can try again.
    pub(super) fn insert(&self, frame: &[u8]) -> bool {
        let inner = &mut *self.0.borrow_mut();
        let fits = inner.is_between_frames && inner.buffer.len() + frame.len() <= BUFFER_BYTES_MAX;
        if fits {
            inner.buffer.extend_from_slice(frame);
            inner.needs_flush = true;
        }
        inner.is_blocked |= !fits && inner.is_between_frames;
        fits
    }

    /// Sends and flushes everything that has been written.
    pub(super) fn poll_uncork(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let inner = &mut *self.0.borrow_mut();
        if !inner.needs_flush {
            return Poll::Ready(Ok(()));
        }
        ready!(inner.poll_drain(context))?;
        if std::mem::take(&mut inner.is_blocked) {
            context.waker().wake_by_ref();
        }
        if inner.buffer.capacity() > KEPT_BYTES_MAX {
            inner.buffer = Vec::new();
        }
        ready!(Pin::new(&mut inner.transport).poll_flush(context))?;
        inner.needs_flush = false;
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncWrite + Unpin> Inner<T> {
    fn poll_drain(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.written < self.buffer.len() {
            match ready!(Pin::new(&mut self.transport).poll_write(context, &self.buffer[self.written..]))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                bytes => self.written += bytes,
            }
        }
        self.written = 0;
        self.buffer.clear();
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for Corked<T> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0.borrow_mut().transport).poll_read(context, buffer)
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for Corked<T> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let inner = &mut *self.0.borrow_mut();
        inner.is_between_frames = false;
        if inner.buffer.len() == BUFFER_BYTES_MAX {
            inner.is_blocked = true;
            ready!(inner.poll_drain(context))?;
            inner.is_blocked = false;
        }
        let length = bytes.len().min(BUFFER_BYTES_MAX - inner.buffer.len());
        inner.buffer.extend_from_slice(&bytes[..length]);
        inner.needs_flush = true;
        Poll::Ready(Ok(length))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.borrow_mut().is_between_frames = true;
        Poll::Ready(Ok(()))
    }

    fn poll_close(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let inner = &mut *self.0.borrow_mut();
        inner.is_blocked = true;
        inner.is_between_frames = false;
        ready!(inner.poll_drain(context))?;
        // Closing also flushes.
        (inner.is_blocked, inner.needs_flush) = (false, false);
        Pin::new(&mut inner.transport).poll_close(context)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::task::{Wake, Waker};

    use futures_util::FutureExt as _;
    use futures_util::io::AsyncWriteExt as _;

    use super::*;

    /// Records its writes, and accepts `space` more bytes. It never wakes a task.
    struct Socket {
        writes: Vec<Vec<u8>>,
        space: usize,
    }

    impl AsyncWrite for Socket {
        fn poll_write(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
            bytes: &[u8],
        ) -> Poll<io::Result<usize>> {
            let length = bytes.len().min(self.space);
            if length == 0 {
                return Poll::Pending;
            }
            self.space -= length;
            self.writes.push(bytes[..length].to_vec());
            Poll::Ready(Ok(length))
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_close(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    struct Woken(AtomicBool);

    impl Wake for Woken {
        fn wake(self: Arc<Self>) {
            self.0.store(true, Ordering::Relaxed);
        }
    }

    #[test]
    fn flushed_frames_leave_in_one_write_before_the_stream_closes() {
        let mut stream = Corked::new(Socket { writes: Vec::new(), space: 100 });
        for frame in ["headers ", "data ", "trailers"] {
            stream.write_all(frame.as_bytes()).now_or_never().unwrap().unwrap();
            stream.flush().now_or_never().unwrap().unwrap();
        }
        stream.close().now_or_never().unwrap().unwrap();
        assert_eq!(stream.0.borrow().transport.writes, [b"headers data trailers"]);
    }

    #[test]
    fn frame_is_inserted_only_between_those_of_the_writer() {
        let mut stream = Corked::new(Socket { writes: Vec::new(), space: 100 });
        stream.write_all(b"da").now_or_never().unwrap().unwrap();
        assert!(!stream.insert(b"settings"));
        stream.write_all(b"ta ").now_or_never().unwrap().unwrap();
        stream.flush().now_or_never().unwrap().unwrap();
        assert!(stream.insert(b"settings"));
        stream.close().now_or_never().unwrap().unwrap();
        assert!(!stream.insert(b"settings"));
        assert_eq!(stream.0.borrow().transport.writes, [b"data settings"]);
    }

    #[test]
    fn writer_waits_while_the_buffer_is_full_and_is_woken_once_it_drains() {
        let mut stream = Corked::new(Socket { writes: Vec::new(), space: 10 });
        let bytes: Vec<u8> = (0..=250).cycle().take(2 * BUFFER_BYTES_MAX).collect();
        assert!(stream.write_all(&bytes).now_or_never().is_none());
        stream.0.borrow_mut().transport.space = usize::MAX;
        let woken = Arc::new(Woken(AtomicBool::new(false)));
        assert!(stream.poll_uncork(&mut Context::from_waker(&Waker::from(woken.clone()))).is_ready());
        assert!(woken.0.load(Ordering::Relaxed));
        assert_eq!(stream.0.borrow().transport.writes.concat(), bytes[..BUFFER_BYTES_MAX]);
    }
}
