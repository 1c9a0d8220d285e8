//! A cluster grows from three nodes to five and shrinks again, under a steady load. No write is lost, replicas are
//! balanced, few more of them move than necessary, and latency rises only slightly.

use krita_simulation::busy_move::{self, MoveReport};
use krita_simulation::growth::{self, Faults, GrowthReport, Stage};
use krita_tests::seeds;

/// The fewest replicas that must move when two of five nodes join or leave, with 40 shards of three replicas.
const MOVED_MIN: u32 = 2 * 3 * 40 / 5;

fn run(seed: u64, faults: Faults) -> GrowthReport {
    let report = growth::run(seed, faults).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    println!("seed {seed}: {report:#?}");
    report
}

#[test]
#[ignore = "long suite"]
fn resizing_moves_few_replicas_and_keeps_latency_low() {
    for seed in seeds::chosen(if seeds::environment("KRITA_LONG").is_some() { 1..4 } else { 1..2 }) {
        let GrowthReport { calm_p99, growth, decline, calls } = run(seed, Faults::Calm);
        assert_eq!(calls.1, 0, "seed {seed}: a call failed");
        for Stage { moved, p99, .. } in [growth, decline] {
            assert!(moved * 10 <= MOVED_MIN * 11, "seed {seed}: {moved} replicas moved");
            assert!(p99 * 2 <= calm_p99 * 3, "seed {seed}: p99 was {calm_p99:?}, and {p99:?} meanwhile");
        }
    }
}

/// A log retains 4,096 entries before its checkpoint, and more for a replica that must catch up after a snapshot.
#[test]
#[ignore = "long suite"]
fn replica_move_completes_under_heavy_writes() {
    let MoveReport { took, writes } = busy_move::run(1).unwrap_or_else(|error| panic!("{error}"));
    println!("moved after {took:?} and {writes} writes");
    assert!(writes > 2 * 4_096, "{writes} writes are too few to matter");
}

#[test]
#[ignore = "long suite"]
fn nodes_come_and_go_while_others_crash() {
    for seed in seeds::chosen(10..13) {
        run(seed, Faults::Crashes);
    }
}
