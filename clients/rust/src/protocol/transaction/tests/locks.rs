//! Tests of the locks that a transaction takes after a conflict, or on hot keys.

use super::*;

#[test]
fn attempt_after_a_conflict_takes_locks_and_commits_as_their_owner() {
    let mut driver = Driver::after_conflict();
    let first = driver.lock_request().owner.unwrap();
    assert_eq!(first.began_ms, 0);
    driver.respond(Ok(granted(2)));
    driver.get("new");
    assert_eq!(driver.lock_request().owner, Some(v1::LockOwner { began_ms: BEGAN_MS, ..first }));
    driver.get("x");
    driver.put("x");
    driver.returns();
    let (_, Request::Transact(commit)) = driver.request() else { panic!("not a commit") };
    assert_eq!(commit.lock_owner, Some(v1::LockOwner { began_ms: BEGAN_MS, ..first }));
    driver.succeed();
    driver.expect(&["run", "lock new?", "commit x=5@2 new@2", "done"]);
}

#[test]
fn retry_gets_a_longer_lease_and_keeps_its_priority_from_the_third_conflict() {
    let mut driver = Driver::after_conflict();
    let first = driver.lock_request();
    driver.respond(Ok(granted(2)));
    driver.now = Timestamp(1_500);
    driver.update_x();
    driver.conflict(0);
    driver.expect(&["run", "commit x=5@2 price@2", "release", "lock price? x"]);
    let second = driver.lock_request();
    assert_eq!((first.lease_ms, second.lease_ms, second.owner.unwrap().began_ms), (1_000, 4_000, 0));
    assert_ne!(first.owner.unwrap().id, second.owner.unwrap().id);
    driver.respond(Ok(granted(2)));
    driver.update_x();
    driver.conflict(0);
    assert_eq!(driver.lock_request().owner.unwrap().began_ms, BEGAN_MS);
}

#[test]
fn ranges_are_locked_on_every_shard_in_ascending_order() {
    let mut driver = Driver { ring: Ring::plain(3), ..Driver::new() };
    driver.scan(ScanOptions::prefix("g"), &[], Source::Separate);
    driver.put("g1");
    driver.returns();
    driver.conflict(1);
    for shard in 1..=3 {
        assert_eq!(driver.request().0, shard);
        driver.respond(Ok(granted(0)));
    }
    driver.expect(&["commit g1=5 [g,h)#0", "lock [g,h)", "lock [g,h)", "lock [g,h)", "run"]);
}

#[test]
fn range_locks_on_many_shards_can_be_sent_together_once_the_priority_is_known() {
    let mut driver = Driver { ring: Ring::plain(16), ..Driver::new() };
    driver.scan(ScanOptions::prefix("g"), &[], Source::Separate);
    driver.put("g1");
    driver.returns();
    driver.conflict(1);
    assert!(driver.transaction.upcoming_locks(None).is_empty());
    driver.respond(Ok(granted(0)));
    let upcoming = driver.transaction.upcoming_locks(None);
    assert_eq!(upcoming.len(), 14);
    for exchange in upcoming {
        driver.respond(Ok(granted(0)));
        assert_eq!(driver.last, Some(exchange));
    }
}

#[test]
fn range_lock_is_requested_once_per_shard_and_survives_a_split() {
    let ring = Ring::new(64, vec![(0, 7), (1 << 63, 3)]).unwrap();
    let mut driver = Driver { ring, ..Driver::new() };
    driver.scan(ScanOptions::prefix("g"), &[], Source::Separate);
    driver.put("g1");
    driver.returns();
    driver.conflict(1);
    driver.respond(Ok(granted(0)));
    let (33, Request::Batch(second)) = driver.request() else { panic!("not a lock request for slice 33") };
    assert_eq!(second.hash_range, Some(v1::HashRange { first: 1 << 63, last: u64::MAX }));
    driver.respond(Err(Error::new(ErrorCode::RangeMoved, "the shard has split")));
    driver.expect(&["commit g1=5 [g,h)#0", "lock [g,h)", "lock [g,h)", "run"]);
}

#[test]
fn locks_on_shards_outside_the_commit_are_released() {
    let mut driver = Driver { ring: Ring::plain(64), ..Driver::new() };
    assert_ne!(slice_of(b"x", 64), slice_of(b"price", 64));
    driver.update_x();
    driver.conflict(0);
    driver.respond(Ok(granted(1)));
    driver.respond(Ok(granted(1)));
    driver.log.clear();
    driver.get("x");
    driver.put("x");
    driver.returns();
    driver.succeed();
    driver.expect(&["commit x=5@2", "release", "done"]);
    assert_eq!(driver.request().0, slice_of(b"price", 64));
}

#[test]
fn abandoned_transaction_releases_a_lock_that_is_in_flight() {
    let mut driver = Driver::after_conflict();
    driver.transaction.abandon();
    assert_eq!(driver.transaction.take_releases().len(), 1);
}

#[test]
fn rejected_lock_request_needs_a_release_only_after_a_grant() {
    for grants in [0, 1] {
        let mut driver = Driver::new();
        if grants == 1 {
            driver.read("price", Intent::Update).unwrap();
        }
        let mut plan =
            driver.decide(|t, context| t.plan_get(0, &[bytes("x")], Intent::Update, context)).unwrap();
        let request = driver.decide(|t, context| t.next_lock(0, &mut plan, context)).unwrap().unwrap();
        assert!(driver.transaction.lock_received(0, &mut plan, Err(lock_timeout(&request))).is_err());
        driver.transaction.abandon();
        assert_eq!(driver.transaction.take_releases().len(), grants);
    }
}

#[test]
fn denied_shared_lock_is_not_requested_again() {
    let mut driver = Driver::after_conflict();
    driver.reject(ErrorCode::PermissionDenied, 0);
    driver.respond(Ok(granted(1)));
    driver.reject(ErrorCode::PermissionDenied, 0);
    driver.update_x();
    driver.expect(&["lock x", "lock price?", "run", "commit x=5@2 price@1"]);
    driver.conflict(0);
    assert_eq!(driver.log.last().unwrap(), "lock x");
}

/// Plays a first attempt that updates `keys` and conflicts on the one at `position`. Then denies each request that
/// locks a key under `ledger`.
fn deny_the_ledger(keys: &[String], position: u32) -> Driver {
    let mut driver = Driver::new();
    for key in keys {
        driver.get(key);
        driver.put(key);
    }
    driver.returns();
    driver.conflict(position);
    while let Some(request) = driver.log.last().filter(|line| line.starts_with("lock ")) {
        match (request.contains("ledger"), request.split(' ').count() - 1) {
            (true, _) => driver.reject(ErrorCode::PermissionDenied, 0),
            (false, count) => driver.respond(Ok(granted(count))),
        }
    }
    driver
}

#[test]
fn denied_exclusive_lock_costs_only_that_lock() {
    let driver = deny_the_ledger(&["account", "ledger", "total"].map(String::from), 0);
    let expected = [
        "lock account ledger total",
        "lock account",
        "lock ledger total",
        "lock ledger",
        "lock total",
        "run",
    ];
    assert_eq!(driver.log[1..], expected);
}

#[test]
fn search_for_denied_locks_is_bounded() {
    let driver = deny_the_ledger(&(0..500).map(|number| format!("ledger{number}")).collect::<Vec<_>>(), 0);
    // The 33rd denial ends the search.
    assert_eq!(driver.log.iter().filter(|line| line.starts_with("lock ")).count(), 33);
}

#[test]
fn key_that_conflicted_is_locked_despite_many_denials() {
    let mut keys: Vec<String> = (10..50).map(|number| format!("ledger{number}")).collect();
    keys.push("total".to_owned());
    let driver = deny_the_ledger(&keys, 40);
    assert_eq!(driver.log[driver.log.len() - 2..], ["lock total", "run"]);
}

#[test]
fn transaction_backs_off_if_the_cluster_does_not_support_locks() {
    let mut driver = Driver::after_conflict();
    driver.respond(Ok(Response::Batch(v1::BatchReply { results: results(2), ..Default::default() })));
    driver.update_x();
    driver.conflict(0);
    driver.expect(&["run", "commit x=5@2 price@2", "sleep", "run"]);
}

#[test]
fn lock_of_a_read_for_update_is_released_if_the_function_fails() {
    let mut driver = Driver::new();
    driver.read("x", Intent::Update).unwrap();
    driver.read("x", Intent::Update).unwrap();
    driver.fails();
    driver.expect(&["lock x", "release", "done"]);
}

#[test]
fn recently_contended_key_is_locked_in_the_first_attempt() {
    let mut driver = Driver::after_conflict();
    driver.restart();
    driver.now = Timestamp(1_500);
    driver.update_x();
    driver.expect(&["lock x", "commit x=5@2 price@1"]);
    for (now, expected) in [(3_000, &["lock x"][..]), (3_500, &[])] {
        driver.now = Timestamp(now);
        driver.restart();
        driver.get("x");
        driver.expect(expected);
    }
}

#[test]
fn large_read_does_not_lock_hot_keys() {
    let mut driver = Driver::after_conflict();
    driver.restart();
    let keys: Vec<_> = (0..16_u32).map(|number| number.to_string().into()).chain([bytes("x")]).collect();
    let mut plan = driver.decide(|t, context| t.plan_get(0, &keys, Intent::Read, context)).unwrap();
    assert_eq!(driver.decide(|t, context| t.next_lock(0, &mut plan, context)), Ok(None));
}

#[test]
fn hot_key_that_was_only_read_is_no_longer_locked() {
    let mut driver = Driver::after_conflict();
    for expected in [&["lock x", "release", "done"][..], &["done"]] {
        driver.restart();
        driver.get("x");
        driver.returns();
        driver.expect(expected);
    }
}

fn driver_with_tags() -> Driver {
    let ring = Ring::plain(3).with_placement(krita_proto::placement::KeyPlacement::HashTag);
    Driver { ring, ..Driver::new() }
}

#[test]
fn range_inside_a_tag_is_locked_only_on_its_shard() {
    let mut driver = driver_with_tags();
    driver.scan(ScanOptions::prefix("{t}g"), &[], Source::Separate);
    driver.put("{t}g1");
    driver.returns();
    driver.conflict(1);
    assert_eq!(driver.request().0, driver.ring.slice_of(b"{t}"));
    driver.respond(Ok(granted(0)));
    driver.expect(&["commit {t}g1=5 [{t}g,{t}h)#0", "lock [{t}g,{t}h)", "run"]);
}

#[test]
fn reader_inside_a_tag_is_retried_without_a_snapshot_of_all_shards() {
    let mut driver = driver_with_tags();
    driver.scan(ScanOptions::prefix("g{t}a"), &["g{t}a1"], Source::Separate);
    driver.returns();
    driver.conflict(0);
    driver.expect(&["read [g{t}a,g{t}b)#1", "snapshot [g{t}a,g{t}b)"]);

    driver.restart();
    driver.get("c{t}");
    driver.scan(ScanOptions::prefix("g{t}a"), &["g{t}a1"], Source::Separate);
    driver.returns();
    driver.conflict(1);
    driver.expect(&["read c{t}@1 [g{t}a,g{t}b)#1", "lock c{t}? [g{t}a,g{t}b)"]);
}

#[test]
fn outage_releases_the_locks_once_and_the_commit_still_validates_the_reads() {
    let mut driver = Driver::after_conflict();
    driver.respond(Ok(granted(2)));
    for releases in [1, 0] {
        driver.transaction.yield_locks();
        assert_eq!(driver.transaction.take_releases().len(), releases);
    }
    driver.update_x();
    driver.succeed();
    driver.expect(&["run", "commit x=5@2 price@2", "done"]);
}
