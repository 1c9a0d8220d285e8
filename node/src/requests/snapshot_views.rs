//! Routes the pages and releases of a snapshot to their view, on the core that has received them.
//!
//! A view stays in the replica that pinned it, also when its hash range moves to another shard. The request names that
//! replica's node, but not its shard. The node tries the core of the range's current owner, and then its other cores.

use std::rc::Rc;

use krita_proto::v1;
use krita_runtime::{CoreId, Runtime};

use crate::core::Core;
use crate::replica::reads::moment_ended;
use crate::replica::request::{ShardOperation, ShardRequest};
use crate::replica::responder::Responder;

impl<R: Runtime> Core<R> {
    /// Sends the request to the node `holder`. If that is this node, the search starts at the core `owner`.
    pub(super) fn dispatch_to_view(
        self: &Rc<Self>,
        holder: u32,
        owner: Option<CoreId>,
        request: ShardRequest,
        responder: Responder,
    ) {
        match self.replicas.cluster() {
            None => responder.fail(&self.replicas.not_serving()),
            Some(cluster) if cluster.node_number == holder => {
                self.dispatch_to(owner.or(Some(self.runtime.core())), request, responder);
            }
            Some(cluster) if !cluster.has_member(holder) => responder.fail(&moment_ended()),
            // A node of an earlier release forwards by shard if it has no replica.
            Some(_) if request.forwarded => self.dispatch_to(owner, request, responder),
            Some(_) => self.forward(holder, request, responder),
        }
    }

    /// Addresses the request to this core's replica that has its view. False: another core of this node may have it.
    pub(super) fn find_view(&self, request: &mut ShardRequest) -> bool {
        let ShardOperation::Scan(scan) = &request.operation else { unreachable!("only scans have views") };
        match self.views.shard_of(scan) {
            Some(shard) => {
                request.shard = shard;
                true
            }
            None => self.replicas.cluster().is_none_or(|cluster| cluster.node_number != scan.held_by),
        }
    }

    /// Passes the request to the next core, unless all have been searched.
    pub(super) fn search_next_core(self: &Rc<Self>, mut request: ShardRequest, responder: Responder) {
        let ShardOperation::Scan(scan) = &mut request.operation else {
            unreachable!("only scans have views")
        };
        scan.cores_searched += 1;
        let cores = self.mesh.cores();
        if scan.cores_searched < cores {
            self.dispatch_to(Some(CoreId((self.runtime.core().0 + 1) % cores)), request, responder);
        } else if scan.release {
            responder.message(&v1::ScanReply::default());
        } else {
            responder.fail(&moment_ended());
        }
    }
}
