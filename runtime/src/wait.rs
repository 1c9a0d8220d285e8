//! Waiting on one core: a notification between tasks, and a time limit on a future. Neither is `Send`.

use std::cell::{Cell, RefCell};
use std::future::{Future, poll_fn};
use std::pin::pin;
use std::rc::Rc;
use std::task::{Poll, Waker};
use std::time::Duration;

use crate::Runtime;

/// Wakes one waiting task of this core. If no task waits, one notification is stored, so a task that checks its queue
/// and then waits misses nothing.
#[derive(Clone, Default)]
pub struct Notify {
    inner: Rc<NotifyInner>,
}

#[derive(Default)]
struct NotifyInner {
    notified: Cell<bool>,
    waiter: RefCell<Option<Waker>>,
}

impl Notify {
    /// Creates a `Notify` with no stored notification.
    pub fn new() -> Self {
        Self::default()
    }

    /// Wakes the waiter, or lets the next wait return at once.
    pub fn notify(&self) {
        self.inner.notified.set(true);
        let waiter = self.inner.waiter.borrow_mut().take();
        if let Some(waiter) = waiter {
            waiter.wake();
        }
    }

    /// Completes at the next notification, and consumes it. Only one task may wait.
    pub async fn notified(&self) {
        poll_fn(|context| {
            if self.inner.notified.take() {
                return Poll::Ready(());
            }
            *self.inner.waiter.borrow_mut() = Some(context.waker().clone());
            Poll::Pending
        })
        .await;
    }
}

/// The time limit passed before the future completed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("timed out")]
pub struct Elapsed;

/// Runs `future` for at most `limit`. On [`Elapsed`] the future is dropped: never wrap file I/O in this.
pub async fn timeout<F: Future>(runtime: &Runtime, limit: Duration, future: F) -> Result<F::Output, Elapsed> {
    let mut future = pin!(future);
    let mut sleep = runtime.sleep(limit);
    poll_fn(|context| {
        if let Poll::Ready(output) = future.as_mut().poll(context) {
            return Poll::Ready(Ok(output));
        }
        sleep.as_mut().poll(context).map(|()| Err(Elapsed))
    })
    .await
}
