//! A real cluster with automatic sharding grows from one node to three and five, and shrinks again, under a writer.
//! The number of shards follows, and no call fails.

#![allow(clippy::disallowed_methods, reason = "this test runs real processes")]

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use krita_tests::process::{Cluster, StopOnDrop, Stopwatch, wait_until};
use kritaclient::ScanOptions;
use kritaclient::admin::is_active;
use kritaclient::blocking::Client;

const LIMIT: Duration = Duration::from_secs(600);

#[test]
fn shard_count_follows_new_nodes() {
    resize_under_load(|cluster, client| grow(cluster, client, 3, 3));
}

/// This test takes minutes, because a merge needs a minute of statistics.
#[test]
#[ignore = "long suite"]
fn long_shard_count_adapts_when_nodes_join_and_leave() {
    resize_under_load(|cluster, client| {
        grow(cluster, client, 3, 3);
        grow(cluster, client, 5, 5);
        decommission(cluster, [5, 4]);
        await_size(client, 3, 3);
        for setting in ["replication_factor", "meta_voters"] {
            cluster.control(1, &["cluster", "set", setting, "1", "--yes"]).expect(0);
        }
        decommission(cluster, [3, 2]);
        await_size(client, 1, 1);
    });
}

/// Starts one node and a writer, and runs `resize`. No call may fail, and no key may be lost.
fn resize_under_load(resize: impl FnOnce(&mut Cluster, &Client)) {
    let mut cluster = Cluster::start_waiting(1, 5, &[("KRITA_CORES", "1")]);
    cluster.await_health(LIMIT);
    let client = Client::connect(cluster.client_options()).expect("the cluster is available");
    let is_over = AtomicBool::new(false);
    let written = thread::scope(|scope| {
        let stop = StopOnDrop(&is_over);
        let writer = scope.spawn(|| write_until(&client, &is_over));
        await_size(&client, 1, 1);
        resize(&mut cluster, &client);
        drop(stop);
        writer.join().expect("no call fails")
    });
    let found =
        client.scan(ScanOptions::prefix("written/")).map(|item| item.expect("the cluster is available").key);
    assert!(found.eq((0..written).map(key)), "the {written} keys differ from those that were written");
}

/// Adds two nodes, and waits for the resulting size.
fn grow(cluster: &mut Cluster, client: &Client, nodes: usize, shards: usize) {
    cluster.add_node();
    cluster.add_node();
    await_size(client, nodes, shards);
}

fn key(number: u64) -> String {
    format!("written/{number:09}")
}

/// Writes a new key and reads an older one, every 10 ms. Returns the number of keys.
fn write_until(client: &Client, is_over: &AtomicBool) -> u64 {
    let mut written = 0;
    let write = || {
        client.put(key(written), "value").unwrap_or_else(|error| panic!("put {written}: {error}"));
        let older = client.get(key(written / 2)).unwrap_or_else(|error| panic!("get {written}: {error}"));
        assert!(older.is_some(), "{} is lost", key(written / 2));
        written += 1;
        is_over.load(Ordering::Relaxed).then_some(written)
    };
    wait_until("the test ends", 5 * LIMIT, write).unwrap()
}

fn decommission(cluster: &Cluster, nodes: [u16; 2]) {
    for node in nodes {
        cluster.control(1, &["node", "decommission", &format!("node{node}"), "--yes", "--no-wait"]).expect(0);
    }
}

/// Waits until the cluster has the given numbers of members and shards, and no job runs.
fn await_size(client: &Client, nodes: usize, shards: usize) {
    let (watch, mut last) = (Stopwatch::start(), None);
    let reached = wait_until("the cluster has its size", LIMIT, || {
        let state = client.read_cluster(true).ok()?;
        let running = state.jobs.iter().filter(|job| is_active(job)).count();
        last = Some((state.members.len(), client.shards().ok()?.len(), running));
        (last == Some((nodes, shards, 0))).then_some(())
    });
    reached.unwrap_or_else(|error| panic!("{error}: {nodes} nodes; members, shards and jobs are {last:?}"));
    println!("{nodes} nodes and {shards} shards after {:.0?}", watch.elapsed());
}
