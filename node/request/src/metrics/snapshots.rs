//! Counts the snapshots of a core that did not take the usual course.

use std::cell::Cell;

use crate::metrics::sample::CoreSample;
use crate::metrics::table::Id;

#[derive(Default)]
pub struct SnapshotMetrics {
    /// The snapshots that the core has coordinated, and that lack a shard.
    pub partial: Cell<u64>,
    /// The attempts that the core has coordinated, and that failed after their probe.
    pub retries: Cell<u64>,
    /// The cuts on the core's shards whose coordinator did not end the hold in time.
    pub holds_expired: Cell<u64>,
}

impl SnapshotMetrics {
    pub(super) fn sample(&self, sample: &mut CoreSample) {
        sample.add(Id::SnapshotsPartial, &[], self.partial.get());
        sample.add(Id::SnapshotRetries, &[], self.retries.get());
        sample.add(Id::SnapshotHoldsExpired, &[], self.holds_expired.get());
    }
}
