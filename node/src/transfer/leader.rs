//! A task's access to the replica that leads a shard, for at most one term.

use std::rc::Rc;
use std::time::Duration;

use krita_engine::PinnedView;
use krita_node_api::request::ClientRequest;
use krita_node_base::failure::Failure;
use krita_node_machine::command::Operation;
use krita_node_machine::command::step::Step;
use krita_node_machine::command::transfer::{TransferAction, TransferId, TransferStep};
use krita_node_machine::{Machine, Outcome};
use krita_raft::Term;
use krita_runtime::{Instant, Runtime};

use crate::replica::Replica;
use crate::replica::proposals::Stamp;
use crate::replica::reads::read_failure;
use crate::transfer::Transfers;

/// How long a step of the leader's own may take.
pub(super) const STEP_TIMEOUT: Duration = Duration::from_secs(5);

/// Every method fails once the term has ended.
pub(super) struct Leader<R: Runtime> {
    pub(super) transfers: Rc<Transfers<R>>,
    shard: u32,
    term: Term,
}

/// The state machine, if the replica leads a data shard and has applied everything that earlier leaders committed.
pub(super) fn led_machine<R: Runtime>(replica: &Replica<R>) -> Option<&Machine> {
    let is_led = replica.is_leader() && replica.lifecycle().may_serve() && replica.is_current();
    replica.machine().data().filter(|_| is_led)
}

/// Pins the shard as it is now.
pub(super) fn pin<R: Runtime>(replica: &Replica<R>) -> Result<PinnedView<R>, Failure> {
    replica.store().pinned(replica.engine_shard()).map_err(|error| read_failure(&error))
}

impl<R: Runtime> Leader<R> {
    pub(super) fn new(transfers: Rc<Transfers<R>>, replica: &Replica<R>) -> Self {
        Self { transfers, shard: replica.shard(), term: replica.raft().term() }
    }

    pub(super) fn shard(&self) -> u32 {
        self.shard
    }

    pub(super) fn term(&self) -> Term {
        self.term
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

    pub(super) fn inspect<T>(&self, read: impl FnOnce(&Replica<R>, &Machine) -> T) -> Result<T, Failure> {
        let read = |replica: &Replica<R>| {
            let is_valid = replica.raft().term() == self.term && !self.transfers.lifecycle.is_ending();
            led_machine(replica).filter(|_| is_valid).map(|machine| read(replica, machine))
        };
        self.transfers.replicas.inspect(self.shard, read).flatten().ok_or_else(deposed)
    }

    pub(super) fn change<T>(&self, change: impl FnOnce(&mut Replica<R>) -> T) -> Result<T, Failure> {
        self.inspect(|_, _| ())?;
        self.transfers.replicas.with_replica(self.shard, change).ok_or_else(deposed)
    }

    /// Waits until the replica has applied everything that was acknowledged before, by any leader.
    pub(super) async fn confirm(&self, deadline: Instant) -> Result<(), Failure> {
        let (replicas, now) = (&self.transfers.replicas, self.now());
        let confirmed =
            replicas.with_replica(self.shard, |replica| replica.confirm_leadership(now, deadline));
        let as_of = confirmed.ok_or_else(deposed)?.await.map_err(|_| deposed())??;
        self.inspect(|replica, _| as_of.check(replica.source()))?
    }

    pub(super) fn slice_count(&self) -> Result<u32, Failure> {
        Ok(self.transfers.replicas.cluster().ok_or_else(deposed)?.slice_count())
    }

    /// Proposes a step without operations to this shard, and waits until it is applied.
    pub(super) async fn commit(&self, id: TransferId, action: TransferAction) -> Result<Outcome, Failure> {
        let step = TransferStep { id, shard: self.shard, slice_count: self.slice_count()?, action };
        self.commit_with(step, Vec::new(), self.now() + STEP_TIMEOUT).await
    }

    /// The same for any step.
    pub(super) async fn commit_with(
        &self,
        step: TransferStep,
        puts: Vec<Operation>,
        deadline: Instant,
    ) -> Result<Outcome, Failure> {
        let Transfers { clock, meta, .. } = &*self.transfers;
        let stamp = Stamp { now: self.now(), clock_ms: clock.now_ms(), feature: meta.feature() };
        let outcome = self.change(|replica| {
            replica.propose_step(stamp, ClientRequest::default(), puts, Step::Transfer(step), deadline)
        })?;
        outcome.await.map_err(|_| deposed())?
    }
}

pub(super) fn deposed() -> Failure {
    Failure::unavailable("this replica no longer leads the shard")
}
