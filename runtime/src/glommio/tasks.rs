//! Tracks which tasks of a core are ready, and passes them to the scheduler one at a time, in the order of [`Rounds`].
//!
//! Glommio does not reveal whether any task is ready, and sees a wake-up from another thread only when it polls its own
//! rings. So every task is polled with a waker of this module. On the core's thread, that waker queues the task in
//! its class. On another thread, it adds the task to the core's [`Inbox`].
//!
//! After the last task of a round, the driver (see [`super::executor`]) runs.

use std::cell::{Cell, RefCell, RefMut};
use std::future::Future;
use std::mem;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use super::clock;
use crate::rounds::Rounds;
use crate::{Instant, TaskClass};

thread_local! {
    /// The tasks of the core that runs on this thread.
    static CURRENT: RefCell<Option<Rc<Tasks>>> = const { RefCell::new(None) };
}

/// The tasks of one core.
pub(crate) struct Tasks {
    /// A slot and its waker are reused, so a stale waker may cause a spurious poll of a later task.
    slots: RefCell<Vec<Slot>>,
    free: RefCell<Vec<usize>>,
    /// Has each slot in [`State::Ready`] or [`State::Ended`] once, except that of `turn`.
    rounds: RefCell<Rounds>,
    /// The slot of the task that runs now or next. `None` between rounds.
    turn: Cell<Option<usize>>,
    polls: Cell<u64>,
    inbox: Arc<Inbox>,
    /// An empty list to exchange for the inbox's, so that neither allocates again.
    spare: Cell<Vec<usize>>,
    driver: RefCell<Option<Waker>>,
    /// The main future has completed. The current round still ends, for example to send a last reply.
    is_stopped: Cell<bool>,
}

struct Slot {
    state: State,
    class: TaskClass,
    waker: Arc<TaskWaker>,
    /// The scheduler's waker, from the task's first poll.
    scheduler: Option<Waker>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum State {
    Free,
    Waiting,
    Ready,
    /// The task has completed, but its slot is still queued.
    Ended,
}

/// Wake-ups from other threads. One lock covers the list and the flag, so either the core sees a wake-up before it
/// waits, or the other thread sees that it waits. That needs no `membarrier`.
struct Inbox {
    state: Mutex<InboxState>,
    reactor: Waker,
}

#[derive(Default)]
struct InboxState {
    /// Slots, each at most once.
    woken: Vec<usize>,
    is_core_waiting: bool,
}

struct TaskWaker {
    slot: usize,
    inbox: Arc<Inbox>,
    is_in_inbox: AtomicBool,
}

/// The registration of one task, from its spawn to its end.
pub(crate) struct Task {
    tasks: Rc<Tasks>,
    slot: usize,
    waker: Waker,
}

impl Tasks {
    /// `reactor` ends the core's wait.
    pub(crate) fn new(reactor: Waker, round_max: Duration) -> Self {
        Self {
            slots: RefCell::default(),
            free: RefCell::default(),
            rounds: RefCell::new(Rounds::new(round_max, clock::now())),
            turn: Cell::new(None),
            polls: Cell::new(0),
            inbox: Arc::new(Inbox { state: Mutex::default(), reactor }),
            spare: Cell::default(),
            driver: RefCell::new(None),
            is_stopped: Cell::new(false),
        }
    }

    /// Makes the calling thread the one that runs these tasks.
    pub(crate) fn enter(self: &Rc<Self>) {
        CURRENT.set(Some(Rc::clone(self)));
    }

    /// Makes the current round the last.
    pub(crate) fn stop(&self) {
        self.is_stopped.set(true);
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.is_stopped.get()
    }

    /// Releases the thread and the scheduler's wakers, after the executor has returned.
    pub(crate) fn leave(&self) {
        CURRENT.take();
        let schedulers: Vec<_> =
            self.slots.borrow_mut().iter_mut().map(|slot| slot.scheduler.take()).collect();
        // Dropping a waker may drop its task, whose destructors may spawn another.
        drop((schedulers, self.driver.take()));
    }

    /// Registers a task that the scheduler is about to poll for the first time.
    pub(crate) fn add(self: &Rc<Self>, class: TaskClass) -> Task {
        let mut slots = self.slots.borrow_mut();
        let slot = self.free.borrow_mut().pop().unwrap_or_else(|| {
            let (slot, inbox) = (slots.len(), Arc::clone(&self.inbox));
            let waker = Arc::new(TaskWaker { slot, inbox, is_in_inbox: AtomicBool::new(false) });
            slots.push(Slot { state: State::Free, class, waker, scheduler: None });
            slot
        });
        slots[slot].state = State::Ready;
        slots[slot].class = class;
        self.rounds().push(slot, class);
        Task { tasks: Rc::clone(self), slot, waker: Arc::clone(&slots[slot].waker).into() }
    }

    /// How many times a task has been polled.
    pub(crate) fn polls(&self) -> u64 {
        self.polls.get()
    }

    pub(crate) fn rounds(&self) -> RefMut<'_, Rounds> {
        self.rounds.borrow_mut()
    }

    pub(crate) fn class(&self) -> TaskClass {
        self.slots.borrow()[self.turn.get().expect("a task is running")].class
    }

    pub(crate) fn set_class(&self, class: TaskClass) {
        self.slots.borrow_mut()[self.turn.get().expect("a task is running")].class = class;
    }

    /// Returns whether the core may wait. If so, the next wake-up from another thread wakes the reactor.
    pub(crate) fn prepare_to_wait(&self) -> bool {
        if !self.rounds().is_empty() {
            return false;
        }
        let mut inbox = self.inbox.lock();
        inbox.is_core_waiting = inbox.woken.is_empty();
        inbox.is_core_waiting
    }

    /// Schedules the tasks that other threads have woken, and records that the core no longer waits.
    pub(crate) fn drain_inbox(&self) {
        let mut inbox = self.inbox.lock();
        inbox.is_core_waiting = false;
        let mut woken = mem::replace(&mut inbox.woken, self.spare.take());
        drop(inbox);
        for slot in woken.drain(..) {
            // A swap, so that the task sees the writes of a thread that found the flag set.
            self.slots.borrow()[slot].waker.is_in_inbox.swap(false, Ordering::AcqRel);
            self.wake(slot);
        }
        self.spare.set(woken);
    }

    /// Whether a round is in progress. `driver` is woken whenever one ends.
    pub(crate) fn is_in_round(&self, driver: &Waker) -> bool {
        self.driver.borrow_mut().get_or_insert_with(|| driver.clone());
        self.turn.get().is_some()
    }

    /// Begins a round, and returns whether any task is ready for it.
    pub(crate) fn begin_round(&self, now: Instant) -> bool {
        let first = self.rounds().begin(now);
        first.inspect(|_| self.pass_turn(first)).is_some()
    }

    /// Makes the scheduler poll a task, or the driver if the round has no more.
    fn pass_turn(&self, mut next: Option<usize>) {
        let mut slots = self.slots.borrow_mut();
        while let Some(ended) = next.filter(|slot| slots[*slot].state == State::Ended) {
            slots[ended].state = State::Free;
            self.free.borrow_mut().push(ended);
            next = self.rounds().next(clock::now);
        }
        self.turn.set(next);
        // Without a waker, the task or the driver is new, so the scheduler is about to poll it anyway.
        match next {
            Some(slot) => slots[slot].scheduler.iter().for_each(Waker::wake_by_ref),
            None => self.driver.borrow().iter().for_each(Waker::wake_by_ref),
        }
    }

    fn wake(&self, index: usize) {
        let slot = &mut self.slots.borrow_mut()[index];
        if slot.state == State::Waiting {
            slot.state = State::Ready;
            self.rounds().push(index, slot.class);
        }
    }

    /// Returns whether it is the task's turn. The scheduler also polls each new task once.
    fn before_poll(&self, index: usize, scheduler: &Waker) -> bool {
        let slot = &mut self.slots.borrow_mut()[index];
        slot.scheduler.get_or_insert_with(|| scheduler.clone());
        if self.turn.get() != Some(index) {
            return false;
        }
        slot.state = State::Waiting;
        self.polls.set(self.polls.get() + 1);
        true
    }

    /// Frees the slot of a completed task. If the task has woken itself, the slot must first leave its queue.
    fn complete(&self, index: usize) {
        let slot = &mut self.slots.borrow_mut()[index];
        slot.scheduler = None;
        if slot.state == State::Ready {
            slot.state = State::Ended;
        } else {
            slot.state = State::Free;
            self.free.borrow_mut().push(index);
        }
    }
}

impl Task {
    /// Polls the task's future if it is the task's turn. `context` is the scheduler's.
    pub(crate) fn poll<T>(&self, context: &Context<'_>, future: Pin<&mut dyn Future<Output = T>>) -> Poll<T> {
        if !self.tasks.before_poll(self.slot, context.waker()) {
            return Poll::Pending;
        }
        let poll = future.poll(&mut Context::from_waker(&self.waker));
        if poll.is_ready() {
            self.tasks.complete(self.slot);
        }
        let next = self.tasks.rounds().next(clock::now);
        self.tasks.pass_turn(next);
        poll
    }
}

impl Inbox {
    fn lock(&self) -> MutexGuard<'_, InboxState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        let woke_locally = CURRENT.try_with(|current| {
            let current = current.borrow();
            let own = current.as_ref().filter(|tasks| Arc::ptr_eq(&tasks.inbox, &self.inbox));
            own.map(|tasks| tasks.wake(self.slot)).is_some()
        });
        if woke_locally == Ok(true) || self.is_in_inbox.swap(true, Ordering::AcqRel) {
            return;
        }
        let mut inbox = self.inbox.lock();
        inbox.woken.push(self.slot);
        let is_core_waiting = mem::take(&mut inbox.is_core_waiting);
        drop(inbox);
        if is_core_waiting {
            self.inbox.reactor.wake_by_ref();
        }
    }
}
