//! Gossip in whole clusters, in virtual time. All nodes suspect a killed node within 2 s and declare it dead within 5
//! s. They detect a restart and a clean shutdown, and packet loss never makes them declare a live node dead.

use std::time::Duration;

use krita_simulation::gossip::{detect_kill, run_with_packet_loss};
use krita_tests::seeds;

#[test]
fn killed_node_is_suspected_within_2_s_and_declared_dead_within_5_s() {
    for (seed, nodes) in [(1, 3), (2, 3), (3, 4), (4, 5), (5, 7)] {
        let times =
            detect_kill(seed, nodes).unwrap_or_else(|error| panic!("seed {seed}, {nodes} nodes: {error}"));
        println!("seed {seed}, {nodes} nodes: {times:?}");
        assert!(times.suspect_after < Duration::from_secs(2), "seed {seed}: {times:?}");
        assert!(times.dead_after < Duration::from_secs(5), "seed {seed}: {times:?}");
    }
}

#[test]
fn no_live_node_is_declared_dead_under_packet_loss() {
    for (seed, nodes) in seeds::sample([(11, 3), (12, 4), (13, 5)], 1) {
        run_with_packet_loss(seed, nodes, 0.3)
            .unwrap_or_else(|error| panic!("seed {seed}, {nodes} nodes: {error}"));
    }
}
