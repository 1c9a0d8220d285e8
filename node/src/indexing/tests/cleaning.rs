//! Removing stale entries.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join;
use krita_engine::Headroom;
use krita_node_machine::command::{Condition, Operation};
use krita_node_replica::replica::Replica;

use super::{Fixture, SECOND, key, put, run};

fn is_sweeping(fixture: &Fixture) -> bool {
    fixture.replica(|replica| {
        replica.led_indexes().is_some_and(|(indexes, cleaning)| cleaning.needs_sweep(indexes))
    })
}

#[test]
fn overwrites_and_deletes_are_cleaned_without_a_sweep_even_on_a_full_disk() {
    run(async |fixture| {
        fixture.write((0..1_500).map(|number| put(number, 1))).await;
        fixture.create_and_build("f").await;
        fixture.create_and_build("g").await;
        fixture.write((0..600).map(|number| put(number, 2))).await;
        fixture.write((600..1_200).map(|number| Operation::delete(key(number), Condition::None))).await;
        fixture.write([Operation::put(key(1_200), "not JSON".into(), Condition::None)]).await;
        fixture.set_disk(Headroom::Full);
        assert!(!is_sweeping(&fixture));
        fixture.assert_exact_after(2 * SECOND).await;
    });
}

#[test]
fn cleaner_removes_stale_entries_of_a_key_written_just_before_and_after_a_build() {
    run(async |fixture| {
        let put = |value: &'static str| [Operation::put(key(1), value.into(), Condition::None)];
        fixture.create_and_build("f").await;
        fixture.write(put(r#"{"g":1}"#)).await;
        fixture.create_and_build("g").await;
        fixture.write(put(r#"{"g":2}"#)).await;
        fixture.assert_exact_after(2 * SECOND).await;
    });
}

#[test]
fn large_values_are_cleaned_in_several_reads() {
    run(async |fixture| {
        fixture.create_and_build("f").await;
        for field in [1, 2] {
            let value = Bytes::from(format!(r#"{{"f":{field},"padding":"{}"}}"#, "x".repeat(600_000)));
            fixture
                .write((0..5).map(|number| Operation::put(key(number), value.clone(), Condition::None)))
                .await;
            fixture.assert_exact_after(2 * SECOND).await;
        }
    });
}

#[test]
fn a_key_that_is_rewritten_without_pause_keeps_few_stale_entries() {
    run(async |fixture| {
        fixture.create_and_build("f").await;
        let (began, mut writes) = (fixture.now(), 0);
        while fixture.now() < began + 5 * SECOND {
            writes += 1;
            fixture.write([put(1, writes)]).await;
            fixture.sleep(Duration::from_millis(2)).await;
        }
        let (missing, stale) = fixture.missing_and_stale().await;
        assert!(missing == 0 && stale < writes / 4, "{stale} of {writes}");
        fixture.assert_exact_after(3 * SECOND).await;
    });
}

/// The put is in the log, but not applied yet, when the cleaner finds its entry stale.
#[test]
fn a_put_that_races_with_the_removal_of_its_term_keeps_its_entry() {
    run(async |fixture| {
        fixture.create_and_build("f").await;
        fixture.write([put(1, 1)]).await;
        fixture.write([put(1, 2)]).await;
        let is_due = |replica: &mut Replica| replica.led_indexes().unwrap().1.is_window_due(fixture.now());
        fixture.wait_until(|| fixture.replica(is_due)).await;
        let log_length = fixture.log_length();
        join(fixture.write([put(1, 1)]), async { fixture.indexer.tick() }).await;
        fixture.sleep(SECOND / 2).await;
        assert_eq!(fixture.log_length(), log_length + 2, "a removal follows the put");
        assert_eq!(fixture.missing_and_stale().await, (0, 1));
        fixture.assert_exact_after(2 * SECOND).await;
    });
}

#[test]
fn new_keys_and_unchanged_terms_cost_no_log_entry() {
    run(async |fixture| {
        fixture.create_and_build("f").await;
        let log_length = fixture.log_length();
        for _ in 0..2 {
            fixture.write((0..100).map(|number| put(number, number))).await;
            fixture.sleep(2 * SECOND).await;
        }
        assert_eq!(fixture.log_length(), log_length + 2);
    });
}

#[test]
fn new_leader_sweeps_the_stale_entries_left_by_its_predecessor() {
    run(async |fixture| {
        fixture.create_and_build("f").await;
        fixture.create_and_build("g").await;
        fixture.write((0..600).map(|number| put(number, 1))).await;
        fixture.write([put(599, 2), Operation::delete(key(598), Condition::None)]).await;
        fixture.elect().await;
        assert!(is_sweeping(&fixture) && fixture.missing_and_stale().await == (0, 3));
        fixture.assert_exact_after(2 * SECOND).await;
        assert!(!is_sweeping(&fixture));
    });
}

/// The predecessor's entries may include a build, whose entries no window of the new leader would know.
#[test]
fn a_new_leader_sweeps_after_it_applies_its_predecessors_writes() {
    run(async |fixture| {
        fixture.create_and_build("f").await;
        fixture.write([put(1, 1)]).await;
        fixture.sleep(15 * SECOND).await;
        let (outcome, ()) =
            join(fixture.try_step(vec![put(1, 2)], fixture.decision()), fixture.elect()).await;
        assert!(outcome.is_err() && is_sweeping(&fixture));
        fixture.assert_exact_after(2 * SECOND).await;
    });
}

#[test]
fn idle_shard_causes_no_index_work_even_after_an_election() {
    run(async |fixture| {
        fixture.create_and_build("f").await;
        fixture.write([put(1, 1)]).await;
        fixture.sleep(15 * SECOND).await;
        fixture.elect().await;
        let log_length = fixture.log_length();
        assert!(!is_sweeping(&fixture));
        fixture.sleep(60 * SECOND).await;
        assert_eq!(fixture.log_length(), log_length);
    });
}

#[test]
fn sweep_removes_stale_entries_after_the_cleaning_window_overflows() {
    run(async |fixture| {
        let long_key = |number: usize| Bytes::from(format!("a/{number:04000}"));
        fixture.create_and_build("f").await;
        for field in [r#"{"f":1}"#, r#"{"f":2}"#] {
            fixture
                .write((0..600).map(|number| Operation::put(long_key(number), field.into(), Condition::None)))
                .await;
        }
        assert!(is_sweeping(&fixture));
        fixture.assert_exact_after(3 * SECOND).await;
    });
}

#[test]
fn checkpoints_take_over_after_the_last_sweep_and_need_no_log_entry() {
    run(async |fixture| {
        let checkpoint = async || {
            let (shard, checkpoint) =
                fixture.replica(|replica| (replica.engine_shard(), replica.checkpoint()));
            fixture.context.store().checkpoint(shard, checkpoint).await.unwrap();
        };
        fixture.create_and_build("f").await;
        fixture.write([put(1, 1), put(2, 1), put(3, 1)]).await;
        fixture.write([put(1, 2)]).await;
        checkpoint().await;
        fixture.elect().await;
        fixture.change_metadata(|state| state.feature = super::Feature::CheckpointCleaning.version());
        fixture.assert_exact_after(2 * SECOND).await;

        fixture.write([put(2, 2), Operation::delete(key(3), Condition::None)]).await;
        fixture.elect().await;
        let log_length = fixture.log_length();
        fixture.sleep(20 * SECOND).await;
        assert_eq!((fixture.missing_and_stale().await, fixture.log_length()), ((0, 2), log_length));
        checkpoint().await;
        assert_eq!(fixture.missing_and_stale().await, (0, 0));
    });
}
