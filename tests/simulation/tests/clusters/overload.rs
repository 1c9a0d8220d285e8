//! Spikes of several times the capacity: see `krita_simulation::overload` for what is checked.

use krita_simulation::overload;
use krita_tests::seeds;

#[test]
fn spike_costs_only_the_excess() {
    // Puts, a busy key, queries, queues and transfers. Seed 235 needs the reserve of a full lane, and seed 302 the
    // smaller windows of transactions. Of the last two, one needs a cheap relay of a busy key's waiters, and the other
    // the rejection of queued transactions that a slow lane cannot finish in time.
    let seeds = seeds::chosen([0, 2, 3, 4, 8, 235, 302, 798_970_910_000_020, 799_058_393_000_006]);
    seeds::all(&seeds, ("overload::", "KRITA_SEED"), |seed| {
        overload::run(*seed, seeds::one().is_some()).map(|figures| println!("{seed}: {figures}"))
    });
}
