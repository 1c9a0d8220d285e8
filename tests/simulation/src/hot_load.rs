//! Many clients load one key or one shard, while the latency of a few clients on other shards is measured.
//!
//! The hot clients run in a closed loop. The others follow a fixed schedule and check their reads, as in
//! [`super::growth`]. The simulator charges a core for each poll of a task, regardless of the work that the poll does.
//! So this measures queueing, not the cost of large values.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_proto::v1;
use krita_runtime::sim::{Latency, Random, Simulation, SimulationOptions};
use kritaclient::Error;
use kritaclient::protocol::call::CallKind;
use kritaclient::protocol::message::Request;

use super::client::Lane;
use super::growth::{CLIENTS, LoadedCluster, SHARDS, put};
use super::joining::JoiningCluster;
use super::plan::Plan;
use crate::placement::shard_of;
use krita_tests::data;

/// The shard that is hot.
const HOT: u32 = 1;

/// The number of hosts with hot clients, and of clients on each.
const HOT_HOSTS: usize = 8;
const HOT_CLIENTS: usize = 8;

/// The virtual CPU time charged for each poll of a task. It is high enough that the hot clients saturate the core that
/// leads the shard.
const POLL_TIME: Latency = Latency::micros(10, 50);

/// The duration of each latency measurement, without and with the hot load.
const WATCHED: Duration = Duration::from_secs(4);

/// How long the hot load runs before the measurement.
const WARM_UP: Duration = Duration::from_secs(1);

/// The target of the hot load.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum HotSpot {
    /// One key.
    Key,
    /// Many keys of one shard.
    Shard,
}

/// The results of a run.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct HotLoadLatency {
    /// The p99 latency of the other clients before the hot load.
    pub calm_p99: Duration,
    /// The p99 latency of the other clients during the hot load.
    pub p99: Duration,
    /// The numbers of successful and failed calls of the other clients.
    pub calls: (u64, u64),
    /// The numbers of successful and failed calls of the hot clients.
    pub hot_calls: (u64, u64),
}

/// What the hot clients share.
#[derive(Default)]
struct HotClients {
    is_over: Cell<bool>,
    answered: Cell<u64>,
    failed: Cell<u64>,
}

/// Runs one seed.
///
/// # Errors
/// The violations, as text.
pub fn run(seed: u64, hot_spot: HotSpot) -> Result<HotLoadLatency, String> {
    let mut plan = Plan::draw(&Random::new(seed ^ 0x6865_6174));
    (plan.nodes, plan.shards, plan.cores_max) = (3, SHARDS, 2);
    // Use the default sizes, so that calls wait for each other and not for log space.
    (plan.segment_bytes, plan.checkpoint_after_bytes, plan.value_cache_bytes) =
        (64 << 20, 256 << 20, 64 << 20);
    let mut options = SimulationOptions { poll_time: POLL_TIME, ..plan.options() };
    // A lost packet delays all later ones on its connection, and a higher load loses more packets.
    options.network.loss_chance = 0.0;
    let simulation = Simulation::new(seed, options);
    let steady = LoadedCluster { world: JoiningCluster::in_world(simulation, &plan), load: Rc::default() };
    let elsewhere = |client: usize| data::key_on("calm", HOT + 1 + client as u32, SHARDS, 0);
    steady.begin_load_on((0..CLIENTS).map(elsewhere));
    let started = steady.now();
    steady.world.run(WATCHED);
    let calm_p99 = steady.load.p99(started, steady.now());

    let keys: Vec<Bytes> = match hot_spot {
        HotSpot::Key => vec![data::key_on("hot", HOT, SHARDS, 0)],
        HotSpot::Shard => (0..50).map(|key| data::key_on("hot", HOT, SHARDS, key)).collect(),
    };
    let hot_clients: Rc<HotClients> = Rc::default();
    for host in 0..HOT_HOSTS {
        // Put the hot clients on their own hosts, so that they can delay the other clients only by loading the nodes.
        let host = steady.world.simulation.add_host(&format!("hot{host}"));
        for client in 0..HOT_CLIENTS {
            let (lane, hot_clients, keys) = (steady.lane_on(host), hot_clients.clone(), keys.clone());
            steady.world.simulation.spawn_on(host, move |_| run_hot_client(lane, hot_clients, keys, client));
        }
    }
    steady.world.run(WARM_UP);
    let started = steady.now();
    steady.world.run(WATCHED);
    let p99 = steady.load.p99(started, steady.now());
    hot_clients.is_over.set(true);
    let calls = steady.end_load()?;
    Ok(HotLoadLatency {
        calm_p99,
        p99,
        calls,
        hot_calls: (hot_clients.answered.get(), hot_clients.failed.get()),
    })
}

/// A hot client. Every fourth call is a write, and the others are reads.
async fn run_hot_client(mut lane: Lane, hot_clients: Rc<HotClients>, keys: Vec<Bytes>, client: usize) {
    for round in client.. {
        if hot_clients.is_over.get() {
            break;
        }
        let key = keys[round % keys.len()].clone();
        let outcome = match round % 4 {
            0 => put(&mut lane, key.clone(), data::value(&key, "1", 100)).await,
            _ => get(&mut lane, key).await,
        };
        match outcome {
            Ok(()) => hot_clients.answered.set(hot_clients.answered.get() + 1),
            Err(_) => hot_clients.failed.set(hot_clients.failed.get() + 1),
        }
    }
}

async fn get(lane: &mut Lane, key: Bytes) -> Result<(), Error> {
    let shard = shard_of(&key, SHARDS);
    let request = Request::Get(v1::Get { key, ..Default::default() });
    lane.run(CallKind::Read, shard, request).await.map(drop)
}
