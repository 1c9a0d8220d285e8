//! The messages between the cores of one node.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use bytes::Bytes;
use krita_node_config::input::Reload;
use krita_node_metadata::MetaState;
use krita_node_metadata::identity::Identity;
use krita_proto::frame::{Frame, FrameKind};
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_runtime::{CoreId, Handoff};

use crate::metrics::last_samples::LastSamples;
use crate::raft_wire::GroupMessage;
use crate::range::query::Query;
use crate::topology::cluster::Cluster;
use crate::topology::peer_summary::PeerSummary;
use crate::topology::view::View;
use crate::validated::ShardRequest;

/// One message between cores.
#[derive(Debug)]
pub enum CoreMessage {
    /// The node's identity: the first message from core 0.
    Identity(Identity),
    /// A connection that is handed over to this core, with the bytes that were already read to determine the target
    /// core.
    Connection {
        /// The detached stream.
        handoff: Handoff,
        /// The bytes that were already read from the stream.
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
    /// Another node's request for this core, which arrived at another core; answered by [`CoreMessage::Reply`].
    PeerRequest(Box<RequestFromPeer>),
    /// The response to a request.
    Reply {
        /// The ticket of the request.
        ticket: u64,
        /// The frame kind of the response.
        kind: FrameKind,
        /// The response's body.
        body: Bytes,
    },
    /// The sender's open requests whose callers have gone. It replaces the sender's previous list.
    Abandoned {
        /// The requesting core.
        from: CoreId,
        /// The tickets, in ascending order.
        tickets: Arc<[u64]>,
    },
    /// Several [`CoreMessage::Request`]s and [`CoreMessage::Reply`]s of one round, in order.
    Batch(Vec<CoreMessage>),
    /// Steps of transactions and their responses.
    Steps {
        /// The node that sent them, if it is another.
        node_number: Option<u32>,
        /// The steps and responses.
        batch: Box<v1::StepBatch>,
    },
    /// The leaders of the sender's replicas have changed.
    Leaders(Arc<CoreLeaders>),
    /// Raft messages that arrived at another core, for shards of this core.
    Raft {
        /// The node that sent them.
        node_number: u32,
        /// The messages.
        messages: Vec<GroupMessage>,
    },
    /// A peer has changed the promise on which leases rely.
    Promise {
        /// The number of the peer.
        node_number: u32,
        /// The peer's new promise.
        promise: Duration,
    },
    /// A peer's report of the durable positions of this core's logs.
    Remembered {
        /// The number of the peer.
        from: u32,
        /// The log positions that the peer has stored.
        remembered: Box<v1::RememberedLogs>,
    },
    /// The metric samples that another core has returned in a Prometheus scrape.
    Scraped(LastSamples),
    /// The current gossip view.
    GossipView(Arc<View>),
    /// What core 0 knows about the other members from its links.
    PeerSummary(Arc<PeerSummary>),
    /// Another core lacks the disk space for a Raft snapshot.
    SpaceRequested,
    /// Tells the core to open its logs and start serving. It is sent once the cluster is formed and each local shard is
    /// assigned to a log.
    Serve(Arc<Serve>),
    /// The state of the meta group that core 0 has applied.
    Meta(Arc<MetaState>),
    /// The configuration or the certificates have changed.
    Reload(Arc<Reload>),
    /// The node is shutting down before it has started to serve.
    Finish,
    /// The progress of the bootstrap, for this core's status responses.
    FormingStatus {
        /// A one-line description of the progress.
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

/// The replicas of one core, and their leaders.
#[derive(Debug)]
pub struct CoreLeaders {
    pub core: CoreId,
    /// Increases with each change.
    pub sequence: u64,
    /// In ascending order of shards: the number of the leader's node, if the replica knows it.
    pub leaders: Vec<(ShardNumber, Option<u32>)>,
}

/// Another node's request, from the core that has the connection to the core that the request names.
#[derive(Debug)]
pub struct RequestFromPeer {
    pub from: CoreId,
    pub ticket: u64,
    /// The sender, as identified by its hello, and its number as a member.
    pub peer: v1::NodeIdentity,
    pub node_number: u32,
    pub frame: Frame,
}

/// A request that concerns no shard's data.
#[derive(Clone, Debug)]
pub enum NodeRequest {
    /// Requests this node's identity during bootstrap. Core 0 handles it.
    Identify,
    /// Proposes a cluster record during bootstrap. Core 0 handles it.
    Form {
        /// The sender, as identified by its hello.
        from: Box<v1::NodeIdentity>,
        /// The request.
        form: Box<v1::Form>,
    },
    /// Another node requests to join the cluster. Core 0 handles it.
    Join {
        /// The sender, as identified by its hello.
        from: Box<v1::NodeIdentity>,
        /// The request.
        join: Box<v1::Join>,
    },
    /// Requests the node's status, combined over all cores. Core 0 handles it.
    NodeStatus {
        /// Selects the details that the status includes.
        request: v1::NodeStatus,
        /// True if the caller may see the keys of other clients' requests.
        sees_keys: bool,
    },
    /// Requests one core's part of the node's status.
    CoreStatus {
        /// Whether to include the status of each shard.
        shards: bool,
    },
    /// Requests one core's metrics.
    CoreMetrics {
        /// Whether to include the metrics of each shard.
        shards: bool,
    },
    /// Ends the current interval of one core's recent metrics, and returns it.
    EndMetricsInterval,
    /// Requests one core's part of the readiness check.
    CoreReadiness,
    /// An admin command for this node. Core 0 handles it.
    Order(Box<v1::NodeOrder>),
    /// Starts a scrub on every core. Core 0 handles it.
    Scrub,
    /// Starts a scrub on one core.
    CoreScrub,
    /// Starts or polls the manual compaction of one core's logs.
    CoreCompact(v1::NodeCompact),
    /// Starts or polls a step of an erasure on one core.
    CoreErasure(Box<v1::ErasureStep>),
    /// Requests the leader of each shard of this core, as (shard, node) pairs in a ClusterStatusReply.
    CoreLeaders,
    /// Reads the history of shards that one core leads.
    ReadHistory(Box<v1::ReadHistory>),
    /// Reads a part of a query from the shards of one core. The sender may have parsed the query.
    QueryShards(Box<v1::QueryShards>, Option<Arc<Query>>),
    /// Executes one round of a snapshot's cut on the shards of one core.
    CutShards(Box<v1::CutShards>),
}

/// What a core needs to start serving.
#[derive(Debug)]
pub struct Serve {
    pub cluster: Cluster,
    /// The longest election timeout that this node used before it restarted. Leader leases on other nodes may still
    /// rely on that timeout.
    pub promised: Duration,
    /// Set by the first core that knows that the cluster has reached the feature version of the previous release.
    pub is_released: Arc<AtomicBool>,
}
