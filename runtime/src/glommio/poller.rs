//! The readiness of one core's sockets without io_uring, through mio: epoll on Linux, and kqueue on macOS.
//!
//! A socket is registered when a task first waits for it, and stays registered, so later waits cost no system call.
//! Events are edge-triggered: readiness may be cleared only if the socket is known not to be ready.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::os::fd::RawFd;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use mio::event::Event;
use mio::unix::SourceFd;
use mio::{Events, Interest, Token};

use super::reactor::Direction;

/// The token of the wake-ups from other threads. A socket's token is its descriptor.
const WAKE_UP: Token = Token(usize::MAX);

/// The events that one wait collects. The kernel keeps the others for the next.
const EVENTS_MAX: usize = 1024;

/// The poller of one core.
pub(crate) struct Poller {
    /// `None` once the core has ended.
    poll: RefCell<Option<mio::Poll>>,
    events: RefCell<Events>,
    /// The watchers of each registered socket; never empty. They share the one registration that epoll allows.
    sockets: RefCell<BTreeMap<Token, Vec<Rc<Watcher>>>>,
    waker: Waker,
}

/// The part of a [`PollerReadiness`] that events update.
struct Watcher {
    direction: Direction,
    is_ready: Cell<bool>,
    /// The stream has ended or failed, which the kernel reports only once.
    is_closed: Cell<bool>,
    waker: Cell<Option<Waker>>,
}

struct WakeUp(mio::Waker);

impl Wake for WakeUp {
    fn wake(self: Arc<Self>) {
        self.0.wake().expect("a poller accepts a wake-up");
    }
}

impl Poller {
    pub(crate) fn new() -> io::Result<Self> {
        let poll = mio::Poll::new()?;
        Ok(Self {
            waker: Arc::new(WakeUp(mio::Waker::new(poll.registry(), WAKE_UP)?)).into(),
            poll: RefCell::new(Some(poll)),
            events: RefCell::new(Events::with_capacity(EVENTS_MAX)),
            sockets: RefCell::default(),
        })
    }

    pub(crate) fn waker(&self) -> Waker {
        self.waker.clone()
    }

    /// Waits for an event, and wakes the tasks whose sockets are ready. epoll rounds `limit` up to milliseconds.
    pub(crate) fn wait(&self, limit: Duration) {
        let mut events = self.events.borrow_mut();
        match self.poll.borrow_mut().as_mut().expect("the core is running").poll(&mut events, Some(limit)) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::Interrupted => return,
            Err(error) => panic!("cannot poll the sockets: {error}"),
        }
        let sockets = self.sockets.borrow();
        for event in events.iter() {
            sockets.get(&event.token()).into_iter().flatten().for_each(|watcher| watcher.notify(event));
        }
    }

    pub(crate) fn close(&self) {
        self.poll.take();
    }

    /// Adds a watcher. The kernel then reports the socket's current state, so the watcher misses no earlier event.
    fn add(&self, socket: RawFd, watcher: &Rc<Watcher>) -> io::Result<()> {
        let Some(poll) = &*self.poll.borrow() else { return Err(io::Error::other("the core has ended")) };
        let (mut sockets, token) = (self.sockets.borrow_mut(), token_of(socket));
        match sockets.get(&token) {
            None => poll.registry().register(&mut SourceFd(&socket), token, watcher.interest())?,
            Some(others) => {
                let interest = others.iter().fold(watcher.interest(), |all, other| all | other.interest());
                poll.registry().reregister(&mut SourceFd(&socket), token, interest)?;
            }
        }
        sockets.entry(token).or_default().push(Rc::clone(watcher));
        Ok(())
    }

    fn remove(&self, socket: RawFd, watcher: &Rc<Watcher>) {
        let (mut sockets, token) = (self.sockets.borrow_mut(), token_of(socket));
        let watchers = sockets.get_mut(&token).expect("the watcher was added");
        watchers.retain(|other| !Rc::ptr_eq(other, watcher));
        if watchers.is_empty() {
            sockets.remove(&token);
            // The socket may stay open, for example to move to another core.
            if let Some(poll) = &*self.poll.borrow()
                && let Err(error) = poll.registry().deregister(&mut SourceFd(&socket))
            {
                tracing::debug!(%error, "cannot deregister a socket");
            }
        }
    }
}

fn token_of(socket: RawFd) -> Token {
    Token(usize::try_from(socket).expect("a descriptor is not negative"))
}

impl Watcher {
    fn interest(&self) -> Interest {
        match self.direction {
            Direction::Read => Interest::READABLE,
            Direction::Write => Interest::WRITABLE,
        }
    }

    fn notify(&self, event: &Event) {
        let (is_ready, is_closed) = match self.direction {
            Direction::Read => (event.is_readable(), event.is_read_closed() || event.is_error()),
            Direction::Write => (event.is_writable(), event.is_write_closed() || event.is_error()),
        };
        if is_closed {
            self.is_closed.set(true);
        }
        if is_ready || is_closed {
            self.is_ready.set(true);
            self.waker.take().into_iter().for_each(Waker::wake);
        }
    }
}

/// A [`super::reactor::Readiness`] on a poller.
pub(crate) struct PollerReadiness {
    poller: Rc<Poller>,
    socket: RawFd,
    watcher: Rc<Watcher>,
    is_registered: bool,
}

impl PollerReadiness {
    pub(crate) fn new(poller: &Rc<Poller>, socket: RawFd, direction: Direction) -> Self {
        let watcher = Watcher {
            direction,
            is_ready: Cell::new(true),
            is_closed: Cell::new(false),
            waker: Cell::new(None),
        };
        Self { poller: Rc::clone(poller), socket, watcher: Rc::new(watcher), is_registered: false }
    }

    pub(crate) fn clear(&mut self) {
        self.watcher.is_ready.set(false);
    }

    pub(crate) fn clear_unless_closed(&mut self) {
        self.watcher.is_ready.set(self.watcher.is_closed.get());
    }

    pub(crate) fn poll(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.watcher.is_ready.get() {
            return Poll::Ready(Ok(()));
        }
        if !self.is_registered {
            self.poller.add(self.socket, &self.watcher)?;
            self.is_registered = true;
        }
        let current = self.watcher.waker.take().filter(|waker| waker.will_wake(context.waker()));
        self.watcher.waker.set(current.or_else(|| Some(context.waker().clone())));
        Poll::Pending
    }
}

impl Drop for PollerReadiness {
    fn drop(&mut self) {
        if self.is_registered {
            self.poller.remove(self.socket, &self.watcher);
        }
    }
}
