//! Measures how long calls wait when a node dies. On a real cluster, the result would depend on the machine's other
//! load.

use std::rc::Rc;
use std::time::Duration;

use krita_runtime::sim::Random;

use super::growth::{CLIENTS, LoadedCluster, SHARDS};
use super::joining::JoiningCluster;
use super::plan::Plan;
use krita_tests::data;

/// How long a node stays down, and the time from its restart until the next node is killed.
const AWAY: Duration = Duration::from_secs(8);
const BACK: Duration = Duration::from_secs(12);

/// Kills and restarts each node in turn, under load. Returns the longest call for each node.
///
/// # Errors
/// A call failed, or read a wrong value.
pub fn longest_waits(seed: u64) -> Result<Vec<Duration>, String> {
    let mut plan = Plan::draw(&Random::new(seed ^ 0x6661_696c));
    (plan.nodes, plan.shards, plan.cores_max) = (3, SHARDS, 2);
    plan.has_uneven_timeouts = false;
    let steady = LoadedCluster { world: JoiningCluster::of(seed, &plan), load: Rc::default() };
    // A lost packet could delay an election, and networks inside a data center rarely lose any.
    steady.world.simulation.network().set_loss_chance(0.0);
    steady.begin_load_on((0..CLIENTS).map(|client| data::key_on("paced", 1 + client as u32, SHARDS, 0)));
    steady.world.run(BACK);
    let mut waits = Vec::new();
    for node in 0..plan.nodes {
        let died = steady.now();
        steady.world.restart_founder(node, AWAY);
        steady.world.run(BACK);
        waits.push(steady.load.longest(died, steady.now()));
    }
    match steady.end_load()? {
        (_, 0) => Ok(waits),
        (_, failed) => Err(format!("{failed} calls failed")),
    }
}
