//! Connects this core's executor of batches with parts to the router and to the path of a single write.

use std::rc::Rc;

use krita_node_api::request::{ShardRequest, Write};
use krita_node_api::responder::Responder;
use krita_node_api::storage_quotas;
use krita_node_base::failure::Failure;
use krita_proto::sharding::ShardNumber;
use krita_runtime::{Instant, Runtime, TaskClass};

use crate::core::Core;
use crate::unique::needs_check;
use crate::writes::batch_parts::{KeyGuard, Writes};

/// Executes the batch in a task of its own.
#[inline(never)]
pub(super) fn serve<R: Runtime>(
    core: &Rc<Core<R>>,
    request: ShardRequest,
    deadline: Instant,
    responder: Responder,
) {
    let owned = core.clone();
    core.runtime.spawn(TaskClass::Foreground, "batch-parts", async move {
        owned.part_executor.execute(&owned, request, deadline, responder).await;
    });
}

impl<R: Runtime> Writes for Rc<Core<R>> {
    fn is_unobstructed(&self, shard: ShardNumber, write: &Write) -> bool {
        let is_obstructed = self.replicas.inspect(shard, |replica| {
            self.must_queue(replica, write)
                || needs_check(replica, write)
                || self.replication.disk_space.rejection(replica, write.operations.iter()).is_some()
                || storage_quotas::exceeded(&self.meta, write.operations.iter()).is_some()
        });
        is_obstructed == Some(false)
    }

    async fn hold_keys(
        &self,
        shard: ShardNumber,
        write: &mut Write,
        deadline: Instant,
    ) -> Result<KeyGuard, Failure> {
        let guard: KeyGuard = Box::new(self.wait_and_resolve(shard, write, deadline).await?);
        Ok(guard)
    }

    fn execute_alone(&self, shard: ShardNumber, write: Write, deadline: Instant, responder: Responder) {
        self.replicas.with_replica(shard, |replica| self.submit_write(replica, write, deadline, responder));
    }
}
