//! Hot keys under faults: see `krita_simulation::contention` for what is checked.

use krita_tests::seeds;

#[test]
fn hot_key_transactions_are_safe_and_finish() {
    let seeds = seeds::chosen(0..6);
    let runs = seeds::all(&seeds, ("contention::", "KRITA_SEED"), |seed| {
        krita_simulation::run_with_contention(*seed, seeds::one().is_some())
    });
    for (seed, counts) in seeds.iter().zip(&runs) {
        println!("seed {seed}: {counts}");
    }
    if seeds.len() >= 6 {
        assert!(runs.iter().any(|counts| counts.retried > 0), "no transaction met a conflict");
        assert!(runs.iter().any(|counts| counts.out_of_bounds > 0), "no add met its bound");
    }
}
