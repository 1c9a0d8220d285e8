//! Tests a single node on which one run (an index file) or a part of the log is unreadable or corrupt.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use krita_proto::v1;
use krita_runtime::sim::{HostId, Random, ReadFault, Simulation};
use kritaclient::protocol::message::Request;

use super::cluster::Cluster;
use super::plan::Plan;
use super::single_node::NodeClient;
use crate::placement::shard_of;

const SHARDS: u32 = 2;

/// The time within which a shard must serve, including after a start.
const SERVES_WITHIN: Duration = Duration::from_secs(20);

/// Corrupts a run of the second shard. The node must report the file and exit. Once the file is removed, the node must
/// start and serve the first shard.
///
/// # Panics
/// If the node behaves differently.
pub fn loses_only_its_shard() {
    [true, false].into_iter().for_each(lose);
}

/// Reads fail for a while as the only replica applies a delete. It must then apply the delete, and accept writes.
///
/// # Panics
/// If the shard stays unavailable.
pub fn resumes_after_read_errors() {
    let (simulation, cluster, client) = single_node();
    cluster.boot(0);
    assert!(serves(&cluster, client, 2));
    // A restart empties the caches.
    cluster.kill(0);
    cluster.boot(0);
    simulation.run_for(Duration::from_secs(5));
    let disk = simulation.disk(cluster.nodes[0].host);
    disk.fail_reads(u32::MAX);
    let address = cluster.nodes[0].address.clone();
    simulation.block_on(client, async move |runtime| {
        let mut node = NodeClient::reach(&runtime, &address).await.expect("the node runs");
        let delete =
            v1::Delete { key: keys_of(2).next().expect("there are keys").into(), ..Default::default() };
        assert!(node.link.call(&runtime, &Request::Delete(delete), SERVES_WITHIN).await.is_err());
    });
    disk.fail_reads(0);
    assert!(serves(&cluster, client, 2) && cluster.take_failures().is_empty());
}

/// Parts of the log are unreadable during a whole start. The node must exit, and serve once they are readable.
///
/// # Panics
/// If the node behaves differently.
pub fn keeps_an_unreadable_log() {
    let (simulation, cluster, client) = single_node();
    cluster.boot(0);
    assert!(serves(&cluster, client, 2));
    cluster.kill(0);
    let disk = simulation.disk(cluster.nodes[0].host);
    let mut segments = disk.files();
    segments.retain(|path| path.to_string_lossy().starts_with("/data/log-000/segment-"));
    for path in &segments {
        let length = disk.read(path).expect("the segment exists").len() as u64;
        // The probes for an outage read every fourth block, so they miss these.
        for start in (0..length).step_by(16 << 10) {
            disk.fail_reads_of(path, start + (4 << 10)..start + (16 << 10), ReadFault::Permanent);
        }
    }
    cluster.boot(0);
    simulation.run_for(Duration::from_secs(30));
    let failures = cluster.take_failures();
    assert!(matches!(&failures[..], [(0, text)] if text.contains("No other node is known")), "{failures:?}");
    segments.iter().for_each(|path| disk.clear_read_faults(path));
    cluster.boot(0);
    assert!(serves(&cluster, client, 2) && cluster.take_failures().is_empty());
}

fn keys_of(shard: u32) -> impl Iterator<Item = String> {
    (0..u32::MAX)
        .map(|number| number.to_string())
        .filter(move |key| shard_of(key.as_bytes(), SHARDS) == shard)
}

/// A cluster that has not started, and its client's host.
fn single_node() -> (Simulation, Cluster, HostId) {
    let mut plan = Plan::draw(&Random::new(7));
    (plan.nodes, plan.shards, plan.cores_max, plan.checkpoint_after_bytes) = (1, SHARDS, 1, 24 << 10);
    let simulation = Simulation::new(1, plan.options());
    let cluster = Cluster::new(&simulation, &plan);
    let client = simulation.add_host("client");
    (simulation, cluster, client)
}

fn lose(is_unreadable: bool) {
    let (simulation, cluster, client) = single_node();
    let serves = |shard| serves(&cluster, client, shard);
    let disk = simulation.disk(cluster.nodes[0].host);
    let run =
        || disk.files().into_iter().find(|path| path.starts_with("/data/log-000") && is_run_of(path, 2));
    cluster.boot(0);
    assert!(serves(1) && serves(2));
    let run = run().expect("the writes have produced a run");
    cluster.kill(0);

    let length = disk.read(&run).expect("the run exists").len() as u64;
    match is_unreadable {
        true => disk.fail_reads_of(&run, length - 1..length, ReadFault::Permanent),
        // This offset is in the footer, which occupies the last block.
        false => disk.flip_bit(&run, length - 4_000, 1),
    }
    cluster.boot(0);
    simulation.run_for(Duration::from_secs(5));
    let failures = cluster.take_failures();
    let [(0, failure)] = &failures[..] else { panic!("expected one fatal error: {failures:?}") };
    for part in [&*run.to_string_lossy(), "Only shard 2 needs that file", "move the file away"] {
        assert!(failure.contains(part), "{failure}");
    }

    disk.remove(&run);
    cluster.boot(0);
    assert!(serves(1) && !serves(2));
    assert!(cluster.take_failures().is_empty());
}

fn is_run_of(path: &Path, shard: u32) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
    name.starts_with(&format!("run-{shard}-"))
}

/// Whether the node accepts 300 writes to this shard.
fn serves(cluster: &Cluster, client: HostId, shard: u32) -> bool {
    let address = cluster.nodes[0].address.clone();
    cluster.simulation.block_on(client, async move |runtime| {
        let until = runtime.now() + SERVES_WITHIN;
        let mut node_client = loop {
            match NodeClient::reach(&runtime, &address).await {
                Some(node_client) => break node_client,
                None if runtime.now() > until => return false,
                None => runtime.sleep(Duration::from_millis(100)).await,
            }
        };
        for key in keys_of(shard).take(300) {
            while !node_client.try_put(&key, Bytes::from(vec![7; 300])).await {
                if runtime.now() > until {
                    return false;
                }
                runtime.sleep(Duration::from_millis(100)).await;
            }
        }
        true
    })
}
