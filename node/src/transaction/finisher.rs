//! The second phase of two-phase commit: delivers a decision to the participants, and applies one on a local shard.
//!
//! A decision is queued for each participant, and a task sends that shard's queue once the ready tasks have run.
//! The transactions that were decided together thus share a task and a request, and a lone one waits for nothing.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::Either;
use krita_node_api::request::ClientRequest;
use krita_node_api::request::transaction::{DECISIONS_MAX, id_to_wire};
use krita_node_base::failure::Failure;
use krita_node_machine::command::step::{Decision, SHARDS_MAX, Step, TransactionId};
use krita_node_machine::transactions::Transactions;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_proto::v1::TransactionState;
use krita_runtime::{Backoff, Instant, TaskClass, join_all};

use crate::transaction::freezes::Freezes;
use crate::transaction::host::{Host, HostExt as _, outcome_of, shard_left};
use crate::transaction::wire::{STEP_TIMEOUT, fan_out_step, send_step, step_message};

/// How many times a decision is sent before it is left to the resolver, and the pause after each attempt.
const ATTEMPTS_MAX: u32 = 5;
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(2), Duration::from_millis(512)).with_factor(4);

/// A decision for at least this many participants is sent in bundles, and joins no batch. Fewer are rarely on the same
/// node.
const FAN_OUT_MIN: usize = 3;

pub(super) struct Finisher<H: Host> {
    host: H,
    freezes: Rc<Freezes>,
    /// The transactions whose decision is being delivered.
    delivering: RefCell<BTreeMap<TransactionId, Delivery>>,
    /// The decisions that wait for the task of their participant, in the order in which they were made.
    queued: RefCell<BTreeMap<ShardNumber, Vec<(TransactionId, Decision)>>>,
    /// Commits that all participants have finished, by coordinator shard.
    finished: RefCell<BTreeMap<ShardNumber, Vec<TransactionId>>>,
}

/// The progress of one decision.
struct Delivery {
    /// The number of participants for which the delivery has not ended. Never 0.
    pending: usize,
    /// Whether this is a commit, and every participant has finished for which the delivery has ended.
    may_forget: bool,
}

impl<H: Host> Finisher<H> {
    pub(super) fn new(host: H, freezes: Rc<Freezes>) -> Self {
        let (delivering, queued, finished) = Default::default();
        Self { host, freezes, delivering, queued, finished }
    }

    /// Delivers a decision to the participants, in other tasks.
    pub(super) fn broadcast(
        self: &Rc<Self>,
        id: TransactionId,
        participants: Vec<ShardNumber>,
        decision: Decision,
    ) {
        if participants.is_empty() || self.delivering.borrow().contains_key(&id) {
            return;
        }
        let delivery = Delivery { pending: participants.len(), may_forget: decision.commits() };
        self.delivering.borrow_mut().insert(id, delivery);
        if participants.len() >= FAN_OUT_MIN {
            return self.deliver_alone(id, participants, decision);
        }
        for shard in participants {
            let mut queued = self.queued.borrow_mut();
            let batch = queued.entry(shard).or_default();
            batch.push((id, decision));
            if batch.len() == 1 {
                drop(queued);
                let flush = self.clone().flush(shard);
                self.host.runtime().spawn(TaskClass::Foreground, "finish-transactions", flush);
            }
        }
    }

    /// Delivers the decisions that are queued for a shard. If a batch fails, each of its decisions is retried alone.
    async fn flush(self: Rc<Self>, shard: ShardNumber) {
        let queued = self.queued.borrow_mut().remove(&shard).unwrap_or_default();
        for batch in queued.chunks(DECISIONS_MAX) {
            let has_finished = self.deliver_batch(shard, batch).await;
            for &(id, decision) in batch {
                match has_finished {
                    true => self.end_delivery(id, 1, true),
                    false => self.deliver_alone(id, vec![shard], decision),
                }
            }
        }
    }

    /// Returns whether the shard has finished all of the transactions.
    async fn deliver_batch(&self, shard: ShardNumber, batch: &[(TransactionId, Decision)]) -> bool {
        if self.host.is_removed(shard) {
            return true;
        }
        if self.host.leads(shard) {
            return self.finish(shard, batch, self.host.now() + STEP_TIMEOUT).await.is_ok();
        }
        let (&(id, decision), more) = batch.split_first().expect("a batch is not empty");
        let to_wire = |(id, decision): &(TransactionId, Decision)| v1::TransactionDecision {
            transaction: Some(id_to_wire(id)),
            commit: decision.commits(),
            commit_version: decision.version(),
        };
        let more_decisions = more.iter().map(to_wire).collect();
        let message = v1::TransactionStep { more_decisions, ..decision_message(shard, &id, decision) };
        // An earlier release finishes only the first transaction.
        send_step(&self.host, message).await.is_ok_and(|reply| {
            reply.state() == TransactionState::Finished && reply.more_finished as usize == more.len()
        })
    }

    /// Delivers one decision in a new task, with retries.
    fn deliver_alone(self: &Rc<Self>, id: TransactionId, participants: Vec<ShardNumber>, decision: Decision) {
        let finisher = self.clone();
        self.host.runtime().spawn(TaskClass::Foreground, "finish-transaction", async move {
            let count = participants.len();
            let have_finished = finisher.deliver(id, participants, decision).await;
            finisher.end_delivery(id, count, have_finished);
        });
    }

    /// Records that the delivery to this many participants has ended.
    fn end_delivery(&self, id: TransactionId, participants: usize, have_finished: bool) {
        let mut delivering = self.delivering.borrow_mut();
        let Entry::Occupied(mut entry) = delivering.entry(id) else {
            unreachable!("{id:?} is being delivered")
        };
        let delivery = entry.get_mut();
        delivery.pending -= participants;
        delivery.may_forget &= have_finished;
        if delivery.pending == 0 && entry.remove().may_forget {
            self.finished.borrow_mut().entry(id.coordinator).or_default().push(id);
        }
    }

    /// Returns whether every participant has finished.
    async fn deliver(
        &self,
        id: TransactionId,
        mut participants: Vec<ShardNumber>,
        decision: Decision,
    ) -> bool {
        for attempt in 1..=ATTEMPTS_MAX {
            // A shard is removed only after all its locks are released.
            participants.retain(|shard| !self.host.is_removed(*shard));
            let fans_out = participants.len() >= FAN_OUT_MIN;
            let requests = participants.iter().map(|shard| {
                let message = decision_message(*shard, &id, decision);
                match fans_out {
                    true => Either::Left(fan_out_step(&self.host, message)),
                    false => Either::Right(send_step(&self.host, message)),
                }
            });
            let mut replies = join_all(requests).await.into_iter();
            participants.retain(
                |_| !matches!(replies.next(), Some(Ok(reply)) if reply.state() == TransactionState::Finished),
            );
            if participants.is_empty() {
                return true;
            }
            self.host.runtime().sleep(BACKOFF.delay(attempt)).await;
        }
        false
    }

    /// Applies or discards prepared writes on a shard that this core leads, and releases their locks. The entries are
    /// proposed together, in order. After an error, some of the transactions may not be finished.
    pub(super) async fn finish(
        &self,
        shard: ShardNumber,
        decisions: &[(TransactionId, Decision)],
        deadline: Instant,
    ) -> Result<(), Failure> {
        let are_prepared = |known: &Transactions| decisions.iter().all(|(id, _)| known.is_prepared(id));
        if self.host.transactions(shard, are_prepared) != Some(true) {
            // A new leader may not have applied its predecessor's prepare yet.
            self.host.barrier(shard, deadline).await?;
        }
        let mut proposals = Vec::with_capacity(decisions.len());
        for &(transaction, decision) in decisions {
            let prepared = self.host.transactions(shard, |known| known.prepared_writes(&transaction));
            let operations = match (prepared.ok_or_else(shard_left)?, decision.commits()) {
                (None, true) => continue,
                (Some(writes), true) => writes,
                // The shard has no capacity to record the abort. If the prepare arrives late, the resolver asks the
                // coordinator.
                (None, false) if !self.host.admits(shard, &transaction) => continue,
                // An abort is recorded even without a prepare, which may still arrive.
                (_, false) => Vec::new(),
            };
            let step = Step::Finish { transaction, decision };
            let proposal = self.host.propose(shard, ClientRequest::default(), operations, step, deadline);
            proposals.push((transaction, proposal));
        }
        let mut result = Ok(());
        for (transaction, proposal) in proposals {
            match outcome_of(proposal).await {
                Ok(_) => self.freezes.end(transaction, self.host.now()),
                Err(failure) => result = Err(failure),
            }
        }
        result
    }

    /// Proposes to delete the decisions that all participants have finished. If a proposal is lost, the resolver
    /// delivers those decisions again.
    pub(super) fn forget_finished(&self) {
        for (shard, transactions) in self.finished.take() {
            for chunk in transactions.chunks(SHARDS_MAX) {
                let (step, deadline) = (Step::Forget(chunk.to_vec()), self.host.now() + STEP_TIMEOUT);
                drop(self.host.propose(shard, ClientRequest::default(), Vec::new(), step, deadline));
            }
        }
    }
}

fn decision_message(shard: ShardNumber, id: &TransactionId, decision: Decision) -> v1::TransactionStep {
    let step = v1::transaction_step::Step::Commit(decision.commits());
    v1::TransactionStep { commit_version: decision.version(), ..step_message(shard, id, step, STEP_TIMEOUT) }
}
