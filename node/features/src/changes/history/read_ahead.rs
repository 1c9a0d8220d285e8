//! Divides one core's memory for read-ahead among its readers of the history. A reader never waits for memory: with
//! less, it fetches smaller pages.

use std::cell::Cell;
use std::rc::Rc;

/// The bytes that one reader may fetch and buffer.
#[derive(Default)]
pub(super) struct ReadAhead {
    bytes: usize,
    /// The sum for all readers of the core.
    total: Rc<Cell<usize>>,
}

impl ReadAhead {
    /// An empty share of the same memory.
    pub(super) fn share(&self) -> Self {
        Self { bytes: 0, total: self.total.clone() }
    }

    /// Grows toward `wanted`, and returns how much of it is granted. Half of what the other readers leave of
    /// `total_max` stays free for later ones.
    pub(super) fn grow(&mut self, wanted: usize, total_max: usize) -> usize {
        let others = self.total.get() - self.bytes;
        self.bytes = self.bytes.max(wanted.min(total_max.saturating_sub(others) / 2));
        self.total.set(others + self.bytes);
        self.bytes.min(wanted)
    }

    /// Returns the memory. The reader must neither fetch nor buffer any changes.
    pub(super) fn release(&mut self) {
        self.total.set(self.total.get() - std::mem::take(&mut self.bytes));
    }
}

impl Drop for ReadAhead {
    fn drop(&mut self) {
        self.release();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn readers_stay_within_the_total_and_grow_when_others_finish() {
        let core = ReadAhead::default();
        let mut readers: Vec<_> = (0..6).map(|_| core.share()).collect();
        let granted: Vec<_> = readers.iter_mut().map(|reader| reader.grow(8, 16)).collect();
        assert_eq!(granted, [8, 4, 2, 1, 0, 0]);
        assert_eq!(readers[0].grow(8, 16), 8, "a reader keeps what it may have buffered");
        readers[0].release();
        assert_eq!(readers[5].grow(8, 16), 4);
        drop(readers);
        assert_eq!(core.total.get(), 0);
    }
}
