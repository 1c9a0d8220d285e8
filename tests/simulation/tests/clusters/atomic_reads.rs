//! Reads and range checks without locks: see `krita_tests::atomic_reads` for what is checked.

use krita_simulation::atomic_reads::Workload;
use krita_simulation::escrow::throughput::{self, Load};
use krita_simulation::{Counts, atomic_reads};
use krita_tests::seeds;

#[test]
fn reads_without_locks_are_strictly_serializable() {
    let seeds = seeds::chosen(0..16);
    let runs = seeds::all(&seeds, ("atomic_reads::reads_without", "KRITA_SEED"), |seed| {
        atomic_reads::run(Workload::Tokens, *seed, seeds::one().is_some())
    });
    let total: Counts = runs.into_iter().sum();
    println!("{} seeds: {total}", seeds.len());
    if seeds.len() >= 16 {
        for event in [
            "gets",
            "atomic reads",
            "validations",
            "writes with range checks",
            "expiries",
            "reads in two rounds",
            "reads from snapshots",
            "range checks in one entry",
            "predicates",
            "leader transfers",
            "splits",
            "merges",
            "recoveries",
        ] {
            assert!(total.get(event) > 0, "the seeds had no {event}");
        }
        assert!(10 * total.get("failed reads") < total.get("gets") + total.get("atomic reads"), "{total}");
    }
}

#[test]
fn hot_counters_are_linearizable_and_released_keys_stay_unique() {
    let seeds = seeds::chosen(0..4);
    let runs = seeds::all(&seeds, ("atomic_reads::hot_counters", "KRITA_SEED"), |seed| {
        atomic_reads::run(Workload::HotKeys, *seed, seeds::one().is_some())
    });
    let total: Counts = runs.into_iter().sum();
    println!("{} seeds: {total}", seeds.len());
    if seeds.len() >= 4 {
        for event in [
            "scans of counters",
            "queries of counters",
            "views beside adds",
            "unique writes",
            "taken values",
            "atomic reads",
        ] {
            assert!(total.get(event) > 0, "the seeds had no {event}");
        }
    }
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
