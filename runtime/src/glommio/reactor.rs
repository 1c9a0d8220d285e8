//! A core's I/O, on either backend: a [`Ring`], or a [`Poller`] with [`FilePools`].
//!
//! The backend is an enum rather than a type parameter, so that the node is compiled only once. On both, tasks only
//! queue file operations, and [`Reactor::turn`] starts them. An operation owns its file and its buffer until it ends.

use std::ffi::CString;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::rc::Rc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use rustix::fs::OFlags;

use super::os;
use super::poller::{Poller, PollerReadiness};
use super::pool::{FilePools, PooledFile};
#[cfg(target_os = "linux")]
use super::ring::{Ring, RingFile, RingReadiness};
use crate::Buffer;

/// The I/O of one core.
#[derive(Clone)]
pub(crate) enum Reactor {
    #[cfg(target_os = "linux")]
    Uring(Rc<Ring>),
    Poll(Rc<Poller>, Rc<FilePools>),
}

impl Reactor {
    #[cfg(target_os = "linux")]
    pub(crate) fn uring(depth: u32) -> io::Result<Self> {
        Ok(Self::Uring(Rc::new(Ring::new(depth)?)))
    }

    #[cfg(target_os = "macos")]
    pub(crate) fn uring(_depth: u32) -> io::Result<Self> {
        Err(io::ErrorKind::Unsupported.into())
    }

    pub(crate) fn poll() -> io::Result<Self> {
        Ok(Self::Poll(Rc::new(Poller::new()?), Rc::new(FilePools::new()?)))
    }

    /// Returns a waker with which any thread can end the current or the next wait.
    pub(crate) fn waker(&self) -> Waker {
        match self {
            #[cfg(target_os = "linux")]
            Self::Uring(ring) => ring.waker(),
            Self::Poll(poller, _) => poller.waker(),
        }
    }

    /// Starts the queued operations, waits for an event for about `wait` at most, and wakes the affected tasks.
    pub(crate) fn turn(&self, wait: Duration) {
        match self {
            #[cfg(target_os = "linux")]
            Self::Uring(ring) => ring.turn(wait),
            Self::Poll(poller, pools) => {
                pools.submit();
                poller.wait(wait);
            }
        }
    }

    /// Starts the queued operations, and releases the backend without waiting for them: a hung disk must not delay the
    /// end of a core.
    pub(crate) fn close(&self) {
        match self {
            #[cfg(target_os = "linux")]
            Self::Uring(ring) => ring.close(),
            Self::Poll(poller, pools) => {
                pools.close();
                poller.close();
            }
        }
    }

    /// Opens a file for direct I/O.
    pub(crate) async fn open(&self, path: CString, flags: OFlags) -> io::Result<Descriptor> {
        let direct = |file: OwnedFd| os::enable_direct_io(&file).map(|()| file);
        Ok(match self {
            #[cfg(target_os = "linux")]
            Self::Uring(ring) => {
                let file = direct(ring.open(path, flags).await?)?;
                Descriptor::Uring(Rc::new(RingFile::new(ring, file)))
            }
            Self::Poll(_, pools) => {
                let file = direct(pools.open(path, flags).await?)?;
                Descriptor::Poll(Rc::new(PooledFile::new(pools, file, flags)))
            }
        })
    }

    /// Tracks a non-blocking socket, which must outlive the result. It counts as ready at first.
    pub(crate) fn readiness(&self, socket: &impl AsRawFd, direction: Direction) -> Readiness {
        let socket = socket.as_raw_fd();
        match self {
            #[cfg(target_os = "linux")]
            Self::Uring(ring) => Readiness::Uring(RingReadiness::new(ring, socket, direction)),
            Self::Poll(poller, _) => Readiness::Poll(PollerReadiness::new(poller, socket, direction)),
        }
    }
}

/// An open file, which the backend closes once its last clone and its last operation are gone.
#[derive(Clone)]
pub(crate) enum Descriptor {
    #[cfg(target_os = "linux")]
    Uring(Rc<RingFile>),
    Poll(Rc<PooledFile>),
}

impl Descriptor {
    /// Fills the buffer from `position`. Returns it with the number of bytes read.
    pub(crate) async fn read(&self, buffer: Buffer, position: u64) -> io::Result<(usize, Buffer)> {
        match self {
            #[cfg(target_os = "linux")]
            Self::Uring(file) => {
                let (length, buffer) = file.read(buffer, position).await?;
                Ok((length, buffer.expect("a read holds a buffer")))
            }
            Self::Poll(file) => file.read(buffer, position).await,
        }
    }

    /// Returns the number of bytes written.
    pub(crate) async fn write(&self, buffer: Buffer, position: u64) -> io::Result<usize> {
        match self {
            #[cfg(target_os = "linux")]
            Self::Uring(file) => Ok(file.write(buffer, position).await?.0),
            Self::Poll(file) => file.write(buffer, position).await,
        }
    }

    pub(crate) async fn sync_data(&self) -> io::Result<()> {
        match self {
            #[cfg(target_os = "linux")]
            Self::Uring(file) => file.sync_data().await.map(drop),
            Self::Poll(file) => file.sync_data().await,
        }
    }
}

impl AsRawFd for Descriptor {
    fn as_raw_fd(&self) -> RawFd {
        match self {
            #[cfg(target_os = "linux")]
            Self::Uring(file) => file.as_raw_fd(),
            Self::Poll(file) => file.as_raw_fd(),
        }
    }
}

/// What a task waits to do with a socket.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Direction {
    Read,
    Write,
}

/// Tracks whether a socket is ready in one direction, for one task at a time.
pub(crate) enum Readiness {
    #[cfg(target_os = "linux")]
    Uring(RingReadiness),
    Poll(PollerReadiness),
}

impl Readiness {
    /// Records that the kernel has just reported that a call would block.
    pub(crate) fn clear(&mut self) {
        match self {
            #[cfg(target_os = "linux")]
            Self::Uring(readiness) => readiness.clear(),
            Self::Poll(readiness) => readiness.clear(),
        }
    }

    /// Records that a read has just emptied the socket. The end of the stream may still be unread.
    pub(crate) fn clear_after_short_read(&mut self) {
        match self {
            #[cfg(target_os = "linux")]
            Self::Uring(readiness) => readiness.clear(),
            Self::Poll(readiness) => readiness.clear_unless_closed(),
        }
    }

    /// Is ready unless the kernel has reported nothing since the readiness was cleared. An error or a hang-up counts
    /// as ready.
    pub(crate) fn poll(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self {
            #[cfg(target_os = "linux")]
            Self::Uring(readiness) => readiness.poll(context),
            Self::Poll(readiness) => readiness.poll(context),
        }
    }

    /// Repeats a non-blocking system call, waiting for readiness in between, until it no longer fails with
    /// `WouldBlock`.
    pub(crate) fn poll_call<T>(
        &mut self,
        context: &mut Context<'_>,
        mut call: impl FnMut() -> io::Result<T>,
    ) -> Poll<io::Result<T>> {
        loop {
            ready!(self.poll(context))?;
            match call() {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => self.clear(),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                result => return Poll::Ready(result),
            }
        }
    }
}
