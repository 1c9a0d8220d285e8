//! The leases of one partition. A lease claims the plain jobs that one step delivers with one visibility timeout, and
//! leaves them under their keys. `krita_node_request::queue::leased` has the operations on such jobs.
//!
//! A lease has two keys. Its record counts the attempt, and so must outlast its timer. Neither changes afterwards: a
//! job is leased while a record names it and its key exists. A lease without such jobs is *spent*, and the next one
//! overwrites its slot. No receipt becomes valid again by that, because it also needs the key of its job.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use krita_node_failure::Failure;
use krita_node_machine::command::Expiry;
use krita_node_machine::versions::VERSION_MAX;
use krita_node_request::queue::layout::{Area, LeaseClaim, SLOTS};
use krita_node_request::validated::Action;
use krita_proto::v1;
use prost::Message as _;

use crate::queues::claims::Claims;
use crate::queues::partition::{CLAIMS_MAX, MOVES_MAX, PAGE_ITEMS};
use crate::queues::plan::Plan;
use crate::queues::store::{Cursor, Item, Store};

/// How long spent leases wait to be overwritten, before a step deletes them.
const SPENT_MS: u64 = 2_000;

#[derive(Default)]
pub(super) struct Leases {
    /// The leased jobs by name, each with its slot.
    jobs: BTreeMap<u64, (u16, v1::LeasedJob)>,
    /// The stored leases, including the spent ones.
    slots: BTreeMap<u16, Slot>,
    spent: BTreeSet<u16>,
    spent_since_ms: u64,
    /// The leases of the step in progress, by their visibility timeout.
    planned: BTreeMap<u32, (u16, v1::QueueLease)>,
}

#[derive(Default)]
struct Slot {
    /// The version of the step that has granted the lease.
    version: u64,
    jobs: usize,
}

impl Leases {
    /// Reads the leases, and adds their jobs to `claims`. Also returns the names of their jobs that are gone.
    pub(super) async fn load(store: &Store, claims: &mut Claims) -> Result<(Self, BTreeSet<u64>), Failure> {
        let layout = &store.layout;
        let (mut leases, mut gone) = (Self::default(), BTreeSet::new());
        let mut records = Cursor::new(layout.range(Area::Lease, ""), PAGE_ITEMS);
        while claims.count() < 2 * CLAIMS_MAX
            && let Some(record) = records.take(store).await?
        {
            let slot = layout.item(&record.key).and_then(|item| u16::from_str_radix(item, 16).ok());
            let Some(slot) = slot.filter(|slot| *slot < SLOTS) else { continue };
            let lease: v1::QueueLease = store.message(record.key).await?.unwrap_or_default();
            let deadline_ms = store.get(layout.lease_timer(slot)).await?.map_or(0, |timer| timer.deadline_ms);
            leases.slots.insert(slot, Slot { version: record.version, jobs: 0 });
            for job in
                lease.jobs.into_iter().take(CLAIMS_MAX).filter(|job| (1..=VERSION_MAX).contains(&job.name))
            {
                let found = store.find(layout.sent_key(job.name)).await?;
                let Some(item) = found.filter(|_| !leases.contains(job.name)) else {
                    gone.insert(job.name);
                    continue;
                };
                let claim = LeaseClaim { slot, name: job.name }.to_string();
                let mut due_ms = deadline_ms;
                // An extension or a nack changes the version, but so does a restore.
                if item.version != job.version {
                    if let Some(timer) = store.get(layout.key(Area::Timer, &claim)).await? {
                        due_ms = timer.deadline_ms;
                    } else if store.get(layout.key(Area::Result, &claim)).await?.is_some() {
                        due_ms = 0;
                    }
                }
                claims.insert(claim, due_ms, None);
                leases.insert(slot, job);
            }
            // A wait that began again with each load might never end.
            leases.check_spent(slot, 0);
        }
        Ok((leases, gone))
    }

    /// Whether the partition has no lease, not even a spent one.
    pub(super) fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    pub(super) fn contains(&self, name: u64) -> bool {
        self.jobs.contains_key(&name)
    }

    /// The leased jobs from this name on, each with its claim.
    pub(super) fn starting_at(&self, from: u64) -> impl Iterator<Item = (LeaseClaim, &v1::LeasedJob)> {
        self.jobs.range(from..).map(|(name, (slot, job))| (LeaseClaim { slot: *slot, name: *name }, job))
    }

    /// A leased job, with its claim and the version of its lease.
    pub(super) fn get(&self, name: u64) -> Option<(LeaseClaim, &v1::LeasedJob, u64)> {
        let (slot, job) = self.jobs.get(&name)?;
        Some((LeaseClaim { slot: *slot, name }, job, self.slots[slot].version))
    }

    /// The version at which a plain job was committed. An extension or a nack gives its key a later version, but only
    /// while a lease has the earlier one.
    pub(super) fn sent_version(&self, name: u64, item: &Item) -> u64 {
        self.jobs.get(&name).map_or(item.version, |(_, job)| job.version.min(item.version))
    }

    /// Adds a job to the step's lease with this timeout. The partition must have fewer than [`CLAIMS_MAX`] claims.
    pub(super) fn grant(&mut self, job: v1::LeasedJob, visibility_ms: u32) -> LeaseClaim {
        let (slot, lease) = self.planned.entry(visibility_ms).or_insert_with(|| {
            let after_last = self.slots.last_key_value().map_or(0, |(slot, _)| slot + 1);
            let unused =
                || (after_last..SLOTS).chain(0..after_last).find(|slot| !self.slots.contains_key(slot));
            let slot = self.spent.pop_first().or_else(unused).expect("there are more slots than claims");
            (slot, v1::QueueLease::default())
        });
        lease.jobs.push(job);
        let slot = *slot;
        self.insert(slot, job);
        LeaseClaim { slot, name: job.name }
    }

    /// Records that the key of a leased job is gone, or is deleted by the step in progress.
    pub(super) fn remove(&mut self, name: u64, now_ms: u64) -> Option<LeaseClaim> {
        let (slot, _) = self.jobs.remove(&name)?;
        self.slots.entry(slot).or_default().jobs -= 1;
        self.check_spent(slot, now_ms);
        Some(LeaseClaim { slot, name })
    }

    /// The log time at which the spent leases need a step.
    pub(super) fn due_ms(&self) -> Option<u64> {
        (!self.spent.is_empty()).then_some(self.spent_since_ms + SPENT_MS)
    }

    /// Stores the leases that were granted, and deletes the spent ones if that is due.
    pub(super) fn write(&mut self, store: &Store, plan: &mut Plan<'_>) {
        let record = |slot: u16| store.layout.key(Area::Lease, &format!("{slot:04x}"));
        for (visibility_ms, (slot, lease)) in &self.planned {
            plan.write(record(*slot), Action::Put(lease.encode_to_vec().into()), None);
            let expiry = Expiry::After { ttl_ms: (*visibility_ms).into() };
            plan.replace(store.layout.lease_timer(*slot), Action::PutExpiring(Bytes::new(), expiry));
        }
        if self.due_ms().is_some_and(|due_ms| due_ms <= plan.now_ms) {
            for slot in std::iter::from_fn(|| self.spent.pop_first()).take(MOVES_MAX) {
                self.slots.remove(&slot);
                plan.write(record(slot), Action::Delete, None);
                plan.write(store.layout.lease_timer(slot), Action::Delete, None);
            }
        }
    }

    /// Records the version of the step that has stored the granted leases.
    pub(super) fn committed(&mut self, version: u64) {
        for (slot, _) in std::mem::take(&mut self.planned).into_values() {
            self.slots.entry(slot).or_default().version = version;
        }
    }

    fn insert(&mut self, slot: u16, job: v1::LeasedJob) {
        let earlier = self.jobs.insert(job.name, (slot, job));
        assert!(earlier.is_none(), "a job has one lease at a time");
        self.slots.entry(slot).or_default().jobs += 1;
    }

    fn check_spent(&mut self, slot: u16, now_ms: u64) {
        if self.slots[&slot].jobs == 0 {
            self.spent_since_ms = if self.spent.is_empty() { now_ms } else { self.spent_since_ms };
            self.spent.insert(slot);
        }
    }
}
