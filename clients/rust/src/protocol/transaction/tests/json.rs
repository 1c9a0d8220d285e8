//! Reverse scans and patches in a transaction.

use super::*;
use crate::types::Patch;

fn scan_reverse(driver: &mut Driver, options: ScanOptions, stored: &[&str]) -> Vec<String> {
    let scan = driver.attempt().begin_reverse_scan(options);
    driver.finish_scan(scan, stored, Source::Separate)
}

#[test]
fn limited_reverse_scan_sees_own_writes_and_validates_only_the_range_it_read() {
    let mut driver = Driver::new();
    driver.attempt().add(&Add::new("b", 1));
    driver.attempt().delete("c".into(), Condition::None);
    driver.put("d");
    let items = scan_reverse(&mut driver, ScanOptions::default().limit(3), &["e", "c", "b", "a"]);
    assert_eq!(items, ["e=10", "d=5", "b=11"]);
    assert_eq!(driver.attempt().missing(&["a", "b", "e", "z"].map(bytes)), ["a"]);
    assert_eq!(driver.get("e"), "10");
    driver.returns();
    driver.expect(&["commit b+1 -c d=5 [b,)#3"]);
}

#[test]
fn reverse_scan_with_fewer_items_than_its_limit_validates_the_whole_range() {
    let mut driver = Driver::new();
    assert_eq!(
        scan_reverse(&mut driver, ScanOptions::prefix("g").limit(3), &["g2", "g1"]),
        ["g2=10", "g1=10"]
    );
    driver.returns();
    driver.expect(&["read [g,h)#2"]);
}

#[test]
fn patch_is_a_put_that_checks_the_version_and_keeps_the_deadline() {
    let mut driver = Driver::new();
    let stored = Record::new(r#"{"a":1.50,"b":2}"#.into(), 4);
    driver.attempt().fetched(vec![bytes("k")], vec![Some(stored)], Source::Separate);
    for patch in [r#"{"b":null}"#, r#"{"c":3}"#] {
        driver.attempt().patch(Patch::new("k", patch)).unwrap();
    }
    driver.returns();
    driver.expect(&[&format!("commit k={}~keep@4", text(&bytes(r#"{"a":1.50,"c":3}"#)))]);
}

#[test]
fn patch_of_a_value_that_is_not_json_buffers_nothing() {
    let mut driver = Driver::new();
    driver.attempt().fetched(vec![bytes("k")], vec![Some(Record::new("{".into(), 4))], Source::Separate);
    assert!(matches!(driver.attempt().patch(Patch::new("k", "null")), Err(Error::InvalidRequest(_))));
    let error = driver.attempt().patch(Patch::new("k", "{}")).unwrap_err();
    assert!(matches!(&error, Error::PatchFailed { key, .. } if key == "k"), "{error:?}");
    driver.returns();
    driver.expect(&["done"]);
}

#[test]
fn increments_build_on_the_writes_of_the_attempt_and_fail_at_once() {
    let take =
        || Patch::new("k", "{}").increment(crate::Increment::new("n".parse().unwrap(), -1).at_least(0));
    let mut driver = Driver::new();
    driver.attempt().put("k".into(), r#"{"n":1.5}"#.into(), Condition::None);
    driver.attempt().patch(take()).unwrap();
    assert_eq!(driver.attempt().get(&bytes("k")).unwrap().unwrap().value, r#"{"n":0.5}"#);
    let error = driver.attempt().patch(take()).unwrap_err();
    assert!(matches!(&error, Error::AddFailed { key, .. } if key == "k"), "{error:?}");
    driver.attempt().delete("k".into(), Condition::None);
    let error = driver.attempt().patch(take()).unwrap_err();
    assert!(matches!(error, Error::WriteConditionFailed { current_version: 0, .. }), "{error:?}");
}
