//! Keeps the partitions of one core within their share of the memory limit. It decides, and each worker obeys.
//!
//! | State of a worker | Its memory | When the share is full |
//! |---|---|---|
//! | *Loaded* | The `Partition`, with its first jobs and its claims | The one that has been idle longest is *evicted* |
//! | *Parked* | The mailbox: the last report, the watches, and when work is due | The least useful one is *dismissed* |
//! | Ended | None | |
//!
//! A parked worker loads its partition again for a change, a request or a due job, so an eviction delays nothing but
//! that load. A worker ends with due work only if no receiver watches it, or the watches fail and are repeated. Then
//! the next request starts a new worker, which does that work before it answers.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use krita_node_config::CoreCounts;
use krita_runtime::Instant;

use crate::queues::mailbox::Mailbox;

/// The memory of a loaded partition without jobs.
const LOADED_BYTES: usize = 12 << 10;

/// This many partitions stay loaded whatever their size, so that a busy queue is not loaded for each request.
const LOADED_MIN: usize = 16;

/// What a parked worker is good for, in the order of dismissal.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Use {
    Nothing,
    /// It reports its jobs to the metrics.
    Metrics,
    Watches,
}

pub(super) struct Cache(RefCell<State>);

struct State {
    counts: CoreCounts,
    workers: usize,
    /// The number of mailboxes with a charge, and the sum of those charges.
    loaded: usize,
    loaded_bytes: usize,
    /// The workers that wait to load their partitions, and since when.
    waiting: VecDeque<(Instant, Rc<Mailbox>)>,
    /// The loaded and the parked workers that sleep, by their tickets.
    idle: BTreeMap<u64, Rc<Mailbox>>,
    parked: BTreeMap<(Use, u64), Rc<Mailbox>>,
    last_ticket: u64,
}

impl Cache {
    pub(super) fn new(counts: CoreCounts) -> Self {
        Self(RefCell::new(State {
            counts,
            workers: 0,
            loaded: 0,
            loaded_bytes: 0,
            waiting: VecDeque::new(),
            idle: BTreeMap::new(),
            parked: BTreeMap::new(),
            last_ticket: 0,
        }))
    }

    pub(super) fn counts(&self) -> CoreCounts {
        self.0.borrow().counts
    }

    pub(super) fn set_counts(&self, counts: CoreCounts) {
        let mut state = self.0.borrow_mut();
        state.counts = counts;
        state.balance();
    }

    /// Dismisses the workers beyond the limit. It may have been lowered, or no other worker may have been parked.
    pub(super) fn trim(&self) {
        let mut state = self.0.borrow_mut();
        for _ in state.counts.partitions..state.workers {
            state.dismiss();
        }
    }

    /// Passes on the dismissal of a worker that has become needed since.
    pub(super) fn dismiss_another(&self) {
        self.0.borrow_mut().dismiss();
    }

    /// Whether a worker may start although no request waits for it. Half of all workers are left to requests.
    pub(super) fn has_capacity(&self) -> bool {
        let state = self.0.borrow();
        state.workers - state.idle.len() - state.parked.len() < state.counts.partitions / 2
    }

    /// Counts a new worker, in the place of a parked one if necessary. Returns false if there is no place.
    pub(super) fn add_worker(&self) -> bool {
        let mut state = self.0.borrow_mut();
        let fits = state.workers < state.counts.partitions || state.dismiss();
        state.workers += usize::from(fits);
        fits
    }

    pub(super) fn remove_worker(&self) {
        self.0.borrow_mut().workers -= 1;
    }

    /// Waits until the partition may be loaded, in the order of arrival. The caller must [`Self::unload`] it.
    pub(super) async fn load(&self, mailbox: &Rc<Mailbox>, now: Instant) {
        assert!(!mailbox.is_loaded(), "a partition is charged once");
        self.0.borrow_mut().waiting.push_back((now, mailbox.clone()));
        self.0.borrow_mut().balance();
        // The load takes in whatever else these notifications stand for.
        while !mailbox.is_loaded() {
            mailbox.wake.notified().await;
        }
    }

    /// Records how much memory the jobs of a loaded partition take.
    pub(super) fn resize(&self, mailbox: &Mailbox, job_bytes: usize) {
        let mut state = self.0.borrow_mut();
        state.charge(mailbox, LOADED_BYTES + job_bytes);
        state.balance();
    }

    /// Frees the charge of a partition, unless an eviction has.
    pub(super) fn unload(&self, mailbox: &Mailbox) {
        let mut state = self.0.borrow_mut();
        state.charge(mailbox, 0);
        state.balance();
    }

    /// Since when a worker has been waiting to load its partition.
    pub(super) fn waiting_since(&self) -> Option<Instant> {
        self.0.borrow().waiting.front().map(|(since, _)| *since)
    }

    /// Runs the sleep of a loaded worker. An eviction wakes it, and leaves its mailbox unloaded.
    pub(super) async fn idle<T>(&self, mailbox: &Rc<Mailbox>, sleep: impl Future<Output = T>) -> T {
        let ticket = self.0.borrow_mut().next_ticket();
        self.0.borrow_mut().idle.insert(ticket, mailbox.clone());
        self.0.borrow_mut().balance();
        let result = sleep.await;
        self.0.borrow_mut().idle.remove(&ticket);
        result
    }

    /// Runs the sleep of a parked worker. A dismissal wakes it, and marks its mailbox.
    pub(super) async fn park<T>(
        &self,
        mailbox: &Rc<Mailbox>,
        good_for: Use,
        sleep: impl Future<Output = T>,
    ) -> T {
        let key = (good_for, self.0.borrow_mut().next_ticket());
        self.0.borrow_mut().parked.insert(key, mailbox.clone());
        let result = sleep.await;
        self.0.borrow_mut().parked.remove(&key);
        result
    }

    /// The numbers of all workers and of the loaded ones, and the charges of those.
    #[cfg(test)]
    pub(super) fn usage(&self) -> [usize; 3] {
        let state = self.0.borrow();
        [state.workers, state.loaded, state.loaded_bytes]
    }
}

impl State {
    /// Lets waiting workers load, and evicts idle ones to make space.
    fn balance(&mut self) {
        loop {
            let wanted = usize::from(!self.waiting.is_empty());
            let (mailbox, bytes) = if self.fits(wanted) {
                (self.waiting.pop_front().map(|(_, mailbox)| mailbox), LOADED_BYTES)
            } else {
                (self.idle.pop_first().map(|(_, mailbox)| mailbox), 0)
            };
            let Some(mailbox) = mailbox else { return };
            self.charge(&mailbox, bytes);
            mailbox.wake.notify();
        }
    }

    /// Whether the loaded partitions fit, with this many more. They are at most half of the workers, so
    /// [`Cache::has_capacity`] implies a free place or a parked worker.
    fn fits(&self, more: usize) -> bool {
        let (loaded, bytes) = (self.loaded + more, self.loaded_bytes + more * LOADED_BYTES);
        loaded <= self.counts.partitions / 2
            && (loaded <= LOADED_MIN || bytes <= self.counts.loaded_partition_bytes)
    }

    fn charge(&mut self, mailbox: &Mailbox, bytes: usize) {
        let before = mailbox.charged_bytes.replace(bytes);
        self.loaded_bytes = self.loaded_bytes + bytes - before;
        self.loaded = self.loaded + usize::from(bytes > 0) - usize::from(before > 0);
    }

    /// Returns false if no worker is parked.
    fn dismiss(&mut self) -> bool {
        let Some((_, mailbox)) = self.parked.pop_first() else { return false };
        mailbox.is_dismissed.set(true);
        mailbox.wake.notify();
        true
    }

    fn next_ticket(&mut self) -> u64 {
        self.last_ticket += 1;
        self.last_ticket
    }
}
