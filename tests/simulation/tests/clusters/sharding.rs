//! Splits and merges under faults: see `krita_simulation::sharding` for what is checked.

use krita_simulation::{Counts, sharding};
use krita_tests::seeds;

/// Seeds that found a bug.
const REGRESSIONS: [u64; 2] = [
    57087,           // A late report of lost writes reaches the first replica of a new shard.
    798880034000052, // A leader stalls at a bad block, and cannot read its later log entries either.
];

/// A batch spans slices only after a merge has finished despite the faults, which about every third run achieves. Any
/// change of timing changes those runs, so the test tries these seeds until it has seen such a batch.
fn spare_seeds() -> impl Iterator<Item = u64> {
    (21..91).filter(|seed| sharding::sends_batches(*seed))
}

#[test]
fn every_workload_stays_correct_while_shards_split_and_merge() {
    let seeds = seeds::chosen(seeds::sample(14..21, 1).chain(REGRESSIONS));
    let run = |seeds: &[u64]| {
        seeds::all(seeds, ("sharding::every", "KRITA_SEED"), |seed| {
            sharding::run(*seed, seeds::one().is_some())
        })
    };
    let mut total: Counts = run(&seeds).into_iter().sum();
    println!("{} seeds: {total}", seeds.len());
    if seeds::must_cover(&seeds, 7) {
        for seed in spare_seeds() {
            if total.get("batches that span slices") == 0 {
                total = run(&[seed]).into_iter().chain([total]).sum();
            }
        }
        let of_workloads =
            ["bank transfers", "batches that span slices", "changes", "keys that a query had to return"];
        for event in ["splits", "seeded shards", "merges"].into_iter().chain(of_workloads) {
            assert!(total.get(event) > 0, "the seeds had no {event}");
        }
    }
}

#[test]
fn retry_and_settle_follow_a_merge() {
    sharding::scripts::retry_and_settle_follow_a_merge();
}

#[test]
fn snapshot_and_scan_survive_a_merge() {
    sharding::scripts::snapshot_and_scan_survive_a_merge();
}

#[test]
fn batch_is_applied_once_in_a_divided_slice() {
    sharding::scripts::batch_is_applied_once_in_a_divided_slice();
}

#[test]
fn batch_is_applied_once_however_its_slices_are_bundled() {
    sharding::scripts::batch_is_applied_once_however_its_slices_are_bundled();
}

#[test]
fn keyed_batch_is_applied_once_in_a_divided_slice() {
    sharding::scripts::keyed_batch_is_applied_once_in_a_divided_slice();
}

#[test]
fn batch_with_gets_works_in_a_divided_slice() {
    sharding::scripts::batch_with_gets_works_in_a_divided_slice();
}

#[test]
fn wait_continues_across_a_merge() {
    sharding::scripts::wait_continues_across_a_merge();
}

#[test]
fn snapshots_outlive_their_replicas() {
    sharding::snapshots::snapshots_outlive_their_replicas();
}

#[test]
fn lease_ends_despite_restarts_every_second() {
    sharding::leases::lease_ends_despite_restarts_every_second();
}

#[test]
fn transfers_extend_no_lease() {
    sharding::leases::transfers_extend_no_lease();
}

#[test]
fn lease_ends_despite_a_mix_of_events() {
    sharding::leases::lease_ends_despite_a_mix_of_events();
}

#[test]
fn checkpoints_end_with_the_last_lease() {
    sharding::leases::checkpoints_end_with_the_last_lease();
}

#[test]
fn split_is_cancelled_if_its_only_copy_is_corrupt() {
    sharding::corruption::corrupt_the_seed(sharding::corruption::Found::WhileRunning);
}

#[test]
fn node_starts_although_its_only_copy_of_a_seed_is_corrupt() {
    sharding::corruption::corrupt_the_seed(sharding::corruption::Found::AtStart);
}
