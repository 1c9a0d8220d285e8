//! Cancels a read for update whose connection closes while it waits on another core or node. Only the core that has
//! the connection notices that, so it sends a release on the client's behalf.

use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use krita_node_api::request::{ShardOperation, ShardRequest};
use krita_node_api::responder::Responder;
use krita_node_replica::replica::Replica;
use krita_proto::frame::FrameKind;
use krita_proto::ring::HashRange;
use krita_proto::v1;
use krita_runtime::{TaskClass, timeout};
use prost::Message as _;

use crate::core::Core;
use crate::transaction::{Host as _, release_locks};

/// When the connection is first checked. It has no signal that many requests could wait for.
const FIRST_CHECK: Duration = Duration::from_millis(50);

/// Later checks are rare, or those of a busy key's waiters would fill the core. A lock that is granted between two
/// checks is released at once.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Routes a read for update, or a release.
#[inline(never)]
pub(super) fn route(core: &Rc<Core>, request: ShardRequest, mut responder: Responder) {
    let ShardOperation::Lock(lock) = &request.operation else { unreachable!("the router passes only locks") };
    // A leader on this core checks the connection itself.
    if lock.is_release || core.replicas.inspect(request.shard, Replica::is_leader) == Some(true) {
        return core.dispatch(request, responder);
    }
    let part = lock.part;
    let mut waiter = Some(lock.owner).filter(|owner| owner.id != 0);
    // Dispatch now, and not in the task, so that a release from the same connection cannot overtake the request.
    let response = core.router.begin(request);
    let core = core.clone();
    core.runtime.clone().spawn(TaskClass::Foreground, "relay-lock", async move {
        let mut response = pin!(response);
        let mut interval = FIRST_CHECK;
        let (kind, body) = loop {
            if let Ok(response) = timeout(&core.runtime, interval, response.as_mut()).await {
                break response;
            }
            interval = CHECK_INTERVAL;
            // The request most likely waits for a busy key. Otherwise the leader's governor limits it.
            responder.release_permit();
            if let Some(owner) = waiter.take_if(|_| !responder.is_wanted()) {
                release(&core, owner, part);
            }
        };
        if !responder.is_wanted()
            && kind == FrameKind::BatchReply
            && let Ok(v1::BatchReply { lock_owner: Some(owner), .. }) = v1::BatchReply::decode(body.clone())
        {
            release(&core, owner, part);
        }
        responder.body(kind, body);
    });
}

pub(super) fn release(core: &Core, owner: v1::LockOwner, part: HashRange) {
    let host = &core.transactions.host;
    if let Ok(ring) = host.ring() {
        release_locks(host, &ring, owner, part);
    }
}
