//! The second phase of two-phase commit: delivers a decision to the participants, and applies one on a local shard.
//!
//! A decision is sent once. If it is lost, the [resolver](super::resolver) of the participant asks for it, and that of
//! the coordinator delivers it again.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::rc::Rc;

use krita_node_failure::Failure;
use krita_node_machine::command::step::{Decision, SHARDS_MAX, Step, TransactionId};
use krita_node_request::validated::ClientRequest;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_proto::v1::TransactionState;
use krita_runtime::Instant;

use crate::transaction::host::{LocalShards, Proposal, StepTransport, outcome_of, shard_left};
use crate::transaction::outbox::Outbox;
use crate::transaction::wire::{STEP_TIMEOUT, step_message};

pub(super) struct Finisher<H: LocalShards + StepTransport> {
    host: H,
    outbox: Rc<Outbox<H>>,
    deliveries: Rc<RefCell<Deliveries>>,
}

#[derive(Default)]
struct Deliveries {
    in_progress: BTreeMap<TransactionId, Delivery>,
    /// Commits that all participants have finished, by coordinator shard.
    finished: BTreeMap<ShardNumber, Vec<TransactionId>>,
}

/// The progress of one decision.
struct Delivery {
    /// The number of participants that have not responded. Never 0.
    pending: usize,
    /// Whether this is a commit, and every participant that has responded has finished.
    may_forget: bool,
}

impl Deliveries {
    /// Records the response of one participant.
    fn record(&mut self, id: TransactionId, has_finished: bool) {
        let Entry::Occupied(mut entry) = self.in_progress.entry(id) else {
            unreachable!("{id:?} is being delivered")
        };
        let delivery = entry.get_mut();
        delivery.pending -= 1;
        delivery.may_forget &= has_finished;
        if delivery.pending == 0 && entry.remove().may_forget {
            self.finished.entry(id.coordinator).or_default().push(id);
        }
    }
}

impl<H: LocalShards + StepTransport> Finisher<H> {
    pub(super) fn new(host: H, outbox: Rc<Outbox<H>>) -> Self {
        Self { host, outbox, deliveries: Rc::default() }
    }

    /// Sends a decision to the participants, unless it is on its way to them.
    pub(super) fn broadcast(&self, id: TransactionId, participants: Vec<ShardNumber>, decision: Decision) {
        if participants.is_empty() || self.deliveries.borrow().in_progress.contains_key(&id) {
            return;
        }
        let delivery = Delivery { pending: participants.len(), may_forget: decision.commits() };
        self.deliveries.borrow_mut().in_progress.insert(id, delivery);
        for shard in participants {
            // A shard is removed only after all its locks are released.
            if self.host.is_removed(shard) {
                self.deliveries.borrow_mut().record(id, true);
                continue;
            }
            let deliveries = self.deliveries.clone();
            self.outbox.send(decision_message(shard, &id, decision), move |response| {
                let has_finished = response.is_ok_and(|reply| reply.state() == TransactionState::Finished);
                deliveries.borrow_mut().record(id, has_finished);
            });
        }
    }

    /// Applies or discards prepared writes on a shard that this core leads, and releases their locks.
    pub(super) async fn finish(
        &self,
        shard: ShardNumber,
        transaction: TransactionId,
        decision: Decision,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let is_prepared = || self.host.transactions(shard, |known| known.is_prepared(&transaction));
        if is_prepared() != Some(true) {
            // A new leader may not have applied its predecessor's prepare yet.
            self.host.barrier(shard, deadline).await?;
        }
        // An abort is recorded even without a prepare, which may still arrive. If the shard has no capacity for that,
        // the resolver asks the coordinator about a late prepare.
        if is_prepared().ok_or_else(shard_left)?
            || (!decision.commits() && self.host.admits(shard, &transaction))
        {
            outcome_of(self.propose(shard, transaction, decision, deadline)).await?;
        }
        Ok(())
    }

    /// Proposes one finish. For a commit, the shard must have applied the transaction's prepare.
    pub(super) fn propose(
        &self,
        shard: ShardNumber,
        transaction: TransactionId,
        decision: Decision,
        deadline: Instant,
    ) -> Option<Proposal> {
        let operations = match decision {
            Decision::Abort => Vec::new(),
            Decision::Commit { .. } => {
                let writes = self.host.transactions(shard, |known| known.prepared_writes(&transaction))?;
                writes.expect("a commit without its writes would lose them")
            }
        };
        let step = Step::Finish { transaction, decision };
        self.host.propose(shard, ClientRequest::default(), operations, step, deadline)
    }

    /// Proposes to delete the decisions that all participants have finished. If a proposal is lost, the resolver
    /// delivers those decisions again.
    pub(super) fn forget_finished(&self) {
        let finished = std::mem::take(&mut self.deliveries.borrow_mut().finished);
        for (shard, transactions) in finished {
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
