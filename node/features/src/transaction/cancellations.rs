//! Lets a release cancel its owner's reads for update that have no locks yet, on the shards that one core leads.
//!
//! Otherwise such a request would get its locks later, and hold them for a whole lease. The clients behind it would
//! cancel meanwhile, so a busy key would never recover.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::pin::pin;

use futures_util::future::{Either, select};
use krita_proto::sharding::ShardNumber;
use krita_runtime::Notify;

/// The most releases that are remembered for requests that have not arrived. Thousands can wait for admission.
const EARLY_RELEASES_MAX: usize = 32_768;

/// A shard, and the id of a lock owner. A client knows that id before it knows its priority.
type Owner = (ShardNumber, u64);

#[derive(Default)]
pub(super) struct Cancellations {
    /// The waiting requests, by owner and arrival. The limits on requests in flight bound the map.
    waiting: RefCell<BTreeMap<(Owner, u64), Notify>>,
    arrivals: Cell<u64>,
    /// The releases that may have overtaken their requests, by owner and arrival.
    early: RefCell<BTreeSet<(Owner, u64)>>,
    /// The latest insertions into `early`, oldest first. It includes all of its entries.
    early_order: RefCell<VecDeque<(Owner, u64)>>,
}

impl Cancellations {
    /// Awaits `wait`, or drops it and returns `None` if the owner cancels. The caller must not drop this future.
    pub(super) async fn unless_canceled<T>(&self, owner: Owner, wait: impl Future<Output = T>) -> Option<T> {
        let entry = (owner, self.arrivals.replace(self.arrivals.get() + 1));
        let canceled = Notify::new();
        self.waiting.borrow_mut().insert(entry, canceled.clone());
        // The cancellation is polled first, so it wins if the locks have become free too.
        let result = match select(pin!(canceled.notified()), pin!(wait)).await {
            Either::Left(_) => None,
            Either::Right((result, _)) => Some(result),
        };
        self.waiting.borrow_mut().remove(&entry);
        result
    }

    /// Cancels the owner's waiting requests. Returns whether it has any.
    pub(super) fn cancel(&self, owner: Owner) -> bool {
        let waiting = self.waiting.borrow();
        let mut owned = waiting.range((owner, 0)..=(owner, u64::MAX));
        owned.clone().for_each(|(_, canceled)| canceled.notify());
        owned.next().is_some()
    }

    /// Remembers a release that found nothing to release.
    pub(super) fn record_early_release(&self, owner: Owner) {
        let mut early = self.early.borrow_mut();
        let mut order = self.early_order.borrow_mut();
        if order.len() == EARLY_RELEASES_MAX
            && let Some(oldest) = order.pop_front()
        {
            early.remove(&oldest);
        }
        let entry = (owner, self.arrivals.replace(self.arrivals.get() + 1));
        early.insert(entry);
        order.push_back(entry);
    }

    /// Whether the owner's release has already arrived. It cancels one request, so a client that retries succeeds.
    pub(super) fn take_early_release(&self, owner: Owner) -> bool {
        let mut early = self.early.borrow_mut();
        let entry = early.range((owner, 0)..=(owner, u64::MAX)).next().copied();
        entry.is_some_and(|entry| early.remove(&entry))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn early_release_cancels_one_request_unless_it_was_evicted() {
        let cancellations = Cancellations::default();
        let owner = |id| (ShardNumber(1), id);
        (0..=EARLY_RELEASES_MAX as u64).for_each(|id| cancellations.record_early_release(owner(id)));
        assert_eq!([0, 1, 1].map(|id| cancellations.take_early_release(owner(id))), [false, true, false]);
    }
}
