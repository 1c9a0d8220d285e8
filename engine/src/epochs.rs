//! Epoch-based reclamation of segments.
//!
//! A view reads a state of the index that may since have been replaced, so it may need a segment that the current state
//! does not. Each view stays in the epoch in which it was created. A dead segment closes the current epoch, and is
//! reused once all views of that epoch and of earlier ones are dropped. A long-lived view also names the newest segment
//! that it can point to, so what it retains does not grow with later writes.
//!
//! ```text
//!   epoch      0        1        2
//!              ├ scan ──┼────────┼──┤          segment 7 is dead at ▲ (epoch 0 closes):
//!              │        ├ get ┤  │             it waits for the scan, and not for the get
//!                       ▲ close() = 0
//! ```

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use crate::types::SegmentId;

/// The number of an epoch. Later epochs have higher numbers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct EpochNumber(u64);

/// The epochs of one log.
#[derive(Default)]
pub(crate) struct Epochs {
    current: Cell<u64>,
    /// The number of open views with each reach. No count is 0.
    inside: RefCell<BTreeMap<Reach, u64>>,
}

/// The segments that a view may need: those up to `newest` that were live in its epoch.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Reach {
    epoch: EpochNumber,
    newest: SegmentId,
}

impl Reach {
    fn includes(self, segment: SegmentId, dead_since: EpochNumber) -> bool {
        self.epoch <= dead_since && segment <= self.newest
    }
}

impl Epochs {
    /// Enters the current epoch until the guard is dropped.
    pub(crate) fn enter(self: &Rc<Self>) -> Epoch {
        let reach = Reach { epoch: EpochNumber(self.current.get()), newest: SegmentId(u64::MAX) };
        self.add(reach);
        Epoch { epochs: self.clone(), reach: Cell::new(reach) }
    }

    /// Closes the current epoch and returns it. Later views enter the next one.
    pub(crate) fn close(&self) -> EpochNumber {
        let number = self.current.get();
        self.current.set(number + 1);
        EpochNumber(number)
    }

    /// Whether a view may need a segment whose death has closed the epoch `dead_since`.
    pub(crate) fn retains(&self, segment: SegmentId, dead_since: EpochNumber) -> bool {
        debug_assert!(dead_since.0 < self.current.get(), "the epoch must be closed");
        self.inside.borrow().keys().any(|reach| reach.includes(segment, dead_since))
    }

    fn add(&self, reach: Reach) {
        *self.inside.borrow_mut().entry(reach).or_default() += 1;
    }

    fn remove(&self, reach: Reach) {
        let mut inside = self.inside.borrow_mut();
        let count = inside.get_mut(&reach).expect("every guard is counted");
        *count -= 1;
        if *count == 0 {
            inside.remove(&reach);
        }
    }
}

/// A guard that an open view holds, so that the segments which it may need are not reused.
pub(crate) struct Epoch {
    epochs: Rc<Epochs>,
    reach: Cell<Reach>,
}

impl Epoch {
    /// Stops retaining the segments after `newest`.
    pub(crate) fn limit_to(&self, newest: SegmentId) {
        let old = self.reach.get();
        self.reach.set(Reach { newest: newest.min(old.newest), ..old });
        self.epochs.add(self.reach.get());
        self.epochs.remove(old);
    }

    /// Like [`Epochs::retains`], for this guard alone.
    pub(crate) fn retains(&self, segment: SegmentId, dead_since: EpochNumber) -> bool {
        self.reach.get().includes(segment, dead_since)
    }
}

impl Drop for Epoch {
    fn drop(&mut self) {
        self.epochs.remove(self.reach.get());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dead_segment_is_retained_only_by_earlier_guards_that_reach_it() {
        let epochs = Rc::new(Epochs::default());
        let (first, second) = (epochs.enter(), epochs.enter());
        let closed = epochs.close();
        let _later = epochs.enter();
        let retained = || [7, 8].map(|segment| epochs.retains(SegmentId(segment), closed));
        first.limit_to(SegmentId(7));
        assert_eq!(retained(), [true, true]);
        drop(second);
        assert_eq!(retained(), [true, false]);
        drop(first);
        assert_eq!(retained(), [false, false]);
    }
}
