//! The client side of a transaction, without I/O. The Rust and Python clients and the simulator all drive it.
//!
//! An [`Attempt`] records the versions that the caller's function reads, and buffers its writes. The commit sends both
//! to a coordinator shard, which applies the writes only if no version has changed. After a conflict the function runs
//! again, until one deadline that covers all attempts. The first attempt is optimistic. Later ones avoid the conflict:
//!
//! | the attempt that conflicted | the next attempt |
//! |---|---|
//! | wrote | queues for locks on what it reads, starting with the previous attempt's keys and ranges |
//! | only read keys | starts with one atomic read of all keys read so far |
//! | only read, and scanned or keeps reading new keys | reads from a snapshot |
//!
//! A transaction that only read inside one hash tag avoids a snapshot of all shards. It takes a snapshot of its range,
//! or locks if it has read under several prefixes.
//!
//! Locks are advisory. The commit validates versions regardless, so a lost lock costs only another attempt.
//!
//! An attempt's reads may be mutually inconsistent, so the function may fail on a state that never existed. Its error
//! is therefore returned only after its reads have been validated. The same holds for a failed bound or condition.
//!
//! # Driving a transaction
//!
//! Create a [`Transaction`], run the function as attempt 0, call [`Transaction::function_ended`], and perform each
//! [`Step`] until [`Step::Done`]. After each step, send [`Transaction::take_releases`] in the background. To serve a
//! read of the function:
//!
//! 1. Call [`Transaction::plan_get`]. While [`Transaction::next_lock`] returns a request, send it and pass the response
//!    to [`Transaction::lock_received`].
//! 2. Read the keys that are [`Attempt::missing`], and pass them to [`Attempt::fetched`].
//! 3. Return [`Attempt::get`].
//!
//! A scan uses [`Transaction::plan_scan`], [`Attempt::begin_scan`] and [`Attempt::end_scan`] in the same way, and a
//! query uses [`Transaction::plan_query`], [`Attempt::begin_query`] and [`Attempt::end_query`] instead. Pass any error
//! through [`Transaction::read_failed`].

mod attempt;
mod commit;
mod contention;
mod counters;
mod exchange;
mod fence;
mod footprint;
mod hot_keys;
mod jobs;
mod locks;
mod query;
mod scan;
mod stopwatch;
#[cfg(test)]
mod tests;
mod write;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use krita_proto::error::ErrorCode;
use krita_proto::ordering::CollectTree as _;
use krita_proto::ring::Ring;
use krita_proto::routing::BATCH_OPERATIONS_MAX;

pub use self::attempt::{Attempt, Source};
pub use self::commit::Commit;
use self::commit::{Failure, Subject};
pub use self::counters::total_of;
pub(crate) use self::counters::{cells_of, sum_of};
pub use self::exchange::{Exchange, entries_of};
use self::fence::Fence;
use self::footprint::Footprint;
pub use self::hot_keys::HotKeys;
pub use self::locks::LockPlan;
use self::locks::{LockMode, Locks};
pub use self::query::{QueryKind, QueryRead};
pub use self::scan::{KeyRange, RangeRead};
use self::stopwatch::Stopwatch;
use crate::error::{Error, Result};
use crate::protocol::Timestamp;
use crate::protocol::call::ADD_ADVICE;
use crate::protocol::message::{Response, check_key};

/// The maximum backoff between attempts that cannot lock. It starts at 2 ms, doubles, and is randomized by ±50 %.
const BACKOFF_MS_MAX: u64 = 100;

/// A function that reads only individual keys gets a snapshot after this many conflicts, or after a third of its
/// timeout. It does not get one sooner because a snapshot briefly blocks all writers.
const CONFLICTS_BEFORE_SNAPSHOT: u32 = 4;

/// A transaction that only reads escapes conflicts through a snapshot. If it times out after fewer than this many, it
/// has spent its time waiting, and the conflicts are a result of that.
const READER_CONFLICTS_MIN: u32 = 8;

/// Earlier retries queue anew. One that kept its priority would take its locks from their holders, which would do the
/// same in their retries. Later retries do keep it, so that the transaction becomes the oldest and cannot starve.
const CONFLICTS_BEFORE_PRIORITY: u32 = 3;

/// The inputs that the transaction's state machine needs from its driver.
#[derive(Debug)]
pub struct Context<'a> {
    /// The current time.
    pub now: Timestamp,
    /// A fresh random number, for jitter and lock owner ids.
    pub random: u64,
    /// The shards. `None` until the client has a shard map; no lock is requested without it.
    pub ring: Option<&'a Ring>,
    /// The contended keys, shared by all transactions of the client.
    pub hot_keys: &'a mut HotKeys,
}

/// Why the function reads a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Intent {
    /// A plain read, which locks the key only under contention.
    Read,
    /// The function will write the key, so the read always queues for an exclusive lock.
    Update,
}

/// How the caller's function ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FunctionOutcome {
    /// It returned a value: commit its writes.
    Returned,
    /// It failed: discard its writes.
    Failed,
}

/// What the driver does next.
#[derive(Clone, PartialEq, Debug)]
pub enum Step {
    /// Run the function as the attempt with this number, then call [`Transaction::function_ended`].
    Run(u32),
    /// Wait this many milliseconds, then call [`Transaction::slept`].
    Sleep(u64),
    /// Send a request with the usual retries, within [`Transaction::remaining_ms`]. Then call
    /// [`Transaction::received`].
    Send(Exchange),
    /// Take a snapshot for the next attempt, then call [`Transaction::snapshot_taken`].
    Snapshot {
        /// The keys that the snapshot must cover.
        range: KeyRange,
        /// The timeout, which leaves time for an attempt without the snapshot.
        timeout_ms: u64,
    },
    /// The transaction has ended. After `Ok`, return the function's value or error; otherwise return this error.
    Done(Result<()>),
}

/// What the transaction is waiting for.
#[derive(Debug)]
enum Phase {
    Running,
    Committing(Commit),
    /// The reads are being validated. The second field is the transaction's result if the validation succeeds.
    Validating(Commit, Result<()>),
    BackingOff(Strategy),
    Locking(LockPlan),
    Prefetching(Vec<Bytes>),
    TakingSnapshot(KeyRange),
    Done,
}

/// How the next attempt avoids repeating a conflict. The table in the module documentation explains the choice.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Strategy {
    Lock,
    Prefetch,
    Snapshot,
}

/// The widest range that a snapshot may cover. It narrows each time the token is denied a snapshot.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum SnapshotScope {
    AllKeys,
    /// The smallest range that covers the function's reads.
    Footprint,
    Nothing,
}

/// One transaction, across all of its attempts.
#[derive(Debug)]
pub struct Transaction {
    began: Timestamp,
    deadline: Timestamp,
    phase: Phase,
    /// `None` in the first attempt, which is optimistic.
    strategy: Option<Strategy>,
    snapshot_scope: SnapshotScope,
    attempt: Attempt,
    /// When the current attempt started to lock or prefetch.
    attempt_began: Timestamp,
    function_time: Stopwatch,
    /// The number of attempts that conflicted, which is also the current attempt's number.
    conflicts: u32,
    /// The failed validation that ended the previous attempt.
    last_conflict: Option<Failure>,
    /// The last read error that the current attempt's function received.
    read_error: Option<Error>,
    /// The keys whose bound or condition the cluster rejected. Later attempts read these keys and evaluate the bound or
    /// condition locally, because a rejected commit releases its locks before the other reads can be validated.
    rejected: BTreeSet<Bytes>,
    footprint: Footprint,
    locks: Locks,
    fence: Fence,
    /// True if the last finished attempt deletes the key of the lock that fences the transaction.
    deletes_fence: bool,
}

impl Transaction {
    /// Starts a transaction whose attempts must all end within `timeout_ms`. Attempt 0 is running.
    pub fn new(now: Timestamp, timeout_ms: u64) -> Self {
        Self {
            began: now,
            deadline: now.after(timeout_ms),
            phase: Phase::Running,
            strategy: None,
            snapshot_scope: SnapshotScope::AllKeys,
            attempt: Attempt::default(),
            attempt_began: now,
            function_time: Stopwatch::started(now),
            conflicts: 0,
            last_conflict: None,
            read_error: None,
            rejected: BTreeSet::new(),
            footprint: Footprint::default(),
            locks: Locks::default(),
            fence: Fence::default(),
            deletes_fence: false,
        }
    }

    /// Makes the transaction succeed only while the lock on `key` has this fencing number. Otherwise it fails with
    /// [`Error::LockLost`].
    #[must_use]
    pub fn fenced(self, key: Bytes, version: u64) -> Self {
        Self { fence: Fence::new(key, version), ..self }
    }

    /// Returns the read and write sets of attempt `number`.
    ///
    /// # Errors
    /// That attempt's function has ended.
    pub fn attempt(&mut self, number: u32) -> Result<&mut Attempt> {
        match matches!(self.phase, Phase::Running) && number == self.conflicts {
            true => Ok(&mut self.attempt),
            false => Err(Error::invalid("cannot use a transaction after its function has returned")),
        }
    }

    /// Returns the timeout for a request that starts now.
    ///
    /// # Errors
    /// The deadline has passed.
    pub fn remaining_ms(&self, now: Timestamp) -> Result<u64> {
        match self.deadline.since(now) {
            0 => Err(self.timed_out(now)),
            remaining_ms => Ok(remaining_ms),
        }
    }

    /// Returns the error of a transaction that has run out of time. It names the last conflict, if that is the cause.
    pub fn timed_out(&self, now: Timestamp) -> Error {
        if self.footprint.is_read_only && self.conflicts < READER_CONFLICTS_MIN {
            let message =
                "the transaction timed out while it read: a node may be down or slow; see `kritactl status`";
            return Error::new(ErrorCode::DeadlineExceeded, message);
        }
        self.contention_error(now, "").unwrap_or_else(|| {
            let mut message =
                "the transaction timed out before it could commit: nothing was written".to_owned();
            if let Some(key) = self.locks.exclusive_keys().find(|key| self.locks.waited_for(key)) {
                message += &format!("; {} is contended; {ADD_ADVICE}", Subject::Read(key.clone()));
            }
            Error::new(ErrorCode::DeadlineExceeded, message)
        })
    }

    /// Returns the locks that attempt `number` must request before it reads `keys`.
    ///
    /// # Errors
    /// A key is invalid, or the attempt has ended.
    pub fn plan_get(
        &mut self,
        number: u32,
        keys: &[Bytes],
        intent: Intent,
        context: &Context<'_>,
    ) -> Result<LockPlan> {
        self.attempt(number)?;
        let mut modes = BTreeMap::new();
        for key in keys {
            check_key(key)?;
            let mode = match (intent, self.strategy) {
                (Intent::Update, _) => LockMode::Exclusive,
                (Intent::Read, _) if !self.attempt.is_missing(key) => continue,
                (Intent::Read, Some(Strategy::Prefetch | Strategy::Snapshot)) => continue,
                (Intent::Read, Some(Strategy::Lock)) => self.lock_mode(key),
                (Intent::Read, None) => {
                    if !context.hot_keys.should_lock(key, keys.len(), context.now) {
                        continue;
                    }
                    LockMode::Exclusive
                }
            };
            modes.insert(key.clone(), mode);
        }
        Ok(self.locks.plan(modes, Vec::new(), intent, context.ring))
    }

    /// Returns the locks that attempt `number` must request before it scans `range`.
    ///
    /// # Errors
    /// The attempt has ended.
    pub fn plan_scan(&mut self, number: u32, range: KeyRange, context: &Context<'_>) -> Result<LockPlan> {
        self.attempt(number)?;
        let ranges = if self.strategy == Some(Strategy::Lock) { vec![range] } else { Vec::new() };
        Ok(self.locks.plan(BTreeMap::new(), ranges, Intent::Read, context.ring))
    }

    /// Returns the next lock request of a plan. A transaction must have at most one lock request in flight.
    ///
    /// # Errors
    /// The attempt has ended.
    pub fn next_lock(
        &mut self,
        number: u32,
        plan: &mut LockPlan,
        context: &Context<'_>,
    ) -> Result<Option<Exchange>> {
        self.attempt(number)?;
        let exchange = self.locks.next(plan, context.random);
        match exchange {
            Some(_) => self.function_time.stop(context.now),
            None => self.function_time.resume(context.now),
        }
        Ok(exchange)
    }

    /// Records the response to the request that [`Transaction::next_lock`] returned.
    ///
    /// # Errors
    /// The lock request failed with an error that also fails the read, or the attempt has ended.
    pub fn lock_received(
        &mut self,
        number: u32,
        plan: &mut LockPlan,
        response: Result<Response>,
    ) -> Result<()> {
        self.attempt(number)?;
        self.record_lock(plan, response)
    }

    /// Records that a read of attempt `number` failed. Returns the error to give to the function.
    pub fn read_failed(&mut self, number: u32, error: Error, now: Timestamp) -> Error {
        let error = self.explained(error, now);
        if number == self.conflicts {
            self.read_error = Some(error.clone());
            self.function_time.resume(now);
        }
        error
    }

    /// Whether the commit deletes the key of the lock that fences the transaction, and so releases that lock.
    pub fn deletes_fence(&self) -> bool {
        self.deletes_fence
    }

    /// Ends the running attempt.
    pub fn function_ended(&mut self, outcome: FunctionOutcome, context: &mut Context<'_>) -> Step {
        assert!(matches!(self.phase, Phase::Running), "the function is not running");
        self.function_time.stop(context.now);
        match outcome {
            FunctionOutcome::Returned => self.update_hot_keys(context),
            FunctionOutcome::Failed => self.attempt.discard_writes(),
        }
        let writes = self.attempt.writes();
        self.deletes_fence = writes.as_ref().is_ok_and(|writes| self.fence.is_deleted_by(writes));
        let writes = match writes {
            Ok(writes) if writes.is_empty() && !self.attempt.has_other_effects() => {
                let checks_fence = self.fence.is_set() && outcome == FunctionOutcome::Returned;
                let validate = if checks_fence { Self::send_validation } else { Self::validate };
                return validate(self, Ok(()), context);
            }
            Ok(writes) => writes,
            Err(error) => return self.validate(Err(error), context),
        };
        match self.fence.commit(
            &self.attempt,
            writes,
            self.attempt.jobs().to_vec(),
            self.attempt.once.clone(),
        ) {
            Ok(mut commit) => {
                let exchange = commit.exchange(&self.locks, context.hot_keys, context.ring);
                self.send(exchange, Phase::Committing(commit), context.now)
            }
            Err(error) => self.validate(Err(error), context),
        }
    }

    /// Continues after [`Step::Sleep`].
    pub fn slept(&mut self, context: &mut Context<'_>) -> Step {
        let Phase::BackingOff(strategy) = self.phase else { panic!("the transaction is not backing off") };
        self.begin_attempt(strategy, context)
    }

    /// Continues after [`Step::Send`].
    pub fn received(&mut self, response: Result<Response>, context: &mut Context<'_>) -> Step {
        match std::mem::replace(&mut self.phase, Phase::Done) {
            Phase::Committing(commit) => self.commit_ended(&commit, response, Ok(()), context),
            Phase::Validating(commit, result) => self.commit_ended(&commit, response, result, context),
            Phase::Locking(mut plan) => match self.record_lock(&mut plan, response) {
                Ok(()) => self.lock(plan, context),
                Err(error) => self.failed(error, context.now),
            },
            Phase::Prefetching(keys) => {
                match response.and_then(|response| entries_of(response, keys.len())) {
                    Ok(entries) => {
                        self.attempt.fetched(keys, entries, Source::Atomic);
                        self.run(context.now)
                    }
                    // The values do not fit in one response, so the function reads them itself.
                    Err(Error::InvalidRequest(_)) => self.run(context.now),
                    Err(error) => self.failed(error, context.now),
                }
            }
            Phase::Running | Phase::BackingOff(_) | Phase::TakingSnapshot(_) | Phase::Done => {
                panic!("the transaction has no request in flight")
            }
        }
    }

    /// Continues after [`Step::Snapshot`]. Without the snapshot, the transaction continues with ordinary reads.
    pub fn snapshot_taken(&mut self, result: Result<()>, context: &mut Context<'_>) -> Step {
        let Phase::TakingSnapshot(range) = std::mem::replace(&mut self.phase, Phase::Done) else {
            panic!("the transaction is not taking a snapshot");
        };
        let Err(error) = result else {
            self.attempt.use_snapshot(range);
            return self.run(context.now);
        };
        if !matches!(error, Error::Denied(_)) {
            return self.prefetch(context.now);
        }
        // A token that may not read all keys may still be allowed to read the range that covers the function's reads.
        self.snapshot_scope = match self.footprint.span() == Some(range) {
            true => SnapshotScope::Nothing,
            false => SnapshotScope::Footprint,
        };
        self.take_snapshot(context.now)
    }

    /// Ends the transaction early, because its caller was canceled. A commit in flight may still be applied.
    pub fn abandon(&mut self) {
        self.phase = Phase::Done;
        self.locks.release();
    }

    /// Returns the requests that release locks which are no longer needed. Their responses do not matter.
    pub fn take_releases(&mut self) -> Vec<Exchange> {
        self.locks.take_releases()
    }

    /// Marks keys as hot if the function waited for them and then updated them. Unmarks the keys that it only read.
    fn update_hot_keys(&self, context: &mut Context<'_>) {
        let reads = self.attempt.keys_read().count();
        for key in self.locks.exclusive_keys() {
            match self.attempt.is_written(key) {
                true if self.locks.waited_for(key) => {
                    context.hot_keys.lock_for_a_while(key, reads, context.now)
                }
                true => {}
                false => context.hot_keys.stop_locking(key),
            }
        }
    }

    fn lock_mode(&self, key: &Bytes) -> LockMode {
        if self.footprint.written.contains(key) { LockMode::Exclusive } else { LockMode::Shared }
    }

    fn record_lock(&mut self, plan: &mut LockPlan, response: Result<Response>) -> Result<()> {
        let (keys, entries) = self.locks.received(plan, response)?;
        self.attempt.fetched(keys, entries, Source::Separate);
        Ok(())
    }

    /// Ends the transaction with `result` if the attempt's reads were consistent.
    fn validate(&mut self, result: Result<()>, context: &mut Context<'_>) -> Step {
        if self.attempt.is_consistent() { self.done(result) } else { self.send_validation(result, context) }
    }

    fn send_validation(&mut self, result: Result<()>, context: &mut Context<'_>) -> Step {
        match self.fence.commit(&self.attempt, Vec::new(), Vec::new(), None) {
            Ok(mut commit) => {
                let exchange = commit.exchange(&self.locks, context.hot_keys, context.ring);
                self.send(exchange, Phase::Validating(commit, result), context.now)
            }
            Err(error) => self.done(Err(error)),
        }
    }

    /// Handles the response to a commit or a validation. `result` is the transaction's result if it succeeded.
    fn commit_ended(
        &mut self,
        commit: &Commit,
        response: Result<Response>,
        result: Result<()>,
        context: &mut Context<'_>,
    ) -> Step {
        let error = match commit.received(response, context.hot_keys) {
            Ok(()) => {
                self.locks.committed(commit, context.ring);
                return self.done(result);
            }
            Err(error) => error,
        };
        match commit.failure(error).and_then(|failure| self.fence.check(failure)) {
            Ok(Failure { subject: Subject::Write(key), error }) if self.attempt.has_reads() => {
                // The rejected write may have been computed from stale reads, so validate the reads before reporting
                // its error.
                self.rejected.insert(key);
                self.locks.release();
                self.send_validation(Err(error), context)
            }
            Ok(Failure { subject: Subject::Counter(_), error }) if self.attempt.has_reads() => {
                self.locks.release();
                self.send_validation(Err(error), context)
            }
            Ok(Failure { subject: Subject::Write(_) | Subject::Counter(_), error }) => self.done(Err(error)),
            Ok(conflict) => self.conflicted(conflict, context),
            Err(error) => self.failed(error, context.now),
        }
    }

    /// Chooses how the next attempt avoids the conflict.
    fn conflicted(&mut self, conflict: Failure, context: &mut Context<'_>) -> Step {
        let now = context.now;
        let lock = match &conflict.subject {
            Subject::Read(key) | Subject::Write(key) => {
                if self.attempt.is_written(key) {
                    context.hot_keys.lock_for_a_while(key, self.attempt.keys_read().count(), now);
                }
                Some(KeyRange::of_key(key))
            }
            Subject::Range(range) => Some(range.clone()),
            Subject::Counter(_) => None,
        };
        let was_locked = lock.as_ref().is_some_and(|lock| self.locks.covers(lock));
        self.conflicts += 1;
        (self.last_conflict, self.read_error) = (Some(conflict), None);
        self.locks.release_after_conflict(lock);
        if self.conflicts < CONFLICTS_BEFORE_PRIORITY {
            self.locks.forget_priority();
        }
        self.locks.extend_lease(now.since(self.attempt_began));
        let strategy = self.remember_attempt(now, context.ring);

        let backoff_ms = (1 << self.conflicts.min(16)).min(BACKOFF_MS_MAX);
        let backoff_ms = match was_locked || self.conflicts == 1 {
            true => 0,
            false => backoff_ms / 2 + context.random % (backoff_ms + 1),
        };
        // Start another attempt only if as much time remains as the function's previous run took, because a commit that
        // the deadline interrupts has an unknown outcome. Waits for locks and for the commit are not counted, because
        // they do not predict the next attempt's waits.
        if now.after(backoff_ms + self.function_time.elapsed_ms) >= self.deadline {
            return self.done(Err(self.timed_out(now)));
        }
        if backoff_ms == 0 {
            return self.begin_attempt(strategy, context);
        }
        self.phase = Phase::BackingOff(strategy);
        Step::Sleep(backoff_ms)
    }

    /// Replaces the attempt with an empty one, records its footprint, and returns the next attempt's strategy.
    fn remember_attempt(&mut self, now: Timestamp, ring: Option<&Ring>) -> Strategy {
        let attempt = std::mem::take(&mut self.attempt);
        let mut read: BTreeSet<Bytes> = attempt.keys_read().chain(&self.rejected).cloned().collect_tree();
        let mut ranges: Vec<KeyRange> = attempt.ranges_read().collect();
        let written: BTreeSet<Bytes> = attempt.keys_written().cloned().collect_tree();
        let is_late = 3 * now.since(self.began) > self.deadline.since(self.began);
        let keeps_conflicting =
            self.conflicts >= CONFLICTS_BEFORE_SNAPSHOT || (self.conflicts > 1 && is_late);
        let is_read_only = written.is_empty() && !attempt.has_other_effects();
        let strategy = match is_read_only {
            false => Strategy::Lock,
            true if keeps_conflicting || !ranges.is_empty() => Strategy::Snapshot,
            true => Strategy::Prefetch,
        };
        if is_read_only && read.len() + self.footprint.read.len() <= BATCH_OPERATIONS_MAX {
            read.append(&mut self.footprint.read);
        }
        if !is_read_only {
            // A query with a filter takes its own lock, because the next attempt may use another filter.
            ranges = attempt.unfiltered_ranges().collect();
        }
        self.footprint = Footprint { read, written, ranges, is_read_only };
        if strategy != Strategy::Snapshot || !ring.is_some_and(|ring| self.footprint.is_inside_one_tag(ring))
        {
            return strategy;
        }
        match (self.footprint.has_one_tagged_prefix(), self.snapshot_scope) {
            (true, SnapshotScope::AllKeys) => self.snapshot_scope = SnapshotScope::Footprint,
            // Locks may be denied or lost, so a transaction that keeps conflicting still gets its snapshot.
            (false, _) if !keeps_conflicting => return Strategy::Lock,
            (true | false, _) => {}
        }
        strategy
    }

    fn begin_attempt(&mut self, strategy: Strategy, context: &mut Context<'_>) -> Step {
        (self.strategy, self.attempt_began) = (Some(strategy), context.now);
        match strategy {
            Strategy::Lock => {
                let modes =
                    self.footprint.read.iter().map(|key| (key.clone(), self.lock_mode(key))).collect_tree();
                let ranges = self.footprint.ranges.clone();
                let plan = self.locks.plan(modes, ranges, Intent::Read, context.ring);
                self.lock(plan, context)
            }
            Strategy::Prefetch => self.prefetch(context.now),
            Strategy::Snapshot => self.take_snapshot(context.now),
        }
    }

    fn lock(&mut self, mut plan: LockPlan, context: &Context<'_>) -> Step {
        match self.locks.next(&mut plan, context.random) {
            Some(exchange) => self.send(exchange, Phase::Locking(plan), context.now),
            None => self.run(context.now),
        }
    }

    fn prefetch(&mut self, now: Timestamp) -> Step {
        let keys: Vec<Bytes> = self.footprint.read.iter().cloned().collect();
        match Exchange::atomic_read(&keys) {
            Some(exchange) => self.send(exchange, Phase::Prefetching(keys), now),
            None => self.run(now),
        }
    }

    fn take_snapshot(&mut self, now: Timestamp) -> Step {
        let range = match self.snapshot_scope {
            SnapshotScope::AllKeys => Some(KeyRange::default()),
            SnapshotScope::Footprint => self.footprint.span(),
            SnapshotScope::Nothing => None,
        };
        let Some(range) = range else { return self.prefetch(now) };
        self.phase = Phase::TakingSnapshot(range.clone());
        Step::Snapshot { range, timeout_ms: (self.deadline.since(now) / 2).max(1) }
    }

    fn run(&mut self, now: Timestamp) -> Step {
        (self.phase, self.function_time) = (Phase::Running, Stopwatch::started(now));
        Step::Run(self.conflicts)
    }

    fn send(&mut self, exchange: Exchange, phase: Phase, now: Timestamp) -> Step {
        if let Err(error) = self.remaining_ms(now) {
            let error = self.unavailable_read().unwrap_or(error);
            return self.done(Err(error));
        }
        self.phase = phase;
        Step::Send(exchange)
    }

    /// Ends the transaction after a failed request.
    fn failed(&mut self, error: Error, now: Timestamp) -> Step {
        let error = match (error, self.unavailable_read()) {
            (Error::Unavailable(_), Some(read_error)) => read_error,
            (error, _) => self.explained(error, now),
        };
        self.done(Err(error))
    }

    /// Removes and returns the error of a read that used up the transaction's time. That error is more informative than
    /// the timeout of a later request.
    fn unavailable_read(&mut self) -> Option<Error> {
        self.read_error.take().filter(|error| matches!(error, Error::Unavailable(_)))
    }

    fn done(&mut self, result: Result<()>) -> Step {
        self.abandon();
        Step::Done(result)
    }
}
