//! Decides what a shard's leader must do about its indexes. Pure functions derive the jobs from the state.

use krita_node_machine::command::index::{CLEANED_BY_CHECKPOINTS, CLEANING_ENDS, IndexStep};
use krita_node_machine::indexes::{IndexId, Indexes};
use krita_node_metadata::IndexCatalog;

/// A bounded amount of work.
pub(super) enum Job {
    /// Proposes a step that needs no read.
    Propose(IndexStep),
    /// Indexes one batch of existing keys.
    Build(IndexId),
    /// Checks one page of entries of all indexes, and removes the stale ones.
    Sweep,
}

/// The jobs of one round, at most one of each kind, so that none starves another.
pub(super) fn jobs(catalog: &IndexCatalog, indexes: &Indexes, is_disk_full: impl Fn() -> bool) -> Vec<Job> {
    // A checkpoint finds only the stale entries of its own writes. So checkpoints first take over the new writes, and
    // then one sweep removes what earlier ones have left: since the shard's first index was added, or in old data.
    if indexes.last_id() > IndexId(0) && !indexes.is_cleaned_by_checkpoints() {
        return vec![Job::Propose(IndexStep::Cleaned(CLEANING_ENDS))];
    }
    if let Some(step) = reconcile(catalog, indexes) {
        return vec![Job::Propose(step)];
    }
    let building = indexes.live().iter().find(|index| index.is_building());
    // The sweep comes first, so that it does not read what a shard's first build inserts.
    let jobs = [
        indexes.needs_sweep().then(|| match indexes.last_write() {
            0 => Job::Propose(IndexStep::Cleaned(CLEANED_BY_CHECKPOINTS)),
            _ => Job::Sweep,
        }),
        building.filter(|_| !is_disk_full()).map(|index| Job::Build(index.definition.id)),
        indexes.dropped().first().map(|id| Job::Propose(IndexStep::Purge(*id))),
    ];
    jobs.into_iter().flatten().collect()
}

/// The next step that brings a shard's indexes closer to the catalog, which may be stale.
///
/// Drops come first, so that a key never has more indexes than the limit. Indexes are added in the order of their ids,
/// and a shard ignores any id below its highest. An id that this skips has been dropped, since the catalog lacks it.
pub(super) fn reconcile(catalog: &IndexCatalog, indexes: &Indexes) -> Option<IndexStep> {
    // Every tick gets here, so recognize a shard that is up to date without searching the catalog.
    let live = || indexes.live().iter().map(|index| index.definition.id);
    if live().eq(catalog.maintained().map(|index| index.id)) {
        return None;
    }
    let dropped = live().find(|id| catalog.has_dropped(*id));
    dropped.map(IndexStep::Drop).or_else(|| {
        let missing = catalog.maintained().filter(|index| index.id > indexes.last_id());
        let added = missing.min_by_key(|index| index.id).filter(|index| indexes.can_add(index))?;
        Some(IndexStep::AddUtc(added.clone()))
    })
}
