//! Reads and range checks without locks: see `krita_tests::atomic_reads` for what is checked.

use krita_simulation::atomic_reads::Workload;
use krita_simulation::{Counts, atomic_reads};
use krita_tests::seeds;

#[test]
fn reads_without_locks_are_strictly_serializable() {
    let seeds = seeds::chosen(seeds::sample(0..16, 8));
    let runs = seeds::all(&seeds, ("atomic_reads::reads_without", "KRITA_SEED"), |seed| {
        atomic_reads::run(Workload::Tokens, *seed, seeds::one().is_some())
    });
    let total: Counts = runs.into_iter().sum();
    println!("{} seeds: {total}", seeds.len());
    if seeds::must_cover(&seeds, 16) {
        for event in [
            "gets",
            "atomic reads",
            "validations",
            "writes with range checks",
            "expiries",
            "proved reads",
            "reads from snapshots",
            "range checks in one entry",
            "predicates",
            "leader transfers",
            "splits",
            "merges",
            "recoveries",
        ] {
            assert!(total.get(event) > 0, "the seeds had no {event}");
        }
        assert!(10 * total.get("failed reads") < total.get("gets") + total.get("atomic reads"), "{total}");
    }
}

#[test]
fn hot_counters_are_linearizable_and_released_keys_stay_unique() {
    let seeds = seeds::chosen(seeds::sample(0..4, 2));
    let runs = seeds::all(&seeds, ("atomic_reads::hot_counters", "KRITA_SEED"), |seed| {
        atomic_reads::run(Workload::HotKeys, *seed, seeds::one().is_some())
    });
    let total: Counts = runs.into_iter().sum();
    println!("{} seeds: {total}", seeds.len());
    if seeds::must_cover(&seeds, 4) {
        for event in [
            "scans of counters",
            "queries of counters",
            "views beside adds",
            "unique writes",
            "taken values",
            "atomic reads",
        ] {
            assert!(total.get(event) > 0, "the seeds had no {event}");
        }
    }
}
