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
use crate::requests::batch_parts::Arrival;
use crate::writes::batch_parts::Writes as _;
use crate::writes::idempotency::ClaimRouter;

/// Executes the request in a task of its own, on its shard's leader.
#[inline(never)]
pub(super) fn serve<R: Runtime>(
    core: &Rc<Core<R>>,
    request: ShardRequest,
    deadline: Instant,
    responder: Responder,
) {
    let (arrival, ShardRequest { shard, tenant, operation, body, .. }) = (Arrival::now(core), request);
    if is_unclaimed(&body)
        && let ShardOperation::Write(write) = operation
    {
        return core.runtime.spawn(TaskClass::Foreground, "unclaimed-write", async move {
            arrival.core.idempotency.claim_and_write(&arrival, shard, write, deadline, responder).await;
        });
    }
    core.runtime.spawn(TaskClass::Foreground, "idempotent-write", async move {
        match arrival.core.idempotency.answer_retry(shard, operation, deadline, responder).await {
            Some((ShardOperation::Write(write), responder)) => {
                arrival.execute_alone(shard, write, deadline, responder);
            }
            Some((other, responder)) => arrival.core.begin_task(tenant, shard, other, deadline, responder),
            None => {}
        }
    });
}

impl<R: Runtime> ClaimRouter for Arrival<R> {
    fn shard_for_shared_claim(&self, position: u64) -> Option<ShardNumber> {
        let serving = self.core.replicas.serving();
        let serving =
            serving.as_ref().filter(|_| self.core.meta.feature() >= Feature::LeaderClaims.version())?;
        Some(serving.cluster.ring().shard_at(position))
    }

    async fn send_claims(&self, body: Bytes) -> Result<Bytes, Failure> {
        self.core
            .executor
            .execute_encoded(&CoreBackend(self.core.clone()), &Caller::Node, FrameKind::Batch, body)
            .await
    }
}
