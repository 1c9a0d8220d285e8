//! The part of expiry that is local to one replica, on the replica's core: what reads see, when the next key is due,
//! and the timers of leases. `krita_node_features::expiry` has the tasks that use it, and `krita_node_machine::expiry`
//! the replicated part.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_engine::{Change, Deadline, Space};
use krita_node_machine::Machine;
use krita_node_machine::command::Sweep;
use krita_node_machine::command::step::{KeyRange, Step};
use krita_node_machine::command::transfer::TransferAction;
use krita_node_machine::expiry::{Queue, parse_queue_item};
use krita_node_machine::transactions::Transactions;
use krita_node_request::validated::{ClientRequest, KeyOperation};
use krita_proto::sharding::ShardNumber;
use krita_runtime::{Instant, Notify};

use crate::replica::Replica;
use crate::replica::blocked::Blocked;
use crate::replica::proposals::Stamp;
use crate::replica::proposer::PendingOutcome;
use crate::replica::state::ShardState;

mod ending_leases;
mod lease_timers;
mod lease_tracker;
pub(super) mod live_keys;
mod read_time;

use ending_leases::EndingLeases;
use lease_tracker::CHECKPOINT_TIMEOUT;
pub use lease_tracker::LeaseTracker;
use read_time::LockTimes;
pub use read_time::{Basis, Obstacle, Postponed, ReadTime};

/// How long the proposer of a sweep waits for its outcome.
const SWEEP_TIMEOUT: Duration = Duration::from_secs(2);

/// What a replica knows about its deadlines, beyond the replicated state.
pub struct Deadlines {
    /// The earliest item of each queue; indexed by [`Queue`].
    earliest: [Earliest; Queue::ALL.len()],
    ending: EndingLeases,
}

/// A lower bound on the log times of a queue's items. The bound is the lesser of the two fields.
#[derive(Clone, Copy, Default)]
struct Earliest {
    /// The bound for the items that existed when the sweeper last began to read the queue.
    read_ms: u64,
    /// The bound for the items inserted since that read began.
    inserted_ms: u64,
}

/// The reads of one core that have stopped at an expiring key and must be returned to their replicas. The limit on
/// requests in flight bounds their number.
#[derive(Default)]
pub struct PostponedReads {
    reads: RefCell<Vec<(ShardNumber, Blocked, Postponed)>>,
    added: Notify,
}

impl PostponedReads {
    pub(super) fn push(&self, shard: ShardNumber, read: Blocked, postponed: Postponed) {
        self.reads.borrow_mut().push((shard, read, postponed));
        self.added.notify();
    }

    /// Waits for reads, and returns them with their shards. Only one task may wait.
    pub async fn take(&self) -> Vec<(ShardNumber, Blocked, Postponed)> {
        self.added.notified().await;
        self.reads.take()
    }
}

impl Deadlines {
    /// Creates the deadlines for a state that was restored from a checkpoint or a Raft snapshot, in which any key may
    /// be due.
    pub(super) fn new() -> Self {
        Self { earliest: Default::default(), ending: EndingLeases::default() }
    }

    /// Called when the sweeper starts to read the queue. Returns a log time below which the queue has no item.
    pub fn begin_reading_queue(&mut self, queue: Queue) -> u64 {
        let read_ms = self.earliest_ms(queue);
        self.earliest[queue as usize] = Earliest { read_ms, inserted_ms: u64::MAX };
        read_ms
    }

    /// Records the log time of the first item that the sweeper found; `None` if the queue was empty.
    pub fn end_reading_queue(&mut self, queue: Queue, first_ms: Option<u64>) {
        self.earliest[queue as usize].read_ms = first_ms.unwrap_or(u64::MAX);
    }

    /// Whether locking these keys and ranges would postpone the end of an overdue lease.
    pub fn has_ending_lease(&self, operations: &[KeyOperation], ranges: &[KeyRange], now: Instant) -> bool {
        self.ending.overlaps(operations.iter().map(|operation| &operation.key), ranges, now)
    }

    /// Returns what a read must wait for before it pins a view. It must wait now, because the later pages of that view
    /// cannot wait for the log.
    pub(super) fn obstacle_to_pinning(&self, time: &ReadTime) -> Option<Postponed> {
        time.obstacle_to_pinning(self.earliest_ms(Queue::Ttls))
    }

    /// Records the changes of a command that is being applied.
    pub(super) fn observe(
        &mut self,
        changes: &[Change],
        leases: &RefCell<LeaseTracker>,
        now: impl Fn() -> Instant,
    ) {
        for change in changes {
            match change {
                Change::Put { key, deadline, .. } | Change::Renew { key, deadline }
                    if deadline.is_lease() =>
                {
                    leases.borrow_mut().observe_renewal(*deadline, now());
                    self.ending.remove(key);
                }
                Change::Delete { key } => self.ending.remove(key),
                Change::Insert { space, key, .. } => self.observe_insert(*space, key),
                Change::Put { .. }
                | Change::Renew { .. }
                | Change::Computed { .. }
                | Change::Touch { .. }
                | Change::Remove { .. }
                | Change::Trim { .. }
                | Change::DeleteRange { .. }
                | Change::DeleteWhere { .. } => {}
            }
        }
    }

    /// Like [`Self::observe`], for a transfer step that `machine` has applied.
    pub(super) fn observe_transfer(
        &mut self,
        action: &TransferAction,
        changes: &[Change],
        machine: &Machine,
        leases: &RefCell<LeaseTracker>,
        now: Instant,
    ) {
        for change in changes {
            if let Change::Insert { space, key, .. } = change {
                self.observe_insert(*space, key);
            }
        }
        leases.borrow_mut().observe_transfer(action, changes, machine, now);
    }

    fn observe_insert(&mut self, space: Space, key: &Bytes) {
        let queue = Queue::ALL.into_iter().find(|queue| queue.space() == space);
        if let Some((queue, (at_ms, _))) = queue.and_then(|queue| Some((queue, parse_queue_item(key)?))) {
            let earliest = &mut self.earliest[queue as usize];
            earliest.inserted_ms = earliest.inserted_ms.min(at_ms);
        }
    }

    fn earliest_ms(&self, queue: Queue) -> u64 {
        let Earliest { read_ms, inserted_ms } = self.earliest[queue as usize];
        read_ms.min(inserted_ms)
    }
}

impl ShardState {
    /// The remaining time of a lease on the monotonic clock, in milliseconds; 0 for any other key. It is never 0 for a
    /// lease that is being imported, because the source may renew it and hand it over before a sweep is applied.
    pub fn lease_remaining_ms(&self, key: &[u8], deadline: Deadline, now: Instant) -> u32 {
        if !deadline.is_lease() {
            return 0;
        }
        let is_owned = self.machine.data().is_some_and(|machine| machine.ownership().owns_key(key));
        let remaining_ms = self.source.leases.borrow().remaining_ms(deadline, now);
        remaining_ms.max(u32::from(!is_owned))
    }

    /// The time of a read of these keys from the current state.
    #[inline]
    pub(super) fn time_of_keys<'a>(&self, basis: Basis, keys: impl Iterator<Item = &'a Bytes>) -> ReadTime {
        match self.machine.has_deadlines() {
            true => self.read_time(basis, |transactions| LockTimes::of_keys(transactions, keys)),
            false => ReadTime::default(),
        }
    }

    /// The time of a read of this range from the current state.
    pub fn time_of_range(&self, basis: Basis, range: &KeyRange) -> ReadTime {
        match self.machine.has_deadlines() {
            true => self.read_time(basis, |transactions| LockTimes::of_range(transactions, range)),
            false => ReadTime::default(),
        }
    }

    /// Whether the obstacle still blocks a read.
    pub(super) fn is_obstacle(&self, obstacle: Obstacle) -> bool {
        match obstacle {
            Obstacle::LogTime(time_ms) => self.machine.log_time_ms() < time_ms,
            Obstacle::Lock(holder) => self.machine.is_prepared(&holder),
        }
    }

    fn read_time(&self, basis: Basis, locks_of: impl FnOnce(&Transactions) -> LockTimes) -> ReadTime {
        let transactions = self.machine.transactions().filter(|known| !known.locks().is_empty());
        let lock_of = |number| transactions?.prepared().find(|id| id.number == number);
        let applied_ms = self.machine.log_time_ms();
        let now = || (applied_ms, Basis::Since(self.log_time_now(self.source.runtime.now())));
        let (evaluated_ms, basis) = match basis {
            Basis::Now => now(),
            Basis::Since(_) | Basis::Applied => (applied_ms, basis),
            Basis::Lock(number) => {
                let lock = lock_of(number).and_then(|id| transactions?.lock_time(&id));
                lock.map_or_else(now, |lock| (lock.at_ms, basis))
            }
        };
        ReadTime {
            evaluated_ms,
            basis,
            locks: transactions.map(locks_of).map(Rc::new),
            ..ReadTime::default()
        }
    }
}

impl Replica {
    /// A lower bound on the log time of the queue's first item, if this replica leads and that time has come; 0 if the
    /// queue has not been read yet.
    pub fn due_since_ms(&self, queue: Queue, now: Instant) -> Option<u64> {
        let earliest_ms = self.state.deadlines.earliest_ms(queue);
        let may_sweep = self.state.machine.has_deadlines() && self.is_leader() && self.lifecycle.may_serve();
        (may_sweep && earliest_ms <= self.state.log_time_now(now)).then_some(earliest_ms)
    }

    /// Whether some key may have a deadline at most `margin_ms` after the current log time.
    pub fn may_expire_within(&self, now: Instant, margin_ms: u64) -> bool {
        let until_ms = self.state.log_time_now(now) + margin_ms;
        self.state.machine.has_deadlines()
            && Queue::ALL.into_iter().any(|queue| self.state.deadlines.earliest_ms(queue) <= until_ms)
    }

    /// Whether this replica leads a shard that may have leases, and should propose a lease checkpoint.
    pub fn is_lease_checkpoint_due(&self, now: Instant) -> bool {
        let earliest_ms = self.state.deadlines.earliest_ms(Queue::Leases);
        if earliest_ms == u64::MAX || !self.led_machine().is_some_and(Machine::has_deadlines) {
            return false;
        }
        let until_first_due = Duration::from_millis(earliest_ms.saturating_sub(self.state.log_time_now(now)));
        self.state.source.leases.borrow().is_checkpoint_due(self.raft().term(), until_first_due, now)
    }

    /// Proposes a lease checkpoint. If it is lost, the next one covers its time too.
    pub fn propose_lease_checkpoint(&mut self, stamp: Stamp) {
        let step = self.state.source.leases.borrow_mut().begin_checkpoint(self.raft().term(), stamp.now);
        let deadline = stamp.now + CHECKPOINT_TIMEOUT;
        drop(self.proposer().propose_step(stamp, ClientRequest::default(), Vec::new(), step, deadline));
    }

    /// Proposes a sweep, and rejects new locks on the leases that it ends.
    pub fn propose_sweep(&mut self, stamp: Stamp, sweep: Sweep) -> PendingOutcome {
        self.state.deadlines.ending.record(&sweep, stamp.now);
        let deadline = stamp.now + SWEEP_TIMEOUT;
        self.proposer().propose_step(
            stamp,
            ClientRequest::default(),
            Vec::new(),
            Step::Expire(sweep),
            deadline,
        )
    }

    /// Blocks a read until its obstacle is gone. If the obstacle is log time, a single entry advances it for all such
    /// reads.
    pub fn postpone(&mut self, stamp: Stamp, read: Blocked, postponed: Postponed) {
        // Only an entry can remove the obstacle.
        if let Some(failure) = self.health().stall_failure() {
            return read.fail(failure);
        }
        let proposed_ms = self.role.as_ref().map_or(0, |role| role.sweep_proposed_ms);
        if let Obstacle::LogTime(time_ms) = postponed.obstacle
            && time_ms > proposed_ms.max(self.state.machine.log_time_ms())
        {
            let stamp = Stamp { clock_ms: stamp.clock_ms.max(time_ms), ..stamp };
            if let Ok(Some(Err(failure))) = self.propose_sweep(stamp, Sweep::default()).try_recv() {
                return read.fail(failure);
            }
            if let Some(role) = &mut self.role {
                role.sweep_proposed_ms = stamp.clock_ms;
            }
        }
        self.replier().resume_or_block(read, postponed);
    }
}
