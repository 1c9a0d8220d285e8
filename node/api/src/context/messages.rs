//! The messages between the cores of one node.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use krita_node_base::wire::GroupMessage;
use krita_node_config::input::Reload;
use krita_node_meta::MetaState;
use krita_node_meta::identity::Identity;
use krita_proto::frame::FrameKind;
use krita_proto::v1;
use krita_runtime::CoreId;

use crate::metrics::last_samples::LastSamples;
use crate::request::ShardRequest;
use crate::topology::cluster::Cluster;
use crate::topology::view::View;

/// One message between cores. `H` is a connection that is being handed over to the core that its client requested.
#[derive(Debug)]
pub enum CoreMessage<H> {
    /// The node's identity: the first message from core 0.
    Identity(Identity),
    /// A socket for this core, with the bytes that were read to find its core.
    Connection {
        /// The detached stream.
        handoff: H,
        /// Bytes already read from it.
        prefix: Bytes,
    },
    /// A request on a shard of this core; answered by [`CoreMessage::Reply`] with the same ticket.
    Request(Box<RequestFromCore>),
    /// A request that concerns the whole node or one of its cores; answered by [`CoreMessage::Reply`].
    NodeRequest {
        /// The requesting core.
        from: CoreId,
        /// Identifies the request on that core.
        ticket: u64,
        /// The request.
        request: Box<NodeRequest>,
    },
    /// The response to a request.
    Reply {
        /// The ticket of the request.
        ticket: u64,
        /// The frame kind of the response.
        kind: FrameKind,
        /// The response's body.
        body: Bytes,
    },
    /// Raft messages that arrived at another core, for shards of this core.
    Raft {
        /// The node that sent them.
        node_number: u32,
        /// The messages.
        messages: Vec<GroupMessage>,
    },
    /// A peer has changed its election timeout.
    Promise {
        /// The node.
        node_number: u32,
        /// Its timeout.
        election_timeout: Duration,
    },
    /// A peer's report of the durable positions of this core's logs.
    Remembered {
        /// The peer.
        from: u32,
        /// The positions.
        remembered: Box<v1::RememberedLogs>,
    },
    /// The samples that another core has reported in a scrape.
    Scraped(LastSamples),
    /// The current gossip view.
    GossipView(Arc<View>),
    /// The cluster is formed and this node's shards have their logs: open them and serve.
    Serve(Arc<Serve>),
    /// The state of the meta group that core 0 has applied.
    Meta(Arc<MetaState>),
    /// The configuration or the certificates have changed.
    Reload(Arc<Reload>),
    /// The node is shutting down before it has started to serve.
    Finish,
    /// The progress of the bootstrap, for this core's status responses.
    FormingStatus {
        /// One line.
        state: String,
        /// Which peers this node cannot reach, and why.
        problems: Vec<String>,
    },
}

/// A request on a shard, from the core that has the connection to the core that has the shard.
#[derive(Debug)]
pub struct RequestFromCore {
    pub from: CoreId,
    pub ticket: u64,
    pub request: ShardRequest,
}

/// A request that concerns no shard's data.
#[derive(Clone, Debug)]
pub enum NodeRequest {
    /// Bootstrap: requests this node's identity. For core 0.
    Identify,
    /// Bootstrap: proposes a cluster record. For core 0.
    Form {
        /// The sender, as identified by its hello.
        from: Box<v1::NodeIdentity>,
        /// The request.
        form: Box<v1::Form>,
    },
    /// A node wants to be a member. For core 0.
    Join {
        /// The sender, as identified by its hello.
        from: Box<v1::NodeIdentity>,
        /// The request.
        join: Box<v1::Join>,
    },
    /// Requests the node's status, combined over all cores. For core 0.
    NodeStatus {
        /// What to include.
        request: v1::NodeStatus,
        /// The caller may see keys.
        sees_keys: bool,
    },
    /// One core's part of the node's state.
    CoreStatus {
        /// Whether to include each shard.
        shards: bool,
    },
    /// One core's metrics.
    CoreMetrics {
        /// Whether to include each shard.
        shards: bool,
    },
    /// Ends the current interval of one core's recent metrics, and returns it.
    EndMetricsInterval,
    /// One core's part of the readiness check.
    CoreReadiness,
    /// An admin command for this node. For core 0.
    Order(Box<v1::NodeOrder>),
    /// Starts a scrub on every core. For core 0.
    Scrub,
    /// Starts a scrub on one core.
    CoreScrub,
    /// Starts or polls the manual compaction of one core's logs.
    CoreCompact(v1::NodeCompact),
    /// Requests the leader of each shard of this core, as (shard, node) pairs in a ClusterStatusReply.
    CoreLeaders,
    /// Reads the history of shards that one core leads.
    ReadHistory(Box<v1::ReadHistory>),
    /// Reads a part of a query from the shards of one core.
    QueryShards(Box<v1::QueryShards>),
}

/// What a core needs to start serving.
#[derive(Debug)]
pub struct Serve {
    pub cluster: Cluster,
    /// The longest election timeout that this node used before it restarted. Leases may still rely on it.
    pub promised: Duration,
}
