//! Connects this core's idempotency records to the router: a request with a receipt runs only if it is not a retry.

use std::rc::Rc;

use bytes::Bytes;
use krita_node_api::access::Caller;
use krita_node_api::request::receipt::is_unclaimed;
use krita_node_api::request::{ShardOperation, ShardRequest};
use krita_node_api::responder::Responder;
use krita_node_base::failure::Failure;
use krita_proto::feature::Feature;
use krita_proto::frame::FrameKind;
use krita_proto::sharding::ShardNumber;
use krita_runtime::{Instant, Runtime, TaskClass};

use crate::core::Core;
use crate::requests::ask::CoreBackend;
use crate::writes::idempotency::ClaimRouter;

/// Executes the request in a task of its own, on its shard's leader.
#[inline(never)]
pub(super) fn serve<R: Runtime>(
    core: &Rc<Core<R>>,
    request: ShardRequest,
    deadline: Instant,
    responder: Responder,
) {
    let (owned, ShardRequest { shard, tenant, operation, body, .. }) = (core.clone(), request);
    if is_unclaimed(&body)
        && let ShardOperation::Write(write) = operation
    {
        return core.runtime.spawn(TaskClass::Foreground, "unclaimed-write", async move {
            owned.idempotency.claim_and_write(&owned, shard, write, deadline, responder).await;
        });
    }
    core.runtime.spawn(TaskClass::Foreground, "idempotent-write", async move {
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

impl<R: Runtime> ClaimRouter for Rc<Core<R>> {
    fn shard_for_shared_claim(&self, position: u64) -> Option<ShardNumber> {
        let serving = self.replicas.serving();
        let serving = serving.as_ref().filter(|_| self.meta.feature() >= Feature::LeaderClaims.version())?;
        Some(serving.cluster.ring().shard_at(position))
    }

    async fn send_claims(&self, body: Bytes) -> Result<Bytes, Failure> {
        self.executor.execute_encoded(&CoreBackend(self.clone()), &Caller::Node, FrameKind::Batch, body).await
    }
}
