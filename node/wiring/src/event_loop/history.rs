//! Builds the history components of a core, and connects its readers to the other cores and the request router.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use krita_node_failure::Failure;
use krita_node_features::changes::history::relay::{LocalCores, RelayClient, RelayLink, RelayService};
use krita_node_features::changes::history::{HistoryClient, HistoryService, HistoryUpkeep, Host};
use krita_node_features::changes::watch::Hub;
use krita_node_request::RunningConfig;
use krita_node_request::core_messages::NodeRequest;
use krita_node_shard::handles::Handles;
use krita_node_shard::handles::fan_out::{Destination, Topology};
use krita_proto::ordering::SortCold as _;
use krita_proto::ring::HashRange;
use krita_proto::sharding::{ShardNumber, ShardRing};
use krita_proto::v1;
use krita_runtime::Runtime;

use crate::event_loop::shard_cores::ShardCores;

pub(crate) struct HistoryComponents {
    pub(crate) hub: Rc<Hub<HistoryClient<HistoryHost>>>,
    pub(crate) service: Rc<HistoryService>,
    pub(crate) relay: Rc<RelayService<ShardCores>>,
    pub(crate) upkeep: Rc<HistoryUpkeep>,
}

/// Sends the requests of this core's readers, directly or through the relay.
pub(crate) struct HistoryHost {
    cores: Rc<ShardCores>,
    relay: Rc<RelayClient<ShardCores>>,
    running: Rc<RunningConfig>,
}

impl HistoryComponents {
    pub(super) fn new(handles: &Handles<'_>, cores: Rc<ShardCores>) -> Self {
        let (service, upkeep) = (Rc::new(HistoryService::new(handles)), Rc::new(HistoryUpkeep::new(handles)));
        let (runtime, running) = (handles.runtime.clone(), handles.running.clone());
        let relay =
            RelayService::new(runtime.clone(), running.clone(), cores.clone(), handles.memory.clone());
        let client = RelayClient::new(runtime.clone(), cores.clone());
        let history = HistoryClient::new(HistoryHost { cores, relay: client, running: running.clone() });
        let reads_max = move || running.counts().watch_reads();
        let hub = Hub::new(runtime, history, handles.metrics.clone(), handles.memory, reads_max);
        Self { hub, service, relay, upkeep }
    }
}

impl RelayLink for ShardCores {
    async fn poll(
        &self,
        node: u32,
        core: u16,
        request: v1::RelayHistory,
        limit: Duration,
    ) -> Result<v1::RelayHistoryReply, Failure> {
        self.request_core(node, Some(core), &request, limit).await
    }
}

impl LocalCores for ShardCores {
    async fn read(&self, request: v1::ReadHistory, limit: Duration) -> Result<v1::ReadHistoryReply, Failure> {
        let node = self.replicas.cluster().ok_or_else(|| self.replicas.not_serving())?.node_number;
        send_directly(self, node, request, limit).await
    }
}

impl Topology for HistoryHost {
    /// Prefers this node if this core leads the shard. Clients send a watch of one key or one tag to that core.
    fn voters(&self, shard: ShardNumber) -> Vec<u32> {
        let mut voters = self.cores.voters(shard);
        if self.cores.replicas.inspect(shard, |replica| replica.is_leader()) == Some(true) {
            voters.sort_cold_by_key(|node| !self.cores.is_local(*node));
        }
        voters
    }

    fn core_of(&self, node: u32, shard: ShardNumber) -> u16 {
        self.cores.core_of(node, shard)
    }
}

impl Host for HistoryHost {
    fn read_ahead_bytes_max(&self) -> usize {
        self.running.counts().read_ahead_bytes()
    }

    fn runtime(&self) -> &Runtime {
        &self.cores.runtime
    }

    fn ring(&self) -> Arc<ShardRing> {
        self.cores.replicas.serving_ring()
    }

    async fn send(
        &self,
        node: u32,
        request: v1::ReadHistory,
        limit: Duration,
    ) -> Result<v1::ReadHistoryReply, Failure> {
        // A watch of one key or one tag has nothing to fan out, and should not depend on a further core.
        let is_one_position = |position: &v1::HistoryPosition| {
            position
                .hash_range
                .as_ref()
                .and_then(HashRange::from_wire)
                .is_some_and(|it| it.first() == it.last())
        };
        let may_relay = !request.positions.iter().all(is_one_position);
        match self.cores.relay_core(node).filter(|_| may_relay) {
            Some(core) => self.relay.read(node, core, request, limit).await,
            None => send_directly(&self.cores, node, request, limit).await,
        }
    }

    async fn get(&self, key: Bytes) -> Result<v1::GetReply, Failure> {
        let core = self.cores.core()?;
        let reply = core.router.ask(&v1::Get { key, ..Default::default() }).await?;
        match reply.stale {
            true => Err(Failure::unavailable("no leader confirmed the read")),
            false => Ok(reply),
        }
    }
}

/// Sends a request to the node's core that owns its first shard.
async fn send_directly(
    cores: &ShardCores,
    node: u32,
    request: v1::ReadHistory,
    limit: Duration,
) -> Result<v1::ReadHistoryReply, Failure> {
    let shard = ShardNumber(request.positions.first().map_or(0, |position| position.shard));
    cores.request_alone(Destination { node, shard }, request, NodeRequest::ReadHistory, limit).await
}
