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
use super::run_queues::Queue;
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
    round_max: Duration,
}

/// The event loop of a running core.
pub(crate) struct EventLoop {
    pub(crate) reactor: Reactor,
    pub(crate) timers: Rc<Timers>,
    tasks: Rc<Tasks>,
    beat: Arc<CoreBeat>,
    spawner: Spawner,
    /// The time outside waits, up to the end of the last round.
    busy: Cell<Duration>,
}

impl Executor {
    /// Creates an executor that polls for I/O after about `round_max`, even if tasks are still ready.
    pub(crate) fn new(scheduler: Scheduler, reactor: Reactor, round_max: Duration) -> Self {
        let tasks = Rc::new(Tasks::new(reactor.waker(), scheduler.preemptor()));
        Self { scheduler, tasks, reactor, round_max }
    }

    /// Runs the core until the future that `main` returns has completed.
    pub(crate) fn run<F: Future>(
        self,
        beat: &Arc<CoreBeat>,
        main: impl FnOnce(Rc<EventLoop>) -> F,
    ) -> F::Output {
        let Self { scheduler, tasks, reactor, round_max } = self;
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
                busy: Cell::default(),
            });
            event_loop.start(round_max);
            let (task, name) = (tasks.add(), beat.add_name("main"));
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
        let (task, beat) = (self.tasks.add(), Arc::clone(&self.beat));
        let tracked = poll_fn(move |context| beat.within(name, || task.poll(context, future.as_mut())));
        let queue = match class {
            TaskClass::Foreground => Queue::Foreground,
            TaskClass::Background => Queue::Background,
        };
        self.spawner.spawn(queue, tracked);
    }

    pub(crate) fn busy(&self) -> Duration {
        self.busy.get()
    }

    pub(crate) fn task_polls(&self) -> u64 {
        self.tasks.polls()
    }

    /// Starts the tasks that run as long as the core.
    fn start(self: &Rc<Self>, round_max: Duration) {
        let answer = watchdog::answer(Arc::clone(&self.beat));
        self.spawn(TaskClass::Foreground, self.beat.add_name("watchdog"), Box::pin(answer));
        self.spawner.spawn(Queue::Driver, Rc::clone(self).drive(round_max));
    }

    /// Between two rounds, submits and collects I/O until a task is ready.
    async fn drive(self: Rc<Self>, round_max: Duration) {
        let name = self.beat.add_name("driver");
        let mut busy_since = clock::now();
        poll_fn(|context| {
            while !self.tasks.is_stopped() {
                let until_timer = self.timers.until_next();
                let may_wait = !until_timer.is_zero() && self.tasks.prepare_to_wait();
                let before = clock::now();
                self.busy.set(self.busy.get() + before.since(busy_since));
                self.beat
                    .within(name, || self.reactor.turn(if may_wait { until_timer } else { Duration::ZERO }));
                busy_since = if may_wait { clock::now() } else { before };
                self.tasks.drain_inbox();
                self.timers.wake_due();
                if self.tasks.is_any_ready() {
                    self.tasks.begin_round(context.waker(), busy_since + round_max);
                    return Poll::Pending;
                }
            }
            Poll::Ready(())
        })
        .await;
    }
}
