//! Records the spans of requests that carry a trace context. A tracer belongs to one core.
//!
//! A front end begins a [`Span`] for the request, and sets that span's context in the request, which takes it to the
//! shard's leader on any core or node. The leader adds a child span with the stages that the request's [`Responder`]
//! measures anyway. Transactions, queries and long polls report their stages to a [`StageRecorder`] instead.

use std::borrow::Cow;
use std::cell::{Cell, RefCell};
use std::fmt;
use std::rc::{Rc, Weak};

use bytes::Bytes;
use krita_node_limits::tenant::Tenant;
use krita_node_telemetry::spans::{STAGES_MAX, SpanQueue, SpanRecord, Subject};
use krita_proto::error::ErrorCode;
use krita_proto::frame::FrameKind;
use krita_proto::trace_context::TraceContext;
use krita_proto::v1;
use krita_runtime::{Instant, Runtime};
use prost::Message as _;

use crate::metrics::{CoreMetrics, KEY_BYTES_KEPT, is_redirect, is_served};
use crate::responder::{ReplySink, Responder};
use crate::timeline::Timeline;
use crate::validated::{ShardOperation, ShardRequest};

/// The most shard requests, pages and polls that are traced for one REST or gRPC request, such as a long scan.
const SHARD_REQUESTS_MAX: u32 = 256;

/// Begins spans, which it queues for export when they end.
pub struct Tracer {
    queue: SpanQueue,
    core: u16,
    runtime: Runtime,
}

impl Tracer {
    pub fn new(runtime: &Runtime, queue: &SpanQueue) -> Rc<Self> {
        Rc::new(Self { queue: queue.clone(), core: runtime.core().0, runtime: runtime.clone() })
    }

    /// Whether tracing is on. If not, a front end need not look for a context.
    #[inline]
    pub fn is_enabled(&self) -> bool {
        self.queue.is_enabled()
    }

    /// Begins the span of a request. Returns `None` if the node or the tenant has reached its rate of traced requests.
    pub fn begin(
        self: &Rc<Self>,
        parent: TraceContext,
        tenant: Tenant,
        front_end: &'static str,
        name: Cow<'static, str>,
    ) -> Option<Span> {
        let now = self.runtime.now();
        self.queue.admit(tenant, now).then(|| self.span(parent, name, Subject::Request { front_end }, now))
    }

    /// Begins the span in which this core, as the shard's leader, executes a request that has
    /// [`has_span`](ShardRequest::has_span) set. It ends with the response.
    #[cold]
    pub fn begin_execution(
        self: &Rc<Self>,
        metrics: &Rc<CoreMetrics>,
        request: &mut ShardRequest,
        responder: &mut Responder,
    ) {
        // A request that is dispatched again keeps this span.
        request.has_span = false;
        let Some(parent) = request.trace.as_deref().cloned() else { return };
        let key = only_key(&request.operation).filter(|_| self.queue.names_keys());
        let key = key.map(|key| String::from_utf8_lossy(&key[..key.len().min(KEY_BYTES_KEPT)]).into_owned());
        let began =
            responder.report_stages(|| metrics.follow(request.kind())).unwrap_or_else(|| self.runtime.now());
        let span =
            self.span(parent, "execute".into(), Subject::Shard { number: request.shard.0, key }, began);
        responder.wrap_sink(|sink| span.end_with_response(sink));
    }

    fn span(
        self: &Rc<Self>,
        parent: TraceContext,
        name: Cow<'static, str>,
        subject: Subject,
        began: Instant,
    ) -> Span {
        let span_id = (self.runtime.random_u64() & !STAGES_MAX).max(STAGES_MAX + 1).to_be_bytes();
        let record = SpanRecord {
            parent_id: parent.span_id,
            context: TraceContext { span_id, ..parent },
            name,
            subject,
            core: self.core,
            began,
            ended: began,
            error: None,
            has_failed: false,
            stages: v1::Stages::default(),
            entered: Vec::new(),
        };
        Span { tracer: self.clone(), record: RefCell::new(record), shard_requests: Cell::new(0) }
    }
}

/// A span in progress. It ends when it is dropped.
pub struct Span {
    tracer: Rc<Tracer>,
    record: RefCell<SpanRecord>,
    /// The number of children, at most [`SHARD_REQUESTS_MAX`].
    shard_requests: Cell<u32>,
}

impl Span {
    /// Makes this span the parent of a request's spans, and returns whether it did.
    pub fn adopt(&self, request: &mut ShardRequest) -> bool {
        let Some(context) = self.context_for_child() else { return false };
        (request.trace, request.has_span) = (Some(Box::new(context)), true);
        true
    }

    /// Begins a child span for one page or poll that this core executes. Returns `sink`, wrapped to end that span.
    #[cold]
    pub fn trace_part(&self, sink: Rc<dyn ReplySink>) -> Rc<dyn ReplySink> {
        let Some(context) = self.context_for_child() else { return sink };
        self.tracer
            .span(context, "execute".into(), Subject::Part, self.tracer.runtime.now())
            .end_with_response(sink)
    }

    /// Counts a child, and returns this span's context unless it has too many children.
    fn context_for_child(&self) -> Option<TraceContext> {
        (self.shard_requests.get() < SHARD_REQUESTS_MAX).then(|| {
            self.shard_requests.update(|count| count + 1);
            self.record.borrow().context.clone()
        })
    }

    #[cold]
    fn enter(&self, stage: &'static str) {
        self.record.borrow_mut().enter(stage, self.tracer.runtime.now());
    }

    /// Sets the outcome; `None` is a success.
    pub fn set_error(&self, error: Option<ErrorCode>) {
        let mut record = self.record.borrow_mut();
        record.error = error.map(|code| code.row().name);
        record.has_failed = error.is_some_and(|code| !is_served(code) && !is_redirect(code));
    }

    /// Returns a sink that ends this span with the response's outcome, and passes the response to `inner`.
    #[cold]
    pub fn end_with_response(self, inner: Rc<dyn ReplySink>) -> Rc<dyn ReplySink> {
        Rc::new(TracedSink { inner, span: RefCell::new(Some(Rc::new(self))) })
    }
}

impl Drop for Span {
    fn drop(&mut self) {
        self.tracer
            .queue
            .push(SpanRecord { ended: self.tracer.runtime.now(), ..self.record.get_mut().clone() });
    }
}

/// Records the stages of a request in its timeline, and in the span that ends with its response. Both are optional.
#[derive(Clone, Default)]
pub struct StageRecorder {
    span: Weak<Span>,
    pub(crate) timeline: Option<Rc<Timeline>>,
}

impl StageRecorder {
    /// Ends the current stage, and begins this one.
    #[inline]
    pub fn enter(&self, stage: &'static str) {
        if let Some(timeline) = &self.timeline {
            timeline.enter(stage);
        }
        if let Some(span) = self.span.upgrade() {
            span.enter(stage);
        }
    }

    /// The timeline, if [`Responder::explain`] has returned this recorder.
    pub fn timeline(&self) -> Option<&Timeline> {
        self.timeline.as_deref()
    }
}

impl fmt::Debug for Span {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.record.borrow().context.fmt(out)
    }
}

fn only_key(operation: &ShardOperation) -> Option<&Bytes> {
    if let ShardOperation::Write(write) = operation
        && let [only] = &write.operations[..]
    {
        return Some(&only.key);
    }
    if let ShardOperation::Get { key } = operation { Some(key) } else { None }
}

struct TracedSink {
    inner: Rc<dyn ReplySink>,
    /// `None` once the response has been sent.
    span: RefCell<Option<Rc<Span>>>,
}

impl ReplySink for TracedSink {
    fn reply(&self, ticket: u64, kind: FrameKind, body: Bytes) {
        if let Some(span) = self.span.take() {
            let error = || v1::Error::decode(&body[..]).unwrap_or_default().error_code();
            span.set_error((kind == FrameKind::Error).then(error));
        }
        self.inner.reply(ticket, kind, body);
    }

    fn record_stages(&self, stages: v1::Stages) {
        if let Some(span) = &*self.span.borrow() {
            let mut record = span.record.borrow_mut();
            if matches!(record.subject, Subject::Shard { .. }) {
                record.stages = stages;
            }
        }
        self.inner.record_stages(stages);
    }

    fn stage_recorder(&self) -> StageRecorder {
        StageRecorder {
            span: self.span.borrow().as_ref().map_or_else(Weak::new, Rc::downgrade),
            timeline: None,
        }
    }

    fn inner(&self) -> Option<&dyn ReplySink> {
        Some(&*self.inner)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use krita_node_failure::Failure;

    use super::*;
    use crate::access::testing::shard_request;
    use crate::testing::{Responses, run};

    const CLIENT: TraceContext = TraceContext { trace_id: [1; 16], span_id: [2; 8], state: None };

    fn get() -> v1::Get {
        v1::Get { key: "a".into(), ..Default::default() }
    }

    fn enabled(runtime: &Runtime, names_keys: bool) -> (SpanQueue, Rc<Tracer>) {
        let queue = SpanQueue::default();
        queue.configure(10, names_keys);
        (queue.clone(), Tracer::new(runtime, &queue))
    }

    #[test]
    fn leader_records_one_child_span_with_the_stages_and_names_the_key_only_on_request() {
        run(async |context| {
            for key in [None, Some("a".to_owned())] {
                let (queue, tracer) = enabled(&context.runtime, key.is_some());
                let (mut request, responses) = (shard_request(&get()), Rc::new(Responses::default()));
                let (span, mut responder) =
                    (tracer.begin(CLIENT, Tenant::ADMIN, "rest", "get".into()), responses.responder());
                assert!(span.unwrap().adopt(&mut request) && request.has_span);
                tracer.begin_execution(&context.metrics, &mut request, &mut responder);
                context.runtime.sleep(Duration::from_millis(5)).await;
                responder.confirmed(None);
                responder.fail(&Failure::unavailable("cannot read the key a"));
                assert!(responses.take::<v1::Error>().is_some() && !request.has_span);

                let [parent, child] = <[_; 2]>::try_from(queue.take(9)).unwrap();
                assert_eq!([parent.parent_id, child.parent_id], [CLIENT.span_id, parent.context.span_id]);
                assert_eq!(child.subject, Subject::Shard { number: request.shard.0, key });
                assert_eq!((child.error, child.has_failed), (Some("UNAVAILABLE"), true));
                assert!(child.stages.confirm_us >= 5000);
            }
        });
    }

    #[test]
    fn recorder_adds_stages_until_the_response_ends_the_span() {
        run(async |context| {
            let (queue, tracer) = enabled(&context.runtime, false);
            let span = tracer.begin(CLIENT.with_state("a=1"), Tenant::ADMIN, "rest", "query".into()).unwrap();
            let responder = Responder::new(span.trace_part(Rc::new(Responses::default())), 0, false);
            let stages = responder.stage_recorder();
            stages.enter("plan");
            stages.enter("read");
            responder.message(&v1::QueryReply::default());
            stages.enter("late");
            let [part] = <[_; 1]>::try_from(queue.take(9)).unwrap();
            assert_eq!(Vec::from_iter(part.stage_spans().iter().map(|stage| stage.0)), ["plan", "read"]);
            assert_eq!(part.context.state.as_deref(), Some("a=1"));
        });
    }

    #[test]
    fn one_request_traces_a_limited_number_of_shard_requests() {
        run(async |context| {
            let span = enabled(&context.runtime, false)
                .1
                .begin(CLIENT, Tenant::ADMIN, "rest", "scan".into())
                .unwrap();
            let adopted = (0..2 * SHARD_REQUESTS_MAX).filter(|_| span.adopt(&mut shard_request(&get())));
            assert_eq!(adopted.count(), SHARD_REQUESTS_MAX as usize);
        });
    }
}
