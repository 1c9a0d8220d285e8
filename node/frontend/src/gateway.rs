//! The interface between the gRPC and REST handlers and the rest of the node. It authenticates a request, and then
//! authorizes and executes it as the message that a native client would send. Each core has one gateway.

use std::borrow::Cow;
use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use krita_net::http::{HeaderMap, HeaderName, Uri, header};
use krita_net::{Lane, MemoryBudget};
use krita_node_api::access::{Auditor, Authorizer, Caller, Origin};
use krita_node_api::context::{Lifecycle, LocalNode, MetaView, RunningConfig};
use krita_node_api::metrics;
use krita_node_api::metrics::{CoreMetrics, Limit, ReadBy, RequestMeter};
use krita_node_api::request::long_poll::LongPoll;
use krita_node_api::tracer::Tracer;
use krita_node_base::failure::Failure;
use krita_node_base::governor::Governor;
use krita_node_base::shares::{ScanMemory, ScanShares, ScanSlot};
use krita_node_meta::Setting;
use krita_proto::error::ErrorCode;
use krita_proto::frame::{FrameKind, RequestMessage};
use krita_proto::marks::Marks;
use krita_proto::routing::PAGE_BYTES_MAX;
use krita_proto::sharding::ShardRing;
use krita_proto::trace_context::TraceContext;
use krita_proto::v1;
use krita_runtime::Runtime;
use prost::Message as _;

use crate::admission::Admission;
use crate::backend::{Backend, Management};
use crate::deadline::Deadline;
use crate::executor::{Executor, RETRY_INTERVAL, Scope, decode_reply};
use crate::long_polls::{LongPolls, Received};
use crate::monitoring::probes::Probes;
use crate::rest::conditions::REQUEST_ID_HEADER;
use crate::rest::console::Console;
use crate::rest::cors::Cors;
use crate::survey::Listers;
use crate::throttle::{self, Part, Throttle};
use crate::version_floors::Floors;
use crate::watch_memory::WatchMemory;
use crate::{Handles, host_check, idempotency, routing};

/// The header (or gRPC metadata) that carries a token, as an alternative to `authorization: Bearer`.
pub(super) const TOKEN_HEADER: HeaderName = HeaderName::from_static("token");

/// The header (or gRPC metadata) in which a client may name the cluster that it expects.
const CLUSTER_HEADER: HeaderName = HeaderName::from_static("krita-cluster");

/// The header (or gRPC metadata) in which a client may give the ID of the cluster that it expects.
const CLUSTER_ID_HEADER: HeaderName = HeaderName::from_static("krita-cluster-id");

/// What the HTTP handlers of one core share.
pub(crate) struct Gateway {
    runtime: Runtime,
    node: Rc<LocalNode>,
    lifecycle: Rc<Lifecycle>,
    running: Rc<RunningConfig>,
    meta: Rc<MetaView>,
    admission: Rc<Admission>,
    authorizer: Rc<Authorizer>,
    auditor: Rc<Auditor>,
    executor: Rc<Executor>,
    long_polls: Rc<LongPolls>,
    metrics: Rc<CoreMetrics>,
    memory: MemoryBudget,
    watch_memory: WatchMemory,
    listers: Rc<Listers>,
    /// Each token's share of the scans in progress.
    scan_shares: ScanShares,
    throttle: Throttle,
    governor: Rc<Governor>,
    console: Console,
    cors: Cors,
    tracer: Rc<Tracer>,
    probes: Rc<Probes>,
    floors: Rc<Floors>,
    marks: RefCell<Marks>,
    backend: Box<dyn Backend>,
    management: Box<dyn Management>,
}

impl Gateway {
    pub(super) fn new(
        handles: &Handles<'_>,
        admission: Rc<Admission>,
        listers: Rc<Listers>,
        backend: impl Backend + Management + Clone + 'static,
    ) -> Self {
        Self {
            runtime: handles.runtime.clone(),
            node: handles.node.clone(),
            lifecycle: handles.lifecycle.clone(),
            running: handles.running.clone(),
            meta: handles.meta.clone(),
            admission,
            authorizer: handles.authorizer.clone(),
            auditor: handles.auditor.clone(),
            executor: handles.executor.clone(),
            long_polls: handles.long_polls.clone(),
            metrics: handles.metrics.clone(),
            memory: handles.memory.clone(),
            watch_memory: WatchMemory::new(handles.memory.clone()),
            listers,
            scan_shares: ScanShares::default(),
            throttle: Throttle::new(handles),
            governor: handles.governor.clone(),
            console: Console::new(handles.node.input().build.console, handles.running.clone()),
            cors: Cors::new(handles.running.clone()),
            tracer: Tracer::new(handles.runtime, &handles.node.input().spans),
            probes: Rc::new(Probes::new(handles.runtime.clone())),
            floors: Floors::new(handles.runtime.clone(), handles.node.clone(), backend.clone()),
            marks: RefCell::default(),
            backend: Box::new(backend.clone()),
            management: Box::new(backend),
        }
    }

    /// Checks the request's host name, to prevent DNS rebinding attacks on a node that requires no token; see
    /// [`host_check`].
    #[inline]
    pub(super) fn check_host(&self, uri: &Uri, headers: &HeaderMap, origin: Origin) -> Result<(), Failure> {
        if self.authorizer.requires_token() {
            return Ok(());
        }
        let host_name = self.node.input().host_name.as_deref();
        host_check::check(&self.running.config(), host_name, origin.address, uri, headers)
    }

    /// Authenticates a request by the rules of the native hello. The token is in `authorization: Bearer` or `token`.
    pub(super) async fn authenticate(&self, headers: &HeaderMap, origin: Origin) -> Result<Caller, Failure> {
        if let Some(name) = headers.get(CLUSTER_HEADER) {
            self.admission.check_cluster_name(name.as_bytes())?;
        }
        // This comes first, because a client would blame its token for the rejection by another cluster.
        self.check_cluster_id(headers)?;
        self.admission.authenticate(token(headers).unwrap_or_default(), origin.address).await
    }

    /// A standby or a restored cluster can have the name, address, certificates and tokens of another, but not its ID.
    fn check_cluster_id(&self, headers: &HeaderMap) -> Result<(), Failure> {
        let Some(hexadecimal) = headers.get(CLUSTER_ID_HEADER) else { return Ok(()) };
        let mut id = [0; 16];
        hex::decode_to_slice(hexadecimal, &mut id)
            .map_err(|_| Failure::invalid("Krita-Cluster-Id must be the cluster_id from /v1/cluster"))?;
        if self.management.cluster().ok_or_else(|| self.backend.not_serving())?.record.cluster_id.0 == id {
            return Ok(());
        }
        if !headers.contains_key(REQUEST_ID_HEADER) {
            let message = "the node belongs to another cluster than the one that the request is for";
            return Err(Failure::new(ErrorCode::WrongCluster, message));
        }
        // The other cluster may have applied an earlier attempt, so respond as to a session that was forgotten.
        let message =
            "the request ID is another cluster's, which may have applied it; this attempt was not applied";
        Err(Failure { log_time_ms: self.management.log_time_ms(), ..Failure::unknown_outcome(message) })
    }

    /// Begins the span of a client that has just been authenticated, if it has sent a sampled `traceparent`. An invalid
    /// header is ignored, as the W3C specifies.
    #[inline]
    pub(super) fn begin_span(
        &self,
        caller: &mut Caller,
        headers: &HeaderMap,
        front_end: &'static str,
        name: impl FnOnce() -> Cow<'static, str>,
    ) {
        if self.tracer.is_enabled()
            && let Some(parent) = trace_context(headers)
            && let Some(span) = self.tracer.begin(parent, caller.tenant(), front_end, name())
        {
            caller.set_span(span);
        }
    }

    /// Authorizes, executes, audits and counts a client's request; see [`Executor::execute_with_retries`].
    pub(super) async fn execute<M: RequestMessage>(
        &self,
        caller: &Caller,
        request: &M,
    ) -> Result<M::Reply, Failure> {
        self.execute_within(caller, request, None).await
    }

    /// Executes a client's request like [`Self::execute`], but waits no longer than `limit`.
    pub(super) async fn execute_within<M: RequestMessage>(
        &self,
        caller: &Caller,
        request: &M,
        limit: Option<Duration>,
    ) -> Result<M::Reply, Failure> {
        decode_reply(self.execute_encoded(caller, M::KIND, request.encode_to_vec().into(), limit).await?)
    }

    /// Executes a client's request like [`Self::execute_within`], but takes and returns encoded messages.
    pub(super) async fn execute_encoded(
        &self,
        caller: &Caller,
        kind: FrameKind,
        body: Bytes,
        limit: Option<Duration>,
    ) -> Result<Bytes, Failure> {
        let mut meter = self.metrics.meter_message(kind, &body);
        meter.attribute_to(caller);
        let reply =
            meter.observe(self.execute_in_scope(caller, kind, body, limit, Scope::Whole(&meter)).await)?;
        if let Some(slot) = caller.leader_slot() {
            slot.set(routing::leader_in(kind, reply.clone()));
        }
        Ok(reply)
    }

    /// Starts to measure a request that takes several calls of [`Self::execute_part`]. The request is counted as one
    /// message of this kind. `keys` are its keys, or the start of its range.
    pub(super) fn meter<'a>(
        &self,
        caller: &Caller,
        kind: FrameKind,
        keys: impl IntoIterator<Item = &'a Bytes>,
    ) -> RequestMeter {
        let mut meter = self.metrics.meter(kind, keys.into_iter());
        meter.attribute_to(caller);
        meter
    }

    /// Authorizes and executes a part of a client's request, without counting it.
    pub(super) async fn execute_part<M: RequestMessage>(
        &self,
        caller: &Caller,
        request: &M,
        limit: Option<Duration>,
        scope: Scope<'_>,
    ) -> Result<M::Reply, Failure> {
        let reply =
            self.execute_in_scope(caller, M::KIND, request.encode_to_vec().into(), limit, scope).await?;
        // The part that ends last gives the hint. It has most likely been forwarded.
        if let Some(slot) = caller.leader_slot() {
            slot.set(routing::leader_in(M::KIND, reply.clone()).or(slot.get()));
        }
        decode_reply(reply)
    }

    async fn execute_in_scope(
        &self,
        caller: &Caller,
        kind: FrameKind,
        body: Bytes,
        mut limit: Option<Duration>,
        scope: Scope<'_>,
    ) -> Result<Bytes, Failure> {
        self.auditor.admit(kind, &body)?;
        let charge = match self.throttle.limiter(caller) {
            None => None,
            Some(limiter) => {
                let part = Part { caller, kind, body: &body, limit: &mut limit };
                Box::pin(self.throttle.admit_part(limiter, part, self.ring()?)).await?
            }
        };
        if kind == FrameKind::ListLocks {
            let allowed = self.authorizer.authorize_node_request(caller, kind);
            self.auditor.record_if_denied(caller, || self.auditor.describe(kind, &body).event, allowed)?;
            // Boxed, so that other requests do not carry this large future.
            return Ok(Box::pin(self.listers.locks.list(caller, &body, limit)).await?.encode_to_vec().into());
        }
        if kind == FrameKind::ListIndexes {
            return Ok(Box::pin(self.listers.indexes.list(caller, &body, limit))
                .await?
                .encode_to_vec()
                .into());
        }
        let prepared;
        let (caller, body, limit) = match caller.idempotency() {
            None => (caller, body, limit),
            Some(_) => {
                prepared = Box::pin(idempotency::prepare(self, caller, kind, body, limit)).await?;
                (&prepared.caller, prepared.body.clone(), prepared.limit)
            }
        };
        let result = if LongPoll::has_kind(kind) {
            let received = Received { caller: caller.clone(), kind, body: &body, limit };
            self.long_polls.execute(self.backend(), received).await
        } else {
            self.executor.execute_with_retries(self.backend(), caller, kind, body, limit, scope).await
        };
        if let Some(charge) = charge {
            throttle::finish_part(charge, caller, kind, &result);
        }
        result
    }

    /// Claims or cancels an idempotency key. The handler must have authorized its client's write.
    pub(super) async fn execute_for_key(&self, kind: FrameKind, body: Bytes) -> Result<(), Failure> {
        self.executor
            .execute_with_retries(self.backend(), &Caller::Node, kind, body, None, Scope::Part)
            .await
            .map(drop)
    }

    /// Executes a request once, with the node's own permissions. The handler must have authorized its client.
    pub(super) async fn execute_as_node<M: RequestMessage>(&self, request: &M) -> Result<M::Reply, Failure> {
        self.executor.execute(self.backend(), &Caller::Node, request).await
    }

    /// The reply to the change with this ID, if it has been applied. The retry of a removal needs it, because it no
    /// longer finds what it would remove.
    pub(super) async fn recall_change(
        &self,
        id: Option<v1::ChangeId>,
    ) -> Result<Option<v1::ClusterChangeReply>, Failure> {
        if id.is_none() {
            return Ok(None);
        }
        // No job has the number 0, so only a recorded ID lets this dry run succeed.
        let trial = v1::ClusterTrial { change: Some(v1::cluster_trial::Change::CancelJob(0)) };
        let request =
            v1::ClusterChange { change: Some(v1::cluster_change::Change::Trial(trial)), timeout_ms: 0, id };
        match self.execute_as_node(&request).await {
            Err(failure) if failure.code == ErrorCode::InvalidArgument => Ok(None),
            reply => reply.map(Some),
        }
    }

    /// Which shard owns which hash range, or an error if the core does not serve yet.
    pub(super) fn ring(&self) -> Result<Arc<ShardRing>, Failure> {
        self.backend.ring().ok_or_else(|| self.backend.not_serving())
    }

    /// Waits briefly after a `RANGE_MOVED` failure, and returns the ring with which to plan the request again.
    ///
    /// # Errors
    /// Returns `failure` if it is not `RANGE_MOVED`, and `UNAVAILABLE` if the deadline is near. HTTP clients never get
    /// `RANGE_MOVED`, because they have no shard map.
    pub(super) async fn ring_after(
        &self,
        failure: Failure,
        deadline: Deadline,
    ) -> Result<Arc<ShardRing>, Failure> {
        if failure.code != ErrorCode::RangeMoved {
            return Err(failure);
        }
        if !deadline.left(self.runtime()).is_ok_and(|left| left > 2 * RETRY_INTERVAL) {
            return Err(Failure::unavailable(
                "a hash range is moving to another shard; this attempt was not applied: retry",
            ));
        }
        self.runtime().sleep(RETRY_INTERVAL).await;
        self.ring()
    }

    /// The number of slices, or an error if the core does not serve yet.
    pub(super) fn slice_count(&self) -> Result<u32, Failure> {
        self.ring().map(|ring| ring.slice_count())
    }

    /// The deadline of a request that starts now. `timeout_ms` is the request's own timeout (0 for the default), and
    /// `limit` that of its transport.
    pub(super) fn deadline(&self, timeout_ms: u32, limit: Option<Duration>) -> Deadline {
        Deadline::of(&self.runtime, timeout_ms, self.executor.default_timeout(), limit)
    }

    /// Whether the caller's share of the memory budget has capacity for another page of a scan.
    pub(super) fn scan_memory(&self, caller: &Caller) -> ScanMemory {
        match self.memory.for_owner(caller.memory_owner()).has_capacity(Lane::Scans, PAGE_BYTES_MAX) {
            true => ScanMemory::Available,
            false => ScanMemory::Exhausted,
        }
    }

    /// Counts a scan against its token's share, until the result is dropped.
    pub(super) fn admit_scan(&self, caller: &Caller, memory: ScanMemory) -> Result<ScanSlot, Failure> {
        self.scan_shares.admit(caller.tenant(), memory).ok_or_else(|| {
            self.metrics.count_limit(Limit::ScansPerToken);
            Failure::shed(
                "cannot start the scan: this token has too many scans in progress; finish some and retry",
            )
        })
    }

    /// Counts a read that was sent to any replica, instead of the leader, because no leader was found in time.
    pub(super) fn count_fallback_read(&self) {
        metrics::count(&self.metrics.reads_fallen_back);
    }

    /// The value of a cluster setting.
    pub(super) fn setting(&self, setting: Setting) -> u64 {
        self.meta.setting(setting)
    }

    /// Whether the node is shutting down.
    pub(super) fn is_stopping(&self) -> bool {
        self.lifecycle.is_stopping() || self.lifecycle.is_ending()
    }

    pub(super) fn runtime(&self) -> &Runtime {
        &self.runtime
    }

    pub(super) fn node(&self) -> &LocalNode {
        &self.node
    }

    pub(super) fn meta(&self) -> &MetaView {
        &self.meta
    }

    pub(super) fn memory(&self) -> &MemoryBudget {
        &self.memory
    }

    pub(super) fn governor(&self) -> &Governor {
        &self.governor
    }

    pub(super) fn throttle(&self) -> &Throttle {
        &self.throttle
    }

    pub(super) fn watch_memory(&self) -> &WatchMemory {
        &self.watch_memory
    }

    pub(super) fn admission(&self) -> &Admission {
        &self.admission
    }

    pub(super) fn authorizer(&self) -> &Authorizer {
        &self.authorizer
    }

    pub(super) fn auditor(&self) -> &Auditor {
        &self.auditor
    }

    pub(super) fn console(&self) -> &Console {
        &self.console
    }

    pub(super) fn cors(&self) -> &Cors {
        &self.cors
    }

    /// What this core's batches of gets have learned about the shards.
    pub(super) fn marks(&self) -> &RefCell<Marks> {
        &self.marks
    }

    pub(super) fn count_read(&self, by: ReadBy) {
        self.metrics.queries.count_read(by);
    }

    pub(super) fn floors(&self) -> &Rc<Floors> {
        &self.floors
    }

    pub(super) fn probes(&self) -> &Rc<Probes> {
        &self.probes
    }

    pub(super) fn backend(&self) -> &dyn Backend {
        &*self.backend
    }

    pub(super) fn management(&self) -> &dyn Management {
        &*self.management
    }
}

fn trace_context(headers: &HeaderMap) -> Option<TraceContext> {
    let context = TraceContext::parse(headers.get("traceparent")?.to_str().ok()?).ok()??;
    let state: Vec<&str> = headers.get_all("tracestate").iter().filter_map(|it| it.to_str().ok()).collect();
    Some(context.with_state(&state.join(",")))
}

pub(super) fn token(headers: &HeaderMap) -> Option<&str> {
    let bearer = headers.get(header::AUTHORIZATION).and_then(|value| {
        let (scheme, token) = value.to_str().ok()?.split_once(' ')?;
        scheme.eq_ignore_ascii_case("bearer").then_some(token.trim())
    });
    bearer.or_else(|| headers.get(TOKEN_HEADER)?.to_str().ok())
}
