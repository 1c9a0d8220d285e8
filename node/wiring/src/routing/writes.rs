//! Starts the tasks of two writes that reach the pipeline indirectly: a batch that spans shards, and a lease's grant.

use std::rc::Rc;

use krita_node_failure::Failure;
use krita_node_features::transaction::RequestSender as _;
use krita_node_features::writes::divided_batches::Router;
use krita_node_machine::Outcome;
use krita_node_request::header::Request;
use krita_node_request::rejection::refusal_of;
use krita_node_request::responder::Responder;
use krita_node_request::validated::long_poll::Round;
use krita_node_request::validated::{ShardOperation, ShardRequest};
use krita_node_shard::replica::Replica;
use krita_node_shard::replica::reads::read_failure;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_runtime::{Instant, TaskClass};

use crate::event_loop::{Core, CoreHost};

#[cold]
pub(super) fn serve_divided(
    core: Rc<Core>,
    replica: &Replica,
    request: ShardRequest,
    deadline: Instant,
    responder: Responder,
) {
    let registrations = core.stages.deduplicator.register_request(replica, &request);
    core.runtime.clone().spawn(TaskClass::Foreground, "divided-batch", async move {
        // `execute` registers the batch again before it waits.
        drop(registrations);
        core.divided_batches.execute(&core.host(), request, deadline, responder).await;
    });
}

/// Serves a round of a long poll. A grant reads its key first, which can wait for a quorum or a transaction.
#[inline(never)]
pub(super) fn serve_round(
    core: Rc<Core>,
    replica: &Replica,
    request: ShardRequest,
    deadline: Instant,
    responder: Responder,
) {
    let registrations = core.stages.deduplicator.register_request(replica, &request);
    let ShardRequest { shard, tenant, operation: ShardOperation::Round(round), .. } = request else {
        unreachable!("the router passes only rounds")
    };
    core.runtime.clone().spawn(TaskClass::Foreground, "waiter", async move {
        match recorded_grant(&core, shard, &round, deadline).await.transpose() {
            Some(recorded) => responder.result(recorded),
            None => core.waiters.parking.clone().serve(shard, tenant, *round, registrations, responder).await,
        }
    });
}

/// The recorded response to a round that requests a grant with an idempotency key. Such a retry must not join the
/// lease's queue, where it would wait for its own lease.
async fn recorded_grant(
    core: &Core,
    shard: ShardNumber,
    round: &Round,
    deadline: Instant,
) -> Result<Option<v1::AcquireReply>, Failure> {
    let Round::Grant(acquire, Some(fingerprint)) = round else { return Ok(None) };
    // A busy lease is reported without a log entry, so the lookup must see the grants of earlier leaders.
    core.replicas.barrier(shard, core.runtime.now(), deadline).await?;
    let anchor = core.replicas.placement(shard).position(&acquire.key);
    match core.stages.records.outcome(shard, fingerprint, anchor).await? {
        Some(Outcome::Applied(results)) => {
            let version = results.first().map_or(0, |result| result.version);
            check_restored_grant(core, shard, &acquire.key, version).await?;
            Ok(Some(v1::AcquireReply { acquired: true, version, ..Default::default() }))
        }
        Some(refused) => Err(refusal_of(&refused, 0)),
        None => {
            // The key may have no binding, which would have enforced the token's limits.
            let check =
                |replica: &Replica| core.stages.write_rules.check_waived_key(replica, fingerprint.token);
            core.replicas.inspect(shard, |replica| check(replica)).transpose()?;
            Ok(None)
        }
    }
}

/// A restore copies the record of a grant, but not the lease. A standby's copy of the lease has another version.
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

impl Router for CoreHost {
    async fn transact(&self, request: Request) -> Result<(), Failure> {
        self.transactions.host.send(request).await.map(drop)
    }

    fn redispatch(&self, request: ShardRequest, responder: Responder) {
        self.dispatch(request, responder);
    }
}
