//! Scans whose pages share bundles. One node leads all shards.

use bytes::Bytes;
use kritaclient::{Client, ErrorCode, ScanOptions};

use crate::fake::{Fake, Fault, refusal};

const SHARDS: usize = 16;
const KEYS: usize = 400;

fn key(number: usize) -> Bytes {
    format!("k{number:03}").into()
}

async fn filled() -> (Fake, Client) {
    let cluster = Fake::start(1, SHARDS as u32).await;
    cluster.world().data = (0..KEYS).map(|number| (key(number), ("v".into(), 1))).collect();
    let client = cluster.client().await;
    (cluster, client)
}

/// Scans the keys, and checks that it finds the first `count`.
async fn check_scan(client: &Client, options: ScanOptions, count: usize) {
    let (mut scan, mut keys) = (client.scan(options), Vec::new());
    while let Some(item) = scan.next().await {
        keys.push(item.unwrap().key);
    }
    assert_eq!(keys, (0..count).map(key).collect::<Vec<_>>());
}

fn first_ten() -> ScanOptions {
    ScanOptions::prefix("k").per_key().limit(10)
}

#[tokio::test]
async fn scan_sends_one_request_per_node() {
    let (cluster, client) = filled().await;
    check_scan(&client, first_ten(), 10).await;
    let world = cluster.world();
    assert_eq!((&world.bundles[..], world.scan_ids.len()), (&[SHARDS][..], SHARDS));
}

#[tokio::test]
async fn later_pages_share_bundles_too() {
    let (cluster, client) = filled().await;
    check_scan(&client, ScanOptions { page_items: 8, ..ScanOptions::prefix("k").per_key() }, KEYS).await;
    let world = cluster.world();
    let (pages, bundled) = (world.scan_ids.len(), world.bundles.iter().sum::<usize>());
    let requests = world.bundles.len() + pages - bundled;
    assert!(pages > KEYS / 8 && requests < pages / 2, "{requests} requests for {pages} pages");
}

#[tokio::test]
async fn only_the_failed_request_of_a_bundle_is_retried() {
    let (cluster, client) = filled().await;
    cluster.world().responses_max = Some(5);
    cluster.world().faults.push_back(Fault::Refuse(refusal(ErrorCode::Overloaded)));
    check_scan(&client, first_ten(), 10).await;
    let world = cluster.world();
    assert_eq!((&world.bundles[..], world.requests.len()), (&[SHARDS][..], SHARDS + 1));
}

#[tokio::test]
async fn scan_continues_if_the_connection_of_its_bundle_is_lost() {
    let (cluster, client) = filled().await;
    cluster.world().faults.push_back(Fault::Close);
    check_scan(&client, first_ten(), 10).await;
    assert_eq!(cluster.world().scan_ids.len(), SHARDS);
}
