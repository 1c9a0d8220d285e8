//! Routes a request that this core sends to many shards at once. Ordinary routing would pass each request to the core
//! of its shard, which forwards it alone. Here, the request goes directly to the node that is believed to lead its
//! shard, in a bundle with the others for that node. Only if that fails without an effect is it routed as usual.

use std::pin::pin;
use std::rc::Rc;

use bytes::Bytes;
use krita_net::RequestError;
use krita_node_failure::Failure;
use krita_node_features::hosts::leader_links::forward_failure;
use krita_node_request::responder::Responder;
use krita_node_request::validated::ShardRequest;
use krita_node_service::backend::decode_failure;
use krita_node_shard::handles::fan_out::{Destination, Topology as _};
use krita_proto::error::ErrorCode;
use krita_proto::frame::FrameKind;
use krita_proto::v1;
use krita_runtime::TaskClass;

use crate::event_loop::Core;
use crate::routing::router::{Patience, limit};

/// How the attempt on the believed leader has ended.
enum Attempt {
    Responded(FrameKind, Bytes),
    /// The request has had no effect, and another node may serve it.
    Misdirected(Failure),
    /// The node cannot serve the shard now, or has not responded. It may have executed the request.
    Failed(Failure),
}

/// Handles a request that has `fans_out` set.
#[cold]
pub(super) fn dispatch(core: &Rc<Core>, request: ShardRequest, responder: Responder) {
    let request = ShardRequest { fans_out: false, ..request };
    let Some(to) = destination(core, &request) else { return core.dispatch(request, responder) };
    let deadline = core.runtime.now() + request.timeout;
    // Queue the request now, and not in its task, so that the whole fan-out is queued before a bundle leaves.
    let remote = (!core.shard_cores.is_local(to.node))
        .then(|| core.bundler.send(to, request.kind(), core.encode(&request), limit(&request)));
    let owned = core.clone();
    core.runtime.spawn(TaskClass::Foreground, "fan-out", async move {
        let attempt = match remote {
            Some(response) => {
                let response =
                    match Patience::of(&request, &responder).bound(&owned.runtime, pin!(response)).await {
                        Ok(response) => response,
                        Err(failure) => return responder.fail(&failure),
                    };
                match response {
                    Ok(frame) => classify(frame.kind, frame.body),
                    Err(error @ RequestError::NotSent(_)) => {
                        Attempt::Misdirected(forward_failure(to.node, &error, false))
                    }
                    Err(RequestError::Refused(error)) => Attempt::Failed(Failure::from_wire(*error)),
                    Err(error) => Attempt::Failed(forward_failure(to.node, &error, request.changes_data())),
                }
            }
            // Like a forwarded request, it fails unless this node leads the shard. That corrects the cache.
            None => match owned.router.answer_to(ShardRequest { forwarded: true, ..request.clone() }).await {
                Ok((kind, body)) => classify(kind, body),
                Err(failure) => return responder.fail(&failure),
            },
        };
        match attempt {
            Attempt::Responded(kind, body) => responder.body(kind, body),
            Attempt::Misdirected(failure) => {
                owned.shard_leaders.on_failure(&owned.shard_cores, to, &failure);
                let timeout = deadline.since(owned.runtime.now());
                owned.dispatch(ShardRequest { timeout, ..request }, responder);
            }
            Attempt::Failed(failure) => {
                owned.shard_leaders.on_failure(&owned.shard_cores, to, &failure);
                responder.fail(&failure);
            }
        }
    });
}

/// The node to try first. `None` if ordinary routing is at least as good.
fn destination(core: &Core, request: &ShardRequest) -> Option<Destination> {
    let (cores, shard) = (&core.shard_cores, request.shard);
    if !core.replicas.is_serving() {
        return None;
    }
    if let Some(node) = request.view_holder() {
        return (!cores.is_local(node)).then_some(Destination { node, shard });
    }
    let voters = cores.voters(shard);
    let is_stale_here =
        request.consistency == v1::Consistency::Any && voters.iter().any(|node| cores.is_local(*node));
    if voters.is_empty() || is_stale_here {
        return None;
    }
    let leader = core.shard_leaders.leader(cores, shard);
    if cores.is_local(leader.node) || !core.peers.is_unlikely_to_lead(leader.node) {
        return Some(leader);
    }
    core.shard_leaders.on_failure(cores, leader, &Failure::deadline());
    None
}

fn classify(kind: FrameKind, body: Bytes) -> Attempt {
    match (kind == FrameKind::Error).then(|| decode_failure(&body)) {
        Some(failure) if failure.code == ErrorCode::NotLeader => Attempt::Misdirected(failure),
        Some(failure) if failure.is_transient() => Attempt::Failed(failure),
        Some(_) | None => Attempt::Responded(kind, body),
    }
}
