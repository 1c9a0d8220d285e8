//! Completes transactions that make no progress. A participant with old locks asks the coordinator's shard for the
//! decision, and a coordinator with an old decision delivers it again.
//!
//! While the coordinator's shard is unavailable, a transaction that writes is *in doubt* and keeps its locks. The locks
//! of a snapshot or a read-only transaction expire instead. That is safe because its coordinator accepts the result
//! only within [`READ_WITHIN`] of the first prepare, on the monotonic clock.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use krita_node_api::request::transaction::IfUndecided;
use krita_node_machine::command::step::{Decision, TransactionId};
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_proto::v1::TransactionState;
use krita_runtime::{Instant, Notify, TaskClass};

use crate::transaction::finisher::Finisher;
use crate::transaction::host::{Host, HostExt as _, Shard};
use crate::transaction::wire::{STEP_TIMEOUT, send_step, step_message};

/// The age at which a participant asks for the decision, if a request waits for a lock.
pub(super) const ASK_AFTER: Duration = Duration::from_millis(100);

/// The age at which a participant asks the coordinator to abort an undecided transaction.
const ABORT_AFTER: Duration = Duration::from_secs(1);

/// The age at which a coordinator delivers its decision again.
const REDELIVER_AFTER: Duration = Duration::from_secs(2);

/// The age at which a transaction that still holds locks has most likely lost its coordinator.
pub(super) const IN_DOUBT_AFTER: Duration = Duration::from_secs(2);

/// The longest time from the first lock of a snapshot or a read-only transaction until its last read.
pub(super) const READ_WITHIN: Duration = Duration::from_secs(5);

/// The age at which the locks of a snapshot or a read-only transaction expire. The time beyond [`READ_WITHIN`] is a
/// margin for clocks that run at different rates.
const EXPIRE_AFTER: Duration = Duration::from_secs(10);

const _: () = assert!(EXPIRE_AFTER.as_millis() >= 2 * READ_WITHIN.as_millis());

pub(crate) struct Resolver<H: Host> {
    host: H,
    finisher: Rc<Finisher<H>>,
    wake: Notify,
    /// The shards on which a queued request has waited for a lock since the last pass.
    awaited: RefCell<BTreeSet<ShardNumber>>,
    /// The transactions that a task is resolving, with their shards.
    resolving: RefCell<BTreeSet<(ShardNumber, TransactionId)>>,
    /// When this core first saw each transaction on each shard, as leader or follower. A transaction's own timestamps
    /// do not give its age, because they come from other nodes' clocks.
    first_seen: RefCell<BTreeMap<(ShardNumber, TransactionId), Instant>>,
}

/// A transaction that should have made progress.
enum Overdue {
    Prepared { shard: ShardNumber, transaction: TransactionId, if_undecided: IfUndecided },
    Committed { transaction: TransactionId, participants: Vec<ShardNumber>, decision: Decision },
}

impl<H: Host> Resolver<H> {
    pub(super) fn new(host: H, finisher: Rc<Finisher<H>>) -> Self {
        Self {
            host,
            finisher,
            wake: Notify::new(),
            awaited: RefCell::default(),
            resolving: RefCell::default(),
            first_seen: RefCell::default(),
        }
    }

    /// Starts a pass if any shard of the core has transactions, or had some in the last pass.
    pub(crate) fn tick(&self, has_transactions: bool) {
        if has_transactions || !self.first_seen.borrow().is_empty() {
            self.wake.notify();
        }
    }

    /// Makes the next pass ask for the decisions of the shard's slow transactions, because a request waits for one.
    pub(super) fn ask_soon(&self, shard: ShardNumber) {
        self.awaited.borrow_mut().insert(shard);
    }

    /// Runs until the core ends.
    pub(crate) async fn run(self: Rc<Self>) {
        while !self.host.is_ending() {
            self.wake.notified().await;
            self.finisher.forget_finished();
            self.update_ages();
            let mut overdue = Vec::new();
            self.host.for_each_shard(|shard| self.collect_overdue(shard, &mut overdue));
            self.awaited.take();
            for overdue in overdue {
                match overdue {
                    Overdue::Prepared { shard, transaction, if_undecided } => {
                        self.resolve(shard, transaction, if_undecided)
                    }
                    Overdue::Committed { transaction, participants, decision } => {
                        self.finisher.broadcast(transaction, participants, decision);
                    }
                }
            }
        }
    }

    /// In a new task, asks the coordinator about a transaction that holds locks on `shard`, and finishes it there.
    pub(super) fn resolve(
        self: &Rc<Self>,
        shard: ShardNumber,
        transaction: TransactionId,
        if_undecided: IfUndecided,
    ) {
        if !self.resolving.borrow_mut().insert((shard, transaction)) {
            return;
        }
        let resolver = self.clone();
        self.host.runtime().spawn(TaskClass::Foreground, "settle-transaction", async move {
            if let Some(decision) = resolver.decision_on(shard, transaction, if_undecided).await {
                let deadline = resolver.host.now() + STEP_TIMEOUT;
                // After a failure, a later pass asks again.
                let _ = resolver.finisher.finish(shard, &[(transaction, decision)], deadline).await;
            }
            resolver.resolving.borrow_mut().remove(&(shard, transaction));
        });
    }

    /// Asks the coordinator for its decision. Returns `None` while the transaction is undecided or in doubt.
    async fn decision_on(
        &self,
        shard: ShardNumber,
        transaction: TransactionId,
        if_undecided: IfUndecided,
    ) -> Option<Decision> {
        // A removed coordinator means an abort. A shard is removed only when it can decide nothing more, and all
        // participants have finished its commits.
        if self.host.is_removed(transaction.coordinator) {
            return Some(Decision::Abort);
        }
        let step = v1::transaction_step::Step::Settle(if_undecided == IfUndecided::Abort);
        let request = step_message(transaction.coordinator, &transaction, step, STEP_TIMEOUT);
        let reply = send_step(&self.host, request).await;
        match reply.map(|reply| (reply.state(), reply.version)) {
            Ok((TransactionState::Committed, version)) => Some(Decision::Commit { version }),
            Ok((TransactionState::GivenUp, _)) => Some(Decision::Abort),
            Ok(_) | Err(_) => self.has_expired(shard, &transaction).then_some(Decision::Abort),
        }
    }

    /// How long this core has known the transaction on this shard, to within a tick.
    pub(super) fn age(&self, shard: ShardNumber, transaction: &TransactionId) -> Duration {
        let first_seen = self.first_seen.borrow().get(&(shard, *transaction)).copied();
        first_seen.map_or(Duration::ZERO, |first_seen| self.host.now().since(first_seen))
    }

    /// Whether the transaction writes nothing, and is so old that it has either succeeded or failed.
    fn has_expired(&self, shard: ShardNumber, transaction: &TransactionId) -> bool {
        let is_freeze =
            || self.host.transactions(shard, |known| known.locks().is_frozen_by(transaction)) == Some(true);
        self.age(shard, transaction) > EXPIRE_AFTER && (transaction.read_only || is_freeze())
    }

    fn update_ages(&self) {
        let (now, before) = (self.host.now(), self.first_seen.take());
        let (mut present, mut oldest_lock) = (Vec::new(), now);
        self.host.for_each_shard(|shard| {
            let (number, known) = (ShardNumber(shard.served_by().shard), shard.machine().transactions());
            let ids = known.prepared().chain(known.decided().map(|(transaction, _)| transaction));
            present.extend(ids.map(|id| ((number, id), before.get(&(number, id)).copied().unwrap_or(now))));
            if shard.is_leader() {
                let locked_since = known.prepared().filter_map(|id| before.get(&(number, id)).copied());
                oldest_lock = locked_since.fold(oldest_lock, Instant::min);
            }
        });
        self.host.metrics().transactions.set_oldest_lock_age(now.since(oldest_lock));
        self.first_seen.replace(present.into_iter().collect());
    }

    fn collect_overdue(&self, shard: &dyn Shard, overdue: &mut Vec<Overdue>) {
        if !shard.is_leader() {
            return;
        }
        let (number, known) = (ShardNumber(shard.served_by().shard), shard.machine().transactions());
        let is_awaited = shard.has_waiters() || self.awaited.borrow().contains(&number);
        overdue.extend(known.prepared().filter_map(|transaction| {
            let if_undecided = match self.age(number, &transaction) {
                age if age > ABORT_AFTER => IfUndecided::Abort,
                age if age > ASK_AFTER && is_awaited => IfUndecided::Report,
                _ => return None,
            };
            Some(Overdue::Prepared { shard: number, transaction, if_undecided })
        }));
        overdue.extend(known.decided().filter_map(|(transaction, participants)| {
            let decision =
                known.commit_of(&transaction).filter(|_| self.age(number, &transaction) > REDELIVER_AFTER)?;
            Some(Overdue::Committed { transaction, participants: participants.to_vec(), decision })
        }));
    }
}
