//! Merges runs in the background, so that a lookup has few to search and tombstones disappear.
//!
//! A merge does not change the result of any lookup. This module schedules merges, and [`crate::merge_steps`] executes
//! them. Between its steps, a long merge lets the newest runs of any crowded key space be merged. Runs that a trim has
//! made obsolete are dropped by a merge without I/O.

use std::rc::Rc;
use std::time::Duration;

use krita_runtime::{Instant, timeout};

use crate::backlog::RUNS_MAX;
use crate::bulk_delete::{END_PAUSE, can_wait};
use crate::error::LogError;
use crate::index::{FileSize, MergeLimits, YOUNG_MAX, newest_to_merge};
use crate::inner::{Inner, SPACE_POLL_INTERVAL};
use crate::merge_steps::{Merge, MergePlan, Progress};
use crate::range::KeyRange;
use crate::run::{Run, Slice};
use crate::shard::Shard;
use crate::spaces::{self, Urgency};
use crate::types::{ShardId, Space};

/// The pause before a merge is retried after an I/O error, unless a checkpoint comes first.
const RETRY_AFTER_FAILURE: Duration = Duration::from_secs(10);

/// A key space with more runs than this interrupts a merge, if it has [`CROWDED_NEW_RUNS`] that no merge is reading.
const CROWDED_RUNS: usize = 10;
const CROWDED_NEW_RUNS: usize = 3;
/// The most merges that wait for others. Each keeps some partly consumed files.
const INTERRUPTED_MAX: usize = 2;

/// A merge of more than this many files should have at most this many runs.
const LONG_MERGE_FILES: u64 = 8;
const LONG_MERGE_RUNS: usize = 6;

/// Overwritten values of twice their limit count as this many more runs in the backlog.
const RUNS_PER_EXCESS: f64 = 40.0;

/// How often a manual merge starts before it fails because its runs keep changing.
const MANUAL_ATTEMPTS: usize = 4;

/// Merges runs whenever the merge policy requires it. Ends when the store is closed.
pub(crate) async fn run(inner: Rc<Inner>) {
    // A shard whose merge failed is skipped until this task next wakes.
    let mut failed: Vec<(ShardId, LogError)> = Vec::new();
    let mut was_preparation = false;
    loop {
        if inner.closed.get() {
            return;
        }
        let pass = inner.merging.enter().await;
        inner.refresh_free_space().await;
        let now = inner.runtime.now();
        let due = if inner.poisoned().is_some() { None } else { due(&inner, &failed, now) };
        let Some(plan) = due else {
            drop(pass);
            if !inner.compaction.borrow().wants_merges() {
                if failed.iter().any(|(_, error)| matches!(error, LogError::Io(_) | LogError::DiskFull(_))) {
                    // The merge is retried after both a notification and a timeout.
                    let _ = timeout(&inner.runtime, RETRY_AFTER_FAILURE, inner.merging_wake.notified()).await;
                } else if inner.shards.borrow().values().any(|shard| shard.is_shrinking(now))
                    || inner.run_caches.retired_bytes.get() > 0
                {
                    // No event signals that a bulk delete has ended, or that a view has released merged files.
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
        // Two preparations in a row could postpone the long merge forever.
        let preparation = preparation_for(&inner, &plan).filter(|_| !was_preparation);
        was_preparation = preparation.is_some();
        let plan = preparation.unwrap_or(plan);
        failed.extend(merge_in_background(&inner, &plan, &[]).await.map(|error| (plan.shard, error)));
    }
}

/// A cheap merge of the newest inputs of a long one, if it has many. Inputs count as runs until their merge ends.
fn preparation_for(inner: &Inner, plan: &MergePlan) -> Option<MergePlan> {
    let shards = inner.shards.borrow();
    let runs = &shards.get(&plan.shard)?.runs_of(plan.space)[plan.runs.clone()];
    let bytes = |runs: &[Rc<Run>]| runs.iter().map(|run| run.bytes()).sum::<u64>();
    let count = runs.len().saturating_sub(LONG_MERGE_RUNS - 1);
    let is_long = bytes(runs) / LONG_MERGE_FILES > inner.file_size().0 && plan.keys == KeyRange::default();
    (is_long && count >= 2 && bytes(&runs[..count]) < bytes(runs) / 4)
        .then(|| MergePlan::of_runs(plan.shard, plan.space, plan.runs.start..plan.runs.start + count))
}

/// Like [`merge`], but reports a failure itself.
async fn merge_in_background(
    inner: &Rc<Inner>,
    plan: &MergePlan,
    interrupted: &[&Merge<'_>],
) -> Option<LogError> {
    let shard = plan.shard;
    let error = merge(inner, plan, interrupted).await.err();
    inner.task_failures.record(inner.runtime.now(), "merge sorted runs", Some(shard.0), error.as_ref());
    if let Some(state) = inner.shards.borrow_mut().get_mut(&shard) {
        state.has_merge_failed = error.is_some();
    }
    error
        .inspect(|error| tracing::warn!(log = %inner.options.log, %shard, %error, "cannot merge sorted runs"))
}

fn is_mergeable(shard: &Shard) -> bool {
    !shard.closing && shard.damaged.is_none() && !shard.has_merge_failed
}

/// The most runs of any key space that merges are going to reduce. Other runs are no backlog, because throttling
/// writers would not remove them: their merge does not fit on the disk, fails, or would read a corrupt run.
///
/// Merges of young runs can keep their number low while overwritten values pile up, so those count as runs too.
/// Where long merges can be interrupted, a crowded key space means overload, so its further runs count threefold.
pub(crate) fn mergeable_runs(inner: &Inner, now: Instant) -> usize {
    // On a nearly full disk, the deletes that free space must not wait.
    if !inner.merging.is_held() || inner.is_disk_low.get() {
        return 0;
    }
    let shards = inner.shards.borrow();
    let limits = inner.merge_limits();
    let counts = shards.iter().filter(|(_, shard)| is_mergeable(shard)).flat_map(|(id, shard)| {
        // A queue keeps many runs by design, since trims drop them without a merge.
        shard.indexes().filter(|(space, _)| !space.is_queue()).map(move |(space, index)| {
            // A single checkpoint must not cause throttling.
            let excess = index.overwritten_excess(limits.file_size, inner.budgets.get().memtable as u64);
            let excess = excess.filter(|_| index.can_merge(index.runs(), limits));
            if (index.runs().len() <= YOUNG_MAX + 1 && excess.is_none())
                || (shard.is_shrinking(now) && can_wait(index))
                || index.merge_due(limits, false).is_none()
            {
                return 0;
            }
            let by_size =
                excess.map_or(0, |excess| YOUNG_MAX + 1 + ((excess - 1.0) * RUNS_PER_EXCESS) as usize);
            let runs = index.runs().iter().take_while(|run| !run.is_corrupt()).count();
            let crowding =
                if limits.file_size == FileSize::UNCUT { 0 } else { runs.saturating_sub(CROWDED_RUNS + 2) };
            let runs = by_size.max(runs + 2 * crowding);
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
        let free_bytes = inner.merge_limits().free_bytes;
        let due = inner
            .shards
            .borrow()
            .get(&shard)
            .and_then(|state| state.spaces.reclaim_due(Urgency::Manual, free_bytes));
        let Some((space, range)) = due.filter(|_| !inner.closed.get()) else { break };
        merge(inner, &MergePlan::of_runs(shard, space, range), &[]).await?;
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
    for _ in 0..MANUAL_ATTEMPTS {
        inner.refresh_free_space().await;
        let plan = {
            let shards = inner.shards.borrow();
            let state = shards.get(&shard).ok_or(LogError::UnknownShard(shard))?;
            state.check_intact()?;
            let Some((_, index)) = state.indexes().find(|(other, _)| *other == space) else { return Ok(()) };
            let runs = index.runs();
            let is_clean = |slice: &Slice| {
                slice.is_whole() && slice.file().tombstones() == 0 && !inner.is_outdated(slice.file())
            };
            if runs.len() <= 1 && runs.iter().flat_map(|run| run.slices()).all(is_clean) {
                return Ok(());
            }
            inner.check_merge_fits(index.merge_bytes(runs, inner.file_size()))?;
            MergePlan::of_runs(shard, space, 0..runs.len())
        };
        match merge(inner, &plan, &[]).await? {
            Progress::Finished => return Ok(()),
            // The store is closing.
            Progress::Unfinished => break,
            Progress::Superseded => {}
        }
    }
    Err(LogError::Refused(format!("the merge of {shard} was interrupted; try again")))
}

/// See `Erasure::rewrite`.
pub(crate) async fn rewrite_all(inner: &Rc<Inner>, shard: ShardId) -> Result<(), LogError> {
    let spaces: Vec<Space> = {
        let shards = inner.shards.borrow();
        shards.get(&shard).ok_or(LogError::UnknownShard(shard))?.indexes().map(|(space, _)| space).collect()
    };
    for space in spaces {
        let _pass = inner.merging.enter().await;
        rewrite_space(inner, shard, space).await?;
    }
    Ok(())
}

/// Merges all runs of one key space into new files. The caller holds `Inner::merging`.
async fn rewrite_space(inner: &Rc<Inner>, shard: ShardId, space: Space) -> Result<(), LogError> {
    let mut keys = KeyRange::default();
    let mut attempts = 0;
    while attempts < MANUAL_ATTEMPTS {
        inner.refresh_free_space().await;
        let plan = {
            let shards = inner.shards.borrow();
            let state = shards.get(&shard).ok_or(LogError::UnknownShard(shard))?;
            state.check_intact()?;
            let found = state.indexes().find(|(other, index)| *other == space && !index.runs().is_empty());
            let Some((_, index)) = found else { return Ok(()) };
            inner.check_merge_fits(index.merge_bytes(index.runs(), inner.file_size()))?;
            MergePlan { shard, space, runs: 0..index.runs().len(), keys }
        };
        let mut merge = Merge::new(inner, &plan)?.keeping_no_file();
        match take_steps(inner, &plan, &mut merge, &[]).await? {
            Progress::Finished => {
                let mut shards = inner.shards.borrow_mut();
                if let Some(index) = shards.get_mut(&shard).and_then(|state| state.index_mut(space)) {
                    index.finish_merge(0);
                }
                return Ok(());
            }
            // The store is closing.
            Progress::Unfinished => break,
            // Every checkpoint with a range tombstone can do this, so the next attempt keeps the finished steps.
            Progress::Superseded => keys = merge.rest().clone(),
        }
        attempts = if keys == plan.keys { attempts + 1 } else { 0 };
    }
    Err(LogError::Refused(format!("the merge of {shard} was interrupted; try again")))
}

/// Chooses the runs to merge next. It prefers runs that a trim has made obsolete. Otherwise it chooses the key space
/// with the most runs among those that are due for a merge.
fn due(inner: &Inner, failed: &[(ShardId, LogError)], now: Instant) -> Option<MergePlan> {
    let shards = inner.shards.borrow();
    let able = || {
        let has_failed = |id: &ShardId| failed.iter().any(|(failed, _)| failed == id);
        shards.iter().filter(move |(id, shard)| !shard.closing && shard.damaged.is_none() && !has_failed(id))
    };
    let is_short = inner.compaction.borrow().wants_merges();
    let limits @ MergeLimits { free_bytes, .. } = inner.merge_limits();
    let trimmed = able().find_map(|(id, shard)| {
        let (space, range) = shard.spaces.reclaim_due(inner.trim_urgency(), free_bytes)?;
        Some(MergePlan::of_runs(*id, space, range))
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
            false => index.merge_due(limits, is_short),
        };
        // A merge that only removes tombstones must not use the reserve. On a full disk, `hides_most` decides whether
        // to merge.
        let optional =
            MergeLimits { free_bytes: limits.free_bytes.min(inner.bytes_above_reserve()), ..limits };
        if by_size.is_none()
            && let Some(keys) = index.range_merge_due(optional)
        {
            return Some((
                index.runs().len(),
                MergePlan { shard: id, space, runs: 0..index.runs().len(), keys },
            ));
        }
        let runs = by_size
            .or_else(|| index.tombstone_merge_due(optional))
            .or_else(|| index.defragmentation_due(limits, is_short))?;
        Some((index.runs().len(), MergePlan::of_runs(id, space, runs)))
    });
    if let Some((_, plan)) = due.max_by_key(|(count, plan)| (*count, std::cmp::Reverse(plan.shard))) {
        return Some(plan);
    }
    let (shard, space) = inner.table_to_shrink(able()).or_else(|| {
        let may =
            |id| able().any(|(able, shard)| *able == id && shard.index.can_merge(shard.index.runs(), limits));
        Some((inner.hides_most(may, |layers| layers.young)?, Space::DATA))
    })?;
    Some(MergePlan::of_runs(shard, space, 0..shards.get(&shard)?.runs_of(space).len()))
}

/// Chooses the newest runs of the most crowded key space, among those above the inputs of the `interrupted` merges.
fn crowded(inner: &Inner, interrupted: &[&Merge<'_>]) -> Option<MergePlan> {
    let shards = inner.shards.borrow();
    let now = inner.runtime.now();
    // The space that is set aside belongs to the interrupted merge.
    let free_bytes = inner.merge_limits().free_bytes.saturating_sub(inner.merge_bytes_to_come());
    let limits = MergeLimits { free_bytes, ..inner.merge_limits() };
    let is_free = |run: &&Rc<Run>| {
        !interrupted.iter().flat_map(|merge| merge.inputs()).any(|input| Rc::ptr_eq(input, run))
    };
    let able = shards.iter().filter(|(_, shard)| is_mergeable(shard) && !shard.is_shrinking(now));
    let indexes = able.flat_map(|(id, shard)| shard.indexes().map(|(space, index)| (*id, space, index)));
    let plans = indexes.filter_map(|(id, space, index)| {
        let runs = index.runs();
        let (_, young) = runs.split_last().filter(|_| runs.len() > CROWDED_RUNS && !space.is_queue())?;
        let sizes: Vec<u64> = young.iter().take_while(is_free).map(|run| run.bytes()).collect();
        let newest =
            (sizes.len() >= CROWDED_NEW_RUNS).then(|| newest_to_merge(&sizes, index.flush_sizes()))?;
        index
            .can_merge(&runs[newest.clone()], limits)
            .then(|| (runs.len(), MergePlan::of_runs(id, space, newest)))
    });
    plans.max_by_key(|(count, _)| *count).map(|(_, plan)| plan)
}

/// Executes a plan that is current at the future's first poll. The caller holds `Inner::merging`.
async fn merge(
    inner: &Rc<Inner>,
    plan: &MergePlan,
    interrupted: &[&Merge<'_>],
) -> Result<Progress, LogError> {
    let mut merge = Merge::new(inner, plan)?;
    let log_bytes = |merge: &Merge<'_>| merge.inputs().iter().map(|run| run.log_bytes()).sum::<u64>();
    let log_bytes_before = log_bytes(&merge);
    let young_items = merge.inputs().iter().rev().skip(1).map(|run| run.items()).sum();
    let has_all_keys = plan.keys == KeyRange::default();
    // What a predicate hides says nothing about how much an item hides.
    let is_typical = plan.space == Space::DATA && !merge.inputs().iter().any(|run| run.has_predicates());

    let progress = take_steps(inner, plan, &mut merge, interrupted).await;
    if matches!(progress, Ok(Progress::Finished)) {
        if is_typical && has_all_keys && merge.runs_below() == 0 {
            inner.compaction.borrow_mut().hidden.learn(young_items, log_bytes_before, log_bytes(&merge));
        }
        if let Some(index) =
            inner.shards.borrow_mut().get_mut(&plan.shard).and_then(|it| it.index_mut(plan.space))
        {
            match has_all_keys {
                true => index.finish_merge(merge.runs_below()),
                false => index.finish_range_merge(&plan.keys),
            }
        }
        let mut statistics = inner.statistics.borrow_mut();
        statistics.merges += 1;
        statistics.merges_partial += u64::from(merge.runs_below() > 0 || !has_all_keys);
    }
    progress
}

async fn take_steps(
    inner: &Rc<Inner>,
    plan: &MergePlan,
    merge: &mut Merge<'_>,
    interrupted: &[&Merge<'_>],
) -> Result<Progress, LogError> {
    loop {
        inner.latest_merge.set(Some((plan.shard, plan.space)));
        // `merge_bytes` already excludes what the earlier steps have taken.
        inner.step_began_with.set(Some(inner.available.get()));
        let progress = merge.step().await;
        inner.step_began_with.set(None);
        let progress = progress?;
        if progress != Progress::Unfinished || inner.closed.get() {
            return Ok(progress);
        }
        inner.refresh_free_space().await;
        let waiting = [interrupted, &[&*merge]].concat();
        // There is one interruption per step at most, so that this merge ends too.
        if waiting.len() <= INTERRUPTED_MAX
            && let Some(urgent) = crowded(inner, &waiting)
        {
            Box::pin(merge_in_background(inner, &urgent, &waiting)).await;
        }
        merge.check_free_space()?;
    }
}
