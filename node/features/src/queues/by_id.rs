//! Finds, cancels and reschedules the jobs of one partition by their ids.
//!
//! The first lookup builds an index of the jobs that are not in flight, and every later step maintains it. So the jobs
//! of earlier releases need no migration, and a queue without lookups has no index unless `alias_sweep` needs one.
//! Plain jobs are not indexed where they were sent, so a lookup that finds nothing first moves those that are waiting.
//!
//! A client changes a job by storing an *edit*, on condition that the job's key in the index is unchanged. A claim
//! deletes that key, on condition that the job has no edit. So exactly one of the two succeeds.

use std::collections::BTreeSet;

use bytes::Bytes;
use krita_node_failure::Failure;
use krita_node_machine::command::step::KeyRange;
use krita_node_machine::versions::VERSIONS_PER_MS;
use krita_node_request::queue::layout::{Area, parse};
use krita_node_request::validated::Action;
use krita_proto::keys::successor;
use krita_proto::queue::JobHandle;
use krita_proto::routing::KEY_BYTES_MAX;
use krita_proto::v1;
use prost::Message as _;

use crate::queues::deduplication::job_id;
use crate::queues::mailbox::Mailbox;
use crate::queues::partition::{MOVES_MAX, PAGE_ITEMS, Partition, StoredCounts, due_ms};
use crate::queues::plan::{Allowance, Plan, is_first_of_group};
use crate::queues::store::{Cursor, Item, Store};

/// The areas that the index covers, in the order of their keys.
const INDEXED: [(Area, v1::QueueJobState); 4] = [
    (Area::Blocked, v1::QueueJobState::Blocked),
    (Area::Dead, v1::QueueJobState::Dead),
    (Area::Delayed, v1::QueueJobState::Delayed),
    (Area::Ready, v1::QueueJobState::Ready),
];

/// The state of a partition's index of ids.
#[derive(PartialEq, Eq)]
pub(super) enum Index {
    Absent,
    /// The jobs from this key on may be missing.
    Building(Bytes),
    Complete,
}

impl Index {
    pub(super) async fn load(
        store: &Store,
        mailbox: &Mailbox,
        stored: StoredCounts,
    ) -> Result<Self, Failure> {
        let marker = store.get(store.layout.key(Area::Index, "")).await?;
        let Some(next) = marker.and_then(|marker| marker.value) else { return Ok(Self::Absent) };
        mailbox.has_unlisted_edits.set(true);
        Ok(match stored {
            StoredCounts::Suspect => Self::Building(Bytes::new()),
            StoredCounts::Trusted if next.is_empty() => Self::Complete,
            StoredCounts::Trusted => Self::Building(next),
        })
    }
}

/// The result of a lookup.
pub(super) enum Lookup {
    Found(Box<v1::GetJobReply>),
    Missing,
    /// The answer depends on work that is due.
    Pending,
}

/// A job that the index refers to.
struct Located {
    area: Area,
    state: v1::QueueJobState,
    item: Item,
    job: v1::StoredJob,
    /// The version of its key in the index.
    index_version: u64,
}

impl Partition<'_> {
    /// Looks up a job by its id or an alias, for a request that arrived at `version`.
    pub(super) async fn find(&mut self, id: &str, version: u64) -> Result<Lookup, Failure> {
        // A client can choose its ids, and send one again that a stale alias still has. So a job's own id comes first.
        let lookup = self.find_by_own_id(id, version).await?;
        if matches!(lookup, Lookup::Missing)
            && let Some(kept) = self.resolve_alias(id).await?
        {
            return self.find_by_own_id(&kept, version).await;
        }
        Ok(lookup)
    }

    async fn find_by_own_id(&mut self, id: &str, version: u64) -> Result<Lookup, Failure> {
        let store = self.store;
        let get = async |area, item: &str| store.get(store.layout.key(area, item)).await;
        let found = |job: v1::StoredJob, state: v1::QueueJobState, handle| {
            Ok(Lookup::Found(Box::new(v1::GetJobReply {
                job: Some(job.into()),
                state: state as i32,
                handle,
            })))
        };
        if self.mailbox.has_unlisted_edits.get() || self.mailbox.edits.borrow().contains(id) {
            return Ok(Lookup::Pending);
        }
        if let Some(Located { state, job, index_version, .. }) = self.locate(id).await? {
            // A cancellation must sort the earlier sends first, and would serve no claims meanwhile.
            let first_new = self.mailbox.new_jobs.borrow().first_version();
            if !job.deduplication_id.is_empty() && first_new.is_some_and(|first| first <= version) {
                return Ok(Lookup::Pending);
            }
            let handle =
                JobHandle { partition: store.layout.partition(), id: id.to_owned(), version: index_version };
            return found(job, state, handle.to_string());
        }
        if let Some(item) = get(Area::New, id).await?.filter(|item| item.version <= version)
            && store.job(&item).await?.is_some()
        {
            return Ok(Lookup::Pending);
        }
        for claim in self.claims.select(store, |ids| ids.job == id).await? {
            if get(Area::Timer, &claim).await?.is_none() && get(Area::Result, &claim).await?.is_some() {
                return Ok(Lookup::Pending);
            }
            if let Some((_, Some(job), _)) = self.claimed_job(&claim).await? {
                return found(job, v1::QueueJobState::InFlight, String::new());
            }
        }
        // A job's name is below the version of its commit.
        let may_be_plain = self.line.first_name().is_some_and(|name| name <= version);
        if may_be_plain {
            self.index_through = self.index_through.max(version);
        } else if self.are_all_jobs_indexed() {
            return Ok(Lookup::Missing);
        }
        self.begin_index().await?;
        Ok(Lookup::Pending)
    }

    /// Whether a job that is neither new, in flight nor in the index is known to be gone.
    pub(super) fn are_all_jobs_indexed(&self) -> bool {
        self.index == Index::Complete || self.counts == v1::QueueCounts::default()
    }

    /// Begins to build the index, unless the partition has one.
    pub(super) async fn begin_index(&mut self) -> Result<(), Failure> {
        if self.index == Index::Absent {
            self.extend_index(Bytes::new()).await?;
        }
        Ok(())
    }

    /// Whether [`Self::do_index_work`] has anything to do.
    pub(super) fn has_index_work(&self) -> bool {
        self.mailbox.has_edits() || matches!(self.index, Index::Building(_))
    }

    /// Continues to build the index, and applies the edits that are stored.
    pub(super) async fn do_index_work(&mut self) -> Result<(), Failure> {
        if let Index::Building(next) = &self.index {
            self.extend_index(next.clone()).await?;
        }
        // Later edits wait for the next round, so that they cannot starve the claims. After a failure, the next load
        // finds the rest.
        let (store, mut ids) = (self.store, self.mailbox.edits.take());
        if self.mailbox.has_unlisted_edits.take() {
            let mut edits = Cursor::new(store.layout.range(Area::Edit, ""), PAGE_ITEMS);
            while let Some(item) = edits.take(store).await? {
                ids.extend(store.layout.item(&item.key).map(str::to_owned));
                if ids.len() >= MOVES_MAX {
                    self.apply_edits(&mut ids).await?;
                }
            }
        }
        while !ids.is_empty() {
            self.apply_edits(&mut ids).await?;
        }
        Ok(())
    }

    /// Whether a job has a cancellation that is not applied yet, and has committed by `version`.
    pub(super) async fn is_being_canceled(
        &self,
        plan: &mut Plan<'_>,
        id: &[u8],
        version: u64,
    ) -> Result<bool, Failure> {
        let id = job_id(id).filter(|_| self.index != Index::Absent);
        let Some(key) = id.map(|id| self.store.layout.key(Area::Edit, &id)) else { return Ok(false) };
        let Some(edit) = self.store.get(key.clone()).await? else {
            // This fails the step if a transaction has committed the edit, and this shard has not learned that yet.
            plan.write(key, Action::Check, Some(0));
            return Ok(false);
        };
        Ok(edit
            .value
            .filter(|_| edit.version <= version)
            .and_then(|value| v1::QueueResult::decode(value).ok())
            .is_some_and(|it| it.nack.is_none()))
    }

    /// Indexes one page of jobs, from the key `from` on.
    async fn extend_index(&mut self, from: Bytes) -> Result<(), Failure> {
        let store = self.store;
        let (mut plan, mut allowance, mut next) = (self.plan()?, Allowance::new(2 * PAGE_ITEMS), None);
        for range in INDEXED.map(|(area, _)| store.layout.range(area, "")) {
            if range.end <= from {
                continue;
            }
            let mut jobs =
                Cursor::new(KeyRange { start: range.start.max(from.clone()), end: range.end }, PAGE_ITEMS);
            while next.is_none()
                && let Some(item) = jobs.take(store).await?
            {
                let job = store.job(&item).await?;
                allowance.spend(job.as_ref());
                if let Some(job) = job {
                    plan.index(&job.id, &item.key);
                }
                next = (!allowance.is_left()).then(|| successor(&item.key));
            }
        }
        plan.write(store.layout.key(Area::Index, ""), Action::Put(next.clone().unwrap_or_default()), None);
        self.commit(plan).await?;
        self.index = next.map_or(Index::Complete, Index::Building);
        Ok(())
    }

    /// Applies the first edits of `ids` in one step, and removes them from it.
    async fn apply_edits(&mut self, ids: &mut BTreeSet<String>) -> Result<(), Failure> {
        let (store, mut groups) = (self.store, BTreeSet::new());
        let (mut plan, mut allowance) = (self.plan()?, Allowance::new(MOVES_MAX));
        while allowance.is_left()
            && let Some(id) = ids.pop_first()
        {
            let Some(edit) = store.get(store.layout.key(Area::Edit, &id)).await? else { continue };
            let located = self.locate(&id).await?;
            let job = located.as_ref().map(|located| &located.job);
            // The duplicates that were sent earlier must be dropped before a cancellation frees the id.
            if job.is_some_and(|job| !job.deduplication_id.is_empty())
                && self.mailbox.new_jobs.borrow().first_version().is_some_and(|first| first < edit.version)
            {
                ids.insert(id);
                self.commit(plan).await?;
                self.refresh().await?;
                return self.step(&[], edit.version).await.map(drop);
            }
            // A plan does not read its own writes, so it changes a group only once.
            if job.is_some_and(|job| !job.group.is_empty() && !groups.insert(job.group.clone())) {
                ids.insert(id);
                break;
            }
            allowance.spend(job);
            plan.write(edit.key, Action::Delete, None);
            let result = edit.value.and_then(|value| v1::QueueResult::decode(value).ok());
            let (Some(Located { area, item, mut job, .. }), Some(result)) = (located, result) else {
                continue;
            };
            plan.delete(area, &item, &job);
            self.forget(&item.key);
            if is_first_of_group(area, &job) {
                plan.continue_group(&job.group, &mut allowance).await?;
            }
            let Some(nack) = result.nack else {
                self.free_deduplication_id(&mut plan, &job).await?;
                continue;
            };
            if area == Area::Dead {
                job.revive(edit.version);
            }
            let ready_at_ms = due_ms((edit.version / VERSIONS_PER_MS).min(plan.now_ms), nack.delay_ms());
            plan.delay(&v1::StoredJob { ready_at_ms, scheduled: true, ..job });
        }
        self.commit(plan).await.map(drop)
    }

    /// Reads a job through the index. Any client with write permission can store anything there.
    async fn locate(&self, id: &str) -> Result<Option<Located>, Failure> {
        let (store, layout) = (self.store, &self.store.layout);
        let entry = store.get(layout.key(Area::Id, id)).await?.filter(|_| self.index != Index::Absent);
        let Some(Item { version: index_version, value: Some(tail), .. }) = entry else { return Ok(None) };
        let key = Bytes::from([&layout.prefix()[..], &tail[..]].concat());
        let parsed =
            parse(&key).filter(|parsed| layout.prefix() == parsed.prefix && key.len() <= KEY_BYTES_MAX);
        let Some((area, state)) =
            INDEXED.into_iter().find(|(area, _)| parsed.is_some_and(|it| it.area == *area))
        else {
            return Ok(None);
        };
        let Some(item) = store.get(key).await? else { return Ok(None) };
        let job = store.job(&item).await?.filter(|job| job.id == id);
        Ok(job.map(|job| Located { area, state, item, job, index_version }))
    }
}
