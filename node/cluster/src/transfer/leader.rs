//! A task's access to the replica that leads a shard, for at most one term.

use std::rc::Rc;
use std::time::Duration;

use krita_engine::PinnedView;
use krita_node_failure::Failure;
use krita_node_machine::command::Operation;
use krita_node_machine::command::step::Step;
use krita_node_machine::command::transfer::{TransferAction, TransferId, TransferStep};
use krita_node_machine::{Machine, Outcome};
use krita_node_shard::handles::leader_handle::{LeaderTerm, deposed};
use krita_node_shard::replica::Replica;
use krita_node_shard::replica::reads::read_failure;
use krita_proto::sharding::ShardNumber;
use krita_raft::Term;
use krita_runtime::Instant;

use crate::transfer::Transfers;

/// The timeout of a step that the leader proposes to its own shard.
pub(super) const STEP_TIMEOUT: Duration = Duration::from_secs(5);

/// A [`LeaderTerm`] whose methods also fail while the replica cannot serve as the leader, and once the core ends.
pub(super) struct Leader {
    pub(super) transfers: Rc<Transfers>,
    pub(super) term: LeaderTerm,
}

/// Pins a view of the shard's current state.
pub(super) fn pin(replica: &Replica) -> Result<PinnedView, Failure> {
    replica.store().pinned(replica.engine_shard()).map_err(|error| read_failure(&error))
}

impl Leader {
    pub(super) fn new(transfers: Rc<Transfers>, replica: &Replica) -> Self {
        Self { term: transfers.leader.term_of(replica), transfers }
    }

    pub(super) fn shard(&self) -> ShardNumber {
        self.term.shard()
    }

    pub(super) fn term(&self) -> Term {
        self.term.term()
    }

    pub(super) fn now(&self) -> Instant {
        self.transfers.runtime.now()
    }

    /// Lets the core's other tasks run, for at least this long.
    pub(super) async fn rest(&self, duration: Duration) {
        match duration.is_zero() {
            true => self.transfers.runtime.pause().await,
            false => self.transfers.runtime.sleep(duration).await,
        }
    }

    pub(super) fn inspect<T>(&self, read: impl FnOnce(&Replica, &Machine) -> T) -> Result<T, Failure> {
        let is_running = !self.transfers.lifecycle.is_ending();
        let read = |replica: &Replica| Some(read(replica, replica.led_machine().filter(|_| is_running)?));
        self.term.inspect(read)?.ok_or_else(deposed)
    }

    pub(super) fn change<T>(&self, change: impl FnOnce(&mut Replica) -> T) -> Result<T, Failure> {
        self.inspect(|_, _| ())?;
        self.term.change(change)
    }

    /// Waits until the replica has applied everything that any leader acknowledged before this call.
    pub(super) async fn confirm(&self, deadline: Instant) -> Result<(), Failure> {
        let (replicas, now) = (&self.transfers.replicas, self.now());
        let confirmed =
            replicas.with_replica(self.shard(), |replica| replica.reads().confirm_leadership(now, deadline));
        let as_of = confirmed.ok_or_else(deposed)?.await.map_err(|_| deposed())??;
        self.inspect(|replica, _| as_of.check(replica.source()))?
    }

    pub(super) fn slice_count(&self) -> Result<u32, Failure> {
        Ok(self.transfers.replicas.cluster().ok_or_else(deposed)?.slice_count())
    }

    /// Proposes a step without operations to this shard, and waits until it is applied.
    pub(super) async fn commit(&self, id: TransferId, action: TransferAction) -> Result<Outcome, Failure> {
        let step = TransferStep { id, shard: self.shard(), slice_count: self.slice_count()?, action };
        self.commit_with(step, Vec::new(), self.now() + STEP_TIMEOUT).await
    }

    /// Proposes any step to this shard, and waits until it is applied.
    pub(super) async fn commit_with(
        &self,
        step: TransferStep,
        puts: Vec<Operation>,
        deadline: Instant,
    ) -> Result<Outcome, Failure> {
        self.inspect(|_, _| ())?;
        self.term.commit(Step::Transfer(step), puts, deadline).await
    }
}
