//! Runs the ready tasks of one core: with glommio, or with [`RunQueue`] where glommio cannot start.
//!
//! A scheduler never waits and does no I/O. The driver task of [`super::executor`] does both.
//!
//! All tasks share one of its queues, and [`super::tasks`] wakes them in the order of their classes. Glommio's own
//! queues cannot move a task to another class, and with `Latency::Matters` can park although tasks are ready.

use std::future::Future;
#[cfg(target_os = "linux")]
use std::{io, time::Duration};

#[cfg(target_os = "linux")]
use ::glommio::{LocalExecutor, LocalExecutorBuilder, Placement, PoolPlacement, TaskQueueHandle};

use super::run_queue::RunQueue;
use crate::host::SchedulerKind;
#[cfg(target_os = "linux")]
use crate::host::{GLOMMIO_BUFFER_BYTES, GLOMMIO_RING_DEPTH};

/// Glommio's preempt timer cannot be turned off. It is not needed, because [`super::tasks`] ends a long round.
#[cfg(target_os = "linux")]
const GLOMMIO_PREEMPT_AFTER: Duration = Duration::from_secs(3600);

/// The scheduler of one core.
pub(crate) enum Scheduler {
    #[cfg(target_os = "linux")]
    Glommio(Box<LocalExecutor>),
    Portable(RunQueue),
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
        Self::Portable(RunQueue::default())
    }

    /// Runs tasks until `main` has completed and none is ready.
    pub(crate) fn run<T>(&self, main: impl Future<Output = T>) -> T {
        match self {
            #[cfg(target_os = "linux")]
            Self::Glommio(executor) => executor.run(main),
            Self::Portable(queue) => queue.run(main),
        }
    }

    /// Returns the handle that starts tasks. Call this once, from the future that [`Scheduler::run`] runs.
    pub(crate) fn spawner(&self) -> Spawner {
        match self {
            #[cfg(target_os = "linux")]
            Self::Glommio(_) => Spawner::Glommio(::glommio::executor().current_task_queue()),
            Self::Portable(queue) => Spawner::Portable(queue.clone()),
        }
    }
}

/// Starts tasks on a running [`Scheduler`].
pub(crate) enum Spawner {
    #[cfg(target_os = "linux")]
    Glommio(TaskQueueHandle),
    Portable(RunQueue),
}

impl Spawner {
    pub(crate) fn spawn(&self, future: impl Future<Output = ()> + 'static) {
        match self {
            #[cfg(target_os = "linux")]
            Self::Glommio(queue) => {
                ::glommio::spawn_local_into(future, *queue)
                    .expect("the core's queue lives as long as it")
                    .detach();
            }
            Self::Portable(queue) => queue.spawn(future),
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
