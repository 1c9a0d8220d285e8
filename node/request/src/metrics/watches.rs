//! Counts the changes that a core delivers to watches, and the work of serving those watches.

use std::cell::Cell;

use crate::metrics::sample::CoreSample;
use crate::metrics::table::Id;

#[derive(Default)]
pub struct WatchMetrics {
    pub changes: Cell<u64>,
    pub changes_filtered: Cell<u64>,
    pub catch_up_reads: Cell<u64>,
    pub tails: Cell<u64>,
    /// The number of paused tails; at most `tails`.
    pub paused_tails: Cell<u64>,
    pub buffered_bytes: Cell<u64>,
}

impl WatchMetrics {
    pub(super) fn sample(&self, sample: &mut CoreSample) {
        sample.add(Id::WatchChanges, &[], self.changes.get());
        sample.add(Id::WatchChangesFiltered, &[], self.changes_filtered.get());
        sample.add(Id::WatchCatchUpReads, &[], self.catch_up_reads.get());
        sample.add(Id::WatchTails, &[], self.tails.get());
        sample.add(Id::WatchTailsPaused, &[], self.paused_tails.get());
        sample.add(Id::WatchBufferBytes, &[], self.buffered_bytes.get());
    }
}
