//! What a transfer copies and purges.

use krita_node_features::changes::history::export;
use krita_node_machine::command::fingerprint::{Fingerprint, FingerprintId, TokenTag};
use krita_node_machine::command::history::HistoryStep;
use krita_node_machine::command::step::KeyRange;
use krita_node_machine::command::{Action, Expiry, PutValue, RequestId};
use krita_node_machine::spaces::JOURNAL;
use krita_node_shard::replica::idempotency_records::record_bytes;
use krita_proto::placement::KeyPlacement;
use krita_proto::routing::VALUE_BYTES_MAX;

use super::*;
use crate::transfer::service::copied_bytes;

#[test]
fn a_range_moves_under_writes_with_a_short_pause() {
    run(async |fixture| {
        fixture.fill(1_500).await;
        let job = fixture.shift(1, QUARTER);
        let longest = fixture.write_during(job, 1_500, MILLISECOND).await;
        assert_eq!(fixture.job(job).state, JobState::Done);
        assert!(longest < 200 * MILLISECOND, "a write took {longest:?}");
        assert!(!fixture.ownership(1).has_foreign_keys(), "the job ends after the purge");
        fixture.assert_intact(1).await;
        fixture.assert_intact(2).await;
        let view = fixture.context.store().pinned(ShardId(1)).unwrap();
        assert!(view.scan_space(JOURNAL, &[], None, 1, 1).await.unwrap().is_empty());
    });
}

#[test]
fn large_values_and_deadlines_are_copied() {
    run(async |fixture| {
        let sizes = [10, VALUE_BYTES_MAX, 100 << 10, 100 << 10, 0];
        for (key, size) in moving_keys().zip(sizes) {
            let value = PutValue::new(&key, vec![7; size].into());
            let action = Action::PutExpiring(value, Expiry::After { ttl_ms: 3_600_000 });
            fixture.write(Operation { key, condition: Condition::None, action }).await;
        }
        let before = fixture.stored(1).await;
        assert_eq!(fixture.end_of(fixture.shift(1, QUARTER)).await, JobState::Done);
        assert!(fixture.stored(2).await == before && before.len() == sizes.len());
    });
}

#[test]
fn lease_is_copied_with_its_version_and_its_remaining_ttl() {
    run(async |fixture| {
        let key = moving_key();
        let action = Action::PutExpiring(PutValue::new(&key, "1".into()), Expiry::Lease { ttl_ms: 60_000 });
        fixture.write(Operation { key: key.clone(), condition: Condition::None, action }).await;
        let (_, version, before) = fixture.stored(1).await[&key].clone();
        fixture.sleep(10 * SECOND).await;
        assert_eq!(fixture.end_of(fixture.shift(1, QUARTER)).await, JobState::Done);
        let (_, new_version, after) = fixture.stored(2).await[&key].clone();
        assert_eq!(new_version, version);
        assert!((before.at_ms..before.at_ms + 100).contains(&after.at_ms), "{before:?}, then {after:?}");
        assert!((45_000..=50_100).contains(&after.lease_ms), "{after:?}");
    });
}

#[test]
fn journal_backlog_is_sent_in_several_imports_and_trimmed() {
    run(async |fixture| {
        let transaction = fixture.lock(1, moving_key()).await;
        let job = fixture.shift(1, QUARTER);
        fixture.wait_until(|| fixture.phase(1) == "waiting for locks").await;
        fixture.fault.set(Fault::Lost(2));
        let keys = || moving_keys().skip(1);
        futures_util::future::join_all(keys().take(600).map(|key| fixture.write(put(key, vec![1; 1_000]))))
            .await;
        fixture.write(put(keys().next().unwrap(), vec![2; 5 << 20])).await;
        fixture.fault.set(Fault::None);
        for key in keys().skip(1).take(20) {
            fixture.write(Operation::delete(key, Condition::None)).await;
            fixture.sleep(SECOND / 4).await;
        }
        assert!(!fixture.context.store().space_floor(ShardId(1), JOURNAL).is_empty());
        fixture.unlock(1, transaction).await;
        assert_eq!(fixture.end_of(job).await, JobState::Done);
        fixture.assert_intact(2).await;
    });
}

#[test]
fn transfer_moves_history_written_before_and_during_the_copy() {
    run(async |fixture| {
        let record =
            Step::History(HistoryStep::Record(vec![KeyRange { start: "a/".into(), end: "a0".into() }]));
        fixture.step(1, ClientRequest::default(), Vec::new(), record).await.unwrap();
        fixture.fill(600).await;
        let range = HashRange::new(QUARTER, HALF - 1).unwrap();
        let records = async |shard| {
            let view = fixture.context.store().pinned(ShardId(shard)).unwrap();
            let exported =
                export::scan(&view, KeyPlacement::WholeKey.keys_in(range), &[], 1 << 20).await.unwrap();
            assert_eq!(exported.next, None);
            exported.records.iter().map(|record| record.value().clone()).collect::<Vec<_>>()
        };
        let before = records(1).await.len();
        fixture.write_during(fixture.shift(1, QUARTER), 600, 5 * MILLISECOND).await;
        let (source, target) = (records(1).await, records(2).await);
        assert!(before > 0 && source.len() > before && target.starts_with(&source));
    });
}

#[test]
fn a_retry_on_the_target_returns_the_first_outcome() {
    run(async |fixture| {
        let register_until_ms = fixture.context.clock.now_ms() + 60_000;
        let id = RequestId { session: 9, sequence: 1, lowest_unacknowledged: 1, register_until_ms };
        let request = ClientRequest { id, ..Default::default() };
        let version = fixture.write_as(request, put(moving_key(), "once")).await;
        fixture.end_of(fixture.shift(1, QUARTER)).await;
        assert_eq!(fixture.owner(&moving_key()), Some(2));
        assert_eq!(fixture.write_as(request, put(moving_key(), "once")).await, version);
    });
}

#[test]
fn transfer_moves_idempotency_records_written_before_and_during_the_copy() {
    run(async |fixture| {
        let write = async |number: u128, key: Bytes| {
            let id = FingerprintId(number.to_le_bytes());
            let fingerprint = Fingerprint { id, digest: 1, retain_ms: 3_600_000, token: TokenTag(1) };
            let request = ClientRequest { fingerprint: Some(fingerprint), ..Default::default() };
            fixture.write_as(request.within(HashRange::of_key(&key)), put(key, "once")).await
        };
        // Write more records than fit into one page.
        let write_all = || {
            futures_util::future::join_all(
                (0..600).zip(moving_keys().skip(1)).map(|(number, key)| write(number, key)),
            )
        };
        let before = write_all().await;
        fixture.replica(1, |replica| {
            let bytes = replica.store().data_bytes(replica.engine_shard()) + 600 * 64;
            assert_eq!([replica.state().stored_bytes(), copied_bytes(replica)], [bytes; 2]);
        });
        let transaction = fixture.lock(1, moving_key()).await;
        let job = fixture.shift(1, QUARTER);
        fixture.wait_until(|| fixture.phase(1) == "waiting for locks").await;
        let late = || write(600, moving_keys().nth(1).unwrap());
        let (during, duplicate) = futures_util::future::join(late(), late()).await;
        assert_eq!(during, duplicate);
        fixture.unlock(1, transaction).await;
        assert_eq!(fixture.end_of(job).await, JobState::Done);
        assert_eq!(fixture.machine(2, |machine| machine.ledger().records_of(TokenTag(1))), 601);
        let sizes = [1, 2].map(|shard| fixture.replica(shard, |replica| record_bytes(replica.state())));
        assert_eq!(sizes, [0, 601 * 64], "the source's copies do not count, although they are not swept yet");
        assert_eq!((write_all().await, late().await), (before, during));
    });
}

#[test]
fn transfer_moves_the_archived_record_of_a_write_outside_its_range() {
    run(async |fixture| {
        for step in [HistoryStep::ArchiveRecords, HistoryStep::Record(vec![KeyRange::default()])] {
            fixture.step(1, ClientRequest::default(), Vec::new(), Step::History(step)).await.unwrap();
        }
        let transaction = fixture.lock(1, moving_key()).await;
        let job = fixture.shift(1, QUARTER);
        fixture.wait_until(|| fixture.phase(1) == "waiting for locks").await;
        let fingerprint =
            Fingerprint { id: FingerprintId([1; 16]), digest: 1, retain_ms: 3_600_000, token: TokenTag(1) };
        let anchor = HashRange::at(QUARTER);
        let request = ClientRequest { fingerprint: Some(fingerprint), ..Default::default() }.within(anchor);
        let staying_key = (0..100).map(key).find(|key| HashRange::of_key(key).first() < QUARTER).unwrap();
        let version = fixture.write_as(request, put(staying_key, "once")).await;
        fixture.unlock(1, transaction).await;
        assert_eq!(fixture.end_of(job).await, JobState::Done);
        let view = fixture.context.store().pinned(ShardId(2)).unwrap();
        let history =
            export::scan(&view, KeyPlacement::WholeKey.keys_in(anchor), &[], 1 << 20).await.unwrap();
        assert_eq!(Vec::from_iter(history.records.iter().map(|record| record.version())), [version]);
    });
}

#[test]
fn a_deleted_key_stays_deleted_when_its_range_returns() {
    run(async |fixture| {
        fixture.fill(100).await;
        fixture.end_of(fixture.shift(1, QUARTER)).await;
        fixture.write(Operation::delete(moving_key(), Condition::None)).await;
        assert_eq!(fixture.end_of(fixture.merge(2)).await, JobState::Done);
        fixture.assert_intact(1).await;
    });
}

#[test]
fn a_corrupt_value_is_never_skipped() {
    run(async |fixture| {
        let value = vec![b'#'; 40_000];
        fixture.write(put(moving_key(), value.clone())).await;
        let disk = fixture.context.simulation.disk(fixture.context.host);
        let find = |file: std::path::PathBuf| {
            let offset = disk.read(&file)?.windows(64).position(|window| window == &value[..64])?;
            Some((file, offset as u64))
        };
        let (file, offset) = disk.files().into_iter().find_map(find).expect("the value is in the log");
        disk.flip_byte(&file, offset);
        let job = fixture.shift(1, QUARTER);
        fixture.sleep(10 * SECOND).await;
        assert_eq!(fixture.owner(&moving_key()), Some(1));
        disk.flip_byte(&file, offset);
        assert_eq!(fixture.end_of(job).await, JobState::Done);
        fixture.assert_intact(2).await;
    });
}
