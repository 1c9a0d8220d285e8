//! Unique indexes under faults, splits and merges: see `krita_simulation::unique` for what is checked.

use krita_simulation::{Counts, unique};
use krita_tests::seeds;

#[test]
fn no_two_keys_have_one_value_and_no_value_stays_blocked() {
    let seeds = seeds::chosen(seeds::sample(0..4, 2));
    let runs =
        seeds::all(&seeds, ("unique::", "KRITA_SEED"), |seed| unique::run(*seed, seeds::one().is_some()));
    let total: Counts = runs.into_iter().sum();
    println!("{} seeds: {total}", seeds.len());
    if seeds::must_cover(&seeds, 4) {
        for event in [
            "index builds",
            "values assigned under a ready index",
            "updates that kept their value",
            "violations",
            "swaps",
            "snapshots under a ready index",
        ] {
            assert!(total.get(event) > 0, "the seeds had no {event}");
        }
    }
}
