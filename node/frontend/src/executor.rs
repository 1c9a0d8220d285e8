//! Runs a request for a task of this core: authorizes it, passes it to the backend, and awaits the response.
//! The HTTP front end and the node's own requests use it, with the messages that native clients send.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_channel::oneshot;
use krita_net::memory::UNMETERED_BYTES;
use krita_net::{Lane, MemoryBudget, Reservation};
use krita_node_api::access::{Auditor, Authorizer, Caller};
use krita_node_api::context::RunningConfig;
use krita_node_api::context::messages::NodeRequest;
use krita_node_api::metrics::{CoreMetrics, RequestMeter};
use krita_node_api::request::{ShardOperation, ShardRequest};
use krita_node_api::responder::{ReplySink, Responder};
use krita_node_api::tracer::Span;
use krita_node_base::failure::Failure;
use krita_node_base::tenant::Tenant;
use krita_node_machine::command::step::KeyRange;
use krita_node_meta::META_SHARD;
use krita_proto::error::ErrorCode;
use krita_proto::frame::{FrameKind, FrameMessage, RequestMessage};
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_runtime::{Runtime, timeout};
use prost::Message as _;

use crate::backend::Backend;
use crate::range_request::RangeRequest;

/// How long a request is retried while its shard has no leader. Native clients retry on other nodes, but an HTTP client
/// knows only this one.
const RETRY_DURATION_MAX: Duration = Duration::from_millis(1_500);

pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(25);

/// How long after its timeout a read may still respond, usually with the reason why it failed.
const READ_GRACE: Duration = Duration::from_millis(500);

/// The kind and the body of a response frame.
type Response = (FrameKind, Bytes);

/// The role of an executed message in its client's request, which decides how the message is audited and measured.
#[derive(Clone, Copy)]
pub(super) enum Scope<'a> {
    /// The message is the whole request. It is audited, and its stage durations go to the meter.
    Whole(&'a RequestMeter),
    /// The message is one of several parts, and is audited on behalf of the whole request.
    MainPart,
    /// Any other part, or a request of the node itself. It is audited only if it is denied or reads an audited prefix,
    /// so that no handler can forget to record a read.
    Part,
    /// Like `Part`, and its stage durations go to the meter.
    PartOf(&'a RequestMeter),
    /// Like `Part`, for one of many messages that are sent at once. Those for the shards of one node share a bundle.
    FanOut,
}

/// Executes the requests of one core's tasks. Each method takes the backend as an argument, so that the backend can own
/// the executor.
pub struct Executor {
    runtime: Runtime,
    running: Rc<RunningConfig>,
    authorizer: Rc<Authorizer>,
    auditor: Rc<Auditor>,
    metrics: Rc<CoreMetrics>,
    memory: MemoryBudget,
}

impl Executor {
    pub fn new(
        runtime: Runtime,
        running: Rc<RunningConfig>,
        authorizer: Rc<Authorizer>,
        auditor: Rc<Auditor>,
        metrics: Rc<CoreMetrics>,
        memory: MemoryBudget,
    ) -> Self {
        Self { runtime, running, authorizer, auditor, metrics, memory }
    }

    /// Authorizes a request and executes it once, without auditing it. Its `timeout_ms` bounds the wait.
    ///
    /// If the future is dropped, a write may still be applied.
    pub async fn execute<M: RequestMessage>(
        &self,
        backend: &dyn Backend,
        caller: &Caller,
        request: &M,
    ) -> Result<M::Reply, Failure> {
        decode_reply(self.execute_encoded(backend, caller, M::KIND, request.encode_to_vec().into()).await?)
    }

    /// Like [`Self::execute`], for one of many requests that a task starts together. Those for the shards of one node
    /// share a bundle.
    pub async fn fan_out<M: RequestMessage>(
        &self,
        backend: &dyn Backend,
        caller: &Caller,
        request: &M,
    ) -> Result<M::Reply, Failure> {
        let request = self.authorize(backend, caller, M::KIND, request.encode_to_vec().into(), None)?;
        decode_reply(self.attempt(backend, &request, self.timeout_of(&request), Scope::FanOut).await?)
    }

    /// Authorizes and executes a request like [`Self::execute`], but takes and returns encoded messages.
    pub async fn execute_encoded(
        &self,
        backend: &dyn Backend,
        caller: &Caller,
        kind: FrameKind,
        body: Bytes,
    ) -> Result<Bytes, Failure> {
        let request = self.authorize(backend, caller, kind, body, None)?;
        self.attempt(backend, &request, self.timeout_of(&request), Scope::Part).await
    }

    /// Authorizes, executes and audits an encoded request, for a client that waits no longer than `limit`. It retries
    /// briefly after an error caused by an election, and until the deadline after a redirect. Both are safe, because
    /// nothing was applied.
    pub(super) async fn execute_with_retries(
        &self,
        backend: &dyn Backend,
        caller: &Caller,
        kind: FrameKind,
        body: Bytes,
        limit: Option<Duration>,
        scope: Scope<'_>,
    ) -> Result<Bytes, Failure> {
        let is_part = matches!(scope, Scope::Part | Scope::PartOf(_) | Scope::FanOut);
        let mut audit =
            AuditGuard { auditor: &self.auditor, caller, kind, body: Some(body.clone()), is_part };
        let result = match self.authorize(backend, caller, kind, body, limit) {
            Ok(request) => self.retry(backend, request, scope).await,
            Err(failure) => Err(failure),
        };
        audit.record(result.as_ref());
        result
    }

    /// Passes a decoded request to `dispatch`, and awaits the response. The request is neither authorized nor measured.
    pub async fn await_dispatch(
        &self,
        request: ShardRequest,
        dispatch: impl FnOnce(ShardRequest, Responder),
    ) -> Result<Response, Failure> {
        let (sink, receiver) = TaskSink::new(None, None);
        let responder = Responder::new(sink, 0, request.changes_data());
        let read_timeout = request.is_read().then_some(request.timeout);
        dispatch(request, responder);
        self.await_response(receiver, read_timeout).await
    }

    /// The timeout of a request that specifies none.
    pub(super) fn default_timeout(&self) -> Duration {
        self.running.request_timeout()
    }

    fn authorize(
        &self,
        backend: &dyn Backend,
        caller: &Caller,
        kind: FrameKind,
        body: Bytes,
        limit: Option<Duration>,
    ) -> Result<Authorized, Failure> {
        match backend.decode(kind, &body, false, self.default_timeout()) {
            Some(Ok(mut request)) => {
                self.authorizer.authorize(caller, &mut request)?;
                request.set_tenant(caller.tenant());
                if let Some(span) = caller.span() {
                    self.adopt(span, &mut request);
                }
                let timeout = limit.map_or(request.timeout, |limit| limit.min(request.timeout));
                Ok(Authorized::Shard(ShardRequest { timeout, ..request }))
            }
            Some(Err(failure)) => Err(failure),
            None => {
                let timeout = self.default_timeout();
                match RangeRequest::authorize(&self.authorizer, caller, kind, &body, timeout).transpose()? {
                    Some(request) => {
                        let timeout = limit.map_or(request.timeout(), |limit| limit.min(request.timeout()));
                        let (tenant, span) = (caller.tenant(), caller.span().cloned());
                        Ok(Authorized::Range { request, kind, body, timeout, tenant, span })
                    }
                    None => {
                        self.authorizer.authorize_node_request(caller, kind)?;
                        Ok(Authorized::Node { kind, body, sees_keys: self.authorizer.sees_all_keys(caller) })
                    }
                }
            }
        }
    }

    /// Makes `span` the parent of the request's spans. That copies the body, so a large copy is charged to the budget.
    #[cold]
    fn adopt(&self, span: &Span, request: &mut ShardRequest) {
        if span.adopt(request) && request.body.len() > UNMETERED_BYTES {
            let body = std::mem::take(&mut request.body);
            let memory = self.memory.for_owner(request.tenant.owner());
            request.body = memory.charge(Lane::of_request(body.len()), body.len()).attach(body);
        }
    }

    fn timeout_of(&self, request: &Authorized) -> Duration {
        match request {
            Authorized::Shard(request) => request.timeout,
            Authorized::Range { timeout, .. } => *timeout,
            Authorized::Node { .. } => self.default_timeout(),
        }
    }

    async fn retry(
        &self,
        backend: &dyn Backend,
        mut request: Authorized,
        scope: Scope<'_>,
    ) -> Result<Bytes, Failure> {
        let began = self.runtime.now();
        let deadline = began + self.timeout_of(&request);
        let mut leaderless_until = deadline.min(began + RETRY_DURATION_MAX);
        let (mut left, mut is_first) = (deadline.since(began), true);
        loop {
            let failure = match self.attempt(backend, &request, left, scope).await {
                Err(failure) if failure.is_transient() => failure,
                result => return result,
            };
            let now = self.runtime.now();
            if failure.is_redirect() {
                leaderless_until = deadline.min(now + RETRY_DURATION_MAX);
            }
            let is_last = now + RETRY_INTERVAL >= leaderless_until;
            // A range may span every shard, so the attempts in between skip this check.
            if (std::mem::take(&mut is_first) || is_last)
                && let Some(shard) = request.lost_shard(backend)
            {
                let message = format!(
                    "shard {shard} has no quorum, because too many of its nodes are down: start them"
                );
                return Err(Failure::lost_shard(message));
            }
            if is_last {
                return Err(failure);
            }
            self.runtime.sleep(RETRY_INTERVAL).await;
            left = deadline.since(self.runtime.now());
            if let Authorized::Shard(request) = &mut request
                && let Some(decoded) = backend.decode(request.kind, &request.body, false, request.timeout)
            {
                request.reroute(&decoded?);
            }
        }
    }

    async fn attempt(
        &self,
        backend: &dyn Backend,
        request: &Authorized,
        left: Duration,
        scope: Scope<'_>,
    ) -> Result<Bytes, Failure> {
        let (kind, bytes, tenant) = match request {
            Authorized::Shard(ShardRequest { kind, body, tenant, .. })
            | Authorized::Range { kind, body, tenant, .. } => (*kind, body.len(), *tenant),
            Authorized::Node { kind, body, .. } => (*kind, body.len(), Tenant::default()),
        };
        let memory = || self.memory.for_owner(tenant.owner());
        let (sink, receiver) = TaskSink::new(
            matches!(kind, FrameKind::Scan | FrameKind::Query).then(memory),
            (bytes > UNMETERED_BYTES).then(|| memory().charge(Lane::of_request(bytes), bytes)),
        );
        match request {
            Authorized::Shard(request) => {
                let fans_out = matches!(scope, Scope::FanOut);
                let request = ShardRequest { timeout: left, fans_out, ..request.clone() };
                let responder = Responder::new(sink.clone(), 0, request.changes_data());
                let responder = responder.measured(self.metrics.attempt(kind));
                backend.execute(request, responder);
            }
            Authorized::Range { request, span, .. } => {
                let sink: Rc<dyn ReplySink> = sink.clone();
                let sink = if let Some(span) = span { span.trace_part(sink) } else { sink };
                let responder = Responder::new(sink, 0, request.changes_data());
                backend.execute_on_range(request.clone(), left, responder);
            }
            Authorized::Node { kind, body, sees_keys } => {
                execute_on_node(backend, *kind, body, *sees_keys, Responder::new(sink.clone(), 0, false));
            }
        }
        let is_read = matches!(request, Authorized::Shard(request) if request.is_read());
        let response = self.await_response(receiver, is_read.then_some(left)).await?;
        if let Scope::Whole(meter) | Scope::PartOf(meter) = scope {
            meter.explain(sink.stages.get(), &response.1);
        }
        match response {
            (FrameKind::Error, body) => Err(decode_failure(&body)),
            (_, body) => Ok(body),
        }
    }

    /// Awaits the response. A read fails after its timeout even if the disk hangs; other requests wait until they are
    /// answered.
    async fn await_response(
        &self,
        mut receiver: oneshot::Receiver<Response>,
        read_timeout: Option<Duration>,
    ) -> Result<Response, Failure> {
        // A leader on this core serves most reads at once, and they need no timer.
        if let Ok(Some(response)) = receiver.try_recv() {
            return Ok(response);
        }
        let response = match read_timeout {
            Some(limit) => {
                timeout(&self.runtime, limit + READ_GRACE, receiver).await.map_err(|_| Failure::deadline())?
            }
            None => receiver.await,
        };
        // A responder responds even when it is dropped, so the channel does not close first.
        response.map_err(|_| Failure::unavailable("the node abandoned the request"))
    }
}

/// Decodes a successful response of this node.
pub(super) fn decode_reply<M: FrameMessage>(body: Bytes) -> Result<M, Failure> {
    M::decode(body).map_err(|error| {
        Failure::new(ErrorCode::Internal, format!("cannot decode the node's own response: {error}"))
    })
}

/// Decodes the body of an `Error` frame.
pub fn decode_failure(body: &Bytes) -> Failure {
    match v1::Error::decode(body.clone()) {
        Ok(error) => Failure::from_wire(error),
        Err(error) => Failure::new(ErrorCode::Internal, format!("cannot decode an error response: {error}")),
    }
}

/// A request that has passed authorization.
enum Authorized {
    Shard(ShardRequest),
    Range {
        request: RangeRequest,
        kind: FrameKind,
        body: Bytes,
        timeout: Duration,
        tenant: Tenant,
        span: Option<Rc<Span>>,
    },
    Node {
        kind: FrameKind,
        body: Bytes,
        sees_keys: bool,
    },
}

impl Authorized {
    /// A lost data shard whose quorum the request needs. Stale reads and the views of a snapshot need none.
    fn lost_shard(&self, backend: &dyn Backend) -> Option<ShardNumber> {
        let ring = backend.ring()?;
        let lost = |shard: ShardNumber| (shard != META_SHARD && backend.is_lost(shard)).then_some(shard);
        let lost_in = |keys: &KeyRange| {
            ring.parts(ring.placement().positions(&keys.start, &keys.end)).find_map(|(shard, _)| lost(shard))
        };
        match self {
            Self::Shard(request) if request.view_holder().is_some() => None,
            Self::Shard(request) if request.is_read() && request.consistency == v1::Consistency::Any => None,
            Self::Shard(request) => lost(request.shard).or_else(|| {
                let ShardOperation::Transact(transaction) = &request.operation else { return None };
                let of_keys = transaction.operations.iter().find_map(|(_, it)| lost(ring.shard_of(&it.key)));
                of_keys.or_else(|| transaction.ranges.iter().find_map(|(_, it)| lost_in(&it.range)))
            }),
            Self::Range { request: RangeRequest::Query(page), .. }
                if page.snapshot.is_none() && page.query.consistency != v1::Consistency::Any =>
            {
                lost_in(&page.query.range)
            }
            Self::Range { request: RangeRequest::Delete(delete), .. } => lost_in(&delete.range),
            Self::Range { .. } | Self::Node { .. } => None,
        }
    }
}

fn execute_on_node(
    backend: &dyn Backend,
    kind: FrameKind,
    body: &Bytes,
    sees_keys: bool,
    responder: Responder,
) {
    match kind {
        FrameKind::ClusterStatus => backend.cluster_status(responder),
        FrameKind::NodeStatus => match v1::NodeStatus::decode(body.clone()) {
            Ok(request) => {
                backend.execute_on_node(NodeRequest::NodeStatus { request, sees_keys }, responder);
            }
            Err(error) => responder.fail(&Failure::invalid(error.to_string())),
        },
        FrameKind::Scrub => backend.execute_on_node(NodeRequest::Scrub, responder),
        other => responder.fail(&Failure::invalid(format!("clients cannot send {other} requests"))),
    }
}

/// Delivers a response to a waiting task.
struct TaskSink {
    sender: RefCell<Option<oneshot::Sender<Response>>>,
    stages: Cell<v1::Stages>,
    /// The budget to which scan pages are charged while a scan buffers them.
    scan_memory: Option<MemoryBudget>,
    /// The memory reservation of a large write. It is held here because the write can continue after its HTTP client
    /// disconnects.
    _request_memory: Option<Reservation>,
}

impl TaskSink {
    fn new(
        scan_memory: Option<MemoryBudget>,
        request_memory: Option<Reservation>,
    ) -> (Rc<Self>, oneshot::Receiver<Response>) {
        let (sender, receiver) = oneshot::channel();
        let (sender, stages) = (RefCell::new(Some(sender)), Cell::default());
        (Rc::new(Self { sender, stages, scan_memory, _request_memory: request_memory }), receiver)
    }
}

impl ReplySink for TaskSink {
    fn reply(&self, _ticket: u64, kind: FrameKind, body: Bytes) {
        if let Some(sender) = self.sender.take() {
            let body = match &self.scan_memory {
                Some(memory) => memory.charge(Lane::Scans, body.len()).attach(body),
                None => body,
            };
            // An error means that the task has stopped waiting.
            let _ = sender.send((kind, body));
        }
    }

    fn record_stages(&self, stages: v1::Stages) {
        self.stages.set(stages);
    }

    fn is_open(&self) -> bool {
        self.sender.borrow().as_ref().is_some_and(|sender| !sender.is_canceled())
    }
}

/// Audits a request even if its client disconnects first, since the request may still be applied.
struct AuditGuard<'a> {
    auditor: &'a Auditor,
    caller: &'a Caller,
    kind: FrameKind,
    /// The encoded request, or `None` once it has been audited.
    body: Option<Bytes>,
    is_part: bool,
}

impl AuditGuard<'_> {
    fn record(&mut self, outcome: Result<&Bytes, &Failure>) {
        if let Some(body) = self.body.take()
            && (!self.is_part
                || outcome.is_err_and(Auditor::is_denial)
                || self.auditor.is_audited_read(self.kind, &body))
        {
            self.auditor.record_request(self.caller, self.kind, &body, outcome);
        }
    }
}

impl Drop for AuditGuard<'_> {
    fn drop(&mut self) {
        if self.body.is_some() {
            self.record(Err(&Failure::unknown_outcome(
                "the client disconnected or cancelled before the response",
            )));
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use krita_node_api::access::testing::encode;
    use krita_node_base::auth::TokenDigest;
    use krita_node_base::shares::ScanMemory;

    use super::*;
    use crate::testing::{READER_TOKEN, TestServer, key_on, run};

    async fn put(server: &TestServer) -> Result<Bytes, Failure> {
        let body = encode(&v1::Put { key: "a".into(), ..Default::default() });
        server
            .executor
            .execute_with_retries(
                &server.backend,
                &server.admin(),
                FrameKind::Put,
                body,
                None,
                Scope::MainPart,
            )
            .await
    }

    #[test]
    fn unknown_outcome_is_not_retried() {
        run("", async |server| {
            server.backend.respond(&Failure::unknown_outcome("lost").to_wire());
            assert_eq!(put(&server).await.unwrap_err().code, ErrorCode::UnknownOutcome);
            assert_eq!(server.backend.executed(), [FrameKind::Put]);
        });
    }

    #[test]
    fn retries_end_after_their_time_limit() {
        run("", async |server| {
            (0..1000).for_each(|_| server.backend.respond(&Failure::unavailable("no leader").to_wire()));
            let began = server.runtime().now();
            assert_eq!(put(&server).await.unwrap_err().code, ErrorCode::Unavailable);
            let took = server.runtime().now().since(began);
            assert!(took.abs_diff(RETRY_DURATION_MAX) < 2 * RETRY_INTERVAL, "{took:?}");
        });
    }

    #[test]
    fn lost_shard_is_blamed_only_if_the_request_needs_its_quorum() {
        run("", async |server| {
            server.backend.lost.set(Some(ShardNumber(2)));
            let is_blamed = |kind, body| {
                let request = server.executor.authorize(&server.backend, &server.admin(), kind, body, None);
                request.unwrap().lost_shard(&server.backend).is_some()
            };
            let (consistency, snapshot) = (v1::Consistency::Any as i32, Some(Default::default()));
            let query = |query: v1::Query| is_blamed(FrameKind::Query, encode(&query));
            assert!(query(v1::Query::default()));
            assert!(!query(v1::Query { consistency, ..Default::default() }));
            assert!(!query(v1::Query { snapshot, ..Default::default() }));
            let get = |slice, consistency| {
                is_blamed(
                    FrameKind::Get,
                    encode(&v1::Get { key: key_on(slice), consistency, ..Default::default() }),
                )
            };
            assert_eq!([get(2, 0), get(1, 0), get(2, consistency)], [true, false, false]);
        });
    }

    #[test]
    fn abandoned_write_is_audited_as_unknown() {
        run("", async |server| {
            assert!(put(&server).now_or_never().is_none());
            assert_eq!(server.records.take(), ["admin native put UNKNOWN_OUTCOME"]);
            assert!(!server.backend.take_parked()[0].is_wanted());
        });
    }

    #[test]
    fn range_delete_is_executed_and_audited() {
        run("", async |server| {
            server.backend.respond(&v1::DeleteRangeReply { deleted: 3, ..Default::default() });
            let delete = v1::DeleteRange { prefix: "shop/".into(), ..Default::default() };
            assert_eq!(server.gateway().execute(&server.admin(), &delete).await.unwrap().deleted, 3);
            assert_eq!(server.records.take(), ["admin native delete range OK"]);
        });
    }

    #[test]
    fn buffered_pages_count_against_the_share_of_their_token() {
        run("", async |server| {
            let (gateway, reader) = (server.gateway(), Caller::Token(TokenDigest::of(READER_TOKEN)));
            let (limit, mut pages) = (gateway.memory().statistics().limit_bytes, Vec::new());
            let item = v1::ScanItem { value: vec![0; limit / 64].into(), ..Default::default() };
            let scan =
                v1::Scan { shard: 1, start: "shop/a".into(), end: "shop/b".into(), ..Default::default() };
            while gateway.scan_memory(&reader) == ScanMemory::Available {
                server.backend.respond(&v1::ScanReply { items: vec![item.clone()], ..Default::default() });
                pages.push(gateway.execute(&reader, &scan).await.unwrap());
                assert!(pages.len() < 64);
            }
            let other = Caller::Token(TokenDigest::of("other"));
            assert_eq!(gateway.scan_memory(&other), ScanMemory::Available);
        });
    }

    #[test]
    fn read_times_out_if_the_backend_hangs() {
        run("", async |server| {
            let get = v1::Get { key: "a".into(), timeout_ms: 100, ..Default::default() };
            let failure = server.executor.execute(&server.backend, &Caller::Node, &get).await.unwrap_err();
            assert_eq!(failure.code, Failure::deadline().code);
        });
    }
}
