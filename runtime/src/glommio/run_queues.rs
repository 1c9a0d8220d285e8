//! The portable scheduler of one core, which needs neither io_uring nor locked memory.
//!
//! The driver runs as soon as it is ready. Foreground and background tasks run in the order of their wake-ups, and
//! share the time by [`FOREGROUND_WEIGHT`] while both are ready. Tasks that remain at the end are leaked.

use std::collections::VecDeque;
use std::future::Future;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use async_task::Runnable;

use super::clock;

/// The foreground gets this many times as much time as the background.
pub(crate) const FOREGROUND_WEIGHT: u32 = 10;

/// Bounds how long the background waits after a long poll, such as one during which the process was paused.
const CREDIT_MAX: Duration = Duration::from_millis(100);

/// A run queue of either scheduler.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Queue {
    Foreground,
    Background,
    /// The driver has its own queue, so that its waits do not count against the foreground.
    Driver,
}

/// A handle to the run queues. Only the core's thread takes the lock, which exists because wakers must be `Sync`.
#[derive(Clone, Default)]
pub(crate) struct RunQueues(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// Indexed by [`Queue`].
    ready: [VecDeque<Runnable>; 3],
    /// How long the foreground may run before the background's next turn.
    credit: Duration,
}

/// Whether the main future is ready. It may borrow from its caller, so it cannot be in a queue.
struct MainReady(AtomicBool);

impl Wake for MainReady {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl RunQueues {
    pub(crate) fn spawn(&self, queue: Queue, future: impl Future<Output = ()> + 'static) {
        let queues = self.clone();
        let schedule = move |runnable| queues.lock().ready[queue as usize].push_back(runnable);
        let (runnable, task) = async_task::spawn_local(future, schedule);
        task.detach();
        runnable.schedule();
    }

    /// Runs tasks until `main` has completed and none is ready.
    pub(crate) fn run<T>(&self, main: impl Future<Output = T>) -> T {
        let mut main = pin!(main);
        let is_ready = Arc::new(MainReady(AtomicBool::new(true)));
        let waker = Waker::from(Arc::clone(&is_ready));
        loop {
            let has_run = self.run_next();
            if !is_ready.0.swap(false, Ordering::Relaxed) {
                assert!(has_run, "the driver is ready whenever no other task is");
            } else if let Poll::Ready(output) = main.as_mut().poll(&mut Context::from_waker(&waker)) {
                while self.run_next() {}
                return output;
            }
        }
    }

    /// Polls one task. Returns false if none is ready.
    fn run_next(&self) -> bool {
        let mut state = self.lock();
        let is_contended = state.has(Queue::Foreground) && state.has(Queue::Background);
        let queue = state.next_queue();
        let Some(runnable) = state.ready[queue as usize].pop_front() else { return false };
        drop(state);
        let began = is_contended.then(clock::now);
        runnable.run();
        if let Some(began) = began {
            self.lock().charge(queue, clock::now().since(began));
        }
        true
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn has(&self, queue: Queue) -> bool {
        !self.ready[queue as usize].is_empty()
    }

    fn next_queue(&self) -> Queue {
        if self.has(Queue::Driver) {
            Queue::Driver
        } else if self.has(Queue::Background) && (self.credit.is_zero() || !self.has(Queue::Foreground)) {
            Queue::Background
        } else {
            Queue::Foreground
        }
    }

    fn charge(&mut self, queue: Queue, took: Duration) {
        match queue {
            Queue::Foreground => self.credit = self.credit.saturating_sub(took),
            Queue::Background => self.credit = CREDIT_MAX.min(took * FOREGROUND_WEIGHT),
            Queue::Driver => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_queues_share_the_time_by_weight() {
        let queues = RunQueues::default();
        queues.spawn(Queue::Foreground, async {});
        queues.spawn(Queue::Background, async {});
        let (mut state, mut polls) = (queues.lock(), [0; 2]);
        for _ in 0..110 {
            let queue = state.next_queue();
            state.charge(queue, Duration::from_micros(100));
            polls[queue as usize] += 1;
        }
        assert_eq!(polls, [100, 10]);
    }
}
