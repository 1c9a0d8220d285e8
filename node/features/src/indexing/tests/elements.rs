//! Indexes in which a key has many entries, and the two indexes of a rebuild.

use bytes::Bytes;
use krita_json::{Path, Spelling, declare_index};
use krita_node_machine::command::index::IndexStep;
use krita_node_machine::command::step::Step;
use krita_node_machine::command::{Condition, Operation};
use krita_node_machine::indexes::IndexId;
use krita_node_metadata::{NamedIndex, RebuildStep};
use krita_proto::placement::KeyPlacement::WholeKey;
use krita_proto::v1;

use super::{Fixture, SECOND, SHARD, key, put, run};

const KEYS: usize = 30;

fn document(elements: std::ops::Range<usize>) -> Bytes {
    format!(r#"{{"g":"x","list":{:?}}}"#, elements.collect::<Vec<_>>()).into()
}

async fn write_all(fixture: &Fixture, value: Bytes) {
    fixture.write((0..KEYS).map(|number| Operation::put(key(number), value.clone(), Condition::None))).await;
}

async fn create_and_build(fixture: &Fixture) -> IndexId {
    let fields = declare_index(&Path::parse_list("g, list[]").unwrap(), false);
    let index =
        NamedIndex::from_wire(v1::MetaIndex { name: "list".into(), prefix: "a/".into(), ..fields }).unwrap();
    fixture.change_metadata(|state| assert!(state.indexes.create(&index).is_ok()));
    let id = fixture.catalog().last_id();
    fixture.wait_until(|| fixture.is_ready(id)).await;
    id
}

#[test]
fn build_divides_keys_with_many_entries_among_steps() {
    run(async |fixture| {
        write_all(&fixture, document(0..200)).await;
        let id = create_and_build(&fixture).await;
        assert_eq!((fixture.keys_built(id), fixture.missing_and_stale().await), (KEYS as u64, (0, 0)));
    });
}

#[test]
fn checkpoint_removes_only_the_elements_that_are_gone() {
    run(async |fixture| {
        create_and_build(&fixture).await;
        // The third value overflows, and has one entry.
        for elements in [0..40, 20..60, 0..300, 5..7] {
            write_all(&fixture, document(elements)).await;
            fixture.assert_exact_after(3 * SECOND).await;
        }
        write_all(&fixture, document(6..9)).await;
        fixture.elect().await;
        fixture.assert_exact_after(5 * SECOND).await;
    });
}

#[test]
fn verify_counts_a_key_once_however_many_entries_it_lacks() {
    run(async |fixture| {
        write_all(&fixture, document(0..40)).await;
        let id = create_and_build(&fixture).await;
        let definition = fixture.catalog().get(id).unwrap().definition.clone();
        let entries: Vec<Bytes> = definition.entries_of(WholeKey, &key(7), &document(5..35)).collect();
        fixture.step(Vec::new(), Step::Index(IndexStep::Remove { checked: u64::MAX, entries })).await;
        let reply =
            fixture.indexer.verify(SHARD, "list", Bytes::new(), fixture.now() + 10 * SECOND).await.unwrap();
        assert_eq!((reply.keys, reply.missing, reply.missing_keys), (KEYS as u64, 1, vec![key(7)]));
    });
}

#[test]
fn shard_keeps_both_indexes_of_a_rebuild_until_it_is_finished() {
    run(async |fixture| {
        fixture.write((0..KEYS).map(|number| put(number, number))).await;
        let old = fixture.create_and_build("f").await;
        let apply = |step| {
            fixture.change_metadata(|state| {
                state.indexes.apply_rebuild(step);
            });
        };
        apply(RebuildStep::Start { id: old, replacement_id: old.next() });
        fixture.wait_until(|| fixture.is_ready(old.next())).await;
        apply(RebuildStep::Swap(old));
        fixture.write([put(0, 99)]).await;
        fixture.assert_exact_after(3 * SECOND).await;
        assert!(fixture.is_ready(old));
        apply(RebuildStep::Finish(old));
        fixture.assert_exact_after(SECOND).await;
        assert!(!fixture.is_ready(old) && fixture.is_ready(old.next()));
    });
}

#[test]
fn build_finds_a_time_with_an_offset() {
    for (zone, spelling) in [("Z", Spelling::Utc), ("+02:00", Spelling::Any)] {
        run(async move |fixture| {
            write_all(&fixture, format!(r#"{{"g":1,"list":[1,"2026-03-01T10:00:00{zone}"]}}"#).into()).await;
            let id = create_and_build(&fixture).await;
            assert_eq!(fixture.indexes(|indexes| indexes.get(id).unwrap().spelling), spelling);
        });
    }
}
