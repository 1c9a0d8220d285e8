//! Sends the bindings of the writes that this core leads to the shards that store them.
//!
//! One request is in flight to each shard, as in a group commit. The bindings that arrive meanwhile share the next
//! request and one log entry, and their writes then continue together.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::mem::take;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_channel::oneshot;
use krita_node_failure::Failure;
use krita_node_machine::command::fingerprint::{BINDINGS_MAX, Fingerprint};
use krita_node_request::access::Caller;
use krita_node_request::header::{Fingerprints, Request};
use krita_node_request::validated::long_poll::to_milliseconds;
use krita_node_telemetry::events;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_runtime::{Instant, Runtime, TaskClass, timeout};
use prost::Message as _;

use crate::transaction::RequestSender;

/// The longest time for which a slow request delays the next one.
const DELAY_MAX: Duration = Duration::from_millis(50);

/// The request router, as [`BindingSender`] sees it.
pub(crate) trait BindingRouter: Clone + 'static {
    /// The shard that owns a ring position; `None` if bindings cannot share a request now.
    fn shard_for_shared_binding(&self, position: u64) -> Option<ShardNumber>;

    /// Executes a batch that binds the keys of its fingerprints once, and returns the encoded reply.
    ///
    /// For one fingerprint, the response is a success or the reason why the key cannot be bound. For several, the reply
    /// has a result for each, with `existed` set if its key is now bound. The sender must bind any other key alone.
    async fn send_bindings(&self, request: Request) -> Result<Bytes, Failure>;
}

impl<H: RequestSender> BindingRouter for H {
    fn shard_for_shared_binding(&self, position: u64) -> Option<ShardNumber> {
        Some(self.ring().ok()?.shard_at(position))
    }

    async fn send_bindings(&self, request: Request) -> Result<Bytes, Failure> {
        self.send(request).await
    }
}

pub(super) struct BindingSender {
    runtime: Runtime,
    /// The bindings that wait for the task of their shard. A shard has a list exactly while it has such a task.
    queued: RefCell<BTreeMap<ShardNumber, Vec<Queued>>>,
}

struct Queued {
    fingerprint: Fingerprint,
    deadline: Instant,
    /// If this is dropped, the write's task binds the key alone.
    result: oneshot::Sender<Result<(), Failure>>,
}

impl BindingSender {
    pub(super) fn new(runtime: Runtime) -> Self {
        Self { runtime, queued: RefCell::default() }
    }

    /// Binds a key before the deadline. An error is fit to be the write's response; the node that serves the write
    /// retries after a transient one.
    pub(super) async fn bind(
        self: &Rc<Self>,
        router: &impl BindingRouter,
        fingerprint: Fingerprint,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let result = match self.enqueue(router, fingerprint, deadline).await {
            Ok(result) => result,
            // Boxed, so that the task of every write does not carry this large future.
            Err(_) => Box::pin(self.send(router, &[fingerprint], deadline)).await.map(drop),
        };
        result.map_err(without_hint)?;
        if self.runtime.now() < deadline { Ok(()) } else { Err(Failure::deadline()) }
    }

    fn enqueue(
        self: &Rc<Self>,
        router: &impl BindingRouter,
        fingerprint: Fingerprint,
        deadline: Instant,
    ) -> oneshot::Receiver<Result<(), Failure>> {
        let (result, receiver) = oneshot::channel();
        let Some(shard) = router.shard_for_shared_binding(fingerprint.binding_position()) else {
            return receiver;
        };
        let mut queued = self.queued.borrow_mut();
        let has_task = queued.contains_key(&shard);
        let queue = queued.entry(shard).or_default();
        queue.push(Queued { fingerprint, deadline, result });
        let full = (queue.len() == BINDINGS_MAX).then(|| take(queue));
        drop(queued);
        if let Some(full) = full {
            let (sender, router) = (self.clone(), router.clone());
            let send = async move { sender.send_together(&router, full).await };
            self.runtime.spawn(TaskClass::Foreground, "send-bindings", send);
        }
        if !has_task {
            self.spawn_flush(router.clone(), shard);
        }
        receiver
    }

    fn spawn_flush(self: &Rc<Self>, router: impl BindingRouter, shard: ShardNumber) {
        self.runtime.spawn(TaskClass::Foreground, "send-bindings", self.clone().flush(router, shard));
    }

    /// Sends a shard's queue, and then leaves the bindings that have arrived meanwhile to a new task.
    async fn flush(self: Rc<Self>, router: impl BindingRouter, shard: ShardNumber) {
        let queued = self.queued.borrow_mut().get_mut(&shard).map(take).unwrap_or_default();
        let mut sent = Box::pin(self.send_together(&router, queued));
        let is_slow = timeout(&self.runtime, DELAY_MAX, &mut sent).await.is_err();
        let has_more = self.queued.borrow().get(&shard).is_some_and(|queue| !queue.is_empty());
        if has_more {
            self.spawn_flush(router.clone(), shard);
        } else {
            self.queued.borrow_mut().remove(&shard);
        }
        if is_slow {
            sent.await;
        }
    }

    async fn send_together(&self, router: &impl BindingRouter, queued: Vec<Queued>) {
        // If the request times out, the writes that have more time try again alone.
        let Some(deadline) = queued.iter().map(|binding| binding.deadline).min() else { return };
        let fingerprints: Vec<Fingerprint> = queued.iter().map(|binding| binding.fingerprint).collect();
        let reply = self.send(router, &fingerprints, deadline).await;
        let queued = match <[Queued; 1]>::try_from(queued) {
            Ok([only]) => return drop(only.result.send(reply.map(drop))),
            Err(queued) => queued,
        };
        tracing::trace!(name: events::BINDINGS_SHARED, bindings = queued.len(), "sent bindings together");
        let reply = reply.ok().and_then(|body| v1::BatchReply::decode(body).ok()).unwrap_or_default();
        for (binding, _) in queued.into_iter().zip(reply.results).filter(|(_, result)| result.existed) {
            drop(binding.result.send(Ok(())));
        }
    }

    async fn send(
        &self,
        router: &impl BindingRouter,
        fingerprints: &[Fingerprint],
        deadline: Instant,
    ) -> Result<Bytes, Failure> {
        let left = deadline.since(self.runtime.now());
        if left.is_zero() {
            return Err(Failure::deadline());
        }
        let mut request =
            Request::new(Caller::Node, v1::Batch { timeout_ms: to_milliseconds(left), ..Default::default() });
        let binding = v1::IdempotencyClaim::Claimed;
        request.header.identity =
            Some(Box::new(Fingerprints { fingerprints: fingerprints.to_vec(), binding }));
        router.send_bindings(request).await
    }
}

/// Drops a hint, which names the leader of the binding's shard and would misdirect the write.
fn without_hint(failure: Failure) -> Failure {
    match failure.hint {
        Some(_) => Failure::unavailable("cannot record the idempotency key now: retry"),
        None => failure,
    }
}

#[cfg(test)]
mod tests {
    use krita_node_shard::handles::testing::run;
    use krita_runtime::Runtime;
    use krita_runtime::join_all;

    use super::*;
    use crate::writes::idempotency::tests::fingerprint;

    /// Accepts every binding after a delay.
    #[derive(Clone)]
    struct SlowShard(Runtime, Duration, Rc<RefCell<Vec<usize>>>);

    impl BindingRouter for SlowShard {
        fn shard_for_shared_binding(&self, _: u64) -> Option<ShardNumber> {
            Some(ShardNumber(1))
        }

        async fn send_bindings(&self, request: Request) -> Result<Bytes, Failure> {
            let count = request.header.identity.unwrap().fingerprints.len();
            self.2.borrow_mut().push(count);
            self.0.sleep(self.1).await;
            let results = vec![v1::OperationResult { existed: true, ..Default::default() }; count];
            Ok(v1::BatchReply { results, ..Default::default() }.encode_to_vec().into())
        }
    }

    /// Starts a binding at each of these times, in milliseconds, and checks how many each request has.
    fn check(response_ms: u64, starts_ms: Vec<u64>, expected: &'static [usize]) {
        run(async move |context| {
            let runtime = &context.runtime;
            let shard = &SlowShard(runtime.clone(), Duration::from_millis(response_ms), Rc::default());
            let sender = &Rc::new(BindingSender::new(runtime.clone()));
            let deadline = runtime.now() + Duration::from_secs(60);
            let bindings = starts_ms.into_iter().enumerate().map(|(number, start_ms)| async move {
                runtime.sleep(Duration::from_millis(start_ms)).await;
                sender.bind(shard, fingerprint(number, 1, 1), deadline).await.unwrap();
            });
            join_all(bindings).await;
            assert_eq!(shard.2.take(), expected);
            assert!(sender.queued.borrow().is_empty());
        });
    }

    #[test]
    fn bindings_that_arrive_during_a_request_share_the_next() {
        check(40, vec![0, 10, 20, 30, 200], &[1, 3, 1]);
    }

    #[test]
    fn slow_request_delays_the_next_only_briefly() {
        check(5_000, vec![0, 20, 30, 500], &[1, 2, 1]);
    }

    #[test]
    fn full_queue_is_sent_at_once() {
        check(40, [vec![0], vec![15; BINDINGS_MAX + 2]].concat(), &[1, BINDINGS_MAX, 2]);
    }
}
