//! The sleeps and pauses of a core. One timerfd drives all its sleeps. It stays armed while the core waits and wakes,
//! so only a change of the earliest deadline costs a system call.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::{Future, poll_fn};
use std::io;
use std::mem;
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use rustix::time::{Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec};

use super::ring::{Readiness, Ring};

/// Longer sleeps are capped at this, so that the deadline cannot overflow.
const NEVER: Duration = Duration::from_secs(30 * 365 * 24 * 3600);

/// A sleep's deadline, and a number that distinguishes sleeps with equal deadlines.
type Key = (Instant, u64);

/// All pending sleeps and pauses of one core.
#[derive(Default)]
pub(crate) struct Timers {
    sleeping: RefCell<BTreeMap<Key, Waker>>,
    next_number: Cell<u64>,
    /// The task that runs [`Timers::drive_sleeps`].
    sleep_driver: RefCell<Option<Waker>>,
    /// When the [`Alarm`] is due. This is no later than any deadline in `sleeping`, unless the driver task is about to
    /// be woken.
    armed: Cell<Option<Instant>>,
    /// The deadline of the last sleep that was woken.
    woken_through: Cell<Option<Instant>>,
    /// The paused tasks, which are woken after the next poll for I/O.
    pausing: RefCell<Vec<Waker>>,
}

/// The timerfd that wakes a core at its earliest deadline.
pub(crate) struct Alarm(OwnedFd);

impl Alarm {
    /// Fails if the process has no file descriptor left.
    pub(crate) fn new() -> io::Result<Self> {
        let flags = TimerfdFlags::CLOEXEC | TimerfdFlags::NONBLOCK;
        Ok(Self(rustix::time::timerfd_create(TimerfdClockId::Monotonic, flags)?))
    }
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

    pub(crate) fn has_paused(&self) -> bool {
        !self.pausing.borrow().is_empty()
    }

    /// Wakes the paused tasks. The core calls this after each poll for I/O.
    pub(crate) fn resume_paused(&self) {
        self.pausing.borrow_mut().drain(..).for_each(Waker::wake);
    }

    /// Wakes each sleep at its deadline, as long as the core runs.
    pub(crate) async fn drive_sleeps(self: Rc<Self>, alarm: Alarm, ring: Rc<Ring>) {
        let mut readiness = Readiness::readable(&ring, &alarm.0);
        poll_fn(|context| {
            self.set_sleep_driver(context.waker());
            loop {
                while let Some(waker) = self.take_due(Instant::now()) {
                    waker.wake();
                }
                let first = self.sleeping.borrow().first_key_value().map(|((deadline, _), _)| *deadline);
                let Some(first) = first else {
                    self.armed.set(None);
                    return Poll::<()>::Pending;
                };
                let now = Instant::now();
                // A timer that fires too early only causes a spurious wake-up.
                if !self.armed.get().is_some_and(|armed| now < armed && armed <= first) {
                    self.armed.set(Some(first));
                    arm(&alarm.0, first.saturating_duration_since(now));
                }
                readiness.clear();
                match readiness.poll(context) {
                    Poll::Ready(result) => result.expect("a timerfd can be polled"),
                    Poll::Pending => return Poll::Pending,
                }
            }
        })
        .await;
    }

    fn take_due(&self, now: Instant) -> Option<Waker> {
        let mut sleeping = self.sleeping.borrow_mut();
        let ((deadline, _), waker) =
            sleeping.first_entry().filter(|first| first.key().0 <= now)?.remove_entry();
        self.woken_through.set(self.woken_through.get().max(Some(deadline)));
        Some(waker)
    }

    fn set_sleep_driver(&self, waker: &Waker) {
        let mut driver = self.sleep_driver.borrow_mut();
        if !driver.as_ref().is_some_and(|driver| driver.will_wake(waker)) {
            *driver = Some(waker.clone());
        }
    }

    fn wake_sleep_driver(&self) {
        // The driver task has no waker before its first poll, but that poll sees all sleeps.
        if let Some(driver) = self.sleep_driver.borrow().as_ref() {
            driver.wake_by_ref();
        }
    }
}

/// Arms a timerfd, so that it becomes readable only after `duration`.
fn arm(timer: &OwnedFd, duration: Duration) {
    // A duration of zero would disarm the timer.
    let duration = Timespec::try_from(duration.max(Duration::from_nanos(1))).expect("sleeps are bounded");
    let once = Itimerspec { it_interval: Timespec::default(), it_value: duration };
    rustix::time::timerfd_settime(timer, TimerfdTimerFlags::empty(), &once).expect("the arguments are valid");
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
        if self.timers.armed.get().is_none_or(|armed| self.key.0 < armed) {
            self.timers.wake_sleep_driver();
        }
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
