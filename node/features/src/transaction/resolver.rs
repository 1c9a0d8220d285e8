//! Completes transactions that make no progress. A participant with old locks asks the coordinator's shard for the
//! decision, and a coordinator with an old decision delivers it again. The coordinator aborts an undecided
//! transaction only if it is not working on it, because aborting slow transactions would add to an overload.
//!
//! While the coordinator's shard is unavailable, a transaction is *in doubt* and keeps its locks.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use krita_node_machine::command::step::{Decision, TransactionId};
use krita_node_request::validated::transaction::IfUndecided;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_proto::v1::TransactionState;
use krita_runtime::{Instant, Notify, Rate, TaskClass};

use crate::transaction::finisher::Finisher;
use crate::transaction::host::{ResolverHost, Shard};
use crate::transaction::wire::{STEP_TIMEOUT, send_step, step_message};

/// The age at which a participant asks for the decision, if a request waits for a lock.
pub(super) const ASK_AFTER: Duration = Duration::from_millis(100);

/// The age at which a participant asks for the decision in any case.
const OVERDUE_AFTER: Duration = Duration::from_secs(1);

/// The age at which a participant demands an abort, if a request waits for a lock. A client's attempt lasts longer.
const ABORT_AFTER: Duration = Duration::from_millis(1_500);

// A waiter must not treat a transaction as in doubt before its abort was demanded.
const _: () = assert!(ABORT_AFTER.as_millis() < IN_DOUBT_AFTER.as_millis());

/// The time until the next pass grows with the transactions that a pass has visited and resolved, so the resolver's
/// share of the CPU stays small under any load.
const VISIT_RATE: Rate = Rate::one_per(Duration::from_micros(10));
const RESOLVE_RATE: Rate = Rate::one_per(Duration::from_millis(1));
const PASS_INTERVAL_MAX: Duration = Duration::from_millis(500);

/// The age at which a coordinator delivers its decision again.
const REDELIVER_AFTER: Duration = Duration::from_secs(2);

/// The age at which a transaction that still holds locks has most likely lost its coordinator.
pub(super) const IN_DOUBT_AFTER: Duration = Duration::from_secs(2);

pub struct Resolver<H: ResolverHost> {
    host: H,
    finisher: Rc<Finisher<H>>,
    wake: Notify,
    /// The shards on which a queued request has waited for a lock since the last pass.
    awaited: RefCell<BTreeSet<ShardNumber>>,
    /// The transactions that a task is resolving, with their shards.
    resolving: RefCell<BTreeSet<(ShardNumber, TransactionId)>>,
    /// When this core first saw each transaction on each shard, as leader or follower. A transaction's own timestamps
    /// do not give its age, because they come from other nodes' clocks.
    first_seen: RefCell<BTreeMap<ShardNumber, FirstSeen>>,
    next_pass: Cell<Instant>,
}

/// The transactions of one shard, in the order of their ids. At least one list is not empty.
#[derive(Default)]
struct FirstSeen {
    prepared: Vec<(TransactionId, Instant)>,
    decided: Vec<(TransactionId, Instant)>,
}

/// A transaction that should have made progress.
enum Overdue {
    Prepared { shard: ShardNumber, transaction: TransactionId, if_undecided: IfUndecided },
    Committed { transaction: TransactionId, participants: Vec<ShardNumber>, decision: Decision },
}

impl<H: ResolverHost> Resolver<H> {
    pub(super) fn new(host: H, finisher: Rc<Finisher<H>>) -> Self {
        Self {
            host,
            finisher,
            wake: Notify::new(),
            awaited: RefCell::default(),
            resolving: RefCell::default(),
            first_seen: RefCell::default(),
            next_pass: Cell::default(),
        }
    }

    /// Starts a pass if any shard of the core has transactions, or had some in the last pass.
    pub fn tick(&self, has_transactions: bool) {
        if has_transactions || !self.first_seen.borrow().is_empty() {
            self.wake.notify();
        }
    }

    /// Makes the next pass ask for the decisions of the shard's slow transactions, because a request waits for one.
    pub(super) fn ask_soon(&self, shard: ShardNumber) {
        self.awaited.borrow_mut().insert(shard);
    }

    /// Runs until the core ends.
    pub async fn run(self: Rc<Self>) {
        while !self.host.is_ending() {
            self.wake.notified().await;
            self.finisher.forget_finished();
            if self.host.now() < self.next_pass.get() {
                continue;
            }
            for overdue in self.pass() {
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
            if let Some(decision) = resolver.decision_on(transaction, if_undecided).await {
                let deadline = resolver.host.now() + STEP_TIMEOUT;
                // After a failure, a later pass asks again.
                let _ = resolver.finisher.finish(shard, transaction, decision, deadline).await;
            }
            resolver.resolving.borrow_mut().remove(&(shard, transaction));
        });
    }

    /// Asks the coordinator for its decision. Returns `None` while the transaction is undecided or in doubt.
    async fn decision_on(&self, transaction: TransactionId, if_undecided: IfUndecided) -> Option<Decision> {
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
            Ok(_) | Err(_) => None,
        }
    }

    /// How long this shard has had the locks or the decision of a transaction, since the first pass that saw them.
    pub(super) fn age(&self, shard: ShardNumber, transaction: &TransactionId) -> Duration {
        let first_seen = self.first_seen.borrow();
        let mut lists = first_seen.get(&shard).into_iter().flat_map(|seen| [&seen.prepared, &seen.decided]);
        let since =
            lists.find_map(|it| Some(it[it.binary_search_by_key(transaction, |(id, _)| *id).ok()?].1));
        since.map_or(Duration::ZERO, |since| self.host.now().since(since))
    }

    /// Updates the ages, schedules the next pass, and returns the overdue transactions.
    fn pass(&self) -> Vec<Overdue> {
        let now = self.host.now();
        let mut before = self.first_seen.take();
        let (mut overdue, mut visited, mut oldest_lock) = (Vec::new(), 0, now);
        self.host.for_each_shard(|shard| {
            let (number, known) = (ShardNumber(shard.served_by().shard), shard.machine().transactions());
            let mut seen = before.remove(&number).unwrap_or_default();
            update(&mut seen.prepared, known.prepared(), now);
            update(&mut seen.decided, known.decided().map(|(id, _)| id), now);
            if seen.prepared.is_empty() && seen.decided.is_empty() {
                return;
            }
            visited += seen.prepared.len() + seen.decided.len();
            if shard.is_leader() {
                oldest_lock = seen.prepared.iter().map(|(_, since)| *since).fold(oldest_lock, Instant::min);
                self.collect_overdue(shard, &seen, now, &mut overdue);
            }
            self.first_seen.borrow_mut().insert(number, seen);
        });
        self.awaited.take();
        self.host.metrics().transactions.set_oldest_lock_age(now.since(oldest_lock));
        let interval = VISIT_RATE.cost(visited as u64) + RESOLVE_RATE.cost(overdue.len() as u64);
        self.next_pass.set(now + interval.min(PASS_INTERVAL_MAX));
        overdue
    }

    fn collect_overdue(&self, shard: &dyn Shard, seen: &FirstSeen, now: Instant, overdue: &mut Vec<Overdue>) {
        let (number, known) = (ShardNumber(shard.served_by().shard), shard.machine().transactions());
        let is_awaited = shard.has_waiters() || self.awaited.borrow().contains(&number);
        overdue.extend(seen.prepared.iter().filter_map(|&(transaction, since)| {
            let if_undecided = match now.since(since) {
                age if age > ABORT_AFTER && is_awaited => IfUndecided::Abort,
                age if age > OVERDUE_AFTER || (age > ASK_AFTER && is_awaited) => IfUndecided::Report,
                _ => return None,
            };
            Some(Overdue::Prepared { shard: number, transaction, if_undecided })
        }));
        let old =
            known.decided().zip(&seen.decided).filter(|(_, (_, since))| now.since(*since) > REDELIVER_AFTER);
        overdue.extend(old.filter_map(|((transaction, participants), _)| {
            let decision = known.commit_of(&transaction)?;
            Some(Overdue::Committed { transaction, participants: participants.to_vec(), decision })
        }));
    }
}

/// Makes `seen` list exactly the `present` transactions. Both are sorted, so this needs no search.
fn update(
    seen: &mut Vec<(TransactionId, Instant)>,
    present: impl Iterator<Item = TransactionId>,
    now: Instant,
) {
    let mut before = std::mem::take(seen).into_iter().peekable();
    seen.extend(present.map(|id| {
        while before.next_if(|(ended, _)| *ended < id).is_some() {}
        before.next_if(|(known, _)| *known == id).unwrap_or((id, now))
    }));
}
