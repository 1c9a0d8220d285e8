//! Sends this core's requests for many shards or cores of another node as one bundle.
//!
//! A request is queued, and a task sends the queue of its node once the current task has yielded. The requests of one
//! fan-out are queued by one task, so they leave together. Each still gets its own response, as soon as the other node
//! has sent it.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use futures_channel::oneshot;
use futures_util::future::{Either, select};
use krita_net::RequestError;
use krita_node_telemetry::events;
use krita_proto::bundle::{self, Outstanding};
use krita_proto::error::ErrorCode;
use krita_proto::frame::{Frame, FrameKind};
use krita_proto::v1;
use krita_runtime::{Instant, Runtime, TaskClass, join_all, timeout};

use crate::handles::fan_out::Destination;

/// A reply or an `Error` frame, or the reason why there is none.
pub type Response = Result<Frame, RequestError>;

/// The links of a core to the other nodes.
pub trait Links: 'static {
    /// Forwards one request to the core that owns a shard.
    async fn forward(&self, to: Destination, kind: FrameKind, body: &Bytes, limit: Duration) -> Response;

    /// Sends a bundle to any core of a node. Consecutive calls normally use the same connection, as a ticket requires.
    async fn send_bundle(
        &self,
        node: u32,
        bundle: &v1::Bundle,
        limit: Duration,
    ) -> Result<v1::BundleReply, RequestError>;
}

pub struct Bundler<L> {
    runtime: Runtime,
    links: L,
    /// The requests that wait for the task of their node. No list is empty.
    queued: RefCell<BTreeMap<u32, Vec<Queued>>>,
}

struct Queued {
    to: Destination,
    kind: FrameKind,
    body: Bytes,
    deadline: Instant,
    waiter: oneshot::Sender<Response>,
}

impl<L: Links> Bundler<L> {
    pub fn new(runtime: Runtime, links: L) -> Self {
        Self { runtime, links, queued: RefCell::default() }
    }

    /// Queues a request for another node at once, and returns the wait for its response.
    pub fn send(
        self: &Rc<Self>,
        to: Destination,
        kind: FrameKind,
        body: Bytes,
        limit: Duration,
    ) -> impl Future<Output = Response> + use<L> {
        let (waiter, response) = oneshot::channel();
        let (runtime, deadline) = (self.runtime.clone(), self.runtime.now() + limit);
        let is_first = !self.queued.borrow().contains_key(&to.node);
        self.queued.borrow_mut().entry(to.node).or_default().push(Queued {
            to,
            kind,
            body,
            deadline,
            waiter,
        });
        if is_first {
            runtime.spawn(TaskClass::Foreground, "send-bundle", self.clone().flush(to.node));
        }
        async move {
            match timeout(&runtime, deadline.since(runtime.now()), response).await {
                Ok(Ok(response)) => response,
                Ok(Err(_)) => Err(RequestError::Lost("the reply to a bundle lacks a response".to_owned())),
                Err(_) => Err(RequestError::Timeout),
            }
        }
    }

    async fn flush(self: Rc<Self>, node: u32) {
        let queued = self.queued.borrow_mut().remove(&node).unwrap_or_default();
        let bundles = bundle::divide(queued, |request| request.body.len());
        join_all(bundles.into_iter().map(|requests| self.send_together(node, requests))).await;
    }

    async fn send_together(&self, node: u32, requests: Vec<Queued>) {
        let deadline = requests.iter().map(|request| request.deadline).max().unwrap_or_default();
        let left = || deadline.since(self.runtime.now());
        let requests = match <[Queued; 1]>::try_from(requests) {
            Ok([Queued { to, kind, body, mut waiter, .. }]) => {
                let sent = pin!(self.links.forward(to, kind, &body, left()));
                let Either::Left((response, _)) = select(sent, waiter.cancellation()).await else { return };
                return deliver(waiter, response);
            }
            Err(requests) => requests,
        };
        tracing::trace!(name: events::BUNDLE_SENT, node, requests = requests.len(), "sending a bundle");
        let parts = requests.into_iter().map(|Queued { kind, body, waiter, .. }| (kind, body, waiter));
        let (mut request, mut outstanding) = Outstanding::bundle(parts);
        let error = loop {
            let abandoned = poll_fn(|context| {
                let is_abandoned = outstanding.waiters_mut().all(|it| it.poll_canceled(context).is_ready());
                if is_abandoned { Poll::Ready(()) } else { Poll::Pending }
            });
            let reply = match select(pin!(self.links.send_bundle(node, &request, left())), abandoned).await {
                Either::Left((Ok(reply), _)) => reply,
                Either::Left((Err(error), _)) => break error_of_parts(&request, error),
                // Dropping the bundle cancels it on the other node.
                Either::Right(_) => return,
            };
            match outstanding.receive(reply, |waiter, frame| deliver(waiter, Ok(frame))) {
                Some(next) => request = next,
                None => return,
            }
        };
        outstanding.into_waiters().for_each(|waiter| deliver(waiter, Err(error.clone())));
    }
}

fn deliver(waiter: oneshot::Sender<Response>, response: Response) {
    // The request may have timed out.
    drop(waiter.send(response));
}

/// What the failure of a bundle means for its outstanding requests. They were certainly not executed only if the bundle
/// itself, and not its continuation, was rejected or not sent.
fn error_of_parts(request: &v1::Bundle, error: RequestError) -> RequestError {
    let is_continuation = request.ticket != 0;
    match error {
        RequestError::Refused(error) if is_continuation || error.code == ErrorCode::UnknownOutcome as u32 => {
            RequestError::Lost(error.message)
        }
        RequestError::NotSent(reason) if is_continuation => RequestError::Lost(reason),
        error => error,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use krita_node_failure::Failure;
    use krita_proto::sharding::ShardNumber;
    use krita_runtime::Runtime;

    use super::*;
    use crate::handles::testing::run;

    const LIMIT: Duration = Duration::from_secs(1);

    type Reply = Result<v1::BundleReply, RequestError>;

    /// Records the requests, and returns scripted responses. A request without one waits forever.
    #[derive(Default)]
    struct Script {
        sent: RefCell<Vec<(u32, FrameKind)>>,
        responses: RefCell<VecDeque<Reply>>,
    }

    impl Links for Rc<Script> {
        async fn forward(&self, to: Destination, kind: FrameKind, _: &Bytes, _: Duration) -> Response {
            self.sent.borrow_mut().push((to.node, kind));
            std::future::pending().await
        }

        async fn send_bundle(&self, node: u32, _: &v1::Bundle, _: Duration) -> Reply {
            self.sent.borrow_mut().push((node, FrameKind::Bundle));
            let response = self.responses.borrow_mut().pop_front();
            match response {
                Some(response) => response,
                None => std::future::pending().await,
            }
        }
    }

    fn reply(request: u32, ticket: u64) -> v1::BundleReply {
        let response = v1::BundlePart { kind: FrameKind::ScanReply as u32, body: Bytes::new(), request };
        v1::BundleReply { responses: vec![response], ticket }
    }

    /// Sends a scan to each of the nodes. Returns the frames that were sent, and the kind of each response.
    async fn scan(
        runtime: &Runtime,
        nodes: &[u32],
        responses: impl IntoIterator<Item = Reply>,
    ) -> (Vec<(u32, FrameKind)>, Vec<Result<FrameKind, RequestError>>) {
        let script =
            Rc::new(Script { responses: RefCell::new(responses.into_iter().collect()), ..Script::default() });
        let bundler = Rc::new(Bundler::new(runtime.clone(), script.clone()));
        let send = |node: &u32| {
            bundler.send(
                Destination { node: *node, shard: ShardNumber(1) },
                FrameKind::Scan,
                Bytes::new(),
                LIMIT,
            )
        };
        let responses = join_all(nodes.iter().map(send)).await;
        let mut sent = script.sent.take();
        sent.sort_unstable();
        (sent, responses.into_iter().map(|response| response.map(|frame| frame.kind)).collect())
    }

    #[test]
    fn requests_for_one_node_share_a_bundle_and_a_single_one_needs_none() {
        run(async |context| {
            let (sent, _) = scan(&context.runtime, &[2, 3, 2, 2], []).await;
            assert_eq!(sent, [(2, FrameKind::Bundle), (3, FrameKind::Scan)]);
        });
    }

    #[test]
    fn sending_ends_once_no_request_waits() {
        run(async |context| {
            let bundler = Rc::new(Bundler::new(context.runtime.clone(), Rc::new(Script::default())));
            let to = |node| Destination { node, shard: ShardNumber(1) };
            let responses =
                [2, 2, 3].map(|node| bundler.send(to(node), FrameKind::Scan, Bytes::new(), LIMIT));
            for (response, tasks) in responses.into_iter().zip([2, 1, 0]) {
                drop(response);
                context.runtime.sleep(LIMIT / 10).await;
                assert_eq!(Rc::strong_count(&bundler) - 1, tasks);
            }
        });
    }

    #[test]
    fn request_gets_its_response_although_another_of_its_bundle_times_out() {
        run(async |context| {
            let (sent, responses) =
                scan(&context.runtime, &[2, 2, 2], [Ok(reply(2, 7)), Ok(reply(0, 8))]).await;
            assert_eq!(sent, [(2, FrameKind::Bundle); 3]);
            assert_eq!(
                responses,
                [Ok(FrameKind::ScanReply), Err(RequestError::Timeout), Ok(FrameKind::ScanReply)]
            );
        });
    }

    #[test]
    fn failed_continuation_does_not_claim_that_its_requests_had_no_effect() {
        run(async |context| {
            let not_sent = RequestError::NotSent("down".to_owned());
            let rejected = RequestError::Refused(Box::new(Failure::shed("down").to_wire()));
            let last = async |replies: Vec<Reply>| scan(&context.runtime, &[2, 2], replies).await.1.remove(1);
            for error in [not_sent, rejected] {
                assert_eq!(last(vec![Err(error.clone())]).await, Err(error.clone()));
                assert_eq!(
                    last(vec![Ok(reply(0, 7)), Err(error)]).await,
                    Err(RequestError::Lost("down".to_owned()))
                );
            }
        });
    }
}
