//! Sends the claims of the writes that this core leads to the shards that store them.
//!
//! A claim is queued, and a task sends the queue of its shard after the tasks that are ready have run. So the writes
//! that arrive together share one request and one log entry, and none waits for a later one.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use futures_channel::oneshot;
use krita_node_api::request::receipt::encode_claims;
use krita_node_base::events;
use krita_node_base::failure::Failure;
use krita_node_machine::command::receipt::{CLAIMS_MAX, Receipt};
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_runtime::{Instant, Runtime, TaskClass};
use prost::Message as _;

/// The request router, as [`ClaimSender`] sees it.
pub(crate) trait ClaimRouter: Clone + 'static {
    /// The shard that owns a ring position; `None` if claims cannot share a request now.
    fn shard_for_shared_claim(&self, position: u64) -> Option<ShardNumber>;

    /// Executes a request from [`encode_claims`] once, and returns the encoded reply.
    async fn send_claims(&self, body: Bytes) -> Result<Bytes, Failure>;
}

pub(super) struct ClaimSender<R: Runtime> {
    runtime: R,
    /// The claims that wait for the task of their shard. Each list has 1 to [`CLAIMS_MAX`].
    queued: RefCell<BTreeMap<ShardNumber, Vec<Queued>>>,
}

struct Queued {
    receipt: Receipt,
    deadline: Instant,
    /// Signals that the key is claimed. If it is dropped, the write's task claims the key alone.
    claimed: oneshot::Sender<()>,
}

impl<R: Runtime> ClaimSender<R> {
    pub(super) fn new(runtime: R) -> Self {
        Self { runtime, queued: RefCell::default() }
    }

    /// Claims a key before the deadline. An error is fit to be the write's response; the node that serves the write
    /// retries after a transient one.
    pub(super) async fn claim(
        self: &Rc<Self>,
        router: &impl ClaimRouter,
        receipt: Receipt,
        deadline: Instant,
    ) -> Result<(), Failure> {
        if self.enqueue(router, receipt, deadline).await.is_err() {
            // Boxed, so that the task of every write does not carry this large future.
            Box::pin(self.send(router, &[receipt], deadline)).await.map_err(without_hint)?;
        }
        if self.runtime.now() < deadline { Ok(()) } else { Err(Failure::deadline()) }
    }

    fn enqueue(
        self: &Rc<Self>,
        router: &impl ClaimRouter,
        receipt: Receipt,
        deadline: Instant,
    ) -> oneshot::Receiver<()> {
        let (claimed, receiver) = oneshot::channel();
        let Some(shard) = router.shard_for_shared_claim(receipt.claim_position()) else { return receiver };
        let mut queued = self.queued.borrow_mut();
        let queue = queued.entry(shard).or_default();
        let is_first = queue.is_empty();
        if queue.len() < CLAIMS_MAX {
            queue.push(Queued { receipt, deadline, claimed });
        }
        drop(queued);
        if is_first {
            self.runtime.spawn(
                TaskClass::Foreground,
                "send-claims",
                self.clone().flush(router.clone(), shard),
            );
        }
        receiver
    }

    async fn flush(self: Rc<Self>, router: impl ClaimRouter, shard: ShardNumber) {
        let queued = self.queued.borrow_mut().remove(&shard).unwrap_or_default();
        // No write waits beyond its deadline. If the request times out, those with more time try again alone.
        let Some(deadline) = queued.iter().map(|claim| claim.deadline).min().filter(|_| queued.len() > 1)
        else {
            return;
        };
        tracing::trace!(name: events::CLAIMS_SHARED, claims = queued.len(), "sending claims together");
        let receipts: Vec<Receipt> = queued.iter().map(|claim| claim.receipt).collect();
        let reply = Box::pin(self.send(&router, &receipts, deadline)).await;
        let reply = reply.ok().and_then(|body| v1::BatchReply::decode(body).ok()).unwrap_or_default();
        for (claim, _) in queued.into_iter().zip(reply.results).filter(|(_, result)| result.existed) {
            // An error means that the write's task has ended.
            let _ = claim.claimed.send(());
        }
    }

    async fn send(
        &self,
        router: &impl ClaimRouter,
        receipts: &[Receipt],
        deadline: Instant,
    ) -> Result<Bytes, Failure> {
        let left = deadline.since(self.runtime.now());
        if left.is_zero() {
            return Err(Failure::deadline());
        }
        router.send_claims(encode_claims(receipts, left)).await
    }
}

/// Drops a hint, which names the leader of the claim's shard and would misdirect the write.
fn without_hint(failure: Failure) -> Failure {
    match failure.hint {
        Some(_) => Failure::unavailable("cannot record the idempotency key now: retry"),
        None => failure,
    }
}
