//! Scenarios for how a transaction spends its time, and for the errors that end it.

use super::*;

#[test]
fn contention_timeout_is_not_reported_as_a_failed_write_condition() {
    let mut driver = Driver::new();
    driver.attempt().put("receipt".into(), "5".into(), Condition::IfVersion(0));
    driver.update_x();
    driver.now = Timestamp(TIMEOUT_MS);
    driver.conflict(1);
    assert!(matches!(driver.error(), Error::Contention(_)));
}

#[test]
fn transaction_is_retried_with_locks_after_a_slow_commit_conflicts() {
    let mut driver = Driver::new();
    driver.now = Timestamp(5);
    driver.update_x();
    driver.now = Timestamp(5_100);
    driver.conflict(0);
    driver.expect(&["commit x=5@1 price@1", "lock price? x"]);
}

#[test]
fn lock_wait_is_not_counted_as_the_functions_time() {
    let mut driver = Driver::new();
    let mut plan = driver.decide(|t, context| t.plan_get(0, &[bytes("x")], Intent::Update, context)).unwrap();
    assert!(driver.decide(|t, context| t.next_lock(0, &mut plan, context)).unwrap().is_some());
    driver.now = Timestamp(5_100);
    driver.transaction.lock_received(0, &mut plan, Ok(granted(1))).unwrap();
    driver.update_x();
    driver.conflict(1);
    driver.expect(&["commit x=5@2 price@1", "release", "lock price? x"]);
}

#[test]
fn lock_request_to_an_unreachable_shard_is_not_reported_as_contention() {
    let mut driver = Driver::after_conflict();
    driver.reject(ErrorCode::DeadlineExceeded, 0);
    driver.expect(&["release", "DEADLINE_EXCEEDED"]);
}

#[test]
fn read_of_an_unreachable_shard_is_not_reported_as_contention() {
    let mut driver = Driver::after_conflict();
    driver.respond(Ok(granted(2)));
    driver.get("price");
    driver.get("x");
    driver.now = Timestamp(TIMEOUT_MS);
    let error = Error::new(ErrorCode::DeadlineExceeded, "the request timed out");
    assert_eq!(driver.transaction.read_failed(1, error.clone(), driver.now), error);
    driver.fails();
    assert_eq!(driver.error(), error);
}

#[test]
fn denied_snapshots_are_not_requested_again() {
    let mut driver = Driver::new();
    let report = |driver: &mut Driver| {
        driver.scan(ScanOptions::prefix("a"), &[], Source::Separate);
        driver.scan(ScanOptions::prefix("g"), &[], Source::Separate);
        driver.returns();
        driver.conflict(0);
    };
    report(&mut driver);
    for _ in 0..2 {
        driver.step(|t, context| t.snapshot_taken(Err(Error::new(ErrorCode::PermissionDenied, "")), context));
    }
    driver.expect(&["read [a,b)#0 [g,h)#0", "snapshot [,)", "snapshot [a,h)", "run"]);
    report(&mut driver);
    driver.expect(&["read [a,b)#0 [g,h)#0", "sleep", "run"]);
}

#[test]
fn error_suggests_add_only_if_a_key_is_read_and_written() {
    let advises = |exchange: &Exchange| lock_timeout(exchange).to_string().contains(ADD_ADVICE);
    assert!(!advises(&Exchange::atomic_read(&[bytes("x")]).unwrap()));
    let mut driver = Driver::new();
    driver.attempt().add(&Add::new("x", 1));
    driver.returns();
    assert!(!advises(driver.last.as_ref().unwrap()));
    driver.restart();
    driver.update_x();
    assert!(advises(driver.last.as_ref().unwrap()));
}
