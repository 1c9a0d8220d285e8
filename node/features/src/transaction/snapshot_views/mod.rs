//! Finds the view for a page or a release of a snapshot. Each core has one [`ViewFinder`].
//!
//! A view stays in the replica that pinned it, also when its hash range moves to another shard. The request names that
//! replica's node, but not its shard. The node tries the core of the range's current owner, and then its other cores.

use std::rc::Rc;

use krita_node_failure::Failure;
use krita_node_request::validated::{ShardOperation, ShardRequest};
use krita_node_shard::handles::{Handles, ReplicaSet};
use krita_node_shard::replica::reads::snapshot_ended;
use krita_node_shard::replica::views::Views;
use krita_runtime::CoreId;

#[cfg(test)]
mod tests;

/// What the router does next with a request for a view.
#[derive(Debug)]
pub enum Hop {
    /// Pass the request to the given core of this node.
    Core(CoreId),
    /// Forward the request to the given node.
    Node(u32),
    /// Forward the request to any node with a replica of its shard.
    AnyReplica,
    /// Confirm the release: the view is already gone.
    Released,
    Fail(Failure),
}

pub struct ViewFinder {
    core: CoreId,
    core_count: u16,
    replicas: Rc<ReplicaSet>,
    views: Rc<Views>,
}

impl ViewFinder {
    pub fn new(handles: &Handles<'_>) -> Self {
        Self {
            core: handles.runtime.core(),
            core_count: handles.mesh.cores(),
            replicas: handles.replicas.clone(),
            views: handles.views.clone(),
        }
    }

    /// Routes a request that has just arrived, and whose view is on the node `holder`.
    pub fn first_hop(&self, holder: u32, request: &ShardRequest) -> Hop {
        let Some(cluster) = self.replicas.cluster() else { return Hop::Fail(self.replicas.not_serving()) };
        let owner = cluster.core_of(request.shard);
        if cluster.node_number == holder {
            Hop::Core(owner.unwrap_or(self.core))
        } else if !cluster.has_member(holder) {
            Hop::Fail(snapshot_ended())
        } else if request.forwarded {
            // A node of an earlier release forwards by shard if it has no replica.
            owner.map_or(Hop::AnyReplica, Hop::Core)
        } else {
            Hop::Node(holder)
        }
    }

    /// Searches this core for the view. Returns `None` if the request can be served here, and then sets its shard to
    /// the one that has the view.
    pub fn search(&self, request: &mut ShardRequest) -> Option<Hop> {
        let ShardOperation::Scan(scan) = &mut request.operation else {
            unreachable!("only scans have views")
        };
        if let Some(shard) = self.views.shard_of(scan) {
            request.shard = shard;
            return None;
        }
        if self.replicas.cluster().is_none_or(|cluster| cluster.node_number != scan.held_by) {
            return None;
        }
        scan.cores_searched += 1;
        Some(if scan.cores_searched < self.core_count {
            Hop::Core(CoreId((self.core.0 + 1) % self.core_count))
        } else if scan.release {
            Hop::Released
        } else {
            Hop::Fail(snapshot_ended())
        })
    }
}
