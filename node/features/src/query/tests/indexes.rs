//! Which index a query uses, and that it never changes the result.

use std::collections::BTreeMap;

use krita_json::term_of;
use krita_runtime::sim::Random;

use super::*;

/// Scalars on which an index and a filter could disagree, as JSON text.
fn scalars() -> Vec<String> {
    let long = "x".repeat(400);
    let short = [
        "1",
        "1.0",
        "10e-1",
        "\"1\"",
        "2",
        "-0",
        "0",
        "null",
        "true",
        "9007199254740992",
        "9007199254740993",
    ];
    let long = [format!("\"{long}a\""), format!("\"{long}b\""), format!("1{}1", "0".repeat(900))];
    short.map(str::to_owned).into_iter().chain(long).collect()
}

fn document(random: &Random) -> String {
    let scalars = scalars();
    let scalar = || &scalars[random.index(scalars.len())];
    match random.below(12) {
        0 => format!(r#"{{"a": {}, "a": {}}}"#, scalar(), scalar()),
        1 => format!(r#"{{"b": {}1{}, "a": {}}}"#, "[".repeat(200), "]".repeat(200), scalar()),
        2 => format!(r#"{{"a": [{}]}}"#, scalar()),
        3 => format!(r#"{{"a": {}"#, scalar()),
        4 => format!(r#"{{"b": {}}}"#, scalar()),
        _ => format!(r#"{{"a": {}, "b": {}}}"#, scalar(), random.below(3)),
    }
}

fn filter(random: &Random) -> Filter {
    let scalars = scalars();
    let scalar = || &scalars[random.index(scalars.len())];
    let text = match random.below(8) {
        0 | 1 => format!("a = {}", scalar()),
        2 => format!("a {} {}", ["<", "<=", ">", ">=", "!="][random.index(5)], scalar()),
        3 => format!("a in ({}, {}) and b != 1", scalar(), scalar()),
        4 => format!("a = {} or a > {}", scalar(), scalar()),
        5 => format!("a >= {} and a <= {}", scalar(), scalar()),
        6 => "a starts_with \"xx\"".to_owned(),
        _ => format!("not a = {}", scalar()),
    };
    Filter::parse(&text).unwrap()
}

/// Three generations of writes and deletes leave many stale entries. Requests fail at random, and are so slow that
/// pages end early.
#[test]
fn random_queries_agree_with_a_model_with_and_without_the_index() {
    run(async |fixture| {
        let (random, field) = (Random::new(47), Path::parse("a").unwrap());
        let (key, mut model) = (|number: u64| format!("d/{number:03}"), BTreeMap::new());
        fixture.create_index("d", "a").await;
        for shard in [1, 2, 1, 2, 1, 2] {
            let numbers = (0..300).filter(|number| (number % 3 == 0) == (shard == 1) && random.chance(0.7));
            let writes = numbers.map(|number| match random.chance(0.15) {
                true => {
                    model.remove(&key(number));
                    Operation::delete(key(number).into(), Condition::None)
                }
                false => {
                    put(key(number), model.entry(key(number)).insert_entry(document(&random)).get().clone())
                }
            });
            fixture.write(shard, writes).await;
        }
        for case in 0..150 {
            let (filter, start, end) =
                (filter(&random), key(random.below(60)), key(random.between(200, 320)));
            let (is_ordered, reverse) = (random.chance(0.4), random.chance(0.5));
            let matches =
                model.range(start.clone()..end.clone()).filter(|(_, value)| filter.matches(value.as_bytes()));
            let mut expected: Vec<_> = matches
                .map(|(key, value)| {
                    (term_of(value.as_bytes(), &field).filter(|_| is_ordered), &key[..], value.as_bytes())
                })
                .collect();
            expected.sort_by(|a, b| if reverse { b.cmp(a) } else { a.cmp(b) });
            // Matches without a term come last in either direction. The sort is stable, so the keys keep their order.
            expected.sort_by_key(|(term, ..)| term.is_none());
            let query = v1::Query {
                start: start.into(),
                end: end.into(),
                filter: Some(filter.to_wire()),
                order_by: is_ordered.then(|| field.to_wire()),
                reverse,
                items_max: [3, 20, 0][random.index(3)],
                without_index: !is_ordered && random.chance(0.3),
                timeout_ms: 60_000,
                ..all()
            };
            fixture.network.latency.set(SECOND * random.below(2) as u32);
            fixture.network.faults.replace((0..8).map(|_| random.chance(0.2)).collect());
            let is_matched = |end| {
                let filter = Filter::parse(&format!(r#"a = "{}{end}""#, "x".repeat(400))).unwrap();
                expected.iter().any(|(.., value)| filter.matches(value))
            };
            if is_ordered && is_matched('a') && is_matched('b') {
                assert!(first_failure(&fixture, query).await.message.contains("cannot order"), "case {case}");
                continue;
            }
            let items = fixture.results(query.clone()).await.items;
            let found = items.iter().map(|item| (&item.key[..], &item.value[..]));
            let is_equal = found.eq(expected.iter().map(|(_, key, value)| (key.as_bytes(), *value)));
            assert!(is_equal, "case {case}: {filter}: {:?}", keys_of(&items));
            assert_eq!(
                fixture.results(counted(query)).await.count,
                expected.len() as u64,
                "case {case}: {filter}"
            );
        }
    });
}

/// Follows the cursors of a query that must fail.
async fn first_failure(fixture: &Fixture, mut query: v1::Query) -> Failure {
    loop {
        query.cursor = match fixture.page(&query).await {
            Ok(page) => page.cursor,
            Err(failure) => return failure,
        };
        assert!(!query.cursor.is_empty(), "the query has succeeded");
    }
}

#[test]
fn order_that_a_truncated_term_cannot_decide_is_refused() {
    for (start, end) in [("\"", "\""), ("-0.", "")] {
        run(async move |fixture| {
            fixture.create_index("d/", "a").await;
            let value = |first, last| format!(r#"{{"a": {start}{first}{}{last}{end}}}"#, "5".repeat(700));
            fixture.write(1, [put("d/1", value(2, 1)), put("d/2", value(1, 1))]).await;
            fixture.write(2, [put("d/3", value(2, 1)), put("d/4", value(2, 1))]).await;
            let query = |items_max, reverse| {
                ordered("a", v1::Query { items_max, reverse, output: QueryOutput::Keys.into(), ..all() })
            };
            let is_negative = start == "-0.";
            for items_max in [0, 1] {
                let expected = if is_negative { "1 3 4 2" } else { "2 1 3 4" };
                assert_eq!(fixture.keys(query(items_max, false)).await, expected);
            }

            fixture.write(2, [put("d/5", value(2, 2))]).await;
            for (items_max, reverse) in [(0, false), (0, true), (1, false), (1, true)] {
                let failure = first_failure(&fixture, query(items_max, reverse)).await;
                assert!(failure.message.contains(if reverse { "d/4" } else { "d/5" }), "{failure:?}");
            }
            // A limit of one fails only if that match is among the ties.
            assert_eq!(code(fixture.page(&query(1, !is_negative)).await), Some(ErrorCode::InvalidArgument));
            assert_eq!(keys_of(&fixture.page(&query(1, is_negative)).await.unwrap().items), ["d/2"]);
        });
    }
}

#[test]
fn selective_filters_examine_only_their_matches() {
    run(async |fixture| {
        fixture.create_index("d/", "a").await;
        fixture.fill(3_000, |number| format!(r#"{{"a": {}}}"#, 3_000 - number)).await;
        for (filter, count) in
            [("a = 7", 1), ("a in (1, 2, 0)", 2), ("a > 2900", 100), ("a = 1 and a = 2", 0)]
        {
            let results = fixture.results(filtered(filter)).await;
            assert_eq!(
                (results.count, results.examined, &results.index[..]),
                (count, count, "a"),
                "{filter}"
            );
        }
        let unselective = fixture.page(&v1::Query { items_max: 10, ..filtered("a > 0") }).await.unwrap();
        assert_eq!((unselective.count, unselective.shards_scanned, &unselective.index[..]), (10, 2, ""));
        assert_eq!(fixture.results(counted(filtered("a > 0"))).await.count, 3_000);
    });
}

#[test]
fn stale_index_entry_does_not_duplicate_a_key_in_an_ordered_query() {
    run(async |fixture| {
        fixture.create_index("d/", "a").await;
        fixture.write(1, [put("d/1", r#"{"a": 1}"#), put("d/2", r#"{"a": 2}"#)]).await;
        fixture.write(1, [put("d/1", r#"{"a": 3}"#)]).await;
        assert_eq!(fixture.keys(ordered("a", all())).await, "2 1");
    });
}

#[test]
fn matches_without_a_term_come_last_in_either_direction_and_across_pages() {
    run(async |fixture| {
        fixture.create_instant_index("d/", "a").await;
        let values = ["{}", r#"{"a": 2}"#, r#"{"a": [1]}"#, r#"{"a": null}"#, "text"];
        fixture.fill(values.len(), |number| values[number].to_owned()).await;
        for items_max in [1, 3, 9] {
            let query = v1::Query { items_max, ..ordered("a", all()) };
            assert_eq!(fixture.keys(query.clone()).await, "00003 00001 00000 00002 00004");
            assert_eq!(
                fixture.keys(v1::Query { reverse: true, ..query }).await,
                "00001 00003 00004 00002 00000"
            );
        }
    });
}

#[test]
fn short_listing_finds_the_matches_without_a_term_in_its_compound_index() {
    run(async |fixture| {
        fixture.create_instant_index("d/", "user, created").await;
        let order = |number: usize| match number {
            100 => r#"{"user": 0}"#.to_owned(),
            _ => format!(r#"{{"user": {}, "created": {number}}}"#, number % 50),
        };
        fixture.fill(200, order).await;
        let query = ordered("created", filtered("user = 0"));
        assert_eq!(fixture.keys(query.clone()).await, "00000 00050 00150 00100");
        assert_eq!(fixture.page(&query).await.unwrap().examined, 4);
    });
}

#[test]
fn query_uses_only_an_index_that_covers_its_range_and_all_matches() {
    run(async |fixture| {
        fixture.create_index("d/", "a").await;
        fixture.create_index("d", "b").await;
        fixture.create_index("d/1", "c").await;
        for (filter, index) in [("a = 1 and b = 1", "a"), ("c = 1", ""), ("a = 1 or b = 1", "")] {
            assert_eq!(fixture.results(filtered(filter)).await.index, index, "{filter}");
        }
    });
}

#[test]
fn shard_with_an_incomplete_index_uses_a_scan_and_rejects_ordered_queries() {
    run(async |fixture| {
        let index = fixture.declare_index("d/", "a");
        fixture.build_index(1, &index, Vec::new()).await;
        fixture.fill(2, |_| r#"{"a": 1}"#.into()).await;
        fixture.step(2, Vec::new(), Step::Index(IndexStep::Add(index))).await;
        let page = fixture.page(&filtered("a = 1")).await.unwrap();
        assert_eq!((page.count, page.shards_scanned, &page.index[..]), (2, 1, "a"));
        assert_eq!(code(fixture.page(&ordered("a", all())).await), Some(ErrorCode::NotReady));
    });
}

#[test]
fn node_with_old_metadata_orders_by_a_new_index() {
    run(async |fixture| {
        fixture.create_index("d/", "a").await;
        fixture.fill(2, |number| format!(r#"{{"a": -{number}}}"#)).await;
        fixture.change_metadata(|state| state.indexes = Default::default());
        assert_eq!(fixture.keys(ordered("a", all())).await, "00001 00000");
    });
}

#[test]
fn token_cannot_query_beyond_its_prefix() {
    run(async |fixture| {
        let caller = fixture.authorizer.authenticate("narrow").unwrap();
        assert_eq!(code(fixture.page_as(&caller, &counted(all())).await), Some(ErrorCode::PermissionDenied));
    });
}
