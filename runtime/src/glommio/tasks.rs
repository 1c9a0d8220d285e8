//! Tracks which tasks of a core are ready, so that the core knows when it may wait in its reactor.
//!
//! Glommio does not reveal whether any task is ready, and sees a wake-up from another thread only when it polls its own
//! rings. So every task is polled with a waker of this module. On the core's thread, that waker counts the task as
//! ready and calls the scheduler's waker. On another thread, it adds the task to the core's [`Inbox`].
//!
//! A *round* ends when no task is ready, or when its time is up. The driver (see [`super::executor`]) then runs.

use std::cell::{Cell, RefCell};
use std::future::Future;
use std::mem;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker};

use super::clock;
use crate::Instant;

/// The deadline of a round is checked after this many polls, which saves most readings of the clock.
const POLLS_PER_CLOCK_READING: u64 = 8;

thread_local! {
    /// The tasks of the core that runs on this thread.
    static CURRENT: RefCell<Option<Rc<Tasks>>> = const { RefCell::new(None) };
}

/// The tasks of one core.
pub(crate) struct Tasks {
    /// A slot and its waker are reused, so a stale waker may cause a spurious poll of a later task.
    slots: RefCell<Vec<Slot>>,
    free: RefCell<Vec<usize>>,
    /// The number of slots in [`State::Ready`].
    ready: Cell<usize>,
    polls: Cell<u64>,
    inbox: Arc<Inbox>,
    /// An empty list to exchange for the inbox's, so that neither allocates again.
    spare: Cell<Vec<usize>>,
    /// The driver's waker, while a round is in progress.
    driver: Cell<Option<Waker>>,
    round_deadline: Cell<Instant>,
    phase: Cell<Phase>,
    preempt: fn(),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    Running,
    /// The main future has completed. Ready tasks still run, for example to send a last reply.
    LastRound,
    /// The last round has exceeded its deadline. No task is polled, so that the scheduler runs out of tasks.
    Halted,
}

struct Slot {
    state: State,
    waker: Arc<TaskWaker>,
    /// The scheduler's waker, from the task's first poll.
    scheduler: Option<Waker>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum State {
    Free,
    Waiting,
    /// The task is in one of the scheduler's run queues.
    Ready,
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
    /// `reactor` ends the core's wait. `preempt` makes the scheduler choose among its queues again.
    pub(crate) fn new(reactor: Waker, preempt: fn()) -> Self {
        Self {
            slots: RefCell::default(),
            free: RefCell::default(),
            ready: Cell::new(0),
            polls: Cell::new(0),
            inbox: Arc::new(Inbox { state: Mutex::default(), reactor }),
            spare: Cell::default(),
            driver: Cell::new(None),
            round_deadline: Cell::new(clock::now()),
            phase: Cell::new(Phase::Running),
            preempt,
        }
    }

    /// Makes the calling thread the one that runs these tasks.
    pub(crate) fn enter(self: &Rc<Self>) {
        CURRENT.set(Some(Rc::clone(self)));
    }

    /// Makes the current round the last.
    pub(crate) fn stop(&self) {
        self.phase.set(Phase::LastRound);
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.phase.get() != Phase::Running
    }

    /// Releases the thread and the scheduler's wakers, after the executor has returned.
    pub(crate) fn leave(&self) {
        CURRENT.take();
        let schedulers: Vec<_> =
            self.slots.borrow_mut().iter_mut().map(|slot| slot.scheduler.take()).collect();
        // Dropping a waker may drop its task, which borrows the slots.
        drop((schedulers, self.driver.take()));
    }

    /// Registers a task that the scheduler is about to poll for the first time.
    pub(crate) fn add(self: &Rc<Self>) -> Task {
        let mut slots = self.slots.borrow_mut();
        let slot = self.free.borrow_mut().pop().unwrap_or_else(|| {
            let (slot, inbox) = (slots.len(), Arc::clone(&self.inbox));
            let waker = Arc::new(TaskWaker { slot, inbox, is_in_inbox: AtomicBool::new(false) });
            slots.push(Slot { state: State::Free, waker, scheduler: None });
            slot
        });
        self.set_state(&mut slots[slot], State::Ready);
        Task { tasks: Rc::clone(self), slot, waker: Arc::clone(&slots[slot].waker).into() }
    }

    /// How many times a task has been polled.
    pub(crate) fn polls(&self) -> u64 {
        self.polls.get()
    }

    pub(crate) fn is_any_ready(&self) -> bool {
        self.ready.get() > 0
    }

    /// Returns whether the core may wait. If so, the next wake-up from another thread wakes the reactor.
    pub(crate) fn prepare_to_wait(&self) -> bool {
        if self.is_any_ready() {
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

    /// Begins a round. `driver` is woken when it ends.
    pub(crate) fn begin_round(&self, driver: &Waker, deadline: Instant) {
        self.driver.set(Some(driver.clone()));
        self.round_deadline.set(deadline);
    }

    fn end_round(&self) {
        self.driver.take().into_iter().for_each(Waker::wake);
    }

    fn wake(&self, slot: usize) {
        let slot = &mut self.slots.borrow_mut()[slot];
        if slot.state == State::Waiting {
            self.set_state(slot, State::Ready);
            slot.scheduler.iter().for_each(Waker::wake_by_ref);
        }
    }

    fn set_state(&self, slot: &mut Slot, state: State) {
        let was_ready = mem::replace(&mut slot.state, state) == State::Ready;
        self.ready.set(self.ready.get() + usize::from(state == State::Ready) - usize::from(was_ready));
    }

    fn before_poll(&self, slot: usize, scheduler: &Waker) {
        let slot = &mut self.slots.borrow_mut()[slot];
        self.set_state(slot, State::Waiting);
        slot.scheduler.get_or_insert_with(|| scheduler.clone());
        self.polls.set(self.polls.get() + 1);
    }

    fn after_poll(&self) {
        if !self.is_any_ready() {
            self.end_round();
        } else if self.polls.get().is_multiple_of(POLLS_PER_CLOCK_READING)
            && clock::now() >= self.round_deadline.get()
        {
            self.end_round();
            if self.is_stopped() {
                self.phase.set(Phase::Halted);
            }
            (self.preempt)();
        }
    }
}

impl Task {
    /// Polls the task's future. `context` is the scheduler's.
    pub(crate) fn poll<T>(&self, context: &Context<'_>, future: Pin<&mut dyn Future<Output = T>>) -> Poll<T> {
        if self.tasks.phase.get() == Phase::Halted {
            return Poll::Pending;
        }
        self.tasks.before_poll(self.slot, context.waker());
        let poll = future.poll(&mut Context::from_waker(&self.waker));
        self.tasks.after_poll();
        poll
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        let mut slots = self.tasks.slots.borrow_mut();
        self.tasks.set_state(&mut slots[self.slot], State::Free);
        let scheduler = slots[self.slot].scheduler.take();
        drop(slots);
        drop(scheduler);
        self.tasks.free.borrow_mut().push(self.slot);
        // The task may have woken itself in its last poll, and so have been the only ready one.
        if !self.tasks.is_any_ready() {
            self.tasks.end_round();
        }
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
