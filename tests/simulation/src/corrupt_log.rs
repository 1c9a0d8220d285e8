//! A lagging node needs log entries from the only up-to-date node. That node has applied the entries, but its log's
//! copy of them is corrupt.

use std::time::Duration;

use bytes::Bytes;
use krita_runtime::sim::{HostId, Random, Simulation};

use super::cluster::Cluster;
use super::plan::Plan;
use super::single_node::NodeClient;
use super::trace::{self, EventLog};

/// How long writes may wait for a leader.
const SERVES_WITHIN: Duration = Duration::from_secs(20);

/// The number of writes. It exceeds the number of entries that a leader caches for lagging followers.
const WRITES: usize = 400;
const VALUE_BYTES: usize = 1_000;

const EARLY: &[u8] = b"what the node that was away does not have";

/// Restarts a lagging node that needs an entry which is corrupt on its only peer. `shown`: prints the nodes' logs.
///
/// # Panics
/// If the two nodes do not accept a write.
pub fn lagging_node_catches_up(shown: bool) {
    trace::listen(&EventLog::default(), shown, run);
}

fn run() {
    let mut plan = Plan::draw(&Random::new(7));
    (plan.nodes, plan.shards, plan.cores_max) = (3, 1, 1);
    // The log retains all entries, including those that a checkpoint covers.
    (plan.segment_bytes, plan.checkpoint_after_bytes) = (4 << 20, 250 << 10);
    let simulation = Simulation::new(1, plan.options());
    let cluster = Cluster::new(&simulation, &plan);
    let client = simulation.add_host("client");
    (0..3).for_each(|node| cluster.boot(node));
    put_all(&cluster, client, vec![("first", Bytes::new())]);

    cluster.kill(2);
    let filling = (0..WRITES).map(|_| ("filling", Bytes::from(vec![7; VALUE_BYTES])));
    // The value is overwritten, so the corruption affects no live data.
    let early = [EARLY, b"later"].map(|value| ("early", Bytes::from_static(value)));
    put_all(&cluster, client, early.into_iter().chain(filling).collect());
    let disk = simulation.disk(cluster.nodes[0].host);
    let place = disk.files().into_iter().find_map(|path| {
        let content = disk.read(&path).filter(|_| path.to_string_lossy().contains("/segment-"))?;
        let at = content.windows(EARLY.len()).position(|bytes| bytes == EARLY)?;
        Some((path, at as u64))
    });
    let (path, at) = place.expect("the value is in the log");
    disk.flip_bit(&path, at + 3, 1);

    cluster.kill(1);
    cluster.boot(2);
    put_all(&cluster, client, vec![("last", Bytes::new())]);
    assert!(cluster.take_failures().is_empty());
}

/// Puts the pairs in order, through any node that accepts them.
fn put_all(cluster: &Cluster, client: HostId, pairs: Vec<(&'static str, Bytes)>) {
    let addresses = cluster.addresses();
    cluster.simulation.block_on(client, async move |runtime| {
        let mut link: Option<NodeClient> = None;
        let mut turn = 0;
        for (key, value) in pairs {
            let until = runtime.now() + SERVES_WITHIN;
            loop {
                if let Some(node_client) = &mut link
                    && node_client.try_put(key, value.clone()).await
                {
                    break;
                }
                assert!(runtime.now() < until, "no node accepts {key}");
                runtime.sleep(Duration::from_millis(100)).await;
                turn += 1;
                link = NodeClient::reach(&runtime, &addresses[turn % addresses.len()]).await;
            }
        }
    });
}
