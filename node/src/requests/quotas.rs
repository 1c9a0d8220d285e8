//! Rejects a write that exceeds a storage quota, unless it is the retry of a write that was applied.

use std::rc::Rc;

use krita_proto::sharding::ShardNumber;
use krita_runtime::{Instant, Runtime, TaskClass};

use crate::core::Core;
use crate::transaction::Host as _;
use crate::writes::OverQuota;

/// Responds with the outcome of an earlier copy of the write, or else with the failure. The caller must not hold the
/// write's keys.
#[cold]
pub(super) fn reject<R: Runtime>(
    core: &Rc<Core<R>>,
    shard: ShardNumber,
    OverQuota { write, failure, responder }: OverQuota,
    deadline: Instant,
) {
    if write.request_id.session == 0 && write.receipt.is_none() {
        return responder.fail(&failure);
    }
    let owned = core.clone();
    core.runtime.spawn(TaskClass::Foreground, "over-quota", async move {
        let earlier = async {
            // A copy that has passed its last check holds its keys until it is proposed. Queue behind it.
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
