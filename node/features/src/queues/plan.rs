//! One step of a partition while it is being planned: the operations of one log entry, and the rules by which jobs
//! move between states.
//!
//! A job moves by a delete, on condition of the version that was read, and a put in the same entry. It is therefore in
//! exactly one state, whatever the leader believes.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use krita_node_failure::Failure;
use krita_node_machine::command::Expiry;
use krita_node_machine::command::step::KeyRange;
use krita_node_machine::versions::{VERSION_MAX, version_at};
use krita_node_request::queue::layout::{Area, PLACE_DIGITS, TIME_DIGITS, label};
use krita_node_request::validated::{Action, Condition, KeyOperation};
use krita_proto::queue::is_hex;
use krita_proto::v1;
use prost::Message as _;

use crate::queues::by_id::Index;
use crate::queues::store::{CACHED_BYTES_MAX, Cursor, Item, Store};

/// The latest time that fits in a key.
const TIME_MS_MAX: u64 = (1 << (4 * TIME_DIGITS)) - 1;

/// Limits one kind of work in a step, so that no kind can starve the others and the entry stays small.
pub(super) struct Allowance {
    pub(super) jobs: usize,
    bytes: usize,
}

impl Allowance {
    pub(super) fn new(jobs: usize) -> Self {
        Self { jobs, bytes: 1 << 20 }
    }

    pub(super) fn is_left(&self) -> bool {
        self.jobs > 0 && self.bytes > 0
    }

    /// Accounts for one key, which may have turned out not to be a job.
    pub(super) fn spend(&mut self, job: Option<&v1::StoredJob>) {
        self.jobs = self.jobs.saturating_sub(1);
        self.bytes = self.bytes.saturating_sub(job.map_or(0, v1::StoredJob::encoded_len));
    }
}

/// The state of a group, as this step leaves it.
struct Group {
    /// `Some` while a job of the group is ready, delayed or claimed: a place below which no job is blocked.
    cursor: Option<String>,
    is_changed: bool,
}

pub(super) struct Plan<'a> {
    store: &'a Store,
    pub(super) now_ms: u64,
    /// The first part of this step's places. It is above those of earlier steps, and at most the version of this one.
    pub(super) stamp: u64,
    /// Whether the partition keeps an index of ids.
    is_indexed: bool,
    places: u16,
    operations: BTreeMap<Bytes, KeyOperation>,
    groups: BTreeMap<String, Group>,
    /// The numbers of jobs after this step, except for those in flight.
    pub(super) counts: v1::QueueCounts,
    /// The jobs that have become ready in this step. Those that are not claimed in it are stored at its end.
    pub(super) arrivals: VecDeque<v1::StoredJob>,
    /// The keys that this step adds to [`Area::Ready`] and [`Area::Delayed`].
    inserted: Vec<(Area, Item)>,
}

/// What a committed step has done.
pub(super) struct Committed {
    pub(super) version: u64,
    pub(super) counts: v1::QueueCounts,
    pub(super) inserted: Vec<(Area, Item)>,
}

impl<'a> Plan<'a> {
    pub(super) fn new(store: &'a Store, counts: v1::QueueCounts, index: &Index) -> Result<Self, Failure> {
        let (now_ms, version) = store.clocks()?;
        Ok(Self {
            store,
            now_ms,
            stamp: version_at(now_ms).max(version + 1),
            places: 0,
            is_indexed: *index != Index::Absent,
            operations: BTreeMap::new(),
            groups: BTreeMap::new(),
            counts,
            arrivals: VecDeque::new(),
            inserted: Vec::new(),
        })
    }

    /// Adds an operation. It replaces any earlier one on the same key.
    pub(super) fn write(&mut self, key: Bytes, action: Action, if_version: Option<u64>) {
        let condition = if_version.map(Condition::Version);
        self.operations.insert(key.clone(), KeyOperation { key, action, condition });
    }

    /// Stores the only record of an area. An empty record is deleted.
    pub(super) fn write_record(&mut self, area: Area, value: Vec<u8>) {
        let action = if value.is_empty() { Action::Delete } else { Action::Put(value.into()) };
        self.write(self.store.layout.key(area, ""), action, None);
    }

    /// Like [`Self::write`] without a version, but also removes the key's earlier deadline, which a blind put would
    /// leave to the sweeper.
    pub(super) fn replace(&mut self, key: Bytes, action: Action) {
        let always = Some(Condition::NotVersion(VERSION_MAX));
        self.operations.insert(key.clone(), KeyOperation { key, action, condition: always });
    }

    /// The value that this step stores under a key.
    pub(super) fn value_of(&self, key: &Bytes) -> Option<&Bytes> {
        self.operations.get(key)?.action.value()
    }

    /// Deletes an item of an area and returns its job. An item that is not a job is left alone.
    pub(super) async fn remove(&mut self, area: Area, item: &Item) -> Result<Option<v1::StoredJob>, Failure> {
        let job = self.store.job(item).await?;
        if let Some(job) = &job {
            self.delete(area, item, job);
        }
        Ok(job)
    }

    /// Like [`Self::remove`], for a job that has been read.
    pub(super) fn delete(&mut self, area: Area, item: &Item, job: &v1::StoredJob) {
        self.write(item.key.clone(), Action::Delete, Some(item.version));
        self.uncount(area);
        self.unindex(area, &job.id);
    }

    /// Records in the index of ids that a job is stored under `key`.
    pub(super) fn index(&mut self, id: &str, key: &Bytes) {
        let layout = &self.store.layout;
        self.write(layout.key(Area::Id, id), Action::Put(key.slice(layout.prefix().len()..)), None);
    }

    /// Removes a job that leaves an area from the index of ids.
    pub(super) fn unindex(&mut self, area: Area, id: &str) {
        if self.is_indexed && COUNTED.contains(&area) {
            self.write(self.store.layout.key(Area::Id, id), Action::Delete, None);
        }
    }

    /// Records that a key of the area is deleted.
    pub(super) fn uncount(&mut self, area: Area) {
        if let Some(count) = count_of(&mut self.counts, area) {
            *count = count.saturating_sub(1);
        }
    }

    /// Adds a job to the partition. A job of a group goes to the end of that group.
    pub(super) async fn admit(&mut self, job: v1::StoredJob) -> Result<(), Failure> {
        if job.group.is_empty() {
            self.schedule(job);
            return Ok(());
        }
        let (name, place) = (label(&job.group), self.next_place());
        let group = self.group(&name).await?;
        if group.cursor.is_some() {
            self.store_job(Area::Blocked, &format!("{name}-{place}"), &job);
        } else {
            *group = Group { cursor: Some(place), is_changed: true };
            self.schedule(job);
        }
        Ok(())
    }

    /// Makes a job ready, now or at its `ready_at_ms`. It must be the first of its group, if it has one.
    pub(super) fn schedule(&mut self, job: v1::StoredJob) {
        if job.ready_at_ms <= self.now_ms {
            return self.arrivals.push_back(job);
        }
        self.delay(&job);
    }

    /// Stores a plain job among the ready ones, at the place that its name has in their order. No step uses the
    /// counter 0.
    pub(super) fn keep_ready(&mut self, name: u64, job: &v1::StoredJob) {
        self.store_job(Area::Ready, &format!("{name:014x}0000"), job);
    }

    /// Stores a job until its `ready_at_ms`.
    pub(super) fn delay(&mut self, job: &v1::StoredJob) {
        let item = format!("{:012x}{}", job.ready_at_ms.min(TIME_MS_MAX), self.next_place());
        self.store_job(Area::Delayed, &item, job);
    }

    /// Claims a job for one more attempt. Returns the name of the claim.
    pub(super) fn claim(&mut self, job: &mut v1::StoredJob, visibility_ms: u32) -> String {
        job.attempts = job.attempts.saturating_add(1);
        let claim = self.next_place() + if job.group.is_empty() { "" } else { "g" };
        self.store_job(Area::Claimed, &claim, job);
        let timer = Action::PutExpiring(Bytes::new(), Expiry::After { ttl_ms: visibility_ms.into() });
        self.write(self.store.layout.key(Area::Timer, &claim), timer, None);
        if self.is_indexed {
            // This fails the step if a client cancels or reschedules the job first.
            self.write(self.store.layout.key(Area::Edit, &job.id), Action::Check, Some(0));
        }
        claim
    }

    /// Stores a job as a dead letter. The caller must then [`Self::advance`] its group.
    pub(super) fn bury(&mut self, job: v1::StoredJob) {
        let item = format!("{}{}", self.next_place(), job.id);
        self.store_job(Area::Dead, &item, &v1::StoredJob { ready_at_ms: self.now_ms, ..job });
    }

    /// Releases the next job of a group whose first job has left. It must precede every [`Self::admit`] of the step,
    /// because it finds only the blocked jobs that are already stored. `name` is the group's [`label`].
    pub(super) async fn advance(&mut self, name: String) -> Result<Option<v1::StoredJob>, Failure> {
        let store = self.store;
        let after = self.group(&name).await?.cursor.clone().unwrap_or_default();
        let range = KeyRange {
            start: store.layout.range(Area::Blocked, &format!("{name}-{after}")).start,
            end: store.layout.range(Area::Blocked, &format!("{name}-")).end,
        };
        // Ask for two keys, so that a short page shows that the group ends.
        let (mut blocked, mut next) = (Cursor::new(range, 2), None);
        while next.is_none()
            && let Some(item) = blocked.take(store).await?
        {
            let place =
                store.layout.item(&item.key).and_then(|item| item.split_once('-')).unwrap_or_default().1;
            next = self.remove(Area::Blocked, &item).await?.map(|job| (place.to_owned(), job));
        }
        let (cursor, job) = next.unzip();
        self.groups.insert(name, Group { cursor, is_changed: true });
        Ok(job)
    }

    /// Releases and schedules the next job of a group, as in [`Self::advance`].
    pub(super) async fn continue_group(
        &mut self,
        group: &str,
        allowance: &mut Allowance,
    ) -> Result<(), Failure> {
        if let Some(next) = self.advance(label(group)).await? {
            allowance.spend(Some(&next));
            self.schedule(next);
        }
        Ok(())
    }

    /// Commits the step. `stored_counts` is the current value of [`Area::Counts`]. Returns `None`, and writes no entry,
    /// if the step changes nothing.
    pub(super) async fn commit(
        mut self,
        stored_counts: v1::QueueCounts,
    ) -> Result<Option<Committed>, Failure> {
        let layout = &self.store.layout;
        while let Some(job) = self.arrivals.pop_front() {
            let place = self.next_place();
            self.store_job(Area::Ready, &place, &job);
        }
        for (name, group) in
            std::mem::take(&mut self.groups).into_iter().filter(|(_, group)| group.is_changed)
        {
            let action = group.cursor.map_or(Action::Delete, |cursor| Action::Put(cursor.into()));
            self.write(layout.key(Area::Group, &name), action, None);
        }
        if self.counts != stored_counts {
            self.write_record(Area::Counts, self.counts.encode_to_vec());
        }
        if self.operations.is_empty() {
            return Ok(None);
        }
        let version = self.store.commit(self.operations.into_values().collect()).await?;
        let inserted =
            self.inserted.into_iter().map(|(area, item)| (area, Item { version, ..item })).collect();
        Ok(Some(Committed { version, counts: self.counts, inserted }))
    }

    async fn group(&mut self, name: &str) -> Result<&mut Group, Failure> {
        if !self.groups.contains_key(name) {
            let stored = self.store.get(self.store.layout.key(Area::Group, name)).await?;
            let cursor = stored.and_then(|item| item.value).map(|place| match is_hex(&place, PLACE_DIGITS) {
                true => String::from_utf8_lossy(&place).into_owned(),
                false => String::new(),
            });
            self.groups.insert(name.to_owned(), Group { cursor, is_changed: false });
        }
        Ok(self.groups.get_mut(name).expect("the group has just been loaded"))
    }

    fn store_job(&mut self, area: Area, item: &str, job: &v1::StoredJob) {
        let (key, value) = (self.store.layout.key(area, item), Bytes::from(job.encode_to_vec()));
        if let Some(count) = count_of(&mut self.counts, area) {
            *count = count.saturating_add(1);
        }
        if self.is_indexed && COUNTED.contains(&area) {
            self.index(&job.id, &key);
        }
        if matches!(area, Area::Ready | Area::Delayed) {
            let value = (value.len() <= CACHED_BYTES_MAX).then(|| value.clone());
            self.inserted.push((area, Item { key: key.clone(), version: 0, deadline_ms: 0, value }));
        }
        self.write(key, Action::Put(value), None);
    }

    fn next_place(&mut self) -> String {
        self.places = self.places.checked_add(1).expect("the allowances of a step are far smaller");
        format!("{:014x}{:04x}", self.stamp, self.places)
    }
}

/// Whether a job in this area blocks the other jobs of its group.
pub(super) fn is_first_of_group(area: Area, job: &v1::StoredJob) -> bool {
    matches!(area, Area::Ready | Area::Delayed | Area::Claimed) && !job.group.is_empty() && !job.scheduled
}

/// The areas whose numbers of keys are stored in [`Area::Counts`].
pub(super) const COUNTED: [Area; 4] = [Area::Ready, Area::Delayed, Area::Blocked, Area::Dead];

/// The count of one of the [`COUNTED`] areas.
pub(super) fn count_of(counts: &mut v1::QueueCounts, area: Area) -> Option<&mut u64> {
    let v1::QueueCounts { ready, delayed, blocked, dead, .. } = counts;
    COUNTED
        .into_iter()
        .zip([ready, delayed, blocked, dead])
        .find(|(counted, _)| *counted == area)
        .map(|(_, count)| count)
}
