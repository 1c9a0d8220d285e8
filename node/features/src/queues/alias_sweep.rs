//! Garbage-collects the aliases of one partition, on its shard's leader; see `deduplication`.
//!
//! An alias must last as long as its job, which no TTL can express, and most acks delete their job without the leader.
//! So the worker makes *passes* over the aliases, one page between two steps. A stale alias only takes space: a lookup
//! follows it and finds no job. A partition that has no aliases or does not change makes no passes after its first.

use std::collections::BTreeMap;

use bytes::Bytes;
use krita_node_failure::Failure;
use krita_node_request::queue::layout::Area;
use krita_node_request::validated::Action;
use krita_proto::keys::successor;
use krita_proto::v1;

use crate::queues::by_id::Index;
use crate::queues::deduplication::job_id;
use crate::queues::partition::{PAGE_ITEMS, Partition};
use crate::queues::store::Cursor;

/// The shortest pause between two passes.
const PAUSE_MS_MIN: u64 = 5_000;

/// Each alias that a pass keeps extends the pause by this much, and each new alias takes that back. So the passes cost
/// in proportion to the new aliases, plus a bounded rate.
const PAUSE_MS_PER_ALIAS: u64 = 10;

/// While jobs wait, only the index of ids shows which are gone. It costs a key per job, so a pass builds it only if the
/// aliases outnumber the jobs by more than this.
const UNINDEXED_ALIASES_MAX: u64 = 256;

/// The progress and the schedule of a partition's passes.
pub(super) struct AliasSweep {
    phase: Phase,
    /// The number of aliases that the latest pass has kept.
    kept: u64,
    /// The number of aliases that were stored since that pass began.
    added: u64,
    /// Whether a job may have ended since that pass began.
    has_changed: bool,
}

enum Phase {
    /// A pass continues at this key.
    Running(Bytes),
    /// The last pass has ended at this log time.
    Paused { since_ms: u64 },
}

impl Default for AliasSweep {
    /// Begins a pass. A new worker needs one, because it does not know which aliases are stored.
    fn default() -> Self {
        Self { phase: Phase::Running(Bytes::new()), kept: 0, added: 0, has_changed: false }
    }
}

impl AliasSweep {
    pub(super) fn record_alias(&mut self) {
        self.added += 1;
    }

    pub(super) fn record_change(&mut self) {
        self.has_changed = true;
    }

    /// The log time at which the next page is due.
    pub(super) fn due_ms(&self, jobs: v1::QueueCounts) -> Option<u64> {
        let Phase::Paused { since_ms } = self.phase else { return Some(0) };
        let is_empty = jobs == v1::QueueCounts::default();
        let charged = if is_empty { 0 } else { self.kept.saturating_sub(self.added) };
        (self.added > 0 || (self.kept > 0 && self.has_changed))
            .then(|| since_ms + PAUSE_MS_MIN + charged * PAUSE_MS_PER_ALIAS)
    }

    /// Returns the key at which the pass continues, and begins a pass if none is running.
    fn resume(&mut self) -> Bytes {
        match &self.phase {
            Phase::Running(next) => next.clone(),
            Phase::Paused { .. } => {
                *self = Self::default();
                Bytes::new()
            }
        }
    }
}

/// Deletes the stale aliases of one page. The cluster must support the index of ids.
pub(super) async fn sweep_page(partition: &mut Partition<'_>) -> Result<(), Failure> {
    let store = partition.store;
    let sweep = &partition.mailbox.alias_sweep;
    let mut range = store.layout.range(Area::Alias, "");
    range.start = range.start.max(sweep.borrow_mut().resume());
    let mut aliases = Cursor::new(range, PAGE_ITEMS);
    let mut by_job: BTreeMap<String, Vec<Bytes>> = BTreeMap::new();
    let mut count = 0;
    let mut next = None;
    while next.is_none()
        && let Some(alias) = aliases.take(store).await?
    {
        count += 1;
        next = (count == PAGE_ITEMS).then(|| successor(&alias.key));
        let value = match alias.value {
            Some(value) => Some(value),
            None => store.get(alias.key.clone()).await?.and_then(|alias| alias.value),
        };
        by_job.entry(value.and_then(|value| job_id(&value)).unwrap_or_default()).or_default().push(alias.key);
    }
    let stale = stale_aliases(partition, by_job).await?;
    let kept = sweep.borrow().kept + (count - stale.len()) as u64;
    let mut plan = partition.plan()?;
    let phase = next.map_or(Phase::Paused { since_ms: plan.now_ms }, Phase::Running);
    if !stale.is_empty() {
        stale.into_iter().for_each(|key| plan.write(key, Action::Delete, None));
        partition.commit(plan).await?;
    }
    let waiting = partition.counts.depth().saturating_add(partition.counts.dead);
    if waiting > 0 && kept.saturating_sub(waiting) > UNINDEXED_ALIASES_MAX {
        partition.begin_index().await?;
    }
    let mut sweep = sweep.borrow_mut();
    sweep.kept = kept;
    sweep.phase = phase;
    Ok(())
}

/// Returns the aliases whose jobs are known to be gone. Only this worker moves jobs, so none moves between the checks.
async fn stale_aliases(
    partition: &mut Partition<'_>,
    mut by_job: BTreeMap<String, Vec<Bytes>>,
) -> Result<Vec<Bytes>, Failure> {
    let store = partition.store;
    let mut stale = Vec::new();
    if by_job.is_empty() || !partition.are_all_jobs_indexed() {
        return Ok(stale);
    }
    partition.claims.select(store, |claim| by_job.remove(&claim.job).is_some()).await?;
    for (id, aliases) in by_job {
        if partition.index == Index::Absent || store.get(store.layout.key(Area::Id, &id)).await?.is_none() {
            stale.extend(aliases);
        }
    }
    Ok(stale)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pass_is_due_only_after_a_change_and_sooner_if_it_can_free_more() {
        let mut sweep =
            AliasSweep { phase: Phase::Paused { since_ms: 0 }, kept: 1_000, ..AliasSweep::default() };
        let jobs = v1::QueueCounts { delayed: 1, ..Default::default() };
        assert_eq!(sweep.due_ms(jobs), None);
        sweep.record_change();
        assert_eq!(sweep.due_ms(jobs), Some(15_000));
        assert_eq!(sweep.due_ms(v1::QueueCounts::default()), Some(5_000));
        (0..1_000).for_each(|_| sweep.record_alias());
        assert_eq!(sweep.due_ms(jobs), Some(5_000));
    }
}
