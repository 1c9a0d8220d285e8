//! Tracks the freezes of cluster-wide snapshots on one core, and leaves time for writers between two freezes.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;

use krita_node_machine::command::step::TransactionId;
use krita_proto::ring::HashRange;
use krita_runtime::Instant;

/// True if every snapshot freezes this range's owner first. That makes snapshots start one at a time.
pub(super) fn is_frozen_first(part: HashRange) -> bool {
    part.contains(0)
}

#[derive(Default)]
pub(super) struct Freezes {
    /// The current freeze of the shard that is frozen first, if this core leads it, and when it began.
    current: Cell<Option<(TransactionId, Instant)>>,
    /// The end of the time reserved for writers. No freeze begins before it.
    writers_until: Cell<Option<Instant>>,
    /// The snapshot attempts that this core is coordinating.
    coordinating: RefCell<BTreeSet<TransactionId>>,
}

impl Freezes {
    /// Records a freeze of the shard that is frozen first. Returns false if it must wait for the writers.
    pub(super) fn begin(&self, snapshot: TransactionId, now: Instant) -> bool {
        let may_begin = self.writers_until.get().is_none_or(|until| now >= until);
        if may_begin {
            self.current.set(Some((snapshot, now)));
        }
        may_begin
    }

    /// Ends the current freeze if it belongs to this transaction. Writers then get as much time as the freeze took.
    pub(super) fn end(&self, transaction: TransactionId, now: Instant) {
        if let Some((snapshot, since)) = self.current.get()
            && snapshot == transaction
        {
            self.current.set(None);
            self.writers_until.set(Some(now + now.since(since)));
        }
    }

    pub(super) fn begin_coordinating(&self, snapshot: TransactionId) {
        self.coordinating.borrow_mut().insert(snapshot);
    }

    pub(super) fn end_coordinating(&self, snapshot: &TransactionId) {
        self.coordinating.borrow_mut().remove(snapshot);
    }

    pub(super) fn is_coordinating(&self, snapshot: &TransactionId) -> bool {
        self.coordinating.borrow().contains(snapshot)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn writers_get_as_much_time_as_the_last_freeze_took() {
        let at = |ms| Instant::default() + Duration::from_millis(ms);
        let id = |number| TransactionId { number, ..TransactionId::default() };
        let freezes = Freezes::default();
        assert!(freezes.begin(id(1), at(0)));
        freezes.end(id(7), at(10));
        freezes.end(id(1), at(30));
        assert!(!freezes.begin(id(2), at(59)));
        assert!(freezes.begin(id(2), at(60)));
    }
}
