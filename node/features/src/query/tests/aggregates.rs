//! Aggregations, and the pages that transactions check.

use krita_json::{Aggregation, GROUPS_MAX, Groups};
use krita_node_machine::command::step::KeyRange;

use super::*;

fn sum_by(field: &str) -> Aggregation {
    Aggregation::default().sum(Path::parse("n").unwrap()).group_by(Path::parse(field).unwrap())
}

fn aggregated(aggregation: &Aggregation, query: v1::Query) -> v1::Query {
    v1::Query { aggregation: Some(aggregation.to_wire()), ..counted(query) }
}

impl Fixture {
    /// Merges all pages. Returns each group's count and sum, and the number of pages.
    async fn sums(&self, aggregation: &Aggregation, query: v1::Query) -> (Vec<(u64, String)>, usize) {
        let (mut groups, mut query, mut pages) =
            (Groups::new(aggregation), aggregated(aggregation, query), 0);
        while pages == 0 || !query.cursor.is_empty() {
            let page = self.page(&query).await.expect("the query succeeds");
            groups.merge(&page.aggregates.expect("the page has aggregates")).unwrap();
            (query.cursor, pages) = (page.cursor, pages + 1);
        }
        let sums =
            groups.finish().groups.into_iter().map(|group| (group.count, group.values[0].json.clone()));
        (sums.collect(), pages)
    }

    /// The count and the digest of a page's check.
    async fn summary(&self, query: &v1::Query) -> (u64, u64) {
        let page =
            self.page(&v1::Query { for_check: true, ..query.clone() }).await.expect("the query succeeds");
        page.check.map(|check| (check.keys, check.digest)).expect("the page has a check")
    }
}

#[test]
fn each_key_is_aggregated_once_across_rounds_pages_and_retries() {
    run(async |fixture| {
        fixture.fill(18_000, |number| format!(r#"{{"k":{},"n":0.10}}"#, number % 3)).await;
        // The shards then reach different positions in each round.
        fixture.write(1, (0..2_000).map(|number| put(format!("d/{number:05}x"), "not JSON"))).await;
        fixture.network.latency.set(Duration::from_millis(1_100));
        fixture.network.faults.borrow_mut().extend([false, true]);
        let slow = v1::Query { timeout_ms: 30_000, ..filtered("k < 2") };
        let (sums, pages) = fixture.sums(&sum_by("k"), slow).await;
        assert_eq!(sums, vec![(6_000, "600.00".to_owned()); 2]);
        assert!(pages > 1);
    });
}

#[test]
fn aggregation_fails_above_its_limit() {
    run(async |fixture| {
        let query = aggregated(&sum_by("k"), all());
        fixture.fill(GROUPS_MAX + 1, |number| format!(r#"{{"k":{number}}}"#)).await;
        let failure = fixture.page(&v1::Query { for_check: true, ..query }).await.unwrap_err();
        assert!(
            failure.code == ErrorCode::InvalidArgument && failure.message.contains("groups"),
            "{failure:?}"
        );
    });
}

#[test]
fn check_changes_only_with_the_result() {
    run(async |fixture| {
        fixture.write(1, [put("d/2", r#"{"k":1,"n":1}"#), put("d/4", r#"{"k":1,"n":1}"#)]).await;
        let matches = || filtered("k = 1");
        let first = v1::Query { items_max: 1, ..matches() };
        let queries = [matches(), first, counted(matches()), aggregated(&sum_by("k"), matches())];
        let changed_by = async |shard: u32, key: &'static str, value: &'static str| {
            let mut before = Vec::new();
            for query in &queries {
                before.push(fixture.summary(query).await);
            }
            fixture.write(shard, [put(key, value)]).await;
            let mut changed = Vec::new();
            for (query, before) in queries.iter().zip(before) {
                changed.push(fixture.summary(query).await != before);
            }
            changed
        };
        assert_eq!(changed_by(2, "d/1", r#"{"k":2}"#).await, [false, false, false, false]);
        assert_eq!(changed_by(1, "d/4", r#"{"k":1,"n":1}"#).await, [true, false, false, false]);
        assert_eq!(changed_by(1, "d/4", r#"{"k":1,"n":2}"#).await, [true, false, false, true]);
        assert_eq!(changed_by(2, "d/3", r#"{"k":1}"#).await, [true, false, true, true]);
        assert_eq!(changed_by(2, "d/1", r#"{"k":1}"#).await, [true, true, true, true]);
    });
}

#[test]
fn transaction_reads_its_locked_range_without_waiting_for_its_own_writes() {
    run(async |fixture| {
        fixture.fill(3, |_| String::new()).await;
        let (transaction, ranges) =
            (fixture.transaction(), vec![KeyRange { start: "d/".into(), end: "d0".into() }]);
        let outcome = fixture
            .step(
                1,
                vec![put("d/new", "")],
                Step::PrepareRanges { transaction, ranges, predicates: Vec::new() },
            )
            .await;
        assert!(matches!(outcome, Outcome::Prepared { .. }), "{outcome:?}");
        assert!(fixture.page(&all()).await.is_err(), "another reader waits for the write");
        let query =
            v1::Query { transaction: transaction.number, except_keys: vec!["d/00001".into()], ..all() };
        assert_eq!(fixture.keys(query.clone()).await, "00000 00002");
        let client = Caller::Admin(TokenDigest::of("admin"));
        assert_eq!(code(fixture.page_as(&client, &query).await), Some(ErrorCode::InvalidArgument));
    });
}

#[test]
fn whole_values_sum_counters_and_fail_for_other_values() {
    run(async |fixture| {
        let values = ["9223372036854775807", "-250", "9223372036854775807"];
        fixture.fill(values.len(), |number| values[number].to_owned()).await;
        let total = Aggregation::default().sum(Path::parse(".").unwrap());
        assert_eq!(fixture.sums(&total, all()).await.0, [(3, "18446744073709551364".to_owned())]);
        fixture.fill(1, |_| "12,50".to_owned()).await;
        assert_eq!(code(fixture.page(&aggregated(&total, all())).await), Some(ErrorCode::InvalidArgument));
        assert_eq!(code(fixture.page(&ordered(".", all())).await), Some(ErrorCode::InvalidArgument));
    });
}
