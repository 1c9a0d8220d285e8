//! Concurrent adds of transactions: see `krita_simulation::escrow` for what is checked.

use krita_simulation::escrow::throughput::{self, Load};
use krita_simulation::sharding::counters;
use krita_simulation::{Counts, escrow};
use krita_tests::seeds;

#[test]
fn bounded_adds_stay_correct_under_faults_splits_and_merges() {
    let seeds = seeds::chosen(0..4);
    let runs = seeds::all(&seeds, ("escrow::bounded", "KRITA_SEED"), |seed| {
        escrow::run(*seed, seeds::one().is_some())
    });
    let total: Counts = runs.into_iter().sum();
    println!("{} seeds: {total}", seeds.len());
    if seeds.len() >= 4 {
        let of_clients =
            ["commits", "adds out of bounds", "gets", "atomic reads", "snapshots", "watched changes"];
        for event in ["releases of held adds", "splits", "merges"].into_iter().chain(of_clients) {
            assert!(total.get(event) > 0, "the seeds had no {event}");
        }
    }
}

#[test]
fn payments_to_hot_accounts_run_in_parallel_and_starve_no_reader() {
    let [distinct, hot, with_reader] = throughput::run([Load::Distinct, Load::Hot, Load::HotWithReader]);
    let counts = format!("distinct: {distinct:?}; hot: {hot:?}; with a reader: {with_reader:?}");
    println!("{counts}");
    assert!(distinct.payments >= 100 && 10 * hot.payments >= 9 * distinct.payments, "{counts}");
    // Each read takes a snapshot, which waits for the payments that are in progress.
    assert!(with_reader.reads >= 8 && 10 * with_reader.payments >= 8 * hot.payments, "{counts}");
}

#[test]
fn scans_and_queries_finish_beside_hot_payments() {
    let [alone, others @ ..] = throughput::run([Load::Hot, Load::HotWithScanner, Load::HotWithQuerier]);
    for beside in others {
        assert!(
            beside.reads >= 5 && 10 * beside.payments >= 8 * alone.payments,
            "{beside:?} instead of {alone:?}"
        );
    }
}

#[test]
fn unique_index_adds_one_round_to_hot_payments() {
    let [plain, unique] = throughput::run([Load::Hot, Load::HotWithOrders]).map(|done| done.payments);
    assert!((plain / 2..plain * 9 / 10).contains(&unique), "{unique} instead of {plain}");
}

#[test]
fn hot_payments_with_a_range_still_run_in_parallel() {
    let [plain, ranged] = throughput::run([Load::Hot, Load::HotWithRanges]).map(|done| done.payments);
    assert!(ranged >= plain * 3 / 4, "{ranged} instead of {plain}");
}

#[test]
fn totals_and_moves_of_spread_fees_are_strictly_serializable() {
    let seeds = seeds::chosen(0..4);
    let runs = seeds::all(&seeds, ("escrow::totals_and_moves", "KRITA_SEED"), |seed| {
        escrow::fees::run(*seed, seeds::one().is_some())
    });
    let total: Counts = runs.into_iter().sum();
    println!("{} seeds: {total}", seeds.len());
    for event in ["payments", "rejected payments", "totals", "moves of several fees", "splits", "merges"] {
        assert!(seeds.len() < 4 || total.get(event) > 0, "the seeds had no {event}");
    }
}

#[test]
fn spread_fees_run_in_parallel_and_starve_no_total_or_move() {
    let loads = [Load::Distinct, Load::Spread, Load::SpreadWithTotals, Load::SpreadWithMoves];
    let completed @ [distinct, spread, with_totals, with_moves] = throughput::run(loads);
    println!("{completed:?}");
    assert!(spread.payments >= distinct.payments, "{completed:?}");
    assert!(with_totals.reads >= 5 && 2 * with_totals.payments >= spread.payments, "{completed:?}");
    assert!(with_moves.reads >= 3 && 4 * with_moves.payments >= spread.payments, "{completed:?}");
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
