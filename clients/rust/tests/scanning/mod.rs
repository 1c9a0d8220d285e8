//! How a scan comes to show one point in time. One node leads two shards.

use kritaclient::{Client, Error, ErrorCode, ScanOptions};

use crate::fake::{Fake, Fault, SNAPSHOT_ID, refusal};

const KEYS: usize = 40;

async fn filled() -> (Fake, Client) {
    let cluster = Fake::start(1, 2).await;
    cluster.world().data =
        (0..KEYS).map(|number| (format!("k{number:02}").into(), ("v".into(), 1))).collect();
    let client = cluster.client().await;
    (cluster, client)
}

/// Reads all keys, and returns the scan id of each page.
async fn pages(cluster: &Fake, client: &Client, options: ScanOptions) -> Vec<u64> {
    let (mut scan, mut keys) = (client.scan(options), Vec::new());
    while let Some(item) = scan.next().await {
        keys.push(item.unwrap().key);
    }
    assert!(keys.len() == KEYS && keys.is_sorted(), "{keys:?}");
    client.wait_for_releases().await;
    std::mem::take(&mut cluster.world().scan_ids)
}

#[tokio::test]
async fn short_scan_takes_one_round_if_nothing_has_changed_since_its_marks() {
    let (cluster, client) = filled().await;
    assert_eq!(pages(&cluster, &client, ScanOptions::default()).await, [0; 4], "a new client has no marks");
    assert_eq!(pages(&cluster, &client, ScanOptions::default()).await, [0; 2]);
    client.put("k00", "w").await.unwrap();
    assert_eq!(pages(&cluster, &client, ScanOptions::default()).await, [0; 4]);
}

#[tokio::test]
async fn long_scan_restarts_on_a_snapshot_and_releases_it_unless_it_is_per_key() {
    let (cluster, client) = filled().await;
    cluster.world().page_items_max = Some(2);
    assert!(pages(&cluster, &client, ScanOptions::default().per_key()).await.iter().all(|id| *id == 0));
    let ids = pages(&cluster, &client, ScanOptions::default()).await;
    assert!(ids[..2] == [0, 0] && ids[2..].iter().all(|id| *id == SNAPSHOT_ID), "{ids:?}");
    assert_eq!(cluster.world().releases, 2);
}

#[tokio::test]
async fn repeated_long_scan_makes_no_attempt_until_it_has_been_short() {
    let (cluster, client) = filled().await;
    let long = ScanOptions { page_items: 2, ..ScanOptions::default() };
    assert_eq!(pages(&cluster, &client, long.clone()).await[..2], [0, 0]);
    assert!(pages(&cluster, &client, long).await.iter().all(|id| *id == SNAPSHOT_ID));
    assert_eq!(pages(&cluster, &client, ScanOptions::default()).await, [SNAPSHOT_ID; 2]);
    assert_eq!(pages(&cluster, &client, ScanOptions::default()).await, [0; 2]);
}

#[tokio::test]
async fn scan_that_loses_its_snapshot_fails_and_names_the_opt_out() {
    let (cluster, client) = filled().await;
    let mut scan = client.scan(ScanOptions { page_items: 2, ..ScanOptions::default() });
    scan.next().await.unwrap().unwrap();
    cluster.world().always = Some(Fault::Refuse(refusal(ErrorCode::SnapshotEnded)));
    let error = loop {
        if let Err(error) = scan.next().await.expect("the scan must not look complete") {
            break error;
        }
    };
    assert!(matches!(error, Error::SnapshotEnded(_)) && error.to_string().contains("per_key"), "{error}");
}
