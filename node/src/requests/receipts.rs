//! Connects this core's idempotency records to the router: a request with a receipt runs only if it is not a retry.

use std::rc::Rc;

use krita_node_api::request::{ShardOperation, ShardRequest};
use krita_node_api::responder::Responder;
use krita_runtime::{Instant, Runtime, TaskClass};

use crate::core::Core;

/// Executes the request in a task of its own, on its shard's leader.
#[cold]
pub(super) fn serve<R: Runtime>(
    core: &Rc<Core<R>>,
    request: ShardRequest,
    deadline: Instant,
    responder: Responder,
) {
    let owned = core.clone();
    core.runtime.spawn(TaskClass::Foreground, "idempotent-write", async move {
        let ShardRequest { shard, tenant, operation, .. } = request;
        match owned.idempotency.answer_retry(shard, operation, deadline, responder).await {
            Some((ShardOperation::Write(write), responder)) => {
                owned
                    .replicas
                    .with_replica(shard, |replica| owned.submit_write(replica, write, deadline, responder));
            }
            Some((other, responder)) => owned.begin_task(tenant, shard, other, deadline, responder),
            None => {}
        }
    });
}
