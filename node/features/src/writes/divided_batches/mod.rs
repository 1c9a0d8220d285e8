//! Executes a batch whose keys belong to several shards, on the leader of its anchor's shard. That happens in a slice
//! that a shard boundary divides, and to a batch of several slices whose sender has not learned of a split. Each core
//! has one [`DividedBatches`].
//!
//! A retry gets the outcome of its earlier copy. A new batch of puts and adds runs as a transaction with the same
//! request id or fingerprint, because its sender may have no other ids with which to send the parts separately. Any
//! other batch fails with `RANGE_MOVED`: a transaction's outcome does not record whether deleted keys existed. With a
//! fingerprint or a separable request id, a failure is recorded, so that its sender can apply the writes one by one: no
//! copy of the batch is applied later, even after a merge.

use std::rc::Rc;

use krita_node_failure::Failure;
use krita_node_machine::Outcome;
use krita_node_request::access::Caller;
use krita_node_request::header::Request;
use krita_node_request::responder::Responder;
use krita_node_request::validated::KeyOperationExt as _;
use krita_node_request::validated::long_poll::to_milliseconds;
use krita_node_request::validated::{Action, KeyOperation, ShardOperation, ShardRequest, Write};
use krita_node_shard::handles::{Handles, ReplicaSet};
use krita_proto::ring::HashRange;
use krita_proto::routing::TRANSACTION_BYTES_MAX;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_runtime::{Instant, Runtime};

use crate::writes::Stages;

#[cfg(test)]
mod tests;

/// The request router, as [`DividedBatches`] sees it.
pub trait Router {
    /// Executes a `Transact`.
    async fn transact(&self, request: Request) -> Result<(), Failure>;

    /// Routes a request again.
    fn redispatch(&self, request: ShardRequest, responder: Responder);
}

pub struct DividedBatches {
    runtime: Runtime,
    replicas: Rc<ReplicaSet>,
    stages: Rc<Stages>,
}

impl DividedBatches {
    pub fn new(handles: &Handles<'_>, stages: Rc<Stages>) -> Self {
        Self { runtime: handles.runtime.clone(), replicas: handles.replicas.clone(), stages }
    }

    /// Executes a request that spans shards, and responds.
    pub async fn execute(
        &self,
        router: &impl Router,
        request: ShardRequest,
        deadline: Instant,
        responder: Responder,
    ) {
        let ShardOperation::Write(write) = &request.operation else {
            unreachable!("only batches span shards")
        };
        match self.outcome(router, &request, write, deadline).await {
            Ok(Some(outcome)) => {
                self.replicas.with_replica(request.shard, |replica| {
                    replica.replier().reply_remembered(write, responder, &outcome)
                });
            }
            Ok(None) => router.redispatch(ShardRequest { spans_shards: false, ..request }, responder),
            Err(failure) => responder.fail(&failure),
        }
    }

    /// Returns the batch's outcome, or `None` if the map is out of date and the shard owns all of the keys.
    async fn outcome(
        &self,
        router: &impl Router,
        request: &ShardRequest,
        write: &Write,
        deadline: Instant,
    ) -> Result<Option<Outcome>, Failure> {
        let shard = request.shard;
        let registration =
            self.stages.deduplicator.register(shard, write.identity(self.replicas.placement(shard)));
        self.replicas.barrier(shard, self.runtime.now(), deadline).await?;
        let placement = self.replicas.placement(shard);
        if !self.owns(shard, HashRange::at(write.anchor(placement))) {
            return Err(Failure::not_owner());
        }
        if let Some(outcome) = self.remembered(shard, write).await? {
            return Ok(Some(outcome));
        }
        if write
            .operations
            .iter()
            .all(|operation| self.owns(shard, HashRange::at(placement.position(&operation.key))))
        {
            return Ok(None);
        }
        if can_transact(write) {
            // The transaction is another copy, whose refusal must not wait for this one.
            drop(registration);
            return self.transact(router, request, write, deadline).await.map(Some);
        }
        // Do not record the failure of a batch with gets: its sender retries without the gets, and the writes may then
        // still run as a transaction.
        let is_separable = write.fingerprint.is_some() || write.request_id.separable;
        if is_separable && write.operations.iter().all(KeyOperation::is_write) {
            return self.stages.records.record_divided(shard, write, deadline).await.map(Some);
        }
        let slice_count = self.replicas.cluster().ok_or_else(|| self.replicas.not_serving())?.slice_count();
        Err(Failure::range_moved(request.slice.range(slice_count)))
    }

    async fn transact(
        &self,
        router: &impl Router,
        request: &ShardRequest,
        write: &Write,
        deadline: Instant,
    ) -> Result<Outcome, Failure> {
        let transact = v1::Transact {
            shard: request.slice.0,
            position: Some(write.anchor(self.replicas.placement(request.shard))),
            operations: request.message().operations().to_vec(),
            request_id: Some(write.request_id),
            timeout_ms: to_milliseconds(deadline.since(self.runtime.now())).max(1),
            ..Default::default()
        };
        router
            .transact(
                Request::new(Caller::Node, transact).with_fingerprint(write.fingerprint.as_deref().copied()),
            )
            .await?;
        let lost =
            || Failure::unknown_outcome("the batch was applied, but its results are on another node: retry");
        self.remembered(request.shard, write).await.ok().flatten().ok_or_else(lost)
    }

    fn owns(&self, shard: ShardNumber, range: HashRange) -> bool {
        // A plain shard must not bind the keys of other slices, because its state machine would accept them.
        self.replicas.inspect(shard, |replica| replica.source().owned.current().owns(range)) == Some(true)
    }

    /// The outcome of an earlier copy of the batch.
    async fn remembered(&self, shard: ShardNumber, write: &Write) -> Result<Option<Outcome>, Failure> {
        let placement = self.replicas.placement(shard);
        self.stages.deduplicator.outcome(shard, write.request(placement), write.anchor(placement)).await
    }
}

/// Whether the batch can run as a transaction. Its results must consist only of the commit version, which the session
/// records.
fn can_transact(write: &Write) -> bool {
    let returns_only_version = |operation: &KeyOperation| {
        matches!(
            operation.action,
            Action::Put(_) | Action::PutExpiring(..) | Action::Add { return_value: false, .. }
        ) && !operation.has_extended_condition()
    };
    (write.request_id.session != 0 || write.fingerprint.is_some())
        && write.operations.iter().all(returns_only_version)
        && write.operations.iter().map(KeyOperation::entry_bytes).sum::<usize>() <= TRANSACTION_BYTES_MAX
}
