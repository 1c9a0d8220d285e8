//! Indexes, queries, patches and range deletes under faults: see `krita_simulation::queries` for what is checked.

use krita_simulation::{Counts, queries};
use krita_tests::seeds;

/// In this seed, a TTL starts late, because a participant has no leader and the commit version is ahead of the clocks.
const LATE_PARTICIPANT_SEED: u64 = 798_908_762_000_050;

/// In this seed, a leader is asked to verify a recreated index while its node replays the metadata of the dropped one.
const STALE_METADATA_SEED: u64 = 798_940_617_000_113;

#[test]
fn queries_return_correct_results_while_indexes_are_built_and_dropped() {
    let seeds = seeds::chosen(seeds::sample(0..3, 0).chain([LATE_PARTICIPANT_SEED, STALE_METADATA_SEED]));
    let runs =
        seeds::all(&seeds, ("queries::", "KRITA_SEED"), |seed| queries::run(*seed, seeds::one().is_some()));
    let total: Counts = runs.into_iter().sum();
    println!("{} seeds: {total}", seeds.len());
    if seeds::must_cover(&seeds, 5) {
        for event in [
            "index builds",
            "index drops",
            "stale entries met",
            "old indexes found clean",
            "queries by index",
            "ordered queries",
            "queries on elements",
            "pages merged from several cores",
            "queries of several pages",
            "snapshot comparisons by index",
            "keys that a query had to return",
            "transactions",
            "concurrent patches",
            "keys deleted by range",
        ] {
            assert!(total.get(event) > 0, "the seeds had no {event}");
        }
    }
}
