//! Requests that this node makes itself, for its own ends or for callers over HTTP, by the messages of native clients.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_channel::oneshot;
use krita_net::memory::UNMETERED_BYTES;
use krita_net::{Lane, MemoryBudget, Reservation};
use krita_proto::error::ErrorCode;
use krita_proto::frame::{FrameKind, FrameMessage, RequestMessage};
use krita_proto::v1;
use krita_runtime::{Runtime, timeout};
use prost::Message as _;

use crate::base::auth::Token;
use crate::base::failure::Failure;
use crate::context::messages::NodeRequest;
use crate::core::Core;
use crate::core::callers::Caller;
use crate::meta::Rights;
use crate::metrics::Door;
use crate::operation::OperationKind;
use crate::replica::request::ShardRequest;
use crate::replica::responder::{ReplySink, Responder};

/// How long a request that was not applied because its shard had no leader is tried again here. (Native clients know
/// the members and try elsewhere; callers over HTTP have this node alone.)
const RETRY_WITHIN: Duration = Duration::from_millis(1_500);

const RETRY_INTERVAL: Duration = Duration::from_millis(25);

/// How long a node may take to hear of a new token.
const NEWS_WITHIN: Duration = Duration::from_millis(750);

/// How long after its time a read may still be answered, mostly with the reason why it could not be done.
const READ_GRACE: Duration = Duration::from_millis(500);

/// An answer that a task of this core waits for.
struct TaskSink {
    answer: RefCell<Option<oneshot::Sender<(FrameKind, Bytes)>>>,
    /// Charged for scan pages for as long as a scan buffers them.
    scan_memory: Option<MemoryBudget>,
    /// The memory of a large write, which continues even if its HTTP client disconnects.
    _request_memory: Option<Reservation>,
}

impl ReplySink for TaskSink {
    fn reply(&self, _ticket: u64, kind: FrameKind, body: Bytes) {
        if let Some(answer) = self.answer.borrow_mut().take() {
            let body = match &self.scan_memory {
                Some(memory) => memory.charge(Lane::Scans, body.len()).attach(body),
                None => body,
            };
            // A task that no longer waits has lost its reader.
            let _ = answer.send((kind, body));
        }
    }
}

/// A request that is noted also if its caller leaves before the answer: it may be done all the same.
struct Noting<'a, R: Runtime> {
    core: &'a Core<R>,
    caller: &'a Caller,
    kind: FrameKind,
    body: Bytes,
    is_answered: bool,
}

impl<R: Runtime> Drop for Noting<'_, R> {
    fn drop(&mut self) {
        if !self.is_answered {
            let failure =
                Failure::unknown_outcome("the client disconnected or cancelled before the response");
            self.core.audit_outcome(self.caller, self.kind, &self.body, Some(&failure));
        }
    }
}

/// A request that is well-formed.
enum Asked {
    Shard(ShardRequest),
    Other { kind: FrameKind, body: Bytes, sees_keys: bool },
}

impl Asked {
    fn timeout<R: Runtime>(&self, core: &Core<R>) -> Duration {
        match self {
            Self::Shard(request) => request.timeout,
            Self::Other { .. } => core.running.request_timeout(),
        }
    }
}

impl<R: Runtime> Core<R> {
    /// Asks the node as a native client would, once, and waits for the answer. The request's own `timeout_ms` bounds
    /// the wait (0 = the server's default).
    ///
    /// Dropping the future does not take a write back: it goes on, and its answer is dropped.
    pub(crate) async fn ask<M: RequestMessage>(
        self: &Rc<Self>,
        caller: &Caller,
        request: &M,
    ) -> Result<M::Reply, Failure> {
        let asked = self.decode_asked(caller, M::KIND, Bytes::from(request.encode_to_vec()), None)?;
        decode_answer(self.ask_once(&asked, asked.timeout(self)).await?)
    }

    /// As [`Self::ask`], and again for a while where the shard has no leader that can be reached: an election hides
    /// behind it. What comes back as such an error has not been applied, so trying again is safe.
    pub(crate) async fn ask_retrying<M: RequestMessage>(
        self: &Rc<Self>,
        caller: &Caller,
        request: &M,
    ) -> Result<M::Reply, Failure> {
        self.ask_within(caller, request, None).await
    }

    /// As [`Self::ask_retrying`], for a caller who waits no longer than `limit`.
    pub(crate) async fn ask_within<M: RequestMessage>(
        self: &Rc<Self>,
        caller: &Caller,
        request: &M,
        limit: Option<Duration>,
    ) -> Result<M::Reply, Failure> {
        let body = Bytes::from(request.encode_to_vec());
        decode_answer(self.ask_encoded(caller, M::KIND, body, limit).await?)
    }

    /// As [`Self::ask_within`], with the encoded message of that kind, and the encoded answer.
    pub(crate) async fn ask_encoded(
        self: &Rc<Self>,
        caller: &Caller,
        kind: FrameKind,
        body: Bytes,
        limit: Option<Duration>,
    ) -> Result<Bytes, Failure> {
        let mut noting = Noting { core: self, caller, kind, body: body.clone(), is_answered: false };
        let outcome = self.ask_patiently(caller, kind, body, limit).await;
        noting.is_answered = true;
        self.audit_outcome(caller, kind, &noting.body, outcome.as_ref().err());
        outcome
    }

    async fn ask_patiently(
        self: &Rc<Self>,
        caller: &Caller,
        kind: FrameKind,
        body: Bytes,
        limit: Option<Duration>,
    ) -> Result<Bytes, Failure> {
        let asked = self.decode_asked(caller, kind, body, limit)?;
        let began = self.runtime.now();
        let until = began + asked.timeout(self);
        let retry_until = until.min(began + RETRY_WITHIN);
        loop {
            let now = self.runtime.now();
            match self.ask_once(&asked, until.since(now)).await {
                Err(failure) if failure.is_passing() && self.runtime.now() + RETRY_INTERVAL < retry_until => {
                    self.runtime.sleep(RETRY_INTERVAL).await;
                }
                outcome => return outcome,
            }
        }
    }

    /// Decodes the request and checks that the caller may make it.
    fn decode_asked(
        &self,
        caller: &Caller,
        kind: FrameKind,
        body: Bytes,
        limit: Option<Duration>,
    ) -> Result<Asked, Failure> {
        let shard_count = self.replicas.serving().as_ref().map(|serving| serving.cluster.shard_count());
        let timeout = self.running.request_timeout();
        match ShardRequest::decode(kind, &body, false, shard_count.unwrap_or(1), timeout) {
            Some(_) if shard_count.is_none() => Err(self.replicas.not_serving()),
            Some(Ok(mut request)) => {
                self.allow(caller, &mut request)?;
                request.set_tenant(caller.tenant());
                let timeout = limit.map_or(request.timeout, |limit| limit.min(request.timeout));
                Ok(Asked::Shard(ShardRequest { timeout, ..request }))
            }
            Some(Err(failure)) => Err(failure),
            None => {
                self.allow_other(caller, kind)?;
                let sees_keys = self.callers.sees_all_keys(caller, self.clock.now_ms());
                Ok(Asked::Other { kind, body, sees_keys })
            }
        }
    }

    /// Lets in whoever shows a good token. One that is not known may be so new that this core has not heard of it yet:
    /// that is waited for.
    pub(crate) async fn admit_token(&self, token: &str) -> Result<Caller, Failure> {
        let until = self.runtime.now() + NEWS_WITHIN;
        loop {
            match self.callers.admit(token, self.clock.now_ms()) {
                Err(failure)
                    if failure.code == ErrorCode::Unauthenticated
                        && Token::has_form(token)
                        && self.runtime.now() < until =>
                {
                    self.runtime.sleep(RETRY_INTERVAL).await;
                }
                outcome => return outcome,
            }
        }
    }

    /// Checks a request on a shard, and narrows it to what the caller may see.
    pub(crate) fn allow(&self, caller: &Caller, request: &mut ShardRequest) -> Result<(), Failure> {
        match caller {
            // Most requests: they cost no look at the clock.
            Caller::Node => Ok(()),
            Caller::Admin(shown) if self.callers.is_admin(shown) => Ok(()),
            _ => self.callers.allow(caller, request, self.clock.now_ms()),
        }
    }

    /// Checks a request of a client that is not about one shard.
    pub(crate) fn allow_other(&self, caller: &Caller, kind: FrameKind) -> Result<(), Failure> {
        let wanted =
            OperationKind::of_frame(kind).map_or(Some(Rights::ADMINISTER), OperationKind::permission);
        let Some(wanted) = wanted else { return Ok(()) };
        self.callers.allow_everywhere(caller, wanted, self.clock.now_ms())
    }

    /// The answer to a request as it is, in a frame's kind and body.
    pub(crate) async fn answer_to(
        self: &Rc<Self>,
        request: ShardRequest,
    ) -> Result<(FrameKind, Bytes), Failure> {
        let (sender, receiver) = oneshot::channel();
        let sink = Rc::new(TaskSink {
            answer: RefCell::new(Some(sender)),
            scan_memory: None,
            _request_memory: None,
        });
        let responder = Responder::new(sink, 0, request.changes_data());
        let read_limit = request.is_read().then_some(request.timeout);
        self.dispatch(request, responder);
        self.answer_within(receiver, read_limit).await
    }

    /// Waits for an answer: for that of a read no longer than it may take, though the disk hangs.
    async fn answer_within(
        &self,
        receiver: oneshot::Receiver<(FrameKind, Bytes)>,
        read_limit: Option<Duration>,
    ) -> Result<(FrameKind, Bytes), Failure> {
        let answer = match read_limit {
            Some(limit) => {
                timeout(&self.runtime, limit + READ_GRACE, receiver).await.map_err(|_| Failure::deadline())?
            }
            None => receiver.await,
        };
        // A responder that is dropped answers by itself, so the channel is never closed without an answer.
        answer.map_err(|_| Failure::unavailable("the node abandoned the request"))
    }

    async fn ask_once(self: &Rc<Self>, asked: &Asked, left: Duration) -> Result<Bytes, Failure> {
        let (sender, receiver) = oneshot::channel();
        let (kind, bytes) = match asked {
            Asked::Shard(ShardRequest { kind, body, .. }) | Asked::Other { kind, body, .. } => {
                (*kind, body.len())
            }
        };
        let sink = Rc::new(TaskSink {
            answer: RefCell::new(Some(sender)),
            scan_memory: (kind == FrameKind::Scan).then(|| self.memory.clone()),
            _request_memory: (bytes > UNMETERED_BYTES)
                .then(|| self.memory.charge(Lane::of_request(bytes), bytes)),
        });
        let responder = |changes_data| Responder::new(sink.clone(), 0, changes_data);
        match asked {
            Asked::Shard(request) => {
                let request = ShardRequest { timeout: left, ..request.clone() };
                let measured = self.metrics.begin(Door::Http, request.kind, &request.body);
                let responder = responder(request.changes_data()).measured(measured);
                self.route(request, responder);
            }
            Asked::Other { kind, body, sees_keys } => {
                self.submit_other(*kind, body, *sees_keys, responder(false));
            }
        }
        drop(sink);
        let is_read = matches!(asked, Asked::Shard(request) if request.is_read());
        let (kind, body) = self.answer_within(receiver, is_read.then_some(left)).await?;
        match kind {
            FrameKind::Error => Err(decode_failure(&body)),
            _ => Ok(body),
        }
    }

    /// Requests that are not about one shard's data.
    fn submit_other(self: &Rc<Self>, kind: FrameKind, body: &Bytes, sees_keys: bool, responder: Responder) {
        match kind {
            FrameKind::ClusterStatus => self.answer_cluster_status(responder),
            FrameKind::NodeStatus => match v1::NodeStatus::decode(body.clone()) {
                Ok(v1::NodeStatus { shards }) => {
                    self.answer_node_request(NodeRequest::NodeStatus { shards, sees_keys }, responder);
                }
                Err(error) => responder.fail(&Failure::invalid(error.to_string())),
            },
            FrameKind::Scrub => self.answer_node_request(NodeRequest::Scrub, responder),
            other => responder.fail(&Failure::invalid(format!("clients cannot send {other} requests"))),
        }
    }
}

fn decode_answer<M: FrameMessage>(body: Bytes) -> Result<M, Failure> {
    M::decode(body).map_err(|error| {
        Failure::new(ErrorCode::Internal, format!("cannot decode the node's own response: {error}"))
    })
}

pub(crate) fn decode_failure(body: &Bytes) -> Failure {
    match v1::Error::decode(body.clone()) {
        Ok(error) => Failure::from_wire(error),
        Err(error) => Failure::new(ErrorCode::Internal, format!("cannot decode an error response: {error}")),
    }
}
