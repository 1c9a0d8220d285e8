//! Idempotency keys under faults: see `krita_simulation::idempotency` for what is checked.

use krita_simulation::{Counts, idempotency};
use krita_tests::seeds;

/// In this seed, a merge removes the shard to which a write has already been routed.
const REMOVED_SHARD_SEED: u64 = 798_970_910_000_063;

#[test]
fn no_request_with_an_idempotency_key_is_applied_twice() {
    let seeds = seeds::chosen((0..2).chain([REMOVED_SHARD_SEED]));
    let runs = seeds::all(&seeds, ("idempotency::", "KRITA_SEED"), |seed| {
        idempotency::run(*seed, seeds::one().is_some())
    });
    let total: Counts = runs.into_iter().sum();
    println!("{} seeds: {total}", seeds.len());
    if seeds::must_cover(&seeds, 2) {
        let requests =
            ["successful requests", "retries", "concurrent duplicates", "reused keys", "races for a key"];
        for event in requests.into_iter().chain(["writes with their claim", "shared claims", "faults"]) {
            assert!(total.get(event) > 0, "the seeds had no {event}");
        }
    }
}
