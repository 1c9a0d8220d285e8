//! The rates of payments to hot keys, and of the reads beside them, in virtual time.

use krita_simulation::escrow::throughput::{self, Load};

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
fn spread_fees_run_in_parallel_and_starve_no_total_or_move() {
    let loads = [Load::Distinct, Load::Spread, Load::SpreadWithTotals, Load::SpreadWithMoves];
    let completed @ [distinct, spread, with_totals, with_moves] = throughput::run(loads);
    println!("{completed:?}");
    assert!(spread.payments >= distinct.payments, "{completed:?}");
    assert!(with_totals.reads >= 5 && 2 * with_totals.payments >= spread.payments, "{completed:?}");
    assert!(with_moves.reads >= 3 && 4 * with_moves.payments >= spread.payments, "{completed:?}");
}

#[test]
fn atomic_reads_finish_beside_hot_payments_without_stalling_them() {
    let [alone, beside, shared] =
        throughput::run([Load::Hot, Load::HotWithAtomicReader, Load::HotWithBatchReaders]);
    // Readers that took turns instead of sharing snapshots would complete an eighth as many reads.
    assert!(
        shared.reads >= 20 && 10 * shared.payments >= 8 * alone.payments,
        "{shared:?} instead of {alone:?}"
    );
    assert!(
        beside.reads >= 2 && 10 * beside.payments >= 8 * alone.payments,
        "{beside:?} instead of {alone:?}"
    );
}

#[test]
fn scan_in_a_tag_adds_no_entry_and_a_query_blocks_no_unrelated_put() {
    let [alone, with_scan, beside] =
        throughput::run([Load::Puts, Load::PutsWithScans, Load::PutsBesideQueries]);
    // With two entries, the client with the queries would commit half as often as each of the others.
    let puts_per_client = beside.payments / throughput::CLIENTS as u64;
    assert!(5 * beside.reads >= 3 * puts_per_client, "{beside:?}");
    assert!(4 * with_scan.payments >= 3 * alone.payments, "{with_scan:?} instead of {alone:?}");
    assert!(
        beside.reads >= 2 && 4 * beside.payments >= 3 * alone.payments,
        "{beside:?} instead of {alone:?}"
    );
}
