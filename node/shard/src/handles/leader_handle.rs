//! Lets the services of one core propose entries to the shards that it leads.
//!
//! [`LeaderHandle`] stamps a proposal with the core's time and feature version, and passes it to the replica. A task
//! whose steps must all happen in one Raft term uses a [`LeaderTerm`], which fails once that term has ended.

use std::rc::Rc;
use std::time::Duration;

use krita_node_failure::Failure;
use krita_node_machine::Outcome;
use krita_node_machine::command::Operation;
use krita_node_machine::command::step::Step;
use krita_node_request::MetaView;
use krita_node_request::validated::ClientRequest;
use krita_node_telemetry::events;
use krita_proto::sharding::ShardNumber;
use krita_raft::Term;
use krita_runtime::{Instant, Runtime};

use crate::handles::{Handles, LogClock, ReplicaSet};
use crate::replica::Replica;
use crate::replica::proposals::Stamp;
use crate::replica::proposer::PendingOutcome;

/// How often a paced task checks whether the backlog, or its term, has ended.
const PACE_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Proposes to any replica of the core; Raft rejects the proposal unless that replica leads. Cheap to clone.
#[derive(Clone)]
pub struct LeaderHandle {
    runtime: Runtime,
    replicas: Rc<ReplicaSet>,
    clock: Rc<LogClock>,
    meta: Rc<MetaView>,
}

/// A task's access to one replica during one term. Every method fails with [`deposed`] once the term has ended. A
/// leader can also step down within its term: Raft then rejects a `commit`, and `Replica::led_machine` is `None`.
pub struct LeaderTerm {
    handle: LeaderHandle,
    shard: ShardNumber,
    term: Term,
}

impl LeaderHandle {
    pub fn new(handles: &Handles<'_>) -> Self {
        Self {
            runtime: handles.runtime.clone(),
            replicas: handles.replicas.clone(),
            clock: handles.clock.clone(),
            meta: handles.meta.clone(),
        }
    }

    /// The stamp for a proposal that is made now.
    #[inline]
    pub fn stamp(&self) -> Stamp {
        let primary_epoch = self.meta.state().as_ref().and_then(|state| state.standby.primary_epoch());
        Stamp {
            now: self.runtime.now(),
            clock_ms: self.clock.now_ms(),
            feature: self.meta.feature(),
            primary_epoch,
        }
    }

    /// Calls `propose` with the shard's replica and a fresh stamp, and marks the replica dirty. Returns `None` if this
    /// core has no replica of the shard.
    pub fn with_stamp<T>(
        &self,
        shard: ShardNumber,
        propose: impl FnOnce(&mut Replica, Stamp) -> T,
    ) -> Option<T> {
        let stamp = self.stamp();
        self.replicas.with_replica(shard, |replica| propose(replica, stamp))
    }

    /// Proposes a step. Returns `None` if this core has no replica of the shard.
    pub fn propose(
        &self,
        shard: ShardNumber,
        request: ClientRequest,
        operations: Vec<Operation>,
        step: Step,
        deadline: Instant,
    ) -> Option<PendingOutcome> {
        self.with_stamp(shard, |replica, stamp| {
            replica.proposer().propose_step(stamp, request, operations, step, deadline)
        })
    }

    /// Like [`Self::propose`], but batches the step with others if the shard's log is busy. The entry could not be
    /// written here before the write in flight completes, so its replication waits for that too. All steps proposed
    /// meanwhile then share one entry, one append per follower, and one burst per peer. Another proposal ends the wait.
    pub fn propose_batched(
        &self,
        shard: ShardNumber,
        request: ClientRequest,
        operations: Vec<Operation>,
        step: Step,
        deadline: Instant,
    ) -> Option<PendingOutcome> {
        let (stamp, mut guard) = (self.stamp(), self.replicas.serving_mut());
        let serving = guard.as_mut()?;
        let replica = serving.replicas.get_mut(shard)?;
        let log = &mut serving.logs[replica.log.position()];
        // A dirty replica may have other entries to send, which must not be delayed.
        let may_hold = log.is_busy() && (!replica.is_dirty || replica.raft().holds_appends());
        let outcome = replica.proposer().propose_step(stamp, request, operations, step, deadline);
        if may_hold {
            tracing::trace!(name: events::APPENDS_HELD, shard = shard.0, "holding back appends");
            replica.raft_mut().hold_appends();
            log.add_holding(shard);
        } else {
            self.replicas.mark_dirty(replica);
        }
        Some(outcome)
    }

    /// Returns a handle to this replica that is valid for the rest of its current term.
    pub fn term_of(&self, replica: &Replica) -> LeaderTerm {
        LeaderTerm { handle: self.clone(), shard: replica.shard(), term: replica.raft().term() }
    }
}

impl LeaderTerm {
    pub fn shard(&self) -> ShardNumber {
        self.shard
    }

    pub fn term(&self) -> Term {
        self.term
    }

    pub fn inspect<T>(&self, read: impl FnOnce(&Replica) -> T) -> Result<T, Failure> {
        let read = |replica: &Replica| (replica.raft().term() == self.term).then(|| read(replica));
        self.handle.replicas.inspect(self.shard, read).flatten().ok_or_else(deposed)
    }

    /// Changes the replica, and marks it dirty.
    pub fn change<T>(&self, change: impl FnOnce(&mut Replica) -> T) -> Result<T, Failure> {
        self.inspect(|_| ())?;
        self.handle.replicas.with_replica(self.shard, change).ok_or_else(deposed)
    }

    /// Records one attempt of a background task of this shard; see [`krita_runtime::TaskFailures`].
    pub fn record_attempt(&self, action: &'static str, failure: Option<&Failure>) {
        let LeaderHandle { runtime, replicas, .. } = &self.handle;
        // A task that ends with its leadership has not failed.
        let failure = failure.filter(|_| self.inspect(Replica::is_leader).unwrap_or(false));
        replicas.task_failures().record(
            runtime.now(),
            action,
            Some(self.shard.0),
            failure.map(Failure::logged),
        );
    }

    /// Waits after a background task has written `bytes`, if the log has a backlog. All tasks of a log share one rate.
    /// They must not outrun checkpoints and merges, or the log would throttle the clients too.
    pub async fn pace(&self, bytes: usize) -> Result<(), Failure> {
        if bytes == 0 {
            return Ok(());
        }
        let LeaderHandle { runtime, replicas, .. } = &self.handle;
        let current_delay = || self.inspect(|replica| replica.store().backlog().large_write_delay(bytes));
        let delay = current_delay()?;
        let position = self.inspect(|replica| replica.log.position())?;
        let until = {
            let mut serving = replicas.serving_mut();
            let log = &mut serving.as_mut().ok_or_else(deposed)?.logs[position];
            let now = runtime.now();
            log.paced_until = if delay.is_zero() { now } else { log.paced_until.max(now) + delay };
            log.paced_until
        };
        while runtime.now() < until && !current_delay()?.is_zero() {
            runtime.sleep(until.since(runtime.now()).min(PACE_CHECK_INTERVAL)).await;
        }
        Ok(())
    }

    /// Proposes a step, and waits until it is applied.
    pub async fn commit(
        &self,
        step: Step,
        operations: Vec<Operation>,
        deadline: Instant,
    ) -> Result<Outcome, Failure> {
        self.inspect(|_| ())?;
        let outcome = self.handle.propose(self.shard, ClientRequest::default(), operations, step, deadline);
        outcome.ok_or_else(deposed)?.await.map_err(|_| deposed())?
    }
}

/// The error of a task whose replica has lost the leadership, or has been removed.
pub fn deposed() -> Failure {
    Failure::unavailable("this replica no longer leads the shard")
}

#[cfg(test)]
mod tests {
    use krita_node_machine::command::Sweep;
    use krita_proto::error::ErrorCode;
    use krita_raft::{Body, Index, Message, ReplicaId, Round};

    use super::*;
    use crate::handles::testing::{TestContext, run};
    use crate::replica::raft_time;
    use crate::replication::Replication;

    /// Starts a node with one replica per shard, and waits until it leads shard 1.
    async fn lead(context: &TestContext) -> LeaderTerm {
        context.serve(1).await;
        context.drive_data_shards(Replication::new(&context.handles(), context.opener.clone()));
        while context.replicas.inspect(ShardNumber(1), |replica| replica.led_machine().is_none())
            == Some(true)
        {
            context.runtime.sleep(Duration::from_millis(10)).await;
        }
        let handle = LeaderHandle::new(&context.handles());
        context.replicas.inspect(ShardNumber(1), |replica| handle.term_of(replica)).unwrap()
    }

    #[test]
    fn commit_waits_until_the_step_is_applied() {
        run(async |context| {
            let leader = lead(&context).await;
            let applied = leader.inspect(Replica::applied).unwrap();
            let deadline = context.runtime.now() + Duration::from_secs(1);
            leader.commit(Step::Expire(Sweep::default()), Vec::new(), deadline).await.unwrap();
            assert_eq!(leader.inspect(Replica::applied).unwrap(), applied.next());
        });
    }

    #[test]
    fn higher_term_deposes_the_leader_but_leaves_its_proposals_pending() {
        run(async |context| {
            let leader = lead(&context).await;
            let (now, sweep) = (context.runtime.now(), || Step::Expire(Sweep::default()));
            let deadline = now + Duration::from_secs(60);
            let mut pending = leader
                .handle
                .propose(ShardNumber(1), ClientRequest::default(), Vec::new(), sweep(), deadline)
                .unwrap();
            context.replicas.with_replica(ShardNumber(1), |replica| {
                assert!(replica.role_mut().is_some());
                let (from, to, term) = (ReplicaId(99), replica.id(), Term(leader.term().0 + 1));
                let body = Body::Heartbeat { commit: Index(0), round: Round(1) };
                replica
                    .raft_mut()
                    .step(raft_time(now), Message { from, to, term, body, marks: Default::default() });
                replica.ready(now);
                assert!(replica.role_mut().is_none() && !replica.is_leader());
            });
            assert!(pending.try_recv().unwrap().is_none(), "the next leader may commit it");
            assert_eq!(
                leader.commit(sweep(), Vec::new(), deadline).await.unwrap_err().code,
                ErrorCode::Unavailable
            );
            context
                .replicas
                .with_replica(ShardNumber(1), |replica| replica.expire(now + Duration::from_secs(1)));
            assert_eq!(pending.await.unwrap().unwrap_err().code, ErrorCode::UnknownOutcome);
        });
    }
}
