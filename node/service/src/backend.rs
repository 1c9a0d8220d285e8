//! What the front ends need from the rest of their core. The node implements these traits, and tests fake them.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use krita_net::{ConnectOptions, RequestError};
use krita_node_failure::Failure;
use krita_node_limits::tenant::Tenant;
use krita_node_request::core_messages::NodeRequest;
use krita_node_request::header::Request;
use krita_node_request::metrics::TracedCore;
use krita_node_request::readiness::Readiness;
use krita_node_request::responder::Responder;
use krita_node_request::topology::cluster::Cluster;
use krita_node_request::validated::ShardRequest;
use krita_node_request::validated::long_poll::LongPoll;
use krita_proto::error::ErrorCode;
use krita_proto::frame::{Frame, FrameKind, FrameMessage, RequestMessage};
use krita_proto::ring::HashRange;
use krita_proto::sharding::{ShardNumber, ShardRing};
use krita_proto::v1;
use prost::Message as _;

use crate::range_request::RangeRequest;

/// Executes the requests that the chain has admitted. No method blocks: the response goes to the [`Responder`], at once
/// or later.
pub trait Backend {
    /// Which shard owns which hash range, as far as this core knows. `None`: the core does not serve yet.
    fn ring(&self) -> Option<Arc<ShardRing>>;

    /// The log time, against which the deadlines of attempts are checked.
    fn now_ms(&self) -> u64;

    /// Whether a shard has been without a quorum for longer than a failover takes.
    fn is_lost(&self, shard: ShardNumber) -> bool;

    /// Validates a request with [`ShardRequest::validate`] and the core's current ring. Fails if the core does not
    /// serve yet.
    fn validate(&self, request: &Request, timeout_default: Duration)
    -> Option<Result<ShardRequest, Failure>>;

    /// Another handle of this backend, for a task.
    fn boxed(&self) -> Box<dyn Backend>;

    /// The error for a request that arrives while the core does not serve.
    fn not_serving(&self) -> Failure;

    /// Executes a request on the shard's leader, wherever that is.
    fn execute(&self, request: ShardRequest, responder: Responder);

    /// Executes a long poll for a tenant. It must respond soon after [`Responder::abandoned`] completes.
    fn execute_long_poll(&self, poll: LongPoll, tenant: Tenant, responder: Responder);

    /// Serves one page of a query or a range delete, within `timeout`.
    fn execute_on_range(&self, request: RangeRequest, timeout: Duration, responder: Responder);

    /// Executes a request that concerns this node instead of a shard.
    fn execute_on_node(&self, request: NodeRequest, responder: Responder);

    /// Sends an admin command to another member.
    fn member_command(
        &self,
        node_number: u32,
        command: v1::NodeOrder,
        limit: Duration,
    ) -> MemberReply<'_, v1::NodeOrder>;

    /// Responds with the members and the shard map.
    fn cluster_status(&self, responder: Responder);

    /// The node and core numbers that identify this core in a request's trace. `None`: the core does not serve yet.
    fn trace_place(&self) -> Option<TracedCore>;

    /// Releases the views of a snapshot, in the background.
    fn close_snapshot(&self, snapshot: &v1::MomentReply);

    /// Releases the owner's advisory locks on the shard of a hash range, and cancels its waits, in the background.
    fn release_locks(&self, owner: v1::LockOwner, part: HashRange);

    /// Whether the cluster setting `read_fallback` is on. If so, any replica may serve a read that no leader confirms.
    fn reads_fall_back(&self) -> bool;
}

/// Another member's reply to the request `Q`.
pub type MemberReply<'a, Q> = LocalBoxFuture<'a, Result<<Q as RequestMessage>::Reply, RequestError>>;

/// The state of the node and its cluster, for the health, metrics and management routes.
pub trait Management {
    /// The members and the shard map. `None`: the core does not serve yet.
    fn cluster(&self) -> Option<Arc<Cluster>>;

    /// The log time, in milliseconds since the Unix epoch.
    fn log_time_ms(&self) -> u64;

    /// The log time if it may enter a log, and 0 while no other clock has confirmed it.
    fn trusted_time_ms(&self) -> u64 {
        self.log_time_ms()
    }

    /// What gossip reports about each member.
    fn sightings(&self) -> Vec<v1::NodeSighting>;

    /// Whether a load balancer should send requests to this node.
    fn readiness(&self) -> LocalBoxFuture<'_, Readiness>;

    /// Like [`Self::readiness`], but the node must also have caught up with its cluster since it started.
    fn caught_up_readiness(&self) -> LocalBoxFuture<'_, Readiness>;

    /// The metrics of all cores in Prometheus's text format, optionally with a series per shard.
    fn metrics_text(&self, per_shard: bool) -> LocalBoxFuture<'_, String>;

    /// Requests another member's view of the members and the shard map.
    fn member_cluster_status(&self, node_number: u32, limit: Duration) -> MemberReply<'_, v1::ClusterStatus>;

    /// Raises this node's latest version to that of another member, if that responds in time.
    fn learn_version(&self, node_number: u32, limit: Duration) -> LocalBoxFuture<'_, ()>;

    /// Requests another member's status.
    fn member_status(
        &self,
        node_number: u32,
        request: v1::NodeStatus,
        limit: Duration,
    ) -> MemberReply<'_, v1::NodeStatus>;
}

/// Handles the handshake of the native protocol, and the frames that only nodes send.
pub trait PeerHandler {
    /// Called when a node's hello arrives, before it is validated.
    fn on_peer_hello(&self, peer: &v1::NodeIdentity);

    /// Rejects a node that belongs to a different cluster with the same name.
    fn validate_peer(&self, peer: &v1::NodeIdentity) -> Result<(), Failure>;

    /// Handles a peer's report of the positions that it last saw in this node's logs. It is called after the peer's
    /// hello is accepted, and before any of its frames.
    fn on_remembered_logs(&self, peer: &v1::NodeIdentity, remembered: &v1::RememberedLogs);

    /// Returns the reply to an accepted hello. `peer` is set if the hello came from a node, and `None` if it came from
    /// a client.
    fn hello_reply(&self, peer: Option<&v1::NodeIdentity>) -> v1::HelloReply;

    /// Returns the peer's node number, if it is a member. `last_known` is the result of the previous call, which is
    /// checked first because that is cheaper than a search.
    fn member_number(&self, peer: &v1::NodeIdentity, last_known: Option<u32>) -> Option<u32>;

    /// Handles a batch of Raft messages from a member.
    fn on_raft_burst(&self, node_number: u32, frame: Frame);

    /// Handles a batch of transaction steps from a member.
    fn on_step_batch(&self, node_number: u32, frame: Frame);

    /// How to connect to a core of another member, on behalf of a peer. `None` if the node is not a member.
    fn locate_member(&self, node_number: u32, core: u16) -> Option<ConnectOptions>;

    /// Handles a gossip message from a node.
    fn on_gossip(&self, peer: &v1::NodeIdentity, frame: Frame);

    /// Handles a node's request that the [`Backend`] does not execute. `node_number` is set if the sender is a member.
    fn on_peer_request(
        &self,
        peer: &v1::NodeIdentity,
        node_number: Option<u32>,
        frame: Frame,
        responder: Responder,
    );
}

/// Returns the error for a frame whose kind is not allowed on the connection that it arrived on.
pub fn unexpected_frame(kind: FrameKind) -> Failure {
    Failure::invalid(format!("{kind} is not a request that this connection may send"))
}

/// Decodes a successful response of this node.
pub(crate) fn decode_reply<M: FrameMessage>(body: Bytes) -> Result<M, Failure> {
    M::decode(body).map_err(|error| {
        Failure::new(ErrorCode::Internal, format!("cannot decode the node's own response: {error}"))
    })
}

/// Decodes the body of an `Error` frame.
pub fn decode_failure(body: &Bytes) -> Failure {
    match v1::Error::decode(body.clone()) {
        Ok(error) => Failure::from_wire(error),
        Err(error) => Failure::new(ErrorCode::Internal, format!("cannot decode an error response: {error}")),
    }
}
