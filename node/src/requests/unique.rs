//! Connects this core's components for unique indexes to the router and to the lock queue.

use std::rc::Rc;

use krita_node_api::request::Write;
use krita_node_api::request::claims::ClaimRequest;
use krita_node_api::responder::Responder;
use krita_node_base::failure::Failure;
use krita_proto::feature::Feature;
use krita_proto::sharding::ShardNumber;
use krita_runtime::{Instant, Runtime, TaskClass};

use crate::core::Core;

/// Checks and proposes a write in a task of its own.
#[inline(never)]
pub(super) fn write<R: Runtime>(
    core: &Rc<Core<R>>,
    shard: ShardNumber,
    write: Write,
    deadline: Instant,
    responder: Responder,
) {
    let owned = core.clone();
    core.runtime.spawn(TaskClass::Foreground, "unique-write", async move {
        let lock = async |write: &mut Write| owned.wait_and_resolve(shard, write, deadline).await;
        let lock = owned.quotas.checking(lock);
        let host = &owned.transactions.host;
        if let Some(rejected) =
            owned.unique.writer.execute(host, shard, write, deadline, responder, lock).await
        {
            super::quotas::reject(&owned, shard, rejected, deadline);
        }
    });
}

/// Executes a `ClaimStep` in a task of its own.
pub(super) fn serve<R: Runtime>(
    core: &Rc<Core<R>>,
    shard: ShardNumber,
    request: ClaimRequest,
    deadline: Instant,
    responder: Responder,
) {
    if core.meta.feature() < Feature::UniqueIndexes.version() {
        return responder.fail(&Failure::needs_upgrade("unique indexes"));
    }
    let owned = core.clone();
    core.runtime.spawn(TaskClass::Foreground, "claim-step", async move {
        let hold = async |write: &Write, until: Instant| {
            owned.transactions.locks.acquire_for_write(shard, write, until).await
        };
        responder.result(owned.unique.service.serve(shard, request, deadline, hold).await);
    });
}
