//! Sends `ReadHistory` to the leaders of its shards: one request for each core that leads some of them. It remembers
//! the leaders for all readers of this core, and picks another node after a failure. The caller retries.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use krita_proto::error::ErrorCode;
use krita_proto::v1;
use krita_runtime::Runtime;

use crate::base::failure::Failure;
use crate::history::api::Shards;
use crate::history::service::{CONFIRM_TIMEOUT, SHARDS_MAX};

/// The pause after the first failure of a shard. It doubles with each further one, up to the maximum.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(2);
const RETRY_DELAY_MAX: Duration = Duration::from_millis(250);

/// How long a response may take beyond the request's wait and the leader's confirmation.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// What the readers of the history need from their core.
pub(crate) trait Host: 'static {
    type Runtime: Runtime;

    fn runtime(&self) -> &Self::Runtime;

    /// The number of data shards. Only called once the core serves.
    fn shard_count(&self) -> u32;

    /// The nodes that can lead a shard, the preferred one first.
    fn voters(&self, shard: u32) -> Vec<u32>;

    /// The core of a node that owns a shard, as far as is known.
    fn core_of(&self, node: u32, shard: u32) -> u16;

    /// Sends a request to the core of a node, which may be this one, that owns the request's first shard.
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
    /// By shard: the node to which the next request goes.
    leaders: RefCell<BTreeMap<u32, u32>>,
}

/// The shards of one request.
pub(super) struct Batch {
    node: u32,
    positions: Vec<v1::HistoryPosition>,
}

/// The requested position of a shard, and its part of the response.
pub(super) type ShardResult = (v1::HistoryPosition, Result<v1::ShardHistory, Failure>);

impl<H: Host> Router<H> {
    pub(super) fn new(host: H) -> Self {
        Self { host, leaders: RefCell::default() }
    }

    pub(super) fn host(&self) -> &H {
        &self.host
    }

    /// The numbers of the shards, ascending.
    pub(super) fn numbers(&self, shards: Shards) -> std::ops::RangeInclusive<u32> {
        match shards {
            Shards::All => 1..=self.host.shard_count(),
            Shards::One(shard) => shard..=shard,
        }
    }

    /// Groups shards by the core that is believed to lead them.
    pub(super) fn batches(&self, positions: Vec<v1::HistoryPosition>) -> Vec<Batch> {
        let mut by_core: BTreeMap<(u32, u16), Vec<v1::HistoryPosition>> = BTreeMap::new();
        for position in positions {
            let node = self.leader(position.shard);
            by_core.entry((node, self.host.core_of(node, position.shard))).or_default().push(position);
        }
        let chunks = by_core
            .iter()
            .flat_map(|((node, _), all)| all.chunks(SHARDS_MAX).map(move |chunk| (*node, chunk)));
        chunks.map(|(node, positions)| Batch { node, positions: positions.to_vec() }).collect()
    }

    /// Sends `request` with the positions of the batch, once. Returns a result for each of them.
    pub(super) async fn send(&self, batch: Batch, request: v1::ReadHistory) -> Vec<ShardResult> {
        let Batch { node, positions } = batch;
        let limit = Duration::from_millis(request.wait_ms.into()) + CONFIRM_TIMEOUT + RESPONSE_TIMEOUT;
        let reply =
            self.host.send(node, v1::ReadHistory { positions: positions.clone(), ..request }, limit).await;
        let mut parts = reply.map(|reply| reply.shards.into_iter());
        let results = positions.into_iter().map(|position| {
            let result = match &mut parts {
                Ok(parts) => result_of(position.shard, parts.next()),
                Err(failure) => Err(failure.clone()),
            };
            if let Err(failure) = &result {
                self.on_failure(position.shard, node, failure);
            }
            (position, result)
        });
        results.collect()
    }

    fn leader(&self, shard: u32) -> u32 {
        *self
            .leaders
            .borrow_mut()
            .entry(shard)
            .or_insert_with(|| self.host.voters(shard).first().copied().unwrap_or(0))
    }

    fn on_failure(&self, shard: u32, node: u32, failure: &Failure) {
        // Another request may have found the leader meanwhile.
        if failure.code == ErrorCode::HistoryGone || self.leader(shard) != node {
            return;
        }
        let voters = self.host.voters(shard);
        let following = voters.iter().skip_while(|voter| **voter != node).nth(1).or(voters.first());
        if let Some(next) = failure.hint.map(|hint| hint.node_number).or(following.copied()) {
            self.leaders.borrow_mut().insert(shard, next);
        }
    }
}

/// How long to wait after so many consecutive failures.
pub(super) fn retry_delay(failures: u32) -> Duration {
    RETRY_DELAY_MIN.saturating_mul(2_u32.saturating_pow(failures.saturating_sub(1))).min(RETRY_DELAY_MAX)
}

fn result_of(shard: u32, part: Option<v1::ShardHistory>) -> Result<v1::ShardHistory, Failure> {
    let part = part.filter(|part| part.next.is_some_and(|next| next.shard == shard));
    let mut part = part.ok_or_else(|| Failure::new(ErrorCode::Internal, "the response lacks a shard"))?;
    part.error.take().map_or(Ok(part), |error| Err(Failure::from_wire(error)))
}
