//! The portable scheduler of one core, which needs neither io_uring nor locked memory.
//!
//! Tasks run in the order of their wake-ups. Those that remain at the end are leaked.

use std::collections::VecDeque;
use std::future::Future;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker};

use async_task::Runnable;

/// A handle to the run queue. Only the core's thread takes the lock, which exists because wakers must be `Sync`.
#[derive(Clone, Default)]
pub(crate) struct RunQueue(Arc<Mutex<VecDeque<Runnable>>>);

/// Whether the main future is ready. It may borrow from its caller, so it cannot be in a queue.
struct MainReady(AtomicBool);

impl Wake for MainReady {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl RunQueue {
    pub(crate) fn spawn(&self, future: impl Future<Output = ()> + 'static) {
        let queue = self.clone();
        let schedule = move |runnable| queue.lock().push_back(runnable);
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
        let next = self.lock().pop_front();
        next.map(Runnable::run).is_some()
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<Runnable>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
