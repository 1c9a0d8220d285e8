//! Makes requests wait for their keys before they are proposed, on the shards that this core leads.
//!
//! A request first waits for the older requests in the shard's [`LockQueue`], and then for the replicated locks. It
//! aborts a younger transaction that holds such a lock, and waits for an older one. This is wound-wait (Rosenkrantz,
//! Stearns and Lewis, ACM TODS 1978): the oldest request never waits for one that can wait for it, so there is no
//! deadlock, and every request eventually becomes the oldest.
//!
//! An add in escrow passes the reservations on its key if the state machine would admit or reject it, and no read waits
//! for them. Otherwise they are locks like any other, so the same rule rules out deadlocks.
//!
//! A replicated lock stops being an obstacle once its finish is proposed, because the log orders the request behind
//! that. The applied state can therefore lack a committed write of a key that a request has just acquired.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_node_failure::Failure;
use krita_node_machine::Machine;
use krita_node_machine::command::predicate::Written;
use krita_node_machine::command::step::{KeyRange, TransactionId};
use krita_node_machine::escrow::{Lane, Verdict};
use krita_node_machine::transactions::LockTable;
use krita_node_request::rejection::lock_timeout;
use krita_node_request::responder::Interest;
use krita_node_request::validated::transaction::IfUndecided;
use krita_node_request::validated::{Condition, KeyOperation, Write, request_id};
use krita_proto::sharding::ShardNumber;
use krita_proto::v1::CostKind;
use krita_runtime::{Instant, Notify, timeout};

use crate::transaction::host::{ResolverHost, Shard};
use crate::transaction::lock_queue::{LockQueue, Mode, Priority, State, Ticket, WantedLocks};
use crate::transaction::resolver::{ASK_AFTER, IN_DOUBT_AFTER, Resolver};
use crate::transaction::seniority::{Retried, Seniority};
use crate::transaction::unique_values::await_fences;

/// How often a waiter checks for changes that do not wake it: a lost leadership, a freeze, or a new key version.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Reads for update poll less often in a long queue, so that all of them together poll once in this time.
const POLL_SPACING: Duration = Duration::from_micros(500);

/// A wait ends this long before the request's deadline, so that the client receives the reason.
const RESPONSE_MARGIN: Duration = Duration::from_millis(100);

/// How long a transaction waits on one shard while it holds locks on others. It then aborts, and retries with the same
/// priority.
const HOLDING_WAIT_MAX: Duration = Duration::from_millis(800);

/// How long a transaction that holds locks on other shards waits for an advisory lock, instead of [`HOLDING_WAIT_MAX`].
/// The advisory lock's owner may be blocked in a plain read of a key that this transaction has locked, and a plain read
/// never aborts a transaction.
const HOLDING_LEASE_WAIT_MAX: Duration = Duration::from_millis(30);

/// Prepares with predicates pass the queue, so they could starve a write. Once one has waited this long for them,
/// queries lock their whole ranges for as long.
const PREDICATE_WAIT_MAX: Duration = Duration::from_millis(400);

/// A request for keys of one shard.
pub(super) struct Request<'a> {
    pub(super) shard: ShardNumber,
    pub(super) priority: Priority,
    pub(super) claims: WantedLocks,
    /// The operations, in the order of `claims`. The wait ends early if one of their version conditions is stale.
    pub(super) conditions: &'a [KeyOperation],
    /// The transaction, if it holds or is taking replicated locks on other shards.
    pub(super) holding: Option<TransactionId>,
    pub(super) deadline: Instant,
}

/// Whether a request's priority is final.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Order {
    Strict,
    /// The transaction holds nothing, and adopts [`Guard::priority`]; see [`LockQueue::backfill`].
    Backfill,
}

/// How a request's adds use their keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Adds {
    Exclusive,
    InEscrow(Lane),
}

impl Adds {
    pub(super) fn of(transaction: &TransactionId) -> Self {
        if transaction.escrow { Self::InEscrow(Lane::of(transaction)) } else { Self::Exclusive }
    }
}

/// Why a request did not get its keys.
#[derive(Clone, Debug)]
pub(super) enum WaitError {
    /// The request did not get the claim with this index in time. If a replicated lock was the obstacle, `holder` is
    /// its transaction.
    Blocked {
        index: usize,
        holder: Option<TransactionId>,
    },
    /// The operation with this index expects a version that the key does not have here. The request would most likely
    /// fail, so it must not abort or delay other transactions.
    Stale {
        index: usize,
    },
    /// The transaction has been aborted or has expired.
    Ended,
    Failed(Failure),
}

/// A request's entry in the queue, until it is dropped.
pub struct Guard<H: ResolverHost> {
    manager: Rc<LockManager<H>>,
    shard: ShardNumber,
    ticket: Ticket,
    wake: Notify,
    /// The index of the first claim that had to wait.
    waited_for: Option<usize>,
}

/// Why an entry cannot have its keys yet.
enum Obstacle {
    Queue { index: usize },
    Locks { index: usize, holders: Vec<TransactionId> },
}

pub struct LockManager<H: ResolverHost> {
    host: H,
    resolver: Rc<Resolver<H>>,
    /// The lock queue of each shard. No queue is empty.
    queues: RefCell<BTreeMap<ShardNumber, LockQueue>>,
    seniority: Seniority,
    predicates_paused_until: Cell<Instant>,
}

impl<H: ResolverHost> LockManager<H> {
    pub(super) fn new(host: H, resolver: Rc<Resolver<H>>) -> Self {
        Self {
            host,
            resolver,
            queues: RefCell::default(),
            seniority: Seniority::default(),
            predicates_paused_until: Cell::default(),
        }
    }

    /// Whether the operations may have to wait. If not, they can be proposed at once, without a queue entry.
    #[inline]
    pub(crate) fn is_contended(
        &self,
        shard: ShardNumber,
        machine: &Machine,
        operations: &[KeyOperation],
        adds: Adds,
    ) -> bool {
        let (queues, locks) = (self.queues.borrow(), machine.transactions().locks());
        if queues.is_empty() && locks.is_empty() {
            return false;
        }
        let queue = queues.get(&shard);
        operations.iter().any(|operation| {
            let mode = mode_of(operation, adds);
            queue.is_some_and(|queue| queue.is_claimed(&operation.key, mode))
                || (with_holders(locks, &operation.key, mode, Some(operation), |it| it.next().is_some())
                    && !matches!(adds, Adds::InEscrow(lane) if passes_reservations(machine, operation, lane)))
        })
    }

    /// Waits until a write outside a transaction may be proposed. The caller drops the guard after proposing.
    pub async fn acquire_for_write(
        self: &Rc<Self>,
        shard: ShardNumber,
        write: &Write,
        deadline: Instant,
    ) -> Result<Guard<H>, Failure> {
        let guard = self.queue_write(shard, write, deadline).await?;
        // The leader may evaluate a patch or a condition on the applied state, which must then include every commit.
        let reads_state = write.needs_resolving() || write.operations.iter().any(|it| it.condition.is_some());
        let is_locked = |replica: &dyn Shard| {
            let locks = replica.machine().transactions().locks();
            write.operations.iter().any(|it| locks.writer(&it.key).is_some())
        };
        if reads_state && self.host.with_shard(shard, is_locked)? {
            self.host.await_proposals(shard, deadline).await?;
        }
        await_fences(&self.host, shard, write.operations.iter(), deadline).await?;
        Ok(guard)
    }

    async fn queue_write(
        self: &Rc<Self>,
        shard: ShardNumber,
        write: &Write,
        deadline: Instant,
    ) -> Result<Guard<H>, Failure> {
        let retried = Retried::write(request_id(&write.request_id));
        let priority = Priority {
            began_ms: self.seniority.resume(retried, self.host.clock_ms()),
            id: Priority::ANONYMOUS,
        };
        let claims = claims_of(&write.operations, [], Adds::Exclusive);
        // Predicates need the values. A stale condition must not end the wait, because the log decides on it.
        let operations: Vec<KeyOperation> =
            write.operations.iter().map(|it| KeyOperation { condition: None, ..it.clone() }).collect();
        let request = Request { shard, priority, claims, conditions: &operations, holding: None, deadline };
        self.acquire(request).await.map_err(|error| {
            self.seniority.suspend(retried, priority.began_ms);
            error.into_failure(|index| &write.operations[index].key)
        })
    }

    /// Makes queries queue for their whole ranges for a while, because a write keeps finding its keys locked.
    pub(crate) fn pause_predicates(&self) {
        self.predicates_paused_until.set(self.host.now() + PREDICATE_WAIT_MAX);
    }

    pub(super) fn admits_predicates(&self) -> bool {
        self.host.now() >= self.predicates_paused_until.get()
    }

    /// The start times of requests whose clients will retry them.
    pub(super) fn seniority(&self) -> &Seniority {
        &self.seniority
    }

    /// Tells the waiters of a shard that it has released a replicated lock.
    pub fn on_unlock(&self, shard: ShardNumber) {
        self.with_queue(shard, |queue| queue.on_unlock());
    }

    /// Waits until no older request and no replicated lock conflicts with the request.
    pub(super) async fn acquire(self: &Rc<Self>, request: Request<'_>) -> Result<Guard<H>, WaitError> {
        self.acquire_while(request, Order::Strict, &Interest::default()).await
    }

    /// Like [`Self::acquire`], if that would neither wait nor fail.
    pub(super) fn try_acquire(self: &Rc<Self>, request: Request<'_>) -> Option<Guard<H>> {
        let Request { shard, priority, claims, conditions, holding, .. } = request;
        let claims = Rc::new(claims);
        let guard = self.enqueue(shard, priority, claims.clone()).ok()?;
        let is_free = |replica: &dyn Shard| {
            replica.is_current()
                && matches!(self.check(replica, &guard, &claims, conditions, holding), Ok(None))
        };
        self.host.inspect(shard, is_free)?.then(|| guard.set_state(State::Running))?;
        Some(guard)
    }

    /// Like [`Self::acquire`], but fails when the caller has gone. Unlike [`Interest::bound`], it adds no timer.
    pub(super) async fn acquire_while(
        self: &Rc<Self>,
        request: Request<'_>,
        order: Order,
        interest: &Interest,
    ) -> Result<Guard<H>, WaitError> {
        let Request { shard, priority, claims, conditions, holding, deadline } = request;
        if !self.host.with_shard(shard, |shard| shard.is_current())? {
            // Wait for the previous leader's last entries, because they may take locks.
            self.host.barrier(shard, deadline).await?;
        }
        let (claims, began) = (Rc::new(claims), self.host.now());
        let mut guard = self.enqueue(shard, priority, claims.clone())?;
        if order == Order::Backfill {
            self.with_queue(shard, |queue| queue.allow_backfill(guard.ticket));
        }
        let mut until = deadline - RESPONSE_MARGIN.min(deadline.since(began) / 10);
        if holding.is_some() {
            until = until.min(began + HOLDING_WAIT_MAX);
        }
        let mut waiting = None;
        loop {
            if order == Order::Backfill {
                self.backfill(&mut guard, &claims);
            }
            let check = |replica: &dyn Shard| self.check(replica, &guard, &claims, conditions, holding);
            let Some(obstacle) = self.host.with_shard(shard, check)?? else {
                guard.set_state(State::Running);
                return Ok(guard);
            };
            let (index, holder, state) = match obstacle {
                Obstacle::Queue { index } => (index, None, State::Queued),
                Obstacle::Locks { index, holders } => {
                    let (holder, state) = self.wound_or_wait(shard, priority, &holders);
                    if self.host.now().since(began) > PREDICATE_WAIT_MAX
                        && self.host.transactions(shard, |it| it.locks().holds_ranges(&holder)) == Some(true)
                    {
                        self.pause_predicates();
                    }
                    (index, Some(holder), state)
                }
            };
            if holding.is_some()
                && self.with_queue(shard, |queue| queue.is_blocked_by_lease(guard.ticket)) == Some(true)
            {
                until = until.min(self.host.now() + HOLDING_LEASE_WAIT_MAX);
            }
            // Do not wait for a transaction in doubt while holding locks: that would make those keys unavailable too.
            let time_left = until.since(self.host.now());
            if time_left.is_zero() || (holding.is_some() && state == State::Parked) {
                return Err(WaitError::Blocked { index, holder });
            }
            if waiting.is_none() && self.with_queue(shard, |queue| queue.has_too_many_waiters()) == Some(true)
            {
                return Err(queue_full().into());
            }
            guard.waited_for.get_or_insert(index);
            guard.set_state(state);
            waiting.get_or_insert_with(|| {
                let by_lease = self.with_queue(shard, |queue| queue.is_blocked_by_lease(guard.ticket));
                WaitTimer::start(
                    &self.host,
                    cause_of_wait(&claims, conditions, index, by_lease == Some(true)),
                )
            });
            // The wait for a replicated lock drives the resolver, so it keeps its interval.
            let is_spaced = claims.is_advisory() && state == State::Queued;
            let waiters = self.with_queue(shard, |queue| queue.waiting()).filter(|_| is_spaced);
            let interval = POLL_INTERVAL.max(POLL_SPACING * waiters.unwrap_or(0) as u32);
            let _elapsed = timeout(self.host.runtime(), time_left.min(interval), guard.wake.notified()).await;
            interest.check()?;
        }
    }

    /// Releases an owner's advisory locks on a shard.
    pub(super) fn release(&self, shard: ShardNumber, owner: Priority) {
        self.with_queue(shard, |queue| queue.set_lease_end(owner, self.host.now()));
    }

    /// Calls a function with the shard's queue. Returns `None` if the queue is empty.
    pub(super) fn with_queue<T>(
        &self,
        shard: ShardNumber,
        use_queue: impl FnOnce(&mut LockQueue) -> T,
    ) -> Option<T> {
        self.queues.borrow_mut().get_mut(&shard).map(use_queue)
    }

    fn enqueue(
        self: &Rc<Self>,
        shard: ShardNumber,
        priority: Priority,
        claims: Rc<WantedLocks>,
    ) -> Result<Guard<H>, Failure> {
        if self.with_queue(shard, |queue| queue.has_capacity_for(&claims)) == Some(false) {
            return Err(queue_full());
        }
        let wake = Notify::new();
        let ticket =
            self.queues.borrow_mut().entry(shard).or_default().insert(priority, claims, wake.clone());
        Ok(Guard { manager: self.clone(), shard, ticket, wake, waited_for: None })
    }

    /// Moves the entry ahead if its keys are idle. A prepared transaction has no entry, and must not be wounded.
    fn backfill(&self, guard: &mut Guard<H>, claims: &WantedLocks) {
        let shard = guard.shard;
        let is_unlocked = |replica: &dyn Shard| {
            lock_obstacle(replica, claims, &[], Lane::any_of(shard), self.host.now()).is_none()
        };
        if self.with_queue(shard, |queue| queue.can_backfill(guard.ticket)) == Some(true)
            && self.host.inspect(shard, is_unlocked) == Some(true)
            && let Some(moved) = self.with_queue(shard, |queue| queue.backfill(guard.ticket)).flatten()
        {
            guard.ticket = moved;
        }
    }

    /// Finds the entry's obstacle, or the reason why it must not wait.
    fn check(
        &self,
        shard: &dyn Shard,
        guard: &Guard<H>,
        claims: &WantedLocks,
        conditions: &[KeyOperation],
        holding: Option<TransactionId>,
    ) -> Result<Option<Obstacle>, WaitError> {
        if !shard.is_leader() {
            return Err(
                Failure::unavailable("the shard's leader changed; this attempt was not applied").into()
            );
        }
        let (machine, locks) = (shard.machine(), shard.machine().transactions().locks());
        if holding.is_some_and(|id| machine.transactions().is_prepared(&id)) {
            // This is a duplicate of a prepare, so the transaction already holds the locks.
            return Ok(None);
        }
        let queued = self.with_queue(guard.shard, |queue| queue.blocked_claim(guard.ticket)).flatten();
        let lane = holding.as_ref().map_or(Lane::any_of(guard.shard), Lane::of);
        let obstacle = queued
            .map(|index| Obstacle::Queue { index })
            .or_else(|| lock_obstacle(shard, claims, conditions, lane, self.host.now()));
        let Some(Obstacle::Queue { index } | Obstacle::Locks { index, .. }) = obstacle else {
            return Ok(None);
        };
        // The range has moved, so the blocking lock would be released on the new shard and not here.
        if claims.keys.get(index).is_some_and(|(key, _)| !machine.ownership().owns_key(key)) {
            return Err(Failure::not_owner().into());
        }
        if let Some(index) = stale_condition(shard, conditions) {
            return Err(WaitError::Stale { index });
        }
        match (holding, locks.freezers().next()) {
            (Some(id), _) if machine.transactions().has_ended(&id, machine.log_time_ms()) => {
                Err(WaitError::Ended)
            }
            // Do not wait for a freeze, because the snapshot is waiting for this transaction's locks on other shards.
            (Some(_), Some(freezer)) => Err(WaitError::Blocked { index, holder: Some(freezer) }),
            (Some(_) | None, _) => Ok(obstacle),
        }
    }

    /// Aborts the younger lock holders, and asks the coordinators of slow older ones for their decision. Returns the
    /// transaction that has held its lock longest, and the waiter's state.
    fn wound_or_wait(
        &self,
        shard: ShardNumber,
        waiter: Priority,
        holders: &[TransactionId],
    ) -> (TransactionId, State) {
        let mut longest = (Duration::ZERO, holders[0]);
        for holder in holders {
            if self.host.inspect(shard, |shard| shard.is_finishing(holder)) == Some(true) {
                continue;
            }
            let age = self.resolver.age(shard, holder);
            longest = longest.max((age, *holder));
            // A freeze ends soon by itself.
            let is_freeze =
                self.host.transactions(shard, |known| known.locks().is_frozen_by(holder)) == Some(true);
            if !is_freeze && waiter < (Priority { began_ms: holder.began_ms, id: holder.number }) {
                self.resolver.resolve(shard, *holder, IfUndecided::Abort);
            } else if age > ASK_AFTER {
                self.resolver.ask_soon(shard);
            }
        }
        let (age, holder) = longest;
        (holder, if age > IN_DOUBT_AFTER { State::Parked } else { State::AwaitingUnlock })
    }
}

impl<H: ResolverHost> Guard<H> {
    /// The index of the first claim that had to wait.
    pub(super) fn waited_for(&self) -> Option<usize> {
        self.waited_for
    }

    pub(super) fn priority(&self) -> Priority {
        self.ticket.priority
    }

    /// Turns the entry into an advisory lock. The owner's other advisory locks on the shard get the same expiry time.
    pub(super) fn lease(&self, duration: Duration) {
        let now = self.manager.host.now();
        self.set_state(State::Leased { since: now, until: now + duration });
        self.manager
            .with_queue(self.shard, |queue| queue.set_lease_end(self.ticket.priority, now + duration));
    }

    /// Waits until an advisory lock is released or expires.
    pub(super) async fn hold(&self) {
        let host = &self.manager.host;
        while let Some(State::Leased { until, .. }) =
            self.manager.with_queue(self.shard, |queue| queue.state(self.ticket)).flatten()
            && until > host.now()
        {
            let _elapsed = timeout(host.runtime(), until.since(host.now()), self.wake.notified()).await;
        }
    }

    fn set_state(&self, state: State) {
        self.manager.with_queue(self.shard, |queue| queue.set_state(self.ticket, state));
    }
}

impl<H: ResolverHost> Drop for Guard<H> {
    fn drop(&mut self) {
        let mut queues = self.manager.queues.borrow_mut();
        let queue = queues.get_mut(&self.shard).expect("the entry is in its queue until now");
        queue.remove(self.ticket);
        if queue.is_empty() {
            queues.remove(&self.shard);
        }
    }
}

/// Counts one wait in the metrics, until it is dropped.
struct WaitTimer<'a, H: ResolverHost> {
    host: &'a H,
    began: Instant,
    cause: (CostKind, Bytes),
}

impl<'a, H: ResolverHost> WaitTimer<'a, H> {
    fn start(host: &'a H, cause: (CostKind, Bytes)) -> Self {
        host.metrics().transactions.begin_lock_wait();
        Self { host, began: host.now(), cause }
    }
}

impl<H: ResolverHost> Drop for WaitTimer<'_, H> {
    fn drop(&mut self) {
        let (now, metrics) = (self.host.now(), self.host.metrics());
        metrics.transactions.end_lock_wait(now.since(self.began));
        metrics.costs.waited(now, self.cause.0, &self.cause.1, now.since(self.began));
    }
}

/// The key, or the start of the range, for which the claim with this index waits, and what the wait suggests about its
/// use. `by_lease`: a read for update holds it.
fn cause_of_wait(
    claims: &WantedLocks,
    operations: &[KeyOperation],
    index: usize,
    by_lease: bool,
) -> (CostKind, Bytes) {
    let Some((key, mode)) = claims.keys.get(index) else {
        let range = claims.ranges.get(index - claims.keys.len());
        return (CostKind::Lock, range.map(|(range, _)| range.start.clone()).unwrap_or_default());
    };
    let kind = match (mode, operations.get(index)) {
        (Mode::Exclusive, _) | (Mode::Write, Some(KeyOperation { condition: Some(_), .. })) => {
            CostKind::Update
        }
        (_, Some(operation)) if operation.action.may_spread() && !by_lease => CostKind::Add,
        _ => CostKind::Lock,
    };
    (kind, key.clone())
}

impl WaitError {
    /// The error of a request that is not retried. `key_at` gives the key, or the start of the range, at an index.
    pub(super) fn into_failure<'k>(self, key_at: impl Fn(usize) -> &'k [u8]) -> Failure {
        match self {
            Self::Blocked { index, holder } => {
                lock_timeout(index, key_at(index), holder.map(|holder| holder.coordinator))
            }
            Self::Stale { .. } | Self::Ended => conflict(),
            Self::Failed(failure) => failure,
        }
    }
}

impl From<Failure> for WaitError {
    fn from(failure: Failure) -> Self {
        Self::Failed(failure)
    }
}

fn queue_full() -> Failure {
    Failure::shed("too many requests are waiting for locks; this attempt was not applied")
}

/// The error for an attempt that lost to another transaction.
pub(super) fn conflict() -> Failure {
    Failure::conflict("conflict with other transactions on the same keys; this attempt was not applied")
}

/// The claims of a write, a prepare or a decision.
pub(super) fn claims_of(
    operations: &[KeyOperation],
    ranges: impl IntoIterator<Item = KeyRange>,
    adds: Adds,
) -> WantedLocks {
    WantedLocks {
        keys: operations.iter().map(|operation| (operation.key.clone(), mode_of(operation, adds))).collect(),
        ranges: ranges.into_iter().map(|range| (range, Mode::Read)).collect(),
        actions: operations.iter().map(|operation| operation.action.clone()).collect(),
        predicates: Vec::new(),
    }
}

/// Returns the index of an operation whose expected version differs from the one that the shard has in memory.
pub(super) fn stale_condition<'a>(
    shard: &dyn Shard,
    operations: impl IntoIterator<Item = &'a KeyOperation>,
) -> Option<usize> {
    operations.into_iter().position(|operation| match operation.condition {
        Some(Condition::Version(expected) | Condition::Unchanged(expected)) => {
            shard.cached_version(&operation.key).is_some_and(|version| version != expected)
        }
        Some(
            Condition::NotVersion(_)
            | Condition::Present
            | Condition::Value(_)
            | Condition::VersionIn(_)
            | Condition::VersionNotIn(_),
        )
        | None => false,
    })
}

fn mode_of(operation: &KeyOperation, adds: Adds) -> Mode {
    match operation.action.is_exclusive() {
        true if adds != Adds::Exclusive && operation.action.is_add() => Mode::Add,
        true => Mode::Write,
        false => Mode::Read,
    }
}

/// Calls `visit` with the transactions whose replicated locks conflict with this use of a key. The iterators are large,
/// so they are lent: combining and returning them would copy them several times for each key.
fn with_holders<T>(
    locks: &LockTable,
    key: &[u8],
    mode: Mode,
    operation: Option<&KeyOperation>,
    visit: impl FnOnce(&mut dyn Iterator<Item = TransactionId>) -> T,
) -> T {
    let written = operation.map_or(Written::Unknown, |it| Written::of(&it.action, |value| value));
    match mode {
        Mode::Write | Mode::Add => visit(&mut locks.blockers(key, written)),
        Mode::Read | Mode::Shared | Mode::Exclusive => visit(&mut locks.holders(key, false)),
    }
}

/// Whether an add's key has reservations, and the state machine would decide on the add without waiting for them.
fn passes_reservations(machine: &Machine, add: &KeyOperation, lane: Lane) -> bool {
    match machine.escrow().verdict(&add.key, &add.action, lane, machine.log_time_ms()) {
        Some(Verdict::Admit | Verdict::Reject(_)) => true,
        Some(Verdict::Wait(_)) | None => false,
    }
}

/// Finds the replicated locks that conflict with the claims. An advisory lock conflicts like a read, because it only
/// needs a current value.
fn lock_obstacle(
    shard: &dyn Shard,
    claims: &WantedLocks,
    operations: &[KeyOperation],
    lane: Lane,
    now: Instant,
) -> Option<Obstacle> {
    let (machine, locks) = (shard.machine(), shard.machine().transactions().locks());
    if locks.is_empty() {
        return None;
    }
    let (mut first, mut holders) = (None, Vec::new());
    let mut record = |index: usize, conflicting: &mut dyn Iterator<Item = TransactionId>| {
        let must_wait = || claims.keys.get(index).is_some_and(|(key, _)| !shard.releases_early(key));
        holders.extend(conflicting.filter(|holder| !shard.is_finishing(holder) || must_wait()));
        first = first.or((!holders.is_empty()).then_some(index));
    };
    for (index, (key, mode)) in claims.keys.iter().enumerate() {
        let shares_key = *mode == Mode::Add
            && operations.get(index).is_some_and(|add| passes_reservations(machine, add, lane))
            && !shard.has_waiter_for(key, now);
        if !shares_key {
            with_holders(locks, key, *mode, operations.get(index), |found| record(index, found));
        }
    }
    for (index, (range, _)) in claims.ranges.iter().enumerate() {
        let writers = machine.transactions().writers_of(range, claims.predicate(index));
        record(claims.keys.len() + index, &mut writers.into_iter());
    }
    holders.sort_unstable();
    holders.dedup();
    first.map(|index| Obstacle::Locks { index, holders })
}
