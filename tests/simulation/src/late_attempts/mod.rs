//! Every request that changes something, duplicated and delivered late.
//!
//! Each case makes one call through a `Tap`, which keeps a copy of every attempt, and which holds the attempt back,
//! loses its response, or sends it several times at once. Further calls then undo or overwrite what the call did.
//! Finally the copies are delivered, and all keys and all metadata must stay as they are. An unrelated write begins
//! before the call and commits after it; see `held_write`.
//!
//! All copies are delivered twice more: after every shard has changed its leader, and after the cluster has forgotten
//! its sessions and idempotency records. In every fourth seed it has forgotten the change ids too.
//!
//! `coverage` lists all kinds of requests. A run fails if a kind has neither a case nor an exemption.

use std::time::Duration;

use krita_runtime::sim::{Random, Simulation};

use self::world::World;
use crate::cluster::Cluster;
use crate::plan::Plan;

mod admin;
mod coverage;
mod data;
mod held_write;
mod http;
mod links;
mod queues;
mod tap;
mod world;

pub use coverage::unclassified;
pub(crate) use tap::Tap;

/// With three replicas per shard, one node is free to receive a replica.
const NODES: usize = 4;
const SHARDS: u32 = 2;

/// Longer than a shard remembers a session.
const FORGETTING: Duration = Duration::from_secs(11 * 60);

/// Runs all cases.
///
/// # Panics
/// If a copy changes something, if duplicates have different outcomes, or if a kind of request has no case.
pub fn run(seed: u64) {
    let mut plan = Plan::draw(&Random::new(seed));
    (plan.nodes, plan.shards, plan.cores_max, plan.segment_bytes) = (NODES, SHARDS, 2, 4 << 20);
    plan.checkpoint_after_bytes = 256 << 10;
    let simulation = Simulation::new(seed, plan.options());
    let cluster = Cluster::new(&simulation, &plan);
    for (position, zone) in ["a", "b", "c", "d"].into_iter().enumerate() {
        cluster.nodes[position].zone.set(zone);
        cluster.boot(position);
    }
    let (client, addresses, random) =
        (simulation.add_host("client"), cluster.addresses(), simulation.random());
    let nodes: Vec<_> = cluster.nodes.iter().map(|node| (node.host, node.address.clone())).collect();
    let network = simulation.network();
    let mut world = simulation.block_on(client, async move |runtime| {
        let mut world = World::enter(runtime, random, addresses, seed).await;
        links::send_across_purge(&mut world, &network, &nodes).await;
        data::run(&mut world).await;
        queues::run(&mut world).await;
        // This also leaves a job for the mass deliveries to claim or to purge.
        links::run(&mut world, &network, &nodes).await;
        http::run(&mut world).await;
        admin::run(&mut world).await;
        admin::change_all_leaders(&mut world).await;
        world.deliver_all("after leader changes").await;
        if seed.is_multiple_of(4) {
            admin::evict_change_ids(&mut world).await;
        }
        world
    });
    for node in &cluster.nodes {
        simulation.step_wall_clock(node.host, FORGETTING.as_millis() as i64);
    }
    // The other nodes restart, so what they remember has been through a checkpoint or the log.
    (0..NODES).for_each(|position| cluster.kill(position));
    (0..NODES - 1).for_each(|position| cluster.boot(position));
    let last = cluster.nodes[NODES - 1].address.clone();
    simulation.block_on(client, async move |_| {
        admin::retire(&mut world, &last).await;
        data::expire_sessions(&mut world).await;
        world.deliver_all("after a restart and 11 minutes").await;
        assert_eq!(coverage::missing(&world.tap.kinds()), Vec::<&str>::new(), "these requests need a case");
    });
    assert_eq!(cluster.take_failures(), []);
}
