//! Authenticates the REST and gRPC requests of one core, by the rules of the native hello.

use std::borrow::Cow;
use std::rc::Rc;

use krita_net::http::{HeaderMap, HeaderName, IncomingBody, Uri};
use krita_node_failure::Failure;
use krita_node_request::RunningConfig;
use krita_node_request::access::{Caller, Origin};
use krita_node_request::tracer::Tracer;
use krita_node_service::gateway::Gateway;
use krita_node_service::handles::Handles;
use krita_proto::error::ErrorCode;

use crate::connection_gate::ConnectionGate;
use crate::headers::{REQUEST_ID_HEADER, token, trace_context};
use crate::host_check;

/// The header (or gRPC metadata) in which a client may name the cluster that it expects.
const CLUSTER_HEADER: HeaderName = HeaderName::from_static("krita-cluster");

/// The header (or gRPC metadata) in which a client may give the ID of the cluster that it expects.
const CLUSTER_ID_HEADER: HeaderName = HeaderName::from_static("krita-cluster-id");

pub(crate) struct Authenticator {
    pub(crate) gateway: Rc<Gateway>,
    connection_gate: Rc<ConnectionGate>,
    running: Rc<RunningConfig>,
    tracer: Rc<Tracer>,
}

impl Authenticator {
    pub(super) fn new(
        handles: &Handles<'_>,
        gateway: Rc<Gateway>,
        connection_gate: Rc<ConnectionGate>,
    ) -> Rc<Self> {
        Rc::new(Self {
            gateway,
            connection_gate,
            running: handles.running.clone(),
            tracer: Tracer::new(handles.runtime, &handles.node.input().spans),
        })
    }

    /// The owner of a request's memory, if its token is valid now.
    pub(super) fn memory_owner(&self, headers: &HeaderMap) -> Option<u64> {
        Some(self.gateway.chain().authenticate(token(headers).unwrap_or_default()).ok()?.memory_owner())
    }

    /// Checks the request's host name, to prevent DNS rebinding attacks on a node that requires no token; see
    /// [`host_check`].
    #[inline]
    pub(super) fn check_host(&self, uri: &Uri, headers: &HeaderMap, origin: Origin) -> Result<(), Failure> {
        if self.gateway.chain().requires_token() {
            return Ok(());
        }
        let host_name = self.gateway.node().input().host_name.as_deref();
        host_check::check(&self.running.config(), host_name, origin.address, uri, headers)
    }

    /// Authenticates a request. The token is in `authorization: Bearer` or `token`.
    pub(super) async fn authenticate(&self, headers: &HeaderMap, origin: Origin) -> Result<Caller, Failure> {
        if let Some(name) = headers.get(CLUSTER_HEADER) {
            self.connection_gate.check_cluster_name(name.as_bytes())?;
        }
        // This comes first, because a client would blame its token for the rejection by another cluster.
        self.check_cluster_id(headers)?;
        self.connection_gate.authenticate(token(headers).unwrap_or_default(), origin.address).await
    }

    /// A standby or a restored cluster can have the name, address, certificates and tokens of another, but not its ID.
    fn check_cluster_id(&self, headers: &HeaderMap) -> Result<(), Failure> {
        let Some(hexadecimal) = headers.get(CLUSTER_ID_HEADER) else { return Ok(()) };
        let mut id = [0; 16];
        hex::decode_to_slice(hexadecimal, &mut id)
            .map_err(|_| Failure::invalid("Krita-Cluster-Id must be the cluster_id from /v1/cluster"))?;
        if self.gateway.cluster()?.record.cluster_id.0 == id {
            return Ok(());
        }
        if !headers.contains_key(REQUEST_ID_HEADER) {
            let message = "the node belongs to another cluster than the one that the request is for";
            return Err(Failure::new(ErrorCode::WrongCluster, message));
        }
        // The other cluster may have applied an earlier attempt, so respond as to a session that was forgotten.
        let message =
            "the request ID is another cluster's, which may have applied it; this attempt was not applied";
        Err(Failure {
            log_time_ms: self.gateway.management().log_time_ms(),
            ..Failure::unknown_outcome(message)
        })
    }

    /// Begins the span of a client that has just been authenticated, if it has sent a sampled `traceparent`.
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
}

/// The origin of an HTTP request.
pub(super) fn origin(body: &IncomingBody) -> Origin {
    let peer = body.peer();
    Origin { address: peer.address, front_end: "http", is_surplus: peer.is_surplus }
}
