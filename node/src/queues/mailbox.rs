//! Collects what arrives for one partition while its worker is busy: applied changes and requests. Adding to it never
//! waits, and never touches a replica.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use bytes::Bytes;
use futures_channel::oneshot;
use krita_node_api::metrics::queues::Backlog;
use krita_node_api::queue::layout::{Area, Layout, ParsedKey};
use krita_node_base::failure::Failure;
use krita_node_replica::replica::queues::KeyChange;
use krita_proto::v1;
use krita_proto::v1::queue_partition::Action;
use krita_runtime::Notify;

use crate::queues::store::{CACHED_BYTES_MAX, Item};

/// The most new jobs of one partition whose keys are in memory, and the most whose values are.
const NEW_KEYS_MAX: usize = if cfg!(test) { 300 } else { 16 * 1024 };
const NEW_VALUES_MAX: usize = 256;

/// The most changes to claims that wait for the worker. Receivers cause far fewer, because the claims are limited.
const CLAIM_CHANGES_MAX: usize = 64 * 1024;

/// A request that waits for the partition's worker.
pub(super) struct Request {
    pub(super) action: Action,
    /// The shard's version when the request arrived.
    pub(super) version: u64,
    /// Whether a step has begun since the request arrived.
    pub(super) is_stepped: bool,
    pub(super) reply: oneshot::Sender<Result<v1::QueuePartitionReply, Failure>>,
}

impl Request {
    pub(super) fn respond(self, result: Result<v1::QueuePartitionReply, Failure>) {
        // The request may have timed out.
        drop(self.reply.send(result));
    }
}

pub(super) struct Mailbox {
    pub(super) layout: Layout,
    pub(super) wake: Notify,
    pub(super) requests: RefCell<Vec<Request>>,
    pub(super) new_jobs: RefCell<NewJobs>,
    /// Claims, each with the log time at which it now needs the leader; `None` if it is gone.
    pub(super) claim_changes: RefCell<Vec<(String, Option<u64>)>>,
    /// A client has changed the settings, the key that marks the queue as full, or the key in the registry.
    pub(super) is_reconfigured: Cell<bool>,
    /// A client, such as a restore, has changed a key that only the leader normally writes.
    pub(super) is_disturbed: Cell<bool>,
    /// What the worker last reported, for the metrics.
    pub(super) backlog: Cell<Backlog>,
    /// The number of the service's ticks since the last request or change.
    pub(super) idle_ticks: Cell<u32>,
    /// The core has too many workers, so this one must end.
    pub(super) is_evicted: Cell<bool>,
}

impl Mailbox {
    pub(super) fn new(layout: Layout) -> Self {
        Self {
            layout,
            wake: Notify::new(),
            requests: RefCell::default(),
            new_jobs: RefCell::default(),
            claim_changes: RefCell::default(),
            is_reconfigured: Cell::new(false),
            is_disturbed: Cell::new(false),
            backlog: Cell::default(),
            idle_ticks: Cell::new(0),
            is_evicted: Cell::new(false),
        }
    }

    /// Records a client's change to one of the partition's keys.
    pub(super) fn record(&self, key: ParsedKey<'_>, change: &KeyChange<'_>) {
        match (key.area, change.deadline_ms) {
            (Area::New, Some(0)) => {
                self.new_jobs.borrow_mut().insert(
                    change.version,
                    change.key,
                    change.value.map(|value| &value[..]),
                );
            }
            // The ack of a job with a group leaves it to the leader to delete the job.
            (Area::Claimed, None) if !key.item.ends_with('g') => self.record_claim(key.item, None),
            (Area::Timer, Some(deadline_ms)) => self.record_claim(key.item, Some(deadline_ms)),
            (Area::Result, Some(_)) => self.record_claim(key.item, Some(0)),
            (Area::Settings | Area::Full, _) => self.is_reconfigured.set(true),
            (Area::Timer | Area::Result, None) | (Area::Order | Area::Deduplication, _) => return,
            (Area::New | Area::Claimed | Area::Paused, _)
            | (Area::Ready | Area::Delayed | Area::Blocked | Area::Dead | Area::Group | Area::Counts, _) => {
                self.is_disturbed.set(true);
            }
        }
        self.notify_of_use();
    }

    /// Wakes the worker for a request or a change.
    pub(super) fn notify_of_use(&self) {
        self.idle_ticks.set(0);
        self.is_evicted.set(false);
        self.wake.notify();
    }

    /// Removes and returns the requests that `is_wanted` selects, in the order of their arrival.
    pub(super) fn take_requests(&self, mut is_wanted: impl FnMut(&Request) -> bool) -> Vec<Request> {
        let mut requests = self.requests.borrow_mut();
        requests.retain(|request| !request.reply.is_canceled());
        requests.extract_if(.., |request| is_wanted(request)).collect()
    }

    fn record_claim(&self, claim: &str, due_ms: Option<u64>) {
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
    /// Each key with its own version, and its value if that is cached. All are below `dropped_from`.
    first: BTreeMap<(u64, Bytes), (u64, Option<Bytes>)>,
    /// The first job that did not fit. It and all later ones must be found by a scan, once `first` is empty.
    dropped_from: Option<(u64, Bytes)>,
}

impl NewJobs {
    pub(super) fn insert(&mut self, version: u64, key: &[u8], value: Option<&[u8]>) {
        self.insert_at(version, version, key, value);
    }

    /// Inserts a job that was sent at `commit_version`. After a restore, that is below the `version` of its key.
    pub(super) fn insert_at(&mut self, commit_version: u64, version: u64, key: &[u8], value: Option<&[u8]>) {
        let order = (commit_version, Bytes::copy_from_slice(key));
        if self.dropped_from.as_ref().is_some_and(|dropped| order >= *dropped) {
            return;
        }
        let value =
            value.filter(|value| value.len() <= CACHED_BYTES_MAX && self.first.len() < NEW_VALUES_MAX);
        self.first.insert(order, (version, value.map(Bytes::copy_from_slice)));
        if self.first.len() > NEW_KEYS_MAX {
            self.dropped_from = self.first.pop_last().map(|(order, _)| order);
        }
    }

    pub(super) fn pop(&mut self) -> Option<Item> {
        let ((_, key), (version, value)) = self.first.pop_first()?;
        Some(Item { key, version, deadline_ms: 0, value })
    }

    /// The number of jobs, not counting all those that did not fit.
    pub(super) fn count(&self) -> usize {
        self.first.len() + usize::from(self.dropped_from.is_some())
    }

    pub(super) fn first_version(&self) -> Option<u64> {
        self.first.keys().next().or(self.dropped_from.as_ref()).map(|(version, _)| *version)
    }

    /// Whether the next job can only be found by a scan.
    pub(super) fn needs_scan(&self) -> bool {
        self.first.is_empty() && self.dropped_from.is_some()
    }
}
