//! When any node's process dies, its shards accept writes again within 500 ms of virtual time. `database/kills.rs`
//! measures the same on real processes.

use std::time::Duration;

use krita_simulation::failover;
use krita_tests::seeds;

/// The documented failover time.
const RESUME_MAX: Duration = Duration::from_millis(500);

#[test]
fn batch_of_gets_fails_on_a_node_without_a_quorum() {
    krita_simulation::isolated_reads::a_batch_of_gets_needs_a_quorum();
}

#[test]
#[ignore = "long suite"]
fn failover_takes_at_most_half_a_second() {
    for seed in seeds::chosen(1..3) {
        let waits = failover::longest_waits(seed).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        println!("seed {seed}: {waits:?}");
        assert!(waits.iter().all(|wait| *wait <= RESUME_MAX), "seed {seed}: calls waited {waits:?}");
        // Each killed node led some shards, so some call must have waited.
        assert!(waits.iter().all(|wait| !wait.is_zero()), "seed {seed}: no call was measured");
    }
}

#[test]
fn refused_connections_do_not_cut_a_lease_short() {
    seeds::chosen(0..4)
        .into_iter()
        .for_each(krita_simulation::isolated_reads::a_lease_ends_before_a_fast_failover);
}

#[test]
fn paused_machine_serves_no_stale_read() {
    let run = |seed: &u64| krita_simulation::isolated_reads::a_paused_machine_serves_no_stale_read(*seed);
    seeds::all(&seeds::chosen(0..2), ("failover::paused_machine", "KRITA_SEED"), run);
}
