//! Starts the tasks of two writes that reach the pipeline indirectly: a batch that spans shards, and a lease's grant.

use std::rc::Rc;

use bytes::Bytes;
use krita_node_api::rejection::refusal_of;
use krita_node_api::request::ShardRequest;
use krita_node_api::request::long_poll::Round;
use krita_node_api::responder::Responder;
use krita_node_base::failure::Failure;
use krita_node_base::tenant::Tenant;
use krita_node_machine::Outcome;
use krita_node_replica::replica::reads::read_failure;
use krita_proto::frame::FrameKind;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_runtime::{Instant, TaskClass};

use crate::core::Core;
use crate::transaction::Host as _;
use crate::writes::divided_batches::Router;
use crate::writes::pacer::Backlog;

#[cold]
pub(super) fn serve_divided(core: Rc<Core>, request: ShardRequest, deadline: Instant, responder: Responder) {
    core.runtime.clone().spawn(TaskClass::Foreground, "divided-batch", async move {
        core.divided_batches.execute(&core, request, deadline, responder).await;
    });
}

/// Submits a large write again once it is its turn. To the shard, that is like a delay in the network. The limits on
/// requests in flight bound these tasks.
#[cold]
pub(super) fn pace(core: Rc<Core>, request: ShardRequest, deadline: Instant, responder: Responder) {
    core.runtime.clone().spawn(TaskClass::Foreground, "pace-write", async move {
        let backlog = || {
            let of_log = core.replicas.inspect(request.shard, |it| {
                (it.store().bulk_write_delay(request.body.len()), it.store().rests_until())
            });
            let (delay, rests_until) = of_log.unwrap_or_default();
            let serving = core.replicas.serving();
            let pending =
                serving.iter().flat_map(|it| it.replicas.values()).map(|it| it.raft().pending_bytes());
            Backlog { pending_bytes: pending.sum(), delay, rests_until }
        };
        let _turn = core.pacer.wait(&core.runtime, request.body.len(), request.timeout / 2, backlog).await;
        let timeout = deadline.since(core.runtime.now());
        core.submit(ShardRequest { timeout, was_paced: true, ..request }, responder);
        // A batch is proposed by a task of its own, and the next write must see its entry.
        core.runtime.pause().await;
    });
}

/// The recorded response to a round that requests a grant with an idempotency key. Such a retry must not join the
/// lease's queue, where it would wait for its own lease.
pub(super) async fn recorded_grant(
    core: &Core,
    shard: ShardNumber,
    round: &Round,
    deadline: Instant,
) -> Result<Option<v1::AcquireReply>, Failure> {
    let Round::Grant(acquire, Some(receipt)) = round else { return Ok(None) };
    // A busy lease is reported without a log entry, so the lookup must see the grants of earlier leaders.
    core.replicas.barrier(shard, core.runtime.now(), deadline).await?;
    let anchor = core.replicas.placement(shard).position(&acquire.key);
    match core.stages.records.outcome(shard, receipt, anchor).await? {
        Some(Outcome::Applied(results)) => {
            let version = results.first().map_or(0, |result| result.version);
            check_restored_grant(core, shard, &acquire.key, version).await?;
            Ok(Some(v1::AcquireReply { acquired: true, version, ..Default::default() }))
        }
        Some(refused) => Err(refusal_of(&refused, 0)),
        None => Ok(None),
    }
}

/// A restore or a standby copies the record of a grant, but not the lease, which another client may then acquire.
async fn check_restored_grant(
    core: &Core,
    shard: ShardNumber,
    key: &[u8],
    version: u64,
) -> Result<(), Failure> {
    if !core.meta.state().as_ref().is_some_and(|state| state.is_copy()) {
        return Ok(());
    }
    let source =
        core.replicas.inspect(shard, |replica| replica.source().clone()).ok_or_else(Failure::not_owner)?;
    match source.store.get(source.shard, key).await.map_err(|error| read_failure(&error))? {
        Some(slot) if slot.version.0 == version => Ok(()),
        Some(_) | None => Err(Failure::invalid(
            "the lease of this idempotency key has ended, or was lost in a restore; acquire it with a new key",
        )),
    }
}

impl Router for Rc<Core> {
    async fn transact(&self, body: Bytes) -> Result<(), Failure> {
        self.transactions.host.send(FrameKind::Transact, body, Tenant::default()).await.map(drop)
    }

    fn redispatch(&self, request: ShardRequest, responder: Responder) {
        self.dispatch(request, responder);
    }
}
