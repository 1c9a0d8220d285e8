//! Gossip between real processes: the other nodes report a killed node as dead, a stopped one as left, and a restarted
//! one as alive.

#![allow(clippy::disallowed_methods, reason = "these tests use real processes")]

use std::time::Duration;

use krita_tests::process::{Cluster, Stopwatch, wait_until};
use kritaclient::blocking::Client;

/// The time limit for detecting a dead node. Detection takes 5 s in the simulator, but longer on a busy machine.
const DEAD_MAX: Duration = Duration::from_secs(60);

/// How long a node may take to stop.
const STOP_MAX: Duration = Duration::from_secs(60);

/// Waits until all `observers` report `node` in the state `wanted`.
fn await_state(cluster: &Cluster, client: &Client, observers: &[u16], node: u16, wanted: &str) -> Duration {
    let since = Stopwatch::start();
    let mut last = Vec::new();
    let reached = wait_until("gossip knows", DEAD_MAX, || {
        last = observers
            .iter()
            .map(|observer| {
                let status = client.node_status(&cluster.address(*observer)).ok()?;
                let mut seen = status.sightings.into_iter();
                seen.find(|sighting| sighting.node_number == u32::from(node)).map(|sighting| sighting.state)
            })
            .collect();
        last.iter().all(|state| state.as_deref() == Some(wanted)).then_some(())
    });
    reached.unwrap_or_else(|error| panic!("node {node} is not {wanted}: {error}; the last: {last:?}"));
    since.elapsed()
}

#[test]
fn gossip_tracks_killed_stopped_and_restarted_nodes() {
    let mut cluster = Cluster::start(3);
    let client = Client::connect(cluster.client_options()).expect("the cluster serves");
    for node in cluster.numbers() {
        await_state(&cluster, &client, &[1, 2, 3], node, "alive");
    }
    // Nodes are numbered in address order, so their numbers match those of the test.
    cluster.kill(3);
    let dead_after = await_state(&cluster, &client, &[1, 2], 3, "dead");
    println!("dead after {dead_after:?}");
    let listed = cluster.control(1, &["node", "list", "-o", "json"]).text();
    assert!(listed.contains("\"dead\""), "{listed}");
    cluster.start_node(3);
    await_state(&cluster, &client, &[1, 2, 3], 3, "alive");
    assert_eq!(cluster.stop(2, STOP_MAX), Some(0));
    await_state(&cluster, &client, &[1, 3], 2, "left");
    cluster.start_node(2);
    await_state(&cluster, &client, &[1, 2, 3], 2, "alive");
    cluster.await_health(DEAD_MAX);
}
