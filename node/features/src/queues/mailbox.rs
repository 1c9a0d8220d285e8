//! Collects what arrives for one partition while its worker is busy: applied changes and requests. Adding to it never
//! waits, and never touches a replica.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use futures_channel::oneshot;
use krita_node_failure::Failure;
use krita_node_request::metrics::queues::Backlog;
use krita_node_request::queue::layout::{Area, ParsedKey, parse_name};
use krita_node_shard::replica::queues::KeyChange;
use krita_proto::queue_restore::commit_version;
use krita_proto::v1;
use krita_proto::v1::queue_partition::Action;
use krita_runtime::{Instant, Notify};

use crate::queues::alias_sweep::AliasSweep;
use crate::queues::gate::Demand;
use crate::queues::line::Arrivals;
use crate::queues::members;
use crate::queues::partition::MOVES_MAX;
use crate::queues::store::{CACHED_BYTES_MAX, Item, decode_job};

/// The most new jobs of one partition whose keys are in memory, and the most whose values are.
const NEW_KEYS_MAX: usize = if cfg!(test) { 300 } else { 16 * 1024 };
const NEW_VALUES_MAX: usize = 256;

/// The memory of a new job without its value.
const NEW_JOB_BYTES: usize = 256;

/// The most changes to claims that wait for the worker. Receivers cause far fewer, because the claims are limited.
const CLAIM_CHANGES_MAX: usize = 64 * 1024;

/// The most edits whose ids are in memory. A scan finds the others.
const EDITS_MAX: usize = if cfg!(test) { 8 } else { 16 * 1024 };

/// The most withdrawn receives that are remembered. A receive ends at its next claim, or when its client has gone.
const WITHDRAWN_MAX: usize = 256;

/// The most sends during a scan that are told apart from its results. Others may count twice until the next scan.
const SENDS_IN_SCAN_MAX: usize = 128 * 1024;

/// A request that waits for the partition's worker.
pub(super) struct Request {
    pub(super) action: Action,
    /// The shard's version when the request arrived.
    pub(super) version: u64,
    /// A redrive or a purge affects only the jobs that arrived before this version. A claim expires when the log
    /// time reaches it.
    pub(super) before_version: u64,
    pub(super) deadline: Instant,
    /// The active members that a watch knows.
    pub(super) members_digest: u64,
    /// When an exact report stops waiting for new jobs to be moved.
    pub(super) sort_until: Option<Instant>,
    /// Whether the edits from before the request are applied.
    pub(super) is_edited: bool,
    /// The log time at which the first step since then began.
    pub(super) stepped_ms: Option<u64>,
    pub(super) reply: oneshot::Sender<Result<v1::QueuePartitionReply, Failure>>,
}

impl Request {
    pub(super) fn respond(self, result: Result<v1::QueuePartitionReply, Failure>) {
        // The request may have timed out.
        drop(self.reply.send(result));
    }
}

#[derive(Default)]
pub(super) struct Mailbox {
    pub(super) wake: Notify,
    pub(super) requests: RefCell<Vec<Request>>,
    pub(super) new_jobs: RefCell<NewJobs>,
    /// Since when there have been new jobs. It outlasts a reload, so that evictions cannot postpone their move.
    pub(super) new_since_ms: Cell<Option<u64>>,
    pub(super) arrivals: Arrivals,
    /// Claims, each with the log time at which it now needs the leader; `None` if it is gone. For the deletion of a
    /// plain job, it has the job's name instead.
    pub(super) claim_changes: RefCell<Vec<(String, Option<u64>)>>,
    /// The claims whose ack waits for a step. An ack can earn credit under a quota, so it must hold even if a client
    /// deletes its result key.
    pub(super) acknowledged: RefCell<BTreeSet<String>>,
    /// The claims up to this version were in flight while a disk was full.
    pub(super) full_disk_version: Cell<u64>,
    /// The ids of the jobs that have an edit, and whether a scan may find more.
    pub(super) edits: RefCell<BTreeSet<String>>,
    pub(super) has_unlisted_edits: Cell<bool>,
    /// It outlasts a reload of the partition, so that a failed step does not restart a pass.
    pub(super) alias_sweep: RefCell<AliasSweep>,
    withdrawn: RefCell<VecDeque<u64>>,
    /// A client has changed the settings since the partition read them.
    pub(super) has_new_settings: Cell<bool>,
    /// A client has changed the key that marks the queue as full, or the key in the registry.
    pub(super) is_reconfigured: Cell<bool>,
    /// Whether the partition rejects sends, as far as is known. Coordinators then place no jobs in it.
    pub(super) is_full: Cell<bool>,
    pub(super) demand: Demand,
    /// A client, such as a restore, has changed a key that only the leader normally writes.
    pub(super) is_disturbed: Cell<bool>,
    /// The worker's last report, with the sends and acks since. It answers for a worker that is busy sorting a burst.
    /// `None` unless the partition is loaded, or its worker is parked.
    pub(super) running_report: RefCell<Option<Box<v1::QueuePartitionReply>>>,
    /// What the worker last reported, for the metrics.
    pub(super) backlog: Cell<Backlog>,
    /// Something has changed since the worker began its last round.
    pub(super) is_changed: Cell<bool>,
    /// What the `Cache` has charged for the partition; 0 = it is not loaded.
    pub(super) charged_bytes: Cell<usize>,
    /// The core has too many workers, so this parked one must end.
    pub(super) is_dismissed: Cell<bool>,
}

impl Mailbox {
    /// Records a client's change to one of the partition's keys.
    pub(super) fn record(&self, key: ParsedKey<'_>, change: &KeyChange<'_>) {
        if let Some(counts) =
            self.running_report.borrow_mut().as_mut().and_then(|report| report.counts.as_mut())
        {
            let is_send = matches!(key.area, Area::New | Area::Sent) && change.value.is_some();
            let is_ack = matches!(key.area, Area::Claimed | Area::Sent) && change.deadline_ms.is_none();
            counts.ready = counts.ready.saturating_add(u64::from(is_send));
            counts.in_flight = counts.in_flight.saturating_sub(u64::from(is_ack));
        }
        if let Some(value) = change.value {
            let mut acknowledged = self.acknowledged.borrow_mut();
            if key.area == Area::Paused {
                // A restore may bring these jobs back.
                acknowledged.clear();
            } else if key.area == Area::Result && value.is_empty() && acknowledged.len() < CLAIM_CHANGES_MAX {
                // Only a result without a nack is empty.
                acknowledged.insert(key.item.to_owned());
            }
        }
        match (key.area, change.deadline_ms) {
            // The next load reads these keys.
            (Area::New, Some(0)) | (Area::Edit, Some(_)) if !self.is_loaded() => {}
            (Area::New, Some(0)) => {
                self.new_jobs.borrow_mut().insert_sent(change.version, change.key, change.value)
            }
            (Area::Sent, Some(0)) => match parse_name(key.item).filter(|_| change.value.is_some()) {
                Some(name) => self.arrivals.record(name),
                // A nack or an extension has touched the job, and its other key tells the rest.
                None => return,
            },
            (Area::Sent, None) => self.record_claim(key.item, None),
            (Area::Edit, Some(_)) => self.record_edit(key.item),
            (Area::Alias, Some(_)) => self.alias_sweep.borrow_mut().record_alias(),
            // The ack of a job with a group leaves it to the leader to delete the job.
            (Area::Claimed, None) if !key.item.ends_with('g') => self.record_claim(key.item, None),
            (Area::Timer, Some(deadline_ms)) => self.record_claim(key.item, Some(deadline_ms)),
            (Area::Result, Some(_)) => self.record_claim(key.item, Some(0)),
            (Area::Settings, _) => self.has_new_settings.set(true),
            (Area::Full, deadline_ms) => {
                self.is_full.set(deadline_ms.is_some());
                self.is_reconfigured.set(true);
            }
            (Area::Timer | Area::Result | Area::Edit | Area::Alias, None)
            | (Area::Order | Area::Deduplication, _) => {
                return;
            }
            (
                Area::New
                | Area::Claimed
                | Area::Paused
                | Area::Index
                | Area::Id
                | Area::Members
                | Area::Gate,
                _,
            )
            | (Area::Sent | Area::Lease | Area::Tally, _)
            | (Area::Ready | Area::Delayed | Area::Blocked | Area::Dead | Area::Group | Area::Counts, _) => {
                self.demand.withhold();
                self.is_disturbed.set(true);
            }
        }
        self.notify_of_change();
    }

    /// Whether a change disturbs a partition that has no worker.
    pub(super) fn is_disturbed_by(key: ParsedKey<'_>, change: &KeyChange<'_>) -> bool {
        let mailbox = Self::default();
        mailbox.record(key, change);
        mailbox.is_disturbed.get()
    }

    /// Wakes the worker for a change. A parked one loads the partition.
    pub(super) fn notify_of_change(&self) {
        self.is_changed.set(true);
        self.wake.notify();
    }

    /// Passes a request to the worker.
    pub(super) fn push(&self, request: Request) {
        self.requests.borrow_mut().push(request);
        self.wake.notify();
    }

    pub(super) fn is_loaded(&self) -> bool {
        self.charged_bytes.get() > 0
    }

    /// Frees what the next load reads again.
    pub(super) fn unload(&self) {
        self.new_jobs.take();
        self.claim_changes.take();
    }

    /// Whether a parked worker must load the partition. It need not for the watches that its last report keeps waiting.
    pub(super) fn needs_load(&self) -> bool {
        let report = self.running_report.borrow();
        let quiet = report.as_ref().filter(|report| report.claimable == 0 && !report.paused);
        let digest = quiet.map(|report| members::digest(&report.active_members));
        let can_wait =
            |it: &Request| matches!(it.action, Action::WatchMs(_)) && Some(it.members_digest) == digest;
        let mut requests = self.requests.borrow_mut();
        requests.retain(|request| !request.reply.is_canceled());
        self.is_changed.get() || !requests.iter().all(can_wait)
    }

    /// Removes and returns the requests that `is_wanted` selects, in the order of their arrival.
    pub(super) fn take_requests(&self, mut is_wanted: impl FnMut(&Request) -> bool) -> Vec<Request> {
        let mut requests = self.requests.borrow_mut();
        requests.retain(|request| !request.reply.is_canceled());
        requests.extract_if(.., |request| is_wanted(request)).collect()
    }

    fn record_edit(&self, id: &str) {
        let mut edits = self.edits.borrow_mut();
        if edits.len() < EDITS_MAX {
            edits.insert(id.to_owned());
        } else {
            self.has_unlisted_edits.set(true);
        }
    }

    pub(super) fn has_edits(&self) -> bool {
        self.has_unlisted_edits.get() || !self.edits.borrow().is_empty()
    }

    /// Denies a receive all further claims.
    pub(super) fn withdraw(&self, receive_id: u64) {
        let mut withdrawn = self.withdrawn.borrow_mut();
        withdrawn.truncate(WITHDRAWN_MAX - 1);
        withdrawn.push_front(receive_id);
    }

    pub(super) fn is_withdrawn(&self, receive_id: u64) -> bool {
        receive_id != 0 && self.withdrawn.borrow().contains(&receive_id)
    }

    fn record_claim(&self, claim: &str, due_ms: Option<u64>) {
        if !self.is_loaded() {
            return;
        }
        let mut changes = self.claim_changes.borrow_mut();
        match changes.len() < CLAIM_CHANGES_MAX {
            true => changes.push((claim.to_owned(), due_ms)),
            false => self.is_disturbed.set(true),
        }
    }
}

/// The keys in [`Area::New`] in the order of their commits, which is by version and then by id.
#[derive(Default)]
pub(super) struct NewJobs {
    /// By the version of the send and the key. All are below `dropped_from`.
    first: BTreeMap<(u64, Bytes), NewJob>,
    /// The first job that did not fit. It and all later ones must be found by a scan, once `first` is empty.
    dropped_from: Option<(u64, Bytes)>,
    dropped: usize,
    /// The number of jobs with a delay or a time, including those that did not fit.
    delayed: usize,
    /// Whether a job has had a deduplication id since there were no jobs.
    has_deduplication: bool,
    /// During a scan, the keys that were sent since it began. It may find them too.
    sent_in_scan: Option<BTreeSet<Bytes>>,
}

struct NewJob {
    /// The version of the key. After a restore, it is above that of the send.
    version: u64,
    value: Option<Bytes>,
    is_delayed: bool,
}

impl NewJobs {
    /// The state at the start of a scan.
    pub(super) fn scanning() -> Self {
        Self { sent_in_scan: Some(BTreeSet::new()), ..Self::default() }
    }

    pub(super) fn insert_scanned(&mut self, item: &Item, job: &v1::StoredJob) {
        if !self.sent_in_scan.as_ref().is_some_and(|sent| sent.contains(&item.key)) {
            self.insert(item.key.clone(), item.version, item.value.as_ref(), job);
        }
    }

    pub(super) fn end_scan(&mut self) {
        self.sent_in_scan = None;
    }

    fn insert_sent(&mut self, version: u64, key: &[u8], value: Option<&Bytes>) {
        let key = Bytes::copy_from_slice(key);
        if let Some(sent) = self.sent_in_scan.as_mut().filter(|sent| sent.len() < SENDS_IN_SCAN_MAX) {
            sent.insert(key.clone());
        }
        self.insert(key, version, value, &value.cloned().and_then(decode_job).unwrap_or_default());
    }

    fn insert(&mut self, key: Bytes, version: u64, value: Option<&Bytes>, job: &v1::StoredJob) {
        let (order, is_delayed) = ((commit_version(job, version), key), job.ready_at_ms != 0);
        self.delayed += usize::from(is_delayed);
        self.has_deduplication =
            (self.has_deduplication && self.count() > 0) || !job.deduplication_id.is_empty();
        if self.dropped_from.as_ref().is_some_and(|dropped| order >= *dropped) {
            self.dropped += 1;
            return;
        }
        let value =
            value.filter(|value| value.len() <= CACHED_BYTES_MAX && self.first.len() < NEW_VALUES_MAX);
        let value = value.map(|value| Bytes::copy_from_slice(value));
        let replaced = self.first.insert(order, NewJob { version, value, is_delayed });
        self.delayed -= usize::from(replaced.is_some_and(|job| job.is_delayed));
        if self.first.len() > NEW_KEYS_MAX {
            self.dropped_from = self.first.pop_last().map(|(order, _)| order);
            self.dropped += 1;
        }
    }

    pub(super) fn pop(&mut self) -> Option<Item> {
        let ((_, key), NewJob { version, value, is_delayed }) = self.first.pop_first()?;
        self.delayed -= usize::from(is_delayed);
        Some(Item { key, version, deadline_ms: 0, value })
    }

    pub(super) fn count(&self) -> usize {
        self.first.len() + self.dropped
    }

    /// An upper estimate of the memory of the jobs.
    pub(super) fn bytes(&self) -> usize {
        self.first.len() * NEW_JOB_BYTES + self.first.len().min(NEW_VALUES_MAX) * CACHED_BYTES_MAX
    }

    /// At most [`Self::count`].
    pub(super) fn delayed_count(&self) -> usize {
        self.delayed
    }

    /// How long the jobs stay where they were sent, in milliseconds. One that is claimed in that time is moved once
    /// instead of twice, and the others share a log entry. But the window of a deduplication id starts with the move.
    pub(super) fn linger_ms(&self) -> u64 {
        match (self.count() >= MOVES_MAX / 2, self.has_deduplication) {
            (true, _) => 0,
            (false, true) => 20,
            (false, false) => 100,
        }
    }

    pub(super) fn first_version(&self) -> Option<u64> {
        self.first.keys().next().or(self.dropped_from.as_ref()).map(|(version, _)| *version)
    }

    /// Whether the next job can only be found by a scan.
    pub(super) fn needs_scan(&self) -> bool {
        self.first.is_empty() && self.dropped_from.is_some()
    }
}

#[cfg(test)]
mod tests {
    use krita_node_request::queue::layout::Layout;
    use prost::Message as _;

    use super::*;

    #[test]
    fn end_of_a_pause_disturbs_a_partition_without_a_worker_and_a_send_does_not() {
        let (layout, value) = (Layout::new("jobs", 0), Bytes::new());
        let disturbs = |area, value: Option<&Bytes>| {
            let key = ParsedKey { prefix: layout.prefix(), area, item: "" };
            let change = KeyChange { key: layout.prefix(), version: 1, value, deadline_ms: value.map(|_| 0) };
            Mailbox::is_disturbed_by(key, &change)
        };
        assert!(disturbs(Area::Paused, None));
        assert!(!disturbs(Area::New, Some(&value)));
    }

    #[test]
    fn deduplication_id_shortens_the_wait_until_all_jobs_have_moved() {
        let mut jobs = NewJobs::default();
        let send = |jobs: &mut NewJobs, version, id: &str| {
            let job = v1::StoredJob { deduplication_id: id.to_owned(), ..Default::default() };
            jobs.insert(Bytes::new(), version, None, &job);
            jobs.linger_ms()
        };
        assert_eq!([send(&mut jobs, 1, ""), send(&mut jobs, 2, "a"), send(&mut jobs, 3, "")], [100, 20, 20]);
        while jobs.pop().is_some() {}
        assert_eq!(send(&mut jobs, 4, ""), 100);
    }

    #[test]
    fn job_that_is_sent_during_a_scan_counts_once_even_if_it_does_not_fit() {
        let mut jobs = NewJobs::scanning();
        for version in 1..=1_000_u64 {
            let job = v1::StoredJob {
                id: format!("{version:032x}"),
                ready_at_ms: version % 2,
                ..Default::default()
            };
            let value = Some(job.encode_to_vec().into());
            let item = Item { key: job.id.clone().into(), version, deadline_ms: 0, value };
            if version > 200 {
                jobs.insert_sent(version, &item.key, item.value.as_ref());
            }
            jobs.insert_scanned(&item, &job);
        }
        jobs.pop();
        assert_eq!((jobs.count(), jobs.delayed_count()), (999, 499));
    }
}
