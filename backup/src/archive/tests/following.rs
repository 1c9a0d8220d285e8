//! What a standby's follower reads: the tail of a timeline, and the leases.

use super::*;
use crate::storage::tests::take_downloaded_bytes;

fn changes_after(recovery: &Recovery, version: u64) -> Vec<Record> {
    let mut changes = recovery.changes_after(version).unwrap();
    std::iter::from_fn(|| changes.next().unwrap()).collect()
}

/// Follows one write per second across a full hour, and returns the bytes downloaded per second.
fn cost_of_following(earlier_hours: u64) -> u64 {
    const SECONDS: u64 = 60;
    let scene = Scene::new(in_memory(Keys::default()));
    for hours_ago in (0..=earlier_hours).rev() {
        scene.world.borrow_mut().now_ms = START_MS - 20_000 - hours_ago * 3_600_000;
        scene.archive(9, World::write);
    }
    let folder = scene.open().timelines.remove(0).folder;
    let last = scene.chunks().pop().unwrap();
    for version in last.after - 30 * earlier_hours..last.after {
        Chunk::write(&folder, version - 1, Point { version, ..last.end }, &encode_part([].iter())).unwrap();
    }
    let location = reopened(&scene.location, Keys::default());
    let tail = Tail::new(&location, Archive::open(&location).unwrap(), "").unwrap().unwrap();
    let start = tail.recovery().point();
    let follower = RefCell::new((tail, Vec::new(), 0));
    take_downloaded_bytes(&location);
    scene.archive(SECONDS, |world| {
        let (tail, seen, polls) = &mut *follower.borrow_mut();
        if world.now_ms < start.time_ms + *polls * Tail::POLL_INTERVAL.as_millis() as u64 {
            return;
        }
        *polls += 1;
        world.setting = *polls / 100;
        if *polls % 2 == 0 {
            world.write();
        }
        let position = tail.recovery().point().version;
        if tail.poll().unwrap() {
            seen.extend(changes_after(tail.recovery(), position));
            tail.metadata().unwrap();
        }
        assert!(!tail.is_superseded() && tail.recovery().point().time_ms + 4_000 > world.now_ms);
    });
    let (mut tail, seen, _) = follower.into_inner();
    let mut expected = scene.world.borrow().history.clone();
    expected.retain(|it| start.version < it.version && it.version <= tail.recovery().point().version);
    assert_eq!((seen, tail.metadata().unwrap()), (expected, Some(metadata(1))));
    take_downloaded_bytes(&location) / SECONDS
}

#[test]
fn following_costs_under_10_kb_per_second_whatever_the_age_of_the_archive() {
    let [young, old] = [0, 30].map(cost_of_following);
    assert!(old < 10_000 && old < young + 200, "{young} and {old} bytes per second");
}

#[test]
fn tail_notices_a_new_timeline() {
    let scene = Scene::new(in_memory(Keys::default()));
    scene.archive(5, World::write);
    let mut tail = Tail::new(&scene.location, scene.open(), "").unwrap().unwrap();
    assert!((0..10).all(|_| !tail.poll().unwrap()));
    scene.world.borrow_mut().applied_index = 0;
    scene.archive(8, World::write);
    assert!((0..10).any(|_| tail.poll().unwrap()) && tail.is_superseded());
}

#[test]
fn held_lease_is_archived_once_per_base_and_again_with_a_longer_ttl() {
    let scene = Scene::new(in_memory(Keys::default()));
    scene.archive(38, |world| {
        let ttl_ms = if world.now_ms < START_MS + 30_000 { 5_000 } else { 9_000 };
        let held = HeldLease { key: "lock".into(), value: "holder".into(), version: 1, ttl_ms };
        let granted_later = HeldLease { key: "later".into(), version: u64::MAX, ..held.clone() };
        world.leases = vec![held, granted_later];
    });
    assert_eq!(scene.open().timelines[0].bases.len(), 2);
    let recovery = scene.open().latest().unwrap().unwrap();
    let records = changes_after(&recovery, recovery.base_version());
    assert!(records.iter().all(|it| leases::is_lease(it) && it.key == "lock"));
    assert_eq!(Vec::from_iter(records.iter().map(|it| it.deadline_ms)), [5_000, 9_000]);
}

#[test]
fn promotion_starts_a_timeline_without_a_gap() {
    let scene = Scene::new(in_memory(Keys::default()));
    scene.archive(5, World::write);
    scene.world.borrow_mut().promotion_version = Some(scene.open().timelines[0].head.end.version);
    (0..2).for_each(|_| scene.archive(8, World::write));
    assert_eq!((scene.open().timelines.len(), scene.world.borrow().reported.last_gap_ms), (2, 0));
}
