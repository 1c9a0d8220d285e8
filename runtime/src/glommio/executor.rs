//! The event loop of one core: glommio schedules the tasks, and a *driver* task does the I/O between their rounds.
//!
//! When no task is ready, the driver waits in the core's [`Ring`]. To glommio it is a task that still runs, so glommio
//! never parks. A wake-up thus costs one system call. Glommio's own park costs up to nine, including a `membarrier`,
//! which interrupts every running thread of the process.

use std::cell::Cell;
use std::future::{Future, poll_fn};
use std::io;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use ::glommio::{
    Latency, LocalExecutor, LocalExecutorBuilder, Placement, PoolPlacement, Shares, TaskQueueHandle,
};

use super::ring::Ring;
use super::tasks::Tasks;
use super::timers::Timers;
use super::watchdog::{self, CoreBeat};
use super::{NodeOptions, clock};
use crate::TaskClass;

/// The CPU shares of glommio's default queue, which runs a core's main future and the foreground tasks.
const FOREGROUND_SHARES: usize = 1000;

/// The CPU shares of the background queue.
const BACKGROUND_SHARES: usize = 100;

/// The depth of glommio's three rings, which carry only its own timers.
const GLOMMIO_RING_DEPTH: usize = 16;

/// Glommio's preempt timer cannot be turned off. It is not needed, because [`Tasks`] ends a long round.
const GLOMMIO_PREEMPT_AFTER: Duration = Duration::from_secs(3600);

/// The resources of a core that has not started yet.
pub(crate) struct Executor {
    glommio: LocalExecutor,
    tasks: Rc<Tasks>,
    ring: Rc<Ring>,
    round_max: Duration,
}

/// The event loop of a running core.
pub(crate) struct EventLoop {
    pub(crate) ring: Rc<Ring>,
    pub(crate) timers: Rc<Timers>,
    tasks: Rc<Tasks>,
    beat: Arc<CoreBeat>,
    foreground: TaskQueueHandle,
    background: TaskQueueHandle,
    /// The time outside waits, up to the end of the last round.
    busy: Cell<Duration>,
}

impl Executor {
    /// Creates an executor for the calling thread.
    pub(crate) fn new(options: &NodeOptions) -> io::Result<Self> {
        let glommio = LocalExecutorBuilder::new(Placement::Unbound)
            .ring_depth(GLOMMIO_RING_DEPTH)
            .io_memory(options.io_memory)
            .preempt_timer(GLOMMIO_PREEMPT_AFTER)
            .blocking_thread_pool_placement(PoolPlacement::Unbound(1))
            .make()?;
        let tasks = Rc::new(Tasks::new()?);
        let ring = Rc::new(Ring::new(options.ring_depth, tasks.eventfd())?);
        Ok(Self { glommio, tasks, ring, round_max: options.preempt_after })
    }

    /// Runs the core until the future that `main` returns has completed.
    pub(crate) fn run<F: Future>(
        self,
        beat: &Arc<CoreBeat>,
        main: impl FnOnce(Rc<EventLoop>) -> F,
    ) -> F::Output {
        let Self { glommio, tasks, ring, round_max } = self;
        tasks.enter();
        let _leave = Leave { tasks: &tasks, ring: &ring };
        beat.begin();
        glommio.run(async {
            let event_loop = Rc::new(EventLoop {
                ring: Rc::clone(&ring),
                timers: Rc::default(),
                tasks: Rc::clone(&tasks),
                beat: Arc::clone(beat),
                foreground: ::glommio::executor().current_task_queue(),
                background: create_queue("background", BACKGROUND_SHARES),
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
    ring: &'a Ring,
}

impl Drop for Leave<'_> {
    fn drop(&mut self) {
        self.tasks.leave();
        self.ring.close();
    }
}

fn create_queue(name: &str, shares: usize) -> TaskQueueHandle {
    // Never use `Latency::Matters`: it can make an executor park permanently although tasks are ready.
    ::glommio::executor().create_task_queue(Shares::Static(shares), Latency::NotImportant, name)
}

impl EventLoop {
    /// Starts a task. `name` is from [`CoreBeat::add_name`]. The future is boxed, so that the executor's code is
    /// compiled once, not for each of about a hundred future types.
    pub(crate) fn spawn(&self, class: TaskClass, name: u32, mut future: Pin<Box<dyn Future<Output = ()>>>) {
        let (task, beat) = (self.tasks.add(), Arc::clone(&self.beat));
        let tracked = poll_fn(move |context| beat.within(name, || task.poll(context, future.as_mut())));
        let queue = match class {
            TaskClass::Foreground => self.foreground,
            TaskClass::Background => self.background,
        };
        ::glommio::spawn_local_into(tracked, queue).expect("the core's queues live as long as it").detach();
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
        // The driver has its own queue, so that its waits do not count against the shares of the foreground.
        let queue = create_queue("driver", FOREGROUND_SHARES);
        ::glommio::spawn_local_into(Rc::clone(self).drive(round_max), queue)
            .expect("the queue exists")
            .detach();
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
                    .within(name, || self.ring.turn(if may_wait { until_timer } else { Duration::ZERO }));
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
