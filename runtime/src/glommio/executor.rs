//! The event loop of one core: a [`Scheduler`] runs the tasks, and a *driver* task does the I/O between their rounds.
//!
//! When no task is ready, the driver waits in the core's [`Reactor`]. To the scheduler it is a task that still runs, so
//! the scheduler never parks. A wake-up thus costs one system call. Glommio's own park costs up to nine, including a
//! `membarrier`, which interrupts every running thread of the process.

use std::cell::Cell;
use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use super::clock;
use super::reactor::Reactor;
use super::scheduler::{Scheduler, Spawner};
use super::tasks::Tasks;
use super::timers::Timers;
use super::watchdog::{self, CoreBeat};
use crate::TaskClass;

/// The resources of a core that has not started yet.
pub(crate) struct Executor {
    scheduler: Scheduler,
    tasks: Rc<Tasks>,
    reactor: Reactor,
}

/// The event loop of a running core.
pub(crate) struct EventLoop {
    pub(crate) reactor: Reactor,
    pub(crate) timers: Rc<Timers>,
    pub(crate) tasks: Rc<Tasks>,
    /// How many times the driver has polled for I/O.
    pub(crate) rounds: Cell<u64>,
    beat: Arc<CoreBeat>,
    spawner: Spawner,
    /// The time outside waits, up to the end of the last round.
    busy: Cell<Duration>,
}

impl Executor {
    /// Creates an executor that polls for I/O after about `round_max`, even if tasks are still ready.
    pub(crate) fn new(scheduler: Scheduler, reactor: Reactor, round_max: Duration) -> Self {
        let tasks = Rc::new(Tasks::new(reactor.waker(), round_max));
        Self { scheduler, tasks, reactor }
    }

    /// Runs the core until the future that `main` returns has completed.
    pub(crate) fn run<F: Future>(
        self,
        beat: &Arc<CoreBeat>,
        main: impl FnOnce(Rc<EventLoop>) -> F,
    ) -> F::Output {
        let Self { scheduler, tasks, reactor } = self;
        tasks.enter();
        let _leave = Leave { tasks: &tasks, reactor: &reactor };
        beat.begin();
        scheduler.run(async {
            let event_loop = Rc::new(EventLoop {
                reactor: reactor.clone(),
                timers: Rc::default(),
                tasks: Rc::clone(&tasks),
                beat: Arc::clone(beat),
                spawner: scheduler.spawner(),
                rounds: Cell::default(),
                busy: Cell::default(),
            });
            let task = tasks.add(TaskClass::Foreground);
            let name = beat.add_name("main");
            assert!(tasks.begin_round(clock::now()), "the main future is ready");
            event_loop.start();
            let mut main = pin!(async { main(event_loop).await });
            let output = poll_fn(|context| beat.within(name, || task.poll(context, main.as_mut()))).await;
            tasks.stop();
            output
        })
    }
}

/// Releases a core's resources, however it ends.
struct Leave<'a> {
    tasks: &'a Tasks,
    reactor: &'a Reactor,
}

impl Drop for Leave<'_> {
    fn drop(&mut self) {
        self.tasks.leave();
        self.reactor.close();
    }
}

impl EventLoop {
    /// Starts a task. `name` is from [`CoreBeat::add_name`]. The future is boxed, so that the executor's code is
    /// compiled once, not for each of about a hundred future types.
    pub(crate) fn spawn(&self, class: TaskClass, name: u32, mut future: Pin<Box<dyn Future<Output = ()>>>) {
        let (task, beat) = (self.tasks.add(class), Arc::clone(&self.beat));
        let tracked = poll_fn(move |context| beat.within(name, || task.poll(context, future.as_mut())));
        self.spawner.spawn(tracked);
    }

    pub(crate) fn busy(&self) -> Duration {
        self.busy.get()
    }

    /// Starts the tasks that run as long as the core.
    fn start(self: &Rc<Self>) {
        let answer = watchdog::answer(Arc::clone(&self.beat));
        self.spawn(TaskClass::Control, self.beat.add_name("watchdog"), Box::pin(answer));
        self.spawner.spawn(Rc::clone(self).drive());
    }

    /// Between two rounds, submits and collects I/O until a task is ready.
    async fn drive(self: Rc<Self>) {
        let name = self.beat.add_name("driver");
        let mut busy_since = clock::now();
        poll_fn(|context| {
            // The scheduler first polls the driver in the round that the main future has begun.
            if self.tasks.is_in_round(context.waker()) {
                return Poll::Pending;
            }
            let mut now = clock::now();
            self.tasks.rounds().end(now);
            while !self.tasks.is_stopped() {
                let until_timer = self.timers.until_next();
                let may_wait = !until_timer.is_zero() && self.tasks.prepare_to_wait();
                self.busy.set(self.busy.get() + now.since(busy_since));
                busy_since = now;
                self.beat
                    .within(name, || self.reactor.turn(if may_wait { until_timer } else { Duration::ZERO }));
                self.rounds.update(|rounds| rounds + 1);
                if may_wait {
                    now = clock::now();
                    busy_since = now;
                }
                self.tasks.drain_inbox();
                self.timers.wake_due();
                if self.tasks.begin_round(now) {
                    return Poll::Pending;
                }
            }
            Poll::Ready(())
        })
        .await;
    }
}
