//! Batches, scans and sessions while shards split inside a slice.

use std::collections::BTreeSet;

use bytes::Bytes;
use krita_proto::frame::FrameKind;
use krita_proto::ring::Ring;
use kritaclient::{Client, ErrorCode, Operation, ScanOptions};

use crate::fake::{Fake, Fault};

/// Returns a ring in which shards 1 and 5 each own half of the only slice.
fn halves() -> Option<Ring> {
    Ring::new(1, vec![(0, 1), (1 << 63, 5)])
}

fn pairs() -> Vec<(Bytes, Bytes)> {
    (0..40).map(|number| (format!("k{number:02}").into(), "v".into())).collect()
}

/// Returns a cluster with one slice and one shard, and a client that has fetched its shard map.
async fn before_split() -> (Fake, Client) {
    let cluster = Fake::start(1, 1).await;
    let client = cluster.client().await;
    client.cluster_status().await.unwrap();
    (cluster, client)
}

#[tokio::test]
async fn scan_reads_each_shard_once_and_reports_versions_by_shard() {
    let cluster = Fake::start(1, 64).await;
    cluster.world().ring = Ring::new(64, vec![(0, 1), (1 << 62, 7), (1 << 63, 3)]);
    let client = cluster.client().await;
    assert!(client.put_many(pairs()).await.iter().all(Result::is_ok));
    let mut scan = client.scan(ScanOptions::prefix("k").per_key().limit(10));
    for (key, _) in &pairs()[..10] {
        assert_eq!(scan.next().await.unwrap().unwrap().key, *key);
    }
    assert!(scan.next().await.is_none());
    assert_eq!(scan.versions().keys().copied().collect::<Vec<_>>(), [1, 3, 7]);
    assert_eq!(cluster.world().scan_ids.len(), 3);
    let shards = client.shards().await.unwrap();
    assert_eq!(shards.iter().map(|shard| shard.number).collect::<Vec<_>>(), [1, 7, 3]);
}

#[tokio::test]
async fn per_key_scan_continues_after_a_split() {
    let (cluster, client) = before_split().await;
    client.put_many(pairs()).await;
    let mut scan = client.scan(ScanOptions { page_items: 4, ..ScanOptions::prefix("k").per_key() });
    for (key, _) in pairs() {
        assert_eq!(scan.next().await.unwrap().unwrap().key, key);
        cluster.world().ring = halves();
    }
    assert!(scan.next().await.is_none());
    assert!(scan.versions()[&1].is_newer);
}

#[tokio::test]
async fn batch_is_regrouped_after_its_shard_splits() {
    let (cluster, client) = before_split().await;
    cluster.world().ring = halves();
    assert!(client.put_many(pairs()).await.iter().all(Result::is_ok));
    let world = cluster.world();
    assert_eq!((world.applied, world.requests.len()), (40, 3));
}

#[tokio::test]
async fn unknown_outcome_of_a_batch_is_resolved_before_regrouping_after_a_split() {
    for fault in [Fault::Close, Fault::ApplyAndClose] {
        let (cluster, client) = before_split().await;
        cluster.world().faults.push_back(fault.clone());
        cluster.world().next_ring = halves();
        assert!(client.put_many(pairs()).await.iter().all(Result::is_ok), "{fault:?}");
        let world = cluster.world();
        assert_eq!(world.applied, 40, "{fault:?}");
        assert!(world.requests.contains(&(1, FrameKind::Settle)), "{fault:?}");
    }
}

#[tokio::test]
async fn applied_batch_reports_an_unknown_outcome_if_its_results_are_lost() {
    let (cluster, client) = before_split().await;
    cluster.world().faults.push_back(Fault::ApplyAndClose);
    cluster.world().next_ring = halves();
    let results = client.batch(pairs().into_iter().map(|(key, _)| Operation::delete(key)).collect()).await;
    let error = results[0].as_ref().unwrap_err();
    assert_eq!(error.code(), ErrorCode::UnknownOutcome);
    assert!(client.resolve(error).await.unwrap().is_some());
}

#[tokio::test]
async fn each_half_of_a_slice_keeps_one_session() {
    let cluster = Fake::start(1, 1).await;
    cluster.world().ring = halves();
    let client = cluster.client().await;
    for (key, value) in pairs() {
        client.put(key, value).await.unwrap();
    }
    let (ring, world) = (halves().unwrap(), cluster.world());
    let shards = pairs().into_iter().map(|(key, _)| ring.shard_of(&key));
    let used: BTreeSet<(u64, u32)> = world.request_ids.iter().map(|id| id.session).zip(shards).collect();
    let sessions: BTreeSet<u64> = used.iter().map(|(session, _)| *session).collect();
    assert_eq!((used.len(), sessions.len()), (2, 2));
}
