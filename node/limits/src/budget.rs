//! Limits the bytes that the tasks of one core hold at a time.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;

use futures_channel::oneshot;

/// A semaphore that counts bytes. A task that would exceed the budget waits in a first-in, first-out queue.
pub struct Budget {
    bytes_max: u64,
    free: Cell<u64>,
    waiting: RefCell<VecDeque<(u64, oneshot::Sender<Share>)>>,
}

impl Budget {
    /// Creates a budget with `bytes_max` free bytes.
    pub fn new(bytes_max: u64) -> Rc<Self> {
        Rc::new(Self { bytes_max, free: Cell::new(bytes_max), waiting: RefCell::default() })
    }

    /// Waits until `bytes` are free, and takes them. A request for more than the whole budget takes the whole budget.
    pub async fn take(self: &Rc<Self>, bytes: u64) -> Share {
        let bytes = bytes.min(self.bytes_max);
        loop {
            if let Some(share) = self.try_take(bytes) {
                return share;
            }
            let (sender, receiver) = oneshot::channel();
            self.waiting.borrow_mut().push_back((bytes, sender));
            // The budget outlives its waiters, so the sender is not dropped before it sends.
            if let Ok(share) = receiver.await {
                return share;
            }
        }
    }

    /// Like [`Self::take`], but returns `None` instead of waiting.
    pub fn try_take(self: &Rc<Self>, bytes: u64) -> Option<Share> {
        let bytes = bytes.min(self.bytes_max);
        (self.waiting.borrow().is_empty() && self.free.get() >= bytes).then(|| self.share(bytes))
    }

    fn share(self: &Rc<Self>, bytes: u64) -> Share {
        self.free.set(self.free.get() - bytes);
        Share { budget: self.clone(), bytes }
    }

    fn next(&self) -> Option<(u64, oneshot::Sender<Share>)> {
        let mut waiting = self.waiting.borrow_mut();
        // Skip cancelled waiters here, because returning their shares one by one would recurse through `drop`.
        while waiting.front().is_some_and(|(_, sender)| sender.is_canceled()) {
            waiting.pop_front();
        }
        let fits = waiting.front().is_some_and(|(bytes, _)| *bytes <= self.free.get());
        if fits { waiting.pop_front() } else { None }
    }
}

/// Bytes taken from a [`Budget`]. Dropping the share returns them.
pub struct Share {
    budget: Rc<Budget>,
    bytes: u64,
}

impl Drop for Share {
    fn drop(&mut self) {
        let budget = self.budget.clone();
        budget.free.set(budget.free.get() + self.bytes);
        while let Some((bytes, sender)) = budget.next() {
            // If the waiter is gone, `send` returns the share, which is dropped here.
            drop(sender.send(budget.share(bytes)));
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn refused_attempt_delays_no_other_request() {
        let budget = Budget::new(10);
        let _held = budget.try_take(6).expect("it is free");
        assert!(budget.try_take(5).is_none());
        assert!(budget.take(4).now_or_never().is_some());
    }

    #[test]
    fn budget_grants_bytes_in_request_order_and_reclaims_dropped_shares() {
        let budget = Budget::new(10);
        let first = budget.take(6).now_or_never().expect("it is free");
        let mut large = Box::pin(budget.take(50));
        let mut small = Box::pin(budget.take(1));
        assert!(large.as_mut().now_or_never().is_none());
        assert!(small.as_mut().now_or_never().is_none(), "the queue is first in, first out");
        drop(first);
        let large = large.now_or_never().expect("an oversize request takes the whole budget");
        assert!(small.as_mut().now_or_never().is_none());
        drop(large);
        drop(small.now_or_never().expect("it is free"));
        let gone = {
            let held = budget.take(10).now_or_never().expect("every share was returned");
            let mut gone = Box::pin(budget.take(10));
            assert!(gone.as_mut().now_or_never().is_none());
            drop(held);
            gone
        };
        drop(gone);
        assert_eq!(budget.free.get(), 10, "a cancelled waiter holds no share");
    }
}
