//! The views that a node pins for snapshots are limited in idle time, number and memory.

use std::time::Duration;

use krita_proto::v1::Consistency;
use krita_simulation::pinned_scans::with_a_node;
use krita_tests::seeds;

const SECOND: Duration = Duration::from_secs(1);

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
fn view_expires_five_minutes_after_its_last_read() {
    with_a_node(|mut scanner| async move {
        let scan = scanner.begin().await.unwrap();
        // Other requests keep the connection open.
        for half_minute in 1..=23 {
            scanner.wait(30 * SECOND).await;
            scanner.items_on_release(0, Consistency::Linearizable).await;
            assert!(![6, 12].contains(&half_minute) || scanner.is_held(scan).await);
        }
        assert!(!scanner.is_held(scan).await);
    });
}

#[test]
fn snapshot_at_the_view_limit_is_refused_and_evicts_no_view_of_its_token() {
    const VIEWS_MAX: u64 = 4096;
    with_a_node(|mut scanner| async move {
        let first = scanner.begin().await.unwrap();
        for _ in 1..VIEWS_MAX {
            scanner.begin().await.unwrap();
        }
        scanner.wait(11 * SECOND).await;
        assert!(scanner.begin().await.is_none());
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
fn memory_limit_evicts_idle_views_before_one_that_is_read() {
    with_a_node(|mut scanner| async move {
        let active = scanner.begin().await.unwrap();
        let mut idle = Vec::new();
        // Each view pins the memtable that was current when it was taken. Eventually the views exceed 64 MiB together.
        for round in 2..2_800 {
            scanner.write_large_keys(round).await;
            idle.push(scanner.begin().await.unwrap());
            assert!(scanner.is_held(active).await, "round {round}");
        }
        scanner.wait(SECOND / 5).await;
        assert!(!scanner.is_held(idle[0]).await);
        assert!(scanner.is_held(idle[idle.len() - 1]).await);
    });
}

/// Some key of the shard is always locked by a payment. Without fairness, a scan would wait until it times out.
#[test]
fn transactions_do_not_starve_scans() {
    krita_simulation::busy_scans::scans_are_not_starved(1);
}
