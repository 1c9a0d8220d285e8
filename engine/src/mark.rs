//! A log's durable position, in a form that peers can store. Comparing positions detects a log that has lost its tail
//! but looks complete.

use crate::store::Store;

/// A log's durable position at some point in time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LogMark {
    /// A random number chosen when the log was created. It distinguishes a recreated log from its predecessor.
    pub nonce: u64,
    /// The sequence number of the last durable batch.
    pub sequence: u64,
}

impl Store {
    /// The log's current durable position.
    pub fn log_mark(&self) -> LogMark {
        LogMark { nonce: self.inner.nonce(), sequence: self.inner.log.borrow().durable_sequence() }
    }

    /// The log's durable position when it was opened. Call it before the first write.
    pub fn mark_at_open(&self) -> LogMark {
        // Subtract the batches written since the log was opened, because opening may append a seal.
        let (mark, written) = (self.log_mark(), self.statistics().batches);
        LogMark { sequence: mark.sequence.saturating_sub(written), ..mark }
    }
}
