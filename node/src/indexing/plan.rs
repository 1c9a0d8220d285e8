//! Decides what a shard's leader must do about its indexes. Pure functions derive the jobs from the state.

use std::time::Duration;

use krita_node_machine::command::index::{CLEANED_BY_CHECKPOINTS, CLEANING_ENDS, IndexStep};
use krita_node_machine::indexes::{IndexId, Indexes};
use krita_node_meta::IndexCatalog;
use krita_node_replica::replica::indexing::Cleaning;
use krita_runtime::Instant;

/// After this long without a write, the leader records that the shard is clean, so that its successor need not sweep.
const IDLE: Duration = Duration::from_secs(10);

/// A bounded amount of work.
pub(super) enum Job {
    /// Proposes a step that needs no read.
    Propose(IndexStep),
    /// Removes the stale entries that recent writes have left.
    Clean,
    /// Indexes one batch of existing keys.
    Build(IndexId),
    /// Removes one batch of a dropped index's entries.
    Purge(IndexId),
    /// Checks one page of entries of all indexes, and removes the stale ones.
    Sweep,
}

/// What the jobs depend on, besides the shard's own state.
#[derive(Clone, Copy)]
pub(super) struct Conditions {
    pub(super) now: Instant,
    /// Puts to the shard are being rejected.
    pub(super) is_disk_full: bool,
    /// True if every replica can remove stale entries in its checkpoints.
    pub(super) may_hand_over: bool,
    /// True if every replica can apply [`IndexStep::AddUtc`].
    pub(super) tracks_spelling: bool,
}

/// The jobs of one round, at most one of each kind, so that none starves another.
pub(super) fn jobs(
    catalog: &IndexCatalog,
    indexes: &Indexes,
    cleaning: &Cleaning,
    Conditions { now, is_disk_full, may_hand_over, tracks_spelling }: Conditions,
) -> Vec<Job> {
    // A checkpoint finds only the stale entries of its own writes, so the leader must finish its window and its sweep.
    // Under load it would never be finished, so it first leaves the new writes to checkpoints.
    if may_hand_over && indexes.cleaned_through() != CLEANED_BY_CHECKPOINTS && indexes.last_id() > IndexId(0)
    {
        if cleaning.idle_since(indexes).is_some() {
            return vec![Job::Propose(IndexStep::Cleaned(CLEANED_BY_CHECKPOINTS))];
        } else if !indexes.is_cleaned_by_checkpoints() {
            return vec![Job::Propose(IndexStep::Cleaned(CLEANING_ENDS))];
        }
    }
    match reconcile(catalog, indexes) {
        Some(IndexStep::Add(index)) if tracks_spelling => {
            return vec![Job::Propose(IndexStep::AddUtc(index))];
        }
        Some(step) => return vec![Job::Propose(step)],
        None => {}
    }
    let building = indexes.live().iter().find(|index| index.is_building());
    let is_idle = cleaning.idle_since(indexes).is_some_and(|since| now >= since + IDLE);
    let is_newly_clean =
        is_idle && !indexes.is_cleaned_by_checkpoints() && indexes.cleaned_through() < indexes.last_write();
    let jobs = [
        is_newly_clean.then(|| Job::Propose(IndexStep::Cleaned(indexes.last_write()))),
        cleaning.is_window_due(now).then_some(Job::Clean),
        building.filter(|_| !is_disk_full).map(|index| Job::Build(index.definition.id)),
        indexes.dropped().first().map(|id| Job::Purge(*id)),
        cleaning.needs_sweep(indexes).then_some(Job::Sweep),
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
        Some(IndexStep::Add(added.clone()))
    })
}
