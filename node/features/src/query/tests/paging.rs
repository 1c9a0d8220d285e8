//! Validation, cursors, and the bounds on the work and the size of a page.

use krita_node_request::range::query::Query;
use krita_proto::routing::PAGE_BYTES_MAX;

use super::*;
use crate::query::Length::{Long, Short};

#[test]
fn invalid_queries_are_rejected() {
    run(async |fixture| {
        fixture.fill(4, |_| "{}".into()).await;
        let cursor = fixture.page(&v1::Query { items_max: 1, ..all() }).await.unwrap().cursor;
        for query in [
            v1::Query { cursor: cursor.clone(), reverse: true, ..all() },
            v1::Query { cursor: cursor.clone(), prefix: "d".into(), ..all() },
            v1::Query { cursor: cursor.clone(), ..filtered("exists a") },
            v1::Query { filter: Some(v1::Filter::default()), ..all() },
            v1::Query { select: vec![v1::JsonPath::default()], ..all() },
            v1::Query { output: 9, ..all() },
            v1::Query { consistency: 9, ..all() },
            v1::Query { snapshot: Some(v1::MomentReply::default()), ..all() },
            v1::Query { end: vec![b'e'; 5_000].into(), ..all() },
            v1::Query { select: vec![Path::parse("a[]").unwrap().to_wire()], ..all() },
            ordered("a[]", all()),
            ordered("a", all()),
        ] {
            assert_eq!(code(fixture.page(&query).await), Some(ErrorCode::InvalidArgument), "{query:?}");
        }
        assert_eq!(fixture.results(counted(v1::Query { cursor, timeout_ms: 900, ..all() })).await.count, 3);
    });
}

#[test]
fn query_reads_the_intersection_of_its_bounds_and_its_prefix() {
    run(async |fixture| {
        fixture.write(1, ["c", "d/1", "d/2", "d/3", "e"].map(|key| put(key, ""))).await;
        for (start, end, expected) in [
            ("", "", "3 2 1"),
            ("d/2", "f", "3 2"),
            ("a", "d/3", "2 1"),
            ("e", "", ""),
            ("", "c", ""),
            ("d/3", "d/1", ""),
        ] {
            let query = v1::Query { start: start.into(), end: end.into(), reverse: true, ..all() };
            assert_eq!(fixture.keys(query).await, expected, "{start}..{end}");
        }
    });
}

#[test]
fn filter_and_projection_skip_values_that_are_not_json() {
    run(async |fixture| {
        fixture.write(1, [put("d/1", r#"{"a": 1.50, "b": 2}"#), put("d/2", "{"), put("d/3", "[]")]).await;
        assert_eq!(fixture.keys(filtered("not exists c")).await, "1 3");
        let select = v1::Query { select: vec![Path::parse("a").unwrap().to_wire()], ..all() };
        let values: Vec<_> =
            fixture.results(select.clone()).await.items.into_iter().map(|item| item.value).collect();
        assert_eq!(values, [r#"{"a":1.50}"#, "{}"]);
        assert_eq!(fixture.results(counted(select)).await.count, 2);
    });
}

#[test]
fn query_that_matches_nothing_advances_within_each_deadline() {
    run(async |fixture| {
        fixture.fill(2_000, |_| "{}".into()).await;
        fixture.network.latency.set(Duration::from_millis(100));
        let (mut query, mut pages) = (v1::Query { items_max: 1, timeout_ms: 500, ..filtered("a = 1") }, 0);
        while pages == 0 || !query.cursor.is_empty() {
            let began = fixture.context.runtime.now();
            let page = fixture.page(&query).await.unwrap();
            assert!(fixture.context.runtime.now().since(began) < Duration::from_millis(500));
            assert!(page.items.is_empty() && page.cursor != query.cursor && page.shards_scanned == 2);
            (query.cursor, pages) = (page.cursor, pages + 1);
        }
        assert!(pages > 2, "{pages}");
    });
}

#[test]
fn pages_advance_through_deleted_keys() {
    run(async |fixture| {
        let key = |number| Bytes::from(format!("d/{number:05}"));
        fixture.write(1, (0..4_500).map(|number| put(key(number), ""))).await;
        let meta = fixture.replica(1, |replica| replica.checkpoint());
        fixture.context.store().checkpoint(krita_engine::ShardId(1), meta).await.unwrap();
        fixture.write(1, (1..4_499).map(|number| Operation::delete(key(number), Condition::None))).await;
        assert_eq!(fixture.keys(v1::Query { items_max: 1, ..all() }).await, "00000 04499");
        assert_eq!(fixture.keys(v1::Query { reverse: true, ..all() }).await, "04499 00000");
    });
}

#[test]
fn reading_the_last_keys_costs_no_more_than_reading_the_first() {
    run(async |fixture| {
        fixture.fill(1_000, |_| String::new()).await;
        let first = fixture.page(&v1::Query { items_max: 10, ..all() }).await.unwrap();
        let last = fixture.page(&v1::Query { items_max: 10, reverse: true, ..all() }).await.unwrap();
        assert_eq!((keys_of(&first.items)[9], keys_of(&last.items)[9]), ("d/00009", "d/00990"));
        assert!(first.examined == last.examined && last.examined <= 20, "{}", last.examined);
    });
}

#[test]
fn value_larger_than_the_page_limit_gets_a_page_of_its_own() {
    run(async |fixture| {
        let large = vec![b'x'; PAGE_BYTES_MAX + 1];
        fixture.write(1, [put("d/1", "a"), put("d/3", "b")]).await;
        let step = Step::Decide { transaction: fixture.transaction(), others: Vec::new(), above: 0 };
        fixture.step(2, vec![put("d/2", large.clone())], step).await;
        let results = fixture.results(all()).await;
        assert_eq!((keys_of(&results.items), results.pages), (vec!["d/1", "d/2", "d/3"], 3));
        assert!(results.items[1].value == large);
    });
}

#[test]
fn shard_omits_a_value_larger_than_its_share_of_the_page() {
    run(async |fixture| {
        fixture.write(1, [put("d/1", "1"), put("d/2", "1".repeat(600)), put("d/3", "1")]).await;
        for query in [all(), filtered("not exists a")] {
            let prepared = Prepared::unplanned(Query::from_wire(&query).unwrap().into());
            let request = v1::QueryShards {
                query: Some(v1::Query { timeout_ms: 1_000, ..query }),
                positions: vec![v1::QueryPosition { shard: 1, ..Default::default() }],
                items_max: 10,
                bytes_max: 100,
                examined_max: 10,
                ..Default::default()
            };
            let reply = fixture
                .network
                .send(Destination { node: 1, shard: ShardNumber(1) }, request, &prepared, SECOND)
                .await;
            let part = reply.unwrap().shards.remove(0);
            let items: Vec<_> = part.items.iter().map(|item| (item.value.len(), item.omitted)).collect();
            assert_eq!((items, part.examined_to), (vec![(1, false), (0, true)], "d/2".into()));
        }
    });
}

#[test]
fn length_of_a_page_is_predicted_from_earlier_queries_of_its_shape() {
    run(async |fixture| {
        fixture.fill(2_100, |number| format!(r#"{{"a":{number}}}"#)).await;
        let predict = |query| {
            let page = ClientQuery::authorize(&fixture.authorizer, &Caller::Node, &query, TIMEOUT);
            fixture.coordinator.predict(&page.unwrap())
        };
        let narrow = |prefix: &'static str| v1::Query { prefix: prefix.into(), ..filtered("a = 1") };
        assert_eq!(["d/001"; 5].map(narrow).map(predict), [Short, Short, Short, Short, Long]);
        fixture.results(narrow("d/001")).await;
        fixture.results(filtered("a = 1")).await;
        assert_eq!([narrow("d/002"), filtered("a = 77")].map(predict), [Short, Long]);
    });
}
