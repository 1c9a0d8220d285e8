//! Adding, building, inspecting and dropping indexes.

use bytes::Bytes;
use krita_engine::Headroom;
use krita_node_machine::command::index::IndexStep;
use krita_node_machine::command::step::Step;
use krita_node_machine::command::{Condition, Operation};
use krita_node_machine::indexes::entry_key;
use krita_proto::error::ErrorCode;
use krita_proto::v1;

use super::{Fixture, MILLISECOND, SECOND, SHARD, key, put, run};

const KEYS: usize = 3_000;

async fn load(fixture: &Fixture) {
    fixture.write((0..KEYS).map(|number| put(number, number % 7))).await;
}

async fn verify(fixture: &Fixture) -> v1::VerifyIndexReply {
    fixture.indexer.verify(SHARD, "f", Bytes::new(), fixture.now() + 10 * SECOND).await.unwrap()
}

#[test]
fn a_build_covers_inline_and_large_values_of_its_prefix_only() {
    run(async |fixture| {
        let large = Bytes::from(format!(r#"{{"f":1,"padding":"{}"}}"#, "x".repeat(600_000)));
        let keys = [key(1), key(2), key(3), "a".into(), "a0".into()];
        fixture.write(keys.map(|key| Operation::put(key, large.clone(), Condition::None))).await;
        fixture.write([put(0, 1), put(4, 1)]).await;
        let id = fixture.create_and_build("f").await;
        assert_eq!((fixture.keys_built(id), fixture.missing_and_stale().await), (5, (0, 0)));
    });
}

#[test]
fn a_build_continues_after_elections_and_under_writes() {
    run(async |fixture| {
        load(&fixture).await;
        let id = fixture.create("f");
        let mut elections = 0;
        while !fixture.is_ready(id) {
            let built = fixture.keys_built(id);
            fixture.wait_until(|| fixture.keys_built(id) > built).await;
            fixture.write((0..KEYS).step_by(100).map(|number| put(number, 10 + elections))).await;
            fixture.elect().await;
            elections += 1;
        }
        assert!(elections > 1);
        assert_eq!((fixture.keys_built(id), fixture.missing_and_stale().await.0), (KEYS as u64, 0));
        fixture.assert_exact_after(5 * SECOND).await;
    });
}

#[test]
fn reported_progress_grows_as_the_index_is_built() {
    // Several batches can commit between two reports.
    const KEYS: usize = 9_000;
    run(async |fixture| {
        fixture.write((0..KEYS).map(|number| put(number, number % 7))).await;
        let other_keys =
            (0..KEYS).map(|number| Operation::put(format!("b/{number}").into(), "1".into(), Condition::None));
        fixture.write(other_keys).await;
        let (id, mut seen) = (fixture.create("f"), Vec::new());
        while seen.last() != Some(&1_000) {
            fixture.sleep(MILLISECOND).await;
            for part in fixture.indexer.progress(SHARD, fixture.now() + SECOND).await.unwrap().indexes {
                let exact = (part.keys_built * 1_000 / KEYS as u64) as u32;
                assert!(part.id == id.0 && part.progress_per_mille.abs_diff(exact) <= 100, "{part:?}");
                seen.push(part.progress_per_mille);
            }
        }
        seen.dedup();
        assert!(seen.is_sorted() && seen.len() > 4, "{seen:?}");
    });
}

#[test]
fn a_build_waits_while_the_disk_is_full_but_a_drop_does_not() {
    run(async |fixture| {
        load(&fixture).await;
        let old = fixture.create_and_build("g").await;
        fixture.set_disk(Headroom::Full);
        let id = fixture.create("f");
        fixture.drop_index(old);
        fixture.sleep(5 * SECOND).await;
        assert_eq!(fixture.missing_and_stale().await, (KEYS, 0));
        assert!(verify(&fixture).await.building);
        fixture.set_disk(Headroom::Ample);
        fixture.wait_until(|| fixture.is_ready(id)).await;
    });
}

#[test]
fn an_index_that_is_dropped_and_created_again_is_rebuilt_and_leaves_nothing_behind() {
    run(async |fixture| {
        load(&fixture).await;
        // Create an older index first, so that the entries of the dropped index cannot be trimmed.
        fixture.create_and_build("g").await;
        let first = fixture.create_and_build("f").await;
        fixture.drop_index(first);
        let second = fixture.create_and_build("f").await;
        assert!(second > first && !fixture.is_ready(first));
        fixture.assert_exact_after(SECOND).await;
        assert!(fixture.indexes(|indexes| indexes.dropped().is_empty()));
    });
}

#[test]
fn stale_metadata_neither_drops_a_newer_index_nor_restores_a_dropped_one() {
    run(async |fixture| {
        let old = fixture.create_and_build("g").await;
        let stale = fixture.catalog();
        fixture.drop_index(old);
        let new = fixture.create_and_build("f").await;
        fixture.change_metadata(|state| state.indexes = stale);
        let log_length = fixture.log_length();
        fixture.sleep(5 * SECOND).await;
        assert!(fixture.is_ready(new) && fixture.indexes(|indexes| indexes.get(old).is_none()));
        assert_eq!(fixture.log_length(), log_length);
    });
}

#[test]
fn shard_drops_an_index_after_a_forced_recovery_has_restored_another() {
    run(async |fixture| {
        let (restored, dropped) = (fixture.create_and_build("g").await, fixture.create_and_build("h").await);
        fixture.create_and_build("f").await;
        let mut recovered = fixture.catalog();
        fixture.drop_index(restored);
        fixture.wait_until(|| fixture.indexes(|indexes| indexes.get(restored).is_none())).await;
        // The catalog then has as many indexes as the shard, and the same newest one.
        assert!(recovered.drop_index(dropped).is_ok());
        fixture.change_metadata(|state| state.indexes = recovered);
        fixture.sleep(5 * SECOND).await;
        assert!(fixture.indexes(|indexes| indexes.get(dropped).is_none()));
    });
}

#[test]
fn verify_with_stale_metadata_does_not_report_a_recreated_index_as_building() {
    run(async |fixture| {
        load(&fixture).await;
        let old = fixture.create_and_build("f").await;
        let stale = fixture.catalog();
        fixture.drop_index(old);
        fixture.create_and_build("f").await;
        let current = fixture.catalog();

        fixture.change_metadata(|state| state.indexes = stale);
        let result = fixture.indexer.verify(SHARD, "f", Bytes::new(), fixture.now() + SECOND).await;
        assert_eq!(result.unwrap_err().code, ErrorCode::NotReady);

        fixture.change_metadata(|state| state.indexes = current);
        assert_eq!(verify(&fixture).await, v1::VerifyIndexReply { keys: KEYS as u64, ..Default::default() });
    });
}

#[test]
fn verify_names_the_keys_whose_entries_are_missing() {
    run(async |fixture| {
        load(&fixture).await;
        let id = fixture.create_and_build("f").await;
        let intact = v1::VerifyIndexReply { keys: KEYS as u64, ..Default::default() };
        assert_eq!(verify(&fixture).await, intact);
        let zero = krita_json::term_of(br#"{"f":0}"#, &"f".parse().unwrap()).unwrap();
        let entries = vec![entry_key(id, zero.as_bytes(), &key(700))];
        fixture.step(Vec::new(), Step::Index(IndexStep::Remove { checked: u64::MAX, entries })).await;
        assert_eq!(
            verify(&fixture).await,
            v1::VerifyIndexReply { missing: 1, missing_keys: vec![key(700)], ..intact }
        );
    });
}
