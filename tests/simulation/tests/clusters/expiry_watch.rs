//! TTLs, locks and watchers under faults: see `krita_simulation::expiry_watch` for what is checked.
//!
//! `KRITA_WORKLOAD=expiry` or `watch` runs one of the two workloads alone.

use krita_simulation::expiry_watch::{self, Workloads};
use krita_simulation::{Counts, sharding};
use krita_tests::seeds;

#[test]
fn ttls_locks_and_watches_stay_correct_under_faults() {
    let workloads = match seeds::environment("KRITA_WORKLOAD").as_deref() {
        None => Workloads::Both,
        Some("expiry") => Workloads::Expiry,
        Some("watch") => Workloads::Watch,
        Some(other) => panic!("KRITA_WORKLOAD must be expiry or watch, not {other}"),
    };
    let seeds = seeds::chosen(seeds::sample(0..6, 2));
    let runs = seeds::all(&seeds, ("expiry_watch::", "KRITA_SEED"), |seed| {
        expiry_watch::run(*seed, workloads, seeds::one().is_some())
    });
    let total: Counts = runs.into_iter().sum();
    println!("{} seeds: {total}", seeds.len());
    if workloads == Workloads::Both && seeds::must_cover(&seeds, 6) {
        for event in [
            "expiries",
            "leases lost",
            "abandoned leases",
            "fenced commits",
            "resumes from a change",
            "initial changes",
        ] {
            assert!(total.get(event) > 0, "the seeds had no {event}");
        }
    }
}

#[test]
fn filtered_views_equal_the_result_of_a_query_under_faults() {
    let seeds = seeds::chosen(seeds::sample(0..2, 1));
    let runs = seeds::all(&seeds, ("expiry_watch::filtered", "KRITA_SEED"), |seed| {
        expiry_watch::filtered::run(*seed, seeds::one().is_some())
    });
    let total: Counts = runs.into_iter().sum();
    println!("{} seeds: {total}", seeds.len());
    assert!(
        !seeds::must_cover(&seeds, 2) || total.get("keys that left a filter") > 0,
        "no key left a filter"
    );
}

#[test]
fn filtered_views_equal_the_result_of_a_query_while_shards_split_and_merge() {
    let seeds = seeds::chosen(seeds::sample(0..2, 1));
    let runs = seeds::all(&seeds, ("expiry_watch::filtered", "KRITA_SEED"), |seed| {
        sharding::run_filtered_watches(*seed, seeds::one().is_some())
    });
    println!("{} seeds: {}", seeds.len(), runs.into_iter().sum::<Counts>());
}
