//! Passes what other nodes send to the components of this core, and builds the reply to a hello.

use std::rc::Rc;

use bytes::Bytes;
use krita_net::ConnectOptions;
use krita_net::memory::UNMETERED_BYTES;
use krita_node_failure::Failure;
use krita_node_features::transaction::Address;
use krita_node_metadata::identity::NodeUuid;
use krita_node_request::core_messages::{CoreMessage, NodeRequest, RequestFromPeer};
use krita_node_request::raft_wire;
use krita_node_request::responder::Responder;
use krita_node_service::backend::{Backend as _, PeerHandler, unexpected_frame};
use krita_node_shard::peers::PeerCore;
use krita_proto::error::ErrorCode;
use krita_proto::frame::{BODY_BYTES_MAX, Frame, FrameKind, FrameMessage, PROTOCOL_VERSION};
use krita_proto::v1;
use krita_proto::v1::node_order::Order;
use krita_raft::Body;
use krita_runtime::CoreId;
use prost::Message as _;

use crate::event_loop::{Core, CoreHost};
use crate::routing::queries;
use crate::routing::router::MeshSink;

impl PeerHandler for CoreHost {
    fn on_peer_hello(&self, peer: &v1::NodeIdentity) {
        if self.node.is_first_core() {
            self.cluster.duplicates.check_peer(peer);
        }
    }

    fn validate_peer(&self, peer: &v1::NodeIdentity) -> Result<(), Failure> {
        match self.replicas.serving().as_ref().map(|serving| serving.cluster.record.cluster_id.to_bytes()) {
            Some(ours) if !peer.cluster_id.is_empty() && peer.cluster_id != ours => Err(Failure::new(
                ErrorCode::WrongCluster,
                format!("node {} belongs to a different cluster with the same name", peer.node_id),
            )),
            Some(_) => Ok(()),
            None => {
                self.cluster.bootstrap.on_peer(peer);
                Ok(())
            }
        }
    }

    fn on_remembered_logs(&self, peer: &v1::NodeIdentity, remembered: &v1::RememberedLogs) {
        let own_number = self.replicas.serving().as_ref().map(|serving| serving.cluster.node_number);
        if let Some(from) =
            self.replicas.number_of(peer).filter(|_| own_number == Some(remembered.node_number))
        {
            self.repair.lost_writes.on_report(from, remembered);
        }
    }

    fn hello_reply(&self, peer: Option<&v1::NodeIdentity>) -> v1::HelloReply {
        let guard = self.replicas.serving();
        let cluster = guard.as_ref().map(|serving| &serving.cluster);
        let uuid = peer.and_then(|peer| NodeUuid::from_bytes(&peer.node_uuid));
        let replicas = guard.iter().flat_map(|serving| serving.replicas.values());
        let latest_logged_ms = replicas.map(|replica| replica.machine().log_time_ms()).max().unwrap_or(0);
        v1::HelloReply {
            protocol_version: PROTOCOL_VERSION,
            node: Some(cluster.map_or_else(|| self.node.bare_identity(), |cluster| cluster.identity())),
            core: u32::from(self.runtime.core().0),
            cores: u32::from(self.mesh.cores()),
            // An upper bound on the log time of this core's shards. A client derives its session's registration
            // deadline from it.
            log_time_ms: latest_logged_ms.max(self.clock.now_ms()),
            shard_cores: cluster
                .filter(|_| peer.is_some())
                .map(|cluster| cluster.shard_cores())
                .unwrap_or_default(),
            logs: cluster.filter(|_| peer.is_some()).map_or(0, |cluster| cluster.logs_total.into()),
            frame_bytes_max: u32::try_from(BODY_BYTES_MAX).unwrap_or(u32::MAX),
            removed: cluster.zip(uuid).is_some_and(|(cluster, uuid)| cluster.state.has_left(uuid)),
            feature_version_max: peer.map_or(0, |_| self.node.config().feature_version_max),
            missing_safeguards: peer.map_or(0, |_| self.node.input().safeguards.missing().0),
            lineage: None,
        }
    }

    #[inline]
    fn member_number(&self, peer: &v1::NodeIdentity, last_known: Option<u32>) -> Option<u32> {
        last_known.filter(|number| self.replicas.is_member(*number)).or_else(|| self.replicas.number_of(peer))
    }

    fn on_raft_burst(&self, node_number: u32, frame: Frame) {
        let (facts, mut messages) = match raft_wire::read_burst(&frame.body) {
            Ok(burst) => burst,
            Err(error) => {
                return tracing::warn!(node_number, %error, "dropped a malformed batch of Raft messages");
            }
        };
        let core = u16::try_from(facts.from_core).unwrap_or(u16::MAX);
        let peer = PeerCore { node_number, core };
        let news = self.peers.on_burst(peer, &facts);
        if let Some(promise) = news.promise {
            self.replication.timing.on_promise(node_number, promise);
        }
        if !self.clock.is_confirmed() {
            // These messages may elect a leader here, which needs the time before the next tick.
            self.clock.adjust(&self.peers, &self.replicas);
        }
        if news.has_restarted {
            self.on_peer_restart(peer);
        }
        detach_last_entries(&mut messages, frame.body.len());
        self.step_messages(node_number, messages);
    }

    fn on_step_batch(&self, node_number: u32, frame: Frame) {
        match frame.decode() {
            Ok(batch) => receive_steps(self, Some(node_number), batch),
            Err(error) => {
                tracing::warn!(node_number, %error, "dropped a malformed batch of transaction steps")
            }
        }
    }

    fn locate_member(&self, node_number: u32, core: u16) -> Option<ConnectOptions> {
        self.peers.locate(PeerCore { node_number, core })
    }

    fn on_gossip(&self, peer: &v1::NodeIdentity, frame: Frame) {
        self.cluster.gossip.receive(peer, frame);
    }

    fn on_peer_request(
        &self,
        peer: &v1::NodeIdentity,
        node_number: Option<u32>,
        frame: Frame,
        responder: Responder,
    ) {
        let core =
            v1::Header::decode(frame.body.clone()).ok().and_then(|header| u16::try_from(header.core?).ok());
        if let (Some(to), Some(node_number)) = (core.map(CoreId), node_number)
            && to != self.runtime.core()
            && to.0 < self.mesh.cores()
        {
            return relay_to_core(self, to, peer, node_number, frame, responder);
        }
        let from = || Box::new(peer.clone());
        match (frame.kind, node_number) {
            (FrameKind::Identify, _) => {
                // The sender may be checking a floor whose leader has crashed.
                self.node.input().versions.observe_followers();
                self.execute_on_node(NodeRequest::Identify, responder);
            }
            (FrameKind::Form, _) => decode_then(frame, responder, |form, responder| {
                self.execute_on_node(NodeRequest::Form { from: from(), form: Box::new(form) }, responder);
            }),
            (FrameKind::Join, _) => decode_then(frame, responder, |join, responder| {
                self.execute_on_node(NodeRequest::Join { from: from(), join: Box::new(join) }, responder);
            }),
            (FrameKind::Probe, Some(node)) => decode_then(frame, responder, |probe, responder| {
                responder.message(&self.peers.on_probe(node, probe));
            }),
            (FrameKind::SnapshotBegin, Some(_)) => {
                decode_then(frame, responder, |begin, responder| {
                    self.replication.snapshot_receiver.on_begin(begin, responder)
                });
            }
            (FrameKind::SnapshotChunk, Some(_)) => {
                decode_then(frame, responder, |chunk, responder| {
                    self.replication.snapshot_receiver.on_chunk(chunk, responder)
                });
            }
            (FrameKind::FetchValue, Some(_)) => {
                decode_then(frame, responder, |fetch, responder| {
                    self.repair.repairer.on_fetch_value(fetch, responder)
                });
            }
            (FrameKind::ReadHistory, Some(_)) => {
                decode_then(frame, responder, |read, responder| {
                    self.history.service.on_request(read, responder)
                });
            }
            (FrameKind::RelayHistory, Some(node)) => {
                decode_then(frame, responder, |poll, responder| {
                    self.history.relay.on_poll(node, poll, responder)
                });
            }
            (FrameKind::QueryShards, Some(_)) => {
                decode_then(frame, responder, |query, responder| {
                    self.query_service.on_request(query, None, responder)
                });
            }
            (FrameKind::QueryNode, Some(_)) => {
                decode_then(frame, responder, |query, responder| queries::serve_node(self, query, responder));
            }
            (FrameKind::CutShards, Some(_)) => {
                decode_then(frame, responder, |cut, responder| self.cut_service.on_request(cut, responder));
            }
            // A node that is starting knows no members yet, and the sender must try another replica.
            (FrameKind::QueryShards | FrameKind::QueryNode | FrameKind::CutShards, None) => {
                responder.fail(&Failure::not_ready("this node does not know the sender as a member yet"));
            }
            (FrameKind::CompareHashes, Some(_)) => {
                decode_then(frame, responder, |hashes, responder| {
                    self.repair.divergence.on_compare_hashes(hashes, responder)
                });
            }
            (FrameKind::AskMembership, Some(_)) => {
                decode_then(frame, responder, |query, responder| {
                    self.replication.membership.on_query(query, responder)
                });
            }
            (FrameKind::NodeOrder, Some(_)) => {
                decode_then(frame, responder, |order, responder| match order {
                    v1::NodeOrder { order: Some(Order::Compact(_)) } => {
                        self.execute_on_node(NodeRequest::Order(Box::new(order)), responder);
                    }
                    v1::NodeOrder { .. } => {
                        responder.fail(&Failure::invalid("a node may forward only compactions"))
                    }
                })
            }
            (kind, _) => responder.fail(&unexpected_frame(kind)),
        }
    }
}

/// Copies the last small entries of each append in a large burst. An idle shard caches them, and they would
/// otherwise keep the whole frame allocated.
fn detach_last_entries(messages: &mut [raft_wire::GroupMessage], burst_bytes: usize) {
    if burst_bytes <= 4 * UNMETERED_BYTES {
        return;
    }
    for message in messages {
        if let Body::Append { entries, .. } = &mut message.message.body {
            let mut bytes = 0;
            let last = entries.iter_mut().rev().take_while(|entry| {
                bytes += entry.cost();
                bytes <= UNMETERED_BYTES
            });
            last.for_each(|entry| entry.payload.0 = Bytes::copy_from_slice(&entry.payload.0));
        }
    }
}

/// Passes a batch of transaction steps to the core that it names. `node_number` is its sender, if that is another node.
pub(super) fn receive_steps(core: &Core, node_number: Option<u32>, batch: v1::StepBatch) {
    let (Ok(from), Ok(to)) = (u16::try_from(batch.from_core), u16::try_from(batch.to_core)) else { return };
    if to != core.runtime.core().0 && to < core.mesh.cores() {
        // If the queue is full, the batch is lost, and its steps are sent again.
        let _ = core.mesh.try_send(CoreId(to), CoreMessage::Steps { node_number, batch: Box::new(batch) });
        return;
    }
    core.node.input().versions.observe(batch.latest_version);
    let peer = node_number.map(|node_number| Address::Peer(PeerCore { node_number, core: from }));
    core.transactions.receive(peer.unwrap_or(Address::Core(CoreId(from))), batch);
}

/// Serves another node's request that has entered this node at another core.
pub(super) fn serve_relayed(core: &Rc<Core>, request: RequestFromPeer) {
    let RequestFromPeer { from, ticket, peer, node_number, frame } = request;
    let responder = Responder::new(Rc::new(MeshSink { core: core.clone(), to: from, ticket }), ticket, false);
    core.host().on_peer_request(&peer, Some(node_number), frame, responder);
}

/// Passes a member's request to the core that it names.
fn relay_to_core(
    core: &Core,
    to: CoreId,
    peer: &v1::NodeIdentity,
    node_number: u32,
    frame: Frame,
    responder: Responder,
) {
    let Some(ticket) = core.mesh.issue_ticket(responder) else { return };
    let request =
        RequestFromPeer { from: core.runtime.core(), ticket, peer: peer.clone(), node_number, frame };
    if core.mesh.try_send(to, CoreMessage::PeerRequest(Box::new(request))).is_err()
        && let Some(responder) = core.mesh.redeem_ticket(ticket)
    {
        responder.fail(&Failure::shed(format!("{to} is overloaded")));
    }
}

/// Passes the frame's message to `handle`, or rejects a malformed one.
fn decode_then<M: FrameMessage>(frame: Frame, responder: Responder, handle: impl FnOnce(M, Responder)) {
    match frame.decode() {
        Ok(message) => handle(message, responder),
        Err(error) => responder.fail(&Failure::invalid(error.to_string())),
    }
}
