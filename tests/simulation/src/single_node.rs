//! A single-node cluster in virtual time, and a client that talks to one node over the native protocol.

use std::time::Duration;

use bytes::Bytes;
use krita_proto::v1;
use krita_runtime::Runtime;
use krita_runtime::sim::{Random, Simulation};
use kritaclient::protocol::connection::Greeting;
use kritaclient::protocol::message::{Request, Response};

use super::cluster::{CLUSTER_NAME, Cluster};
use super::link::Link;
use super::plan::Plan;

pub(super) const LIMIT: Duration = Duration::from_secs(10);

/// A client of one node.
pub(super) struct NodeClient {
    pub(super) runtime: Runtime,
    pub(super) address: String,
    pub(super) link: Link,
}

/// Runs `script` against a node that leads its only shard.
pub(super) fn with_one_node<F: Future<Output = ()> + 'static>(
    seed: u64,
    value_cache_bytes: u64,
    memtable_bytes: Option<u64>,
    script: impl FnOnce(NodeClient) -> F + 'static,
) {
    let mut plan = Plan::draw(&Random::new(7));
    // Use large segments, so that log space is never the limit.
    (plan.nodes, plan.shards, plan.cores_max, plan.segment_bytes) = (1, 1, 1, 64 << 20);
    (plan.value_cache_bytes, plan.memtable_bytes) = (value_cache_bytes, memtable_bytes);
    // The memory budget scales with the block cache, and must be large enough for one connection to reach its own
    // limits.
    plan.block_cache_bytes = 1 << 30;
    with_planned_node(seed, &plan, script);
}

/// Runs `script` against the only node of a plan, with the plan's maximum number of cores.
pub(super) fn with_planned_node<F: Future<Output = ()> + 'static>(
    seed: u64,
    plan: &Plan,
    script: impl FnOnce(NodeClient) -> F + 'static,
) {
    with_capped_node(seed, plan, None, script);
}

/// Like [`with_planned_node`], with an optional limit on the feature version.
pub(super) fn with_capped_node<F: Future<Output = ()> + 'static>(
    seed: u64,
    plan: &Plan,
    feature_version_max: Option<u32>,
    script: impl FnOnce(NodeClient) -> F + 'static,
) {
    let simulation = Simulation::new(seed, plan.options());
    let cluster = Cluster::new(&simulation, plan);
    cluster.feature_version_max.set(feature_version_max);
    cluster.boot_on(0, plan.cores_max);
    let (address, client) = (cluster.addresses().remove(0), simulation.add_host("client"));
    simulation.block_on(client, move |runtime| async move {
        let mut node = loop {
            match NodeClient::reach(&runtime, &address).await {
                Some(node) => break node,
                None => runtime.sleep(Duration::from_millis(100)).await,
            }
        };
        while !node.try_put("a", Bytes::from_static(b"value")).await {
            node.runtime.sleep(Duration::from_millis(100)).await;
        }
        script(node).await;
    });
}

impl NodeClient {
    async fn connect(runtime: &Runtime, address: &str) -> Option<Link> {
        let greeting = Greeting {
            cluster_name: CLUSTER_NAME.to_owned(),
            token: String::new(),
            core: None,
            client_name: "alone".to_owned(),
            guarded: false,
        };
        Link::open(runtime, address, &greeting, LIMIT).await.ok().map(|(link, _)| link)
    }

    /// Connects to the node. Returns `None` if it does not serve.
    pub(super) async fn reach(runtime: &Runtime, address: &str) -> Option<Self> {
        let link = Self::connect(runtime, address).await?;
        Some(Self { runtime: runtime.clone(), address: address.to_owned(), link })
    }

    /// Opens another connection.
    pub(super) async fn another_link(&self) -> Link {
        Self::connect(&self.runtime, &self.address).await.expect("the node serves")
    }

    /// Puts a value, and returns whether the write was acknowledged.
    pub(super) async fn try_put(&mut self, key: &str, value: Bytes) -> bool {
        let put = v1::Put { key: Bytes::copy_from_slice(key.as_bytes()), value, ..Default::default() };
        matches!(self.link.call(&self.runtime, &Request::Put(put), LIMIT).await, Ok(Response::Write(_)))
    }
}
