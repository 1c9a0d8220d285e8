//! Answers the retry of a request with a receipt, on the leader. A retry gets its recorded outcome before it waits for
//! a lock, is checked against a full disk, or joins the queue of a lease.

use krita_node_api::metrics::idempotency::Claim;
use krita_node_api::rejection::refusal_of;
use krita_node_api::request::ShardOperation;
use krita_node_api::responder::Responder;
use krita_node_base::failure::Failure;
use krita_node_machine::Outcome;
use krita_node_machine::command::receipt::Receipt;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_runtime::{Instant, Runtime};

use super::{IdempotencyRecords, closed};

impl<R: Runtime> IdempotencyRecords<R> {
    /// Responds if an operation with a receipt has a recorded outcome, and otherwise returns it for execution. A
    /// transaction is returned with its outcome, because its coordinator must release its locks.
    pub(crate) async fn answer_retry(
        &self,
        shard: ShardNumber,
        operation: ShardOperation,
        deadline: Instant,
        responder: Responder,
    ) -> Option<(ShardOperation, Responder)> {
        let recorded = self.look_up(shard, &operation, deadline).await;
        match (operation, recorded) {
            (_, Err(failure)) => responder.fail(&failure),
            (operation, Ok(None)) => return Some((operation, responder)),
            (ShardOperation::Transact(mut transaction), Ok(recorded)) => {
                transaction.recorded = recorded;
                return Some((ShardOperation::Transact(transaction), responder));
            }
            (ShardOperation::Write(write), Ok(Some(outcome))) => {
                self.replicas.with_replica(shard, |replica| {
                    replica.replier().reply_remembered(&write, responder, &outcome)
                });
            }
            (_grant, Ok(Some(Outcome::Applied(results)))) => {
                let version = results.first().map_or(0, |result| result.version);
                responder.message(&v1::AcquireReply { acquired: true, version, ..Default::default() });
            }
            (_grant, Ok(Some(refused))) => responder.fail(&refusal_of(&refused, 0)),
        }
        None
    }

    async fn look_up(
        &self,
        shard: ShardNumber,
        operation: &ShardOperation,
        deadline: Instant,
    ) -> Result<Option<Outcome>, Failure> {
        let (receipt, anchor) =
            operation.receipt(self.replicas.placement(shard)).expect("the router has checked");
        if matches!(operation, ShardOperation::Round(_)) {
            // A busy lease is reported without a log entry, so the lookup must see the grants of earlier leaders.
            self.replicas.barrier(shard, self.runtime.now(), deadline).await?;
        }
        self.look_up_at(shard, &receipt, anchor, deadline).await
    }

    /// Fails if there is no outcome, and the token has no capacity to store one.
    pub(super) async fn look_up_at(
        &self,
        shard: ShardNumber,
        receipt: &Receipt,
        anchor: u64,
        deadline: Instant,
    ) -> Result<Option<Outcome>, Failure> {
        self.await_current(shard, deadline).await?;
        let outcome = self.outcome(shard, receipt, anchor).await?;
        if outcome.is_none() {
            let spare_bytes = self.replicas.inspect(shard, |replica| self.disk_space.spare_bytes(replica));
            let admitted = self.capacity.check_outcome(receipt.token, spare_bytes.ok_or_else(closed)?);
            admitted.inspect_err(|_| self.metrics.idempotency.count_claim(Claim::Full))?;
        }
        Ok(outcome)
    }
}
