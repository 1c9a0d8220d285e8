//! Removing stale entries.

use bytes::Bytes;
use krita_engine::Headroom;
use krita_json::Spelling;
use krita_node_machine::command::index::{BuildBatch, IndexStep};
use krita_node_machine::command::step::Step;
use krita_node_machine::command::{Condition, Operation};
use krita_node_machine::indexes::{Indexes, entry_key};

use super::{Fixture, SECOND, key, put, run};

/// Pauses the indexer, and applies the steps with which an old log builds indexes. No checkpoint cleans them.
async fn build_old_indexes(fixture: &Fixture) {
    fixture.is_paused.set(true);
    for field in ["f", "g"] {
        let id = fixture.create(field);
        let definition = fixture.catalog().get(id).unwrap().definition.clone();
        let (from, next, spelling) = (definition.prefix.clone(), Bytes::new(), Spelling::Any);
        let batch = BuildBatch { id, from, next, keys: 0, entries: Vec::new(), spelling };
        for step in [IndexStep::Add(definition), IndexStep::Build(batch)] {
            fixture.step(Vec::new(), Step::Index(step)).await;
        }
    }
}

async fn await_sweep(fixture: &Fixture) {
    let is_swept = |indexes: &Indexes| indexes.is_cleaned_by_checkpoints() && !indexes.needs_sweep();
    fixture.wait_until(|| fixture.indexes(is_swept)).await;
}

#[test]
fn sweep_removes_old_stale_entries_across_an_election_and_on_a_full_disk() {
    run(async |fixture| {
        build_old_indexes(&fixture).await;
        fixture.write((0..1_500).map(|number| put(number, 1))).await;
        fixture.write((0..600).map(|number| put(number, 2))).await;
        fixture.write((600..1_200).map(|number| Operation::delete(key(number), Condition::None))).await;
        fixture.write([Operation::put(key(1_200), "not JSON".into(), Condition::None)]).await;
        fixture.checkpoint().await;
        assert_eq!(fixture.missing_and_stale().await, (0, 600 + 2 * 601));
        fixture.set_disk(Headroom::Full);
        fixture.is_paused.set(false);
        fixture.wait_until(|| fixture.indexes(Indexes::is_cleaned_by_checkpoints)).await;
        fixture.elect().await;
        await_sweep(&fixture).await;
        assert_eq!(fixture.missing_and_stale().await, (0, 0));
    });
}

#[test]
fn sweep_checks_large_values_in_several_reads() {
    run(async |fixture| {
        build_old_indexes(&fixture).await;
        for field in [1, 2] {
            let value = Bytes::from(format!(r#"{{"f":{field},"padding":"{}"}}"#, "x".repeat(600_000)));
            let puts = (0..5).map(|number| Operation::put(key(number), value.clone(), Condition::None));
            fixture.write(puts).await;
        }
        fixture.is_paused.set(false);
        await_sweep(&fixture).await;
        assert_eq!(fixture.missing_and_stale().await, (0, 0));
    });
}

/// The put is the first entry after the view in which the sweep finds its entry stale.
#[test]
fn a_put_that_races_with_the_removal_of_its_term_keeps_its_entry() {
    run(async |fixture| {
        let id = fixture.create_and_build("f").await;
        fixture.write([put(1, 1)]).await;
        fixture.write([put(1, 2)]).await;
        let checked = fixture.log_length();
        fixture.write([put(1, 1)]).await;
        let term = krita_json::term_of(br#"{"f":1}"#, &"f".parse().unwrap()).unwrap();
        let entries = vec![entry_key(id, term.as_bytes(), &key(1))];
        fixture.step(Vec::new(), Step::Index(IndexStep::Remove { checked, entries })).await;
        assert_eq!(fixture.missing_and_stale().await.0, 0);
    });
}

#[test]
fn checkpoints_remove_stale_entries_and_need_no_log_entry() {
    run(async |fixture| {
        fixture.create_and_build("f").await;
        await_sweep(&fixture).await;
        fixture.write([put(1, 1), put(2, 1), put(3, 1)]).await;
        fixture.checkpoint().await;
        fixture.write([put(2, 2), Operation::delete(key(3), Condition::None)]).await;
        fixture.elect().await;
        let log_length = fixture.log_length();
        fixture.sleep(20 * SECOND).await;
        assert_eq!((fixture.missing_and_stale().await, fixture.log_length()), ((0, 2), log_length));
        fixture.checkpoint().await;
        assert_eq!(fixture.missing_and_stale().await, (0, 0));
    });
}
