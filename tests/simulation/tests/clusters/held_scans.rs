//! The views that a node pins for scans are limited in age, number and memory. A scan whose view was evicted continues
//! at a later index, and the reply reports that.

use std::time::Duration;

use krita_proto::v1::Consistency;
use krita_simulation::held_scans::with_a_node;

const SECOND: Duration = Duration::from_secs(1);

#[test]
fn a_scan_that_nobody_continues_is_let_go_after_a_minute() {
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
fn letting_go_of_a_scan_reads_nothing() {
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
fn nothing_is_held_for_longer_than_five_minutes() {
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
fn a_core_that_is_full_of_scans_serves_those_that_are_read() {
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
fn writers_have_their_turn_however_many_take_snapshots() {
    with_a_node(|mut scanner| async move {
        let (alone, _) = scanner.write_beside_snapshots(1000, 0).await;
        let (beside, snapshots) = scanner.write_beside_snapshots(1000, 32).await;
        println!("1,000 writes take {alone:?}, beside {snapshots} snapshots {beside:?}");
        assert!(
            snapshots > 10 && beside < 10 * alone,
            "{snapshots} snapshots, {beside:?} instead of {alone:?}"
        );
    });
}

#[test]
fn the_oldest_go_when_they_keep_too_much_memory() {
    with_a_node(|mut scanner| async move {
        let first = scanner.begin(1).await;
        let mut last = first;
        // Each view pins the memtable from when its scan began. Eventually they exceed 64 MiB together.
        for round in 2..2_800 {
            scanner.write_much(round).await;
            last = scanner.begin(u64::from(round)).await;
            assert!(round > 400 || scanner.is_held(first).await, "the view was evicted too early, in round {round}");
        }
        scanner.wait(SECOND / 5).await;
        assert!(!scanner.is_held(first).await);
        assert!(scanner.is_held(last).await);
    });
}

/// Some key of the shard is always locked by a payment. Without fairness, a scan would wait until it times out.
#[test]
fn scans_have_their_turn_beside_transactions() {
    krita_simulation::busy_scans::have_their_turn(1);
}
