//! Hot keys under faults: see `krita_simulation::contention` for what is checked.

use krita_tests::seeds;

/// Seeds that failed once. 42: a restarted replica never applied an add that it had to load from the log. 68: a retried
/// commit lost its place in the lock queue.
const REGRESSIONS: [u64; 2] = [42, 68];

#[test]
fn transactions_on_hot_keys_keep_their_invariants_and_make_progress() {
    let seeds = seeds::chosen(seeds::sample(0..4, 0).chain(seeds::sample(REGRESSIONS, 1)));
    let runs = seeds::all(&seeds, ("contention::", "KRITA_SEED"), |seed| {
        krita_simulation::run_with_contention(*seed, seeds::one().is_some())
    });
    for (seed, counts) in seeds.iter().zip(&runs) {
        println!("seed {seed}: {counts}");
    }
    if seeds::must_cover(&seeds, 6) {
        assert!(runs.iter().any(|counts| counts.retried > 0), "no transaction met a conflict");
        assert!(runs.iter().any(|counts| counts.out_of_bounds > 0), "no add met its bound");
    }
}

#[test]
fn disconnected_waiter_holds_no_lock() {
    krita_simulation::canceled_locks::disconnected_waiter_holds_no_lock(1);
}
