//! Snapshots of all shards on real nodes are consistent under concurrent transfers.

use std::sync::atomic::Ordering;

use krita_tests::process::{Cluster, wait_until};
use krita_tests::tellers::{ALL_COINS, WAIT_MAX, number, with_tellers};
use kritaclient::ScanOptions;
use kritaclient::blocking::Client;

const REPORTS: u64 = 20;

#[test]
fn snapshots_are_consistent_under_concurrent_transfers() {
    let cluster = Cluster::start_automatic(3);
    let client =
        Client::connect(cluster.client_options().timeout(WAIT_MAX)).expect("the cluster is available");
    with_tellers(&client, |transfers| {
        for report in 0..REPORTS {
            client.put("report", report.to_string()).expect("the cluster is available");
            let snapshot = client.snapshot().expect("the cluster is available");
            client.put("report", "later").expect("the cluster is available");
            let accounts = snapshot.scan(ScanOptions::prefix("acct/"));
            let coins: u64 = accounts.map(|item| number(&item.expect("it is held").value)).sum();
            assert_eq!(coins, ALL_COINS);
            let found = snapshot.get("report").expect("it is held").expect("it was written before");
            assert_eq!(number(&found.value), report, "neither older nor newer");
            let before = transfers.load(Ordering::Relaxed);
            let moved = wait_until("money moves", WAIT_MAX, || {
                (transfers.load(Ordering::Relaxed) > before).then_some(())
            });
            moved.unwrap_or_else(|error| panic!("{error}"));
        }
    });
}
