//! Operator actions, in virtual time: every shard stays available, and the nodes report their health accurately.

use krita_simulation::operators;
use krita_tests::seeds;

/// Seeds that failed once.
const REGRESSIONS: [u64; 4] = [
    // A replica of an idle shard was permanently counted as missing after its connection broke.
    271, 476,
    // A move's target node was wiped before the replica was added, and the job never ended.
    673,
    // All nodes reported good health while a disk hung, and a leadership was transferred to that disk's node.
    740,
];

#[test]
fn operators_do_no_harm_and_are_told_the_truth() {
    for seed in seeds::chosen((1..9).chain(REGRESSIONS)) {
        let operated = operators::run(seed).unwrap_or_else(|wrong| panic!("seed {seed}: {wrong}"));
        println!("seed {seed}: {operated:?}");
    }
}

#[test]
fn a_lost_majority_is_recovered_by_order() {
    for seed in seeds::chosen(1..5) {
        operators::recover(seed).unwrap_or_else(|wrong| panic!("seed {seed}: {wrong}"));
    }
}
