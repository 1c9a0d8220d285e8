//! Executes an operator's leadership transfer, so that success means that the chosen node leads. Runs on the leader of
//! shard 0.

use std::rc::Rc;
use std::time::Duration;

use krita_node_failure::Failure;
use krita_node_metadata::driver::ShardAction;
use krita_node_metadata::order::{self, Order};
use krita_node_metadata::{NodeNumber, ShardNumber};
use krita_node_shard::handles::{Handles, ReplicaSet};
use krita_node_shard::peers::Peers;
use krita_proto::v1;

use crate::host::{MetaGroup, ShardRequests};

/// The time limit of each request to the shard.
const TIMEOUT: Duration = Duration::from_millis(1_500);

pub(super) struct LeaderTransfers {
    replicas: Rc<ReplicaSet>,
    peers: Rc<Peers>,
}

impl LeaderTransfers {
    pub(super) fn new(handles: &Handles<'_>) -> Self {
        Self { replicas: handles.replicas.clone(), peers: handles.peers.clone() }
    }

    /// Rejects a node that would pass the leadership on at once.
    pub(super) fn check_target(&self, node: NodeNumber) -> Result<(), Failure> {
        let cluster = self.replicas.cluster().ok_or_else(|| self.replicas.not_serving())?;
        let (is_impaired, is_full) = match cluster.node_number == node.0 {
            true => (self.peers.health().impairment().is_some(), self.peers.own_space().is_full()),
            false => (self.peers.health().is_impaired(node.0), self.peers.is_full(node.0)),
        };
        let reason = match (is_impaired, is_full) {
            (true, _) => "it is slow or has a hung core",
            (false, true) => "its disk is full",
            (false, false) => return Ok(()),
        };
        Err(Failure::invalid(format!(
            "cannot transfer leadership to node {node}: {reason}; see `kritactl status`"
        )))
    }

    /// Transfers the leadership to the shard's preferred leader, and returns whether another replica had it. The
    /// preference must be committed first, or the new leader would transfer it back.
    pub(super) async fn complete(
        &self,
        host: &(impl MetaGroup + ShardRequests),
        shard: ShardNumber,
    ) -> Result<bool, Failure> {
        let unfinished = |reason: &str| {
            Failure::unavailable(format!(
                "the node does not lead shard {shard} yet, but will once it can: {reason}"
            ))
        };
        let send = async |order| {
            let view = host.send_request(&order::to_wire(shard, order, TIMEOUT)).await;
            view.map_err(|failure| unfinished(&failure.message))
        };
        let to = host.local_state().and_then(|(state, _)| Some(state.map().shard(shard)?.preferred_leader));
        let to =
            to.ok_or_else(|| Failure::invalid(format!("there is no shard {shard}: it has been removed")))?;
        let before = send(Order::Look).await?;
        if before.leader == to.0 {
            return Ok(false);
        }
        let action = ShardAction::TransferLeader(to);
        let after = send(Order::Act { configuration_index: before.configuration_index, action }).await?;
        if after.outcome() == v1::OrderOutcome::Done { Ok(true) } else { Err(unfinished(&after.reason)) }
    }
}
