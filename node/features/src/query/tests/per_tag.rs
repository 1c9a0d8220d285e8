//! Indexes per hash tag, and pollers.

use krita_node_machine::command::index::CLEANED_BY_CHECKPOINTS;
use krita_node_machine::indexes::{ID_BYTES, Scope, entry_prefix};
use krita_node_machine::spaces::INDEXES;

use super::*;
use crate::query::select::PAGED_KEYS_MAX;

fn inside(tag: &str, query: v1::Query) -> v1::Query {
    v1::Query { start: format!("d/{{{tag}}}/").into(), end: format!("d/{{{tag}}}0").into(), ..query }
}

fn document(number: usize) -> String {
    format!(r#"{{"n": {}}}"#, number * 37 % 101)
}

#[test]
fn query_across_tags_is_correct_and_explains_why_it_is_slow() {
    run(async |fixture| {
        fixture.create_index_per_tag("d/", "n").await;
        let key = |number: usize| format!("d/{}/{number:03}", ["{a}", "{b}", "untagged"][number % 3]);
        fixture.write(1, (0..101).map(|number| put(key(number), document(number)))).await;
        let mut sorted: Vec<usize> = (0..101).collect();
        sorted.sort_by_key(|number| number * 37 % 101);
        for index in ["", "n"] {
            let query = v1::Query { items_max: 7, index: index.into(), ..ordered("n", all()) };
            let page = fixture.page(&query).await.unwrap();
            assert!(
                page.plan.contains("the index n is per tag, and the range is not inside one"),
                "{}",
                page.plan
            );
            assert_eq!(
                keys_of(&fixture.results(query).await.items),
                Vec::from_iter(sorted.iter().map(|it| key(*it)))
            );
        }
        let page = fixture.page(&filtered("n = 37")).await.unwrap();
        assert_eq!((keys_of(&page.items), page.examined), (vec!["d/{b}/001"], 101));
        assert!(
            page.plan.contains("scanned all keys of the range, because the index n is per tag"),
            "{}",
            page.plan
        );
        let page = fixture.page(&inside("b", filtered("n = 37"))).await.unwrap();
        assert_eq!((keys_of(&page.items), page.examined, &page.index[..]), (vec!["d/{b}/001"], 1, "n"));
    });
}

#[test]
fn large_range_across_tags_is_ordered_only_for_one_page() {
    run(async |fixture| {
        fixture.create_index_per_tag("d/", "n").await;
        fixture.fill(PAGED_KEYS_MAX as usize, |number| format!(r#"{{"n": {number}}}"#)).await;
        let listing = ordered("n", all());
        assert!(!fixture.page(&listing).await.unwrap().cursor.is_empty());

        fixture.write(1, [put("d/{a}/x", r#"{"n": -1}"#)]).await;
        let first = v1::Query { items_max: 2, ..listing.clone() };
        let page = fixture.page(&first).await.unwrap();
        assert_eq!(keys_of(&page.items), ["d/{a}/x", "d/00000"]);
        let in_loop = v1::Query { auto_snapshot: true, ..first.clone() };
        for query in [listing, in_loop.clone(), v1::Query { cursor: page.cursor, ..first }] {
            let failure = fixture.page(&query).await.unwrap_err();
            assert_eq!(failure.code, ErrorCode::InvalidArgument);
            let command = "`kritactl index create d_by_n --prefix d/ --field n`";
            assert!(failure.message.ends_with(command), "{failure:?}");
        }
        let few = v1::Query { auto_snapshot: true, ..ordered("n", filtered("n < 1")) };
        for query in [few, v1::Query { last_page: true, ..in_loop }] {
            assert_eq!(fixture.page(&query).await.unwrap().items, page.items);
        }
    });
}

#[test]
fn listing_inside_a_tag_streams_its_index_and_examines_only_its_results() {
    run(async |fixture| {
        fixture.create_index_per_tag("d/", "n").await;
        fixture.write(1, (0..12).map(|number| put(format!("d/{{a}}/{number:03}"), document(number)))).await;
        for (items_max, items) in [(5, 5), (20, 12)] {
            let query = v1::Query { items_max, reverse: true, ..inside("a", ordered("n", all())) };
            let page = fixture.page(&query).await.unwrap();
            assert_eq!((page.items.len(), page.examined, &page.index[..]), (items, items as u64, "n"));
            assert!(!page.plan.contains("sort"), "{}", page.plan);
        }
    });
}

#[test]
fn stamp_of_an_earlier_value_proves_nothing() {
    run(async |fixture| {
        fixture.create_index_per_tag("d/", "n").await;
        let write =
            async |key: &'static str, n| fixture.write(1, [put(key, format!(r#"{{"n": {n}}}"#))]).await;
        for (key, n) in [("d/{a}/x", 1), ("d/{a}/y", 2), ("d/{a}/x", 3), ("d/{a}/y", 4), ("d/{a}/y", 2)] {
            write(key, n).await;
        }
        let page = fixture.page(&inside("a", ordered("n", all()))).await.unwrap();
        assert_eq!(keys_of(&page.items), ["d/{a}/y", "d/{a}/x"]);
        assert_eq!(fixture.page(&inside("a", filtered("n in (1, 4)"))).await.unwrap().count, 0);
    });
}

/// The document lacks the field `other`, so a query that parsed it would reject the copied entry. It would then
/// examine the key again, among those without the field.
#[test]
fn stamp_that_a_put_has_written_spares_a_listing_the_parse() {
    for (flipped_bits, examined) in [(0, 1), (1, 2)] {
        run(async move |fixture| {
            fixture.create_index_per_tag("d/", "n").await;
            fixture.write(1, [put("d/{a}/x", document(1))]).await;
            let view = fixture.replica(1, |replica| replica.store().pinned(replica.engine_shard())).unwrap();
            let (entry, stamp) = view.scan_space(INDEXES, &[], None, 1, usize::MAX).await.unwrap().remove(0);
            let other = fixture.declare_with_scope("d/", "other", Scope::Tags).definition;
            let mut copy = [&entry_prefix(other.id)[..], &entry[ID_BYTES..], &stamp].concat();
            *copy.last_mut().unwrap() ^= flipped_bits;
            fixture.build_index(1, &other, vec![copy.into()]).await;
            fixture.build_index(2, &other, Vec::new()).await;
            let page = fixture.page(&inside("a", ordered("other", all()))).await.unwrap();
            assert_eq!((page.count, page.examined), (1, examined));
        });
    }
}

#[test]
fn poller_passes_few_entries_in_either_direction_and_sees_a_key_that_returns() {
    // A checkpoint turns the stale entries into tombstones.
    for (reverse, has_checkpoints) in [(false, false), (true, false), (false, true), (true, true)] {
        run(async move |fixture| {
            fixture.context.store().enable_inline_values().await.unwrap();
            fixture.create_instant_index("d/", "status, created").await;
            fixture.step(1, Vec::new(), Step::Index(IndexStep::Cleaned(CLEANED_BY_CHECKPOINTS))).await;
            let task = |number: usize, status| {
                let created = if reverse { 9_000 - number } else { number };
                put(format!("d/{number:04}"), format!(r#"{{"status": "{status}", "created": {created}}}"#))
            };
            // Most tasks stay open, or a merge would soon drop the tombstones.
            fixture.write(1, (0..6_000).map(|number| task(number, "open"))).await;
            let next =
                v1::Query { items_max: 1, reverse, ..ordered("created", filtered(r#"status = "open""#)) };
            let skipped = || fixture.context.store().statistics().tombstones_skipped;
            for number in 0..300 {
                if has_checkpoints && number % 20 == 0 {
                    let checkpoint = fixture.replica(1, |replica| replica.checkpoint());
                    fixture.context.store().checkpoint(krita_engine::ShardId(1), checkpoint).await.unwrap();
                }
                let before = skipped();
                let page = fixture.page(&next).await.unwrap();
                assert_eq!(keys_of(&page.items), [format!("d/{number:04}")]);
                assert!(page.examined <= 32, "round {number} has examined {}", page.examined);
                assert!(skipped() - before <= 32, "round {number} has skipped {}", skipped() - before);
                fixture.write(1, [task(number, "done")]).await;
            }
            let removed = fixture.context.store().statistics().stale_entries_removed;
            assert_eq!(removed, if has_checkpoints { 280 } else { 0 });
            fixture.write(1, [task(7, "open")]).await;
            assert_eq!(keys_of(&fixture.page(&next).await.unwrap().items), ["d/0007"]);
        });
    }
}
