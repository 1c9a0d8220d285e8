//! Runs the chain for a task of this core: for REST, gRPC and the node itself. It adds only the waiting: for the rate,
//! for the binding of an idempotency key, and between retries.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_channel::oneshot;
use krita_net::memory::UNMETERED_BYTES;
use krita_net::{Lane, MemoryBudget, Reservation};
use krita_node_failure::Failure;
use krita_node_limits::rates::Rejection;
use krita_node_machine::command::step::KeyRange;
use krita_node_metadata::META_SHARD;
use krita_node_request::access::Caller;
use krita_node_request::header::Request;
use krita_node_request::message::Message;
use krita_node_request::metrics::RequestMeter;
use krita_node_request::responder::{ReplySink, Responder};
use krita_node_request::validated::{ShardOperation, ShardRequest};
use krita_proto::frame::{FrameKind, RequestMessage};
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_runtime::timeout;

use super::{Admitted, Audited, Chain, Refusal, Reply, Work};
use crate::backend::{Backend, decode_failure, decode_reply};
use crate::range_request::RangeRequest;
use crate::throttle;

/// How long a request is retried while its shard has no leader. Native clients retry on other nodes, but an HTTP client
/// knows only this one.
const RETRY_DURATION_MAX: Duration = Duration::from_millis(1_500);

pub(crate) const RETRY_INTERVAL: Duration = Duration::from_millis(25);

/// How long after its timeout a read may still respond, usually with the reason why it failed.
const READ_GRACE: Duration = Duration::from_millis(500);

/// The kind and the body of a response frame.
type Response = (FrameKind, Bytes);

/// The role of an executed message in its client's request, which decides how the message is audited and measured.
#[derive(Clone, Copy)]
pub enum Scope<'a> {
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

impl Chain {
    /// Executes a request of the node itself, once. Its `timeout_ms` bounds the wait.
    ///
    /// If the future is dropped, a write may still be applied.
    pub async fn ask<M: RequestMessage + Clone + Into<Message>>(
        self: &Rc<Self>,
        backend: &dyn Backend,
        message: &M,
    ) -> Result<M::Reply, Failure> {
        decode_reply(self.once(backend, Request::new(Caller::Node, message.clone()), Scope::Part).await?)
    }

    /// Like [`Self::ask`], for one of many scans that a task starts together. Those for the shards of one node share a
    /// bundle.
    pub async fn fan_out(
        self: &Rc<Self>,
        backend: &dyn Backend,
        scan: v1::Scan,
    ) -> Result<v1::ScanReply, Failure> {
        decode_reply(self.once(backend, Request::new(Caller::Node, scan), Scope::FanOut).await?)
    }

    /// Passes a validated request of the node itself to `dispatch`, and awaits the response.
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

    /// Runs all steps for a request, and returns its encoded reply.
    pub(crate) async fn execute(
        self: &Rc<Self>,
        backend: &dyn Backend,
        mut request: Request,
        scope: Scope<'_>,
    ) -> Result<Bytes, Failure> {
        let audited = match scope {
            Scope::Whole(_) | Scope::MainPart => Audited::Whole,
            Scope::Part | Scope::PartOf(_) | Scope::FanOut => Audited::Part,
        };
        // The rare futures are boxed, so that other requests do not carry them.
        if matches!(request.message, Message::Query(_) | Message::DeleteRange(_) | Message::Watch(_))
            && self.authorizer.cursor_key().is_err()
        {
            Box::pin(self.await_cursor_key(request.header.limit)).await;
        }
        let Admitted { mut work, charge, binding_timeout_ms } =
            match self.admit(backend, &mut request, audited) {
                Ok(admitted) => admitted,
                Err(Refusal::Rate(rejection)) => {
                    Box::pin(self.pace(backend, &mut request, audited, rejection)).await?
                }
                Err(Refusal::Failed(failure)) => return Err(failure),
            };
        if (binding_timeout_ms.is_some() || request.header.caller.cancels())
            && let Err(failure) =
                Box::pin(self.deduplicate(backend, &request, &mut work, binding_timeout_ms)).await
        {
            self.on_failed_check(&request, audited, charge, &failure);
            return Err(failure);
        }
        if let (Some(span), Work::Shard(validated)) = (request.header.caller.span(), &mut work) {
            span.adopt(validated);
        }
        // A long poll audits its own end, which may come after its client has gone.
        let mut audit = AuditGuard {
            chain: self,
            request: &request,
            audited,
            is_due: !matches!(work, Work::LongPoll(..)),
        };
        let result = self.retry(backend, &request, work, scope).await;
        audit.record(result.as_ref());
        if let Some(charge) = charge {
            throttle::finish(charge, &request, result.as_ref());
        }
        result
    }

    /// Like [`Self::execute`], for a request that the chain itself sends. It has no rate, binding or audit record.
    pub(super) async fn execute_for_node(
        self: &Rc<Self>,
        backend: &dyn Backend,
        request: &Request,
        scope: Scope<'_>,
    ) -> Result<Bytes, Failure> {
        self.retry(backend, request, self.check(backend, request)?, scope).await
    }

    async fn once(
        self: &Rc<Self>,
        backend: &dyn Backend,
        request: Request,
        scope: Scope<'_>,
    ) -> Result<Bytes, Failure> {
        self.attempt(backend, &request, self.check(backend, &request)?, scope).await
    }

    /// Waits for a new cluster's key for cursors as for a leader, but keeps half of the time limit.
    async fn await_cursor_key(&self, limit: Option<Duration>) {
        let until =
            self.runtime.now() + limit.map_or(RETRY_DURATION_MAX, |it| RETRY_DURATION_MAX.min(it / 2));
        while self.authorizer.cursor_key().is_err() && self.runtime.now() < until {
            self.runtime.sleep(RETRY_INTERVAL).await;
        }
    }

    /// Handles a rejection by the rate. The first message of a request fails. A later page waits until it is admitted,
    /// but keeps half of its time limit.
    async fn pace(
        &self,
        backend: &dyn Backend,
        request: &mut Request,
        audited: Audited,
        mut rejection: Box<Rejection>,
    ) -> Result<Admitted, Failure> {
        let (began, limit) = (self.runtime.now(), request.header.limit);
        loop {
            let wait = rejection.delay + Duration::from_millis(rejection.retry_after_ms.into());
            let is_late = limit.is_some_and(|limit| self.runtime.now().since(began) + wait > limit / 2);
            if request.header.caller.units_spent() == 0 || is_late {
                return Err(self.delay(rejection).await);
            }
            self.runtime.sleep(wait).await;
            request.header.limit = limit.map(|limit| limit.saturating_sub(self.runtime.now().since(began)));
            rejection = match self.admit(backend, request, audited) {
                Ok(admitted) => return Ok(admitted),
                Err(Refusal::Rate(rejection)) => rejection,
                Err(Refusal::Failed(failure)) => return Err(failure),
            };
        }
    }

    /// Retries briefly after an error caused by an election, and until the deadline after a redirect. Both are safe,
    /// because nothing was applied.
    async fn retry(
        self: &Rc<Self>,
        backend: &dyn Backend,
        request: &Request,
        mut work: Work,
        scope: Scope<'_>,
    ) -> Result<Bytes, Failure> {
        // Long polls and listings retry their own requests to shards.
        let is_listing = matches!(request.message, Message::ListLocks(_) | Message::ListIndexes(_));
        let allowed = match &work {
            Work::Shard(ShardRequest { timeout, .. }) | Work::Range(_, timeout) => *timeout,
            Work::Node if !is_listing => self.running.request_timeout(),
            Work::Node | Work::LongPoll(..) => Duration::ZERO,
        };
        let began = self.runtime.now();
        let deadline = began + allowed;
        let (mut leaderless_until, mut is_first) = (deadline.min(began + RETRY_DURATION_MAX), true);
        loop {
            let failure = match self.attempt(backend, request, work.clone(), scope).await {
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
                && let Some(shard) = work.lost_shard(backend)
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
            let left = deadline.since(self.runtime.now());
            match &mut work {
                Work::Shard(validated) => {
                    validated.timeout = left;
                    validated.reroute(&*backend.ring().ok_or_else(|| backend.not_serving())?)?;
                }
                Work::Range(_, timeout) => *timeout = left,
                Work::LongPoll(..) | Work::Node => {}
            }
        }
    }

    async fn attempt(
        self: &Rc<Self>,
        backend: &dyn Backend,
        request: &Request,
        mut work: Work,
        scope: Scope<'_>,
    ) -> Result<Bytes, Failure> {
        let kind = request.message.kind();
        let (bytes, read_timeout, measured, part_span) = match &mut work {
            Work::Shard(validated) => {
                validated.fans_out = matches!(scope, Scope::FanOut);
                (
                    validated.bytes,
                    validated.is_read().then_some(validated.timeout),
                    self.metrics.attempt(kind),
                    None,
                )
            }
            Work::Range(..) => (request.message.encoded_len(), None, None, request.header.caller.span()),
            Work::LongPoll(..) => (0, None, None, request.header.caller.span()),
            Work::Node => (0, None, None, None),
        };
        let memory = || self.memory.for_owner(request.header.tenant.owner());
        let (task_sink, receiver) = TaskSink::new(
            matches!(kind, FrameKind::Scan | FrameKind::Query).then(memory),
            (bytes > UNMETERED_BYTES).then(|| memory().charge(Lane::of_request(bytes), bytes)),
        );
        let sink: Rc<dyn ReplySink> = task_sink.clone();
        let sink = if let Some(span) = part_span { span.trace_part(sink) } else { sink };
        let poll = self.dispatch(backend, request, work, Reply { sink, ticket: 0, measured });
        // If the task is cancelled, this is dropped after the receiver, and so finds the poll abandoned.
        let _awaited = poll.map(|number| self.long_polls.check_on_drop(number));
        let response = self.await_response(receiver, read_timeout).await?;
        if let Scope::Whole(meter) | Scope::PartOf(meter) = scope {
            meter.explain(task_sink.stages.get(), &response.1);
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

impl Work {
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
            Self::Range(RangeRequest::Query(page), _)
                if page.snapshot.is_none() && page.query.consistency != v1::Consistency::Any =>
            {
                lost_in(&page.query.range)
            }
            Self::Range(RangeRequest::Delete(delete), _) => lost_in(&delete.range),
            Self::Range(..) | Self::LongPoll(..) | Self::Node => None,
        }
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
    chain: &'a Chain,
    request: &'a Request,
    audited: Audited,
    is_due: bool,
}

impl AuditGuard<'_> {
    fn record(&mut self, outcome: Result<&Bytes, &Failure>) {
        if std::mem::take(&mut self.is_due) {
            self.chain.audit(self.request, self.audited, outcome);
        }
    }
}

impl Drop for AuditGuard<'_> {
    fn drop(&mut self) {
        if self.is_due {
            self.record(Err(&Failure::unknown_outcome(
                "the client disconnected or cancelled before the response",
            )));
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use krita_node_limits::shares::ScanMemory;
    use krita_node_security::auth::TokenDigest;
    use krita_node_security::cursor_key::CursorKey;
    use krita_proto::error::ErrorCode;

    use super::*;
    use crate::testing::{READER_TOKEN, TestServer, key_on, run};

    async fn put(server: &TestServer) -> Result<Bytes, Failure> {
        let request = Request::new(server.admin(), v1::Put { key: "a".into(), ..Default::default() });
        server.chain.execute(&server.backend, request, Scope::MainPart).await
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
    fn query_waits_for_the_cursor_key_of_a_new_cluster() {
        run("", async |server| {
            let query = || {
                let request = Request::new(server.admin(), v1::Query::default());
                server.chain.execute(&server.backend, request, Scope::MainPart)
            };
            server.authorizer.start_cursors(None, true);
            assert_eq!(query().await.unwrap_err().code, ErrorCode::NotReady);
            server.backend.respond(&v1::QueryReply::default());
            let create_key = async {
                server.runtime().sleep(RETRY_INTERVAL).await;
                server.authorizer.start_cursors(Some(CursorKey([1; 64])), true);
            };
            futures_util::future::join(query(), create_key).await.0.unwrap();

            server.backend.set_ring(None);
            assert_eq!(query().await.unwrap_err().code, ErrorCode::NotReady);
            assert_eq!(server.backend.reached.get(), 1);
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
            let is_blamed = |message: Message| {
                let work = server.chain.check(&server.backend, &Request::new(server.admin(), message));
                work.unwrap().lost_shard(&server.backend).is_some()
            };
            let (consistency, snapshot) = (v1::Consistency::Any as i32, Some(Default::default()));
            let query = |query: v1::Query| is_blamed(query.into());
            assert!(query(v1::Query::default()));
            assert!(!query(v1::Query { consistency, ..Default::default() }));
            assert!(!query(v1::Query { snapshot, ..Default::default() }));
            let get = |slice, consistency| {
                is_blamed(v1::Get { key: key_on(slice), consistency, ..Default::default() }.into())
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
            let (limit, mut pages) = (server.chain.memory.statistics().limit_bytes, Vec::new());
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
            let failure = server.chain.ask(&server.backend, &get).await.unwrap_err();
            assert_eq!(failure.code, Failure::deadline().code);
        });
    }
}
