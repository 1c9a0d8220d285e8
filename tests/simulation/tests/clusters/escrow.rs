//! Concurrent adds of transactions: see `krita_simulation::escrow` for what is checked.

use krita_simulation::sharding::counters;
use krita_simulation::{Counts, escrow};
use krita_tests::seeds;

#[test]
fn bounded_adds_stay_correct_under_faults_splits_and_merges() {
    let seeds = seeds::chosen(seeds::sample(0..4, 2));
    let runs = seeds::all(&seeds, ("escrow::bounded", "KRITA_SEED"), |seed| {
        escrow::run(*seed, seeds::one().is_some())
    });
    let total: Counts = runs.into_iter().sum();
    println!("{} seeds: {total}", seeds.len());
    if seeds::must_cover(&seeds, 4) {
        let of_clients =
            ["commits", "adds out of bounds", "gets", "atomic reads", "snapshots", "watched changes"];
        for event in ["releases of held adds", "splits", "merges"].into_iter().chain(of_clients) {
            assert!(total.get(event) > 0, "the seeds had no {event}");
        }
    }
}

#[test]
fn totals_and_moves_of_spread_fees_are_strictly_serializable() {
    let seeds = seeds::chosen(seeds::sample(0..4, 2));
    let runs = seeds::all(&seeds, ("escrow::totals_and_moves", "KRITA_SEED"), |seed| {
        escrow::fees::run(*seed, seeds::one().is_some())
    });
    let total: Counts = runs.into_iter().sum();
    println!("{} seeds: {total}", seeds.len());
    for event in ["payments", "rejected payments", "totals", "moves of several fees", "splits", "merges"] {
        assert!(!seeds::must_cover(&seeds, 4) || total.get(event) > 0, "the seeds had no {event}");
    }
}

#[test]
fn payment_in_one_tag_with_a_spread_fee_is_one_log_entry() {
    let [spread, one_key] = counters::entries_of_payments();
    println!("{} payments: {spread} entries, and {one_key} with one fee key", counters::PAYMENTS);
    assert!(spread == counters::PAYMENTS && one_key > spread, "{spread} and {one_key}");
}

#[test]
fn retry_of_a_spread_add_or_move_returns_the_first_outcome_after_a_split() {
    counters::retries_return_the_first_outcome();
}

#[test]
fn failure_beside_spread_adds_and_jobs_names_its_operation_after_a_split() {
    counters::failures_beside_jobs_name_their_operation();
}

#[test]
fn first_spread_add_sets_the_deadline_of_all_cells() {
    counters::first_add_sets_the_deadline();
}

#[test]
fn spread_counter_is_whole_until_it_is_gone() {
    counters::counters_expire_whole();
}

#[test]
fn transactions_with_only_spread_adds_and_sends_use_every_shard() {
    assert_eq!(counters::cells_of_adds_with_sends(), 3);
}
