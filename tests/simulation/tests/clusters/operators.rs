//! Operator actions, in virtual time: every shard stays available, and the nodes report their health accurately.

use krita_simulation::operators;
use krita_tests::seeds;

/// Seeds that failed once. None of them violated safety.
const REGRESSIONS: [u64; 4] = [
    // A replica of an idle shard was permanently counted as missing after its connection broke.
    271, 476,
    // A move's target node was wiped before the replica was added, and the job never ended.
    673,
    // All nodes reported good health while a disk hung, and a leadership was transferred to that disk's node.
    740,
];

#[test]
fn operator_actions_keep_shards_available_and_health_accurate() {
    for seed in seeds::chosen(seeds::sample(1..9, 0).chain(seeds::sample(REGRESSIONS, 1))) {
        let report = operators::run(seed).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        println!("seed {seed}: {report:?}");
    }
}

#[test]
fn forced_recovery_restores_service_after_a_majority_loses_its_disks() {
    for seed in seeds::chosen(seeds::sample(1..5, 2)) {
        operators::recover(seed).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    }
}
