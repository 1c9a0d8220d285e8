//! The one way from a request to the [`Backend`], for every protocol and for the node's own tasks. Each core has one
//! [`Chain`].
//!
//! | Step | | Where |
//! |---|---|---|
//! | 1 | Audit gate: reject what a failing audit log could not record | `Chain::admit` |
//! | 2 | Charge the token's rate | `Chain::admit` |
//! | 3 | Reject an attempt that is past its deadline | `Chain::check` |
//! | 4 | Validate, with the fingerprint of an idempotency key | `Chain::check` |
//! | 5 | Authorize, and refuse what only an operator's tool may do | `Chain::check`, `Authorizer::guard` |
//! | 6 | Deduplicate: bind or cancel the idempotency key | `deduplication` |
//! | 7 | Dispatch | `Chain::dispatch` |
//! | 8 | Audit and count the outcome | `Chain::audit`, and the response's sink or meter |
//!
//! Only this module creates `Work`, and only `Work` is dispatched. `submit` runs the steps at once, for a connection
//! that has a sink. `awaited` runs them for a task, and adds the waiting: pacing, bindings and retries. `access` has
//! the same rules for a request that is planned as several messages, or as none.

mod access;
mod awaited;
mod deduplication;
mod index_listing;
pub mod lock_listing;
mod submit;
mod survey;

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_net::MemoryBudget;
use krita_node_failure::Failure;
use krita_node_limits::rates::{Charge, Rejection};
use krita_node_request::access::{Auditor, Authorizer, Caller, Origin};
use krita_node_request::core_messages::NodeRequest;
use krita_node_request::header::Request;
use krita_node_request::message::Message;
use krita_node_request::metrics::{CoreMetrics, Measured};
use krita_node_request::operation::OperationKind;
use krita_node_request::responder::{ReplySink, Responder};
use krita_node_request::tracer::Tracer;
use krita_node_request::validated::ShardRequest;
use krita_node_request::validated::long_poll::LongPoll;
use krita_node_request::{Lifecycle, LocalNode, MetaView, RunningConfig};
use krita_proto::error::ErrorCode;
use krita_runtime::{Runtime, TaskClass};

pub use self::access::{NEW_KEY_INTERVAL, NEW_KEY_WAIT_MAX};
pub(crate) use self::awaited::RETRY_INTERVAL;
pub use self::awaited::Scope;
pub use self::submit::{Connection, Submitter};
use crate::backend::{Backend, unexpected_frame};
use crate::deadline::Deadline;
use crate::long_polls::LongPolls;
use crate::range_request::RangeRequest;
use crate::throttle::{self, Throttle};
use crate::{attempts, idempotency};

/// The constructor arguments of a [`Chain`].
pub struct Dependencies<'a> {
    pub runtime: &'a Runtime,
    pub node: &'a Rc<LocalNode>,
    pub lifecycle: &'a Rc<Lifecycle>,
    pub running: &'a Rc<RunningConfig>,
    pub meta: &'a Rc<MetaView>,
    pub authorizer: &'a Rc<Authorizer>,
    pub auditor: &'a Rc<Auditor>,
    pub metrics: &'a Rc<CoreMetrics>,
    pub memory: &'a MemoryBudget,
}

/// Checks, executes and audits the requests of one core. Its methods take the backend as an argument, so that the
/// backend can own the chain.
pub struct Chain {
    pub runtime: Runtime,
    pub node: Rc<LocalNode>,
    pub lifecycle: Rc<Lifecycle>,
    pub meta: Rc<MetaView>,
    pub metrics: Rc<CoreMetrics>,
    pub memory: MemoryBudget,
    running: Rc<RunningConfig>,
    authorizer: Rc<Authorizer>,
    auditor: Rc<Auditor>,
    pub(crate) throttle: Throttle,
    tracer: Rc<Tracer>,
    long_polls: Rc<LongPolls>,
    /// Each listing in progress holds a clone, so the reference count gives their number.
    lock_listings: Rc<()>,
    index_listings: Rc<()>,
}

/// A valid and authorized request, by where it is executed.
#[derive(Clone)]
#[allow(clippy::large_enum_variant, reason = "boxing the common variant would cost every put an allocation")]
enum Work {
    Shard(ShardRequest),
    /// One page of a range, and its timeout.
    Range(RangeRequest, Duration),
    /// A client's long poll, and how long the client waits for the response.
    LongPoll(Box<LongPoll>, Option<Duration>),
    /// The message concerns the node or the cluster, and has no other form.
    Node,
}

/// A request that has passed the steps 1 to 5.
struct Admitted {
    work: Work,
    /// Its response must finish the charge.
    charge: Option<Charge>,
    /// Set if this node must bind the idempotency key first. It is the `timeout_ms` of the message.
    binding_timeout_ms: Option<u32>,
}

/// Why a request is not dispatched.
enum Refusal {
    /// The rejection's delay has yet to pass.
    Rate(Box<Rejection>),
    Failed(Failure),
}

/// How a message appears in the audit log.
#[derive(Clone, Copy)]
enum Audited {
    /// The message is a whole request.
    Whole,
    /// Likewise, but its caller lacks this origin, because attaching it would cost every request an allocation.
    From(Origin),
    /// The message is recorded only if it is denied or reads an audited prefix, so that no handler can forget to
    /// record a read.
    Part,
}

/// Where the response to a dispatched request goes.
struct Reply {
    sink: Rc<dyn ReplySink>,
    ticket: u64,
    measured: Option<Measured>,
}

impl Chain {
    pub fn new(dependencies: &Dependencies<'_>) -> Rc<Self> {
        let &Dependencies { runtime, node, lifecycle, running, meta, authorizer, auditor, metrics, memory } =
            dependencies;
        Rc::new(Self {
            runtime: runtime.clone(),
            node: node.clone(),
            lifecycle: lifecycle.clone(),
            meta: meta.clone(),
            metrics: metrics.clone(),
            memory: memory.clone(),
            running: running.clone(),
            authorizer: authorizer.clone(),
            auditor: auditor.clone(),
            throttle: Throttle::new(runtime.clone(), node.clone(), meta.clone(), authorizer.clone()),
            tracer: Tracer::new(runtime, &node.input().spans),
            long_polls: LongPolls::new(
                runtime.clone(),
                lifecycle.clone(),
                running.clone(),
                authorizer.clone(),
                auditor.clone(),
                metrics.clone(),
            ),
            lock_listings: Rc::new(()),
            index_listings: Rc::new(()),
        })
    }

    /// The deadline of a request that starts now. `timeout_ms` is the request's own timeout (0 for the default), and
    /// `limit` that of its transport.
    pub fn deadline(&self, timeout_ms: u32, limit: Option<Duration>) -> Deadline {
        Deadline::of(&self.runtime, timeout_ms, self.running.request_timeout(), limit)
    }

    /// Steps 1 to 5, and step 8 for a request that fails them.
    #[inline]
    fn admit<B: Backend + ?Sized>(
        &self,
        backend: &B,
        request: &mut Request,
        audited: Audited,
    ) -> Result<Admitted, Refusal> {
        // These two refusals are not audited: they reveal and change nothing, and a flood of them must be cheap.
        if !is_from_node(request) {
            self.auditor.admit(&request.message).map_err(Refusal::Failed)?;
        }
        let charge = self.throttle.charge(request, || backend.ring()).map_err(Refusal::Rate)?;
        // Validation builds the write with its fingerprint, so the fingerprint comes first. Nothing is bound until step
        // 6.
        let failure = match idempotency::identify(&self.meta, request) {
            // The work is large, so it is moved only once.
            Ok(binding_timeout_ms) => match self.check(backend, request) {
                Ok(work) => match self.authorizer.guard(request.header.guard, &request.message) {
                    Ok(()) => return Ok(Admitted { work, charge, binding_timeout_ms }),
                    Err(failure) => failure,
                },
                Err(failure) => failure,
            },
            Err(failure) => failure,
        };
        self.on_failed_check(request, audited, charge, &failure);
        Err(Refusal::Failed(failure))
    }

    /// Steps 3 to 5.
    #[inline]
    fn check<B: Backend + ?Sized>(&self, backend: &B, request: &Request) -> Result<Work, Failure> {
        let Request { header, message } = request;
        let (caller, timeout_default) = (&header.caller, self.running.request_timeout());
        // A forwarded request keeps its deadline, so this also covers a delay between nodes.
        let left = attempts::admit_message(backend, message)?;
        if is_long_poll(request) {
            backend.ring().ok_or_else(|| backend.not_serving())?;
            let poll = LongPoll::validate(request, timeout_default)?;
            self.authorizer.authorize_access(caller, poll.access())?;
            return Ok(Work::LongPoll(Box::new(poll), header.limit.into_iter().chain(left).min()));
        }
        if let Some(validated) = backend.validate(request, timeout_default) {
            let mut validated = validated?;
            if !is_from_node(request) && validated.is_between_nodes() {
                return Err(Failure::new(ErrorCode::PermissionDenied, "only nodes may send this request"));
            }
            self.authorizer.authorize(caller, &mut validated)?;
            return Ok(Work::Shard(validated));
        }
        if let Some(range) = RangeRequest::authorize(&self.authorizer, caller, message, timeout_default) {
            let range = range?;
            // A core learns how to seal cursors when it begins to serve, so a retry must not keep an earlier request.
            backend.ring().ok_or_else(|| backend.not_serving())?;
            let timeout = header.limit.map_or(range.timeout(), |limit| limit.min(range.timeout()));
            return Ok(Work::Range(range, timeout));
        }
        self.authorizer.authorize_node_request(caller, message.kind()).map(|()| Work::Node)
    }

    /// Step 7. Returns the number of a long poll that waits.
    #[inline]
    fn dispatch<B: Backend + ?Sized>(
        self: &Rc<Self>,
        backend: &B,
        request: &Request,
        work: Work,
        Reply { sink, ticket, measured }: Reply,
    ) -> Option<u64> {
        match work {
            Work::Shard(validated) => {
                let location = if validated.is_traced { backend.trace_place() } else { None };
                let responder = Responder::new(sink, ticket, validated.changes_data());
                backend.execute(validated, responder.measured(measured).traced(location));
            }
            Work::Range(range, timeout) => {
                let responder = Responder::new(sink, ticket, range.changes_data());
                backend.execute_on_range(range, timeout, responder.measured(measured));
            }
            Work::LongPoll(poll, limit) => {
                let caller = request.header.caller.clone();
                return self.long_polls.begin(backend, caller, *poll, limit, sink, ticket);
            }
            Work::Node => {
                self.dispatch_on_node(backend.boxed(), request, Responder::new(sink, ticket, false))
            }
        }
        None
    }

    fn dispatch_on_node(self: &Rc<Self>, backend: Box<dyn Backend>, request: &Request, responder: Responder) {
        let (chain, caller, limit) = (self.clone(), request.header.caller.clone(), request.header.limit);
        match request.message.clone() {
            Message::ClusterStatus(_) => backend.cluster_status(responder),
            Message::NodeStatus(request) => {
                let sees_keys = self.authorizer.sees_all_keys(&caller);
                backend.execute_on_node(NodeRequest::NodeStatus { request: *request, sees_keys }, responder);
            }
            Message::Scrub(_) => backend.execute_on_node(NodeRequest::Scrub, responder),
            Message::NodeOrder(order) => backend.execute_on_node(NodeRequest::Order(order), responder),
            Message::ListLocks(list) => self.runtime.spawn(TaskClass::Foreground, "list-locks", async move {
                responder.result(lock_listing::list(&chain, &*backend, &caller, &list, limit).await);
            }),
            Message::ListIndexes(list) => {
                self.runtime.spawn(TaskClass::Foreground, "list-indexes", async move {
                    responder.result(index_listing::list(&chain, &*backend, &caller, &list, limit).await);
                });
            }
            other => responder.fail(&unexpected_frame(other.kind())),
        }
    }

    /// Step 8. The outcome of a success is its encoded response.
    fn audit(&self, request: &Request, audited: Audited, outcome: Result<&Bytes, &Failure>) {
        let (caller, message) = (&request.header.caller, &request.message);
        match audited {
            Audited::From(origin) => {
                self.auditor.record_request(&caller.clone().at(origin), message, outcome)
            }
            Audited::Part
                if !outcome.is_err_and(Auditor::is_denial) && !self.auditor.is_audited_read(message) => {}
            Audited::Whole | Audited::Part => self.auditor.record_request(caller, message, outcome),
        }
    }

    #[cold]
    fn on_failed_check(
        &self,
        request: &Request,
        audited: Audited,
        charge: Option<Charge>,
        failure: &Failure,
    ) {
        if let Some(charge) = charge {
            throttle::finish(charge, request, Err(failure));
        }
        if let Some(operation) =
            OperationKind::of_frame(request.message.kind()).filter(|_| is_long_poll(request))
        {
            self.metrics.long_polls.begin(operation);
            self.metrics.long_polls.end(operation, Some(failure.code));
        }
        self.audit(request, audited, Err(failure));
    }
}

#[inline]
fn is_from_node(request: &Request) -> bool {
    matches!(request.header.caller, Caller::Node)
}

/// The same message from a node is one round of a long poll, which goes to a shard.
#[inline]
fn is_long_poll(request: &Request) -> bool {
    LongPoll::has_kind(request.message.kind()) && !is_from_node(request)
}
