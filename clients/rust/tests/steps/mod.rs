//! Tests the batches and the unvalidated reads of a transaction against fake nodes.

use std::time::Duration;

use futures_util::FutureExt;
use krita_proto::frame::FrameKind;
use kritaclient::protocol::transaction::FunctionOutcome;
use kritaclient::{Patch, ScanOptions, TransactionAttempt, TransactionStep};

use crate::fake::{Fake, Fault};

/// Steps that need a lock request, two gets and ten scans. The patch comes after five of the scans.
fn steps() -> Vec<TransactionStep> {
    let mut steps = vec![
        TransactionStep::GetForUpdate("a".into()),
        TransactionStep::GetForUpdate("b".into()),
        TransactionStep::GetUnvalidated("price".into()),
    ];
    steps.extend(vec![TransactionStep::Scan(ScanOptions::prefix("row/")); 10]);
    steps.insert(8, TransactionStep::Patch(Patch::new("row/1", "{}").create()));
    steps
}

#[tokio::test]
async fn batch_sends_all_requests_before_any_response() {
    let cluster = Fake::start(1, 1).await;
    let client = cluster.client().await;
    client.get("a").await.unwrap();
    cluster.world().requests.clear();
    cluster.world().always = Some(Fault::Silence);
    let attempt = TransactionAttempt::begin(&client);
    let mut batch = Box::pin(attempt.batch(steps()));
    let count = |kind: FrameKind| cluster.world().requests.iter().filter(|(_, sent)| *sent == kind).count();
    // The transaction's timeout bounds the loop, and leaves too little time for ten attempts of one scan.
    while count(FrameKind::Scan) < 10 || count(FrameKind::Get) < 2 || count(FrameKind::Batch) == 0 {
        assert!(batch.as_mut().now_or_never().is_none(), "some requests have waited for a response");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

#[tokio::test]
async fn batch_runs_its_steps_in_order_without_further_requests() {
    let cluster = Fake::start(1, 1).await;
    let client = cluster.client().await;
    client.put("price", "5").await.unwrap();
    cluster.world().requests.clear();
    let attempt = TransactionAttempt::begin(&client);
    let results = attempt.batch(steps()).await.unwrap();
    assert_eq!(cluster.world().requests.len(), 13);
    assert_eq!(results[2].record.as_ref().unwrap().value, "5");
    assert_eq!((results[7].items.len(), results[9].items.len()), (0, 1));
}

#[tokio::test]
async fn unvalidated_reads_need_no_commit() {
    let cluster = Fake::start(1, 1).await;
    let attempt = TransactionAttempt::begin(&cluster.client().await);
    for key in ["a", "b"] {
        assert!(attempt.get_many_unvalidated(vec![key.into()]).await.unwrap()[0].is_none());
    }
    assert!(attempt.finish(FunctionOutcome::Returned).await.unwrap().is_none());
    assert_eq!(cluster.world().requests.len(), 2);
}
