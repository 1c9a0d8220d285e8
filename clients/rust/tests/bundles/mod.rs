//! Batches on shards that own many slices: their cost, and their retries.

use std::time::Duration;

use bytes::Bytes;
use krita_proto::ring::Ring;
use kritaclient::{Client, Condition, Error, ErrorCode, Operation};

use crate::fake::{Fake, Fault};

const SLICES: u32 = 64;

/// A ring of shards that own equal numbers of slices.
fn ring(shards: u32) -> Option<Ring> {
    Ring::new(SLICES, (0..shards).map(|index| (u64::from(index * 16 / shards) << 60, index + 1)).collect())
}

fn keys() -> Vec<Bytes> {
    (0..100).map(|number| format!("k{number}").into()).collect()
}

fn pairs() -> Vec<(Bytes, Bytes)> {
    keys().into_iter().map(|key| (key.clone(), key)).collect()
}

fn puts() -> Vec<Operation> {
    pairs().into_iter().map(|(key, value)| Operation::put(key, value)).collect()
}

/// Returns a cluster, and a client that has fetched its shard map.
async fn start(shards: u32) -> (Fake, Client) {
    let cluster = Fake::start(1, SLICES).await;
    cluster.world().ring = ring(shards);
    let client = cluster.client().await;
    client.cluster_status().await.unwrap();
    (cluster, client)
}

#[tokio::test]
async fn batch_costs_one_request_per_shard() {
    let (cluster, client) = start(4).await;
    let take_requests = || std::mem::take(&mut cluster.world().requests).len();
    assert!(client.put_many(pairs()).await.iter().all(Result::is_ok));
    assert_eq!(take_requests(), 4);
    // The first read needs an attempt to get marks. A contended read ends with a request for a node's snapshot.
    for (has_writers, requests) in [(false, 8), (false, 4), (true, 9)] {
        cluster.world().has_writers = has_writers;
        let values = client.get_many(keys()).await.into_iter().map(|entry| entry.unwrap().unwrap().value);
        assert_eq!(values.collect::<Vec<_>>(), keys());
        assert_eq!(take_requests(), requests);
    }
    assert!(client.batch(puts()).await.iter().all(Result::is_ok));
    assert_eq!(take_requests(), 4);
}

#[tokio::test]
async fn failed_condition_fails_only_its_own_operation() {
    let (cluster, client) = start(1).await;
    let (keys, mut operations) = (keys(), puts());
    operations[7] = Operation::Delete { key: keys[7].clone(), condition: Condition::IfVersion(1) };
    for (key, result) in keys.iter().zip(client.batch(operations).await) {
        match *key == keys[7] {
            true => assert!(matches!(result, Err(Error::ConditionFailed { operation: 7, .. })), "{result:?}"),
            false => assert!(result.is_ok(), "{result:?}"),
        }
    }
    assert!(cluster.world().requests.len() <= 15, "only the failed group is bisected");
}

#[tokio::test]
async fn writes_are_applied_once_if_the_response_is_lost_and_the_shard_splits() {
    for fault in [Fault::Close, Fault::ApplyAndClose] {
        for is_chunk in [false, true] {
            let (cluster, client) = start(1).await;
            cluster.world().faults.push_back(fault.clone());
            cluster.world().next_ring = ring(2);
            let succeeded = match is_chunk {
                true => client.put_many(pairs()).await.iter().all(Result::is_ok),
                false => client.batch(puts()).await.iter().all(Result::is_ok),
            };
            assert_eq!((succeeded, cluster.world().applied), (true, 100), "{fault:?}, {is_chunk}");
        }
    }
}

#[tokio::test]
async fn each_group_of_a_bundle_with_an_unknown_outcome_can_be_resolved() {
    let (cluster, client) = start(1).await;
    cluster.world().faults.push_back(Fault::ApplyAndClose);
    cluster.world().always = Some(Fault::Close);
    let mut operations = puts();
    operations.truncate(5);
    let results = client.with_timeout(Duration::from_secs(1)).batch(operations).await;
    cluster.world().always = None;
    for result in results {
        let error = result.unwrap_err();
        assert_eq!(error.code(), ErrorCode::UnknownOutcome);
        assert!(client.resolve(&error).await.unwrap().is_some());
    }
}
