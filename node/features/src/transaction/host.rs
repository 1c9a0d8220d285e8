//! What the transaction components need from the node: the shards on this core, and a way to reach the others.
//! Each component names only the traits that it uses.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_channel::oneshot;
use krita_net::Reservation;
use krita_node_failure::Failure;
use krita_node_machine::command::step::{KeyRange, Step, TransactionId};
use krita_node_machine::command::unique::Clearance;
use krita_node_machine::transactions::Transactions;
use krita_node_machine::unique::{Claim, Demands};
use krita_node_machine::{Machine, Outcome, command};
use krita_node_request::header::Request;
use krita_node_request::metrics::CoreMetrics;
use krita_node_request::queue::layout::Layout;
use krita_node_request::queue::placement::Destination;
use krita_node_request::rejection::refusal_on;
use krita_node_request::validated::transaction::{ScannedRange, Transaction};
use krita_node_request::validated::{ClientRequest, KeyOperation};
use krita_node_shard::replica::proposer::Admitted;
use krita_node_shard::write_rules::{Operations, Origin};
use krita_proto::error::ErrorCode;
use krita_proto::ring::HashRange;
use krita_proto::routing::RangeDigest;
use krita_proto::sharding::{ShardNumber, ShardRing};
use krita_proto::v1;
use krita_runtime::{Instant, Runtime};

use crate::transaction::claimant::Claiming;
use crate::transaction::outbox::Address;
use crate::transaction::shard_reader::ShardReader;

/// A data shard's replica on this core.
pub trait Shard {
    /// The shard, node and core, as responses report them.
    fn served_by(&self) -> v1::ServedBy;

    fn is_leader(&self) -> bool;

    /// Whether the replica has applied everything that earlier leaders committed.
    fn is_current(&self) -> bool;

    /// A key's applied version, or 0 if it is absent. Returns `None` if that needs a disk read or the key has a TTL,
    /// or if clients may already have read its next version.
    fn cached_version(&self, key: &[u8]) -> Option<u64>;

    /// Whether the transaction's finish is proposed, so that its locks end before any further proposal is applied.
    fn is_finishing(&self, transaction: &TransactionId) -> bool;

    /// Whether a request may acquire the key while a finishing transaction still has it locked.
    fn releases_early(&self, key: &[u8]) -> bool;

    /// Whether an unapplied entry may write one of these keys, or lock it for writing.
    fn has_proposed_write(&self, is_wanted: &dyn Fn(&[u8]) -> bool) -> bool;

    /// The applied state.
    fn machine(&self) -> &Machine;

    /// The log time that the next command would get.
    fn next_log_time_ms(&self, now: Instant, clock_ms: u64) -> u64;

    /// Whether this replica has led the shard since `then`, without a jump in log time.
    fn has_steady_log_time_since(&self, then: Instant) -> bool;

    /// Whether a read waits for a lock.
    fn has_waiters(&self) -> bool;

    /// Whether a read of this key, or a write that was already proposed, waits for a lock. A scan counts only once it
    /// starves.
    fn has_waiter_for(&self, key: &[u8], now: Instant) -> bool;

    /// Whether a scan over one of these keys has waited for so long that no new lock may be granted there.
    fn has_starving_scan(&self, operations: &[KeyOperation], now: Instant) -> bool;

    /// Whether no new lock may be granted on these keys and ranges: they include an overdue lease that waits for its
    /// sweep, or a split or a merge waits for the existing locks to end.
    fn refuses_locks(&self, operations: &[KeyOperation], ranges: &[KeyRange], now: Instant) -> bool;
}

/// Receives the outcome of a proposed step. The sender is dropped if the replica is closed first.
pub(crate) type Proposal = oneshot::Receiver<Result<Outcome, Failure>>;

/// The core's runtime, and what the node knows about its cluster.
pub trait Environment: Clone + 'static {
    fn runtime(&self) -> &Runtime;

    fn now(&self) -> Instant {
        self.runtime().now()
    }

    fn metrics(&self) -> &CoreMetrics;

    /// The cluster's feature version.
    fn feature(&self) -> u32;

    /// Which shard owns which hash range, as far as this node knows.
    fn ring(&self) -> Result<Arc<ShardRing>, Failure>;

    /// Whether the shard existed and was removed, which implies that it had no lock and no decision left. Returns false
    /// for a shard that this node does not know yet.
    fn is_removed(&self, shard: ShardNumber) -> bool;

    /// The node's clock for the log, in milliseconds since 1970.
    fn clock_ms(&self) -> u64;
}

/// The data shards on this core.
pub trait LocalShards: Environment {
    /// Inspects a data shard. Returns `None` if the shard has no replica on this core.
    fn inspect<T>(&self, shard: ShardNumber, inspect: impl FnOnce(&dyn Shard) -> T) -> Option<T>;

    /// Proposes a step. Returns `None` if the shard has no replica on this core.
    fn propose(
        &self,
        shard: ShardNumber,
        request: ClientRequest,
        operations: Vec<command::Operation>,
        step: Step,
        deadline: Instant,
    ) -> Option<Proposal>;

    /// Waits until everything that has been proposed to the shard is applied.
    async fn await_proposals(&self, shard: ShardNumber, deadline: Instant) -> Result<(), Failure>;

    /// Waits until the shard has applied everything that was acknowledged before the call.
    async fn barrier(&self, shard: ShardNumber, deadline: Instant) -> Result<(), Failure>;

    /// Like [`Self::inspect`], but fails if the shard has no replica on this core.
    fn with_shard<T>(&self, shard: ShardNumber, inspect: impl FnOnce(&dyn Shard) -> T) -> Result<T, Failure> {
        self.inspect(shard, inspect).ok_or_else(shard_left)
    }

    fn transactions<T>(&self, shard: ShardNumber, inspect: impl FnOnce(&Transactions) -> T) -> Option<T> {
        self.inspect(shard, |shard| inspect(shard.machine().transactions()))
    }

    /// Fails unless the shard owns the range, as of its last applied entry. Ownership can change afterwards, so a step
    /// must still name its scope.
    fn check_owns(&self, shard: ShardNumber, range: HashRange) -> Result<(), Failure> {
        let owns = self.with_shard(shard, |shard| shard.machine().ownership().owns(range))?;
        if owns { Ok(()) } else { Err(Failure::not_owner()) }
    }

    /// The log time that the shard's next command would get.
    fn log_time_ms(&self, shard: ShardNumber) -> u64 {
        let (now, clock_ms) = (self.now(), self.clock_ms());
        self.inspect(shard, |shard| shard.next_log_time_ms(now, clock_ms)).unwrap_or(clock_ms)
    }

    /// Whether the shard has the capacity to remember the transaction.
    fn admits(&self, shard: ShardNumber, transaction: &TransactionId) -> bool {
        let log_time_ms = self.log_time_ms(shard);
        self.transactions(shard, |known| known.admits(transaction, log_time_ms)) != Some(false)
    }

    /// The error for an outcome that applied nothing.
    fn refusal(&self, shard: ShardNumber, outcome: &Outcome) -> Failure {
        self.inspect(shard, |shard| refusal_on(shard.machine(), outcome)).unwrap_or_else(shard_left)
    }

    /// Proposes a step and waits for its outcome.
    async fn execute(
        &self,
        shard: ShardNumber,
        request: ClientRequest,
        operations: Vec<command::Operation>,
        step: Step,
        deadline: Instant,
    ) -> Result<Outcome, Failure> {
        outcome_of(self.propose(shard, request, operations, step, deadline)).await
    }
}

/// Sends requests to the leaders of their shards.
pub trait RequestSender: Environment {
    /// Sends a request to the leader of its shard, on any node, and returns the encoded response.
    async fn send(&self, request: Request) -> Result<Bytes, Failure>;

    /// Like [`Self::send`], for one of many requests that a task starts together. Those for one node share a bundle.
    async fn fan_out(&self, request: Request) -> Result<Bytes, Failure>;

    /// Reads keys as a client would.
    async fn get(&self, batch: &v1::Batch) -> Result<v1::BatchReply, Failure>;

    /// Reads a page of a query as a client would.
    async fn query(&self, query: &v1::Query) -> Result<v1::QueryReply, Failure>;
}

/// Carries the steps of two-phase commit to other cores.
pub trait StepTransport: Environment {
    /// Like [`RequestSender::send`], for a step. `timeout` is the time that is left for it.
    async fn send_step(&self, step: v1::TransactionStep, timeout: Duration) -> Result<Bytes, Failure>;

    /// The core that seems to lead the shard; `None` if none is known, or a batch cannot reach it. `hint` is the node
    /// that another has named as the leader.
    fn leader_address(&self, shard: ShardNumber, hint: Option<u32>) -> Option<Address>;

    /// Sends a batch to another core. If it has certainly not been sent, returns its steps.
    fn send_batch(&self, to: Address, batch: v1::StepBatch) -> Result<(), Vec<v1::NumberedStep>>;

    /// Makes the core end a round, once its ready tasks have run.
    fn request_round(&self);
}

/// Reads ranges of this core's shards.
pub trait RangeReads: LocalShards {
    /// Reads this core's shards without locks; `None` if they have no views, as in the scripts.
    fn reader(&self) -> Option<&ShardReader>;

    /// Queries replicas of this core.
    async fn query_here(&self, request: v1::QueryShards) -> Result<v1::QueryShardsReply, Failure>;

    /// Digests the keys in `part` of each range, which the transaction has locked. It does not read the range of a
    /// query.
    async fn digest_ranges(
        &self,
        shard: ShardNumber,
        transaction: &TransactionId,
        part: HashRange,
        ranges: &[ScannedRange],
    ) -> Result<Vec<RangeDigest>, Failure>;
}

/// Finds the other holders of unique values.
pub trait UniqueChecks: LocalShards + RequestSender {
    /// Checks a shard's operations against its indexes that are unique per hash tag. Returns the clearance for their
    /// entry, and the values that the caller must still claim. With [`Claiming::Separately`], that is all of them.
    async fn check_per_tag(
        &self,
        shard: ShardNumber,
        operations: &[KeyOperation],
        claiming: Claiming,
    ) -> Result<(Clearance, Demands), Failure>;

    /// The claims that other keys imply on the wanted values of probed indexes, as of `version` or later. This core
    /// must lead the shard of those values.
    async fn rivals(
        &self,
        shard: ShardNumber,
        demands: &Demands,
        version: u64,
    ) -> Result<Vec<Claim>, Failure>;
}

/// What the resolver needs, and so the lock manager, which calls it.
pub trait ResolverHost: LocalShards + StepTransport {
    /// Whether the core is shutting down.
    fn is_ending(&self) -> bool;

    /// Inspects every data shard on this core, in order.
    fn for_each_shard(&self, inspect: impl FnMut(&dyn Shard));
}

/// What a participant needs to prepare a transaction.
pub trait ParticipantHost: ResolverHost + RangeReads + UniqueChecks {
    /// Fails if [`Self::admit`] would fail for any values. A request calls this before it waits or takes locks.
    fn check<'a>(
        &self,
        shard: ShardNumber,
        origin: Origin<'_>,
        operations: impl Operations<'a>,
    ) -> Result<(), Failure>;

    /// Checks every rule for operations that are about to be proposed to the shard.
    fn admit(
        &self,
        shard: ShardNumber,
        origin: Origin<'_>,
        operations: &[KeyOperation],
    ) -> Result<Admitted, Failure>;

    /// Replaces conditions on values by conditions on versions, or fails with the first that does not hold.
    /// Fails with [`part_moved`] if the shard does not own the keys.
    async fn resolve_conditions(
        &self,
        shard: ShardNumber,
        operations: Vec<KeyOperation>,
        deadline: Instant,
    ) -> Result<Vec<KeyOperation>, Failure>;
}

/// What a coordinator needs, which is also a participant.
pub trait CoordinatorHost: ParticipantHost {
    type Registration;

    /// Marks a copy of the transaction as able to commit, until the result is dropped.
    fn register(&self, shard: ShardNumber, transaction: &Transaction) -> Self::Registration;

    /// The outcome of an applied copy of the transaction. `None` proves nothing.
    async fn outcome(
        &self,
        shard: ShardNumber,
        transaction: &Transaction,
        deadline: Instant,
    ) -> Result<Option<Outcome>, Failure>;

    /// Returns the outcome of another copy of the transaction, once no copy is in flight. If there is none, returns
    /// `failure`. The caller must have dropped its registration and its locks.
    async fn refuse(
        &self,
        shard: ShardNumber,
        transaction: &Transaction,
        failure: Failure,
        deadline: Instant,
    ) -> Result<Outcome, Failure>;

    /// Takes bytes from the core's budget for patched values, if they are free now.
    fn try_reserve_patched(&self, bytes: usize) -> Option<Reservation>;

    /// Where a shard that this core leads can store a number of jobs that an attempt sends to a fixed partition.
    fn job_destination(&self, attempt: &TransactionId, fixed: &Layout, jobs: usize) -> Option<Destination>;
}

/// Waits for the outcome of [`LocalShards::propose`].
pub(super) async fn outcome_of(proposal: Option<Proposal>) -> Result<Outcome, Failure> {
    proposal.ok_or_else(shard_left)?.await.unwrap_or_else(shard_closed)
}

/// The result of a [`Proposal`] whose sender was dropped.
pub(super) fn shard_closed(_: oneshot::Canceled) -> Result<Outcome, Failure> {
    Err(Failure::unknown_outcome("the shard was closed"))
}

pub(crate) fn shard_left() -> Failure {
    Failure::unavailable("the shard is no longer on this core")
}

/// The error for a step whose shard, addressed by number, does not own the step's keys or hash range. It is not a
/// redirect, because no other replica of the shard owns them either. The sender must plan again.
pub(crate) fn part_moved() -> Failure {
    Failure::new(
        ErrorCode::RangeMoved,
        "a hash range is moving to another shard; this attempt was not applied",
    )
}

/// A duration as the `timeout_ms` of a request. Never 0, which would mean the default.
pub(crate) fn timeout_ms(timeout: Duration) -> u32 {
    u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX).max(1)
}
