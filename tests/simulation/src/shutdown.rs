//! Counts the entries in a stopped node's log that the next start must replay after a clean shutdown.

use std::time::Duration;

use bytes::Bytes;
use krita_engine::{LogId, Options};
use krita_proto::v1;
use krita_proto::v1::operation::Operation;
use krita_runtime::sim::{Random, Simulation};
use kritaclient::protocol::message::{Request, Response};

use super::cluster::Cluster;
use super::plan::Plan;
use super::single_node::{LIMIT, NodeClient};

/// The entries that [`replay_after`] writes: half of them puts, half deletes.
pub const ENTRIES: u64 = 40;
const KEYS_PER_ENTRY: u64 = 200;

/// `kritad` exits at most this long after a stop signal, even if its shutdown is incomplete.
const STOP_MAX: Duration = Duration::from_secs(9);

/// The state of the cluster when its first node is stopped.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Situation {
    /// All three nodes are up.
    Healthy,
    /// Another node is down.
    PeerDown,
    /// The node's disk takes minutes for each write.
    DiskHangs,
}

/// Writes and deletes keys, stops a node, and returns how many entries it would replay.
///
/// # Panics
/// If the node does not stop in time.
pub fn replay_after(situation: Situation) -> u64 {
    let mut plan = Plan::draw(&Random::new(7));
    (plan.nodes, plan.shards, plan.cores_max, plan.has_uneven_timeouts) = (3, 1, 1, false);
    (plan.segment_bytes, plan.checkpoint_after_bytes) = (4 << 20, 256 << 20);
    let simulation = Simulation::new(1, plan.options());
    let cluster = Cluster::new(&simulation, &plan);
    (0..plan.nodes).for_each(|position| cluster.boot(position));
    simulation.run_for(Duration::from_secs(10));
    let (address, host) = (cluster.addresses().remove(0), cluster.nodes[0].host);
    simulation.block_on(simulation.add_host("client"), async move |runtime| {
        let mut client = NodeClient::reach(&runtime, &address).await.expect("the node serves");
        for entry in 0..ENTRIES {
            let response = client.link.call(&runtime, &Request::Batch(batch(entry)), LIMIT).await;
            assert!(matches!(response, Ok(Response::Batch(_))), "entry {entry}");
        }
        runtime.sleep(Duration::from_millis(500)).await;
    });
    let disk = simulation.disk(host);
    match situation {
        Situation::Healthy => {}
        Situation::PeerDown => cluster.kill(2),
        Situation::DiskHangs => disk.hang(),
    }
    simulation.run_for(Duration::from_millis(500));
    cluster.stop(0);
    simulation.run_for(STOP_MAX);
    assert!(!simulation.is_running(host), "the node has stopped");
    disk.unhang();
    cluster.kill(0);
    simulation.block_on(host, async |runtime| {
        let options = Options { reserve_bytes: 0, ..Options::new("/data/log-000".into(), LogId(0)) };
        let (_, shards) = krita_engine::open(runtime, options).await.expect("the log opens");
        let shard = shards.iter().find(|shard| shard.shard.0 == 1).expect("it has the shard");
        shard.last_index.0 - shard.checkpoint.applied.0
    })
}

/// Builds the batch of one entry. Even-numbered entries put some keys, and odd-numbered entries delete them again.
fn batch(entry: u64) -> v1::Batch {
    let operation = |number| {
        let key = Bytes::from(format!("{}/{number}", entry / 2));
        let operation = match entry % 2 {
            0 => Operation::Put(v1::OperationPut { key, value: "x".into(), ..Default::default() }),
            _ => Operation::Delete(v1::OperationDelete { key, condition: None }),
        };
        v1::Operation { operation: Some(operation) }
    };
    v1::Batch { shard: 1, operations: (0..KEYS_PER_ENTRY).map(operation).collect(), ..Default::default() }
}
