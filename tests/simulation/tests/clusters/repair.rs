//! Corruption on several replicas: see `krita_simulation::corruption::repair` for what is checked.

use std::collections::BTreeSet;

use krita_simulation::Counts;
use krita_simulation::corruption::repair;
use krita_tests::seeds;

/// Seeds that have failed, one for each cause.
const REGRESSIONS: &[u64] = &[
    19,  // Read errors keep every replica from opening its state.
    41,  // The same on two replicas, below disk format 7.
    213, // The same on a leader whose follower needs a snapshot.
    83,  // The power fails after a write has read a lost block from the cache.
    142, // The same with three replicas.
    237, // A checkpoint covers entries that the lagging replica lacks.
];

#[test]
fn only_keys_without_a_readable_copy_are_lost() {
    let ordinary: BTreeSet<u64> =
        seeds::sample(0..1_000, repair::ROUND).chain(REGRESSIONS.iter().copied()).collect();
    let seeds = seeds::chosen(ordinary);
    let runs =
        seeds::all(&seeds, ("repair::", "KRITA_SEED"), |seed| repair::run(*seed, seeds::one().is_some()));
    println!("{} seeds: {}", seeds.len(), runs.into_iter().sum::<Counts>());
}

#[test]
fn drop_keeps_the_keys_that_only_followers_can_read() {
    repair::salvage(0, seeds::one().is_some()).unwrap_or_else(|error| panic!("{error}"));
}

#[test]
fn other_keys_stay_readable_while_replay_needs_a_lost_block() {
    repair::stalled_replay(seeds::one().is_some()).unwrap_or_else(|error| panic!("{error}"));
}

#[test]
fn writes_beside_a_lost_block_never_stall_the_log() {
    repair::writes_beside_a_lost_block(seeds::one().is_some()).unwrap_or_else(|error| panic!("{error}"));
}

#[test]
fn transactions_and_watches_survive_a_stall_whose_block_heals() {
    repair::healed_stall(seeds::one().is_some()).unwrap_or_else(|error| panic!("{error}"));
}

#[test]
fn preferred_leader_leads_again_only_after_its_repair() {
    repair::delayed_repair(seeds::one().is_some()).unwrap_or_else(|error| panic!("{error}"));
}

#[test]
fn stalled_replica_catches_up_although_its_log_is_unreadable() {
    repair::stall_with_unreadable_log(seeds::one().is_some()).unwrap_or_else(|error| panic!("{error}"));
}
