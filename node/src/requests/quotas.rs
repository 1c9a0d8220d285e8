//! Rejects a write that exceeds a storage quota, unless it is the retry of a write that was applied.

use std::rc::Rc;

use krita_node_api::request::Write;
use krita_node_api::responder::Responder;
use krita_node_base::failure::Failure;
use krita_proto::sharding::ShardNumber;
use krita_runtime::{Instant, Runtime, TaskClass};

use crate::core::Core;
use crate::transaction::Host as _;

/// Responds with the outcome of an earlier copy of the write, or else with `failure`.
#[cold]
pub(super) fn reject<R: Runtime>(
    core: &Rc<Core<R>>,
    shard: ShardNumber,
    write: Write,
    failure: Failure,
    deadline: Instant,
    responder: Responder,
) {
    if write.request_id.session == 0 && write.receipt.is_none() {
        return responder.fail(&failure);
    }
    let owned = core.clone();
    core.runtime.spawn(TaskClass::Foreground, "over-quota", async move {
        let earlier = async {
            // A copy that arrived before the quota was exceeded may still wait for its keys. Queue behind it.
            drop(owned.transactions.locks.acquire_for_write(shard, &write, deadline).await?);
            owned.quotas.await_copies(shard, &write, deadline).await?;
            let placement = owned.replicas.placement(shard);
            let (request, anchor) = (write.request(placement), write.anchor(placement));
            owned.transactions.host.earlier_outcome(shard, request, anchor, deadline).await
        };
        match earlier.await {
            Ok(Some(outcome)) => owned.patcher.repeat(shard, &write, responder, &outcome),
            Ok(None) => responder.fail(&failure),
            Err(other) => responder.fail(&other),
        }
    });
}
