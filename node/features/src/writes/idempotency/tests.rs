//! Bindings, retries and sweeps on a real replica.

use krita_engine::Headroom;
use krita_node_machine::command::fingerprint::FingerprintId;
use krita_node_machine::idempotency_records::RECORD_PAGE_ITEMS_MAX;
use krita_node_metadata::testing::apply;
use krita_node_metadata::{Command, MetaState, Version};
use krita_node_request::access::testing::state_with_tokens;
use krita_node_request::validated::{Action, Write};
use krita_node_shard::peers::free_space::FreeSpace;
use krita_proto::v1;
use krita_proto::v1::IdempotencyClaim;

use super::*;
use crate::expiry::testing::{Fixture, SHARD, TIMEOUT, operation, run};
use crate::writes::testing;

pub(crate) fn records(fixture: &Fixture) -> Rc<IdempotencyRecords> {
    testing::stages(fixture).records.clone()
}

pub(crate) fn fingerprint(number: usize, digest: u64, retain_ms: u32) -> Fingerprint {
    Fingerprint { id: FingerprintId((number as u128).to_le_bytes()), digest, retain_ms, token: TokenTag(1) }
}

fn put_with(fingerprint: Fingerprint) -> Write {
    Write {
        operations: vec![operation("k", Action::Put("1".into()))],
        request_id: v1::RequestId::default(),
        is_batch: true,
        transaction: 0,
        fingerprint: Some(Box::new(fingerprint)),
    }
}

fn ledger(fixture: &Fixture) -> Ledger {
    fixture.replica(|replica| replica.machine().data().unwrap().ledger().clone())
}

async fn bind_all(
    fixture: &Fixture,
    records: &IdempotencyRecords,
    fingerprints: impl Iterator<Item = Fingerprint>,
) {
    let deadline = fixture.stamp().now + TIMEOUT;
    let bindings = fingerprints.map(|fingerprint| records.bind(SHARD, fingerprint, deadline));
    futures_util::future::try_join_all(bindings).await.unwrap();
}

#[test]
fn a_repeated_binding_needs_no_log_entry() {
    run(async |fixture| {
        let (records, deadline) = (records(&fixture), fixture.stamp().now + TIMEOUT);
        records.bind(SHARD, fingerprint(1, 1, 60_000), deadline).await.unwrap();
        let applied = fixture.replica(|replica| replica.applied());
        records.bind(SHARD, fingerprint(1, 1, 60_000), deadline).await.unwrap();
        let reused = records.bind(SHARD, fingerprint(1, 2, 60_000), deadline).await.unwrap_err();
        assert_eq!((reused.code, reused.idempotency_key_reused), (ErrorCode::InvalidArgument, true));
        assert_eq!(fixture.replica(|replica| replica.applied()), applied);
    });
}

#[test]
fn concurrent_bindings_bind_a_key_to_one_request() {
    run(async |fixture| {
        let (records, deadline) = (records(&fixture), fixture.stamp().now + TIMEOUT);
        let bindings = (1..=3).map(|digest| records.bind(SHARD, fingerprint(1, digest, 60_000), deadline));
        let results = futures_util::future::join_all(bindings).await;
        assert_eq!(results.iter().filter(|result| result.is_ok()).count(), 1);
    });
}

#[test]
fn a_pass_deletes_the_expired_records_of_an_idle_shard() {
    run(async |fixture| {
        let (records, deadline) = (records(&fixture), fixture.stamp().now + TIMEOUT);
        let retain_ms = |number: usize| if number.is_multiple_of(2) { 1_000 } else { 60_000 };
        let bindings = (0..RECORD_PAGE_ITEMS_MAX + 8)
            .map(|number| records.bind(SHARD, fingerprint(number, 1, retain_ms(number)), deadline));
        assert!(futures_util::future::join_all(bindings).await.iter().all(Result::is_ok));
        fixture.pass(2_000).await;
        records.tick(fixture.stamp().now);
        fixture.pass(1_000).await;
        assert_eq!(ledger(&fixture).records(), RECORD_PAGE_ITEMS_MAX as u64 / 2 + 4);
    });
}

#[test]
fn steady_load_keeps_the_record_count_stable_with_few_sweep_entries() {
    const PER_SECOND: u64 = 500;
    const RETAIN_SECONDS: u64 = 8;
    run(async |fixture| {
        let records = records(&fixture);
        let mut state = MetaState::clone(&state_with_tokens(&[]));
        let (setting, value) = (Setting::IdempotencyRetainMs, RETAIN_SECONDS * 1_000);
        apply(&mut state, &Command::SetSetting { setting, value, expected: Version(0) }).unwrap();
        fixture.context.meta.set(state.into());
        let (began, applied) = (fixture.stamp().now, || fixture.replica(|replica| replica.applied().0));
        let (applied_before, seconds) = (applied(), 4 * RETAIN_SECONDS);
        for second in 0..seconds {
            let spread = |number: u64| number.wrapping_mul(0x9e37_79b9_7f4a_7c15) as usize;
            let numbers = (second * PER_SECOND..(second + 1) * PER_SECOND).map(spread);
            bind_all(&fixture, &records, numbers.map(|number| fingerprint(number, 1, value as u32))).await;
            let next = began + Duration::from_secs(second + 1);
            fixture.pass(next.since(fixture.stamp().now).as_millis() as u64).await;
            records.tick(fixture.stamp().now);
            let (ledger, live) = (ledger(&fixture), PER_SECOND * RETAIN_SECONDS.min(second + 1));
            assert!((live..=live + 2 * PER_SECOND).contains(&ledger.records()), "{second}: {ledger:?}");
            assert_eq!(ledger.bytes(), 63 * ledger.records());
        }
        let sweeps = applied() - applied_before - seconds * PER_SECOND;
        assert!(sweeps <= 2 * seconds, "{sweeps} entries");
    });
}

#[test]
fn the_token_that_fills_the_disk_is_rejected_until_its_keys_expire() {
    run(async |fixture| {
        let (records, deadline) = (records(&fixture), fixture.stamp().now + TIMEOUT);
        bind_all(&fixture, &records, (0..100).map(|number| fingerprint(number, 1, 5_000))).await;
        let config = fixture.context.node.config();
        let free_bytes = config.disk_reserve_bytes + config.segment_bytes + 3_000;
        fixture.context.peers.set_own_space(FreeSpace { headroom: Headroom::Low, free_bytes });
        assert_eq!(records.measure(fixture.stamp().now), 1.0);
        let binding = |number, token| {
            records.bind(SHARD, Fingerprint { token, ..fingerprint(number, 1, 5_000) }, deadline)
        };
        assert_eq!(binding(100, TokenTag(1)).await.unwrap_err().code, ErrorCode::ResourceExhausted);
        binding(101, TokenTag(2)).await.expect("another token has capacity");

        fixture.context.peers.set_own_space(FreeSpace { headroom: Headroom::Full, free_bytes: 0 });
        binding(0, TokenTag(1)).await.expect("a retry needs no capacity");
        fixture.pass(6_000).await;
        records.tick(fixture.stamp().now);
        fixture.pass(1_000).await;
        assert_eq!(ledger(&fixture).records(), 0, "a sweep runs on a full disk");
        fixture.context.peers.set_own_space(FreeSpace { headroom: Headroom::Low, free_bytes });
        records.tick(fixture.stamp().now);
        binding(100, TokenTag(1)).await.unwrap();
    });
}

#[test]
fn bound_write_rejected_for_disk_space_is_counted_in_the_metrics() {
    testing::run(async |leader| {
        let (fixture, records) = (&leader.shard, &leader.stages.records);
        bind_all(fixture, records, (0..10).map(|number| fingerprint(number, 1, 60_000))).await;
        let config = fixture.context.node.config();
        let free_bytes = config.disk_reserve_bytes + config.segment_bytes + 100;
        fixture.context.peers.set_own_space(FreeSpace { headroom: Headroom::Low, free_bytes });
        records.measure(fixture.stamp().now);
        let reply = leader.submit(put_with(fingerprint(0, 1, 60_000)), IdempotencyClaim::Claimed);
        let error = reply.result::<v1::BatchReply>().await.unwrap_err();
        assert!(error.message.contains("more disk space than is still free"), "{error:?}");
        assert_eq!(records.metrics.idempotency.bindings(Binding::Full), 1);
    });
}

#[test]
fn only_a_retry_is_answered_from_its_record() {
    testing::run(async |leader| {
        let send = async || {
            let reply = leader
                .submit(put_with(fingerprint(1, 1, 60_000)), IdempotencyClaim::Claimed)
                .result::<v1::BatchReply>();
            (reply.await.unwrap().results, leader.shard.replica(|replica| replica.applied()))
        };
        assert_eq!(send().await, send().await);
    });
}
