//! Connections: accepted, brought to the core they want, let in or refused, and then served frame by frame.

use std::cell::Cell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_net::{
    AcceptFailure, AcceptOptions, Accepted, FrameReceiver, FrameSender, Incoming, ReceiveError, Received,
    Reservation, accept,
};
use krita_proto::error::ErrorCode;
use krita_proto::frame::{BODY_BYTES_MAX, Frame, FrameKind, FrameMessage, PROTOCOL_VERSION};
use krita_proto::v1;
use krita_runtime::{Listener, Runtime, Stream as _, TaskClass, timeout};

use crate::base::addresses::Place;
use crate::base::failure::Failure;
use crate::base::wire;
use crate::context::Serving;
use crate::context::messages::{CoreMessage, NodeRequest};
use crate::core::Core;
use crate::core::callers::Caller;
use crate::identity::NodeUuid;
use crate::metrics::{self, Door, Limit};
use crate::peers::PeerCore;
use crate::replica::request::ShardRequest;
use crate::replica::responder::{ReplySink, Responder};
use crate::server::audited::{AuditedSink, native};
use crate::server::in_flight::{ConnectionSink, InFlight, LargeSink, REQUEST_BYTES};

/// How long a client over HTTP whose address has too many connections is told so on one of them.
const SURPLUS_MAX: Duration = Duration::from_secs(5);

/// Frames taken from one connection before the others get their turn.
const FRAMES_PER_TURN: u32 = 64;

/// One connection's session.
struct Session {
    sender: FrameSender,
    in_flight: Rc<InFlight>,
    /// The memory of the frame that is being handled, until its request takes it over.
    reserved: Cell<Option<Reservation>>,
    sink: Rc<dyn ReplySink>,
    /// What a client's token showed; nodes have let their callers in themselves.
    caller: Caller,
    address: Option<SocketAddr>,
    /// Set on a connection between nodes.
    node: Option<NodePeer>,
}

/// The node at the other end.
struct NodePeer {
    identity: v1::NodeIdentity,
    /// Its number, once this node knows the cluster and finds it to be a member.
    number: Cell<Option<u32>>,
    /// This core did not serve yet when it said hello, so that the answer lacked where the shards are.
    is_early: bool,
}

/// Who may use the connection for what.
enum Admission {
    Client(Caller),
    Node(v1::NodeIdentity),
}

impl<R: Runtime> Core<R> {
    /// Accepts for as long as the core lives.
    pub(crate) async fn accept_connections(self: Rc<Self>, listener: R::Listener) {
        while !self.lifecycle.is_ending() {
            match listener.accept().await {
                Ok(stream) => self.admit(stream, Bytes::new()),
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection");
                    self.runtime.sleep(Duration::from_millis(10)).await;
                }
            }
        }
    }

    /// Serves a socket in a task of its own. `received` was read from it by another core.
    pub(crate) fn admit(self: &Rc<Self>, stream: R::Stream, received: Bytes) {
        let Some(place) = self.receive_stranger(stream.peer_address()) else { return };
        // One that comes from another core has begun there.
        if received.is_empty() && !self.may_shake_hands(stream.peer_address()) {
            metrics::count(&self.metrics.connections_refused);
            return;
        }
        self.connections.set(self.connections.get() + 1);
        metrics::count(&self.metrics.connections_accepted);
        let core = self.clone();
        self.runtime.spawn(TaskClass::Foreground, "connection", async move {
            core.serve_socket(stream, received, place).await;
            core.connections.set(core.connections.get() - 1);
        });
    }

    async fn serve_socket(self: &Rc<Self>, stream: R::Stream, received: Bytes, place: Place) {
        let address = stream.peer_address();
        let options = AcceptOptions::new(self.tls.clone(), self.runtime.core(), self.mesh.cores());
        match accept(&self.runtime, stream, received, &options).await {
            Ok(Accepted::Here(incoming)) => self.serve_incoming(*incoming, place).await,
            Ok(Accepted::Http(mut connection)) => {
                let Some(_place) = self.receive_client(place, address) else { return };
                match self.take_seat(address) {
                    Ok(_seat) => self.serve_http(*connection).await,
                    Err(_) => {
                        connection.is_surplus = true;
                        // Whoever connects again may find room. Writes that have begun go on.
                        let _late = timeout(&self.runtime, SURPLUS_MAX, self.serve_http(*connection)).await;
                    }
                }
            }
            Ok(Accepted::Elsewhere { core, stream, received }) => {
                let handoff = self.runtime.detach(stream);
                self.mesh.send(core, CoreMessage::Connection { handoff, prefix: received });
            }
            Err(error) if error.failure.is_mere_look() => tracing::debug!("{error}"),
            Err(error) => {
                if matches!(error.failure, AcceptFailure::NotANode) {
                    let failure = Failure::new(ErrorCode::PermissionDenied, error.failure.to_string());
                    self.audit_stranger(error.peer, "connect as a node", "", &failure);
                }
                self.report_failed_handshake(&error);
            }
        }
    }

    async fn serve_incoming(self: &Rc<Self>, incoming: Incoming<R>, place: Place) {
        let Incoming { mut connection, hello, correlation } = incoming;
        let address = connection.peer_address();
        if let Some(node) = hello.node.as_ref().filter(|_| self.node.is_first_core()) {
            self.cluster.duplicates.check_peer(node);
        }
        // A refusal may take its time, and must not keep nodes from the room that is theirs.
        let place = match hello.node {
            Some(_) => Some(place),
            None => self.receive_client(place, address),
        };
        let Some(place) = place else { return };
        let judged = self.judge(&hello, address).await;
        let seat = match judged {
            Ok(Admission::Client(_)) => self.take_seat(address),
            Ok(Admission::Node(_)) | Err(_) => Ok(None),
        };
        let _seat = match seat {
            Ok(seat) => seat,
            Err(failure) => return connection.refuse(&failure.to_wire()).await,
        };
        let admission = match judged {
            Ok(admission) => admission,
            Err(failure) => {
                tracing::warn!(peer = ?address, client = hello.client, "refused: {}", failure.message);
                self.audit_stranger(address, "connect", &hello.client, &failure);
                connection.refuse(&failure.to_wire()).await;
                return;
            }
        };
        let is_early = !self.replicas.is_serving();
        let is_node = matches!(admission, Admission::Node(_));
        // However many nodes there are, they take no client's place.
        let _place = (!is_node).then_some(place);
        if let (Admission::Node(identity), Some(remembered)) = (&admission, &hello.remembered) {
            self.hear_memory(identity, remembered);
        }
        let node = match &admission {
            Admission::Node(identity) => Some(identity),
            Admission::Client(_) => None,
        };
        if connection.accept(correlation, &self.hello_reply(node)).is_err() {
            return;
        }
        let (receiver, sender) = connection.split();
        let in_flight = InFlight::new(sender.clone(), self.memory.clone());
        let sink =
            Rc::new(ConnectionSink { runtime: self.runtime.clone(), in_flight: in_flight.clone(), is_node });
        let (caller, node) = match admission {
            Admission::Client(caller) => (caller, None),
            Admission::Node(identity) => {
                (Caller::Node, Some(NodePeer { identity, number: Cell::new(None), is_early }))
            }
        };
        let session = Session { sender, in_flight, reserved: Cell::new(None), sink, caller, address, node };
        self.serve_frames(receiver, session).await;
    }

    /// Who comes in, and as what.
    async fn judge(&self, hello: &v1::Hello, address: Option<SocketAddr>) -> Result<Admission, Failure> {
        let ours = &self.node.config().cluster_name;
        if hello.cluster_name != *ours {
            return Err(Failure::new(
                ErrorCode::WrongCluster,
                format!("this is cluster {ours:?}, not {:?}", hello.cluster_name),
            ));
        }
        let Some(node) = &hello.node else {
            return self.admit_guest(&hello.token, address).await.map(Admission::Client);
        };
        let cluster_id =
            self.replicas.serving().as_ref().map(|serving| serving.cluster.record.cluster_id.to_bytes());
        match cluster_id {
            Some(ours) if !node.cluster_id.is_empty() && node.cluster_id != ours => Err(Failure::new(
                ErrorCode::WrongCluster,
                format!("node {} belongs to a different cluster with the same name", node.node_id),
            )),
            _ => Ok(Admission::Node(node.clone())),
        }
    }

    fn hello_reply(&self, to_node: Option<&v1::NodeIdentity>) -> v1::HelloReply {
        let guard = self.replicas.serving();
        let cluster = guard.as_ref().map(|serving| &serving.cluster);
        let uuid = to_node.and_then(|node| NodeUuid::from_bytes(&node.node_uuid));
        v1::HelloReply {
            protocol_version: PROTOCOL_VERSION,
            node: Some(cluster.map_or_else(|| self.node.bare_identity(), |cluster| cluster.identity())),
            core: u32::from(self.runtime.core().0),
            cores: u32::from(self.mesh.cores()),
            log_time_ms: self.log_time_ms(guard.as_ref()),
            shard_cores: cluster
                .filter(|_| to_node.is_some())
                .map(|cluster| cluster.shard_cores())
                .unwrap_or_default(),
            frame_bytes_max: u32::try_from(BODY_BYTES_MAX).unwrap_or(u32::MAX),
            removed: cluster.zip(uuid).is_some_and(|(cluster, uuid)| cluster.state.has_left(uuid)),
        }
    }

    /// A time that no shard of this core has passed: from it a client derives until when its session may register.
    fn log_time_ms(&self, serving: Option<&Serving<R>>) -> u64 {
        let replicas = serving.map(|serving| serving.replicas.values()).into_iter().flatten();
        let highest = replicas.map(|replica| replica.machine.log_time_ms()).max();
        highest.unwrap_or(0).max(self.clock.now_ms())
    }

    async fn serve_frames(self: &Rc<Self>, mut receiver: FrameReceiver<R>, session: Session) {
        let mut frames = 0;
        while !self.lifecycle.is_ending() {
            match receiver.receive_within(&self.memory).await {
                Ok(Received::Frame(frame, None)) => self.on_frame(&session, frame),
                Ok(Received::Frame(frame, reservation)) => {
                    session.reserved.set(reservation);
                    self.on_frame(&session, frame);
                    session.reserved.take();
                }
                Ok(Received::Rejected { kind, correlation }) => self.reject(&session, kind, correlation),
                Err(ReceiveError::Frame(error)) => match error.recoverable() {
                    Some(correlation) => {
                        let failure = Failure::invalid(error.to_string());
                        self.open_responder(&session, correlation, false).fail(&failure);
                        continue;
                    }
                    None => {
                        let peer = receiver.peer_address();
                        tracing::warn!(?peer, %error, "connection closed");
                        return;
                    }
                },
                Err(error) => {
                    if let ReceiveError::NotANode(kind) = error {
                        let failure = Failure::new(ErrorCode::PermissionDenied, error.to_string());
                        self.audit_frame(&session, kind, &Bytes::new(), &failure);
                    }
                    tracing::debug!(%error, "connection ended");
                    return;
                }
            }
            if session.node.is_none() {
                session.in_flight.ready_for_request().await;
            }
            if session.node.is_none() && !session.sender.is_open() {
                // What has arrived and was not begun is begun for nobody. What a node has said counts all the same.
                return;
            }
            frames += 1;
            if frames == FRAMES_PER_TURN {
                frames = 0;
                self.runtime.pause().await;
            }
        }
    }

    /// Answers a request whose body was skipped because it did not fit into the memory budget.
    fn reject(&self, session: &Session, kind: FrameKind, correlation: u64) {
        self.tell_limit(Limit::Memory, session.address);
        let door = if session.node.is_some() { Door::Peer } else { Door::Native };
        let responder = self.open_responder(session, correlation, false);
        responder.measured(self.metrics.begin(door, kind, &Bytes::new())).fail(&Failure::overloaded(
            "cannot accept the request: the node's memory for requests in flight is full; retry later",
        ));
    }

    fn open_responder(&self, session: &Session, correlation: u64, changes_data: bool) -> Responder {
        session.in_flight.begin();
        Responder::new(session.sink.clone(), correlation, changes_data)
    }

    /// As [`Self::open_responder`]. The answer is noted if requests of this kind are; until then a large one counts.
    fn open_for(self: &Rc<Self>, session: &Session, frame: &Frame, changes_data: bool) -> Responder {
        let (bytes, is_client) = (frame.body.len(), session.node.is_none());
        session.in_flight.begin();
        let mut sink = session.sink.clone();
        if bytes >= REQUEST_BYTES {
            // A node's large forwarded requests must not get its transaction steps rejected.
            let held_bytes = if is_client { bytes } else { 0 };
            sink = LargeSink::new(sink, &session.in_flight, held_bytes, session.reserved.take());
        }
        if is_client && self.auditing.watches(frame.kind) {
            let caller = session.caller.clone().at(native(session.address));
            sink = AuditedSink::new(self, caller, frame, sink);
        }
        Responder::new(sink, frame.correlation, changes_data)
    }

    /// Notes that a request was refused, unless its answer is noted anyhow.
    fn audit_frame(&self, session: &Session, kind: FrameKind, body: &Bytes, failure: &Failure) {
        if !self.auditing.watches(kind) {
            let caller = session.caller.clone().at(native(session.address));
            self.audit_outcome(&caller, kind, body, Some(failure));
        }
    }

    fn on_frame(self: &Rc<Self>, session: &Session, frame: Frame) {
        if frame.kind == FrameKind::RaftBurst {
            return self.on_burst(session, frame);
        }
        if let (FrameKind::Gossip, Some(node)) = (frame.kind, &session.node) {
            return self.cluster.gossip.receive(&node.identity, frame);
        }
        let shard_count = self.replicas.serving().as_ref().map(|serving| serving.cluster.shard_count());
        let decoded = ShardRequest::decode(
            frame.kind,
            &frame.body,
            frame.flags.is_forwarded(),
            shard_count.unwrap_or(1),
            self.running.request_timeout(),
        );
        let open = |changes_data| {
            let door = if session.node.is_some() { Door::Peer } else { Door::Native };
            let responder = self.open_for(session, &frame, changes_data);
            responder.measured(self.metrics.begin(door, frame.kind, &frame.body))
        };
        match decoded {
            // How many shards there are is not known yet, so nothing can be said of the request itself.
            Some(_) if shard_count.is_none() => {
                open(false).fail(&self.replicas.not_serving());
            }
            Some(Ok(request)) if session.node.is_none() && request.is_between_nodes() => {
                let failure = Failure::new(ErrorCode::PermissionDenied, "only nodes may send this request");
                self.audit_frame(session, frame.kind, &frame.body, &failure);
                self.open_for(session, &frame, false).fail(&failure);
            }
            // A node asks for data only on behalf of a client whom it has let in itself.
            Some(Ok(request)) if session.node.is_some() && !self.may_forward(session, &request) => {
                open(false).fail(&not_forwarded(&request));
            }
            // Another node's connection is always read from: the groups' own messages come on it, too.
            Some(Ok(_)) if session.node.is_some() && session.in_flight.is_full() => {
                let failure =
                    Failure::overloaded("the forwarding node has too many requests in progress; retry later");
                open(false).fail(&failure);
            }
            Some(Ok(mut request)) => {
                match session.node {
                    Some(_) => request.set_forwarded_tenant(),
                    None => request.set_tenant(session.caller.tenant()),
                }
                let responder = open(request.changes_data()).traced(self.place_in_trace(&request));
                match self.allow(&session.caller, &mut request) {
                    Ok(()) => self.route(request, responder),
                    Err(failure) => {
                        self.audit_frame(session, frame.kind, &frame.body, &failure);
                        responder.fail(&failure);
                    }
                }
            }
            Some(Err(failure)) => {
                open(false).fail(&failure);
            }
            None => self.on_other_request(session, frame),
        }
    }

    /// Requests that are not about one shard's data.
    fn on_other_request(self: &Rc<Self>, session: &Session, frame: Frame) {
        let responder = self.open_for(session, &frame, false);
        let is_node = session.node.is_some();
        if let Err(failure) = self.allow_other(&session.caller, frame.kind) {
            self.audit_frame(session, frame.kind, &frame.body, &failure);
            return responder.fail(&failure);
        }
        match frame.kind {
            FrameKind::ClusterStatus => self.answer_cluster_status(responder),
            FrameKind::NodeStatus => match frame.decode::<v1::NodeStatus>() {
                Ok(v1::NodeStatus { shards }) => {
                    let sees_keys = self.callers.sees_all_keys(&session.caller, self.clock.now_ms());
                    self.answer_node_request(NodeRequest::NodeStatus { shards, sees_keys }, responder);
                }
                Err(error) => responder.fail(&Failure::invalid(error.to_string())),
            },
            FrameKind::Identify if is_node => self.answer_node_request(NodeRequest::Identify, responder),
            FrameKind::Form if is_node => match (frame.decode::<v1::Form>(), &session.node) {
                (Ok(form), Some(node)) => {
                    let from = Box::new(node.identity.clone());
                    self.answer_node_request(NodeRequest::Form { from, form: Box::new(form) }, responder);
                }
                (Err(error), _) => responder.fail(&Failure::invalid(error.to_string())),
                (Ok(_), None) => responder.fail(&Failure::invalid("only nodes may form a cluster")),
            },
            FrameKind::Join => match (frame.decode::<v1::Join>(), &session.node) {
                (Ok(join), Some(node)) => {
                    let from = Box::new(node.identity.clone());
                    self.answer_node_request(NodeRequest::Join { from, join: Box::new(join) }, responder);
                }
                (Err(error), _) => responder.fail(&Failure::invalid(error.to_string())),
                (Ok(_), None) => responder.fail(&Failure::invalid("only nodes may join a cluster")),
            },
            FrameKind::SnapshotBegin if self.member_number(session).is_some() => {
                self.decode_and(frame, responder, |core, message, responder| {
                    core.replication.snapshot_receiver.on_begin(message, responder)
                });
            }
            FrameKind::SnapshotChunk if self.member_number(session).is_some() => {
                self.decode_and(frame, responder, |core, message, responder| {
                    core.replication.snapshot_receiver.on_chunk(message, responder)
                });
            }
            FrameKind::FetchValue if self.member_number(session).is_some() => {
                self.decode_and(frame, responder, |core, request, responder| {
                    core.repair.repairer.on_fetch_value(request, responder)
                });
            }
            FrameKind::CompareHashes if self.member_number(session).is_some() => {
                self.decode_and(frame, responder, |core, request, responder| {
                    core.repair.divergence.on_compare_hashes(request, responder)
                });
            }
            FrameKind::AskMembership if self.member_number(session).is_some() => {
                self.decode_and(frame, responder, |core, message, responder| {
                    core.replication.membership.on_query(message, responder)
                });
            }
            FrameKind::Scrub => self.answer_node_request(NodeRequest::Scrub, responder),
            FrameKind::NodeOrder if !is_node || self.member_number(session).is_some() => match frame.decode()
            {
                Ok(v1::NodeOrder { order: Some(v1::node_order::Order::Compact(request)) }) => {
                    self.answer_compaction(request, responder);
                }
                Ok(_) if is_node => responder.fail(&Failure::invalid("a node may forward only compactions")),
                Ok(order) => self.answer_node_request(NodeRequest::Order(Box::new(order)), responder),
                Err(error) => responder.fail(&Failure::invalid(error.to_string())),
            },
            other => responder
                .fail(&Failure::invalid(format!("{other} is not a request that this connection may send"))),
        }
    }

    fn decode_and<M: FrameMessage>(
        self: &Rc<Self>,
        frame: Frame,
        responder: Responder,
        then: impl FnOnce(&Rc<Self>, M, Responder),
    ) {
        match frame.decode::<M>() {
            Ok(message) => then(self, message, responder),
            Err(error) => responder.fail(&Failure::invalid(error.to_string())),
        }
    }

    fn may_forward(&self, session: &Session, request: &ShardRequest) -> bool {
        request.forwarded && self.member_number(session).is_some()
    }

    /// The number of the node at the other end, if it is a member with the disk that the cluster knows.
    fn member_number(&self, session: &Session) -> Option<u32> {
        let node = session.node.as_ref()?;
        if let Some(number) = node.number.get().filter(|number| self.replicas.is_member(*number)) {
            return Some(number);
        }
        let number = self.replicas.number_of(&node.identity)?;
        node.number.set(Some(number));
        Some(number)
    }

    /// Before anything else that the node says: what it remembers of this one's logs.
    fn hear_memory(self: &Rc<Self>, node: &v1::NodeIdentity, remembered: &v1::RememberedLogs) {
        let is_about_us = self
            .replicas
            .serving()
            .as_ref()
            .is_some_and(|serving| serving.cluster.node_number == remembered.node_number);
        if let Some(from) = self.replicas.number_of(node).filter(|_| is_about_us) {
            self.repair.lost_writes.on_report(from, remembered);
        }
    }

    fn on_burst(self: &Rc<Self>, session: &Session, frame: Frame) {
        let Some(node_number) = self.member_number(session) else { return };
        if session.node.as_ref().is_some_and(|node| node.is_early) {
            // Now that this core serves, the other side should learn where the shards are.
            return session.sender.close("this node has finished starting; reconnect to get its shard map");
        }
        let (facts, messages) = match wire::read_burst(&frame.body) {
            Ok(burst) => burst,
            Err(error) => {
                return tracing::warn!(node_number, %error, "dropped a malformed batch of Raft messages");
            }
        };
        let core = u16::try_from(facts.from_core).unwrap_or(u16::MAX);
        let peer = PeerCore { node_number, core };
        let news = self.peers.on_heard(peer, &facts);
        if let Some(election_timeout) = news.promise {
            self.replication.timing.on_promise(node_number, election_timeout);
        }
        if news.has_restarted {
            self.on_peer_restart(peer);
        }
        self.step_messages(node_number, messages);
    }
}

/// Why another node may not ask this. One that joined a moment ago may not be known here yet, which is no fault of the
/// client for whom it asks.
fn not_forwarded(request: &ShardRequest) -> Failure {
    match request.forwarded {
        true => Failure::not_ready("the forwarding node is not known as a cluster member yet; retry"),
        false => {
            let reason = "a connection between nodes may only carry requests forwarded by a cluster member";
            Failure::new(ErrorCode::PermissionDenied, reason)
        }
    }
}
