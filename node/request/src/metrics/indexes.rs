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
    violations: Cell<u64>,
    claims_registered: Cell<u64>,
    claims_removed: Cell<u64>,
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

    pub fn count_violation(&self) {
        count(&self.violations);
    }

    pub fn count_claims_registered(&self, claims: usize) {
        self.claims_registered.update(|registered| registered + claims as u64);
    }

    pub fn count_claims_removed(&self, claims: usize) {
        self.claims_removed.update(|removed| removed + claims as u64);
    }

    pub fn sample(&self, sample: &mut CoreSample) {
        sample.add(Id::IndexKeysBuilt, &[], self.keys_built.get());
        sample.add(Id::IndexEntriesRemoved, &[], self.entries_removed.get());
        sample.add(Id::IndexSweeps, &[], self.sweeps.get());
        sample.add(Id::UniqueViolations, &[], self.violations.get());
        sample.add(Id::UniqueClaimsRegistered, &[], self.claims_registered.get());
        sample.add(Id::UniqueClaimsRemoved, &[], self.claims_removed.get());
    }
}
