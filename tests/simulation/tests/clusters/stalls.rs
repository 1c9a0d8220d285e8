//! Replicas that make no progress: see `krita_simulation::stalls` for what is checked.

use krita_simulation::{Counts, stalls};
use krita_tests::seeds;

#[test]
fn stalled_replica_reports_it_stops_leading_and_stays_bounded() {
    // The first eight have every kind of fault on one node and on all nodes, and a flood.
    let seeds = seeds::chosen(seeds::sample(0..4 * stalls::ROUND, 8));
    let runs =
        seeds::all(&seeds, ("stalls::", "KRITA_SEED"), |seed| stalls::run(*seed, seeds::one().is_some()));
    println!("{} seeds: {}", seeds.len(), runs.into_iter().sum::<Counts>());
}
