//! A shard that has lost most of its replicas for good goes on with one of them. Only an operator can order that,
//! since data may be lost.
//!
//! It is safe only if nobody ever hears the lost replicas again (`krita_raft::Raft::recover_alone`). Nodes take
//! messages from members alone, so the lost nodes are to be *retired* first. That is said in shard 0, which may itself
//! be lost: who recovers it names the lost nodes, which must be down, and the recovered group's first commands retire
//! them.

use std::rc::Rc;
use std::time::Duration;

use krita_proto::v1;
use krita_proto::v1::OrderOutcome;
use krita_raft::{Configuration, Index, ReplicaId};
use krita_runtime::{Instant, Runtime};

use crate::base::failure::Failure;
use crate::cluster::meta_leader::DOWN_AFTER;
use crate::core::Core;
use crate::meta::change::MetaChange;
use crate::meta::recovery::Recovery;
use crate::meta::{Command, MemberState, MetaState, NodeNumber, ShardNumber, node_of};
use crate::replica::responder::Responder;
use crate::replica::{Replica, raft_time};

const PAUSE: Duration = Duration::from_millis(10);

/// So many entries may have been acknowledged without the replica that goes on: their indexes are not given out again,
/// so that nobody takes another value for the one whose version it remembers.
const LOST_ENTRIES: u64 = 1_000;

impl<R: Runtime> Replica<R> {
    /// Begins, unless an earlier order has; the answer is the entry by which this replica is its whole group.
    fn recover_alone(
        &mut self,
        now: Instant,
        recovery: &Recovery,
        state: &MetaState,
    ) -> Result<Index, Failure> {
        let membership = self.raft.membership();
        if membership.configuration == Configuration::new([self.id], []) {
            return Ok(membership.set_by.index);
        }
        if membership.configuration.voters.is_empty() {
            let reason = "cannot recover from a new replica that has no data yet";
            return Err(Failure::invalid(format!("shard {}: {reason}", self.shard)));
        }
        let is_left = |id: ReplicaId| !recovery.is_lost(state, node_of(id));
        if membership.configuration.is_quorum(is_left) {
            let reason = "recovery is not needed, because the replicas on nodes that are not retired form a quorum: \
                          start those nodes";
            return Err(Failure::invalid(format!("shard {}: {reason}", self.shard)));
        }
        let last = self.raft.status().last;
        if last != recovery.last_index {
            let (shard, seen) = (self.shard, recovery.last_index);
            let reason = format!(
                "the log of shard {shard} now ends at index {last}, not {seen}: inspect the replicas again"
            );
            return Err(Failure::invalid(reason));
        }
        // In a silent group a leader has not noticed that it is alone.
        self.raft.step_down(raft_time(now));
        // The map goes by the index of a configuration, and a key's version is the index of its last change.
        let in_map = state.map().shard(ShardNumber(self.shard)).map_or(0, |shard| shard.configuration_index);
        let beyond = Index(in_map.max(last.0 + LOST_ENTRIES));
        self.raft
            .recover_alone(raft_time(now), beyond)
            .map_err(|error| Failure::unavailable(error.to_string()))
    }
}

impl<R: Runtime> Core<R> {
    /// Makes the replica that is here the whole group of its shard, and answers once it leads.
    pub(crate) async fn recover_shard(
        self: Rc<Self>,
        shard: u32,
        recovery: Recovery,
        deadline: Instant,
        responder: Responder,
    ) {
        match self.recover(shard, &recovery, deadline).await {
            Ok(view) => responder.message(&view),
            Err(failure) => responder.fail(&failure),
        }
    }

    async fn recover(
        &self,
        shard: u32,
        recovery: &Recovery,
        deadline: Instant,
    ) -> Result<v1::ShardView, Failure> {
        let gone = || Failure::unavailable("the shard is no longer open on this node");
        let state = self.replicas.serving().as_ref().ok_or_else(gone)?.cluster.state.clone();
        // Gossip finds no witness for a death where nobody is left, and so takes its time.
        let now = self.runtime.now();
        let is_heard =
            |node: &&NodeNumber| self.peers.heard_at(node.0).is_some_and(|at| now < at + DOWN_AFTER);
        if let Some(up) = recovery.lost_nodes.iter().find(is_heard) {
            return Err(Failure::invalid(format!("cannot declare node {up} lost: it is still up")));
        }
        let began = self.replicas.with_replica(shard, |replica| replica.recover_alone(now, recovery, &state));
        let index = began.ok_or_else(gone)??;
        tracing::warn!(
            shard,
            replica = recovery.replica.0,
            last_index = recovery.last_index.0,
            lost_nodes = ?recovery.lost_nodes,
            "forced recovery with possible data loss: this replica is now the only member of its Raft group"
        );
        let view = loop {
            let look = |replica: &mut Replica<R>| {
                let is_over = replica.is_leader() && replica.raft.applied_membership().set_by.index >= index;
                is_over.then(|| replica.view(OrderOutcome::Done, String::new()))
            };
            match self.replicas.with_replica(shard, look).ok_or_else(gone)? {
                Some(view) => break view,
                None if self.runtime.now() >= deadline => {
                    return Err(Failure::unavailable(
                        "recovery has started, but the replica is not the leader yet",
                    ));
                }
                None => self.runtime.sleep(PAUSE).await,
            }
        };
        for node in &recovery.lost_nodes {
            self.retire_lost(*node).await?;
        }
        Ok(view)
    }

    /// Shard 0 leads again, and nobody has said yet who is down.
    async fn retire_lost(&self, number: NodeNumber) -> Result<(), Failure> {
        let led = self
            .replication
            .metadata
            .leader_state()
            .ok_or_else(|| Failure::unavailable("another node is the leader of shard 0"))?;
        if let Some(member) = led.1.member(number).filter(|member| !member.is_down()) {
            let down_since_ms = self.clock.now_ms().max(1);
            let expected = member.version;
            self.try_command(&Command::ReportDown { number, expected, down_since_ms }).await;
        }
        self.carry_out_change(&MetaChange::Member(number, MemberState::Retired)).await.map(drop)
    }
}
