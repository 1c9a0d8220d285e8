//! The request loop, which is the same for every database. Each worker has one operation in flight, and a thread has
//! one worker per client and pipeline slot. A `Thread` shares only its tally, the store and `Control` with other
//! threads.

mod limits;
mod open_loop;
mod payments;
mod store;

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;

use self::open_loop::OpenLoop;
use crate::arguments::Arguments;
use crate::audit::Bounds;
use crate::keys::Keys;
use crate::ledger::{Expectation, Ledger, PendingWrite, Verdict};
use crate::pace::Step;
use crate::store::Store;
use crate::tally::SharedTally;
use crate::target::{Caller, Change, Fate, Found, Problem, Reply, Request, Target};
use crate::timeline::Timeline;
use crate::values::{Random, Shape};
use crate::workload::Operation;

/// The maximum number of keys that one request loads.
const LOAD_BATCH: u64 = 50;

/// The number of workers per thread that load keys.
const LOADERS: u32 = 16;

/// The run fails if a request that loads keys fails this many times.
const LOAD_ATTEMPTS: u32 = 1_000;

/// The pause after a failed request.
const ERROR_PAUSE: Duration = Duration::from_millis(20);

/// How often a thread checks whether it should start or stop.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The flags with which the main thread controls the worker threads, and the counters that they share.
#[derive(Debug, Default)]
pub struct Control {
    /// Set when the workers may start.
    pub go: AtomicBool,
    /// Set when the workers must start no more operations.
    pub stop: AtomicBool,
    /// The number of keys loaded so far.
    pub loaded: AtomicU64,
    /// The number of operations that were due but had not started when an open loop ended.
    pub backlog: AtomicU64,
    /// The number of acknowledged payments, including those of the warm-up.
    pub payments_acknowledged: AtomicU64,
    /// The number of payments that ended with an unknown outcome.
    pub payments_unknown: AtomicU64,
    /// The change of each account's balance.
    pub balances: Vec<Bounds>,
    /// The number of threads whose last operation has ended.
    pub threads_ended: AtomicU64,
}

/// One thread's share of a run.
#[derive(Debug)]
pub struct Plan {
    /// The command line.
    pub arguments: Arguments,
    /// The sizes of keys and values.
    pub shape: Shape,
    /// The number of workers on this thread.
    pub workers: u32,
    /// This thread's share of the rates of an open loop. A closed loop has none.
    pub steps: Vec<Step>,
    /// This thread's share of `--in-flight`.
    pub in_flight_max: u32,
    /// The orders and jobs of all threads.
    pub store: Arc<Store>,
    /// The seed of all random choices.
    pub seed: u64,
    /// The tally in which the thread records its results.
    pub tally: Arc<SharedTally>,
    /// The flags and counters that are shared with the main thread.
    pub control: Arc<Control>,
}

/// One thread of the load generator.
pub struct Thread<T> {
    target: T,
    plan: Plan,
    keys: RefCell<Keys>,
    ledger: RefCell<Ledger>,
    random: RefCell<Random>,
    running: Cell<u32>,
}

/// A write in flight, and the size of its key and value.
struct Write {
    pending: PendingWrite,
    bytes: usize,
}

impl<T: Target> Thread<T> {
    /// Creates an idle thread on a connected `target`. `ledger` has the write histories of the thread's `keys`.
    pub fn new(target: T, plan: Plan, keys: Keys, ledger: Ledger) -> Rc<Self> {
        Rc::new(Self {
            target,
            keys: RefCell::new(keys),
            ledger: RefCell::new(ledger),
            random: RefCell::new(Random::new(plan.seed)),
            plan,
            running: Cell::new(0),
        })
    }

    /// Writes each of the thread's keys once, so that reads find values and writes overwrite them.
    ///
    /// # Errors
    /// A write failed in all of its attempts.
    pub async fn load(self: &Rc<Self>) -> Result<(), Problem> {
        let next = Rc::new(Cell::new(0));
        let failure = Rc::new(RefCell::new(None));
        self.running.set(LOADERS);
        for worker in 0..LOADERS {
            let (thread, next, failure) = (self.clone(), next.clone(), failure.clone());
            self.target.spawn(async move {
                if let Err(problem) = thread.load_part(Caller::patient(worker), &next, &failure).await {
                    *failure.borrow_mut() = Some(problem);
                }
                thread.running.set(thread.running.get() - 1);
            });
        }
        self.wait_for_workers().await;
        let failure = failure.borrow_mut().take();
        failure.map_or(Ok(()), Err)
    }

    async fn load_part(
        &self,
        caller: Caller,
        next: &Cell<u64>,
        failure: &RefCell<Option<Problem>>,
    ) -> Result<(), Problem> {
        let count = self.keys.borrow().count();
        loop {
            let from = next.get();
            if from >= count || failure.borrow().is_some() {
                return Ok(());
            }
            let to = count.min(from + self.load_batch());
            next.set(to);
            let pairs: Vec<(Bytes, Bytes)> = (from..to)
                .map(|position| {
                    let number = self.keys.borrow().number(position);
                    let value = self.plan.shape.value(number, Ledger::loaded_number(number));
                    (self.plan.shape.key(number), value)
                })
                .collect();
            self.perform_with_retries(caller, Request::PutMany(pairs)).await?;
            for position in from..to {
                self.ledger.borrow_mut().loaded(position);
            }
            self.plan.control.loaded.fetch_add(to - from, Ordering::Relaxed);
        }
    }

    /// Performs an idempotent request until it succeeds, at most [`LOAD_ATTEMPTS`] times.
    async fn perform_with_retries(&self, caller: Caller, request: Request) -> Result<Reply, Problem> {
        for _ in 1..LOAD_ATTEMPTS {
            match self.send(caller, request.clone()).await {
                Ok(reply) => return Ok(reply),
                Err(_) => self.target.sleep(ERROR_PAUSE).await,
            }
        }
        self.send(caller, request).await
    }

    /// Returns the number of keys per load request, which is lower for large values to keep a request near 256 KiB.
    fn load_batch(&self) -> u64 {
        (256 * 1024 / u64::from(self.plan.shape.values.bounds().1).max(1)).clamp(1, LOAD_BATCH)
    }

    /// Runs the workers from the time `go` is set until `stop` is set, and waits for their last operations.
    pub async fn run(self: &Rc<Self>) -> Option<Timeline> {
        self.wait_for(&self.plan.control.go).await;
        let mut timeline = None;
        if self.plan.steps.is_empty() {
            self.running.set(self.plan.workers);
            for worker in 0..self.plan.workers {
                self.target.spawn(self.clone().run_closed_loop(Caller::patient(worker)));
            }
        } else {
            timeline = OpenLoop::run(self.clone()).await;
        }
        self.wait_for(&self.plan.control.stop).await;
        self.wait_for_workers().await;
        self.plan.control.threads_ended.fetch_add(1, Ordering::Release);
        timeline
    }

    async fn wait_for(&self, flag: &AtomicBool) {
        while !flag.load(Ordering::Acquire) {
            self.target.sleep(POLL_INTERVAL).await;
        }
    }

    async fn wait_for_workers(&self) {
        while self.running.get() > 0 {
            self.target.sleep(POLL_INTERVAL).await;
        }
    }

    async fn run_closed_loop(self: Rc<Self>, caller: Caller) {
        while !self.plan.control.stop.load(Ordering::Acquire) {
            if self.operate(caller, Instant::now()).await.is_err() {
                self.target.sleep(ERROR_PAUSE).await;
            }
        }
        self.running.set(self.running.get() - 1);
    }

    /// Performs the workload's next operation, and records it in the tally. Its latency counts from `begun`.
    async fn operate(&self, caller: Caller, begun: Instant) -> Result<(), Fate> {
        let operation = self.plan.arguments.workload.pick(&mut self.random.borrow_mut());
        let result = self.perform(caller, operation).await;
        match &result {
            Ok(()) => self.plan.tally.lock().record(operation, begun.elapsed()),
            Err(problem) => self.plan.tally.lock().error(&problem.name),
        }
        result.map_err(|problem| problem.fate)
    }

    fn send(&self, caller: Caller, request: Request) -> impl Future<Output = Result<Reply, Problem>> {
        limits::send(&self.target, caller, request, || self.random.borrow_mut().draw())
    }

    fn pick(&self) -> u64 {
        self.keys.borrow().pick(&mut self.random.borrow_mut())
    }

    fn number(&self, position: u64) -> u64 {
        self.keys.borrow().number(position)
    }

    async fn perform(&self, caller: Caller, operation: Operation) -> Result<(), Problem> {
        match operation {
            Operation::Read => self.read(caller, self.pick()).await.map(|_| ()),
            Operation::Update => self.write(caller, self.pick()).await,
            Operation::Insert => {
                let position = self.keys.borrow_mut().add();
                self.write(caller, position).await
            }
            Operation::ReadModifyWrite => {
                let position = self.pick();
                self.read(caller, position).await?;
                self.write(caller, position).await
            }
            Operation::Swap => self.swap(caller, self.pick()).await,
            Operation::Transfer => self.transfer(caller).await,
            Operation::Post | Operation::Order => self.pay(caller, operation).await,
            Operation::Query => self.query(caller).await,
            Operation::SendJob => self.send_job(caller).await,
            Operation::CompleteJob => self.complete_job(caller).await,
            Operation::UpdateHotKey => self.put_hot_key(caller).await,
            Operation::Scan => self.scan(caller, self.pick()).await,
            Operation::Batch => self.write_many(caller).await,
            Operation::BatchGet => self.read_many(caller).await,
        }
    }

    async fn read(&self, caller: Caller, position: u64) -> Result<Option<Found>, Problem> {
        let expectation = self.ledger.borrow_mut().expect(position);
        let key = self.plan.shape.key(self.number(position));
        let Reply::Value(found) = self.send(caller, Request::Get { key }).await? else {
            return Err(Problem::unexpected_response());
        };
        self.verify(position, expectation, found.as_ref().map(|found| &found.value[..]));
        Ok(found)
    }

    /// Checks a value that was read against the ledger, and records the verdict.
    fn verify(&self, position: u64, expectation: Expectation, value: Option<&[u8]>) {
        let number = self.number(position);
        let verdict = self.ledger.borrow_mut().verify(&self.plan.shape, position, number, expectation, value);
        let mut tally = self.plan.tally.lock();
        tally.record_verdict(verdict);
        tally.bytes_read += value.map_or(0, |value| value.len() as u64);
    }

    /// Enters a write in the ledger, and returns it with its key and value.
    fn begin_write(&self, position: u64) -> (Write, (Bytes, Bytes)) {
        let number = self.number(position);
        let pending = self.ledger.borrow_mut().begin(position);
        let key = self.plan.shape.key(number);
        let value = self.plan.shape.value(number, pending.number);
        (Write { pending, bytes: key.len() + value.len() }, (key, value))
    }

    /// Records the outcome of one request's writes in the ledger and the tally.
    fn end(
        &self,
        writes: impl IntoIterator<Item = Write>,
        result: Result<Reply, Problem>,
    ) -> Result<(), Problem> {
        let mut ledger = self.ledger.borrow_mut();
        for Write { pending, bytes } in writes {
            match &result {
                Ok(Reply::NotSwapped) => ledger.refused(pending),
                Ok(_) => {
                    ledger.acknowledged(pending);
                    self.plan.tally.lock().bytes_written += bytes as u64;
                }
                Err(problem) if problem.is_unknown() => ledger.lost(pending),
                Err(_) => ledger.refused(pending),
            }
        }
        if result? == Reply::NotSwapped {
            self.plan.tally.lock().conflicts += 1;
        }
        Ok(())
    }

    async fn write(&self, caller: Caller, position: u64) -> Result<(), Problem> {
        let (write, (key, value)) = self.begin_write(position);
        let request = match self.plan.arguments.ttl.map(Duration::from_secs) {
            None => Request::Put { key, value },
            Some(ttl) => Request::PutExpiring { key, value, ttl },
        };
        self.end([write], self.send(caller, request).await)
    }

    async fn swap(&self, caller: Caller, position: u64) -> Result<(), Problem> {
        let found = self.read(caller, position).await?;
        let (write, (key, value)) = self.begin_write(position);
        self.end([write], self.send(caller, Request::Swap { key, found, value }).await)
    }

    async fn transfer(&self, caller: Caller) -> Result<(), Problem> {
        let mut reads = Vec::new();
        for position in self.pick_many(2) {
            reads.push((position, self.read(caller, position).await?));
        }
        let change = |(position, found)| {
            let (write, (key, value)) = self.begin_write(position);
            (write, Change { key, found, value })
        };
        let (writes, changes): (Vec<_>, _) = reads.into_iter().map(change).unzip();
        self.end(writes, self.send(caller, Request::SwapTogether(changes)).await)
    }

    /// Picks `most` distinct keys of this thread, or all of them if it has fewer.
    fn pick_many(&self, most: u32) -> Vec<u64> {
        let most = u64::from(most).min(self.keys.borrow().count());
        let mut positions = BTreeSet::new();
        while (positions.len() as u64) < most {
            let picked = self.pick();
            // A skewed distribution can pick the same key again. In that case, take the next unused key.
            let count = self.keys.borrow().count();
            let free = (0..count).map(|step| (picked + step) % count).find(|it| !positions.contains(it));
            positions.extend(free);
        }
        positions.into_iter().collect()
    }

    async fn write_many(&self, caller: Caller) -> Result<(), Problem> {
        let positions = self.pick_many(self.plan.arguments.batch_size);
        let (writes, pairs): (Vec<_>, _) = positions.into_iter().map(|it| self.begin_write(it)).unzip();
        let result = self.send(caller, Request::PutMany(pairs)).await;
        // Some shards may have applied their part of the batch.
        self.end(writes, result.map_err(|it| if it.is_unknown() { it } else { Problem::unknown(it.name) }))
    }

    async fn read_many(&self, caller: Caller) -> Result<(), Problem> {
        let positions = self.pick_many(self.plan.arguments.batch_size);
        let expected: Vec<_> =
            positions.iter().map(|position| self.ledger.borrow_mut().expect(*position)).collect();
        let keys = positions.iter().map(|position| self.plan.shape.key(self.number(*position))).collect();
        let Reply::Values(values) = self.send(caller, Request::GetMany(keys)).await? else {
            return Err(Problem::unexpected_response());
        };
        if values.len() != positions.len() {
            return Err(Problem::unexpected_response());
        }
        for ((position, expectation), value) in positions.into_iter().zip(expected).zip(values) {
            self.verify(position, expectation, value.as_deref());
        }
        Ok(())
    }

    async fn scan(&self, caller: Caller, position: u64) -> Result<(), Problem> {
        let most = u64::from(self.plan.arguments.scan_items);
        let items = self.random.borrow_mut().below(most) + 1;
        let start = self.plan.shape.key(self.number(position));
        // Record the oldest allowed write of each of this thread's keys in the range. Values of other threads are
        // checked only for integrity.
        let expected: Vec<_> = (position..position + items)
            .map(|position| (position, self.ledger.borrow_mut().expect(position)))
            .collect();
        let request = Request::Scan { start: start.clone(), items: u32::try_from(items).unwrap_or(1) };
        let Reply::Items(found) = self.send(caller, request).await? else {
            return Err(Problem::unexpected_response());
        };
        let is_sorted = found.windows(2).all(|pair| pair[0].0 < pair[1].0);
        if !is_sorted || found.first().is_some_and(|(first, _)| *first < start) || found.len() as u64 > items
        {
            return Err(Problem::unexpected_response());
        }
        for (key, value) in found {
            let Some(number) = self.plan.shape.number_of(&key) else { continue };
            let own = self.keys.borrow().position(number);
            let own = own.and_then(|own| expected.iter().find(|(position, _)| *position == own));
            let shape = &self.plan.shape;
            let verdict = match own {
                Some((position, expectation)) => {
                    self.ledger.borrow_mut().verify(shape, *position, number, *expectation, Some(&value))
                }
                None if self.ledger.borrow().write_id_of(shape, number, &value).is_some() => Verdict::Correct,
                None => Verdict::NeverWritten,
            };
            let mut tally = self.plan.tally.lock();
            tally.record_verdict(verdict);
            tally.bytes_read += (key.len() + value.len()) as u64;
        }
        Ok(())
    }
}
