//! A cluster grows from three nodes to five and shrinks again, under a steady load. No write is lost, replicas are
//! balanced, few more of them move than necessary, and latency rises only slightly.

use krita_simulation::busy_move::{self, Moved};
use krita_simulation::growth::{self, Grown, Stage, Weather};
use krita_tests::seeds;

/// The fewest replicas that must move when two of five nodes join or leave, with 40 shards of three replicas.
const MOVED_LEAST: u32 = 2 * 3 * 40 / 5;

fn run(seed: u64, weather: Weather) -> Grown {
    let grown = growth::run(seed, weather).unwrap_or_else(|wrong| panic!("seed {seed}: {wrong}"));
    println!("seed {seed}: {grown:#?}");
    grown
}

#[test]
fn nodes_come_and_go_and_clients_hardly_notice() {
    for seed in seeds::chosen(1..4) {
        let Grown { calm_p99, growth, decline, calls } = run(seed, Weather::Calm);
        assert_eq!(calls.1, 0, "seed {seed}: a call failed");
        for Stage { moved, p99, .. } in [growth, decline] {
            assert!(moved * 10 <= MOVED_LEAST * 11, "seed {seed}: {moved} replicas moved");
            assert!(p99 * 2 <= calm_p99 * 3, "seed {seed}: p99 was {calm_p99:?}, and {p99:?} meanwhile");
        }
    }
}

/// A log retains 4,096 entries before its checkpoint, and more for a replica that must catch up after a snapshot.
#[test]
fn a_replica_moves_while_its_shard_is_written_to() {
    let Moved { took, writes } = busy_move::run(1).unwrap_or_else(|wrong| panic!("{wrong}"));
    println!("moved after {took:?} and {writes} writes");
    assert!(writes > 2 * 4_096, "{writes} writes are too few to matter");
}

#[test]
fn nodes_come_and_go_while_others_crash() {
    for seed in seeds::chosen(10..13) {
        run(seed, Weather::Crashes);
    }
}
