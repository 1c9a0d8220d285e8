//! Moves a replica while its shard takes many writes. The entries that arrive during the move outnumber those that a
//! log normally retains before its checkpoint.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_proto::admin::{SettingRow, node_of_replica};
use krita_proto::v1;
use krita_proto::v1::cluster_change::Change;
use krita_runtime::sim::{Random, Simulation};
use kritaclient::protocol::message::{Request, Response};

use super::client::Lane;
use super::cluster::CLUSTER_NAME;
use super::growth::{LoadedCluster, SHARDS, put};
use super::joining::JoiningCluster;
use super::meta::call_any_node;
use super::plan::Plan;
use krita_tests::data;

/// The shard that moves, the size of its data, and the copy rate. The copy takes eight seconds.
const SHARD: u32 = 1;
const COLD_KEYS: usize = 400;
const COLD_BYTES: usize = 20 << 10;
const BYTES_PER_SECOND: u64 = 1 << 20;

/// The number of writer hosts, and of writers on each.
const HOSTS: usize = 2;
const WRITERS: usize = 8;

/// The time limit of the move, which allows for one restart.
const MOVED_WITHIN: Duration = Duration::from_secs(60);

/// The results of a run.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MoveReport {
    /// How long the move took.
    pub took: Duration,
    /// The number of writes to the shard that were acknowledged during the move.
    pub writes: u64,
}

/// Runs one seed.
///
/// # Errors
/// The replica does not arrive.
pub fn run(seed: u64) -> Result<MoveReport, String> {
    let mut plan = Plan::draw(&Random::new(seed ^ 0x6d6f_7665));
    (plan.nodes, plan.shards, plan.cores_max) = (3, SHARDS, 1);
    (plan.segment_bytes, plan.checkpoint_after_bytes) = (1 << 20, 256 << 10);
    let simulation = Simulation::new(seed, plan.options());
    simulation.network().set_loss_chance(0.0);
    let cluster = LoadedCluster { world: JoiningCluster::in_world(simulation, &plan), load: Rc::default() };
    let mut lane = cluster.lane_on(cluster.world.client);
    cluster.run("filling the shard", move |_, _| async move {
        for number in 0..COLD_KEYS {
            let key = data::key_on("cold", SHARD, SHARDS, number);
            let value = data::value(&key, "1", COLD_BYTES);
            put(&mut lane, key, value).await.unwrap_or_else(|error| panic!("{error}"));
        }
    })?;
    for (name, value) in [("balance", 0), ("move_bytes_per_second_max", BYTES_PER_SECOND)] {
        let setting = SettingRow::named(name).expect("the setting exists").number;
        change(&cluster, Change::Setting(v1::ClusterSetting { setting, value }))?;
    }
    cluster.world.start("node4", CLUSTER_NAME, "node4");

    let writes = Rc::new(Cell::new(0));
    for host in 0..HOSTS {
        let host = cluster.world.simulation.add_host(&format!("writers{host}"));
        for writer in 0..WRITERS {
            let (lane, writes) = (cluster.lane_on(host), writes.clone());
            cluster.world.simulation.spawn_on(host, move |_| write(lane, writer, writes));
        }
    }
    let giver = node_of_replica(cluster.state()?.shards[SHARD as usize].replica_ids[0]);
    let (began, before) = (cluster.now(), writes.get());
    change(&cluster, Change::Move(v1::ClusterMove { shard: SHARD, from_node: giver, to_node: 4 }))?;
    loop {
        let shard = cluster.state()?.shards.swap_remove(SHARD as usize);
        if shard.job == 0 && shard.replica_ids.iter().any(|id| node_of_replica(*id) == 4) {
            return Ok(MoveReport { took: cluster.now() - began, writes: writes.get() - before });
        }
        if cluster.now() > began + MOVED_WITHIN {
            return Err(format!(
                "the replica has not moved after {MOVED_WITHIN:?} and {} writes",
                writes.get()
            ));
        }
        cluster.world.run(Duration::from_millis(200));
    }
}

/// Repeats a change until the cluster accepts it. A node that has just joined cannot receive replicas yet.
fn change(cluster: &LoadedCluster, change: Change) -> Result<(), String> {
    cluster.run("submitting a change", move |runtime, addresses| async move {
        let request =
            Request::ClusterChange(v1::ClusterChange { change: Some(change), ..Default::default() });
        while !matches!(call_any_node(&runtime, &addresses, &request).await, Response::ClusterChange(_)) {}
    })
}

async fn write(mut lane: Lane, writer: usize, writes: Rc<Cell<u64>>) {
    let key: Bytes = data::key_on("hot", SHARD, SHARDS, writer);
    for number in 0..u64::MAX {
        let value = data::value(&key, &number.to_string(), 100);
        if put(&mut lane, key.clone(), value).await.is_ok() {
            writes.set(writes.get() + 1);
        }
    }
}
