//! The sleeps and pauses of a core. The earliest deadline is the timeout of the core's wait, so a timer costs no system
//! call of its own.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::{Future, poll_fn};
use std::mem;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

/// Longer sleeps are capped at this, so that the deadline cannot overflow.
const NEVER: Duration = Duration::from_secs(30 * 365 * 24 * 3600);

/// A sleep's deadline, and a number that distinguishes sleeps with equal deadlines.
type Key = (Instant, u64);

/// All pending sleeps and pauses of one core.
#[derive(Default)]
pub(crate) struct Timers {
    sleeping: RefCell<BTreeMap<Key, Waker>>,
    next_number: Cell<u64>,
    /// The deadline of the last sleep that was woken.
    woken_through: Cell<Option<Instant>>,
    /// The paused tasks, which are woken after the next poll for I/O.
    pausing: RefCell<Vec<Waker>>,
}

impl Timers {
    /// Completes `duration` from now.
    pub(crate) fn sleep(self: &Rc<Self>, duration: Duration) -> Sleep {
        let number = self.next_number.replace(self.next_number.get() + 1);
        let deadline = Instant::now() + duration.min(NEVER);
        Sleep { timers: Rc::clone(self), key: (deadline, number), waker: None }
    }

    /// Completes after the executor has polled for I/O and run the other ready tasks.
    pub(crate) fn pause(self: &Rc<Self>) -> impl Future<Output = ()> + 'static {
        let timers = Rc::clone(self);
        let mut paused = false;
        poll_fn(move |context| {
            if mem::replace(&mut paused, true) {
                // If something else has woken the task, the other tasks have also had a chance to run.
                return Poll::Ready(());
            }
            timers.pausing.borrow_mut().push(context.waker().clone());
            Poll::Pending
        })
    }

    /// How long the core may wait before a task is due.
    pub(crate) fn until_next(&self) -> Duration {
        if !self.pausing.borrow().is_empty() {
            return Duration::ZERO;
        }
        let sleeping = self.sleeping.borrow();
        sleeping
            .first_key_value()
            .map_or(NEVER, |((deadline, _), _)| deadline.saturating_duration_since(Instant::now()))
    }

    /// Wakes the sleeps that are due, and all paused tasks. The core calls this after each poll for I/O.
    pub(crate) fn wake_due(&self) {
        let now = Instant::now();
        while let Some(waker) = self.take_due(now) {
            waker.wake();
        }
        self.pausing.borrow_mut().drain(..).for_each(Waker::wake);
    }

    fn take_due(&self, now: Instant) -> Option<Waker> {
        let mut sleeping = self.sleeping.borrow_mut();
        let ((deadline, _), waker) =
            sleeping.first_entry().filter(|first| first.key().0 <= now)?.remove_entry();
        self.woken_through.set(self.woken_through.get().max(Some(deadline)));
        Some(waker)
    }
}

/// Completes at its deadline. See [`Timers::sleep`].
pub(crate) struct Sleep {
    timers: Rc<Timers>,
    key: Key,
    /// The waker that was registered. The entry is removed once it is due.
    waker: Option<Waker>,
}

impl Future for Sleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        // Fast path for a repeated poll, which reads neither the clock nor the map. It is common, because a connection
        // polls its timeout after every read.
        let is_registered = self.waker.as_ref().is_some_and(|waker| waker.will_wake(context.waker()));
        if is_registered && self.timers.woken_through.get() < Some(self.key.0) {
            return Poll::Pending;
        }
        if self.key.0 <= Instant::now() {
            return Poll::Ready(());
        }
        self.timers.sleeping.borrow_mut().insert(self.key, context.waker().clone());
        self.waker = Some(context.waker().clone());
        Poll::Pending
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        if self.waker.is_some() {
            self.timers.sleeping.borrow_mut().remove(&self.key);
        }
    }
}
