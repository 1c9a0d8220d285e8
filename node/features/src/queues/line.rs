//! The plain jobs of one partition that wait in [`Area::Sent`], in the order of their names. `leases` has those that
//! are in flight there.
//!
//! A name is about the time at which the job's transaction began, so a job can arrive behind the front. The line then
//! reads the keys again from that name, and skips the leased ones.
//!
//! Sends update no counter, so a new leader counts the keys. For a backlog, it starts from a *tally* of the jobs that
//! are older than any transaction in progress.

use std::cell::Cell;
use std::collections::VecDeque;

use bytes::Bytes;
use krita_node_failure::Failure;
use krita_node_machine::command::step::KeyRange;
use krita_node_machine::transactions::ATTEMPT_TTL_MS;
use krita_node_machine::versions::{VERSION_MAX, VERSIONS_PER_MS, version_at};
use krita_node_request::queue::layout::{Area, NAME_DIGITS, parse_name};
use krita_proto::v1;
use prost::Message as _;

use crate::queues::leases::Leases;
use crate::queues::partition::{FRONT_ITEMS, PAGE_ITEMS, StoredCounts};
use crate::queues::plan::Plan;
use crate::queues::store::{Cursor, Item, Store};

/// The tally grows once it lacks this many jobs, at this interval, and by at most this many in one step.
const UNTALLIED_JOBS_MAX: u64 = if cfg!(test) { 200 } else { 4 * 1024 };
const TALLY_INTERVAL_MS: u64 = 2_000;
const TALLY_STEP_JOBS: u64 = 16 * 1024;

/// The part of a line that each send updates as it is applied.
#[derive(Default)]
pub(super) struct Arrivals {
    /// The number of waiting jobs.
    waiting: Cell<u64>,
    /// The lowest name that the line has not taken into account.
    lowest: Cell<Option<u64>>,
    /// The number of sends that the metrics lack.
    pub(super) uncounted: Cell<u64>,
}

impl Arrivals {
    pub(super) fn record(&self, name: u64) {
        self.waiting.update(|jobs| jobs + 1);
        self.uncounted.update(|jobs| jobs + 1);
        self.lowest.update(|lowest| Some(lowest.map_or(name, |lowest| lowest.min(name))));
    }
}

pub(super) struct Line<'a> {
    store: &'a Store,
    arrivals: &'a Arrivals,
    /// All waiting jobs below `unread`, in order. None was leased when it was read, and only the worker leases jobs.
    front: VecDeque<(u64, Item)>,
    unread: Option<u64>,
    tally: v1::QueueTally,
    stored_tally: v1::QueueTally,
    tally_at_ms: u64,
}

impl<'a> Line<'a> {
    pub(super) async fn load(
        store: &'a Store,
        arrivals: &'a Arrivals,
        leases: &Leases,
        stored: StoredCounts,
    ) -> Result<Self, Failure> {
        let stored_tally: v1::QueueTally =
            store.message(store.layout.key(Area::Tally, "")).await?.unwrap_or_default();
        let tally = if stored == StoredCounts::Trusted { stored_tally } else { v1::QueueTally::default() };
        // The scan counts the jobs up to this version, and the later ones count themselves.
        let (_, version) = store.clocks()?;
        arrivals.waiting.set(tally.jobs.min(u64::MAX / 2));
        arrivals.lowest.set(None);
        let (mut names, mut first) = (Names::new(store, tally.below, PAGE_ITEMS), None);
        while let Some((name, item)) = names.next().await? {
            if item.version <= version && !leases.contains(name) {
                arrivals.waiting.update(|jobs| jobs + 1);
                first = first.or(Some(name));
            }
        }
        let unread = if tally.below > 0 { Some(0) } else { first };
        Ok(Self { store, arrivals, front: VecDeque::new(), unread, tally, stored_tally, tally_at_ms: 0 })
    }

    pub(super) fn count(&self) -> u64 {
        self.arrivals.waiting.get()
    }

    /// The memory of the jobs that have been read ahead.
    pub(super) fn bytes(&self) -> usize {
        self.front.iter().map(|(_, item)| item.bytes()).sum()
    }

    /// A lower bound of the names of the waiting jobs; `None` if there are none.
    pub(super) fn first_name(&self) -> Option<u64> {
        let known = self.front.front().map(|(name, _)| *name).or(self.unread);
        known.into_iter().chain(self.arrivals.lowest.get()).min()
    }

    /// Takes the arrivals into account. A plan must not be in progress, because its jobs would be read again.
    pub(super) fn rewind(&mut self) {
        let Some(lowest) = self.arrivals.lowest.take() else { return };
        if self.unread.is_none_or(|unread| lowest < unread) {
            self.front.retain(|(name, _)| *name < lowest);
            self.unread = Some(lowest);
        }
        if lowest < self.tally.below {
            self.tally = v1::QueueTally::default();
        }
    }

    /// The first waiting job, with its name.
    pub(super) async fn peek(&mut self, leases: &Leases) -> Result<Option<&(u64, Item)>, Failure> {
        if let Some(from) = self.unread.filter(|_| self.front.is_empty()) {
            let mut names = Names::new(self.store, from, FRONT_ITEMS);
            self.unread = None;
            while let Some((name, item)) = names.next().await? {
                if leases.contains(name) {
                    continue;
                }
                self.front.push_back((name, item));
                if self.front.len() == FRONT_ITEMS {
                    self.unread = Some(name + 1);
                    break;
                }
            }
        }
        Ok(self.front.front())
    }

    /// Passes the job that [`Self::peek`] has returned.
    pub(super) fn pop(&mut self) {
        if let Some((name, _)) = self.front.pop_front() {
            self.uncount(name);
        }
    }

    /// Records that a job no longer waits.
    pub(super) fn uncount(&mut self, name: u64) {
        self.arrivals.waiting.update(|jobs| jobs.saturating_sub(1));
        self.tally.jobs = self.tally.jobs.saturating_sub(u64::from(name < self.tally.below));
        if self.tally.jobs == 0 {
            self.tally = v1::QueueTally::default();
        }
    }

    /// Finds the first job, and corrects a count that contradicts it. A plan must not be in progress.
    pub(super) async fn inspect(&mut self, leases: &Leases) -> Result<(), Failure> {
        self.rewind();
        if self.peek(leases).await?.is_some() {
            self.arrivals.waiting.update(|jobs| jobs.max(1));
        } else if self.arrivals.lowest.get().is_none() {
            self.arrivals.waiting.set(0);
            self.tally = v1::QueueTally::default();
        }
        Ok(())
    }

    /// The log time at which the tally needs a step.
    pub(super) fn due_ms(&self) -> Option<u64> {
        if self.tally != self.stored_tally {
            return Some(0);
        }
        (self.count().saturating_sub(self.tally.jobs) >= UNTALLIED_JOBS_MAX).then_some(self.tally_at_ms)
    }

    /// Adds the jobs to the tally that no later one can precede, if that is due. A plan must not be in progress.
    pub(super) async fn extend_tally(&mut self, leases: &Leases, now_ms: u64) -> Result<(), Failure> {
        if now_ms < self.tally_at_ms || self.due_ms().is_none() {
            return Ok(());
        }
        // An attempt cannot commit a name that is older than its own time to live.
        let below = version_at(now_ms.saturating_sub(ATTEMPT_TTL_MS + 1));
        let mut names =
            Names::new(self.store, self.tally.below.max(self.first_name().unwrap_or(below)), PAGE_ITEMS);
        let until = self.tally.jobs.saturating_add(TALLY_STEP_JOBS);
        while self.tally.jobs < until
            && let Some((name, _)) = names.next().await?.filter(|(name, _)| *name < below)
        {
            if !leases.contains(name) {
                self.tally = v1::QueueTally { below: name + 1, jobs: self.tally.jobs + 1 };
            }
        }
        self.tally_at_ms = if self.tally.jobs < until { now_ms + TALLY_INTERVAL_MS } else { now_ms };
        Ok(())
    }

    /// Stores the tally in the step that changes it.
    pub(super) fn write(&mut self, plan: &mut Plan<'_>) {
        if std::mem::replace(&mut self.stored_tally, self.tally) != self.tally {
            let value = if self.tally.jobs == 0 { Vec::new() } else { self.tally.encode_to_vec() };
            plan.write_record(Area::Tally, value);
        }
    }
}

/// Reads the keys of [`Area::Sent`] with their names.
pub(super) struct Names<'a>(&'a Store, Cursor);

impl<'a> Names<'a> {
    pub(super) fn new(store: &'a Store, from: u64, page_items: usize) -> Self {
        let end = store.layout.range(Area::Sent, "").end;
        let start: Bytes =
            if from >> (4 * NAME_DIGITS) == 0 { store.layout.sent_key(from) } else { end.clone() };
        Self(store, Cursor::new(KeyRange { start, end }, page_items))
    }

    pub(super) async fn next(&mut self) -> Result<Option<(u64, Item)>, Failure> {
        let item = self.1.take(self.0).await?;
        Ok(item.and_then(|item| Some((parse_name(self.0.layout.item(&item.key)?)?, item))))
    }
}

/// Reads a job in [`Area::Sent`] as if the leader had admitted it; `None` if the key does not hold one.
pub(super) async fn plain_job(
    store: &Store,
    leases: &Leases,
    name: u64,
    item: &Item,
) -> Result<Option<v1::StoredJob>, Failure> {
    // A name tells the time of its send, unless the version clock is ahead.
    let sent_at_ms = (name / VERSIONS_PER_MS).min(store.clocks()?.0);
    Ok(store.job(item).await?.filter(|_| (1..=VERSION_MAX).contains(&name)).map(
        |v1::StoredJob { id, body, .. }| v1::StoredJob {
            id,
            body,
            sent_at_ms,
            ready_at_ms: sent_at_ms,
            arrival_version: leases.sent_version(name, item),
            ..Default::default()
        },
    ))
}
