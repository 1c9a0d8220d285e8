//! Epoch-based reclamation of segments.
//!
//! A view reads a state of the index that may since have been replaced, so it may need a segment that the current state
//! does not. Each view stays in the epoch in which it was created. A dead segment closes the current epoch, and is
//! reused once all views of that epoch and of earlier ones are dropped.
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

/// The number of an epoch. Later epochs have higher numbers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct EpochNumber(u64);

/// The epochs of one log.
#[derive(Default)]
pub(crate) struct Epochs {
    current: Cell<u64>,
    /// The number of open views in each epoch. An epoch without views has no entry.
    inside: RefCell<BTreeMap<u64, u64>>,
}

impl Epochs {
    /// Enters the current epoch until the guard is dropped.
    pub(crate) fn enter(self: &Rc<Self>) -> Epoch {
        let number = self.current.get();
        *self.inside.borrow_mut().entry(number).or_default() += 1;
        Epoch { epochs: self.clone(), number }
    }

    /// Closes the current epoch and returns it. Later views enter the next one.
    pub(crate) fn close(&self) -> EpochNumber {
        let number = self.current.get();
        self.current.set(number + 1);
        EpochNumber(number)
    }

    /// Whether all views of this closed epoch and of earlier ones have been dropped.
    pub(crate) fn has_passed(&self, epoch: EpochNumber) -> bool {
        debug_assert!(epoch.0 < self.current.get(), "the epoch must be closed");
        self.inside.borrow().keys().next().is_none_or(|oldest| *oldest > epoch.0)
    }
}

/// A guard that an open view holds, so that its epoch does not count as passed.
pub(crate) struct Epoch {
    epochs: Rc<Epochs>,
    number: u64,
}

impl Drop for Epoch {
    fn drop(&mut self) {
        let mut inside = self.epochs.inside.borrow_mut();
        let count = inside.get_mut(&self.number).expect("every guard is counted");
        *count -= 1;
        if *count == 0 {
            inside.remove(&self.number);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn closed_epoch_ends_once_all_its_guards_are_dropped() {
        let epochs = Rc::new(Epochs::default());
        let (first, second) = (epochs.enter(), epochs.enter());
        let closed = epochs.close();
        let later = epochs.enter();
        assert!(!epochs.has_passed(closed));
        drop(first);
        assert!(!epochs.has_passed(closed));
        drop(second);
        assert!(epochs.has_passed(closed), "later guards do not count");
        drop(later);
        let empty = epochs.close();
        assert!(epochs.has_passed(empty));
    }
}
