//! Sends `ReadHistory` to the leaders of its shards: one request for each core that leads some of them. It remembers
//! the leaders for all readers of this core, and picks another node after a failure. The caller retries.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use krita_node_failure::Failure;
use krita_node_shard::handles::fan_out::{self, Batch, Destination, LeaderCache, Topology};
use krita_proto::error::ErrorCode;
use krita_proto::sharding::{ShardNumber, ShardRing};
use krita_proto::v1;
use krita_runtime::Runtime;

use crate::changes::history::read_ahead::ReadAhead;
use crate::changes::history::service::{CONFIRM_TIMEOUT, WAIT_MAX};

/// The time allowed for a response, in addition to the request's wait time and the confirmation of leadership.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// What the readers of the history need from their core.
pub trait Host: Topology + 'static {
    fn runtime(&self) -> &Runtime;

    /// Which shard owns which hash range, as far as the core knows. Only called once the core serves.
    fn ring(&self) -> Arc<ShardRing>;

    /// The most bytes that all readers of the core fetch ahead.
    fn read_ahead_bytes_max(&self) -> usize;

    /// Sends a request to the core that owns the request's first shard on the given node, which may be this node.
    async fn send(
        &self,
        node: u32,
        request: v1::ReadHistory,
        limit: Duration,
    ) -> Result<v1::ReadHistoryReply, Failure>;

    /// A linearizable read.
    async fn get(&self, key: Bytes) -> Result<v1::GetReply, Failure>;
}

pub(super) struct Router<H> {
    host: H,
    leaders: LeaderCache,
    pub(super) read_ahead: ReadAhead,
}

/// The requested position of a shard, and its part of the response.
pub(super) type ShardResult = (v1::HistoryPosition, Result<v1::ShardHistory, Failure>);

impl<H: Host> Router<H> {
    pub(super) fn new(host: H) -> Self {
        Self { host, leaders: LeaderCache::default(), read_ahead: ReadAhead::default() }
    }

    pub(super) fn host(&self) -> &H {
        &self.host
    }

    /// Groups shards by the core that is believed to lead them.
    pub(super) fn batches(&self, positions: Vec<v1::HistoryPosition>) -> Vec<Batch<v1::HistoryPosition>> {
        let routed = positions
            .into_iter()
            .map(|position| (self.leaders.leader(&self.host, ShardNumber(position.shard)), position));
        fan_out::batches(&self.host, routed)
    }

    /// Sends `request` with the positions of the batch, once. Returns a result for each of them.
    pub(super) async fn send(
        &self,
        batch: Batch<v1::HistoryPosition>,
        request: v1::ReadHistory,
    ) -> Vec<ShardResult> {
        let Batch { node, positions } = batch;
        let limit = time_limit(&request);
        let reply =
            self.host.send(node, v1::ReadHistory { positions: positions.clone(), ..request }, limit).await;
        let shards =
            positions.iter().map(|position| Destination { node, shard: ShardNumber(position.shard) });
        let results = fan_out::results(shards, reply.map(|reply| reply.shards));
        let results = positions.iter().zip(results).map(|(position, (from, result))| {
            if let Err(failure) = &result
                && !matches!(failure.code, ErrorCode::HistoryGone | ErrorCode::RangeMoved)
            {
                self.leaders.on_failure(&self.host, from, failure);
            }
            (*position, result)
        });
        results.collect()
    }
}

/// The time allowed for the response to a request.
pub(super) fn time_limit(request: &v1::ReadHistory) -> Duration {
    WAIT_MAX.min(Duration::from_millis(request.wait_ms.into())) + CONFIRM_TIMEOUT + RESPONSE_TIMEOUT
}
