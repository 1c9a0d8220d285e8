//! The io_uring of one core, which carries its file operations and reports the readiness of its descriptors.
//!
//! Tasks only queue operations. [`Ring::turn`] submits them, waits, and collects the completions, all in one system
//! call. The ring owns whatever the kernel uses until an operation completes, so dropping a future is always safe.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::ffi::CString;
use std::fs::File;
use std::future::Future;
use std::io::{self, Write as _};
use std::mem;
use std::os::fd::{AsRawFd, FromRawFd, IntoRawFd, OwnedFd, RawFd};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::task::{Context, Poll, Wake, Waker, ready};
use std::time::Duration;

use io_uring::types::{Fd, FsyncFlags, SubmitArgs, Timespec};
use io_uring::{EnterFlags, IoUring, opcode, squeue};
use rustix::fs::OFlags;
use slab::Slab;

use super::clock;
use super::iowait::{Idleness, wait_outside};
use super::reactor::Direction;
use crate::Buffer;

/// The user data of an entry whose result does not matter. Other entries carry their key in `operations`.
const IGNORED: u64 = u64::MAX;

/// The user data of the read of the eventfd with which other threads end a wait.
const WAKE_UP: u64 = u64::MAX - 1;

/// The most times that an operation is submitted again after `EINTR` or `EAGAIN`.
const RESUBMISSIONS_MAX: u8 = 100;

/// Receives the counters of all eventfds, and is never read. It is static, so it outlives every ring.
static DISCARDED: AtomicU64 = AtomicU64::new(0);

/// The ring of one core.
pub(crate) struct Ring {
    /// `None` once the core has ended.
    queues: RefCell<Option<Queues>>,
    operations: RefCell<Slab<Slot>>,
    /// The reads, writes and flushes in flight. A wait counts as iowait only if there are any.
    disk_operations: Cell<usize>,
    eventfd: Arc<Eventfd>,
}

struct Queues {
    ring: IoUring,
    /// Entries that have yet to move to the submission queue. There are at most two for each operation.
    queued: VecDeque<squeue::Entry>,
    wake_up: RawFd,
    /// Tracked only if the kernel lacks [`EnterFlags::NO_IOWAIT`].
    idleness: Option<Idleness>,
}

/// The eventfd with which other threads end a wait.
struct Eventfd(File);

struct Slot {
    state: State,
    held: Held,
    /// What was submitted, to submit it again.
    entry: squeue::Entry,
    resubmissions: u8,
}

enum State {
    InFlight(Option<Waker>),
    /// In flight, but the [`Operation`] was dropped.
    Abandoned,
    Complete(i32),
}

/// What the kernel uses during an operation, by kind of operation.
enum Held {
    Poll,
    Open { _path: CString },
    File { _file: Rc<RingFile>, buffer: Option<Buffer> },
}

/// An open file, which the ring closes.
pub(crate) struct RingFile {
    ring: Rc<Ring>,
    raw: RawFd,
}

impl Ring {
    /// Creates a ring for the calling thread.
    pub(crate) fn new(depth: u32) -> io::Result<Self> {
        // From Linux 5.19, a completion need not interrupt the thread: the next system call processes it.
        let ring = IoUring::builder().setup_coop_taskrun().build(depth).or_else(|_| IoUring::new(depth))?;
        let eventfd = Arc::new(Eventfd::new()?);
        let wake_up = eventfd.0.as_raw_fd();
        let idleness = (!ring.params().is_feature_no_iowait()).then(Idleness::default);
        let queues = Queues { ring, queued: VecDeque::from([read_wake_up(wake_up)]), wake_up, idleness };
        Ok(Self {
            queues: RefCell::new(Some(queues)),
            operations: RefCell::default(),
            disk_operations: Cell::new(0),
            eventfd,
        })
    }

    pub(crate) fn waker(&self) -> Waker {
        Arc::clone(&self.eventfd).into()
    }

    /// Submits the queued operations, waits for a completion for at most `wait`, and wakes the tasks of those that have
    /// completed.
    pub(crate) fn turn(&self, wait: Duration) {
        if let Some(queues) = self.queues.borrow_mut().as_mut() {
            if self.disk_operations.get() > 0 {
                queues.enter(wait, EnterFlags::empty());
            } else {
                queues.enter_without_iowait(wait);
            }
        }
        while let Some((key, result)) = self.next_completion() {
            let mut operations = self.operations.borrow_mut();
            let slot = &mut operations[key];
            if slot.needs_resubmission(result) {
                slot.resubmissions += 1;
                self.queue(slot.entry.clone());
                continue;
            }
            if matches!(slot.held, Held::File { .. }) {
                self.disk_operations.update(|count| count - 1);
            }
            match mem::replace(&mut slot.state, State::Complete(result)) {
                State::InFlight(waker) => waker.into_iter().for_each(Waker::wake),
                State::Abandoned => operations.remove(key).held.discard(result),
                State::Complete(_) => unreachable!("an operation completes once"),
            }
        }
    }

    /// Submits what is queued and releases the ring. Operations in flight never complete, and their memory is leaked,
    /// because the kernel may still use it and a hung disk must not delay the end of a core.
    pub(crate) fn close(&self) {
        self.turn(Duration::ZERO);
        self.queues.take();
    }

    /// Opens a file with the `flags` of open(2).
    pub(crate) async fn open(self: &Rc<Self>, path: CString, flags: OFlags) -> io::Result<OwnedFd> {
        let flags = flags.bits().cast_signed();
        let entry = opcode::OpenAt::new(Fd(libc::AT_FDCWD), path.as_ptr()).flags(flags).mode(0o666).build();
        let (raw, _) = self.start(entry, Held::Open { _path: path }).await?;
        // SAFETY: the kernel has just created the descriptor, and it has no other owner.
        Ok(unsafe { OwnedFd::from_raw_fd(raw as RawFd) })
    }

    /// `entry` may point only to memory that `held` owns on the heap.
    fn start(self: &Rc<Self>, entry: squeue::Entry, held: Held) -> Operation {
        let mut operations = self.operations.borrow_mut();
        let key = operations.vacant_key();
        let entry = entry.user_data(key as u64);
        self.queue(entry.clone());
        operations.insert(Slot { state: State::InFlight(None), held, entry, resubmissions: 0 });
        Operation { ring: Rc::clone(self), key: Some(key) }
    }

    /// Returns false if the ring is closed.
    fn queue(&self, entry: squeue::Entry) -> bool {
        self.queues.borrow_mut().as_mut().map(|queues| queues.queued.push_back(entry)).is_some()
    }

    /// The key and the result of the next operation that has completed.
    fn next_completion(&self) -> Option<(usize, i32)> {
        let mut queues = self.queues.borrow_mut();
        let queues = queues.as_mut()?;
        loop {
            let completion = queues.ring.completion().next()?;
            match completion.user_data() {
                IGNORED => {}
                WAKE_UP => queues.queued.push_back(read_wake_up(queues.wake_up)),
                key => return Some((key as usize, completion.result())),
            }
        }
    }
}

impl Drop for Ring {
    fn drop(&mut self) {
        // See `Ring::close`.
        for slot in self.operations.get_mut().drain() {
            mem::forget(slot);
        }
    }
}

impl Queues {
    /// See [`super::iowait`].
    fn enter_without_iowait(&mut self, wait: Duration) {
        let Some(idleness) = self.idleness else { return self.enter(wait, EnterFlags::NO_IOWAIT) };
        if wait.is_zero() {
            return self.enter(wait, EnterFlags::empty());
        }
        let began = clock::now();
        if idleness.is_idle() {
            self.enter(Duration::ZERO, EnterFlags::empty());
            // If the kernel has not taken every entry, the next turn must retry at once.
            if self.ring.submission().is_empty() && self.ring.completion().is_empty() {
                wait_outside(&self.ring, wait);
            }
        } else {
            self.enter(wait, EnterFlags::empty());
        }
        self.idleness = Some(idleness.after_wait(clock::now().since(began)));
    }

    fn enter(&mut self, wait: Duration, flags: EnterFlags) {
        let flags = (flags | EnterFlags::GETEVENTS | EnterFlags::EXT_ARG).bits();
        loop {
            let mut submission = self.ring.submission();
            while !submission.is_full()
                && let Some(entry) = self.queued.pop_front()
            {
                // SAFETY: an entry points only to static memory, or to memory that its slot owns until it completes.
                unsafe { submission.push(&entry) }.expect("the queue is not full");
            }
            let entries = submission.len() as u32;
            drop(submission);
            let is_last = self.queued.is_empty();
            let completions = u32::from(is_last && !wait.is_zero());
            let timeout = Timespec::from(wait);
            let arguments = SubmitArgs::new().timespec(&timeout);
            // SAFETY: `EXT_ARG` announces `arguments`, which the kernel reads only during the call.
            match unsafe { self.ring.submitter().enter(entries, completions, flags, Some(&arguments)) } {
                Ok(submitted) if !is_last && submitted > 0 => {}
                Ok(_) => return,
                // The wait ended without a completion, or the kernel is short of resources. The next turn retries.
                Err(error) => match error.raw_os_error() {
                    Some(libc::ETIME | libc::EINTR | libc::EBUSY | libc::EAGAIN | libc::ENOMEM) => return,
                    _ => panic!("cannot submit to io_uring: {error}"),
                },
            }
        }
    }
}

impl Eventfd {
    fn new() -> io::Result<Self> {
        // SAFETY: the call takes only integers.
        let eventfd = unsafe { libc::eventfd(0, libc::EFD_CLOEXEC) };
        if eventfd < 0 {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: the descriptor was just created and has no other owner.
        Ok(Self(unsafe { File::from_raw_fd(eventfd) }))
    }
}

impl Wake for Eventfd {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        (&self.0).write_all(&1_u64.to_ne_bytes()).expect("an eventfd accepts a write");
    }
}

fn read_wake_up(eventfd: RawFd) -> squeue::Entry {
    opcode::Read::new(Fd(eventfd), DISCARDED.as_ptr().cast(), 8).build().user_data(WAKE_UP)
}

impl Slot {
    /// Whether the operation has only been interrupted, or has met a busy device. FUSE and SCSI report that, and
    /// io_uring, unlike a blocking call, passes it on.
    fn needs_resubmission(&self, result: i32) -> bool {
        let is_transient = match (&self.held, -result) {
            (Held::Poll, _) => false,
            (Held::Open { .. } | Held::File { .. }, libc::EINTR) => true,
            // A flush has no buffer. Its other errors are final, because a second flush could succeed without the data.
            (Held::File { buffer, .. }, libc::EAGAIN) => buffer.is_some(),
            (Held::Open { .. } | Held::File { .. }, _) => false,
        };
        is_transient && matches!(self.state, State::InFlight(_)) && self.resubmissions < RESUBMISSIONS_MAX
    }
}

impl Held {
    /// Releases the resources of a completed operation whose result no task will take.
    fn discard(self, result: i32) {
        if matches!(self, Self::Open { .. }) && result >= 0 {
            // SAFETY: the kernel has just created the descriptor, and it has no other owner.
            drop(unsafe { OwnedFd::from_raw_fd(result) });
        }
    }
}

impl RingFile {
    pub(crate) fn new(ring: &Rc<Ring>, file: OwnedFd) -> Self {
        Self { ring: Rc::clone(ring), raw: file.into_raw_fd() }
    }

    pub(crate) fn read(self: &Rc<Self>, mut buffer: Buffer, position: u64) -> Operation {
        let entry = opcode::Read::new(Fd(self.raw), buffer.as_mut_ptr(), length_of(&buffer));
        self.start(entry.offset(position).build(), Some(buffer))
    }

    pub(crate) fn write(self: &Rc<Self>, buffer: Buffer, position: u64) -> Operation {
        let entry = opcode::Write::new(Fd(self.raw), buffer.as_ptr(), length_of(&buffer));
        self.start(entry.offset(position).build(), Some(buffer))
    }

    pub(crate) fn sync_data(self: &Rc<Self>) -> Operation {
        self.start(opcode::Fsync::new(Fd(self.raw)).flags(FsyncFlags::DATASYNC).build(), None)
    }

    fn start(self: &Rc<Self>, entry: squeue::Entry, buffer: Option<Buffer>) -> Operation {
        self.ring.disk_operations.update(|count| count + 1);
        self.ring.start(entry, Held::File { _file: Rc::clone(self), buffer })
    }
}

/// A longer buffer results in a short read or write.
fn length_of(buffer: &Buffer) -> u32 {
    buffer.len().min(1 << 30) as u32
}

impl AsRawFd for RingFile {
    fn as_raw_fd(&self) -> RawFd {
        self.raw
    }
}

impl Drop for RingFile {
    fn drop(&mut self) {
        if !self.ring.queue(opcode::Close::new(Fd(self.raw)).build().user_data(IGNORED)) {
            // SAFETY: this value owns the descriptor.
            drop(unsafe { OwnedFd::from_raw_fd(self.raw) });
        }
    }
}

/// Completes with an operation's result and buffer. Dropping it cancels a poll, but lets a file operation finish.
pub(crate) struct Operation {
    ring: Rc<Ring>,
    /// `None` once the result has been taken.
    key: Option<usize>,
}

impl Future for Operation {
    type Output = io::Result<(usize, Option<Buffer>)>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let Self { ring, key: own_key } = self.get_mut();
        let key = own_key.expect("a completed future is not polled");
        let mut operations = ring.operations.borrow_mut();
        let result = match &mut operations[key].state {
            State::InFlight(waker) => {
                if !waker.as_ref().is_some_and(|waker| waker.will_wake(context.waker())) {
                    *waker = Some(context.waker().clone());
                }
                return Poll::Pending;
            }
            State::Complete(result) => *result,
            State::Abandoned => unreachable!("only dropping an operation abandons it"),
        };
        *own_key = None;
        let buffer = match operations.remove(key).held {
            Held::File { buffer, .. } => buffer,
            Held::Poll | Held::Open { .. } => None,
        };
        let count = usize::try_from(result).map_err(|_| io::Error::from_raw_os_error(-result));
        Poll::Ready(count.map(|count| (count, buffer)))
    }
}

impl Drop for Operation {
    fn drop(&mut self) {
        let Some(key) = self.key else { return };
        let mut operations = self.ring.operations.borrow_mut();
        if let State::Complete(result) = mem::replace(&mut operations[key].state, State::Abandoned) {
            operations.remove(key).held.discard(result);
        } else if matches!(operations[key].held, Held::Poll) {
            // A poll keeps its socket open. Entries are submitted in order, so this one cannot cancel a later
            // operation that reuses the key.
            self.ring.queue(opcode::PollRemove::new(key as u64).build().user_data(IGNORED));
        }
    }
}

/// A [`super::reactor::Readiness`] on a ring.
///
/// Each wait is a one-shot poll, which completes at once if the descriptor is already ready. So assuming wrongly that
/// a descriptor is not ready loses no event.
pub(crate) struct RingReadiness {
    ring: Rc<Ring>,
    descriptor: RawFd,
    events: u32,
    state: Readied,
}

enum Readied {
    Maybe,
    No,
    Polling(Operation),
}

impl RingReadiness {
    pub(crate) fn new(ring: &Rc<Ring>, descriptor: RawFd, direction: Direction) -> Self {
        let events = match direction {
            Direction::Read => libc::POLLIN,
            Direction::Write => libc::POLLOUT,
        };
        Self { ring: Rc::clone(ring), descriptor, events: events as u32, state: Readied::Maybe }
    }

    pub(crate) fn clear(&mut self) {
        if matches!(self.state, Readied::Maybe) {
            self.state = Readied::No;
        }
    }

    pub(crate) fn poll(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if matches!(self.state, Readied::No) {
            let entry = opcode::PollAdd::new(Fd(self.descriptor), self.events).build();
            self.state = Readied::Polling(self.ring.start(entry, Held::Poll));
        }
        let Readied::Polling(operation) = &mut self.state else { return Poll::Ready(Ok(())) };
        let result = ready!(Pin::new(operation).poll(context));
        self.state = Readied::Maybe;
        Poll::Ready(result.map(drop))
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;

    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn read_is_resubmitted_while_it_fails_with_eagain_but_not_forever() {
        let ring = Rc::new(Ring::new(4).unwrap());
        let (mut sender, receiver) = UnixStream::pair().unwrap();
        let file = Rc::new(RingFile::new(&ring, receiver.into()));
        let start_read = || {
            let mut buffer = Buffer::new(crate::BLOCK_SIZE);
            let read = opcode::Read::new(Fd(file.raw), buffer.as_mut_ptr(), 1).rw_flags(libc::RWF_NOWAIT);
            file.start(read.build(), Some(buffer))
        };
        let after_turns = |read: &mut Operation, turns| {
            (0..turns).for_each(|_| ring.turn(Duration::from_secs(10)));
            read.now_or_never().map(|result| result.map(|(length, _)| length).map_err(|error| error.kind()))
        };

        let mut read = start_read();
        assert_eq!(after_turns(&mut read, 3), None);
        sender.write_all(b"x").unwrap();
        assert_eq!(after_turns(&mut read, 1), Some(Ok(1)));

        let mut read = start_read();
        assert_eq!(after_turns(&mut read, RESUBMISSIONS_MAX), None);
        assert_eq!(after_turns(&mut read, 1), Some(Err(io::ErrorKind::WouldBlock)));
        assert_eq!(ring.disk_operations.get(), 0);
    }

    #[test]
    fn wait_outside_the_ring_ends_at_its_timeout_or_a_wake_up() {
        let ring = Ring::new(4).unwrap();
        ring.queues.borrow_mut().as_mut().unwrap().idleness = Some(Idleness::default());
        let time = |wait| {
            let began = clock::now();
            ring.turn(wait);
            clock::now().since(began)
        };
        assert!(time(Duration::from_millis(5)) >= Duration::from_millis(5));
        for _ in 0..200 {
            let waker = ring.waker();
            std::thread::spawn(|| waker.wake());
            assert!(time(Duration::from_secs(60)) < Duration::from_secs(30));
        }
    }
}
