//! Runs the chain at once, for a connection that takes its responses through a sink. Every native put and get passes
//! through [`Submitter::submit`], which needs no task, allocation or dynamic call for a small request.

use std::rc::Rc;

use krita_node_failure::Failure;
use krita_node_limits::rates::Rejection;
use krita_node_request::access::{Caller, Origin};
use krita_node_request::header::Request;
use krita_node_request::metrics::FrontEnd;
use krita_node_request::operation::OperationKind;
use krita_node_request::responder::{ReplySink, Responder};
use krita_node_request::tracer::Span;
use krita_proto::frame::FrameKind;
use krita_runtime::TaskClass;

use super::{Admitted, Audited, Chain, Refusal, Reply, Work, is_from_node, is_long_poll};
use crate::backend::{Backend, decode_failure};
use crate::observed_sink::observe_response;
use crate::throttle::charge_response;

/// The connection on which a request has arrived. The chain takes exactly one sink for each request.
pub trait Connection {
    fn caller(&self) -> &Caller;

    fn origin(&self) -> Origin;

    /// The sink for the response to a request of this kind and size.
    fn sink(&self, kind: FrameKind, bytes: usize) -> Rc<dyn ReplySink>;

    /// The sink for a rejection. It holds none of the request's memory.
    fn plain_sink(&self) -> Rc<dyn ReplySink>;

    /// Whether a delayed response could hold up other requests, such as the renewal of a lease.
    fn is_crowded(&self) -> bool;
}

/// The chain with its backend, which a protocol can reach in no other way.
pub struct Submitter<B> {
    chain: Rc<Chain>,
    backend: B,
}

impl<B: Backend> Submitter<B> {
    pub fn new(chain: Rc<Chain>, backend: B) -> Self {
        Self { chain, backend }
    }

    pub fn is_serving(&self) -> bool {
        self.backend.ring().is_some()
    }

    /// Checks and executes a request that has taken `bytes` on its connection, and responds under `ticket`.
    #[inline]
    pub fn submit(&self, from: &impl Connection, request: &mut Request, bytes: usize, ticket: u64) {
        let (chain, kind) = (&self.chain, request.message.kind());
        let (front_end, audited) = match is_from_node(request) {
            true => (FrontEnd::Peer, Audited::Part),
            false => (FrontEnd::Native, Audited::From(from.origin())),
        };
        let span = if request.header.trace.is_some() { chain.begin_span(request) } else { None };
        let measure = |request: &Request| {
            Some(chain.metrics.begin(front_end, &request.message)?.by(request.header.caller.tenant()))
        };
        let Admitted { mut work, charge, .. } = match chain.admit(&self.backend, request, audited) {
            Ok(admitted) => admitted,
            Err(Refusal::Rate(rejection)) => {
                return chain.reject_for_rate(
                    from,
                    traced(span, from.plain_sink()),
                    kind,
                    ticket,
                    *rejection,
                );
            }
            Err(Refusal::Failed(failure)) => {
                let responder = Responder::new(traced(span, from.plain_sink()), ticket, false);
                return responder.measured(measure(request)).fail(&failure);
            }
        };
        let mut sink = from.sink(kind, bytes);
        if let Some(charge) = charge {
            sink = charge_response(sink, charge);
        }
        if is_long_poll(request) {
            // A long poll audits its own end, which its permission may not outlast.
            request.header.caller = request.header.caller.clone().at(from.origin());
        } else if !is_from_node(request) && chain.auditor.covers(&request.message) {
            sink = chain.audit_response(sink, request, from.origin());
        }
        if let (Some(span), Work::Shard(validated)) = (&span, &mut work) {
            span.adopt(validated);
        }
        let reply = Reply { sink: traced(span, sink), ticket, measured: measure(request) };
        chain.dispatch(&self.backend, request, work, reply);
    }
}

impl Chain {
    /// Responds to a frame that is malformed or no request. It costs its token as much as a put of its size.
    #[cold]
    pub fn refuse_malformed(
        &self,
        from: &impl Connection,
        (kind, bytes): (FrameKind, usize),
        ticket: u64,
        failure: Failure,
    ) {
        use FrameKind::{ListLocks, NodeOrder, NodeStatus, Scrub};
        if let Err(rejection) = self.throttle.admit_undecoded(from.caller(), bytes) {
            return self.reject_for_rate(from, from.plain_sink(), kind, ticket, *rejection);
        }
        // The permission for these kinds does not depend on the body, so a denial takes precedence.
        let is_for_node = matches!(kind, NodeStatus | ListLocks | NodeOrder | Scrub)
            || OperationKind::of_frame(kind).is_none();
        let denial =
            self.authorizer.authorize_node_request(from.caller(), kind).err().filter(|_| is_for_node);
        if let Some(denial) = &denial {
            self.record_denied_frame(from, kind, denial);
        }
        self.refuse(from, kind, ticket, &denial.unwrap_or(failure));
    }

    /// Counts and responds to a request that its connection cannot take.
    pub fn refuse(&self, from: &impl Connection, kind: FrameKind, ticket: u64, failure: &Failure) {
        let front_end = if matches!(from.caller(), Caller::Node) { FrontEnd::Peer } else { FrontEnd::Native };
        let measured = self.metrics.begin_undecoded(front_end, kind);
        Responder::new(from.plain_sink(), ticket, false).measured(measured).fail(failure);
    }

    /// Audits the denial of a frame that was not decoded.
    pub fn record_denied_frame(&self, from: &impl Connection, kind: FrameKind, denial: &Failure) {
        self.auditor.record_undecoded(&from.caller().clone().at(from.origin()), kind, denial);
    }

    /// Rejects a request whose token has exceeded its rate, after the rejection's delay unless the connection is
    /// crowded. `sink` is the connection's plain sink.
    #[cold]
    pub fn reject_for_rate(
        &self,
        from: &impl Connection,
        sink: Rc<dyn ReplySink>,
        kind: FrameKind,
        ticket: u64,
        rejection: Rejection,
    ) {
        let (responder, metrics) = (Responder::new(sink, ticket, false), self.metrics.clone());
        let respond = move |failure: Failure| {
            responder.measured(metrics.begin_undecoded(FrontEnd::Native, kind)).fail(&failure);
        };
        if rejection.delay.is_zero() || from.is_crowded() {
            return respond(rejection.undelayed_failure());
        }
        let runtime = self.runtime.clone();
        self.runtime.spawn(TaskClass::Foreground, "rate-limited", async move {
            runtime.sleep(rejection.delay).await;
            respond(rejection.failure());
        });
    }

    #[cold]
    fn begin_span(&self, request: &Request) -> Option<Box<Span>> {
        let parent = request.header.trace.as_deref().filter(|_| self.tracer.is_enabled())?.clone();
        let front_end = if is_from_node(request) { "peer" } else { "native" };
        let name = request.message.kind().name().into();
        self.tracer.begin(parent, request.header.tenant, front_end, name).map(Box::new)
    }

    /// Wraps a sink, so that the response is audited. The event is built now, so that the request's values need not
    /// stay in memory until then.
    fn audit_response(
        &self,
        sink: Rc<dyn ReplySink>,
        request: &Request,
        origin: Origin,
    ) -> Rc<dyn ReplySink> {
        let (described, request_kind) = (self.auditor.describe(&request.message), request.message.kind());
        let (auditor, caller) = (self.auditor.clone(), request.header.caller.clone().at(origin));
        observe_response(sink, move |kind, body| {
            let failure = (kind == FrameKind::Error).then(|| decode_failure(body));
            auditor.record_response(&caller, request_kind, described, failure.as_ref().map_or(Ok(body), Err));
        })
    }
}

/// Makes the response end the request's span, if it has one.
#[inline]
fn traced(span: Option<Box<Span>>, sink: Rc<dyn ReplySink>) -> Rc<dyn ReplySink> {
    match span {
        Some(span) => span.end_with_response(sink),
        None => sink,
    }
}
