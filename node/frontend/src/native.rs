//! The native front end of one core: accepts or rejects a connection's hello, then serves its frames. Clients and other
//! nodes share the protocol. Requests go to the [`Backend`], and frames that only nodes send to the [`PeerHandler`].
//!
//! Every put and get passes through [`NativeFrontEnd::on_frame`], which allocates nothing for a small request.

use std::cell::Cell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use krita_net::{FrameReceiver, Incoming, MemoryBudget, ReceiveError, Received, Reservation, tunnel};
use krita_node_api::access::{Auditor, Authorizer, Caller};
use krita_node_api::context::messages::NodeRequest;
use krita_node_api::context::{Lifecycle, LocalNode, MetaView, RunningConfig};
use krita_node_api::metrics::{CoreMetrics, FrontEnd, Limit, Measured};
use krita_node_api::request::ShardRequest;
use krita_node_api::request::long_poll::LongPoll;
use krita_node_api::responder::{ReplySink, Responder};
use krita_node_api::tracer::Tracer;
use krita_node_base::addresses::ConnectionSlot;
use krita_node_base::failure::Failure;
use krita_node_base::rates::{Limiter, Rejection};
use krita_proto::error::ErrorCode;
use krita_proto::frame::{Frame, FrameKind};
use krita_proto::ring::CLIENT_LEVEL_HASH_TAGS;
use krita_proto::safeguards::Safeguards;
use krita_proto::{v1, version_floor};
use krita_runtime::{Runtime, TaskClass};

use self::session::{Peer, Session};
use crate::admission::Admission;
use crate::backend::{Backend, PeerHandler, unexpected_frame};
use crate::bundles::{Bundles, Sender};
use crate::executor::decode_failure;
use crate::in_flight::{ConnectionSink, InFlight, LargeSink, LongPollSink, REQUEST_BYTES};
use crate::long_polls::LongPolls;
use crate::observed_sink::observe_response;
use crate::range_request::RangeRequest;
use crate::survey::Listers;
use crate::throttle::{Throttle, Unread};
use crate::version_floors::Floors;
use crate::{Handles, attempts, long_polls};

mod session;

/// How many frames of one connection are handled before its task yields.
const FRAMES_PER_TURN: u32 = 64;

/// The same for a link between nodes. Its backlog must not stay in the socket, where Raft messages wait behind it and
/// the governor cannot see it.
const PEER_FRAMES_PER_TURN: u32 = 1_024;

/// Serves native connections. It is generic over the backend, so that a request costs no dynamic call.
pub(super) struct NativeFrontEnd<B> {
    runtime: Runtime,
    node: Rc<LocalNode>,
    lifecycle: Rc<Lifecycle>,
    running: Rc<RunningConfig>,
    meta: Rc<MetaView>,
    admission: Rc<Admission>,
    authorizer: Rc<Authorizer>,
    auditor: Rc<Auditor>,
    metrics: Rc<CoreMetrics>,
    tracer: Rc<Tracer>,
    memory: MemoryBudget,
    listers: Rc<Listers>,
    long_polls: Rc<LongPolls>,
    floors: Rc<Floors>,
    throttle: Throttle,
    backend: B,
}

impl<B: Backend + PeerHandler> NativeFrontEnd<B> {
    pub(super) fn new(
        handles: &Handles<'_>,
        admission: Rc<Admission>,
        listers: Rc<Listers>,
        floors: Rc<Floors>,
        backend: B,
    ) -> Self {
        Self {
            runtime: handles.runtime.clone(),
            lifecycle: handles.lifecycle.clone(),
            running: handles.running.clone(),
            meta: handles.meta.clone(),
            admission,
            authorizer: handles.authorizer.clone(),
            auditor: handles.auditor.clone(),
            metrics: handles.metrics.clone(),
            tracer: Tracer::new(handles.runtime, &handles.node.input().spans),
            memory: handles.memory.clone(),
            listers,
            long_polls: handles.long_polls.clone(),
            floors,
            node: handles.node.clone(),
            throttle: Throttle::new(handles),
            backend,
        }
    }

    /// Replies to the hello, and serves the connection until it ends.
    pub(super) async fn serve(&self, incoming: Incoming, slot: ConnectionSlot) {
        let Incoming { mut connection, hello, correlation } = incoming;
        let (address, peer) = (connection.peer_address(), hello.node.as_ref());
        // A client is counted before its token is checked, so that a delayed rejection does not occupy the capacity
        // reserved for nodes.
        let slot = match peer {
            Some(peer) => {
                self.backend.on_peer_hello(peer);
                Some(slot)
            }
            None => self.admission.admit_client(slot, address),
        };
        let Some(slot) = slot else { return };
        let caller = match self.authenticate(&hello, address).await {
            Ok(caller) => caller,
            Err(failure) => {
                let peer = address.map(tracing::field::display);
                tracing::warn!(peer, client = hello.client, "refused: {}", failure.message);
                let caller = self.authorizer.rejected(&hello.token);
                self.auditor.record_denied_connection(caller, address, "connect", &hello.client, &failure);
                return connection.refuse(&failure.to_wire()).await;
            }
        };
        let _address_slot = match peer.map_or_else(|| self.admission.admit_address(address), |_| Ok(None)) {
            Ok(address_slot) => address_slot,
            Err(failure) => return connection.refuse(&failure.to_wire()).await,
        };
        let is_early = self.backend.ring().is_none();
        // Nodes do not count against the connection limit.
        let _slot = peer.is_none().then_some(slot);
        if let (Some(peer), Some(remembered)) = (peer, &hello.remembered) {
            self.backend.on_remembered_logs(peer, remembered);
        }
        let lineage = peer.is_none().then(|| crate::lineage::lineage(&self.meta));
        if connection
            .accept(correlation, &v1::HelloReply { lineage, ..self.backend.hello_reply(peer) })
            .is_err()
        {
            return;
        }
        let (receiver, sender) = connection.split();
        let memory = self.memory.for_owner(caller.memory_owner());
        let in_flight = InFlight::new(sender.clone(), memory.clone(), self.node.clone());
        let is_node = peer.is_some();
        let sink =
            Rc::new(ConnectionSink { runtime: self.runtime.clone(), in_flight: in_flight.clone(), is_node });
        let peer = peer.map(|peer| Peer { identity: peer.clone(), number: Cell::new(None), is_early });
        let bundles = Bundles::new(in_flight.clone(), memory.clone());
        let session = Session {
            sender,
            in_flight,
            reserved: Cell::new(None),
            charge: Cell::new(None),
            sink,
            bundles,
            caller,
            address,
            peer,
            span: Cell::new(None),
        };
        self.serve_frames(receiver, session, memory).await;
    }

    async fn authenticate(&self, hello: &v1::Hello, address: Option<SocketAddr>) -> Result<Caller, Failure> {
        self.admission.check_cluster_name(hello.cluster_name.as_bytes())?;
        match &hello.node {
            // `net::accept` has verified a node's certificate.
            Some(peer) => {
                let requirement = self.node.input().safeguards.requirement();
                requirement
                    .check(&peer.node_id, Safeguards(hello.missing_safeguards))
                    .map_err(Failure::not_ready)?;
                self.backend.validate_peer(peer).map(|()| Caller::Node)
            }
            // Such a client would compute wrong positions for keys with hash tags.
            None if hello.client_level < CLIENT_LEVEL_HASH_TAGS => Err(Failure::new(
                ErrorCode::WrongCluster,
                "cannot serve a client that does not support hash tags (client level 3): upgrade the client",
            )),
            None => self.admission.authenticate(&hello.token, address).await,
        }
    }

    async fn serve_frames(&self, mut receiver: FrameReceiver, mut session: Session, memory: MemoryBudget) {
        let (mut frames, caller, rejection) = (0, session.caller.clone(), Cell::new(None));
        let admit = |kind, bytes| {
            let admitted = self.throttle.admit_unread(&caller, Unread::of_frame(kind), bytes);
            admitted.map_err(|it| rejection.set(Some(it))).is_ok()
        };
        // Pipelined writes often have the same floor, and an invalid one must not cost each of them a poll.
        let mut last_floor = 0;
        let (class, frames_per_turn) = match session.peer {
            Some(_) => (TaskClass::Control, PEER_FRAMES_PER_TURN),
            None => (TaskClass::Foreground, FRAMES_PER_TURN),
        };
        self.runtime.set_class(class);
        if session.peer.is_none() {
            receiver.reserve_buffers(&memory);
        }
        while !self.lifecycle.is_ending() {
            let mut received = receiver.receive_if(&memory, &admit).await;
            if let Ok(Received::Frame(frame, _)) = &mut received
                && (session.peer.is_none() || frame.flags.has_node_floor())
                && let Some(floor) = version_floor::take(&mut frame.body)
                && (session.peer.is_none() || self.member_number(&session).is_some())
                && std::mem::replace(&mut last_floor, floor) != floor
            {
                match session.peer {
                    Some(_) => self.floors.versions().raise_floor(floor),
                    None => self.floors.admit(floor).await,
                }
            }
            match received {
                Ok(Received::Frame(frame, reservation)) if frame.kind == FrameKind::Bundle => {
                    // Boxed, so that the task of every connection does not carry this future.
                    Box::pin(self.on_bundle(&mut session, frame, reservation)).await;
                }
                Ok(Received::Frame(frame, _)) if frame.kind == FrameKind::Tunnel => {
                    return Box::pin(self.serve_tunnel(&session, &frame, receiver)).await;
                }
                Ok(Received::Frame(frame, None)) => self.on_frame(&session, frame),
                Ok(Received::Frame(frame, reservation)) => {
                    session.reserved.set(reservation);
                    self.on_frame(&session, frame);
                    session.reserved.take();
                }
                Ok(Received::Rejected { kind, correlation }) => match rejection.take() {
                    Some(rejection) => self.reject_for_rate(&session, kind, correlation, *rejection),
                    None => self.reject_for_memory(&session, kind, correlation),
                },
                Err(ReceiveError::Frame(error)) => match error.recoverable() {
                    Some(correlation) => {
                        session.plain_responder(correlation).fail(&Failure::invalid(error.to_string()));
                        continue;
                    }
                    None => {
                        let peer = receiver.peer_address().map(tracing::field::display);
                        tracing::warn!(peer, %error, "connection closed");
                        return;
                    }
                },
                Err(error) => {
                    if let ReceiveError::NotANode(kind) = error {
                        let failure = Failure::new(ErrorCode::PermissionDenied, error.to_string());
                        self.audit_denial(&session, kind, &Bytes::new(), &failure);
                    }
                    tracing::debug!(%error, "connection ended");
                    return;
                }
            }
            // A peer's frames are always read, because they include Raft messages.
            if session.peer.is_none() {
                session.in_flight.ready_for_request().await;
                if !session.sender.is_open() {
                    // The client cannot receive responses, so its buffered requests are dropped.
                    return;
                }
            }
            frames += 1;
            if frames == frames_per_turn {
                frames = 0;
                self.runtime.pause().await;
            }
        }
    }

    /// Turns a member's connection into a tunnel to another member.
    async fn serve_tunnel(&self, session: &Session, request: &Frame, receiver: FrameReceiver) {
        let Some(peer) = &session.peer else { return };
        let locate =
            |node, core| self.member_number(session).and_then(|_| self.backend.locate_member(node, core));
        tunnel::serve(&self.runtime, request, &peer.identity, (receiver, &session.sender), locate).await;
    }

    fn on_frame(&self, session: &Session, mut frame: Frame) {
        if frame.kind == FrameKind::RaftBurst {
            return self.on_raft_burst(session, frame);
        }
        if frame.kind == FrameKind::StepBatch {
            if let Some(node_number) = self.member_number(session) {
                self.backend.on_step_batch(node_number, frame);
            }
            return;
        }
        if let (FrameKind::Gossip, Some(peer)) = (frame.kind, &session.peer) {
            return self.backend.on_gossip(&peer.identity, frame);
        }
        if frame.kind == FrameKind::CancelRequest {
            if let Ok(cancel) = frame.decode::<v1::CancelRequest>() {
                session.in_flight.cancel(cancel.correlation);
            }
            return;
        }
        if let (None, Err(failure)) = (&session.peer, self.auditor.admit(frame.kind, &frame.body)) {
            return session.plain_responder(frame.correlation).fail(&failure);
        }
        let has_span = self.tracer.is_enabled() && self.begin_span(session, &mut frame);
        if self
            .throttle
            .limiter(&session.caller)
            .is_some_and(|limiter| !self.admit(session, &limiter, &frame))
        {
            return;
        }
        if LongPoll::has_kind(frame.kind) && session.peer.is_none() {
            return self.on_long_poll(session, &frame);
        }
        // A forwarded request keeps its deadline, so this also covers a delay between nodes.
        if let Err(late) = attempts::admit_message(&self.backend, frame.kind, &frame.body) {
            return self.responder(session, &frame, false).fail(&late);
        }
        let decoded = self.backend.decode(
            frame.kind,
            &frame.body,
            frame.flags.is_forwarded(),
            self.running.request_timeout(),
        );
        let measured_responder = |changes_data| {
            let responder = self.responder(session, &frame, changes_data);
            responder.measured(self.measure(session, &frame))
        };
        let is_peer = session.peer.is_some();
        match decoded {
            Some(Ok(request)) if !is_peer && request.is_between_nodes() => {
                let failure = Failure::new(ErrorCode::PermissionDenied, "only nodes may send this request");
                self.audit_denial(session, frame.kind, &frame.body, &failure);
                self.responder(session, &frame, false).fail(&failure);
            }
            Some(Ok(request)) if is_peer && !(request.forwarded && self.member_number(session).is_some()) => {
                measured_responder(false).fail(&not_forwarded_by_member(&request));
            }
            // A peer's connection has no backpressure, so requests beyond the connection's limits are rejected.
            Some(Ok(_)) if is_peer && session.in_flight.is_full() => {
                let failure =
                    Failure::shed("the forwarding node has too many requests in progress; retry later");
                measured_responder(false).fail(&failure);
            }
            Some(Ok(mut request)) => {
                match session.peer {
                    Some(_) => request.set_forwarded_tenant(),
                    None => request.set_tenant(session.caller.tenant()),
                }
                request.has_span = has_span;
                let location = if request.is_traced { self.backend.trace_place() } else { None };
                let responder = measured_responder(request.changes_data()).traced(location);
                match self.authorizer.authorize(&session.caller, &mut request) {
                    Ok(()) => self.backend.execute(request, responder),
                    Err(failure) => {
                        self.audit_denial(session, frame.kind, &frame.body, &failure);
                        responder.fail(&failure);
                    }
                }
            }
            Some(Err(failure)) => measured_responder(false).fail(&failure),
            None if !is_peer => self.on_unrouted_request(session, frame),
            None => self.on_node_request(session, frame),
        }
    }

    /// Begins the frame's span if it carries a trace context, and returns whether it did.
    #[inline(never)]
    fn begin_span(&self, session: &Session, frame: &mut Frame) -> bool {
        let front_end = if session.peer.is_some() { "peer" } else { "native" };
        let span = self.tracer.begin_frame(front_end, &session.caller, frame).map(Box::new);
        let has_span = span.is_some();
        session.span.set(span);
        has_span
    }

    /// Charges a frame to its token's rate, or rejects it. Returns whether the frame may be executed.
    #[cold]
    fn admit(&self, session: &Session, limiter: &Arc<Limiter>, frame: &Frame) -> bool {
        let Some(ring) = self.backend.ring() else { return true };
        self.throttle
            .admit_frame(limiter, frame.kind, &frame.body, &ring)
            .map(|charge| session.charge.set(charge))
            .map_err(|rejection| self.reject_for_rate(session, frame.kind, frame.correlation, *rejection))
            .is_ok()
    }

    /// Handles each request of a bundle as if it had arrived in a frame of its own.
    async fn on_bundle(&self, session: &mut Session, frame: Frame, reservation: Option<Reservation>) {
        session.reserved.set(reservation);
        let responder = self.responder(session, &frame, false);
        session.reserved.take();
        let sender = if session.peer.is_some() { Sender::Node } else { Sender::Client };
        let Some((gathering, requests)) = session.bundles.on_frame(&self.runtime, sender, &frame, responder)
        else {
            return;
        };
        let connection_sink = std::mem::replace(&mut session.sink, gathering);
        for (count, request) in (1u32..).zip(requests) {
            self.on_frame(session, request);
            if count.is_multiple_of(FRAMES_PER_TURN) {
                self.runtime.pause().await;
            }
        }
        session.sink = connection_sink;
    }

    /// Handles a client's request that no single shard serves.
    fn on_unrouted_request(&self, session: &Session, frame: Frame) {
        let (kind, timeout_default) = (frame.kind, self.running.request_timeout());
        let authorized =
            RangeRequest::authorize(&self.authorizer, &session.caller, kind, &frame.body, timeout_default);
        let Some(authorized) = authorized else { return self.on_node_request(session, frame) };
        let measured = self.measure(session, &frame);
        let changes_data = authorized.as_ref().is_ok_and(RangeRequest::changes_data);
        let responder = self.responder(session, &frame, changes_data).measured(measured);
        match authorized {
            Ok(request) => {
                let timeout = request.timeout();
                self.backend.execute_on_range(request, timeout, responder);
            }
            Err(failure) => {
                self.audit_denial(session, kind, &frame.body, &failure);
                responder.fail(&failure);
            }
        }
    }

    fn on_long_poll(&self, session: &Session, frame: &Frame) {
        let (caller, kind, body) = (session.audited_caller(), frame.kind, &frame.body);
        let mut sink: Rc<dyn ReplySink> =
            Rc::new(LongPollSink { inner: session.frame_sink(), in_flight: session.in_flight.clone() });
        if let Some(span) = session.span.take() {
            sink = span.end_with_response(sink);
        }
        let received = long_polls::Received { caller, kind, body, limit: None };
        self.long_polls.begin(&self.backend, received, sink, frame.correlation);
    }

    /// Handles a request that concerns the node instead of a shard.
    fn on_node_request(&self, session: &Session, frame: Frame) {
        let responder = self.responder(session, &frame, false);
        if let Err(failure) = self.authorizer.authorize_node_request(&session.caller, frame.kind) {
            self.audit_denial(session, frame.kind, &frame.body, &failure);
            return responder.fail(&failure);
        }
        let request = match (frame.kind, &session.peer) {
            (FrameKind::ClusterStatus, _) => return self.backend.cluster_status(responder),
            (FrameKind::NodeStatus, _) => frame.decode().map(|request| NodeRequest::NodeStatus {
                request,
                sees_keys: self.authorizer.sees_all_keys(&session.caller),
            }),
            (FrameKind::Scrub, _) => Ok(NodeRequest::Scrub),
            (_, Some(peer)) => {
                let number = self.member_number(session);
                return self.backend.on_peer_request(&peer.identity, number, frame, responder);
            }
            (FrameKind::ListLocks, None) => {
                let (listers, caller) = (self.listers.clone(), session.caller.clone());
                return self.runtime.spawn(TaskClass::Foreground, "list-locks", async move {
                    responder.result(listers.locks.list(&caller, &frame.body, None).await);
                });
            }
            (FrameKind::ListIndexes, None) => {
                let (listers, caller) = (self.listers.clone(), session.caller.clone());
                return self.runtime.spawn(TaskClass::Foreground, "list-indexes", async move {
                    responder.result(listers.indexes.list(&caller, &frame.body, None).await);
                });
            }
            (FrameKind::NodeOrder, None) => frame.decode().map(|order| NodeRequest::Order(Box::new(order))),
            (FrameKind::Form, None) => {
                return responder.fail(&Failure::invalid("only nodes may form a cluster"));
            }
            (FrameKind::Join, None) => {
                return responder.fail(&Failure::invalid("only nodes may join a cluster"));
            }
            (kind, None) => return responder.fail(&unexpected_frame(kind)),
        };
        match request {
            Ok(request) => self.backend.execute_on_node(request, responder),
            Err(error) => responder.fail(&Failure::invalid(error.to_string())),
        }
    }

    fn on_raft_burst(&self, session: &Session, frame: Frame) {
        let Some(node_number) = self.member_number(session) else { return };
        if session.peer.as_ref().is_some_and(|peer| peer.is_early) {
            return session.sender.close("this node has finished starting; reconnect to get its shard map");
        }
        self.backend.on_raft_burst(node_number, frame);
    }

    /// Rejects a request whose body was skipped because it did not fit into the memory budget.
    fn reject_for_memory(&self, session: &Session, kind: FrameKind, correlation: u64) {
        self.admission.report_limit(Limit::Memory, session.address);
        let responder = session.plain_responder(correlation);
        responder.measured(self.metrics.begin(session.front_end(), kind, &Bytes::new())).fail(
            &Failure::shed(
                "cannot accept the request: the node's memory for requests in flight is full; retry later",
            ),
        );
    }

    /// Rejects a request whose token has exceeded its rate. The rejection is not delayed if that could hold up the
    /// connection's other requests, such as the renewal of a lease.
    fn reject_for_rate(&self, session: &Session, kind: FrameKind, correlation: u64, rejection: Rejection) {
        let (delay, metrics) = (rejection.delay, self.metrics.clone());
        let mut sink = session.sink.clone();
        if let Some(span) = session.span.take() {
            sink = span.end_with_response(sink);
        }
        session.in_flight.begin();
        let responder = Responder::new(sink, correlation, false);
        let respond = move |failure: Failure| {
            responder.measured(metrics.begin(FrontEnd::Native, kind, &Bytes::new())).fail(&failure);
        };
        if delay.is_zero() || session.in_flight.is_crowded() {
            return respond(rejection.undelayed_failure());
        }
        let runtime = self.runtime.clone();
        self.runtime.spawn(TaskClass::Foreground, "rate-limited", async move {
            runtime.sleep(delay).await;
            respond(rejection.failure());
        });
    }

    #[inline]
    fn measure(&self, session: &Session, frame: &Frame) -> Option<Measured> {
        Some(self.metrics.begin(session.front_end(), frame.kind, &frame.body)?.by(session.caller.tenant()))
    }

    /// Creates the responder for a frame. The responder holds the memory reservation of a large request, and audits the
    /// outcome if required.
    fn responder(&self, session: &Session, frame: &Frame, changes_data: bool) -> Responder {
        let (bytes, is_client) = (frame.body.len(), session.peer.is_none());
        let mut sink = session.frame_sink();
        if !is_client && (LongPoll::has_kind(frame.kind) || frame.kind == FrameKind::QueuePartition) {
            // The leader has its own limit on long polls. Do not count them as open requests, because they could fill
            // the connection's limit and cause the peer's other forwarded requests to be rejected.
            sink = Rc::new(LongPollSink { inner: sink, in_flight: session.in_flight.clone() });
        } else {
            session.in_flight.begin();
        }
        if bytes >= REQUEST_BYTES {
            // A peer's bytes do not count towards the connection's limit, or its large forwarded requests could cause
            // its transaction steps to be rejected.
            let held_bytes = if is_client { bytes } else { 0 };
            sink = LargeSink::new(sink, &session.in_flight, held_bytes, session.reserved.take());
        }
        if is_client && self.auditor.covers(frame.kind, &frame.body) {
            // Build the audit event now, so that the request's values need not stay in memory until the response.
            let described = self.auditor.describe(frame.kind, &frame.body);
            let (auditor, caller) = (self.auditor.clone(), session.audited_caller());
            let request_kind = frame.kind;
            sink = observe_response(sink, move |kind, body| {
                let failure = (kind == FrameKind::Error).then(|| decode_failure(body));
                auditor.record_response(
                    &caller,
                    request_kind,
                    described,
                    failure.as_ref().map_or(Ok(body), Err),
                );
            });
        }
        if let Some(span) = session.span.take() {
            sink = span.end_with_response(sink);
        }
        Responder::new(sink, frame.correlation, changes_data)
    }

    /// Audits a denied request, unless its response will be audited.
    fn audit_denial(&self, session: &Session, kind: FrameKind, body: &Bytes, failure: &Failure) {
        if !self.auditor.covers(kind, body) {
            self.auditor.record_request(&session.audited_caller(), kind, body, Err(failure));
        }
    }

    /// The number of the node at the other end, if it is a member.
    fn member_number(&self, session: &Session) -> Option<u32> {
        let peer = session.peer.as_ref()?;
        let number = self.backend.member_number(&peer.identity, peer.number.get())?;
        peer.number.set(Some(number));
        Some(number)
    }
}

/// Returns the error for a peer's request that is not marked as forwarded, or whose sender is not a known member. The
/// second error is retryable, because this node may not yet know a member that has just joined.
fn not_forwarded_by_member(request: &ShardRequest) -> Failure {
    match request.forwarded {
        true => Failure::not_ready("the forwarding node is not known as a cluster member yet; retry"),
        false => {
            let reason = "a connection between nodes may only carry requests forwarded by a cluster member";
            Failure::new(ErrorCode::PermissionDenied, reason)
        }
    }
}

#[cfg(test)]
mod tests {
    use krita_net::{ConnectError, Connection};
    use krita_proto::frame::{Flags, FrameMessage};

    use super::*;
    use crate::testing::{ADMIN_TOKEN, MEMBER, READER_TOKEN, run};

    fn client(token: &str) -> v1::Hello {
        v1::Hello { cluster_name: "test".to_owned(), token: token.to_owned(), ..Default::default() }
    }

    fn node(node_id: &str) -> v1::Hello {
        v1::Hello {
            node: Some(v1::NodeIdentity { node_id: node_id.to_owned(), ..Default::default() }),
            ..client("")
        }
    }

    fn put() -> v1::Put {
        v1::Put { key: "shop/1".into(), ..Default::default() }
    }

    async fn request(
        connection: &mut Connection,
        flags: Flags,
        message: &impl FrameMessage,
    ) -> Result<FrameKind, ErrorCode> {
        connection.sender().send(flags, 7, message).unwrap();
        let frame = connection.receive().await.unwrap();
        assert_eq!(frame.correlation, 7);
        if frame.kind == FrameKind::Error { Err(decode_failure(&frame.body).code) } else { Ok(frame.kind) }
    }

    #[test]
    fn authorized_request_is_executed_and_audited() {
        run("", async |server| {
            server.backend.respond(&v1::WriteReply::default());
            let mut connection = server.connect(client(ADMIN_TOKEN)).await.unwrap();
            assert_eq!(request(&mut connection, Flags::NONE, &put()).await, Ok(FrameKind::WriteReply));
            assert_eq!(server.backend.executed(), [FrameKind::Put]);
            assert_eq!(server.records.take(), ["admin native put OK"]);
        });
    }

    #[test]
    fn node_cancels_only_the_request_or_bundle_that_it_names() {
        run("", async |server| {
            let connection = server.connect(node(MEMBER)).await.unwrap();
            let sender = connection.sender();
            let large = v1::Put { value: vec![0; REQUEST_BYTES].into(), ..put() };
            let scan = prost::Message::encode_to_vec(&v1::Scan { shard: 1, ..Default::default() });
            let part = v1::BundlePart { kind: FrameKind::Scan as u32, body: scan.into(), request: 0 };
            sender.send(Flags::FORWARDED, 7, &put()).unwrap();
            sender.send(Flags::FORWARDED, 8, &large).unwrap();
            sender.send(Flags::NONE, 9, &v1::Bundle { requests: vec![part], ..Default::default() }).unwrap();
            for correlation in [8, 9] {
                sender.send(Flags::NONE, 0, &v1::CancelRequest { correlation }).unwrap();
            }
            server.runtime().sleep(std::time::Duration::from_secs(2)).await;
            let parked = server.backend.take_parked();
            assert_eq!(parked.iter().map(Responder::is_wanted).collect::<Vec<_>>(), [true, false, false]);
            assert!(parked.iter().all(|it| it.interest().check().is_ok() == it.is_wanted()));
        });
    }

    #[test]
    fn denied_request_is_audited_once_and_not_executed() {
        run("", async |server| {
            let mut connection = server.connect(client(READER_TOKEN)).await.unwrap();
            assert_eq!(request(&mut connection, Flags::NONE, &put()).await, Err(ErrorCode::PermissionDenied));
            assert_eq!(server.backend.executed(), []);
            assert_eq!(server.records.take(), ["token:reader native put PERMISSION_DENIED"]);
        });
    }

    #[test]
    fn query_is_authorized_for_its_range_and_audited_only_if_denied() {
        run("", async |server| {
            server.backend.respond(&v1::QueryReply::default());
            let mut connection = server.connect(client(READER_TOKEN)).await.unwrap();
            for (prefix, expected) in [
                ("shop/".into(), Ok(FrameKind::QueryReply)),
                ("shop".into(), Err(ErrorCode::PermissionDenied)),
                ("shop/".repeat(1_000), Err(ErrorCode::InvalidArgument)),
            ] {
                let query = v1::Query { prefix: prefix.into(), ..Default::default() };
                assert_eq!(request(&mut connection, Flags::NONE, &query).await, expected);
            }
            assert_eq!(server.records.take(), ["token:reader native query PERMISSION_DENIED"]);
        });
    }

    #[test]
    fn range_delete_is_audited_once_whatever_its_outcome() {
        run("", async |server| {
            server.backend.respond(&v1::DeleteRangeReply::default());
            let delete = v1::DeleteRange { prefix: "shop/".into(), ..Default::default() };
            for (token, expected, record) in [
                (ADMIN_TOKEN, Ok(FrameKind::DeleteRangeReply), "admin native delete range OK"),
                (
                    READER_TOKEN,
                    Err(ErrorCode::PermissionDenied),
                    "token:reader native delete range PERMISSION_DENIED",
                ),
            ] {
                let mut connection = server.connect(client(token)).await.unwrap();
                assert_eq!(request(&mut connection, Flags::NONE, &delete).await, expected);
                assert_eq!(server.records.take(), [record]);
            }
        });
    }

    #[test]
    fn hello_with_an_invalid_token_is_rejected_and_audited() {
        run("", async |server| {
            assert!(matches!(server.connect(client("wrong")).await, Err(ConnectError::Refused(_))));
            assert_eq!(server.records.take(), ["unknown native connect UNAUTHENTICATED"]);
        });
    }

    #[test]
    fn hello_for_another_cluster_is_rejected() {
        run("", async |server| {
            let hello = v1::Hello { cluster_name: "other".to_owned(), ..node(MEMBER) };
            let Err(ConnectError::Refused(error)) = server.connect(hello).await else {
                panic!("not rejected")
            };
            assert_eq!(ErrorCode::from_number(error.code), ErrorCode::WrongCluster);
        });
    }

    #[test]
    fn client_that_does_not_know_hash_tags_is_rejected() {
        run("", async |server| {
            for client_level in [1, 2] {
                let hello = v1::Hello { client_level, ..client(ADMIN_TOKEN) };
                let Err(ConnectError::Refused(error)) = server.connect(hello).await else {
                    panic!("not rejected")
                };
                assert_eq!(ErrorCode::from_number(error.code), ErrorCode::WrongCluster);
            }
        });
    }

    #[test]
    fn request_fails_with_not_ready_before_the_core_starts_serving() {
        run("", async |server| {
            server.backend.set_ring(None);
            let mut connection = server.connect(client(ADMIN_TOKEN)).await.unwrap();
            assert_eq!(request(&mut connection, Flags::NONE, &put()).await, Err(ErrorCode::NotReady));
        });
    }

    #[test]
    fn peer_requests_must_be_forwarded_by_a_member() {
        run("", async |server| {
            server.backend.respond(&v1::WriteReply::default());
            let mut member = server.connect(node(MEMBER)).await.unwrap();
            let mut joining = server.connect(node("joining")).await.unwrap();
            assert_eq!(request(&mut member, Flags::NONE, &put()).await, Err(ErrorCode::PermissionDenied));
            assert_eq!(request(&mut joining, Flags::FORWARDED, &put()).await, Err(ErrorCode::NotReady));
            assert_eq!(request(&mut member, Flags::FORWARDED, &put()).await, Ok(FrameKind::WriteReply));
        });
    }

    #[test]
    fn lock_listing_requires_the_monitor_permission() {
        run("", async |server| {
            let list = async |token| {
                let mut connection = server.connect(client(token)).await.unwrap();
                request(&mut connection, Flags::NONE, &v1::ListLocks::default()).await
            };
            assert_eq!(list(READER_TOKEN).await, Err(ErrorCode::PermissionDenied));
            assert_eq!(list(ADMIN_TOKEN).await, Ok(FrameKind::ListLocksReply));
        });
    }

    #[test]
    fn frames_between_nodes_go_to_the_peer_handler() {
        run("", async |server| {
            server.backend.respond(&v1::IdentifyReply::default());
            let mut peer = server.connect(node("joining")).await.unwrap();
            let reply = request(&mut peer, Flags::NONE, &v1::Identify::default()).await;
            assert_eq!(reply, Ok(FrameKind::IdentifyReply));
        });
    }
}
