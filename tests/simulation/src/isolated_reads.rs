//! Reads on a node that has just lost contact with the others, and may still believe that it leads.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_proto::v1;
use krita_proto::v1::operation::Operation;
use krita_runtime::Runtime;
use krita_runtime::sim::{Random, Simulation};
use kritaclient::protocol::message::{Request, Response};

use super::cluster::Cluster;
use super::plan::Plan;
use super::single_node::{LIMIT, NodeClient};
use crate::adds::operations;
use crate::placement::shard_of;
use crate::sharding::scripts::call;
use crate::watch_positions::WatchCluster;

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
        simulation.block_on(client, async move |runtime: Runtime| {
            let get = Operation::Get(v1::OperationGet { key: "key".into(), shared: false });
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

/// Lets a firewall refuse each node's links in turn, so that its peers take it for dead and fail over fast.
///
/// # Panics
/// If the node serves an old value under its lease after the others have committed a new one.
pub fn a_lease_ends_before_a_fast_failover(seed: u64) {
    let mut scene = WatchCluster::new(seed, 3, SHARDS);
    scene.cluster.plan.leader_lease = true;
    scene.boot();
    let put = |value: &'static str| {
        Request::Put(v1::Put { key: "key".into(), value: value.into(), ..Default::default() })
    };
    let get = || Request::Get(v1::Get { key: "key".into(), timeout_ms: 300, ..Default::default() });
    let (network, host) = (scene.simulation.network(), |node: usize| scene.cluster.nodes[node % 3].host);
    for node in 0..3 {
        scene.on_node(node, async move |client| {
            call(client, put("old")).await.expect("the cluster is connected");
            call(client, get()).await.expect("a read renews the lease");
        });
        (1..3).for_each(|offset| network.reject(host(node), host(node + offset)));
        scene.on_node((node + 1) % 3, async move |client| {
            // A pause between the attempts would let the lease end.
            for _ in 0..5_000 {
                if client.link.call(&client.runtime, &put("new"), LIMIT).await.is_ok() {
                    return;
                }
            }
            panic!("the other nodes accept no write");
        });
        let read =
            scene.on_node(node, async move |client| client.link.call(&client.runtime, &get(), LIMIT).await);
        assert!(!matches!(read, Ok(Response::Get(reply)) if !reply.stale), "node {node} served an old value");
        network.heal_all();
        scene.simulation.run_for(Duration::from_secs(20));
    }
}

/// Pauses each node's virtual machine in turn, with default settings, while the other nodes overwrite a key. Reads of
/// each kind wait for the node when it resumes.
///
/// # Errors
/// One of them has returned the overwritten value.
pub fn a_paused_machine_serves_no_stale_read(seed: u64) -> Result<(), String> {
    let mut scene = WatchCluster::new(seed, 3, SHARDS);
    scene.cluster.plan.leader_lease = false;
    scene.boot();
    let scene = Rc::new(scene);
    for node in 0..3 {
        let own = scene.clone();
        let values = scene.on_node(node, async move |client| read_across_a_pause(&own, client, node).await);
        if values.iter().flatten().any(|value| value != "new") {
            return Err(format!("after its pause, node {node} returned {values:?}"));
        }
        scene.simulation.network().heal_all();
        scene.simulation.run_for(Duration::from_secs(5));
    }
    Ok(())
}

/// Returns what each of [`reads`] has found, unless it has failed.
async fn read_across_a_pause(
    scene: &WatchCluster,
    client: &mut NodeClient,
    node: usize,
) -> Vec<Option<Bytes>> {
    let (runtime, random) = (client.runtime.clone(), scene.simulation.random());
    let put = |value: &'static str| {
        Request::Put(v1::Put { key: "key".into(), value: value.into(), ..Default::default() })
    };
    call(client, put("old")).await.expect("the cluster is connected");
    let mut links = Vec::new();
    for read in reads() {
        assert_eq!(value_of(call(client, read).await.expect("the cluster is connected")), "old");
        links.push(client.another_link().await);
    }

    // A machine that is paused for long enough loses its packets, including the news of its successor.
    let (network, nodes) = (scene.simulation.network(), &scene.cluster.nodes);
    (1..3).for_each(|offset| network.partition(nodes[node].host, nodes[(node + offset) % 3].host));
    scene.cluster.pause_machine(node);
    runtime.sleep(Duration::from_millis(random.between(2_000, 8_000))).await;
    let mut other =
        NodeClient::reach(&runtime, &nodes[(node + 1) % 3].address).await.expect("the node serves");
    call(&mut other, put("new")).await.expect("a majority accepts writes");

    let reading = links
        .iter_mut()
        .zip(reads())
        .map(async |(link, read)| link.call(&runtime, &read, LIMIT).await.ok().map(value_of));
    let resuming = async {
        runtime.sleep(Duration::from_micros(random.below(4_000))).await;
        scene.cluster.resume(node);
        if random.chance(0.5) {
            network.heal_all();
        }
    };
    futures_util::join!(futures_util::future::join_all(reading), resuming).0
}

/// A get, a batch, a scan and an atomic read of one key.
fn reads() -> [Request; 4] {
    let (shard, timeout_ms) = (shard_of(b"key", SHARDS), 1_000);
    let get = || operations([Operation::Get(v1::OperationGet { key: "key".into(), shared: false })]);
    [
        Request::Get(v1::Get { key: "key".into(), timeout_ms, ..Default::default() }),
        Request::Batch(v1::Batch { shard, operations: get(), timeout_ms, ..Default::default() }),
        Request::Scan(v1::Scan { shard, items_max: 1, timeout_ms, ..Default::default() }),
        Request::Transact(v1::Transact { shard, operations: get(), timeout_ms, ..Default::default() }),
    ]
}

fn value_of(response: Response) -> Bytes {
    match response {
        Response::Get(reply) => reply.value,
        Response::Batch(mut reply) => reply.results.remove(0).value,
        Response::Scan(mut reply) => reply.items.remove(0).value,
        Response::Transact(mut reply) => reply.results.remove(0).value,
        other => panic!("{other:?} is no response to a read"),
    }
}
