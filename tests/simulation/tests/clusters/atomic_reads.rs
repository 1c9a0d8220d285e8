//! Reads and range checks without locks: see `krita_tests::atomic_reads` for what is checked.

use krita_simulation::{Counts, atomic_reads};
use krita_tests::seeds;

#[test]
fn reads_without_locks_are_strictly_serializable() {
    let seeds = seeds::chosen(0..16);
    let runs = seeds::all(&seeds, ("atomic_reads::", "KRITA_SEED"), |seed| {
        atomic_reads::run(*seed, seeds::one().is_some())
    });
    let total: Counts = runs.into_iter().sum();
    println!("{} seeds: {total}", seeds.len());
    if seeds.len() >= 16 {
        for event in ["gets", "atomic reads", "validations", "writes with range checks", "expiries", "splits"]
        {
            assert!(total.get(event) > 0, "the seeds had no {event}");
        }
    }
}
