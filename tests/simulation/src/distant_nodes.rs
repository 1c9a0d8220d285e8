//! A cluster whose nodes are far apart.

use std::time::Duration;

use krita_proto::v1;
use krita_runtime::Runtime;
use krita_runtime::sim::{Latency, Random, Simulation};
use kritaclient::RetryPolicy;
use kritaclient::protocol::Timestamp;
use kritaclient::protocol::call::{Call, CallKind};
use kritaclient::protocol::message::{Request, Response};

use super::cluster::Cluster;
use super::plan::Plan;
use super::single_node::NodeClient;

const SHARDS: u32 = 6;
const ROUND_TRIP: Duration = Duration::from_millis(400);

/// The timeout with which `kritactl backup create` takes its snapshot.
const BACKUP_TIMEOUT_MS: u64 = 30_000;

/// Takes a snapshot through each coordinator, with 400 ms round trips between nodes.
///
/// # Panics
/// If a snapshot does not succeed within one attempt of a backup.
pub fn a_snapshot_succeeds(seed: u64) {
    let mut plan = Plan::draw(&Random::new(7));
    (plan.nodes, plan.shards, plan.cores_max, plan.segment_bytes) = (3, SHARDS, 1, 64 << 20);
    plan.has_uneven_timeouts = false;
    let simulation = Simulation::new(seed, plan.options());
    let cluster = Cluster::new(&simulation, &plan);
    (0..3).for_each(|node| cluster.boot(node));
    let client = simulation.add_host("client");
    let wait = |seconds| {
        simulation.block_on(client, async move |runtime: Runtime| {
            runtime.sleep(Duration::from_secs(seconds)).await
        });
    };
    wait(15);
    for (from, to) in (0..3).flat_map(|from| (0..3).map(move |to| (from, to))).filter(|(from, to)| from != to)
    {
        let latency = Some(Latency::fixed(ROUND_TRIP / 2));
        simulation.network().set_link_latency(cluster.nodes[from].host, cluster.nodes[to].host, latency);
    }
    wait(15);
    let address = cluster.nodes[0].address.clone();
    simulation.block_on(client, async move |runtime: Runtime| {
        let mut node_client = NodeClient::reach(&runtime, &address).await.expect("the node serves");
        let call = Call::new(CallKind::Read, RetryPolicy::default(), Timestamp(0), BACKUP_TIMEOUT_MS);
        let attempt_ms = call.with_long_attempts().attempt_ms(Timestamp(0)).expect("it has just begun");
        for shard in 1..=SHARDS {
            let request =
                Request::Moment(v1::Moment { shard, timeout_ms: attempt_ms as u32, ..Default::default() });
            let response = node_client.link.call(&runtime, &request, Duration::from_millis(attempt_ms)).await;
            assert!(matches!(response, Ok(Response::Moment(_))), "shard {shard}: {response:?}");
            runtime.sleep(Duration::from_secs(10)).await;
        }
    });
}
