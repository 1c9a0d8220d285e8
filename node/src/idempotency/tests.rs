//! Claims, retries and sweeps on a real replica.

use krita_proto::v1;

use super::*;
use crate::access::testing::state_with_tokens;
use crate::expiry::tests::{Fixture, SHARD, TIMEOUT, operation, run};
use crate::machine::command::receipt::ReceiptId;
use crate::machine::receipts::RECORD_PAGE_ITEMS_MAX;
use crate::replica::request::{Action, ShardOperation, Write};
use crate::replication::Replication;

pub(crate) fn records(fixture: &Fixture) -> Rc<IdempotencyRecords<krita_runtime::sim::SimRuntime>> {
    let context = &fixture.context;
    context.meta.set(state_with_tokens(&[]));
    let disk_space = Replication::new(&context.handles(), context.opener.clone()).disk_space;
    Rc::new(IdempotencyRecords::new(&context.handles(), disk_space))
}

pub(crate) fn receipt(number: usize, digest: u64, retain_ms: u64) -> Receipt {
    Receipt { id: ReceiptId((number as u128).to_le_bytes()), digest, retain_ms }
}

#[test]
fn a_repeated_claim_needs_no_log_entry() {
    run(async |fixture| {
        let (records, deadline) = (records(&fixture), fixture.stamp().now + TIMEOUT);
        records.claim(SHARD, receipt(1, 1, 60_000), deadline).await.unwrap();
        let applied = fixture.replica(|replica| replica.applied());
        records.claim(SHARD, receipt(1, 1, 60_000), deadline).await.unwrap();
        let reused = records.claim(SHARD, receipt(1, 2, 60_000), deadline).await.unwrap_err();
        assert_eq!(reused.code, ErrorCode::InvalidArgument);
        assert_eq!(fixture.replica(|replica| replica.applied()), applied);
    });
}

#[test]
fn concurrent_claims_bind_a_key_to_one_request() {
    run(async |fixture| {
        let (records, deadline) = (records(&fixture), fixture.stamp().now + TIMEOUT);
        let claims = (1..=3).map(|digest| records.claim(SHARD, receipt(1, digest, 60_000), deadline));
        let results = futures_util::future::join_all(claims).await;
        assert_eq!(results.iter().filter(|result| result.is_ok()).count(), 1);
    });
}

#[test]
fn a_pass_deletes_the_expired_records_of_an_idle_shard() {
    run(async |fixture| {
        let (records, deadline) = (records(&fixture), fixture.stamp().now + TIMEOUT);
        let retain_ms = |number: usize| if number.is_multiple_of(2) { 1_000 } else { 60_000 };
        let claims = (0..RECORD_PAGE_ITEMS_MAX + 8)
            .map(|number| records.claim(SHARD, receipt(number, 1, retain_ms(number)), deadline));
        assert!(futures_util::future::join_all(claims).await.iter().all(Result::is_ok));
        fixture.pass(2_000).await;
        records.tick(fixture.stamp().now);
        fixture.pass(1_000).await;
        let count = fixture.replica(|replica| replica.machine().data().unwrap().record_count());
        assert_eq!(count, RECORD_PAGE_ITEMS_MAX as u64 / 2 + 4);
    });
}

#[test]
fn only_a_retry_is_answered_from_its_record() {
    run(async |fixture| {
        let (records, deadline) = (records(&fixture), fixture.stamp().now + TIMEOUT);
        let write = Write {
            operations: vec![operation("k", Action::Put("1".into()))],
            request_id: v1::RequestId::default(),
            is_batch: true,
            transaction: 0,
            receipt: Some(Box::new(receipt(1, 1, 60_000))),
        };
        let send = |responder| {
            records.answer_retry(SHARD, ShardOperation::Write(write.clone()), deadline, responder)
        };
        let ((responder, first), stamp) = (fixture.responder(), fixture.stamp());
        let (_, responder) = send(responder).await.expect("the write is new");
        fixture.replica(|replica| replica.propose(stamp, write.clone(), deadline, responder));
        let first: v1::BatchReply = first.result().await.unwrap();
        let (responder, retry) = fixture.responder();
        assert!(send(responder).await.is_none());
        assert_eq!(retry.result::<v1::BatchReply>().await.unwrap().results, first.results);
    });
}
