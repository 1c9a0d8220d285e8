//! The long operations on one partition: a redrive, a purge, and the repair of groups whose first job a client has
//! deleted. Every step leaves the partition consistent.
//!
//! The partition does nothing else meanwhile, so a redrive or a purge stops after a while and is then requested again.
//!
//! All requests of one call have the same *bound*, a version of the partition's shard. They compare it only with
//! versions of commits, never with the name of a plain job, which is chosen earlier. Every job below the bound is
//! stored before the first request runs, so a late one finds nothing to change. Only a restore stores such jobs later,
//! so a purge whose bound precedes a restore fails.

use std::collections::BTreeSet;

use krita_node_failure::Failure;
use krita_node_request::queue::layout::{Area, PLACE_DIGITS, label, parse_name};
use krita_node_request::validated::Action;
use krita_proto::ordering::CollectTree as _;
use krita_proto::queue_restore::RESTORED_ITEM;
use krita_proto::v1;
use krita_runtime::Instant;
use prost::Message as _;

use crate::queues::by_id::Index;
use crate::queues::partition::{MOVES_MAX, PAGE_ITEMS, Partition};
use crate::queues::plan::{Allowance, Plan, is_first_of_group};
use crate::queues::store::{Cursor, Item, Store};

/// The areas that a purge of jobs empties. The blocked jobs go first, so that deleting a group's first job releases
/// only a job that is kept.
const JOB_AREAS: [Area; 6] =
    [Area::Blocked, Area::New, Area::Sent, Area::Ready, Area::Delayed, Area::Claimed];

/// The areas without jobs: those that the deletion of a queue empties up to its bound, and those that kept jobs need.
const OTHER_AREAS: [Area; 4] = [Area::Deduplication, Area::Settings, Area::Full, Area::Paused];
const DEPENDENT_AREAS: [Area; 8] =
    [Area::Group, Area::Index, Area::Id, Area::Edit, Area::Alias, Area::Lease, Area::Timer, Area::Tally];

/// The most groups that a repair has in memory.
const REPAIR_GROUPS_MAX: usize = 64 * 1024;

/// What one request of a redrive or a purge may do.
#[derive(Clone, Copy)]
pub(super) struct Limits {
    /// It affects only the jobs that were sent, or became dead letters, before this version.
    pub(super) before_version: u64,
    pub(super) until: Instant,
}

/// How far a redrive or a purge has come.
#[derive(Default)]
pub(super) struct Progress {
    pub(super) jobs: u64,
    pub(super) has_more: bool,
}

/// Admits dead letters again, until the time `until`. They are stored in the order in which they have failed, which
/// within a group is the order of that group. A request with ids therefore reads the keys of all dead letters.
pub(super) async fn redrive(
    partition: &mut Partition<'_>,
    request: &v1::QueueRedrive,
    Limits { before_version, until }: Limits,
) -> Result<Progress, Failure> {
    let (store, mut progress) = (partition.store, Progress::default());
    let mut ids: BTreeSet<String> = request.ids.iter().cloned().collect_tree();
    for id in &request.ids {
        ids.extend(partition.resolve_alias(id).await?);
    }
    let (mut plan, mut allowance) = (partition.plan()?, Allowance::new(MOVES_MAX));
    let mut dead = Cursor::new(store.layout.range(Area::Dead, ""), PAGE_ITEMS);
    while let Some(item) = dead.take(store).await? {
        let id = store.layout.item(&item.key).and_then(|name| name.get(PLACE_DIGITS..)).unwrap_or_default();
        if item.version >= before_version || (!ids.is_empty() && !ids.contains(id)) {
            continue;
        }
        if !allowance.is_left() {
            partition.commit(plan).await?;
            if store.runtime().now() >= until && progress.jobs > 0 {
                return Ok(Progress { has_more: true, ..progress });
            }
            (plan, allowance) = (partition.plan()?, Allowance::new(MOVES_MAX));
        }
        let job = plan.remove(Area::Dead, &item).await?;
        allowance.spend(job.as_ref());
        if let Some(mut job) = job {
            job.revive(plan.stamp);
            plan.admit(v1::StoredJob { ready_at_ms: plan.now_ms, ..job }).await?;
            progress.jobs += 1;
        }
    }
    partition.commit(plan).await?;
    Ok(progress)
}

/// Deletes keys until the time `until`. The partition must be loaded again afterwards.
pub(super) async fn purge(
    partition: &mut Partition<'_>,
    scope: v1::PurgeScope,
    Limits { before_version, until }: Limits,
) -> Result<Progress, Failure> {
    let (store, mut progress) = (partition.store, Progress::default());
    let restored = store.get(store.layout.key(Area::Paused, RESTORED_ITEM)).await?;
    if restored.is_some_and(|it| it.version >= before_version) {
        return Err(Failure::invalid(
            "cannot delete the jobs: the queue was restored after this call began; start again without a cursor",
        ));
    }
    let mut deduplication_ids = Cursor::new(store.layout.range(Area::Deduplication, ""), 1);
    let has_deduplication = deduplication_ids.peek(store).await?.is_some();
    let (mut has_kept, mut has_blocked, mut has_later_use, mut has_deleted) = (false, false, false, false);
    for area in areas_of(scope) {
        if has_kept && DEPENDENT_AREAS.contains(&area) {
            continue;
        }
        let has_jobs = area == Area::Dead || JOB_AREAS.contains(&area);
        // A value can cost a read. It is needed only if the job may have other keys to delete.
        let needs_values = matches!(area, Area::Ready | Area::Delayed | Area::Claimed)
            || partition.index != Index::Absent
            || (has_deduplication && area != Area::New);
        let mut cursor = Cursor::new(store.layout.range(area, ""), PAGE_ITEMS);
        while cursor.peek(store).await?.is_some() {
            let (mut plan, mut allowance) = (partition.plan()?, Allowance::new(PAGE_ITEMS));
            let mut jobs = 0;
            while allowance.is_left()
                && let Some(item) = cursor.take(store).await?
            {
                if area == Area::Sent {
                    let is_deleted = delete_plain(partition, &mut plan, &item, before_version);
                    has_kept |= !is_deleted;
                    has_deleted |= is_deleted;
                    jobs += u64::from(is_deleted);
                    allowance.jobs -= usize::from(is_deleted);
                    continue;
                }
                let is_read = has_jobs && (needs_values || item.version >= before_version);
                let job = if is_read { store.job(&item).await? } else { None };
                let is_later = |job: &v1::StoredJob| version_of(job, area, scope, &item) >= before_version;
                // A job is never newer than its key.
                if item.version >= before_version && job.as_ref().is_some_and(is_later) {
                    (has_kept, has_blocked) = (true, has_blocked || area == Area::Blocked);
                    continue;
                }
                // These belong to the next queue with this name, if the request is a late attempt.
                if OTHER_AREAS.contains(&area) && item.version >= before_version {
                    has_later_use |= area == Area::Settings;
                    continue;
                }
                has_deleted = true;
                allowance.spend(None);
                jobs += u64::from(has_jobs);
                // A stale front would distort the counts once blocked jobs are released. A current one costs a scan.
                if has_blocked {
                    partition.forget(&item.key);
                }
                delete(&mut plan, store, area, &item);
                let Some(job) = job else { continue };
                delete_ids(partition, &mut plan, area, &item, &job).await?;
                match is_first_of_group(area, &job) {
                    true if has_blocked => plan.continue_group(&job.group, &mut allowance).await?,
                    true => {
                        plan.write(store.layout.key(Area::Group, &label(&job.group)), Action::Delete, None)
                    }
                    false => {}
                }
            }
            match partition.commit(plan).await {
                Ok(_) => progress.jobs += jobs,
                // A concurrent ack must not discard the count. The next request reports a failure that lasts.
                Err(_) if progress.jobs > 0 => return Ok(Progress { has_more: true, ..progress }),
                Err(failure) => return Err(failure),
            }
            // The next request passes the kept jobs again, so this one stops only after it has deleted a key.
            if allowance.jobs < PAGE_ITEMS && store.runtime().now() >= until {
                return Ok(Progress { has_more: true, ..progress });
            }
        }
    }
    if scope == v1::PurgeScope::Queue && !has_kept {
        // A partition registers itself in the background, so even the deleted queue may have done so after the bound.
        let registration = store.get(store.layout.registration()).await?;
        has_later_use |= !has_deleted && registration.is_some_and(|it| it.version >= before_version);
        let mut plan = partition.plan()?;
        plan.counts = v1::QueueCounts::default();
        if !has_later_use {
            plan.write(store.layout.registration(), Action::Delete, None);
        }
        partition.commit(plan).await?;
    }
    Ok(progress)
}

/// The version of the commit that has brought a job into the scope of a purge.
fn version_of(job: &v1::StoredJob, area: Area, scope: v1::PurgeScope, item: &Item) -> u64 {
    match scope {
        _ if area == Area::New => item.version,
        v1::PurgeScope::Unspecified | v1::PurgeScope::DeadLetters => item.version,
        v1::PurgeScope::Jobs => job.arrival_version,
        v1::PurgeScope::Queue => job.sent_version(),
    }
}

/// The areas that a purge empties, in order.
fn areas_of(scope: v1::PurgeScope) -> Vec<Area> {
    match scope {
        v1::PurgeScope::Unspecified => Vec::new(),
        v1::PurgeScope::Jobs => [&JOB_AREAS[..], &[Area::Group]].concat(),
        v1::PurgeScope::DeadLetters => vec![Area::Dead],
        v1::PurgeScope::Queue => [&JOB_AREAS[..], &[Area::Dead], &DEPENDENT_AREAS, &OTHER_AREAS].concat(),
    }
}

/// Removes a purged job from the index, and frees its deduplication id unless the job was completed. It must follow
/// [`delete`], to whose operations it adds conditions.
async fn delete_ids(
    partition: &Partition<'_>,
    plan: &mut Plan<'_>,
    area: Area,
    item: &Item,
    job: &v1::StoredJob,
) -> Result<(), Failure> {
    let store = partition.store;
    // A dead letter that is being rescheduled must survive. Edits wait on a full disk, unlike a purge.
    if area == Area::Dead && partition.index != Index::Absent && partition.obstacle().is_none() {
        plan.write(store.layout.key(Area::Edit, &job.id), Action::Check, Some(0));
    }
    plan.unindex(area, &job.id);
    // A new job does not hold its id yet.
    if area == Area::New || job.deduplication_id.is_empty() {
        return Ok(());
    }
    if let (Area::Claimed, Some(claim)) = (area, store.layout.item(&item.key)) {
        let result_key = store.layout.key(Area::Result, claim);
        let result = store.get(result_key.clone()).await?.and_then(|result| result.value);
        match result.map(v1::QueueResult::decode) {
            Some(Ok(v1::QueueResult { nack: None })) => return Ok(()),
            Some(_) => {}
            // An ack deletes the job or leaves a result. Either fails the step if it commits first.
            None => {
                plan.write(item.key.clone(), Action::Delete, Some(item.version));
                plan.write(result_key, Action::Delete, Some(0));
            }
        }
    }
    partition.free_deduplication_id(plan, job).await
}

/// Deletes a plain job and the other keys of its claim, unless it was committed later.
fn delete_plain(
    partition: &mut Partition<'_>,
    plan: &mut Plan<'_>,
    item: &Item,
    before_version: u64,
) -> bool {
    let layout = &partition.store.layout;
    let Some(name) = layout.item(&item.key).and_then(parse_name) else { return false };
    if partition.leases.sent_version(name, item) >= before_version {
        return false;
    }
    match partition.leases.get(name) {
        Some((claim, ..)) => {
            for area in [Area::Timer, Area::Result] {
                plan.write(layout.key(area, &claim.to_string()), Action::Delete, None);
            }
        }
        None => partition.line.uncount(name),
    }
    plan.write(item.key.clone(), Action::Delete, None);
    true
}

/// Deletes a key, and the other keys of its claim.
fn delete(plan: &mut Plan<'_>, store: &Store, area: Area, item: &Item) {
    if let (Area::Claimed, Some(claim)) = (area, store.layout.item(&item.key)) {
        plan.write(store.layout.key(Area::Timer, claim), Action::Delete, None);
        plan.write(store.layout.key(Area::Result, claim), Action::Delete, None);
    }
    plan.write(item.key.clone(), Action::Delete, None);
    plan.uncount(area);
}

/// Releases the next job of each group that has no first job.
pub(super) async fn repair_groups(partition: &mut Partition<'_>) -> Result<(), Failure> {
    let store = partition.store;
    let all_groups = || Cursor::new(store.layout.range(Area::Group, ""), PAGE_ITEMS);
    let (mut groups, mut missing) = (all_groups(), 0_usize);
    while groups.take(store).await?.is_some() {
        missing += 1;
    }
    if missing > 0 {
        visit_first_jobs(store, |_| missing = missing.saturating_sub(1)).await?;
    }
    groups = all_groups();
    while missing > 0 && groups.peek(store).await?.is_some() {
        let mut stuck: BTreeSet<String> = BTreeSet::new();
        while stuck.len() < REPAIR_GROUPS_MAX
            && let Some(item) = groups.take(store).await?
        {
            stuck.extend(store.layout.item(&item.key).map(str::to_owned));
        }
        visit_first_jobs(store, |group| {
            stuck.remove(&label(group));
        })
        .await?;
        missing = missing.saturating_sub(stuck.len());
        while !stuck.is_empty() {
            let (mut plan, mut allowance) = (partition.plan()?, Allowance::new(MOVES_MAX));
            while allowance.is_left()
                && let Some(name) = stuck.pop_first()
            {
                let next = plan.advance(name).await?;
                allowance.spend(next.as_ref());
                if let Some(next) = next {
                    plan.schedule(next);
                }
            }
            partition.commit(plan).await?;
        }
    }
    Ok(())
}

/// Calls `visit` with the group of each job that is the first of one.
async fn visit_first_jobs(store: &Store, mut visit: impl FnMut(&str)) -> Result<(), Failure> {
    for area in [Area::Ready, Area::Delayed, Area::Claimed] {
        let mut cursor = Cursor::new(store.layout.range(area, ""), PAGE_ITEMS);
        while let Some(item) = cursor.take(store).await? {
            if let Some(job) = store.job(&item).await?.filter(|job| is_first_of_group(area, job)) {
                visit(&job.group);
            }
        }
    }
    Ok(())
}
