//! Reads on a node that has just lost contact with the others, and may still believe that it leads.

use std::time::Duration;

use krita_proto::v1;
use krita_runtime::sim::{Random, SimRuntime, Simulation};
use kritaclient::core::message::Request;

use super::cluster::Cluster;
use super::plan::Plan;
use super::single_node::{LIMIT, NodeClient};
use crate::placement::shard_of;

const SHARDS: u32 = 2;

/// Checks that, without leases, a batch of gets succeeds on every node of a connected cluster, and fails on an isolated
/// node.
///
/// # Panics
/// If either check fails.
pub fn a_batch_of_gets_needs_a_quorum() {
    let mut plan = Plan::draw(&Random::new(7));
    (plan.nodes, plan.shards, plan.cores_max, plan.leader_lease) = (3, SHARDS, 1, false);
    let simulation = Simulation::new(1, plan.options());
    let cluster = Cluster::new(&simulation, &plan);
    (0..3).for_each(|node| cluster.boot(node));
    let client = simulation.add_host("client");
    let is_served = |node: usize| {
        let address = cluster.nodes[node].address.clone();
        simulation.block_on(client, async move |runtime: SimRuntime| {
            let get = v1::operation::Operation::Get(v1::OperationGet { key: "key".into(), shared: false });
            let (shard, operations) =
                (shard_of(b"key", SHARDS), vec![v1::Operation { operation: Some(get) }]);
            let batch =
                Request::Batch(v1::Batch { shard, operations, timeout_ms: 500, ..Default::default() });
            let mut node_client = NodeClient::reach(&runtime, &address).await.expect("the node serves");
            node_client.link.call(&runtime, &batch, LIMIT).await.is_ok()
        })
    };
    for node in 0..3 {
        simulation.run_for(Duration::from_secs(15));
        assert!(is_served(node), "node {node} does not serve a connected cluster");
        for other in (0..3).filter(|other| *other != node) {
            simulation.network().partition(cluster.nodes[node].host, cluster.nodes[other].host);
        }
        assert!(!is_served(node), "node {node} served a read without a quorum");
        simulation.network().heal_all();
    }
}
