//! Drives cross-shard transactions on one core. `krita_node_machine::transactions` has the protocol and its correctness
//! argument.
//!
//! | component | job |
//! |---|---|
//! | [`Coordinator`] | takes a client's transaction through prepare, decide and finish |
//! | [`Participant`] | executes one step on a shard that this core leads |
//! | `Outbox` | carries the prepares, votes and finishes of a round to other cores, in one batch for each |
//! | [`LockManager`] | orders the requests that wait for keys, by wound-wait |
//! | [`ReadForUpdate`] | grants advisory locks to read-modify-write transactions |
//! | [`ShardReader`] | checks a shard's ranges without locks, for transactions that commit in one entry |
//! | [`SnapshotReads`] | reads hot keys from a shared snapshot, so that their writers do not wait |
//! | [`Resolver`] | completes transactions whose coordinator has crashed or fallen silent |
//!
//! Hash ranges move between shards, and the node's ring may be stale. Every step that depends on what a shard owns
//! therefore has keys or a scope, which the shard's state machine checks. A rejected attempt is planned again.
//!
//! They reach shards only through the traits in `host`, so the scripts in `scripts/` run them without a node.
//! Nothing here is durable: a new leader finds all that it needs in the shard's state machine.

use std::rc::Rc;

use krita_net::MemoryBudget;
use krita_node_shard::peers::PeerCore;
use krita_proto::v1;

mod attempt;
mod busy_keys;
mod cancellations;
mod cells;
pub(crate) mod claimant;
mod coordinator;
mod credits;
#[cfg(test)]
mod entry_tests;
mod finisher;
mod gets;
mod host;
mod jobs;
mod lanes;
mod listing;
mod lock_manager;
mod lock_queue;
mod outages;
mod outbox;
mod participant;
mod patches;
mod prepare;
mod query_checks;
mod query_locks;
mod range_order;
mod read_for_update;
mod read_only;
mod resolver;
#[cfg(test)]
mod scripts;
mod seniority;
mod settle;
mod shard_reader;
mod snapshot_reads;
pub mod snapshot_views;
mod strategy;
mod totals;
mod unique_values;
mod wire;

pub(crate) use coordinator::Coordinator;
pub(crate) use host::{
    CoordinatorHost, LocalShards, ParticipantHost, Proposal, RangeReads, ResolverHost, Shard, StepTransport,
    UniqueChecks, part_moved, shard_left, timeout_ms,
};
pub use host::{Environment, RequestSender};
pub(crate) use lock_manager::{Adds, Guard, LockManager};
pub use outbox::Address;
pub(crate) use participant::Participant;
pub(crate) use read_for_update::ReadForUpdate;
pub(crate) use resolver::Resolver;
pub use settle::settle_write;
pub(crate) use shard_reader::ShardReader;
pub use snapshot_reads::Snapshot;
pub(crate) use snapshot_reads::SnapshotReads;
pub(crate) use wire::{body_of, decode_reply};
pub use wire::{close_snapshot, fan_out_to_part, release_locks, send};

/// The transaction components of one core, connected to each other.
pub struct TransactionService<H: CoordinatorHost> {
    pub host: H,
    pub coordinator: Rc<Coordinator<H>>,
    pub participant: Rc<Participant<H>>,
    pub locks: Rc<LockManager<H>>,
    pub read_for_update: Rc<ReadForUpdate<H>>,
    pub resolver: Rc<Resolver<H>>,
    pub snapshot_reads: Rc<SnapshotReads<H>>,
    outbox: Rc<outbox::Outbox<H>>,
}

impl<H: CoordinatorHost> TransactionService<H> {
    pub fn new(host: H, memory: &MemoryBudget) -> Self {
        let outbox = Rc::new(outbox::Outbox::new(host.clone()));
        let finisher = Rc::new(finisher::Finisher::new(host.clone(), outbox.clone()));
        let resolver = Rc::new(Resolver::new(host.clone(), finisher.clone()));
        let locks = Rc::new(LockManager::new(host.clone(), resolver.clone()));
        let participant = Rc::new(Participant::new(
            host.clone(),
            locks.clone(),
            finisher.clone(),
            resolver.clone(),
            outbox.clone(),
        ));
        let snapshot_reads = Rc::new(SnapshotReads::new(host.clone()));
        Self {
            coordinator: Rc::new(Coordinator::new(
                host.clone(),
                locks.clone(),
                finisher,
                participant.clone(),
                outbox.clone(),
                snapshot_reads.clone(),
            )),
            snapshot_reads,
            participant,
            read_for_update: Rc::new(ReadForUpdate::new(host.clone(), locks.clone(), memory)),
            locks,
            resolver,
            outbox,
            host,
        }
    }

    /// Executes the steps of a batch, and completes those that it responds to. The replicas must not be borrowed.
    pub fn receive(&self, from: Address, batch: v1::StepBatch) {
        batch.responses.into_iter().for_each(|response| self.outbox.on_response(response));
        for v1::NumberedStep { number, step } in batch.steps {
            self.participant.receive(outbox::Caller { address: from, number }, step.unwrap_or_default());
        }
    }

    /// Called before the core emits its replicas' output. Proposes the steps that it has for its own shards.
    pub fn begin_round(&self) {
        // A step can cause a response, but a response causes no step, so this ends.
        while let Some(batch) = self.outbox.take_own() {
            self.receive(Address::Here, batch);
        }
    }

    /// Called after the core has applied the committed entries. Sends their votes, and the round's steps.
    pub fn end_round(&self) {
        self.participant.respond_to_applied();
        self.begin_round();
        self.outbox.flush();
    }

    /// `lost` are the cores whose connections have failed since the last tick.
    pub fn tick(&self, has_transactions: bool, lost: &[PeerCore]) {
        // A proposal can fail without a round, for example at its deadline.
        self.participant.respond_to_applied();
        self.outbox.tick(lost);
        self.resolver.tick(has_transactions);
    }
}
