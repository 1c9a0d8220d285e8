//! An async mutex for the tasks of one core, and a way to shield I/O from cancellation.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::Future;
use std::rc::Rc;

use futures_channel::oneshot;
use krita_runtime::{Runtime, TaskClass};

/// A fair mutex that may be held across an await. Waiters acquire it in FIFO order.
#[derive(Default)]
pub(crate) struct Gate {
    held: Cell<bool>,
    waiting: RefCell<VecDeque<oneshot::Sender<GateGuard>>>,
}

impl Gate {
    /// Acquires the gate.
    pub(crate) async fn enter(self: &Rc<Self>) -> GateGuard {
        loop {
            if let Some(pass) = self.try_enter() {
                return pass;
            }
            let (sender, receiver) = oneshot::channel();
            self.waiting.borrow_mut().push_back(sender);
            if let Ok(pass) = receiver.await {
                return pass;
            }
        }
    }

    /// Whether a task holds the gate.
    pub(crate) fn is_held(&self) -> bool {
        self.held.get()
    }

    /// Acquires the gate if it is free.
    pub(crate) fn try_enter(self: &Rc<Self>) -> Option<GateGuard> {
        (!self.held.replace(true)).then(|| GateGuard { gate: Some(self.clone()) })
    }
}

/// Holds a gate until it is dropped.
pub(crate) struct GateGuard {
    gate: Option<Rc<Gate>>,
}

impl Drop for GateGuard {
    fn drop(&mut self) {
        let Some(gate) = self.gate.take() else { return };
        loop {
            let next = gate.waiting.borrow_mut().pop_front();
            let Some(next) = next else {
                gate.held.set(false);
                return;
            };
            // Pass the lock directly to the next waiter, without releasing it. If that waiter was cancelled, disarm its
            // guard and try the next waiter.
            match next.send(GateGuard { gate: Some(gate.clone()) }) {
                Ok(()) => return,
                Err(mut refused) => refused.gate = None,
            }
        }
    }
}

/// Runs `future` in its own task and waits for it, so that cancelling the caller does not drop in-flight I/O. Returns
/// `None` if the core shuts down first.
pub(crate) async fn detached<F>(
    runtime: &Runtime,
    class: TaskClass,
    name: &'static str,
    future: F,
) -> Option<F::Output>
where
    F: Future + 'static,
    F::Output: 'static,
{
    let (sender, receiver) = oneshot::channel();
    runtime.spawn(class, name, async move {
        // This fails only if the caller was cancelled.
        let _ = sender.send(future.await);
    });
    receiver.await.ok()
}
