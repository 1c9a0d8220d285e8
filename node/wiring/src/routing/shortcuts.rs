//! Sends a request for keys from the core that received it straight to the node that leads its shard. Ordinary routing
//! passes it to the core that owns the shard on this node first, which only forwards it.

use std::rc::Rc;

use krita_node_features::hosts::leader_links::Start;
use krita_node_metadata::node_of;
use krita_node_request::responder::Responder;
use krita_node_request::validated::{ShardOperation, ShardRequest};
use krita_node_shard::handles::leader_table::Reported;
use krita_proto::v1;
use krita_runtime::CoreId;

use crate::event_loop::Core;

/// Routes a request for a shard that `owner`, another core of this node, owns.
pub(super) fn dispatch(core: &Rc<Core>, owner: CoreId, request: ShardRequest, responder: Responder) {
    let shard = request.shard;
    let reported =
        if needs_leader(&request) { core.leader_links.table.get(owner, shard) } else { Reported::Unknown };
    match reported {
        Reported::Leader(node)
            if !core.shard_cores.is_local(node) && core.peers.reaches_directly(node, shard) =>
        {
            core.forward(Start::Leader(node), request, responder);
        }
        Reported::NoReplica => match preferred_elsewhere(core, &request) {
            Some(node) => {
                // The owner has no better link to that node, so the shortcut is worth taking even without a direct one.
                core.peers.reaches_directly(node, shard);
                core.pass_to_holder(request, responder);
            }
            None => core.pass_to_core(owner, request, responder),
        },
        Reported::Leader(_) | Reported::Unknown => core.pass_to_core(owner, request, responder),
    }
}

/// Whether the request is a read or a write of keys that a follower would only forward.
fn needs_leader(request: &ShardRequest) -> bool {
    let has_keys = matches!(
        request.operation,
        ShardOperation::Get { .. } | ShardOperation::Write(_) | ShardOperation::Transact(_)
    );
    has_keys && !request.forwarded && request.consistency == v1::Consistency::Linearizable
}

/// The node of the shard's preferred leader, if the map agrees that this node has no replica. Otherwise the replica is
/// just being created or removed, and its core knows more than the map.
fn preferred_elsewhere(core: &Core, request: &ShardRequest) -> Option<u32> {
    let guard = core.replicas.serving();
    let cluster = &guard.as_ref()?.cluster;
    let shard = cluster.state.map().shard(request.shard)?;
    let is_elsewhere = shard.replicas.iter().all(|replica| replica.node().0 != cluster.node_number);
    is_elsewhere.then(|| node_of(shard.preferred_leader).0)
}
