//! Sends one round of `QueryShards` to the cores that own some shards, for [`super::node_reader`].

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use krita_node_failure::Failure;
use krita_node_limits::budget::{Budget, Share};
use krita_node_metadata::indexes::NamedIndex;
use krita_node_shard::handles::fan_out::{self, Batch, Destination, Topology};
use krita_proto::sharding::{ShardNumber, ShardRing};
use krita_proto::v1::{self, Consistency};
use krita_runtime::join_all;

use crate::query::merge::Round;
use crate::query::service::{Prepared, QueryService};

/// What the components of queries need from their core.
pub trait Host: Topology {
    /// Which shard owns which hash range, as far as the core knows. Only called once the core serves.
    fn ring(&self) -> Arc<ShardRing>;

    /// This core's service, if the destination is one of its replicas.
    fn local_service(&self, to: Destination) -> Option<Rc<QueryService>>;

    /// Sends a request to the core that owns the request's first shard on the given node, which may be this node.
    /// Only this node uses `prepared`.
    async fn send(
        &self,
        to: Destination,
        request: v1::QueryShards,
        prepared: &Prepared,
        limit: Duration,
    ) -> Result<v1::QueryShardsReply, Failure>;

    /// Sends a request to any core of the given node, which may be this node. Only this node uses `prepared`.
    async fn send_to_node(
        &self,
        node: u32,
        request: v1::QueryNode,
        prepared: Option<Prepared>,
        limit: Duration,
    ) -> Result<v1::QueryNodeReply, Failure>;

    /// The cluster's indexes, by a linearizable read of shard 0.
    async fn current_indexes(&self, limit: Duration) -> Result<Vec<NamedIndex>, Failure>;

    /// How long a read searches for a leader before it accepts a stale state. `None`: it never does.
    fn leader_search_max(&self, consistency: Consistency) -> Option<Duration>;

    /// Reports that a shard is read without a quorum after this failure.
    fn record_fallback(&self, shard: ShardNumber, failure: &Failure);
}

/// Bounds the requests of one kind from other cores and nodes, which this core's governor has not admitted.
pub(super) struct PeerRequests(Rc<Budget>);

impl PeerRequests {
    const MAX: u64 = 256;

    pub(super) fn new() -> Self {
        Self(Budget::new(Self::MAX))
    }

    /// Counts a request until the result is dropped.
    pub(super) fn admit(&self) -> Result<Share, Failure> {
        let share = self.0.try_take(1);
        share.ok_or_else(|| Failure::shed("too many queries are in progress on a node; retry later"))
    }
}

/// What one source of a merge reads in a round, and from which node.
pub(super) struct ShardPart {
    pub(super) source: u32,
    pub(super) node: u32,
    pub(super) position: v1::QueryPosition,
}

/// What all requests of a round have in common.
#[derive(Clone)]
pub(super) struct Reads<'a> {
    pub(super) round: &'a Round,
    /// The query, with the consistency and the timeout for the shards.
    pub(super) query: v1::Query,
    pub(super) index_id: u64,
    pub(super) plan: Option<v1::QueryPlan>,
    /// How long to wait for a response.
    pub(super) limit: Duration,
}

impl Reads<'_> {
    /// Sends one request to each core. Returns each source with its page.
    pub(super) async fn send(
        &self,
        host: &impl Host,
        parts: Vec<ShardPart>,
        prepared: &Prepared,
    ) -> Vec<(u32, Result<v1::ShardPage, Failure>)> {
        let routed = parts
            .into_iter()
            .map(|part| (Destination { node: part.node, shard: ShardNumber(part.position.shard) }, part));
        let requests =
            fan_out::batches(host, routed).into_iter().map(|batch| self.send_batch(host, batch, prepared));
        join_all(requests).await.into_iter().flatten().collect()
    }

    /// The request for these shards of one core.
    pub(super) fn into_request(self, positions: Vec<v1::QueryPosition>) -> v1::QueryShards {
        let Round { until, limits, .. } = self.round;
        v1::QueryShards {
            query: Some(self.query),
            positions,
            index_id: self.index_id,
            plan: self.plan,
            items_max: limits.items_max as u32,
            bytes_max: limits.bytes_max as u32,
            examined_max: limits.examined_max as u32,
            until: until.to_wire(),
        }
    }

    async fn send_batch(
        &self,
        host: &impl Host,
        Batch { node, positions: parts }: Batch<ShardPart>,
        prepared: &Prepared,
    ) -> Vec<(u32, Result<v1::ShardPage, Failure>)> {
        let (sources, positions): (Vec<_>, Vec<_>) =
            parts.into_iter().map(|part| (part.source, part.position)).unzip();
        let shards: Vec<_> = positions
            .iter()
            .map(|position| Destination { node, shard: ShardNumber(position.shard) })
            .collect();
        let request = self.clone().into_request(positions);
        let reply = host.send(shards[0], request, prepared, self.limit).await;
        let pages = reply.map(|reply| reply.shards).map_err(failure_of_request);
        sources.into_iter().zip(fan_out::results(shards, pages).map(|(_, result)| result)).collect()
    }
}

/// Converts the failure of a whole request to that of its shards. NOT_READY must mean that a shard's index is not
/// ready, so a transient failure becomes UNAVAILABLE.
pub(super) fn failure_of_request(failure: Failure) -> Failure {
    if failure.is_transient() { Failure::unavailable(failure.message) } else { failure }
}
