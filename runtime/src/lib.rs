//! The interface between Krita and the machine it runs on.
//!
//! Everything above this crate is ordinary async code that holds a [`Runtime`]. This handle combines all of a core's
//! access to the outside world: a [`Clock`], a [`Disk`], a [`Network`], random numbers ([`Rng`]) and tasks ([`Spawn`]).
//! A [`Mesh`] connects it to the other cores of its node. There are two [`Backend`]s:
//!
//! - [`mod@glommio`]: production. One executor per core, over io_uring or the fallback [`IoBackend`].
//! - [`sim`]: a seeded simulator. A whole cluster, with faulty disks and networks, on one thread in virtual
//!   time; the same seed replays the same run.
//!
//! Code above this crate must not use clocks, threads, files, sockets, random numbers or the iteration order of a
//! hash map in any other way. `clippy.toml` bans them and names the replacement.
//!
//! A `Runtime` value is a cheap handle that belongs to one core. Only what crosses the mesh is `Send`; futures are
//! `!Send` and run where they were spawned.
//!
//! [`encryption`] wraps either backend to encrypt its files.
//!
//! The crate also has the pure helpers that the layers above share: [`RateLimiter`], [`Backoff`], [`ByteReader`] and
//! [`TaskFailures`].

mod backoff;
mod buffer;
mod byte_reader;
mod classes;
pub mod encryption;
mod io_backend;
mod join;
mod names;
mod rate_limit;
mod rounds;
pub mod sim;
mod task_failures;
mod time;
mod trees;
mod wait;

#[cfg(feature = "glommio")]
pub mod allocator;
#[cfg(feature = "glommio")]
pub mod glommio;
#[cfg(feature = "host")]
pub mod host;

use std::any::Any;
use std::fmt;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::io::{AsyncRead, AsyncWrite};

pub use backoff::{Backoff, jitter};
pub use buffer::Buffer;
pub use byte_reader::ByteReader;
pub use classes::{FOREGROUND_SHARE, MAINTENANCE_SHARE_MIN, TaskClass};
pub use io_backend::{IoBackend, IoChoice, IoReason};
pub use join::join_all;
pub use rate_limit::{Rate, RateLimiter};
pub use task_failures::{FailingTask, TaskFailures};
pub use time::{Instant, WallTime};
pub use trees::CollectTree;
pub use wait::{Elapsed, Notify, timeout};

/// A hash map whose iteration order, unlike that of std's default, is not randomized, so that a run can be replayed.
#[allow(clippy::disallowed_types)] // The one place that names it, to give it a fixed hasher.
pub type FixedHashMap<K, V> = std::collections::HashMap<K, V, FixedState>;

/// The hasher of [`FixedHashMap`]: xxh64 with a constant seed, which needs only a few words of memory. Do not use it
/// where an attacker may choose any number of keys freely.
pub type FixedState = std::hash::BuildHasherDefault<twox_hash::XxHash64>;

/// Alignment, in bytes, of every position, length and buffer that goes to a [`File`].
pub const BLOCK_SIZE: usize = 4096;

/// One core of a node: an index from 0 to the node's number of cores, exclusive.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct CoreId(pub u16);

impl fmt::Display for CoreId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "core{}", self.0)
    }
}

/// All of a core's access to the outside world. Cheap to clone; belongs to one core.
///
/// It has the methods of [`Backend`] and its supertraits, which callers need not import. The backend is a trait object
/// and not a type parameter, so that the node is compiled once for the server, the simulator and all tests. That costs
/// an indirect call per operation, and an allocation per timer and file operation. A program that never starts a
/// simulation does not link the simulator.
#[derive(Clone)]
pub struct Runtime(Rc<dyn Backend>);

impl Runtime {
    pub(crate) fn new(backend: impl Backend + 'static) -> Self {
        Self(Rc::new(backend))
    }

    /// Starts a task on this core and detaches it. It ends when its future does, or with the core.
    /// `name` shows in stall reports.
    pub fn spawn(&self, class: TaskClass, name: &'static str, future: impl Future<Output = ()> + 'static) {
        self.0.spawn_boxed(class, name, Box::pin(future));
    }
}

impl Deref for Runtime {
    type Target = dyn Backend;

    #[inline]
    fn deref(&self) -> &Self::Target {
        &*self.0
    }
}

/// A future that borrows nothing, and stays on its core.
pub type OwnedFuture<T> = Pin<Box<dyn Future<Output = T>>>;

/// An implementation of [`Runtime`].
pub trait Backend: Clock + Disk + Network + Rng + Spawn {
    /// Which core of the node this is.
    fn core(&self) -> CoreId;

    /// The statistics of this core's executor since it started.
    fn core_statistics(&self) -> CoreStatistics;

    /// Reports that the running task has applied a log entry that changes this many keys. Production counts that work,
    /// and the simulator, which cannot see what a task computes, charges [time](sim::CpuCosts) for it.
    fn count_entry(&self, keys: u64);

    /// The resident memory of the process, if it is known. This never waits for a disk.
    fn resident_bytes(&self) -> Option<u64>;

    /// The node's I/O backend, which is the fallback if any core uses that. `None` in the simulator.
    fn io_choice(&self) -> Option<IoChoice>;
}

/// The statistics of a core's executor. The simulator has only the times.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct CoreStatistics {
    /// Time spent running tasks.
    pub busy: Duration,
    /// Time in which the core's thread ran on a CPU. Unlike `busy`, it excludes the time in which the thread was
    /// stopped.
    pub cpu_time: Duration,
    /// How many times a task was polled.
    pub task_polls: u64,
    /// How many times the core polled for I/O, which it does between two rounds.
    pub rounds: u64,
    /// How many writes the core's sockets have accepted.
    pub sends: u64,
    /// The log entries that were [reported](Backend::count_entry).
    pub entries: u64,
    /// The keys that those entries have changed.
    pub keys: u64,
    /// How many times the core answered its watchdog.
    pub beats: u64,
    /// How many times the core did not answer its watchdog in time.
    pub stalls: u64,
    /// The longest stall.
    pub stall_longest: Duration,
}

/// Two clocks: a monotonic one for durations, and a wall clock.
pub trait Clock {
    /// Monotonic time since an arbitrary origin of this process, on a clock that runs through suspend
    /// (`CLOCK_BOOTTIME`): leases depend on that.
    fn now(&self) -> Instant;

    /// Wall-clock time. It may jump in both directions, so correctness must not depend on it.
    fn wall_clock(&self) -> WallTime;

    /// Completes once `duration` has passed.
    fn sleep(&self, duration: Duration) -> OwnedFuture<()>;
}

/// Random numbers: from the system in production, from the seed in the simulator.
pub trait Rng {
    /// A uniformly distributed number.
    fn random_u64(&self) -> u64;
}

/// Tasks on this core.
pub trait Spawn {
    /// Implements [`Runtime::spawn`].
    fn spawn_boxed(&self, class: TaskClass, name: &'static str, future: OwnedFuture<()>);

    /// Lets other ready tasks and the I/O poll run. Call it after about 100 microseconds of work and after
    /// a bounded number of frames, requests or entries.
    fn pause(&self) -> OwnedFuture<()>;

    /// The class of the running task.
    fn class(&self) -> TaskClass;

    /// Moves the running task to another class, from its next wake-up.
    fn set_class(&self, class: TaskClass);

    /// Sets the share of [`TaskClass::Background`], relative to [`FOREGROUND_SHARE`]. It must not be 0.
    fn set_maintenance_share(&self, share: u32);

    /// The longest time since the last call that the foreground has needed to run all its ready tasks. The time of
    /// other classes does not count. Only one task may call this.
    fn take_queueing_delay(&self) -> Duration;
}

/// File access. File data is read and written by direct I/O in aligned blocks. Two separate methods handle small files
/// that are always read or replaced as a whole (identity, configuration).
#[async_trait(?Send)]
pub trait Disk {
    /// Opens or creates a file. Creation is durable only after [`Disk::sync_directory`].
    async fn open(&self, path: &Path, options: OpenOptions) -> io::Result<File>;

    /// Creates a directory and its missing parents.
    async fn create_directory(&self, path: &Path) -> io::Result<()>;

    /// The names in a directory, sorted.
    async fn list_directory(&self, path: &Path) -> io::Result<Vec<PathBuf>>;

    /// Makes creations, renames and removals in a directory durable.
    async fn sync_directory(&self, path: &Path) -> io::Result<()>;

    /// Renames a file, replacing the target. Durable only after [`Disk::sync_directory`].
    async fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Removes a file. Durable only after [`Disk::sync_directory`].
    async fn remove_file(&self, path: &Path) -> io::Result<()>;

    /// Reads an entire small file. Fails with `NotFound` if the file is absent, and with `InvalidData` if it is longer
    /// than `length_max`.
    async fn read_small_file(&self, path: &Path, length_max: usize) -> io::Result<Vec<u8>>;

    /// Replaces a small file atomically and durably: writes a new file, flushes it, renames it and flushes the
    /// directory. After a crash the file has either the old or the new content.
    async fn replace_small_file(&self, path: &Path, content: &[u8]) -> io::Result<()>;

    /// Takes an exclusive lock on a directory for the lifetime of the process; a second holder gets
    /// `WouldBlock`.
    async fn lock_directory(&self, path: &Path) -> io::Result<()>;

    /// How many more bytes this process could write to the file system that contains `path`.
    async fn available_bytes(&self, path: &Path) -> io::Result<u64>;
}

/// Whether an error means that this process can never flush the directory. That happens with parent directories, which
/// may be inaccessible or on a read-only file system such as squashfs. The durability of what Krita creates below them
/// does not depend on that flush.
pub fn is_flush_unsupported(error: &io::Error) -> bool {
    use io::ErrorKind::{InvalidInput, PermissionDenied, ReadOnlyFilesystem, Unsupported};
    matches!(error.kind(), InvalidInput | PermissionDenied | ReadOnlyFilesystem | Unsupported)
}

/// How to open a file. The default opens an existing file for reading.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct OpenOptions {
    /// Allow writing.
    pub write: bool,
    /// Create the file if it is absent.
    pub create: bool,
    /// Every completed write is durable when its future completes (`O_DSYNC`).
    pub durable_writes: bool,
}

/// An open file. Clones share it.
pub type File = Rc<dyn DirectFile>;

/// The operations of a [`File`], which is read and written by direct I/O.
///
/// An operation in flight must be awaited to completion and never dropped, since the kernel still uses its buffer. If
/// the caller might be dropped, the engine runs the operation in a separate task.
pub trait DirectFile {
    /// Allocates a buffer of exactly `length` bytes (a multiple of [`BLOCK_SIZE`]). Its content is
    /// unspecified: write all of it.
    fn buffer(&self, length: usize) -> Buffer;

    /// Writes the whole buffer at `position` (both multiples of [`BLOCK_SIZE`]). A short write is an error.
    /// Durable on return only if the file was opened with `durable_writes`.
    fn write_at(&self, buffer: Buffer, position: u64) -> OwnedFuture<io::Result<()>>;

    /// Reads up to `length` bytes at any `position`, and fewer only at the end of the file. The implementation takes
    /// care of alignment.
    fn read_at(&self, position: u64, length: usize) -> OwnedFuture<io::Result<Bytes>>;

    /// Makes all completed writes of this file durable (`fdatasync`). After an error, any write since the last
    /// success may be lost.
    fn sync_data(&self) -> OwnedFuture<io::Result<()>>;

    /// The file's length in bytes.
    fn length(&self) -> OwnedFuture<io::Result<u64>>;

    /// A number that two open files share only if they are the same file. A path can lose or change its file while
    /// that is open.
    fn identity(&self) -> io::Result<u128>;

    /// Whether encryption is on, but this file is plaintext or has an older data key. It must then get no new data.
    fn lacks_current_key(&self) -> bool {
        false
    }
}

/// Streams of bytes between nodes and from clients.
#[async_trait(?Send)]
pub trait Network {
    /// Listens on `address`. All cores of a node that listen on one address share one socket, and each accepts a part
    /// of the connections. If another process uses the address, the error is `AddrInUse`.
    async fn listen(&self, address: SocketAddr) -> io::Result<Listener>;

    /// Connects to `host:port`, within `timeout`. Names are resolved again at every call, outside the core. If that is
    /// slow or fails, the last answer is used.
    async fn connect(&self, address: &str, timeout: Duration) -> io::Result<Stream>;

    /// Puts a detached stream on this core.
    fn attach(&self, handoff: Handoff) -> io::Result<Stream>;
}

/// A listening socket.
pub type Listener = Box<dyn Accept>;

/// The operations of a [`Listener`].
#[async_trait(?Send)]
pub trait Accept {
    /// The next connection.
    async fn accept(&self) -> io::Result<Stream>;

    /// The bound address, with the actual port if port 0 was requested.
    fn local_address(&self) -> SocketAddr;
}

/// A connected byte stream: ordered, and reliable until it fails.
pub type Stream = Box<dyn ByteStream>;

/// The operations of a [`Stream`].
pub trait ByteStream: AsyncRead + AsyncWrite + Unpin {
    /// The address of the other end.
    fn peer_address(&self) -> Option<SocketAddr>;

    /// Sets how long the peer may leave sent data unread before the connection fails, in place of the default.
    fn set_stall_timeout(&self, _longest: Duration) {}

    /// Detaches the stream from this core, so that it can be sent to another core. No operation on it may be in flight.
    fn detach(self: Box<Self>) -> Handoff;
}

/// A connected stream in transit to another core; see [`Network::attach`]. Dropping it closes the connection.
#[derive(Debug)]
pub struct Handoff(Box<dyn Any + Send>);

impl Handoff {
    /// Returns the backend's own representation.
    fn into_inner<T: Any>(self) -> T {
        *self.0.downcast().expect("all cores of a node have the same backend")
    }
}

/// This core's endpoint on the mesh that connects all cores of a node.
pub type Mesh<M> = Rc<dyn MeshEndpoint<M>>;

/// The operations of a [`Mesh`].
#[async_trait(?Send)]
pub trait MeshEndpoint<M> {
    /// How many cores the node has.
    fn cores(&self) -> u16;

    /// Queues a message for a core. The queue is bounded: if it is full, the message is returned.
    fn send(&self, to: CoreId, message: M) -> Result<(), MeshFull<M>>;

    /// The next message for this core. Messages from one sender keep their order. Only one task may receive.
    async fn receive(&self) -> M;

    /// The next message, if there is one.
    fn try_receive(&self) -> Option<M>;
}

/// The destination core's queue is full, or the core has ended. Contains the message.
#[derive(Debug)]
pub struct MeshFull<M>(pub M);
