//! How shards choose among indexes: the work of typical and of adverse queries, and what `explain` says about it.

use krita_json::{IndexFields, TermKind, Uniqueness};
use krita_node_machine::indexes::Scope;
use krita_node_metadata::indexes::IndexCatalog;

use super::*;

impl Fixture {
    /// Declares an index with instant terms, which no shard has yet. Its name consists of its fields.
    fn declare_instant_index(&self, prefix: &'static str, fields: &str) -> NamedIndex {
        self.declare_with_scope(prefix, fields, Scope::All)
    }

    /// Like [`Self::create_instant_index`].
    pub(super) async fn create_index_per_tag(&self, prefix: &'static str, fields: &str) -> NamedIndex {
        let index = self.declare_with_scope(prefix, fields, Scope::Tags);
        for shard in SHARDS {
            self.build_index(shard, &index.definition, Vec::new()).await;
        }
        index
    }

    pub(super) fn declare_with_scope(&self, prefix: &'static str, fields: &str, scope: Scope) -> NamedIndex {
        self.declare_with(prefix, fields, scope, Uniqueness::None)
    }

    /// Like [`Self::create_index_per_tag`], for an index whose entries writes can probe. Nothing enforces it.
    pub(super) async fn create_probed_index(&self, prefix: &'static str, fields: &str) -> NamedIndex {
        let index = self.declare_with(prefix, fields, Scope::Tags, Uniqueness::PerTag);
        for shard in SHARDS {
            self.build_index(shard, &index.definition, Vec::new()).await;
        }
        index
    }

    fn declare_with(
        &self,
        prefix: &'static str,
        fields: &str,
        scope: Scope,
        unique: Uniqueness,
    ) -> NamedIndex {
        let name = fields.replace(", ", "_").replace("[]", "");
        let fields = IndexFields::new(TermKind::Instant, Path::parse_list(fields).unwrap()).unwrap();
        let definition = Definition { id: IndexId(1), prefix: prefix.into(), fields, unique, scope };
        let index = NamedIndex { name, definition };
        self.change_metadata(|state| assert!(state.indexes.create(&index).is_ok()));
        let index = self.context.meta.state().as_ref().unwrap().indexes().named(&index.name).unwrap().clone();
        self.network.indexes.borrow_mut().push(index.clone());
        index
    }

    /// Creates an index with instant terms on an empty prefix.
    pub(super) async fn create_instant_index(&self, prefix: &'static str, fields: &str) -> NamedIndex {
        let index = self.declare_instant_index(prefix, fields);
        for shard in SHARDS {
            self.build_index(shard, &index.definition, Vec::new()).await;
        }
        index
    }

    /// Lets queries see only these indexes, which must be in the order of their creation. The shards keep all.
    pub(super) fn show_indexes<'a>(&self, indexes: impl IntoIterator<Item = &'a NamedIndex>) {
        let mut catalog = IndexCatalog::default();
        indexes.into_iter().for_each(|index| assert!(catalog.create(index).is_ok()));
        self.network.indexes.replace(catalog.all().to_vec());
        self.change_metadata(|state| state.indexes = catalog);
    }

    /// The last 100 orders are open, and each of 20 users has every 20th order.
    async fn fill_orders(&self, count: usize) {
        let status = |number| if number + 100 >= count { "open" } else { "paid" };
        let order = |number: usize| {
            format!(r#"{{"status": "{}", "user": {}, "created": {number}}}"#, status(number), number % 20)
        };
        self.fill(count, order).await;
    }
}

fn limited(items_max: u32, query: v1::Query) -> v1::Query {
    v1::Query { items_max, ..query }
}

fn reversed(query: v1::Query) -> v1::Query {
    v1::Query { reverse: true, ..query }
}

#[test]
fn compound_index_examines_little_more_than_the_limit_beside_other_indexes() {
    run(async |fixture| {
        for fields in ["status", "user", "created", "status, created", "user, created"] {
            fixture.create_instant_index("d/", fields).await;
        }
        fixture.fill_orders(2_000).await;
        let open =
            fixture.page(&limited(50, ordered("created", filtered(r#"status = "open""#)))).await.unwrap();
        assert_eq!((keys_of(&open.items)[49], &open.index[..]), ("d/01949", "status_created"));
        assert!(open.examined <= 100 && open.suggested_index.is_empty(), "{open:?}");
        assert!(
            open.plan.starts_with("2 shards followed the entries of the index status_created"),
            "{}",
            open.plan
        );
        let last = limited(20, reversed(ordered("created", filtered("user in (7, 8)"))));
        let last = fixture.page(&last).await.unwrap();
        assert_eq!(
            (&keys_of(&last.items)[..2], &last.index[..]),
            (&["d/01988", "d/01987"][..], "user_created")
        );
        assert!(last.examined <= 40, "{}", last.examined);
    });
}

#[test]
fn matches_at_the_far_end_of_the_order_are_sorted_instead() {
    run(async |fixture| {
        for fields in ["status", "created"] {
            fixture.create_instant_index("d/", fields).await;
        }
        fixture.fill_orders(4_000).await;
        let query = limited(10, ordered("created", filtered(r#"status = "open""#)));
        let first = fixture.page(&query).await.unwrap();
        assert_eq!((keys_of(&first.items)[0], &first.index[..]), ("d/03900", "status"));
        assert!(first.examined <= 250 && first.plan.contains("sorted"), "{first:?}");
        let advice = "kritactl index create d_by_status_created --prefix d/ --fields status,created";
        assert_eq!(first.suggested_index, advice);
        // At the near end, following the order is cheaper than any sorting.
        let last = fixture.page(&reversed(query)).await.unwrap();
        assert!(last.examined <= 20 && last.index == "created", "{last:?}");
    });
}

#[test]
fn narrow_range_is_preferred_to_a_common_value_unless_the_query_names_an_index() {
    run(async |fixture| {
        for fields in ["status", "created"] {
            fixture.create_instant_index("d/", fields).await;
        }
        fixture.fill_orders(2_000).await;
        let query = filtered(r#"status = "paid" and created > 1000 and created <= 1050"#);
        for query in [query.clone(), counted(query.clone())] {
            let results = fixture.results(query).await;
            assert_eq!((results.count, results.examined, &results.index[..]), (50, 50, "created"));
        }
        let named = |name: &str| v1::Query { index: name.into(), ..query.clone() };
        let results = fixture.results(named("status")).await;
        assert_eq!((results.count, results.examined, &results.index[..]), (50, 1_900, "status"));
        let unusable = v1::Query { index: "status".into(), ..filtered("user = 1") };
        for query in [named("missing"), unusable, v1::Query { without_index: true, ..named("status") }] {
            assert_eq!(code(fixture.page(&query).await), Some(ErrorCode::InvalidArgument));
        }
    });
}

#[test]
fn paging_through_a_wide_range_costs_no_more_than_a_scan() {
    run(async |fixture| {
        fixture.create_instant_index("d/", "a").await;
        fixture.fill(4_000, |number| format!(r#"{{"a": {}}}"#, number * 37 % 101)).await;
        let query = limited(20, filtered("a < 10"));
        let scanned = fixture.results(v1::Query { without_index: true, ..query.clone() }).await;
        let indexed = fixture.results(query).await;
        assert_eq!(indexed.items, scanned.items);
        assert!(
            indexed.examined <= scanned.examined * 5 / 4,
            "{} and {}",
            indexed.examined,
            scanned.examined
        );
    });
}

#[test]
fn index_full_of_stale_entries_loses_to_the_scan() {
    run(async |fixture| {
        fixture.create_instant_index("d/", "a").await;
        fixture.fill(1_000, |_| r#"{"a": 1}"#.into()).await;
        for (first, shard) in SHARDS.into_iter().enumerate() {
            let keys = (first..980).step_by(2).map(|number| Bytes::from(format!("d/{number:05}")));
            fixture.write(shard, keys.map(|key| Operation::delete(key, Condition::None))).await;
        }
        let results = fixture.results(filtered("a = 1")).await;
        assert!(results.count == 20 && results.examined <= 50, "{results:?}");
    });
}

#[test]
fn keys_that_share_a_term_are_in_key_order_however_many_they_are() {
    run(async |fixture| {
        fixture.create_instant_index("d/", "a, b").await;
        // Long keys make the second group too large to sort.
        let key = |number: usize| format!("d/{number:04}{}", "x".repeat(2_000));
        let group = |number: usize| match number % 100 {
            0 => 1,
            1 => 3,
            _ => 2,
        };
        for first in (0..600).step_by(100) {
            let value = |number| format!(r#"{{"a": {}, "b": -{number}}}"#, group(number));
            fixture.write(1, (first..first + 100).map(|number| put(key(number), value(number)))).await;
        }
        let mut expected: Vec<usize> = (0..600).collect();
        expected.sort_by_key(|number| group(*number));
        let query = v1::Query { index: "a_b".into(), ..limited(250, ordered("a", all())) };
        for query in [query.clone(), reversed(query)] {
            let items = fixture.results(query).await.items;
            assert!(items.iter().map(|item| item.key.clone()).eq(expected.iter().map(|number| key(*number))));
            expected.reverse();
        }
    });
}

#[test]
fn token_with_a_part_of_the_prefix_learns_nothing_about_other_keys() {
    run(async |fixture| {
        fixture.create_instant_index("d/", "a").await;
        let value = |number: usize| format!(r#"{{"a": {number}}}"#);
        fixture.write(1, (0..300).map(|number| put(format!("d/1{number:03}"), value(number * 5)))).await;
        fixture.write(1, (0..1_500).map(|number| put(format!("d/2{number:04}"), value(number)))).await;
        // Pages end early, wherever the shard has got to.
        fixture.network.latency.set(SECOND);
        let caller = fixture.authorizer.authenticate("narrow").unwrap();
        let query = limited(7, ordered("a", filtered("not a < 1000")));
        let (mut query, mut count) = (v1::Query { prefix: "d/1".into(), timeout_ms: 60_000, ..query }, 0);
        loop {
            let page = fixture.page_as(&caller, &query).await.unwrap();
            assert_eq!((page.examined, &page.index[..], &page.suggested_index[..]), (page.count, "a", ""));
            count += page.count;
            if page.cursor.is_empty() {
                break;
            }
            query.cursor = page.cursor;
            let next = ClientQuery::authorize(&fixture.authorizer, &caller, &query, TIMEOUT).unwrap();
            let sort_key = next.start.to_wire();
            // Among the matches without a term, a marker of one byte precedes the key.
            let key = krita_json::Term::split(&sort_key).map_or(&sort_key[1..], |(_, key)| key);
            assert!(key.starts_with(b"d/1"), "{sort_key:?}");
        }
        assert_eq!(count, 100);
    });
}

#[test]
fn all_shards_order_by_text_until_all_have_instant_terms_and_a_cursor_keeps_its_order() {
    run(async |fixture| {
        fixture.create_index("d/", "t").await;
        let instants = fixture.declare_instant_index("d/", "t, u");
        fixture.build_index(1, &instants.definition, Vec::new()).await;
        let times = ["12:00:00Z", "12:30:00+01:00", "13:00:00+02:00"];
        let value = |number: usize| format!(r#"{{"t": "2026-03-01T{}"}}"#, times[number]);
        fixture.fill(3, value).await;
        let query = ordered("t", all());
        assert_eq!(fixture.keys(query.clone()).await, "00000 00001 00002");
        let cursor = fixture.page(&limited(1, query.clone())).await.unwrap().cursor;
        let by_text = v1::Query { cursor, ..query.clone() };

        let entry = instants.definition.entry_of(b"d/00001", value(1).as_bytes());
        fixture.build_index(2, &instants.definition, Vec::from_iter(entry)).await;
        assert_eq!(fixture.keys(limited(1, query)).await, "00002 00001 00000");
        assert_eq!(fixture.keys(by_text.clone()).await, "00001 00002");
        fixture.show_indexes([&instants]);
        let failure = fixture.page(&by_text).await.unwrap_err();
        assert!(failure.message.starts_with("cannot continue after this cursor"), "{failure:?}");
    });
}

#[test]
fn filter_that_fails_because_of_a_type_says_so_with_and_without_an_index() {
    run(async |fixture| {
        fixture.create_instant_index("d/", "price").await;
        fixture.fill(40, |number| format!(r#"{{"price": "{number}"}}"#)).await;
        let query = filtered("price > 5");
        let scanned = v1::Query { without_index: true, ..query.clone() };
        for query in [scanned, counted(v1::Query { check_types: true, ..query })] {
            let mismatch = fixture.page(&query).await.unwrap().type_mismatch;
            assert!(
                mismatch.starts_with("the filter needs numbers in price, but found strings"),
                "{mismatch}"
            );
        }
        let other = v1::Query { check_types: true, ..filtered(r#"price = "none""#) };
        assert_eq!(fixture.page(&other).await.unwrap().type_mismatch, "");
    });
}
