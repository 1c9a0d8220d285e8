//! Executes a batch whose keys belong to several shards, on the leader of its anchor's shard. That happens only in
//! a slice that a shard boundary divides.
//!
//! A retry gets the outcome of its earlier copy. A new batch of puts and adds runs as a transaction with the same
//! request id or receipt, because its sender may have no other for the parts. Any other batch fails with `RANGE_MOVED`:
//! a transaction's outcome does not record whether deleted keys existed.

use std::rc::Rc;

use krita_proto::frame::FrameKind;
use krita_proto::ring::HashRange;
use krita_proto::routing::TRANSACTION_BYTES_MAX;
use krita_proto::v1;
use krita_runtime::{Instant, Runtime, TaskClass};
use prost::Message as _;

use crate::access::Caller;
use crate::base::failure::Failure;
use crate::core::Core;
use crate::machine::Outcome;
use crate::replica::long_poll::to_milliseconds;
use crate::replica::receipts::prepend;
use crate::replica::request::{Action, KeyOperation, ShardOperation, ShardRequest, Write, malformed};
use crate::replica::responder::Responder;

impl<R: Runtime> Core<R> {
    /// Executes the batch in a task of its own.
    #[cold]
    pub(super) fn begin_divided_batch(
        self: &Rc<Self>,
        request: ShardRequest,
        deadline: Instant,
        responder: Responder,
    ) {
        let core = self.clone();
        self.runtime.spawn(TaskClass::Foreground, "divided-batch", async move {
            let ShardOperation::Write(write) = &request.operation else {
                unreachable!("only batches span shards")
            };
            match core.outcome_of_divided(&request, write, deadline).await {
                Ok(Some(outcome)) => {
                    core.replicas.with_replica(request.shard, |replica| {
                        replica.answer_remembered(write, responder, &outcome)
                    });
                }
                Ok(None) => core.dispatch(ShardRequest { spans_shards: false, ..request }, responder),
                Err(failure) => responder.fail(&failure),
            }
        });
    }

    /// `None`: the map is out of date, and the shard owns all of the keys.
    async fn outcome_of_divided(
        self: &Rc<Self>,
        request: &ShardRequest,
        write: &Write,
        deadline: Instant,
    ) -> Result<Option<Outcome>, Failure> {
        let shard = request.shard;
        self.barrier(shard, deadline).await?;
        let owns = |operation: &KeyOperation| {
            self.replicas.inspect(shard, |replica| replica.source().owned.check_key(&operation.key).is_ok())
                == Some(true)
        };
        let remembered = async || match write.receipt.as_deref() {
            Some(receipt) => self.idempotency.outcome(shard, receipt, write.anchor()).await,
            None => Ok(self
                .replicas
                .inspect(shard, |replica| replica.remembered(write.anchor(), write.request()))
                .flatten()),
        };
        let anchor = HashRange::at(write.anchor());
        if self.replicas.inspect(shard, |replica| replica.source().owned.owns(anchor)) != Some(true) {
            return Err(Failure::not_owner());
        }
        if let Some(outcome) = remembered().await? {
            return Ok(Some(outcome));
        }
        if write.operations.iter().all(owns) {
            return Ok(None);
        }
        let slice_count = self.replicas.cluster().ok_or_else(|| self.replicas.not_serving())?.slice_count();
        if !can_transact(write) {
            return Err(Failure::range_moved(HashRange::of_slice(request.slice, slice_count)));
        }
        let transact = v1::Transact {
            shard: request.slice,
            position: Some(write.anchor()),
            operations: v1::Batch::decode(request.body.clone()).map_err(malformed)?.operations,
            request_id: Some(write.request_id),
            timeout_ms: to_milliseconds(deadline.since(self.runtime.now())).max(1),
            ..Default::default()
        };
        let body = match write.receipt.as_deref() {
            Some(receipt) => prepend(receipt, &transact.encode_to_vec()),
            None => transact.encode_to_vec().into(),
        };
        self.executor.execute_encoded(self, &Caller::Node, FrameKind::Transact, body).await?;
        let lost =
            || Failure::unknown_outcome("the batch was applied, but its results are on another node: retry");
        remembered().await.ok().flatten().map(Some).ok_or_else(lost)
    }
}

/// Whether the batch can be a transaction, and the commit version in its session is all that its results consist of.
fn can_transact(write: &Write) -> bool {
    let returns_only_version = |operation: &KeyOperation| {
        matches!(
            operation.action,
            Action::Put(_) | Action::PutExpiring(..) | Action::Add { return_value: false, .. }
        )
    };
    write.request().is_recorded()
        && write.operations.iter().all(returns_only_version)
        && write.operations.iter().map(KeyOperation::entry_bytes).sum::<usize>() <= TRANSACTION_BYTES_MAX
}
