//! Forced recovery: a shard that has permanently lost its quorum continues with a single replica. It can lose data, so
//! only an operator starts it. Runs on the core that owns the replica.
//!
//! It is safe only if no node ever receives a message from the lost replicas again (`krita_raft::Raft::recover_alone`).
//! Nodes accept messages only from members, so the lost nodes must be retired first. If shard 0 itself is lost, its
//! recovery request names the lost nodes, which must be down, and the recovered group retires them.

use std::rc::Rc;
use std::time::Duration;

use krita_node_failure::Failure;
use krita_node_metadata::change::MetaChange;
use krita_node_metadata::recovery::Recovery;
use krita_node_metadata::{Command, MemberState, MetaState, NodeNumber, ShardNumber, node_of};
use krita_node_shard::handles::{Handles, LogClock, ReplicaSet};
use krita_node_shard::peers::Peers;
use krita_node_shard::replica::{Replica, raft_time};
use krita_node_telemetry::log_fields::listed;
use krita_proto::v1;
use krita_proto::v1::OrderOutcome;
use krita_raft::{Configuration, Index, ReplicaId};
use krita_runtime::{Instant, Runtime};

use crate::host::MetaGroup;
use crate::meta_leader::health::is_in_contact;
use crate::meta_service::MetaService;

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Recovery assumes that up to this many entries were acknowledged without the surviving replica. It skips their
/// indexes, so that a version that a client remembers never refers to a different value.
const LOST_ENTRIES: u64 = 1_000;

pub struct ShardRecovery {
    runtime: Runtime,
    replicas: Rc<ReplicaSet>,
    clock: Rc<LogClock>,
    peers: Rc<Peers>,
    metadata: Rc<MetaService>,
}

impl ShardRecovery {
    pub fn new(handles: &Handles<'_>, metadata: Rc<MetaService>) -> Self {
        Self {
            runtime: handles.runtime.clone(),
            replicas: handles.replicas.clone(),
            clock: handles.clock.clone(),
            peers: handles.peers.clone(),
            metadata,
        }
    }

    /// Makes the local replica the only member of its Raft group, and returns once it is the leader. Idempotent.
    pub async fn recover(
        &self,
        group: &impl MetaGroup,
        shard: ShardNumber,
        recovery: &Recovery,
        deadline: Instant,
    ) -> Result<v1::ShardView, Failure> {
        let closed = || Failure::unavailable("the shard is no longer open on this node");
        let state = self.replicas.cluster().ok_or_else(closed)?.state.clone();
        // Check the connections instead of gossip, which is slow to declare a node dead when no other node can confirm
        // it.
        let now = self.runtime.now();
        if let Some(up) = recovery.lost_nodes.iter().find(|node| is_in_contact(&self.peers, **node, now)) {
            return Err(Failure::invalid(format!("cannot declare node {up} lost: it is still up")));
        }
        if self.replicas.inspect(shard, |it| it.lifecycle().lacks_state() && !it.lifecycle().is_suspect())
            == Some(true)
        {
            return Err(Failure::invalid("cannot recover from this replica: it has its log, but no state"));
        }
        let forced = self.replicas.with_replica(shard, |replica| force_group(replica, now, recovery, &state));
        let index = forced.ok_or_else(closed)??;
        tracing::warn!(
            shard = shard.0,
            replica = recovery.replica.0,
            last_index = recovery.last_index.0,
            lost_nodes = listed(&recovery.lost_nodes),
            "forced recovery with possible data loss: this replica is now the only member of its Raft group"
        );
        let view_if_done = |replica: &mut Replica| {
            let is_done = replica.is_leader() && replica.raft().applied_membership().set_by.index >= index;
            is_done.then(|| replica.view(OrderOutcome::Done, String::new()))
        };
        let view = loop {
            match self.replicas.with_replica(shard, view_if_done).ok_or_else(closed)? {
                Some(view) => break view,
                None if self.runtime.now() >= deadline => {
                    return Err(Failure::unavailable(
                        "recovery has started, but the replica is not the leader yet",
                    ));
                }
                None => self.runtime.sleep(POLL_INTERVAL).await,
            }
        };
        for node in &recovery.lost_nodes {
            self.retire(group, *node).await?;
        }
        Ok(view)
    }

    /// Marks a member as down, then retires it. Only a member that is down can be retired, and the recovered shard 0
    /// has not recorded that yet.
    async fn retire(&self, group: &impl MetaGroup, number: NodeNumber) -> Result<(), Failure> {
        let (_, state) = group
            .leader_state()
            .ok_or_else(|| Failure::unavailable("another node is the leader of shard 0"))?;
        if let Some(member) = state.member(number).filter(|member| !member.is_down()) {
            let down_since_ms = self.clock.now_ms().max(1);
            group.try_command(&Command::ReportDown { number, expected: member.version, down_since_ms }).await;
        }
        self.metadata.commit(group, &MetaChange::Member(number, MemberState::Retired)).await.map(drop)
    }
}

/// Removes all other members from the replica's group, unless an earlier request has. Returns the index of that change.
fn force_group(
    replica: &mut Replica,
    now: Instant,
    recovery: &Recovery,
    state: &MetaState,
) -> Result<Index, Failure> {
    let (shard, membership) = (replica.shard(), replica.raft().membership());
    if membership.configuration == Configuration::new([replica.id()], []) {
        return Ok(membership.set_by.index);
    }
    if membership.configuration.voters.is_empty() {
        let reason = "cannot recover from a new replica that has no data yet";
        return Err(Failure::invalid(format!("shard {shard}: {reason}")));
    }
    let survives = |id: ReplicaId| !recovery.is_lost(state, node_of(id));
    if membership.configuration.is_quorum(survives) {
        let reason = "recovery is not needed, because the replicas on nodes that are not retired form a quorum: \
                      start those nodes";
        return Err(Failure::invalid(format!("shard {shard}: {reason}")));
    }
    let (last, seen) = (replica.raft().status().last, recovery.last_index);
    if last != seen {
        return Err(Failure::invalid(format!(
            "the log of shard {shard} now ends at index {last}, not {seen}: inspect the replicas again"
        )));
    }
    // The leader of a quiesced group has not noticed that it lost its quorum.
    replica.raft_mut().step_down(raft_time(now));
    // The map orders configurations by index, so the new configuration's index must exceed the one in the map.
    let in_map = state.map().shard(shard).map_or(0, |shard| shard.configuration_index);
    let beyond = Index(in_map.max(last.0 + LOST_ENTRIES));
    replica
        .raft_mut()
        .recover_alone(raft_time(now), beyond)
        .map_err(|error| Failure::unavailable(error.to_string()))
}
