//! Follows the leaders that shards have on other nodes, for the requests that this core sends to them. Unlike the
//! router, [`LeaderLinks::send_to_leader`] neither decodes a request nor spawns a task.

use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{Either, select};
use krita_net::RequestError;
use krita_node_base::failure::Failure;
use krita_node_frontend::executor::decode_failure;
use krita_node_replica::context::leader_table::{LeaderTable, Reported};
use krita_node_replica::context::{Handles, ReplicaSet};
use krita_node_replica::peers::Peers;
use krita_node_replica::replication::node_removal::NodeRemoval;
use krita_proto::frame::FrameKind;
use krita_proto::sharding::ShardNumber;
use krita_runtime::{CoreId, Runtime};

/// How long after a forwarded request's timeout its response may still arrive.
pub(crate) const RESPONSE_TIME: Duration = Duration::from_millis(250);

/// How often a forwarded request checks whether its shard has a new leader.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) struct LeaderLinks {
    runtime: Runtime,
    replicas: Rc<ReplicaSet>,
    peers: Rc<Peers>,
    node_removal: Rc<NodeRemoval>,
    /// The leaders that the other cores of this node have reported.
    pub(crate) table: LeaderTable,
}

impl LeaderLinks {
    pub(crate) fn new(handles: &Handles<'_>, node_removal: Rc<NodeRemoval>) -> Rc<Self> {
        let (replicas, peers, table) =
            (handles.replicas.clone(), handles.peers.clone(), LeaderTable::default());
        Rc::new(Self { runtime: handles.runtime.clone(), replicas, peers, node_removal, table })
    }

    /// The other node that leads the shard, if a replica on this core follows it.
    pub(crate) fn remote_leader(&self, shard: ShardNumber) -> Option<u32> {
        let leader = self.replicas.inspect(shard, |replica| {
            let follows = !replica.is_leader() && !replica.lifecycle().is_removing();
            replica.group().leader_node().filter(|_| follows)
        });
        leader.flatten().filter(|_| self.node_removal.failure().is_none())
    }

    /// Sends a request that is safe to repeat, and returns the body of its reply.
    pub(crate) async fn send_to_leader(
        &self,
        node: u32,
        shard: ShardNumber,
        kind: FrameKind,
        body: &Bytes,
        timeout: Duration,
    ) -> Result<Bytes, Failure> {
        let sent = pin!(self.peers.forward(node, shard, kind, body, timeout + RESPONSE_TIME));
        match select(sent, pin!(self.await_new_leader(shard, node, None))).await {
            Either::Left((Ok(frame), _)) if frame.kind == FrameKind::Error => {
                Err(decode_failure(&frame.body))
            }
            Either::Left((Ok(frame), _)) => Ok(frame.body),
            Either::Left((Err(error), _)) => Err(forward_failure(node, &error, false)),
            Either::Right(_) => Err(leader_lost(node, false)),
        }
    }

    /// Completes when two consecutive checks find that `target` is silent and another node leads the shard. A node that
    /// is frozen or partitioned would never respond. `owner` is set if the local replica is on another core.
    pub(crate) async fn await_new_leader(&self, shard: ShardNumber, target: u32, owner: Option<CoreId>) {
        let mut has_moved = false;
        loop {
            self.runtime.sleep(LEADER_CHECK_INTERVAL).await;
            let leader = match owner.map(|owner| self.table.get(owner, shard)) {
                None => self.replicas.inspect(shard, |replica| replica.group().leader_node()).flatten(),
                Some(Reported::Leader(node)) => Some(node),
                Some(Reported::NoReplica | Reported::Unknown) => None,
            };
            let is_silent =
                self.peers.is_silent_for_shard(target, shard) || self.peers.has_stopped_responding(target);
            let moves = is_silent && leader.is_some_and(|leader| leader != target);
            if moves && has_moved {
                return;
            }
            has_moved = moves;
        }
    }
}

pub(crate) fn leader_lost(node: u32, changes_data: bool) -> Failure {
    let message = format!("node {node} lost leadership of the shard before it responded");
    if changes_data { Failure::unknown_outcome(message) } else { Failure::unavailable(message) }
}

pub(crate) fn forward_failure(node: u32, error: &RequestError, changes_data: bool) -> Failure {
    let may_be_applied = match error {
        RequestError::NotSent(_) => false,
        RequestError::Lost(_) | RequestError::Timeout | RequestError::Answer(_) => true,
        RequestError::Refused(_) => false,
    };
    match may_be_applied && changes_data {
        true => Failure::unknown_outcome(format!("no response from node {node}: {error}")),
        false => Failure::unavailable(format!("cannot reach node {node}: {error}")),
    }
}
