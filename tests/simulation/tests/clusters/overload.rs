//! Spikes of several times the capacity: see `krita_simulation::overload` for what is checked.

use krita_simulation::overload;
use krita_tests::seeds;

#[test]
fn spike_costs_only_the_excess() {
    // Puts, a busy key, queries, queues and transfers.
    let seeds = seeds::chosen([0, 2, 3, 4, 8]);
    seeds::all(&seeds, ("overload::", "KRITA_SEED"), |seed| {
        overload::run(*seed, seeds::one().is_some()).map(|figures| println!("{seed}: {figures}"))
    });
}
