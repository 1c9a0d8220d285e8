//! Spikes of several times the capacity: see `krita_simulation::overload` for what is checked.

use krita_simulation::overload;
use krita_tests::seeds;

#[test]
fn spike_costs_only_the_excess() {
    // Puts, a busy key, queries, queues and transfers. Seed 235 needs the reserve of a full lane, and seed 302 the
    // smaller windows of transactions. The last one needs a cheap relay of a busy key's waiters.
    let seeds = seeds::chosen([0, 2, 3, 4, 8, 235, 302, 798_970_910_000_020]);
    seeds::all(&seeds, ("overload::", "KRITA_SEED"), |seed| {
        overload::run(*seed, seeds::one().is_some()).map(|figures| println!("{seed}: {figures}"))
    });
}
