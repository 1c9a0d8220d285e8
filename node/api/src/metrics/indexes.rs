//! Counts the work on the secondary indexes of the shards that a core leads.

use std::cell::Cell;

use crate::metrics::count;
use crate::metrics::sample::CoreSample;
use crate::metrics::table::Id;

#[derive(Default)]
pub struct IndexMetrics {
    keys_built: Cell<u64>,
    entries_removed: Cell<u64>,
    sweeps: Cell<u64>,
}

impl IndexMetrics {
    pub fn count_built(&self, keys: u64) {
        self.keys_built.update(|built| built + keys);
    }

    pub fn count_removed(&self, entries: usize) {
        self.entries_removed.update(|removed| removed + entries as u64);
    }

    pub fn count_sweep(&self) {
        count(&self.sweeps);
    }

    pub fn sample(&self, sample: &mut CoreSample) {
        sample.add(Id::IndexKeysBuilt, &[], self.keys_built.get());
        sample.add(Id::IndexEntriesRemoved, &[], self.entries_removed.get());
        sample.add(Id::IndexSweeps, &[], self.sweeps.get());
    }
}
