//! The second phase of two-phase commit: delivers a decision to the participants, and applies one on a local shard.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{Either, join_all};
use krita_node_api::request::ClientRequest;
use krita_node_base::failure::Failure;
use krita_node_machine::command::step::{Decision, SHARDS_MAX, Step, TransactionId};
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_proto::v1::TransactionState;
use krita_runtime::{Backoff, Clock as _, Instant, Spawn as _, TaskClass};

use crate::transaction::freezes::Freezes;
use crate::transaction::host::{Host, HostExt as _, shard_left};
use crate::transaction::wire::{STEP_TIMEOUT, fan_out_step, send_step, step_message};

/// How many times a decision is sent before it is left to the resolver, and the pause after each attempt.
const ATTEMPTS_MAX: u32 = 5;
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(2), Duration::from_millis(512)).with_factor(4);

/// A decision for at least this many participants is sent in bundles. Fewer are rarely on the same node.
const FAN_OUT_MIN: usize = 3;

pub(super) struct Finisher<H: Host> {
    host: H,
    freezes: Rc<Freezes>,
    /// The transactions whose decision a task is delivering.
    delivering: RefCell<BTreeSet<TransactionId>>,
    /// Commits that all participants have finished, by coordinator shard.
    finished: RefCell<BTreeMap<ShardNumber, Vec<TransactionId>>>,
}

impl<H: Host> Finisher<H> {
    pub(super) fn new(host: H, freezes: Rc<Freezes>) -> Self {
        Self { host, freezes, delivering: RefCell::default(), finished: RefCell::default() }
    }

    /// Delivers a decision to the participants, in a new task.
    pub(super) fn broadcast(
        self: &Rc<Self>,
        id: TransactionId,
        participants: Vec<ShardNumber>,
        decision: Decision,
    ) {
        if participants.is_empty() || !self.delivering.borrow_mut().insert(id) {
            return;
        }
        let finisher = self.clone();
        self.host.runtime().spawn(TaskClass::Foreground, "finish-transaction", async move {
            if finisher.deliver(id, participants, decision).await && decision.commits() {
                finisher.finished.borrow_mut().entry(id.coordinator).or_default().push(id);
            }
            finisher.delivering.borrow_mut().remove(&id);
        });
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
                let step = v1::transaction_step::Step::Commit(decision.commits());
                let message = step_message(*shard, &id, step, STEP_TIMEOUT);
                let message = v1::TransactionStep { commit_version: decision.version(), ..message };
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

    /// Applies or discards the prepared writes on a shard that this core leads, and releases the locks.
    pub(super) async fn finish(
        &self,
        shard: ShardNumber,
        transaction: TransactionId,
        decision: Decision,
        deadline: Instant,
    ) -> Result<(), Failure> {
        // A new leader may not have applied its predecessor's prepare yet.
        self.host.barrier(shard, deadline).await?;
        let prepared = self.host.transactions(shard, |known| known.prepared_writes(&transaction));
        let operations = match (prepared.ok_or_else(shard_left)?, decision.commits()) {
            (None, true) => return Ok(()),
            (Some(writes), true) => writes,
            // The shard has no capacity to record the abort. If the prepare arrives late, the resolver asks the
            // coordinator.
            (None, false) if !self.host.admits(shard, &transaction) => return Ok(()),
            // An abort is recorded even without a prepare, which may still arrive.
            (_, false) => Vec::new(),
        };
        let step = Step::Finish { transaction, decision };
        self.host.execute(shard, ClientRequest::default(), operations, step, deadline).await?;
        self.freezes.end(transaction, self.host.now());
        Ok(())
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
