//! Connects this core's executor of batches with parts to the router and to the path of a single write.

use std::rc::Rc;

use krita_node_api::request::{ShardRequest, Write};
use krita_node_api::responder::Responder;
use krita_node_base::failure::Failure;
use krita_proto::sharding::ShardNumber;
use krita_runtime::{Instant, Runtime, TaskClass};

use crate::core::Core;
use crate::unique::needs_check;
use crate::writes::OverQuota;
use crate::writes::batch_parts::{KeyGuard, Writes};

/// The path of a single write, for a request that may wait before it takes that path. A quota may reject a retry of the
/// request meanwhile, and must then reject this copy too.
#[derive(Clone)]
pub(super) struct Arrival<R: Runtime> {
    pub(super) core: Rc<Core<R>>,
    at: Instant,
}

impl<R: Runtime> Arrival<R> {
    pub(super) fn now(core: &Rc<Core<R>>) -> Self {
        Self { core: core.clone(), at: core.runtime.now() }
    }
}

/// Executes the batch in a task of its own.
#[inline(never)]
pub(super) fn serve<R: Runtime>(
    core: &Rc<Core<R>>,
    request: ShardRequest,
    deadline: Instant,
    responder: Responder,
) {
    let arrival = Arrival::now(core);
    core.runtime.spawn(TaskClass::Foreground, "batch-parts", async move {
        arrival.core.part_executor.execute(&arrival, request, deadline, responder).await;
    });
}

impl<R: Runtime> Writes for Arrival<R> {
    fn is_unobstructed(&self, shard: ShardNumber, write: &Write) -> bool {
        let core = &self.core;
        let is_obstructed = core.replicas.inspect(shard, |replica| {
            core.must_queue(replica, write)
                || needs_check(replica, write)
                || core.replication.disk_space.rejection(replica, write.operations.iter()).is_some()
                || core.quotas.check_since(self.at, write.operations.iter()).is_err()
        });
        is_obstructed == Some(false)
    }

    async fn hold_keys(
        &self,
        shard: ShardNumber,
        write: &mut Write,
        deadline: Instant,
    ) -> Result<KeyGuard, Failure> {
        let guard: KeyGuard = Box::new(self.core.wait_and_resolve(shard, write, deadline).await?);
        Ok(guard)
    }

    fn execute_alone(&self, shard: ShardNumber, write: Write, deadline: Instant, responder: Responder) {
        let core = &self.core;
        if let Err(failure) = core.quotas.check_since(self.at, write.operations.iter()) {
            return super::quotas::reject(core, shard, OverQuota { write, failure, responder }, deadline);
        }
        core.replicas.with_replica(shard, |replica| core.submit_write(replica, write, deadline, responder));
    }
}
