//! Admission control. Each core has one [`Governor`], which decides when a client's request may start.
//!
//! Work waits once, before it starts, and then runs to completion. A request starts when it fits two windows:
//!
//! - The **core's window** follows the queueing delay of the core's tasks. Only CPU work raises that delay, so distance
//!   and waits for locks cannot shrink the window. A token below its equal share always fits.
//! - Its **lane's window** is what the lane completes in a fixed time. A lane is one kind of work on one shard, so a
//!   slow disk, slow followers or a busy node elsewhere delay only the requests that depend on them. A full lane
//!   has a reserve for tokens with little work in progress.
//!
//! Any other request waits in the queue, which serves the token with the least work in progress first. The queue
//! absorbs a burst, but keeps its waits short once it has not emptied for a second, as in CoDel (Nichols and Jacobson,
//! "Controlling queue delay", 2012). A request that has waited too long is rejected, and has had no effect.
//!
//! A rejection costs up to a third of a success, so the governor alone cannot survive a flood: the excess must wait
//! in the clients. Krita's clients lower their requests in flight on each rejection, and the HTTP front end pushes
//! back on other clients while the core [is overloaded by](Governor::is_overloaded_by) their token.
//!
//! | Time | Meaning | Reason |
//! |---|---|---|
//! | 10 ms | The target for the delay of tasks | One round of tasks. Shorter rounds halve the throughput of writes. |
//! | 100 ms | The wait from which a front end pushes back | It must act before the queue rejects. |
//! | 150 ms | What a lane holds, beyond its lowest latency | Several group commits, also on a slow disk |
//! | 200 ms | The longest wait under standing overload | It outlasts one lane's worth of work, so no lane runs dry. |
//! | 250 ms | The interval of a full lane's probes | The probes of all lanes together must not fill a slow disk. |
//! | 1 s | The longest wait in a burst | With a lane's time, it fits into a client's attempt of 2 s. |
//!
//! The other constants bound special cases, and give their reasons where they are defined.

mod accounts;
mod queue;
#[cfg(test)]
mod tests;
mod windows;
mod work;

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use krita_proto::sharding::ShardNumber;
use krita_runtime::{Notify, Runtime, TaskClass, timeout};

use self::accounts::{Account, Accounts};
pub use self::accounts::{Pressure, Statistics};
use self::queue::{Queue, Waiter};
use self::windows::{ADAPT_INTERVAL, CoreWindow, LaneWindow, Lanes, Place};
pub use self::work::{Kind, Lane, Resource, Work};
use crate::tenant::Tenant;
use krita_node_failure::Failure;

/// How often the queue is searched for requests that have waited too long.
const SHED_INTERVAL: Duration = Duration::from_millis(20);

/// How many requests are rejected before the task yields.
const REJECTIONS_PER_TURN: usize = 128;

/// What the governor needs to know about the core's logs. It asks only from its own tasks.
pub trait Storage {
    /// How long a large write of `bytes` must still wait. `None`: it may start, and will.
    fn hold(&self, shard: ShardNumber, bytes: usize) -> Option<Duration>;

    /// Why the writes of a shard complete more slowly than they arrive.
    fn bottleneck(&self, shard: ShardNumber) -> Resource;
}

/// Admits the work of one core.
pub struct Governor {
    runtime: Runtime,
    window: CoreWindow,
    lanes: Lanes,
    accounts: Accounts,
    queue: RefCell<Queue>,
    /// Wakes the task that admits queued requests.
    changed: Notify,
    /// Wakes the task that rejects them.
    queued: Notify,
}

/// A request's place in the windows. Dropping it frees the place.
pub struct Permit {
    governor: Rc<Governor>,
    account: Rc<Account>,
    lane: Rc<LaneWindow>,
    place: Place,
}

/// How a request has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Ending {
    /// It has passed through its whole lane.
    Served,
    /// It may have failed at any point.
    Failed,
}

impl Governor {
    /// Creates a governor whose queue holds about `waiting_max` requests. Call [`Self::start`] before it admits any.
    pub fn new(runtime: Runtime, waiting_max: usize) -> Rc<Self> {
        Rc::new(Self {
            runtime,
            window: CoreWindow::default(),
            lanes: Lanes::default(),
            accounts: Accounts::default(),
            queue: RefCell::new(Queue::new(waiting_max)),
            changed: Notify::new(),
            queued: Notify::new(),
        })
    }

    /// Starts the governor's tasks. They set no timer while the core keeps up.
    pub fn start(self: &Rc<Self>, storage: Rc<dyn Storage>) {
        self.runtime.spawn(TaskClass::Foreground, "admit", self.clone().admit_queued(storage.clone()));
        self.runtime.spawn(TaskClass::Excess, "shed", self.clone().shed(storage));
    }

    /// Admits work that need not wait. After `None`, the caller should [`enqueue`](Self::enqueue) it.
    #[inline]
    pub fn try_admit(self: &Rc<Self>, work: &Work) -> Option<Permit> {
        if work.lane.kind == Kind::LargeWrite || self.queue.borrow().has_flow_of(work) {
            return None;
        }
        let account = self.accounts.of(work.tenant);
        let lane = self.lanes.of(work.lane);
        self.fits(work, &account, &lane).then(|| self.issue(work, account, lane))
    }

    /// Queues work for at most half of its `timeout`. `resume` is called once, with a permit or with the rejection. It
    /// gets a permit only from the governor's own task, so it may then borrow the core's state.
    pub fn enqueue(
        &self,
        work: Work,
        timeout: Duration,
        resume: impl FnOnce(Result<Permit, &Failure>) + 'static,
    ) {
        if self.queue.borrow().is_full_for(&work) {
            let resource = if self.is_lane_full(work.lane) { Resource::Replication } else { Resource::Cpu };
            return resume(Err(&self.rejection(resource, work.tenant)));
        }
        let arrived = self.runtime.now();
        let waiter = Waiter { work, arrived, expires: arrived + timeout / 2, resume: Box::new(resume) };
        if self.queue.borrow_mut().push(waiter) {
            self.changed.notify();
            self.queued.notify();
        }
    }

    /// Whether this token's requests queue up on a busy core, so that a front end should slow its clients instead of
    /// letting them be rejected. That also delays the token's other lanes, so an idle core prefers rejections.
    #[inline]
    pub fn is_overloaded_by(&self, tenant: Tenant) -> bool {
        let queue = self.queue.borrow();
        !queue.is_empty() && self.accounts.is_core_busy() && queue.is_backlogged(tenant, self.runtime.now())
    }

    /// Rejects all queued requests, so that their clients learn before a shutdown that they were not applied.
    pub fn reject_all(&self, failure: &Failure) {
        let waiters = self.queue.borrow_mut().take_overdue(self.runtime.now() + Duration::MAX);
        waiters.into_iter().for_each(|waiter| (waiter.resume)(Err(failure)));
    }

    /// Records that a request was rejected for lack of a resource, for the node's status and metrics.
    pub fn record_rejection(&self, resource: Resource, tenant: Tenant) {
        self.accounts.record_rejection(resource, tenant, self.runtime.now());
    }

    /// Records that a front end has slowed a token's clients, for the node's status. A rejection names the cause
    /// better, and takes precedence.
    pub fn record_pushback(&self, resource: Resource, tenant: Tenant) {
        self.accounts.record_pressure(resource, tenant, 0, self.runtime.now());
    }

    /// The governor's counters and gauges.
    pub fn statistics(&self) -> Statistics {
        Statistics {
            waiting: self.queue.borrow().len(),
            window: self.window.limit(),
            in_flight: self.window.load.open(),
            ..self.accounts.statistics(self.runtime.now())
        }
    }

    #[inline]
    fn fits(&self, work: &Work, account: &Account, lane: &LaneWindow) -> bool {
        let fits_core = self.window.has_space()
            || work.lane.kind.is_urgent()
            || account.load.get() * self.accounts.len() < self.window.limit();
        if work.lane.kind == Kind::Report {
            // A report can take long, so an idle token does not wait for those of others.
            return fits_core && (account.load.open() == 0 || lane.has_space_for_report());
        }
        fits_core && (lane.has_space(|| self.runtime.now()) || lane.has_reserve_for(&account.load))
    }

    fn is_lane_full(&self, lane: Lane) -> bool {
        self.lanes.of(lane).was_full(self.runtime.now())
    }

    #[inline]
    fn issue(self: &Rc<Self>, work: &Work, account: Rc<Account>, lane: Rc<LaneWindow>) -> Permit {
        let cost = work.cost();
        account.begin(cost);
        self.window.load.begin(cost);
        if self.window.is_turn_over() {
            self.changed.notify();
        }
        let place = lane.begin(cost as u32, || self.runtime.now());
        Permit { governor: self.clone(), account, lane, place }
    }

    async fn admit_queued(self: Rc<Self>, storage: Rc<dyn Storage>) {
        loop {
            let wait = self.admit_what_fits(&*storage);
            let is_turn_over = self.window.is_turn_over();
            if is_turn_over {
                self.runtime.pause().await;
            } else if self.queue.borrow().is_empty() {
                self.changed.notified().await;
            } else {
                let _elapsed = timeout(&self.runtime, wait, self.changed.notified()).await;
            }
            let now = self.runtime.now();
            self.window.adapt(now, || self.runtime.take_queueing_delay());
            self.accounts.review(now, || self.runtime.core_statistics().busy);
            if is_turn_over {
                self.window.load.begin_turn();
                self.accounts.begin_turn();
            }
        }
    }

    /// Starts queued requests until none fits. Returns how soon to try again if no request ends.
    fn admit_what_fits(self: &Rc<Self>, storage: &dyn Storage) -> Duration {
        let mut wait = ADAPT_INTERVAL;
        let now = self.runtime.now();
        let mut rotations: Vec<_> =
            self.queue.borrow().rotations().map(|it| (self.accounts.of(it.tenant()), it)).collect();
        while let Some(index) = (0..rotations.len()).min_by_key(|index| rotations[*index].0.rank()) {
            let (account, rotation) = &mut rotations[index];
            let next = self.queue.borrow_mut().pop(rotation, now, |work| {
                if !self.fits(work, account, &self.lanes.of(work.lane)) {
                    return false;
                }
                let is_large = work.lane.kind == Kind::LargeWrite;
                let hold = is_large.then(|| storage.hold(work.lane.shard, work.bytes)).flatten();
                hold.inspect(|hold| wait = wait.min(*hold)).is_none()
            });
            // The queue is no longer borrowed, because a request may end, and another arrive, within `resume`.
            match next {
                None => drop(rotations.remove(index)),
                Some(waiter) if now > waiter.expires => self.reject(waiter, storage),
                Some(Waiter { work, arrived, resume, .. }) => {
                    self.accounts.record_wait(now.since(arrived));
                    resume(Ok(self.issue(&work, account.clone(), self.lanes.of(work.lane))));
                }
            }
        }
        wait
    }

    async fn shed(self: Rc<Self>, storage: Rc<dyn Storage>) {
        loop {
            if self.queue.borrow().is_empty() {
                self.queued.notified().await;
            }
            self.runtime.sleep(SHED_INTERVAL).await;
            let overdue = self.queue.borrow_mut().take_overdue(self.runtime.now());
            for (count, waiter) in (1usize..).zip(overdue) {
                self.reject(waiter, &*storage);
                if count.is_multiple_of(REJECTIONS_PER_TURN) {
                    self.runtime.pause().await;
                }
            }
        }
    }

    fn reject(&self, waiter: Waiter, storage: &dyn Storage) {
        let work = waiter.work;
        let resource = match work.lane.kind {
            Kind::LargeWrite | Kind::Retry => storage.bottleneck(work.lane.shard),
            Kind::Query | Kind::Report => Resource::Cpu,
            _ if !self.is_lane_full(work.lane) => Resource::Cpu,
            Kind::Read | Kind::StaleRead => Resource::Disk,
            Kind::Lock => Resource::Locks,
            Kind::Receive => Resource::Replication,
            Kind::Essential | Kind::Commit | Kind::Write | Kind::Transaction | Kind::Wide => {
                storage.bottleneck(work.lane.shard)
            }
        };
        (waiter.resume)(Err(&self.rejection(resource, work.tenant)));
    }

    fn rejection(&self, resource: Resource, tenant: Tenant) -> Failure {
        self.record_rejection(resource, tenant);
        Failure::shed(
            ["the node is overloaded (", resource.name(), "); this attempt was not applied"].concat(),
        )
    }
}

impl Permit {
    /// Ends the request, and adapts its lane's window.
    #[inline]
    pub fn finish(self, ending: Ending) {
        self.lane.complete(self.place, ending, || self.governor.runtime.now());
    }
}

impl Drop for Permit {
    #[inline]
    fn drop(&mut self) {
        let cost = u64::from(self.place.cost);
        self.lane.end(cost);
        self.account.load.end(cost);
        self.governor.window.load.end(cost);
        if !self.governor.queue.borrow().is_empty() {
            self.governor.changed.notify();
        }
    }
}
