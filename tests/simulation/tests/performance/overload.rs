//! Spikes of several times the capacity: see `krita_simulation::overload` for what is checked.

use krita_simulation::overload;
use krita_tests::seeds;

/// Seeds that have missed a target of speed.
const REGRESSION_SEEDS: [u64; 5] = [
    // A burst of short queries must not count as reports.
    38,
    // A busy key's waiters need a cheap relay.
    798_970_910_000_020,
    // Queued transactions would time out in a slow log.
    799_058_393_000_006,
    // A slow node still catches up after the spike.
    799_058_393_000_081,
    // The overloaded nodes serve a mix with more than its share of transfers.
    799_058_393_000_139,
];

#[test]
fn spike_costs_only_the_excess() {
    // Puts, a busy key, queries, queues and transfers. Seed 235 needs the reserve of a full lane, and seed 302 a
    // floor that a slow disk completes.
    let seeds = [0, 2, 3, 4, 8, 235, 302].into_iter().chain(seeds::sample(REGRESSION_SEEDS, 0));
    let seeds = seeds::chosen(seeds);
    let runs = seeds::all(&seeds, ("overload::spike", "KRITA_SEED"), |seed| {
        let speed = overload::run(*seed, seeds::one().is_some())?;
        println!("{seed}: {}; missed targets: {:?}", speed.figures, speed.misses);
        if speed.misses.is_empty() || seeds::is_safety_only() {
            Ok(speed)
        } else {
            Err(format!("the cluster is safe, but too slow:\n{}", speed.misses.join("\n")))
        }
    });
    let mut shares: Vec<f64> = runs.iter().map(|speed| speed.timely_share).collect();
    shares.sort_by(f64::total_cmp);
    let missed = runs.iter().filter(|speed| !speed.misses.is_empty()).count();
    if seeds::is_safety_only() {
        println!(
            "NOTE: {missed} of {} spikes miss a target of speed; timely shares: {shares:.2?}",
            runs.len()
        );
    }
}

#[test]
fn returning_node_catches_up_under_an_import() {
    for seed in seeds::chosen(seeds::sample(2..6, 0).chain([0, 1])) {
        println!("{seed}: {}", overload::catch_up::node_catches_up(seed));
    }
}

#[test]
fn returning_node_does_not_limit_a_light_import() {
    for seed in seeds::chosen(seeds::sample(0..4, 1)) {
        println!("{seed}: {}", overload::catch_up::light_import_is_not_limited(seed));
    }
}

#[test]
fn returning_node_that_is_slow_limits_an_import_briefly() {
    for seed in seeds::chosen(seeds::sample(0..4, 1)) {
        println!("{seed}: {}", overload::catch_up::slow_node_limits_writes_briefly(seed));
    }
}
