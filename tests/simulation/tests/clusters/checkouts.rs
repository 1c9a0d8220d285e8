//! Transactions that combine features: see `krita_simulation::checkouts` for what is checked.

use krita_simulation::{Counts, checkouts};
use krita_tests::seeds;

#[test]
fn orders_balances_and_jobs_agree_on_many_shards() {
    let seeds = seeds::chosen(seeds::sample([0, 4], 1));
    let runs = seeds::all(&seeds, ("checkouts::", "KRITA_SEED"), |seed| {
        checkouts::run(*seed, seeds::one().is_some())
    });
    let total: Counts = runs.into_iter().sum();
    println!("{} seeds: {total}", seeds.len());
    for event in ["checkouts", "duplicates", "overdrafts", "shipments", "audits", "splits"] {
        assert!(!seeds::must_cover(&seeds, 2) || total.get(event) > 0, "the seeds had no {event}");
    }
}
