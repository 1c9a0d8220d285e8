//! Sends requests to a cluster while it forms, to find the feature version that its first client sees.

use std::time::Duration;

use futures_util::future::join_all;
use krita_proto::v1;
use krita_runtime::Runtime;
use krita_runtime::sim::{Random, Simulation};
use kritaclient::protocol::message::{Request, Response};

use crate::cluster::Cluster;
use crate::plan::Plan;
use crate::single_node::{LIMIT, NodeClient};

/// Forms a cluster of nodes that support these feature versions. Returns the version in each node's first response.
///
/// # Panics
/// If a node never serves.
pub fn first_feature_versions(seed: u64, supported: &[u32]) -> Vec<u32> {
    let plan = Plan { nodes: supported.len(), has_uneven_timeouts: false, ..Plan::draw(&Random::new(seed)) };
    let simulation = Simulation::new(seed, plan.options());
    let cluster = Cluster::new(&simulation, &plan);
    for (position, version) in supported.iter().enumerate() {
        cluster.feature_version_max.set(Some(*version));
        cluster.boot(position);
    }
    let addresses = cluster.addresses();
    simulation.block_on(simulation.add_host("client"), async move |runtime| {
        join_all(addresses.iter().map(|address| first_feature_version(&runtime, address))).await
    })
}

async fn first_feature_version(runtime: &Runtime, address: &str) -> u32 {
    let request = Request::ClusterStatus(v1::ClusterStatus::default());
    for _ in 0..2_000 {
        if let Some(mut node) = NodeClient::reach(runtime, address).await
            && let Ok(Response::ClusterStatus(status)) = node.link.call(runtime, &request, LIMIT).await
        {
            return status.feature_version;
        }
        runtime.sleep(Duration::from_millis(10)).await;
    }
    panic!("{address} does not serve");
}
