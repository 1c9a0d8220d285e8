//! Splits and merges under faults: see `krita_simulation::sharding` for what is checked.

use krita_simulation::{Counts, sharding};
use krita_tests::seeds;

#[test]
fn every_workload_stays_correct_while_shards_split_and_merge() {
    let seeds = seeds::chosen(0..7);
    let runs = seeds::all(&seeds, ("sharding::every", "KRITA_SEED"), |seed| {
        sharding::run(*seed, seeds::one().is_some())
    });
    let total: Counts = runs.into_iter().sum();
    println!("{} seeds: {total}", seeds.len());
    if seeds.len() >= 7 {
        for event in ["splits", "merges", "bank transfers", "changes", "keys that a query had to return"] {
            assert!(total.get(event) > 0, "the seeds had no {event}");
        }
    }
}
