//! The native front end of one core: accepts or rejects a connection's hello, then serves its frames. Clients and other
//! nodes share the protocol. Requests are decoded and submitted to the chain, and frames that only nodes send go to the
//! [`PeerHandler`].

use std::cell::Cell;
use std::net::SocketAddr;
use std::rc::Rc;

use krita_net::{FrameReceiver, Incoming, MemoryBudget, ReceiveError, Received, tunnel};
use krita_node_failure::Failure;
use krita_node_limits::addresses::ConnectionSlot;
use krita_node_request::access::{Caller, Guard};
use krita_node_request::header::Request;
use krita_node_request::message::Message;
use krita_node_request::metrics::Limit;
use krita_node_request::responder::Responder;
use krita_node_request::validated::ShardRequest;
use krita_node_request::{Lifecycle, LocalNode, MetaView};
use krita_node_service::backend::{Backend, PeerHandler, unexpected_frame};
use krita_node_service::bundles::{Bundles, Sender};
use krita_node_service::chain::{Chain, Connection as _, Submitter};
use krita_node_service::handles::Handles;
use krita_node_service::in_flight::{ConnectionSink, InFlight};
use krita_node_service::throttle::Unread;
use krita_node_service::version_floors::Floors;
use krita_proto::error::ErrorCode;
use krita_proto::frame::{Frame, FrameKind};
use krita_proto::ring::CLIENT_LEVEL_HASH_TAGS;
use krita_proto::safeguards::Safeguards;
use krita_proto::{v1, version_floor};
use krita_runtime::{Runtime, TaskClass};

use self::session::{Peer, Session};
use crate::connection_gate::ConnectionGate;

mod session;

/// How many frames of one connection are handled before its task yields.
const FRAMES_PER_TURN: u32 = 64;

/// The same for a link between nodes. Its backlog must not stay in the socket, where Raft messages wait behind it and
/// the governor cannot see it.
const PEER_FRAMES_PER_TURN: u32 = 1_024;

/// The request in a frame. `None` if the frame is not for the chain.
type Decoded = Option<Result<Request, Failure>>;

/// Serves native connections. It is generic, so that a request costs no dynamic call.
pub(super) struct NativeFrontEnd<B, P> {
    runtime: Runtime,
    node: Rc<LocalNode>,
    lifecycle: Rc<Lifecycle>,
    meta: Rc<MetaView>,
    memory: MemoryBudget,
    connection_gate: Rc<ConnectionGate>,
    floors: Rc<Floors>,
    chain: Rc<Chain>,
    submitter: Submitter<B>,
    peers: P,
}

impl<B: Backend, P: PeerHandler> NativeFrontEnd<B, P> {
    pub(super) fn new(
        handles: &Handles<'_>,
        connection_gate: Rc<ConnectionGate>,
        floors: Rc<Floors>,
        submitter: Submitter<B>,
        peers: P,
    ) -> Self {
        Self {
            runtime: handles.runtime.clone(),
            node: handles.node.clone(),
            lifecycle: handles.lifecycle.clone(),
            meta: handles.meta.clone(),
            memory: handles.memory.clone(),
            connection_gate,
            floors,
            chain: handles.chain.clone(),
            submitter,
            peers,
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
                self.peers.on_peer_hello(peer);
                Some(slot)
            }
            None => self.connection_gate.admit_client(slot, address),
        };
        let Some(slot) = slot else { return };
        let caller = match self.authenticate(&hello, address).await {
            Ok(caller) => caller,
            Err(failure) => {
                let peer = address.map(tracing::field::display);
                tracing::warn!(peer, client = hello.client, "refused: {}", failure.message);
                self.chain.record_rejected_connection(Some(&hello), address, &failure);
                return connection.refuse(&failure.to_wire()).await;
            }
        };
        let _address_slot =
            match peer.map_or_else(|| self.connection_gate.admit_address(address), |_| Ok(None)) {
                Ok(address_slot) => address_slot,
                Err(failure) => return connection.refuse(&failure.to_wire()).await,
            };
        let is_early = !self.submitter.is_serving();
        // Nodes do not count against the connection limit.
        let _slot = peer.is_none().then_some(slot);
        if let (Some(peer), Some(remembered)) = (peer, &hello.remembered) {
            self.peers.on_remembered_logs(peer, remembered);
        }
        let lineage = peer.is_none().then(|| crate::lineage::lineage(&self.meta));
        if connection
            .accept(correlation, &v1::HelloReply { lineage, ..self.peers.hello_reply(peer) })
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
        let guard = if hello.guarded { Guard::All } else { Guard::Off };
        let session = Session {
            sender,
            in_flight,
            reserved: Cell::new(None),
            sink,
            bundles,
            caller,
            guard,
            address,
            peer,
        };
        self.serve_frames(receiver, session, memory).await;
    }

    async fn authenticate(&self, hello: &v1::Hello, address: Option<SocketAddr>) -> Result<Caller, Failure> {
        self.connection_gate.check_cluster_name(hello.cluster_name.as_bytes())?;
        match &hello.node {
            // `net::accept` has verified a node's certificate.
            Some(peer) => {
                let requirement = self.node.input().safeguards.requirement();
                requirement
                    .check(&peer.node_id, Safeguards(hello.missing_safeguards))
                    .map_err(Failure::not_ready)?;
                self.peers.validate_peer(peer).map(|()| Caller::Node)
            }
            // Such a client would compute wrong positions for keys with hash tags.
            None if hello.client_level < CLIENT_LEVEL_HASH_TAGS => Err(Failure::new(
                ErrorCode::WrongCluster,
                "cannot serve a client that does not support hash tags (client level 3): upgrade the client",
            )),
            None => self.connection_gate.authenticate(&hello.token, address).await,
        }
    }

    async fn serve_frames(&self, mut receiver: FrameReceiver, mut session: Session, memory: MemoryBudget) {
        let (mut frames, caller, rejection) = (0, session.caller.clone(), Cell::new(None));
        let admit = |kind, bytes| {
            let admitted = self.chain.admit_unread(&caller, Unread::of_frame(kind), bytes);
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
            match receiver.receive_if(&memory, &admit).await {
                Ok(Received::Frame(mut frame, reservation)) => {
                    let mut request = decode(&session, &frame);
                    if let Some(floor) = floor_of(&session, &mut frame, &request)
                        && (session.peer.is_none() || self.member_number(&session).is_some())
                        && std::mem::replace(&mut last_floor, floor) != floor
                    {
                        match session.peer {
                            Some(_) => self.floors.versions().raise_floor(floor),
                            None => self.floors.admit(floor).await,
                        }
                    }
                    session.reserved.set(reservation);
                    match &mut request {
                        // Boxed, so that the task of every connection does not carry these futures.
                        Some(Ok(Request { message: Message::Bundle(bundle), .. })) => {
                            let bundle = std::mem::take(&mut **bundle);
                            Box::pin(self.on_bundle(&mut session, &frame, bundle)).await;
                        }
                        None if frame.kind == FrameKind::Tunnel => {
                            session.reserved.take();
                            return Box::pin(self.serve_tunnel(&session, &frame, receiver)).await;
                        }
                        request => self.on_frame(&session, frame, request),
                    }
                    session.reserved.take();
                }
                Ok(Received::Rejected { kind, correlation }) => match rejection.take() {
                    Some(it) => {
                        self.chain.reject_for_rate(&session, session.plain_sink(), kind, correlation, *it);
                    }
                    None => self.reject_for_memory(&session, kind, correlation),
                },
                Err(ReceiveError::Frame(error)) => match error.recoverable() {
                    Some(correlation) => {
                        let failure = Failure::invalid(error.to_string());
                        Responder::new(session.plain_sink(), correlation, false).fail(&failure);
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
                        self.chain.record_denied_frame(&session, kind, &failure);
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
            |node, core| self.member_number(session).and_then(|_| self.peers.locate_member(node, core));
        tunnel::serve(&self.runtime, request, &peer.identity, (receiver, &session.sender), locate).await;
    }

    #[inline]
    fn on_frame(&self, session: &Session, frame: Frame, request: &mut Decoded) {
        let (kind, bytes, ticket) = (frame.kind, frame.body.len(), frame.correlation);
        match request {
            Some(Ok(request)) => match self.admit_from_peer(session, &frame) {
                Ok(()) => self.submitter.submit(session, request, bytes, ticket),
                Err(failure) => self.chain.refuse(session, kind, ticket, &failure),
            },
            Some(Err(failure)) => {
                self.chain.refuse_malformed(session, (kind, bytes), ticket, failure.clone())
            }
            None => self.on_other_frame(session, frame),
        }
    }

    /// Rejects a peer's request to a shard, unless a member has forwarded it and the connection can take it.
    #[inline]
    fn admit_from_peer(&self, session: &Session, frame: &Frame) -> Result<(), Failure> {
        if session.peer.is_none() || !ShardRequest::has_kind(frame.kind) {
            Ok(())
        } else if !frame.flags.is_forwarded() {
            let reason = "a connection between nodes may only carry requests forwarded by a cluster member";
            Err(Failure::new(ErrorCode::PermissionDenied, reason))
        } else if self.member_number(session).is_none() {
            // This node may not yet know a member that has just joined.
            Err(Failure::not_ready("the forwarding node is not known as a cluster member yet; retry"))
        } else if session.in_flight.is_full() {
            // A peer's connection has no backpressure.
            Err(Failure::shed("the forwarding node has too many requests in progress; retry later"))
        } else {
            Ok(())
        }
    }

    fn on_other_frame(&self, session: &Session, frame: Frame) {
        let (kind, bytes, ticket) = (frame.kind, frame.body.len(), frame.correlation);
        match (kind, &session.peer) {
            (FrameKind::RaftBurst, _) => self.on_raft_burst(session, frame),
            (FrameKind::StepBatch, _) => {
                if let Some(node_number) = self.member_number(session) {
                    self.peers.on_step_batch(node_number, frame);
                }
            }
            (FrameKind::Gossip, Some(peer)) => self.peers.on_gossip(&peer.identity, frame),
            (FrameKind::CancelRequest, _) => {
                if let Ok(cancel) = frame.decode::<v1::CancelRequest>() {
                    session.in_flight.cancel(cancel.correlation);
                }
            }
            (_, Some(peer)) => {
                let responder = Responder::new(session.sink(kind, bytes), ticket, false);
                self.peers.on_peer_request(&peer.identity, self.member_number(session), frame, responder);
            }
            (_, None) => {
                let failure = match kind {
                    FrameKind::Form => Failure::invalid("only nodes may form a cluster"),
                    FrameKind::Join => Failure::invalid("only nodes may join a cluster"),
                    _ => unexpected_frame(kind),
                };
                self.chain.refuse_malformed(session, (kind, bytes), ticket, failure);
            }
        }
    }

    /// Handles each request of a bundle as if it had arrived in a frame of its own.
    async fn on_bundle(&self, session: &mut Session, frame: &Frame, bundle: v1::Bundle) {
        let responder = Responder::new(session.sink(frame.kind, frame.body.len()), frame.correlation, false);
        session.reserved.take();
        let sender = if session.peer.is_some() { Sender::Node } else { Sender::Client };
        let begun = session.bundles.on_bundle(&self.runtime, sender, bundle, frame.correlation, responder);
        let Some((gathering, requests)) = begun else { return };
        let connection_sink = std::mem::replace(&mut session.sink, gathering);
        for (count, part) in (1u32..).zip(requests) {
            let mut request = decode(session, &part);
            self.on_frame(session, part, &mut request);
            if count.is_multiple_of(FRAMES_PER_TURN) {
                self.runtime.pause().await;
            }
        }
        session.sink = connection_sink;
    }

    fn on_raft_burst(&self, session: &Session, frame: Frame) {
        let Some(node_number) = self.member_number(session) else { return };
        if session.peer.as_ref().is_some_and(|peer| peer.is_early) {
            return session.sender.close("this node has finished starting; reconnect to get its shard map");
        }
        self.peers.on_raft_burst(node_number, frame);
    }

    /// Rejects a request whose body was skipped because it did not fit into the memory budget.
    fn reject_for_memory(&self, session: &Session, kind: FrameKind, correlation: u64) {
        self.connection_gate.report_limit(Limit::Memory, session.address);
        let reason =
            "cannot accept the request: the node's memory for requests in flight is full; retry later";
        self.chain.refuse(session, kind, correlation, &Failure::shed(reason));
    }

    /// The number of the node at the other end, if it is a member.
    fn member_number(&self, session: &Session) -> Option<u32> {
        let peer = session.peer.as_ref()?;
        let number = self.peers.member_number(&peer.identity, peer.number.get())?;
        peer.number.set(Some(number));
        Some(number)
    }
}

/// Decodes a frame that is for the chain. The [`PeerHandler`] serves a peer's other requests.
#[inline]
fn decode(session: &Session, frame: &Frame) -> Decoded {
    let is_for_chain = match frame.kind {
        FrameKind::Bundle | FrameKind::ClusterStatus | FrameKind::NodeStatus | FrameKind::Scrub => true,
        kind => session.peer.is_none() || ShardRequest::has_kind(kind),
    };
    let mut decoded = if is_for_chain { Request::decode(frame, &session.caller) } else { None };
    if let Some(Ok(request)) = &mut decoded {
        request.header.guard = session.guard;
    }
    decoded
}

/// The version floor of a frame: a client's, or a node's own.
#[inline]
fn floor_of(session: &Session, frame: &mut Frame, request: &Decoded) -> Option<u64> {
    match request {
        Some(request) => request.as_ref().ok()?.header.version_floor,
        None if session.peer.is_some() && frame.flags.has_node_floor() => {
            version_floor::take(&mut frame.body)
        }
        None => None,
    }
}

#[cfg(test)]
mod tests {
    use krita_net::{ConnectError, Connection};
    use krita_node_service::backend::decode_failure;
    use krita_node_service::in_flight::REQUEST_BYTES;
    use krita_node_service::testing::{ADMIN_TOKEN, MEMBER, READER_TOKEN};
    use krita_proto::frame::{Flags, FrameMessage};

    use super::*;
    use crate::testing::run;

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
    fn only_an_unguarded_connection_may_write_the_key_of_a_job() {
        run("", async |server| {
            server.backend.respond(&v1::WriteReply::default());
            let key = [&krita_proto::queue::partition_prefix("mail", 0)[..], b"ready/1.kq"].concat();
            let put = v1::Put { key: key.into(), ..Default::default() };
            for (guarded, outcome) in
                [(true, Err(ErrorCode::InvalidArgument)), (false, Ok(FrameKind::WriteReply))]
            {
                let mut connection =
                    server.connect(v1::Hello { guarded, ..client(ADMIN_TOKEN) }).await.unwrap();
                assert_eq!(request(&mut connection, Flags::NONE, &put).await, outcome);
            }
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
