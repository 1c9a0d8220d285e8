//! The request loop, which is the same for every database. Each worker has one operation in flight, and a thread has
//! one worker per client and pipeline slot. A `Thread` shares only its tally and `Control` with other threads.

mod payments;

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;

use crate::arguments::Arguments;
use crate::keys::Keys;
use crate::ledger::{Expectation, Ledger, PendingWrite, Verdict};
use crate::pace::Schedule;
use crate::tally::SharedTally;
use crate::target::{Change, Found, Problem, Reply, Request, Target};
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
    /// This thread's operations per second in an open loop, or `None` for a closed loop.
    pub rate: Option<f64>,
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
    /// The schedule of an open loop; `None` until the loop has started.
    schedule: RefCell<Option<Schedule>>,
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
            schedule: RefCell::new(None),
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
                if let Err(problem) = thread.load_part(worker, &next, &failure).await {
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
        worker: u32,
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
            self.perform_with_retries(worker, Request::PutMany(pairs)).await?;
            for position in from..to {
                self.ledger.borrow_mut().loaded(position);
            }
            self.plan.control.loaded.fetch_add(to - from, Ordering::Relaxed);
        }
    }

    /// Performs an idempotent request until it succeeds, at most [`LOAD_ATTEMPTS`] times.
    async fn perform_with_retries(&self, worker: u32, request: Request) -> Result<Reply, Problem> {
        for _ in 1..LOAD_ATTEMPTS {
            match self.target.perform(worker, request.clone()).await {
                Ok(reply) => return Ok(reply),
                Err(_) => self.target.sleep(ERROR_PAUSE).await,
            }
        }
        self.target.perform(worker, request).await
    }

    /// Returns the number of keys per load request, which is lower for large values to keep a request near 256 KiB.
    fn load_batch(&self) -> u64 {
        (256 * 1024 / u64::from(self.plan.shape.values.bounds().1).max(1)).clamp(1, LOAD_BATCH)
    }

    /// Runs the workers from the time `go` is set until `stop` is set, and waits for their last operations.
    pub async fn run(self: &Rc<Self>) {
        while !self.plan.control.go.load(Ordering::Acquire) {
            self.target.sleep(POLL_INTERVAL).await;
        }
        if let Some(rate) = self.plan.rate {
            let random = Random::new(self.random.borrow_mut().draw());
            *self.schedule.borrow_mut() =
                Some(Schedule::new(Instant::now(), rate, self.plan.arguments.arrivals, random));
        }
        self.running.set(self.plan.workers);
        for worker in 0..self.plan.workers {
            let thread = self.clone();
            self.target.spawn(async move {
                thread.work(worker).await;
                thread.running.set(thread.running.get() - 1);
            });
        }
        while !self.plan.control.stop.load(Ordering::Acquire) {
            self.target.sleep(POLL_INTERVAL).await;
        }
        if let Some(schedule) = &*self.schedule.borrow() {
            self.plan.control.backlog.fetch_add(schedule.backlog(Instant::now()), Ordering::Relaxed);
        }
        self.wait_for_workers().await;
        self.plan.control.threads_ended.fetch_add(1, Ordering::Release);
    }

    async fn wait_for_workers(&self) {
        while self.running.get() > 0 {
            self.target.sleep(POLL_INTERVAL).await;
        }
    }

    async fn work(&self, worker: u32) {
        while !self.plan.control.stop.load(Ordering::Acquire) {
            let Some(begun) = self.begin().await else { return };
            let operation = self.plan.arguments.workload.pick(&mut self.random.borrow_mut());
            match self.perform(worker, operation).await {
                Ok(()) => self.plan.tally.lock().record(operation, begun.elapsed()),
                Err(problem) => {
                    self.plan.tally.lock().error(&problem.name);
                    self.target.sleep(ERROR_PAUSE).await;
                }
            }
        }
    }

    /// Waits until the next operation is due, and returns its scheduled time. Returns `None` if the run ends first.
    async fn begin(&self) -> Option<Instant> {
        let due = match &mut *self.schedule.borrow_mut() {
            None => return Some(Instant::now()),
            Some(schedule) => schedule.take(),
        };
        loop {
            let early = due.saturating_duration_since(Instant::now());
            if early.is_zero() {
                return Some(due);
            }
            // Sleep in short steps, so that a run with a low rate stops promptly.
            self.target.sleep(early.min(Duration::from_millis(50))).await;
            if self.plan.control.stop.load(Ordering::Acquire) {
                return None;
            }
        }
    }

    fn pick(&self) -> u64 {
        self.keys.borrow().pick(&mut self.random.borrow_mut())
    }

    fn number(&self, position: u64) -> u64 {
        self.keys.borrow().number(position)
    }

    async fn perform(&self, worker: u32, operation: Operation) -> Result<(), Problem> {
        match operation {
            Operation::Read => self.read(worker, self.pick()).await.map(|_| ()),
            Operation::Update => self.write(worker, self.pick()).await,
            Operation::Insert => {
                let position = self.keys.borrow_mut().add();
                self.write(worker, position).await
            }
            Operation::ReadModifyWrite => {
                let position = self.pick();
                self.read(worker, position).await?;
                self.write(worker, position).await
            }
            Operation::Swap => self.swap(worker, self.pick()).await,
            Operation::Transfer => self.transfer(worker).await,
            Operation::Post => {
                self.pay(worker, self.plan.arguments.workload.pattern().expect("it changes balances")).await
            }
            Operation::UpdateHotKey => self.put_hot_key(worker).await,
            Operation::Scan => self.scan(worker, self.pick()).await,
            Operation::Batch => self.write_many(worker).await,
            Operation::BatchGet => self.read_many(worker).await,
        }
    }

    async fn read(&self, worker: u32, position: u64) -> Result<Option<Found>, Problem> {
        let expectation = self.ledger.borrow_mut().expect(position);
        let key = self.plan.shape.key(self.number(position));
        let Reply::Value(found) = self.target.perform(worker, Request::Get { key }).await? else {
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
                Err(problem) if problem.is_unknown => ledger.lost(pending),
                Err(_) => ledger.refused(pending),
            }
        }
        if result? == Reply::NotSwapped {
            self.plan.tally.lock().conflicts += 1;
        }
        Ok(())
    }

    async fn write(&self, worker: u32, position: u64) -> Result<(), Problem> {
        let (write, (key, value)) = self.begin_write(position);
        let request = match self.plan.arguments.ttl.map(Duration::from_secs) {
            None => Request::Put { key, value },
            Some(ttl) => Request::PutExpiring { key, value, ttl },
        };
        self.end([write], self.target.perform(worker, request).await)
    }

    async fn swap(&self, worker: u32, position: u64) -> Result<(), Problem> {
        let found = self.read(worker, position).await?;
        let (write, (key, value)) = self.begin_write(position);
        self.end([write], self.target.perform(worker, Request::Swap { key, found, value }).await)
    }

    async fn transfer(&self, worker: u32) -> Result<(), Problem> {
        let mut reads = Vec::new();
        for position in self.pick_many(2) {
            reads.push((position, self.read(worker, position).await?));
        }
        let change = |(position, found)| {
            let (write, (key, value)) = self.begin_write(position);
            (write, Change { key, found, value })
        };
        let (writes, changes): (Vec<_>, _) = reads.into_iter().map(change).unzip();
        self.end(writes, self.target.perform(worker, Request::SwapTogether(changes)).await)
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

    async fn write_many(&self, worker: u32) -> Result<(), Problem> {
        let positions = self.pick_many(self.plan.arguments.batch_size);
        let (writes, pairs): (Vec<_>, _) = positions.into_iter().map(|it| self.begin_write(it)).unzip();
        let result = self.target.perform(worker, Request::PutMany(pairs)).await;
        // Some shards may have applied their part of the batch.
        self.end(writes, result.map_err(|problem| Problem::unknown(problem.name)))
    }

    async fn read_many(&self, worker: u32) -> Result<(), Problem> {
        let positions = self.pick_many(self.plan.arguments.batch_size);
        let expected: Vec<_> =
            positions.iter().map(|position| self.ledger.borrow_mut().expect(*position)).collect();
        let keys = positions.iter().map(|position| self.plan.shape.key(self.number(*position))).collect();
        let Reply::Values(values) = self.target.perform(worker, Request::GetMany(keys)).await? else {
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

    async fn scan(&self, worker: u32, position: u64) -> Result<(), Problem> {
        let most = u64::from(self.plan.arguments.scan_items);
        let items = self.random.borrow_mut().below(most) + 1;
        let start = self.plan.shape.key(self.number(position));
        // Record the oldest allowed write of each of this thread's keys in the range. Values of other threads are
        // checked only for integrity.
        let expected: Vec<_> = (position..position + items)
            .map(|position| (position, self.ledger.borrow_mut().expect(position)))
            .collect();
        let request = Request::Scan { start: start.clone(), items: u32::try_from(items).unwrap_or(1) };
        let Reply::Items(found) = self.target.perform(worker, request).await? else {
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
