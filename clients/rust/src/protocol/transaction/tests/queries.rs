//! Queries, counts and aggregates in a transaction.

use krita_json::{Aggregation, Filter, Path};
use prost::Message as _;

use super::*;
use crate::query::Query;

fn open_orders() -> Query {
    Query::prefix("o").filter(Filter::parse("open = true").unwrap())
}

/// A page with these items. It is checked to the end of the range unless it has a cursor.
fn page(items: &[(&str, &str)], cursor: &str) -> v1::QueryReply {
    let item = |(key, value): &(&str, &str)| v1::ScanItem {
        key: bytes(key),
        value: bytes(value),
        version: 3,
        ..Default::default()
    };
    let (keys, items_max) = (items.len() as u64, if cursor.is_empty() { 0 } else { items.len() as u32 });
    let query = v1::Query { items_max, reverse: true, ..Default::default() }.encode_to_vec().into();
    v1::QueryReply {
        items: items.iter().map(item).collect(),
        cursor: cursor.to_owned(),
        count: keys,
        check: Some(v1::OperationCheckRange { start: bytes("o"), end: bytes("p"), keys, digest: 5, query }),
        ..Default::default()
    }
}

fn complete(driver: &mut Driver, query: Query, kind: &QueryKind, pages: Vec<v1::QueryReply>) -> QueryRead {
    let mut read = driver.attempt().begin_query(query, kind).unwrap();
    for page in pages {
        assert!(read.request().unwrap().unwrap().for_check);
        read.received(page).unwrap();
    }
    assert_eq!(read.request().unwrap(), None);
    driver.attempt().end_query(&read, Source::Separate).unwrap();
    read
}

fn write_orders(driver: &mut Driver) {
    driver.attempt().put(bytes("o1"), bytes(r#"{"open":true,"n":5,"id":1}"#), Condition::None);
    driver.attempt().put(bytes("o2"), bytes(r#"{"open":false,"n":1}"#), Condition::None);
    driver.attempt().delete(bytes("o3"), Condition::None);
    driver.put("p");
}

#[test]
fn own_write_of_a_long_string_is_ordered_by_all_of_it() {
    let value = |last| format!(r#"{{"n":"{}{last}"}}"#, "x".repeat(400));
    let mut driver = Driver::new();
    driver.attempt().put(bytes("o1"), value('b').into(), Condition::None);
    let query = Query::prefix("o").order_by(Path::parse("n").unwrap());
    let stored = page(&[("o2", value('a').as_str())], "");
    let items = complete(&mut driver, query, &QueryKind::Items, vec![stored]).into_items();
    assert_eq!(items.into_iter().map(|(key, _)| key).collect::<Vec<_>>(), ["o2", "o1"]);
}

#[test]
fn own_writes_are_filtered_ordered_and_projected_with_the_stored_matches() {
    let mut driver = Driver::new();
    write_orders(&mut driver);
    let field = |name| Path::parse(name).unwrap();
    let query = open_orders().order_by(field("n")).select([field("id")]).limit(2);
    let request = driver.attempt().begin_query(query.clone(), &QueryKind::Items).unwrap().request();
    assert_eq!(request.unwrap().unwrap().except_keys, ["o1", "o2", "o3"]);
    let stored = page(&[("o8", r#"{"open":true,"n":4,"id":8}"#), ("o7", r#"{"open":true,"n":6}"#)], "more");
    let items = complete(&mut driver, query, &QueryKind::Items, vec![stored]).into_items();
    let expected = [("o8", r#"{"id":8}"#, 3), ("o1", r#"{"id":1}"#, 0)];
    assert_eq!(items, expected.map(|(key, value, version)| (bytes(key), Record::new(bytes(value), version))));
}

#[test]
fn counts_and_aggregates_add_the_own_matches() {
    let mut driver = Driver::new();
    write_orders(&mut driver);
    let stored = v1::QueryReply { count: 2, aggregates: Some(v1::Aggregates::default()), ..page(&[], "") };
    assert_eq!(complete(&mut driver, open_orders(), &QueryKind::Count, vec![stored.clone()]).count(), 3);
    let sum = QueryKind::Aggregate(Aggregation::default().sum(Path::parse("n").unwrap()));
    let result = complete(&mut driver, open_orders(), &sum, vec![stored]).into_aggregates();
    assert_eq!(result.groups[0].values[0].json, "5");
    assert!(driver.attempt().begin_query(open_orders().after("cursor"), &QueryKind::Items).is_err());
}

#[test]
fn commit_checks_all_pages_together_and_a_retry_locks_the_range() {
    for (query, last_cursor, compared) in [(open_orders(), "", 0), (open_orders().limit(2), "b", 2)] {
        let mut driver = Driver::new();
        let pages = vec![page(&[("o1", "")], "a"), page(&[("o2", "")], last_cursor)];
        complete(&mut driver, query, &QueryKind::Items, pages);
        driver.put("x");
        driver.returns();
        driver.expect(&["commit x=5 [o,p)#2"]);
        let (_, Request::Transact(commit)) = driver.request() else { panic!("not a commit") };
        let Some(Wire::CheckRange(check)) = &commit.operations[1].operation else { panic!("not a check") };
        assert_eq!((check.digest, v1::Query::decode(check.query.clone()).unwrap().items_max), (10, compared));
        driver.conflict(1);
        driver.expect(&["lock [o,p)"]);
    }
}

#[test]
fn filtered_query_locks_its_matches_from_the_second_conflict() {
    let mut driver = Driver::new();
    let mut reply = page(&[], "");
    let query =
        v1::Query { filter: open_orders().filter.as_ref().map(Filter::to_wire), ..Default::default() };
    reply.check.as_mut().unwrap().query = query.encode_to_vec().into();
    for expected in [&[][..], &["lock [o,p)#0 [o,p)"][..]] {
        complete(&mut driver, open_orders(), &QueryKind::Count, vec![reply.clone()]);
        driver.put("x");
        driver.returns();
        driver.conflict(1);
        assert!(!driver.log.iter().any(|line| line.starts_with("lock")), "{:?}", driver.log);
        driver.log.clear();
        let number = driver.number;
        let read = driver.attempt().begin_query(open_orders(), &QueryKind::Count).unwrap();
        let mut plan = driver.decide(|t, context| t.plan_query(number, &read, context)).unwrap();
        while let Some(exchange) =
            driver.decide(|t, context| t.next_lock(number, &mut plan, context)).unwrap()
        {
            driver.sent(exchange);
            let rejection = crate::Error::new(crate::ErrorCode::InvalidArgument, "only gets");
            driver.transaction.lock_received(number, &mut plan, Err(rejection)).unwrap();
        }
        driver.expect(expected);
    }
}

#[test]
fn node_that_returns_no_check_fails_the_query() {
    let mut read = Driver::new().attempt().begin_query(open_orders(), &QueryKind::Count).unwrap();
    assert!(
        read.received(v1::QueryReply::default()).is_err_and(|it| it.code() == crate::ErrorCode::Internal)
    );
}
