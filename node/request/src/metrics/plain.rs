//! The counters and gauges of one core that have no labels. Their [`Id`] is their only name.

use std::cell::Cell;

use super::CoreMetrics;
use super::table::Id;

/// The metrics whose values are in [`CoreMetrics::cell`].
pub(super) const PLAIN: &[Id] = &[
    Id::PatchRetries,
    Id::RangeDeletedKeys,
    Id::ReadsFallenBack,
    Id::TransactionRetries,
    Id::IdempotencySwept,
    Id::SnapshotsPartial,
    Id::SnapshotRetries,
    Id::SnapshotHoldsExpired,
    Id::WatchChanges,
    Id::WatchChangesFiltered,
    Id::WatchCatchUpReads,
    Id::WatchTails,
    Id::WatchTailsPaused,
    Id::WatchBufferBytes,
    Id::ExpiredKeys,
    Id::ExpiredLeases,
    Id::ExpiryReadWaits,
    Id::IndexKeysBuilt,
    Id::IndexEntriesRemoved,
    Id::IndexSweeps,
    Id::UniqueViolations,
    Id::UniqueClaimsRegistered,
    Id::UniqueClaimsRemoved,
    Id::TransferKeys,
    Id::TransferBytes,
    Id::TransferKeysPurged,
    Id::TransferBackoffs,
    Id::TransferHandovers,
];

impl CoreMetrics {
    /// The value of a metric without labels.
    pub fn cell(&self, id: Id) -> &Cell<u64> {
        debug_assert!(PLAIN.contains(&id), "{id:?} would not be exposed");
        &self.plain[id as usize]
    }

    /// Adds to a counter without labels.
    pub fn add(&self, id: Id, amount: u64) {
        self.cell(id).update(|sum| sum + amount);
    }
}
