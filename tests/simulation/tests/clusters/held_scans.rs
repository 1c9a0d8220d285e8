//! The views that a node pins for scans are limited in age, number and memory. A scan whose view was evicted continues
//! at a later applied index, and the reply reports that.

use std::time::Duration;

use krita_proto::v1::Consistency;
use krita_simulation::pinned_scans::with_a_node;
use krita_tests::seeds;

const SECOND: Duration = Duration::from_secs(1);

#[test]
fn idle_scan_view_expires_after_a_minute() {
    with_a_node(|mut scanner| async move {
        let scan = scanner.begin(1).await;
        scanner.wait(55 * SECOND).await;
        assert!(scanner.is_held(scan).await);
        scanner.wait(62 * SECOND).await;
        assert!(!scanner.is_held(scan).await);
    });
}

/// A release needs no read permission, so it must return no items.
#[test]
fn releasing_a_scan_returns_no_items() {
    with_a_node(|mut scanner| async move {
        for scan_id in [0, 7] {
            for consistency in [Consistency::Linearizable, Consistency::Available, Consistency::Any] {
                let items = scanner.items_on_release(scan_id, consistency).await;
                assert_eq!(items, 0, "scan {scan_id}, {consistency:?}");
            }
        }
    });
}

#[test]
fn active_scan_view_expires_after_five_minutes() {
    with_a_node(|mut scanner| async move {
        let scan = scanner.begin(1).await;
        for _ in 0..9 {
            scanner.wait(32 * SECOND).await;
            assert!(scanner.is_held(scan).await, "the scan is read continuously");
        }
        scanner.wait(15 * SECOND).await;
        assert!(!scanner.is_held(scan).await);
    });
}

#[test]
fn scan_at_the_view_limit_evicts_only_the_view_of_an_idle_scan() {
    const VIEWS_MAX: u64 = 4096;
    with_a_node(|mut scanner| async move {
        let first = scanner.begin(1).await;
        for scan in 2..=VIEWS_MAX {
            scanner.begin(scan).await;
        }
        let late = scanner.begin(VIEWS_MAX + 1).await;
        assert!(!scanner.is_held(late).await, "no view is free");
        assert!(scanner.is_held(first).await, "the existing scans keep their views");
        scanner.wait(11 * SECOND).await;
        assert!(scanner.is_held(first).await);
        let later = scanner.begin(VIEWS_MAX + 2).await;
        assert!(scanner.is_held(later).await, "the new scan replaces an idle one");
        assert!(scanner.is_held(first).await);
    });
}

#[test]
fn snapshots_do_not_starve_writers() {
    // The long form also shows a delay that grows with the number of snapshots.
    let writes = if seeds::environment("KRITA_LONG").is_some() { 1_000 } else { 100 };
    with_a_node(move |mut scanner| async move {
        let (baseline, _) = scanner.write_during_snapshots(writes, 0).await;
        let (contended, snapshots) = scanner.write_during_snapshots(writes, 32).await;
        println!("{writes} writes take {baseline:?}, and during {snapshots} snapshots {contended:?}");
        assert!(
            snapshots > 10 && contended < 10 * baseline,
            "{snapshots} snapshots, {contended:?} instead of {baseline:?}"
        );
    });
}

#[test]
fn memory_limit_evicts_the_oldest_views() {
    with_a_node(|mut scanner| async move {
        let first = scanner.begin(1).await;
        let mut last = first;
        // Each view pins the memtable that was current when its scan began. Eventually the views exceed 64 MiB
        // together.
        for round in 2..2_800 {
            scanner.write_large_keys(round).await;
            last = scanner.begin(u64::from(round)).await;
            assert!(
                round > 400 || scanner.is_held(first).await,
                "the view was evicted too early, in round {round}"
            );
        }
        scanner.wait(SECOND / 5).await;
        assert!(!scanner.is_held(first).await);
        assert!(scanner.is_held(last).await);
    });
}

/// Some key of the shard is always locked by a payment. Without fairness, a scan would wait until it times out.
#[test]
fn transactions_do_not_starve_scans() {
    krita_simulation::busy_scans::scans_are_not_starved(1);
}
