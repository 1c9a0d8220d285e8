//! Requests with a receipt, on the leader. A retry gets its recorded outcome before it waits for a lock, is checked
//! against a full disk, or joins the queue of a lease.

use std::rc::Rc;

use krita_proto::v1;
use krita_runtime::{Instant, Runtime, TaskClass};

use crate::base::failure::Failure;
use crate::core::Core;
use crate::machine::Outcome;
use crate::replica::refusals::refusal_of;
use crate::replica::request::{ShardOperation, ShardRequest};
use crate::replica::responder::Responder;

impl<R: Runtime> Core<R> {
    /// Executes the request in a task of its own.
    #[cold]
    pub(super) fn begin_with_receipt(
        self: &Rc<Self>,
        request: ShardRequest,
        deadline: Instant,
        responder: Responder,
    ) {
        let core = self.clone();
        self.runtime.spawn(TaskClass::Foreground, "idempotent-write", async move {
            match core.look_up_receipt(&request, deadline).await {
                Ok(recorded) => core.continue_after_lookup(request, recorded, deadline, responder),
                Err(failure) => responder.fail(&failure),
            }
        });
    }

    async fn look_up_receipt(
        &self,
        request: &ShardRequest,
        deadline: Instant,
    ) -> Result<Option<Outcome>, Failure> {
        let (receipt, anchor) = request.operation.receipt().expect("the router has checked");
        if matches!(request.operation, ShardOperation::Round(_)) {
            // A busy lease is reported without a log entry, so the lookup must see the grants of earlier leaders.
            self.barrier(request.shard, deadline).await?;
        }
        self.idempotency.outcome(request.shard, &receipt, anchor).await
    }

    fn continue_after_lookup(
        self: &Rc<Self>,
        request: ShardRequest,
        recorded: Option<Outcome>,
        deadline: Instant,
        responder: Responder,
    ) {
        let ShardRequest { shard, tenant, operation, .. } = request;
        match (operation, recorded) {
            (ShardOperation::Write(write), recorded) => {
                self.replicas.with_replica(shard, |replica| match recorded {
                    Some(outcome) => replica.answer_remembered(&write, responder, &outcome),
                    None => self.submit_write(replica, write, deadline, responder),
                });
            }
            (ShardOperation::Transact(mut transaction), recorded) => {
                transaction.recorded = recorded;
                self.begin_task(tenant, shard, ShardOperation::Transact(transaction), deadline, responder);
            }
            (grant, None) => self.begin_task(tenant, shard, grant, deadline, responder),
            (_, Some(Outcome::Applied(results))) => {
                let version = results.first().map_or(0, |result| result.version);
                responder.message(&v1::AcquireReply { acquired: true, version, ..Default::default() });
            }
            (_, Some(refused)) => responder.fail(&refusal_of(&refused, 0)),
        }
    }
}
