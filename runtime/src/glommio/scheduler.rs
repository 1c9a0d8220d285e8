//! Runs the ready tasks of one core: with glommio, or with [`RunQueues`] where glommio cannot start.
//!
//! A scheduler never waits and does no I/O. The driver task of [`super::executor`] does both.

use std::future::Future;
#[cfg(target_os = "linux")]
use std::{io, pin::pin, task::Context, task::Waker, time::Duration};

#[cfg(target_os = "linux")]
use ::glommio::{
    Latency, LocalExecutor, LocalExecutorBuilder, Placement, PoolPlacement, Shares, TaskQueueHandle,
};

#[cfg(target_os = "linux")]
use super::run_queues::FOREGROUND_WEIGHT;
use super::run_queues::{Queue, RunQueues};
use crate::host::SchedulerKind;
#[cfg(target_os = "linux")]
use crate::host::{GLOMMIO_BUFFER_BYTES, GLOMMIO_RING_DEPTH};

/// The CPU shares of glommio's default queue, which runs a core's main future and the foreground tasks.
#[cfg(target_os = "linux")]
const FOREGROUND_SHARES: usize = 1000;

/// Glommio's preempt timer cannot be turned off. It is not needed, because [`super::tasks`] ends a long round.
#[cfg(target_os = "linux")]
const GLOMMIO_PREEMPT_AFTER: Duration = Duration::from_secs(3600);

/// The scheduler of one core.
pub(crate) enum Scheduler {
    #[cfg(target_os = "linux")]
    Glommio(Box<LocalExecutor>),
    Portable(RunQueues),
}

impl Scheduler {
    /// Creates a scheduler for the calling thread: the preferred one, if it starts.
    pub(crate) fn new(preferred: SchedulerKind) -> Self {
        if preferred == SchedulerKind::Glommio {
            #[cfg(target_os = "linux")]
            match new_glommio() {
                Ok(executor) => return Self::Glommio(Box::new(executor)),
                Err(error) => {
                    tracing::warn!(%error, "cannot start glommio; a core uses the portable scheduler")
                }
            }
        }
        Self::Portable(RunQueues::default())
    }

    /// Returns a function that makes the scheduler choose among its queues again after the current poll.
    pub(crate) fn preemptor(&self) -> fn() {
        match self {
            #[cfg(target_os = "linux")]
            Self::Glommio(_) => || {
                // The first poll of this future has that effect.
                let executor = ::glommio::executor();
                let _ = pin!(executor.yield_task_queue_now()).poll(&mut Context::from_waker(Waker::noop()));
            },
            // It chooses after every poll.
            Self::Portable(_) => || {},
        }
    }

    /// Runs tasks until `main` has completed and none is ready.
    pub(crate) fn run<T>(&self, main: impl Future<Output = T>) -> T {
        match self {
            #[cfg(target_os = "linux")]
            Self::Glommio(executor) => executor.run(main),
            Self::Portable(queues) => queues.run(main),
        }
    }

    /// Returns the handle that starts tasks. Call this once, from the future that [`Scheduler::run`] runs.
    pub(crate) fn spawner(&self) -> Spawner {
        match self {
            #[cfg(target_os = "linux")]
            Self::Glommio(_) => Spawner::Glommio {
                foreground: ::glommio::executor().current_task_queue(),
                background: create_queue("background", FOREGROUND_SHARES / FOREGROUND_WEIGHT as usize),
                driver: create_queue("driver", FOREGROUND_SHARES),
            },
            Self::Portable(queues) => Spawner::Portable(queues.clone()),
        }
    }
}

/// Starts tasks on a running [`Scheduler`].
pub(crate) enum Spawner {
    #[cfg(target_os = "linux")]
    Glommio {
        foreground: TaskQueueHandle,
        background: TaskQueueHandle,
        driver: TaskQueueHandle,
    },
    Portable(RunQueues),
}

impl Spawner {
    pub(crate) fn spawn(&self, queue: Queue, future: impl Future<Output = ()> + 'static) {
        match self {
            #[cfg(target_os = "linux")]
            Self::Glommio { foreground, background, driver } => {
                let queue = match queue {
                    Queue::Foreground => foreground,
                    Queue::Background => background,
                    Queue::Driver => driver,
                };
                ::glommio::spawn_local_into(future, *queue)
                    .expect("the core's queues live as long as it")
                    .detach();
            }
            Self::Portable(queues) => queues.spawn(queue, future),
        }
    }
}

#[cfg(target_os = "linux")]
fn new_glommio() -> io::Result<LocalExecutor> {
    Ok(LocalExecutorBuilder::new(Placement::Unbound)
        .ring_depth(GLOMMIO_RING_DEPTH as usize)
        .io_memory(GLOMMIO_BUFFER_BYTES as usize)
        .preempt_timer(GLOMMIO_PREEMPT_AFTER)
        .blocking_thread_pool_placement(PoolPlacement::Unbound(1))
        .make()?)
}

#[cfg(target_os = "linux")]
fn create_queue(name: &str, shares: usize) -> TaskQueueHandle {
    // Never use `Latency::Matters`: it can make an executor park permanently although tasks are ready.
    ::glommio::executor().create_task_queue(Shares::Static(shares), Latency::NotImportant, name)
}
