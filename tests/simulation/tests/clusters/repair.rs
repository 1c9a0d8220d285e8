//! Corruption on several replicas: see `krita_simulation::corruption::repair` for what is checked.

use krita_simulation::Counts;
use krita_simulation::corruption::repair;
use krita_tests::seeds;

#[test]
fn only_keys_without_a_readable_copy_are_lost() {
    let seeds = seeds::chosen(seeds::sample(0..1_000, repair::ROUND));
    let runs =
        seeds::all(&seeds, ("repair::", "KRITA_SEED"), |seed| repair::run(*seed, seeds::one().is_some()));
    println!("{} seeds: {}", seeds.len(), runs.into_iter().sum::<Counts>());
}
