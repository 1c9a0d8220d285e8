//! Deadlines in the write set, and transactions that are fenced by a lock.

use std::time::Duration;

use super::*;
use crate::expiry::Expiry;

const MINUTE: Duration = Duration::from_secs(60);

fn put_expiring(driver: &mut Driver, key: &str, expiry: Expiry) {
    driver.attempt().put_expiring(bytes(key), "5".into(), expiry, Condition::None);
}

fn fetch(driver: &mut Driver, key: &str, record: Option<Record>) {
    driver.attempt().fetched(vec![bytes(key)], vec![record], Source::Separate);
    driver.attempt().get(&bytes(key)).unwrap();
}

fn fenced() -> Driver {
    let transaction = Transaction::new(Timestamp(0), TIMEOUT_MS).fenced("lock".into(), 7);
    Driver { transaction, ..Driver::new() }
}

#[test]
fn add_to_a_key_that_was_read_keeps_its_deadline() {
    let mut driver = Driver::new();
    let deadline = Some(v1::Deadline { at_ms: 9, remaining_ms: 1, lease: false }.into());
    fetch(&mut driver, "expiring", entry(1).map(|record| Record { deadline, ..record }));
    fetch(&mut driver, "missing", None);
    fetch(&mut driver, "plain", entry(1));
    for key in ["expiring", "missing", "plain", "unread"] {
        driver.attempt().add(&Add::new(bytes(key), 1).ttl(MINUTE));
    }
    driver.returns();
    driver.expect(&["commit expiring=11~keep@1 missing=1~60000@0 plain=11@1 unread+1~60000"]);
}

#[test]
fn put_with_keep_ttl_keeps_the_deadline_from_earlier_buffered_writes() {
    let mut driver = Driver::new();
    driver.attempt().add(&Add::new("added", 1));
    fetch(&mut driver, "created", None);
    driver.attempt().add(&Add::new("created", 1).ttl(MINUTE));
    driver.attempt().delete("deleted".into(), Condition::None);
    put_expiring(&mut driver, "expiring", MINUTE.into());
    driver.put("plain");
    for key in ["added", "created", "deleted", "expiring", "plain", "unwritten"] {
        put_expiring(&mut driver, key, Expiry::Keep);
    }
    driver.returns();
    driver.expect(&[
        "commit added=5~keep created=5~60000@0 deleted=5 expiring=5~60000 plain=5 unwritten=5~keep",
    ]);
}

#[test]
fn add_with_a_ttl_takes_earlier_buffered_writes_into_account() {
    let mut driver = Driver::new();
    driver.attempt().delete("deleted".into(), Condition::None);
    put_expiring(&mut driver, "expiring", Expiry::After(2 * MINUTE));
    driver.attempt().add(&Add::new("twice", 1));
    for key in ["deleted", "expiring", "twice"] {
        driver.attempt().add(&Add::new(bytes(key), 1).ttl(MINUTE));
    }
    driver.returns();
    driver.expect(&["commit deleted=1~60000 expiring=6~120000 twice+2"]);
}

#[test]
fn invalid_ttl_fails_the_commit_even_if_overwritten() {
    let mut driver = Driver::new();
    put_expiring(&mut driver, "k", Duration::ZERO.into());
    driver.put("k");
    driver.returns();
    driver.expect(&["INVALID_ARGUMENT"]);
}

#[test]
fn touch_rewrites_only_a_key_that_exists() {
    let mut driver = Driver::new();
    fetch(&mut driver, "k", entry(1));
    fetch(&mut driver, "missing", None);
    let touched = ["k", "missing"].map(|key| driver.attempt().touch(bytes(key), MINUTE.into()));
    assert_eq!(touched, [Ok(true), Ok(false)]);
    driver.returns();
    driver.expect(&["commit k=10~60000@1 missing@0"]);
}

#[test]
fn fenced_transaction_is_not_retried_after_its_lock_is_lost() {
    let mut driver = fenced();
    driver.put("x");
    driver.returns();
    driver.conflict(1);
    driver.expect(&["commit x=5 lock@7", "CONDITION_FAILED"]);
    assert!(matches!(driver.error(), Error::LockLost { key, .. } if key == "lock"));
}

#[test]
fn every_attempt_checks_the_fence() {
    let mut driver = fenced();
    driver.update_x();
    driver.conflict(0);
    driver.respond(Ok(granted(2)));
    driver.update_x();
    driver.expect(&["commit x=5@1 lock@7 price@1", "lock price? x", "run", "commit x=5@2 lock@7 price@2"]);
}

#[test]
fn read_only_transaction_checks_the_fence() {
    let mut driver = fenced();
    driver.get("x");
    driver.returns();
    driver.expect(&["read lock@7 x@1"]);
}

#[test]
fn fenced_transaction_fails_if_it_reads_a_newer_version_of_its_lock() {
    let mut driver = fenced();
    fetch(&mut driver, "lock", entry(8));
    driver.put("x");
    driver.returns();
    assert!(matches!(driver.error(), Error::LockLost { .. }));
}
