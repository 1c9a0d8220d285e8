//! Runs the reads with `prove` on the leader's core: batches of gets, pages of scans and a shard's parts of queries.
//!
//! The leader confirms the read, pins a view, and reads. If a prepared write could change the answer, it waits once,
//! and reads a new view. The wait stops no writer, so the second answer may be unsettled too, and the reader then takes
//! a cut. [`crate::replica::proofs`] decides what the proof says.

use std::rc::Rc;
use std::time::Duration;

use futures_channel::oneshot;
use krita_node_failure::Failure;
use krita_node_request::MetaView;
use krita_node_request::access::admit_point_in_time;
use krita_proto::error::ErrorCode;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_raft::Term;
use krita_runtime::{Instant, Runtime, timeout};

use crate::handles::ReplicaSet;
use crate::replica::Replica;
use crate::replica::expiry::{Basis, Obstacle, Postponed};
use crate::replica::proofs::Scope;
use crate::replica::reads::{AsOf, Stopped, barrier_after};
use crate::replica::source::{ReadSource, ShardView};

/// A read waits for prepared writes for at most this long, and for at most a quarter of its remaining time.
const WAIT_MAX: Duration = Duration::from_millis(100);

type Barrier = oneshot::Receiver<Result<AsOf, Failure>>;

enum Confirmation {
    Now(AsOf),
    Later(Barrier),
}

/// One read of one shard.
pub struct Prover<'a> {
    pub runtime: &'a Runtime,
    pub replicas: &'a ReplicaSet,
    pub meta: &'a MetaView,
    pub shard: ShardNumber,
    pub scope: Scope<'a>,
    pub deadline: Instant,
}

impl Prover<'_> {
    /// Returns an answer of `read`, with its proof. `read` is first polled at the instant at which its view is pinned.
    /// A read of a range must flag the view's prepared writes that could change its answer.
    pub async fn run<T>(
        &self,
        read: impl AsyncFn(&Rc<ReadSource>, &ShardView) -> Result<T, Stopped>,
    ) -> Result<(T, v1::ReadProof), Failure> {
        let as_of = match self.confirm()? {
            Confirmation::Now(as_of) => as_of,
            Confirmation::Later(barrier) => {
                let unconfirmed = || Failure::unavailable("no quorum confirmed the read within its deadline");
                self.pass(barrier, self.deadline).await.ok_or_else(unconfirmed)??
            }
        };
        let (mut basis, mut has_waited) = (Basis::Now, false);
        // Only an expiring key causes more than two rounds, and the deadline ends each wait for one.
        loop {
            // The state is at least as new as when the read was confirmed, so no round needs another confirmation.
            let (source, view, term) = self.pin(as_of, basis)?;
            let holder_to_await = || view.prepared.holder_to_await().filter(|_| !has_waited);
            // Gets know their writes before they read. They thus reserve the memory for their response only once.
            let holder = match holder_to_await() {
                Some(holder) => holder,
                None => match read(&source, &view).await {
                    Ok(answer) => match holder_to_await() {
                        Some(holder) => holder,
                        None => return Ok((answer, self.scope.proof(&source, &view, term))),
                    },
                    Err(Stopped::Failed(failure)) => return Err(failure),
                    Err(Stopped::Postponed(postponed)) => {
                        drop(view);
                        let barrier = barrier_after(&source, postponed, self.deadline);
                        self.pass(barrier, self.deadline).await.ok_or_else(Failure::deadline)??;
                        basis = postponed.basis;
                        continue;
                    }
                },
            };
            drop(view);
            let now = self.runtime.now();
            let until = now + WAIT_MAX.min(self.deadline.since(now) / 4);
            let barrier =
                barrier_after(&source, Postponed { obstacle: Obstacle::Lock(holder), basis }, until);
            // However the wait ends, the next view shows whether the write is still prepared.
            drop(self.pass(barrier, until).await);
            has_waited = true;
        }
    }

    fn confirm(&self) -> Result<Confirmation, Failure> {
        let mut serving = self.replicas.serving_mut();
        let replica = serving.as_mut().and_then(|serving| serving.replicas.get_mut(self.shard));
        let replica = replica.filter(|it| !it.lifecycle().is_removing()).ok_or_else(no_replica)?;
        let (now, deadline) = (self.runtime.now(), self.deadline);
        let mut barrier = match self.scope {
            Scope::Gets(gets) => replica.reads().confirm_reads(now, deadline, gets, []),
            Scope::Range(range) => replica.reads().confirm_reads(now, deadline, &[], [range]),
        };
        if let Ok(Some(confirmed)) = barrier.try_recv() {
            return confirmed.map(Confirmation::Now);
        }
        self.replicas.mark_dirty(replica);
        Ok(Confirmation::Later(barrier))
    }

    fn pin(&self, as_of: AsOf, basis: Basis) -> Result<(Rc<ReadSource>, ShardView, Term), Failure> {
        // The node that has admitted the read may not know yet that the standby hides its keys.
        admit_point_in_time(self.meta.state().as_deref())?;
        let pin = |replica: &Replica| {
            // A follower applies the entries that its leader holds for a cut, so it must issue no mark.
            if !replica.is_leader() {
                return Err(replica.group().not_leader());
            }
            as_of.check(replica.source())?;
            Ok((replica.source().clone(), self.scope.pin(replica.state(), basis)?, replica.raft().term()))
        };
        self.replicas.inspect(self.shard, pin).ok_or_else(no_replica)?
    }

    /// Waits for the barrier. Returns `None` if it is still closed at `until`.
    async fn pass(&self, barrier: Barrier, until: Instant) -> Option<Result<AsOf, Failure>> {
        let passed = timeout(self.runtime, until.since(self.runtime.now()), barrier).await.ok()?;
        Some(passed.unwrap_or_else(|_| Err(no_replica())))
    }
}

fn no_replica() -> Failure {
    Failure::new(ErrorCode::NotLeader, "this core has no replica of the shard")
}
