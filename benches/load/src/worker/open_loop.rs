//! The open loop of every workload: starts each operation at its scheduled time, however slow the responses are.
//!
//! Latency counts from the scheduled time, which avoids coordinated omission. If all workers are busy, an operation
//! without a deadline waits for one. An operation with a deadline is not sent: a backlog in this program would make
//! every later operation late, whatever the database does.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use tokio::sync::Notify;

use super::Thread;
use crate::pace::{Schedule, Step};
use crate::target::{Caller, Fate, Limits, Target};
use crate::timeline::Timeline;
use crate::values::Random;

/// The shortest sleep between operations with deadlines. Those of one tick share their system calls.
const TICK: Duration = Duration::from_millis(1);

/// An operation is not sent if this thread is behind its schedule by more than the deadline divided by this.
const LAG_DIVISOR: u32 = 10;

/// The errors of operations that are not sent.
const BEHIND: &str = "NOT_SENT (behind schedule)";
const FULL: &str = "NOT_SENT (too many in flight)";

/// One thread's open loop.
pub(super) struct OpenLoop<T> {
    thread: Rc<Thread<T>>,
    /// When the warm-up began.
    start: Instant,
    workers: RefCell<IdleWorkers>,
    running: Cell<u32>,
    operation_ended: Notify,
    /// `None` without a deadline.
    timeline: RefCell<Option<Timeline>>,
}

impl<T: Target> OpenLoop<T> {
    /// Runs the warm-up and the steps, and waits for the last operation.
    pub(super) async fn run(thread: Rc<Thread<T>>) -> Option<Timeline> {
        let plan = &thread.plan;
        let deadline = plan.arguments.open_loop.deadline();
        let warm_up = Step { seconds: plan.arguments.warm_up, ..plan.steps[0] };
        let random = Random::new(thread.random.borrow_mut().draw());
        let schedule = Schedule::new([&[warm_up], &plan.steps[..]].concat(), plan.arguments.arrivals, random);
        let workers = IdleWorkers::new(plan.workers, deadline.map_or(plan.workers, |_| plan.in_flight_max));
        let open_loop = Rc::new(Self {
            thread: thread.clone(),
            workers: RefCell::new(workers),
            running: Cell::new(0),
            operation_ended: Notify::new(),
            timeline: RefCell::new(deadline.map(|deadline| Timeline::new(&plan.steps, deadline))),
            start: Instant::now(),
        });
        match deadline {
            Some(deadline) => open_loop.start_or_skip(schedule, deadline).await,
            None => open_loop.start_or_wait(schedule).await,
        }
        while open_loop.running.get() > 0 {
            open_loop.operation_ended.notified().await;
        }
        open_loop.timeline.take()
    }

    async fn start_or_skip(self: &Rc<Self>, schedule: Schedule, deadline: Duration) {
        let options = &self.thread.plan.arguments.open_loop;
        let timeout = options.timeout_ms.map_or(deadline, Duration::from_millis);
        // This advances only after a sleep, so that the loop yields even if it cannot keep up.
        let mut now = Duration::ZERO;
        for due in schedule {
            while now < due {
                self.thread.target.sleep(due.saturating_sub(self.start.elapsed()).max(TICK)).await;
                now = self.start.elapsed();
            }
            let is_stale = self.is_stale(due);
            let idle = if is_stale { None } else { self.workers.borrow_mut().take() };
            let Some(worker) = idle else {
                self.skip(due, if is_stale { BEHIND } else { FULL });
                continue;
            };
            let limits = Limits {
                timeout_at: self.start + due + timeout,
                cancel_at: options.cancel.then(|| self.start + due + deadline),
                may_retry: options.retry,
            };
            self.spawn(due, Caller { worker, limits: Some(limits) });
        }
    }

    async fn start_or_wait(self: &Rc<Self>, mut schedule: Schedule) {
        let control = &self.thread.plan.control;
        while !control.stop.load(Ordering::Acquire) {
            let idle = self.workers.borrow_mut().take();
            let Some(worker) = idle else {
                self.operation_ended.notified().await;
                continue;
            };
            let Some(due) = schedule.next() else { break };
            if let Some(early) = due.checked_sub(self.start.elapsed()) {
                self.thread.target.sleep(early).await;
            }
            self.spawn(due, Caller::patient(worker));
        }
        control.backlog.fetch_add(schedule.backlog(self.start.elapsed()), Ordering::Relaxed);
    }

    fn spawn(self: &Rc<Self>, due: Duration, caller: Caller) {
        self.running.update(|running| running + 1);
        let this = self.clone();
        self.thread.target.spawn(async move {
            // The executor's queue can be a backlog too.
            match this.is_stale(due) {
                true => this.skip(due, BEHIND),
                false => this.record(due, this.thread.operate(caller, this.start + due).await),
            }
            this.workers.borrow_mut().put_back(caller.worker);
            this.running.update(|running| running - 1);
            this.operation_ended.notify_one();
        });
    }

    fn is_stale(&self, due: Duration) -> bool {
        let deadline = self.thread.plan.arguments.open_loop.deadline();
        deadline.is_some_and(|deadline| self.start.elapsed() > due + deadline / LAG_DIVISOR + TICK)
    }

    fn skip(&self, due: Duration, error: &str) {
        self.thread.plan.tally.lock().error(error);
        self.record(due, Err(Fate::NotSent));
    }

    fn record(&self, due: Duration, result: Result<(), Fate>) {
        let warm_up = Duration::from_secs(self.thread.plan.arguments.warm_up.into());
        if let Some(timeline) = &mut *self.timeline.borrow_mut()
            && let Some(measured) = due.checked_sub(warm_up)
        {
            timeline.record(measured, self.start.elapsed().saturating_sub(due), result);
        }
    }
}

/// The numbers of the workers that have no operation in flight.
struct IdleWorkers {
    regular_count: u32,
    /// The clients' own workers. They take turns, which spreads the load over the connections.
    regular: VecDeque<u32>,
    /// As few of these are used as possible, because each can cost a session or a connection.
    spare: Vec<u32>,
}

impl IdleWorkers {
    fn new(regular_count: u32, total: u32) -> Self {
        let regular = (0..regular_count.min(total)).collect();
        Self { regular_count, regular, spare: (regular_count..total).rev().collect() }
    }

    fn take(&mut self) -> Option<u32> {
        self.regular.pop_front().or_else(|| self.spare.pop())
    }

    fn put_back(&mut self, worker: u32) {
        match worker < self.regular_count {
            true => self.regular.push_back(worker),
            false => self.spare.push(worker),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spare_workers_are_bounded_and_used_last() {
        let mut idle = IdleWorkers::new(2, 4);
        assert!(std::iter::from_fn(|| idle.take()).eq([0, 1, 2, 3]));
        [2, 1, 3, 0].into_iter().for_each(|worker| idle.put_back(worker));
        assert!(std::iter::from_fn(|| idle.take()).eq([1, 0, 3, 2]));
    }
}
