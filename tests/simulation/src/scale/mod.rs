//! Clusters with automatic sharding and default settings. Nodes have one core and no faults, unless a scenario says
//! otherwise. Each public function is a scenario, and panics if a call fails or a write is lost.
//!
//! - [`grow_and_shrink`]: nodes join and leave, and the number of shards follows. `costs` measures an operation on all
//!   shards at each size.
//! - [`cores_stay_even`]: a node joins a cluster whose nodes have several cores.
//! - [`pauses`]: how long calls wait during a split and a merge.
//! - [`replication_factor_floats`]: two of five nodes are lost permanently.
//! - [`throughput`]: the rates of saturated clusters. `shop` has their clients, and `prices` the speed of their CPUs.

mod costs;
mod prices;
mod shop;
pub mod throughput;
mod world;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use krita_node::meta::Setting;
use krita_proto::admin::node_of_replica;
use krita_proto::ring::HashRange;
use krita_proto::v1;
use krita_proto::v1::cluster_change::Change;

use crate::trace::{self, EventLog};
pub use costs::{Cost, Costs};
pub use shop::Workload;
use world::{FOUNDERS, SLICES, World, owners};

/// The number of keys that are written once, and must be intact after every change.
const COLD_KEYS: usize = 1_000;

/// The number of clients in the light load, and the interval between each client's calls.
const CLIENTS: usize = 16;
const PERIOD: Duration = Duration::from_millis(400);

/// The number of probes in [`pauses`], and the interval between each probe's calls.
const PROBES: usize = 3;
const PROBE_PERIOD: Duration = Duration::from_millis(20);

/// The time limits for reaching a new cluster size, and for finishing any other change.
const RESIZED_WITHIN: Duration = Duration::from_secs(3_600);
const CHANGED_WITHIN: Duration = Duration::from_secs(180);

/// A cluster counts as stable once nothing has changed for this long. `REST` applies after a resize, and `SHORT_REST`
/// after any other change.
const REST: Duration = Duration::from_secs(10);
const SHORT_REST: Duration = Duration::from_secs(3);

/// The maximum relative difference between a node's share of the data and the mean.
const IMBALANCE_MAX: f64 = 0.1;

/// The highest share of the ring that one core may lead, relative to the mean.
const BUSIEST_CORE_MAX: f64 = 1.15;

/// Runs a scenario, and prints the nodes' logs, filtered by `RUST_LOG`, if `KRITA_SEED` is set.
pub fn logged<T>(scenario: impl FnOnce() -> T) -> T {
    trace::listen(&EventLog::default(), krita_tests::seeds::one().is_some(), scenario)
}

/// The measurements of a cluster that has become stable at one size.
#[derive(Clone, Debug)]
pub struct Size {
    /// The number of nodes.
    pub nodes: usize,
    /// The number of shards.
    pub shards: usize,
    /// The largest difference between a node's share of the hash ring and the mean, as a fraction of the mean.
    pub imbalance: f64,
    /// The simulated time since the previous size.
    pub took: Duration,
    /// The highest latency of a call since the previous size.
    pub longest_call: Duration,
    /// The costs of the operations that involve every shard.
    pub costs: Costs,
}

/// Grows a cluster from three nodes to `nodes` and shrinks it again, under a light load. `report` receives each size.
pub fn grow_and_shrink(seed: u64, nodes: usize, report: impl Fn(&Size)) {
    let world = World::form(seed);
    world.fill(COLD_KEYS);
    report(&resize(&world, FOUNDERS, || {}));
    report(&resize(&world, nodes, || (FOUNDERS..nodes).for_each(|_| world.add_node())));
    let decommission = || {
        for member in world.state().members.iter().filter(|member| member.node_number as usize > FOUNDERS) {
            world.change(&Change::Decommission(member.node_number));
        }
    };
    report(&resize(&world, FOUNDERS, decommission));
}

/// Makes a change under load, and waits until the cluster is stable with `nodes` nodes.
fn resize(world: &World, nodes: usize, change: impl FnOnce()) -> Size {
    let (began, load) = (world.now(), world.begin_load(world.new_keys(CLIENTS, HashRange::ALL), PERIOD));
    change();
    let is_settled = |state: &v1::MetaSnapshot| {
        (state.members.len(), owners(state).len()) == (nodes, nodes)
            && has_replicas(state, 3)
            && imbalance(state) <= IMBALANCE_MAX
    };
    let (state, settled) =
        world.await_rest(&format!("{nodes} balanced nodes"), RESIZED_WITHIN, REST, is_settled);
    world.end_load(&load);
    world.check_cold_keys(COLD_KEYS);
    let (took, longest_call) = (settled - began, load.longest(began, world.now()));
    Size {
        nodes,
        shards: nodes,
        imbalance: imbalance(&state),
        took,
        longest_call,
        costs: costs::measure(world),
    }
}

/// Adds a fourth node to three founders of five cores each. Both sizes need shards that end inside slices.
pub fn cores_stay_even(seed: u64) {
    const CORES: u16 = 5;
    const KEYS: usize = COLD_KEYS / 10;
    let world = World::form_with_cores(seed, CORES);
    world.fill(KEYS);
    let await_even = |nodes: usize| {
        let cores = nodes * usize::from(CORES);
        world.await_rest(&format!("{cores} even cores"), CHANGED_WITHIN, SHORT_REST, |state| {
            owners(state).len() == cores && busiest_core(&world, state) * cores as f64 <= BUSIEST_CORE_MAX
        })
    };
    assert_eq!(await_even(FOUNDERS).0.jobs_numbered, 0, "a new cluster needs no moves");
    world.add_node();
    await_even(FOUNDERS + 1);
    world.check_cold_keys(KEYS);
}

/// The largest share of the ring that one core leads; 1 while a shard has no leader.
fn busiest_core(world: &World, state: &v1::MetaSnapshot) -> f64 {
    let (leaders, mut shares) = (world.leaders(), BTreeMap::<(usize, u32), f64>::new());
    for (shard, range) in owners(state) {
        let Some(core) = leaders.get(&shard) else { return 1.0 };
        *shares.entry(*core).or_default() += range.share();
    }
    shares.into_values().fold(0.0, f64::max)
}

fn has_replicas(state: &v1::MetaSnapshot, count: usize) -> bool {
    owners(state).iter().all(|(shard, _)| state.shards[*shard as usize].replica_ids.len() == count)
}

fn imbalance(state: &v1::MetaSnapshot) -> f64 {
    let owners = owners(state);
    let share = |member: &v1::MetaMember| {
        let is_held = |shard: u32| {
            let mut replicas = state.shards[shard as usize].replica_ids.iter();
            replicas.any(|id| node_of_replica(*id) == member.node_number)
        };
        owners.iter().filter(|(shard, _)| is_held(*shard)).map(|(_, range)| range.share()).sum::<f64>()
    };
    let shares: Vec<f64> = state.members.iter().map(share).collect();
    let mean = shares.iter().sum::<f64>() / shares.len() as f64;
    shares.iter().map(|share| (share / mean - 1.0).abs()).fold(0.0, f64::max)
}

/// The latency of the longest call in one period, grouped by the location of the call's key.
#[derive(Clone, Copy, Default, Debug)]
pub struct Longest {
    /// The highest latency for keys in the range that moves.
    pub moved: Duration,
    /// The highest latency for keys in a shard whose leadership the planner moves to balance the leaders.
    pub rebalanced: Duration,
    /// The highest latency for all other keys, including those that stay on the shard that is split and merged again.
    pub other: Duration,
}

/// Splits a shard and merges it again. Returns the highest latencies of three periods: before the split, during the
/// split, and during the merge.
pub fn pauses(seed: u64) -> [Longest; 3] {
    let world = World::form(seed);
    world.set(Setting::AutoShard, 0);
    world.fill(COLD_KEYS);
    let mut staying = owners(&world.state());
    let (source, range) = staying[0];
    let position = HashRange::of_slice(range.slices(SLICES).end() / 2, SLICES).first();
    let (kept, moved) = range.split_at(position).expect("the first shard has many slices");
    staying[0].1 = kept;
    let probe = |range| world.begin_load(world.new_keys(PROBES, range), PROBE_PERIOD);
    let moved = probe(moved);
    let others: Vec<_> = staying.into_iter().map(|(shard, range)| (shard as usize, probe(range))).collect();
    let period = |shards: usize, change: Option<Change>| {
        let (began, before) = (world.now(), world.state());
        change.iter().for_each(|change| world.change(change));
        // The planner may move a leadership and move it back, so check every state and not only the last.
        let mut rebalanced = BTreeSet::new();
        world.await_rest("the transfer ends", CHANGED_WITHIN, SHORT_REST, |state| {
            let has_moved = |shard: &usize| {
                before.shards[*shard].preferred_leader != state.shards[*shard].preferred_leader
            };
            rebalanced.extend(others.iter().map(|(shard, _)| *shard).filter(has_moved));
            owners(state).len() == shards
        });
        let mut longest = Longest { moved: moved.longest(began, world.now()), ..Longest::default() };
        for (shard, load) in &others {
            let so_far =
                if rebalanced.contains(shard) { &mut longest.rebalanced } else { &mut longest.other };
            *so_far = load.longest(began, world.now()).max(*so_far);
        }
        longest
    };
    // The first calls also open their connections.
    world.run_for(Duration::from_secs(1));
    let calm = period(FOUNDERS, None);
    let split = v1::ClusterSplit { shard: source, position: Some(position) };
    let split = period(FOUNDERS + 1, Some(Change::Split(split)));
    let merge = v1::ClusterMerge { shard: owners(&world.state())[1].0, neighbour: source };
    let merge = period(FOUNDERS, Some(Change::Merge(merge)));
    others.iter().map(|(_, load)| load).chain([&moved]).for_each(|load| world.end_load(load));
    world.check_cold_keys(COLD_KEYS);
    [calm, split, merge]
}

/// With a replication factor between 3 and 5, a cluster that grows to five nodes gets five replicas per shard. After
/// losing two nodes it has three replicas, and survives the loss of a third node.
pub fn replication_factor_floats(seed: u64) {
    const KEYS: usize = COLD_KEYS / 5;
    let world = World::form(seed);
    world.fill(KEYS);
    world.set(Setting::ReplicationFactor, 5);
    world.set(Setting::ReplicationFactorMin, 3);
    world.set(Setting::ReplaceAfterMs, 10_000);
    world.set(Setting::MetaReplaceAfterMs, 10_000);
    let load = world.begin_load(world.new_keys(CLIENTS, HashRange::ALL), PERIOD);
    let await_factor = |factor: usize| {
        let is_reached = |state: &v1::MetaSnapshot| state.members.len() == 5 && has_replicas(state, factor);
        world.await_rest(&format!("{factor} replicas"), CHANGED_WITHIN, SHORT_REST, is_reached).0
    };
    world.add_node();
    world.add_node();
    let state = await_factor(5);

    let lost = [1, 2].map(|offset| state.members[(seed as usize + offset) % 5].clone());
    lost.iter().for_each(|member| world.kill(member));
    let state = await_factor(3);
    world.kill(&state.members[seed as usize % 5]);
    world.run_for(Duration::from_secs(20));
    // This change succeeds only if shard 0 has a quorum too.
    world.set(Setting::MovesMax, 32);
    assert!(has_replicas(&world.state(), 3), "the factor fell below its lower bound");
    world.end_load(&load);
    world.check_cold_keys(KEYS);
}
