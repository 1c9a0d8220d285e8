//! The proofs of one shard's part of a query, and the prepared writes that it waits for.

use futures_util::future::join;
use krita_node_machine::command::step::Decision;

use super::*;

/// The keys `d/1`, `d/3` and `d/5` of shard 1, whose field `n` is their number. Only `d/3` has `a = 2`.
async fn fill(fixture: &Fixture) {
    let values = [("d/1", r#"{"a":1,"n":1}"#), ("d/3", r#"{"a":2,"n":3}"#), ("d/5", r#"{"a":1,"n":5}"#)];
    fixture.write(1, values.map(|(key, value)| put(key, value))).await;
}

/// Asks shard 1 for a part with a proof.
fn request(query: v1::Query, items_max: u32) -> v1::QueryShards {
    v1::QueryShards {
        query: Some(v1::Query { prove: true, timeout_ms: 5_000, ..query }),
        positions: vec![v1::QueryPosition { shard: 1, ..Default::default() }],
        items_max,
        bytes_max: 1 << 20,
        examined_max: 1_000,
        ..Default::default()
    }
}

async fn serve(fixture: &Fixture, request: v1::QueryShards) -> v1::ShardPage {
    fixture.network.service.serve_local(request, None, TIMEOUT).await.unwrap().shards.remove(0)
}

async fn part(fixture: &Fixture, query: v1::Query, items_max: u32) -> v1::ShardPage {
    serve(fixture, request(query, items_max)).await
}

#[test]
fn only_a_prepared_write_that_could_change_the_part_unsettles_it() {
    run(async |fixture| {
        fill(&fixture).await;
        let delete = |key: &'static str| Operation::delete(key.into(), Condition::None);
        let cases = [
            (filtered("a = 1"), 9, put("d/3", r#"{"a":3}"#), false),
            (filtered("a = 1"), 9, put("d/3", r#"{"a":1}"#), true),
            (filtered("a = 1"), 9, put("d/1", r#"{"a":3}"#), true),
            (counted(filtered("a = 1")), 9, delete("d/3"), false),
            (counted(filtered("a = 1")), 9, delete("d/5"), true),
            (counted(all()), 9, put("d/7", ""), true),
            (counted(all()), 9, delete("d/7"), false),
            (all(), 2, put("d/2", ""), true),
            (all(), 2, put("d/4", ""), false),
            (v1::Query { reverse: true, ..all() }, 2, put("d/2", ""), false),
            (ordered("n", all()), 2, put("d/9", r#"{"n":2}"#), true),
            (ordered("n", all()), 2, put("d/0", r#"{"n":4}"#), false),
            (ordered("n", all()), 2, put("d/1", r#"{"n":9}"#), true),
            (ordered("n", all()), 2, put("d/0", "{}"), false),
            (ordered("n", all()), 9, put("d/0", "{}"), true),
        ];
        for (number, (query, items_max, write, is_unsettled)) in cases.into_iter().enumerate() {
            let transaction = fixture.prepare(1, write).await;
            let proof = part(&fixture, query, items_max).await.proof.expect("the part has a proof");
            assert_eq!(proof.unsettled, is_unsettled, "case {number}");
            fixture.step(1, Vec::new(), Step::Finish { transaction, decision: Decision::Abort }).await;
        }
    });
}

#[test]
fn part_is_read_again_once_its_prepared_write_has_committed() {
    run(async |fixture| {
        fill(&fixture).await;
        let transaction = fixture.prepare(1, put("d/2", r#"{"a":1}"#)).await;
        let before = fixture.replica(1, |replica| replica.applied().0);
        let commit = async {
            fixture.sleep(Duration::from_millis(10)).await;
            fixture.commit(1, transaction).await;
        };
        let (page, ()) = join(part(&fixture, filtered("a = 1"), 9), commit).await;
        let proof = page.proof.unwrap();
        assert_eq!(keys_of(&page.items), ["d/1", "d/2", "d/5"]);
        assert!(!proof.unsettled && before < proof.changed_at && proof.changed_at <= proof.applied_index);
    });
}

#[test]
fn proof_of_a_new_index_covers_the_keys_that_were_deleted_before_its_build() {
    run(async |fixture| {
        fill(&fixture).await;
        let mark = part(&fixture, filtered("a = 2"), 9).await.proof.unwrap().applied_index;
        fixture
            .write(1, ["d/1", "d/3", "d/5"].map(|key| Operation::delete(key.into(), Condition::None)))
            .await;
        let index = fixture.declare_index("d/", "a");
        fixture.build_index(1, &index, Vec::new()).await;
        let request = v1::QueryShards {
            plan: Some(v1::QueryPlan { index_ids: vec![index.id.0], ..Default::default() }),
            ..request(filtered("a = 2"), 9)
        };
        let page = serve(&fixture, request).await;
        assert!(page.used_index && page.proof.unwrap().changed_at > mark);
    });
}
