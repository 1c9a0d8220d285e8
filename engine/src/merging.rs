//! Merges runs in the background, so that a lookup has few to search and tombstones disappear.
//!
//! A merge does not change the result of any lookup. Its run is written like a checkpoint's, and published by a frame
//! that lists all of the shard's runs. The list is built under the manifest's lock, because checkpoints may have added
//! runs meanwhile. Runs that a trim has made obsolete are dropped in the same way, by a merge without I/O.

use std::cell::RefCell;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use krita_runtime::{Instant, timeout};

use crate::backlog::RUNS_MAX;
use crate::bulk_delete::{END_PAUSE, can_wait};
use crate::error::LogError;
use crate::index::{RunInput, WriteError, YOUNG_MAX};
use crate::inner::{Inner, SPACE_POLL_INTERVAL};
use crate::manifest::ManifestChange;
use crate::publish::{NewRun, RunDestination, new_run, write_error};
use crate::run::Run;
use crate::shard::Shard;
use crate::spaces::{self, Urgency};
use crate::types::{ShardId, Space};

/// The pause before a merge is retried after an I/O error, unless a checkpoint comes first.
const RETRY_AFTER_FAILURE: Duration = Duration::from_secs(10);

/// Merges runs whenever the merge policy requires it. Ends when the store is closed.
pub(crate) async fn run(inner: Rc<Inner>) {
    // A shard whose merge failed is skipped until this task next wakes.
    let mut failed: Vec<(ShardId, LogError)> = Vec::new();
    loop {
        if inner.closed.get() {
            return;
        }
        let pass = inner.merging.enter().await;
        inner.refresh_free_space().await;
        let now = inner.runtime.now();
        let due = if inner.poisoned().is_some() { None } else { due(&inner, &failed, now) };
        let Some((shard, space, range)) = due else {
            drop(pass);
            if !inner.compaction.borrow().wants_merges() {
                if failed.iter().any(|(_, error)| matches!(error, LogError::Io(_) | LogError::DiskFull(_))) {
                    // The merge is retried after both a notification and a timeout.
                    let _ = timeout(&inner.runtime, RETRY_AFTER_FAILURE, inner.merging_wake.notified()).await;
                } else if inner.shards.borrow().values().any(|shard| shard.is_shrinking(now)) {
                    // No event signals that a bulk delete has ended.
                    let _ = timeout(&inner.runtime, END_PAUSE, inner.merging_wake.notified()).await;
                } else {
                    inner.merging_wake.notified().await;
                }
                failed.clear();
            } else if timeout(&inner.runtime, SPACE_POLL_INTERVAL, inner.merging_wake.notified())
                .await
                .is_ok()
            {
                failed.clear();
            } else {
                // No event signals that the disk has space again, so retry on each timeout.
                failed.retain(|(_, error)| !matches!(error, LogError::DiskFull(_)));
            }
            continue;
        };
        let error = merge(&inner, shard, space, range).await.err();
        inner.task_failures.record(inner.runtime.now(), "merge sorted runs", Some(shard.0), error.as_ref());
        if let Some(state) = inner.shards.borrow_mut().get_mut(&shard) {
            state.has_merge_failed = error.is_some();
        }
        if let Some(error) = error {
            tracing::warn!(log = %inner.options.log, %shard, %error, "cannot merge sorted runs");
            failed.push((shard, error));
        }
    }
}

/// The most runs of any key space that merges are going to reduce. Other runs are no backlog, because throttling
/// writers would not remove them: their merge does not fit on the disk, fails, or would read a corrupt run.
pub(crate) fn mergeable_runs(inner: &Inner, now: Instant) -> usize {
    // On a nearly full disk, the deletes that free space must not wait.
    if !inner.merging.is_held() || inner.is_disk_low.get() {
        return 0;
    }
    let shards = inner.shards.borrow();
    let is_able = |shard: &Shard| !shard.closing && shard.damaged.is_none() && !shard.has_merge_failed;
    let counts = shards.iter().filter(|(_, shard)| is_able(shard)).flat_map(|(id, shard)| {
        // A queue keeps many runs by design, since trims drop them without a merge.
        let due = shard.indexes().filter(move |(space, index)| {
            let is_deferred = || shard.is_shrinking(now) && can_wait(index);
            index.runs().len() > YOUNG_MAX + 1
                && !space.is_queue()
                && !is_deferred()
                && index.merge_due(inner.available.get(), false).is_some()
        });
        due.map(move |(space, index)| {
            let runs = index.runs().iter().take_while(|run| !run.is_corrupt()).count();
            // Throttling the log would not end the merge of another key space, for which this one waits.
            let is_waiting = inner.latest_merge.get().is_some_and(|merged| merged != (*id, space));
            if is_waiting { runs.min(RUNS_MAX) } else { runs }
        })
    });
    counts.max().unwrap_or(0)
}

/// See `Store::merge_all_runs`.
pub(crate) async fn merge_all(inner: &Rc<Inner>, shard: ShardId) -> Result<(), LogError> {
    let _pass = inner.merging.enter().await;
    // Drop trimmed runs first, because that may free the space that the other merges need.
    loop {
        inner.refresh_free_space().await;
        inner.check_poison()?;
        let free_bytes = inner.available.get();
        let due = inner
            .shards
            .borrow()
            .get(&shard)
            .and_then(|state| state.spaces.reclaim_due(Urgency::Manual, free_bytes));
        let Some((space, range)) = due else { break };
        merge(inner, shard, space, range).await?;
    }
    let spaces: Vec<Space> = {
        let shards = inner.shards.borrow();
        let state = shards.get(&shard).ok_or(LogError::UnknownShard(shard))?;
        state.indexes().map(|(space, _)| space).filter(|space| !space.is_queue()).collect()
    };
    for space in spaces {
        merge_space(inner, shard, space).await?;
    }
    Ok(())
}

/// Merges all runs of one key space, unless there is nothing to gain. The caller holds `Inner::merging`.
async fn merge_space(inner: &Rc<Inner>, shard: ShardId, space: Space) -> Result<(), LogError> {
    inner.refresh_free_space().await;
    let (runs, needed) = {
        let shards = inner.shards.borrow();
        let state = shards.get(&shard).ok_or(LogError::UnknownShard(shard))?;
        state.check_intact()?;
        let runs = state.runs_of(space);
        if runs.len() <= 1 && runs.iter().all(|run| run.tombstones() == 0 && !inner.is_outdated(run)) {
            return Ok(());
        }
        (runs.len(), runs.iter().map(|run| run.record().length).sum::<u64>())
    };
    // This merge frees space, so it may use the reserve, like a background merge on a full disk.
    let available = inner.available.get();
    if needed > available {
        return Err(LogError::DiskFull(format!(
            "the merge needs up to {needed} bytes, and {available} are free"
        )));
    }
    merge(inner, shard, space, 0..runs).await
}

/// Chooses the runs to merge next. It prefers runs that a trim has made obsolete. Otherwise it chooses the key space
/// with the most runs among those that are due for a merge.
fn due(
    inner: &Inner,
    failed: &[(ShardId, LogError)],
    now: Instant,
) -> Option<(ShardId, Space, Range<usize>)> {
    let shards = inner.shards.borrow();
    let able = || {
        let has_failed = |id: &ShardId| failed.iter().any(|(failed, _)| failed == id);
        shards.iter().filter(move |(id, shard)| !shard.closing && shard.damaged.is_none() && !has_failed(id))
    };
    let (free_bytes, is_short) = (inner.available.get(), inner.compaction.borrow().wants_merges());
    let trimmed = able().find_map(|(id, shard)| {
        let (space, range) = shard.spaces.reclaim_due(inner.trim_urgency(), free_bytes)?;
        Some((*id, space, range))
    });
    if trimmed.is_some() {
        return trimmed;
    }
    let indexes = able().flat_map(|(id, shard)| {
        let is_waiting = !inner.is_disk_low.get() && shard.is_shrinking(now);
        let urgent = shard.indexes().filter(move |(_, index)| !(is_waiting && can_wait(index)));
        urgent.map(|(space, index)| (*id, space, index))
    });
    let due = indexes.filter_map(|(id, space, index)| {
        let by_size = match space.is_queue() {
            true => spaces::merge_due(index, free_bytes),
            false => index.merge_due(free_bytes, is_short),
        };
        // A merge that only removes tombstones must not use the reserve. On a full disk, `hides_most` decides whether
        // to merge.
        let range = by_size.or_else(|| index.tombstone_merge_due(inner.bytes_above_reserve()))?;
        Some((index.runs().len(), id, space, range))
    });
    match due.max_by_key(|(count, id, _, _)| (*count, std::cmp::Reverse(*id))) {
        Some((_, shard, space, range)) => Some((shard, space, range)),
        None => {
            if let Some((shard, space)) = inner.table_to_shrink(able()) {
                return Some((shard, space, 0..shards.get(&shard)?.runs_of(space).len()));
            }
            let fits = |shard: &Shard| shard.index.is_intact() && shard.index.run_bytes() <= free_bytes;
            let may = |id| able().any(|(able, shard)| *able == id && fits(shard));
            let shard = inner.hides_most(may, |layers| layers.young)?;
            Some((shard, Space::DATA, 0..shards.get(&shard)?.index.runs().len()))
        }
    }
}

/// Merges the runs at these positions, as of the future's first poll. The caller holds `Inner::merging`.
async fn merge(inner: &Rc<Inner>, shard: ShardId, space: Space, range: Range<usize>) -> Result<(), LogError> {
    inner.latest_merge.set(Some((shard, space)));
    let (present, floor) = {
        let shards = inner.shards.borrow();
        let state = shards.get(&shard).ok_or(LogError::UnknownShard(shard))?;
        (state.runs_of(space)[range.start..].to_vec(), state.spaces.durable_floor(space))
    };
    let (runs, below) = present.split_at(range.len());
    let oldest = below.is_empty();
    inner.merge_began_with.set(Some(inner.available.get()));
    let made =
        new_run(inner, RunDestination { shard, space, below, floor: &floor }, RunInput::Runs(runs)).await;
    inner.merge_began_with.set(None);
    let made = made.map_err(|error| {
        if let WriteError::Read(error) = &error {
            inner.report_index(shard, error);
            if let Ok(damage) = error.clone().into_corruption() {
                runs.iter().for_each(|run| run.mark_corrupt(&damage));
            }
        }
        write_error("cannot write the merged run", error)
    })?;
    // What a predicate hides says nothing about how much an item hides.
    if oldest && space == Space::DATA && !runs.iter().any(|run| run.has_predicates()) {
        let bytes = |run: &Rc<Run>| run.segments().values().sum::<u64>();
        let (before, after) = (runs.iter().map(bytes).sum(), made.run().map_or(0, bytes));
        let young = runs.split_last().map_or(&[][..], |(_, young)| young);
        let items = young.iter().map(|run| run.record().items).sum();
        inner.compaction.borrow_mut().hidden.learn(items, before, after);
    }
    let made = RefCell::new(Some(made));
    let changes = || {
        let shards = inner.shards.borrow();
        // The shard may have been removed or replaced meanwhile.
        let Some(state) = shards.get(&shard).filter(|_| inner.manifest.tail(shard).is_some()) else {
            return Vec::new();
        };
        let present: Vec<_> = state.runs().collect();
        let Some(start) = present.iter().position(|run| Rc::ptr_eq(run, &runs[0])) else { return Vec::new() };
        let same = present[start..].iter().zip(runs).filter(|(one, other)| Rc::ptr_eq(one, other));
        if same.count() < runs.len() {
            return Vec::new();
        }
        let new = made.borrow().as_ref().and_then(|made| made.run().map(|run| *run.record()));
        let (newer, older) = (&present[..start], &present[start + runs.len()..]);
        let records = newer.iter().map(|run| *run.record()).chain(new);
        let records = records.chain(older.iter().map(|run| *run.record())).collect();
        vec![ManifestChange::Runs(shard, records)]
    };
    let then = || {
        let mut shards = inner.shards.borrow_mut();
        let Some(state) = shards.get_mut(&shard) else { return };
        let new = made.take().and_then(NewRun::keep);
        state.index_mut(space).expect("the merged runs are in it").merged(runs, new);
        state.update_segment_pins(&inner.run_pins);
        for run in runs {
            run.retire();
        }
    };
    let published = inner.publish(changes, then).await;
    if published.as_ref().is_err_and(|error| matches!(error, LogError::Poisoned(_))) {
        // The manifest may refer to the run, so keep it and let recovery decide.
        drop(made.take().and_then(NewRun::keep));
    }
    if published? {
        let mut statistics = inner.statistics.borrow_mut();
        statistics.merges += 1;
        statistics.merges_partial += u64::from(!oldest);
        drop(statistics);
        inner.maintenance_wake.notify();
    }
    Ok(())
}
