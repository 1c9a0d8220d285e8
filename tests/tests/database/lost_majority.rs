//! Two of three nodes are permanently lost, with their disks. The operator recovers the cluster from the survivor's
//! data, and two new nodes replace the lost ones.

#![allow(clippy::disallowed_methods, reason = "these tests use real processes")]

use std::fs;
use std::time::Duration;

use krita_tests::process::{Cluster, wait_until};
use kritaclient::blocking::Client;
use kritaclient::v1::MetaSnapshot;

const SHARDS: usize = 8;
const KEYS: u32 = 200;

/// The time limit for a step. A step normally takes seconds, but far longer on a busy machine.
const LIMIT: Duration = Duration::from_secs(60);

const LOST: [&str; 6] = ["shard", "recover", "--lost", "node2", "--lost", "node3"];

/// The code of the voter role in the shard map.
const VOTER: u8 = 1;

fn voters(state: &MetaSnapshot) -> Vec<usize> {
    let voters = |roles: &[u8]| roles.iter().filter(|role| **role == VOTER).count();
    state.shards.iter().map(|shard| voters(&shard.roles)).collect()
}

/// Waits until the shard map lists `count` voters for each shard.
fn await_voters(client: &Client, count: usize) {
    let mut last = None;
    let known = wait_until("each shard has its voters", LIMIT, || {
        last = client.read_cluster(false).ok();
        (voters(last.as_ref()?) == [count; 1 + SHARDS]).then_some(())
    });
    known.unwrap_or_else(|error| panic!("{count}: {error}: {last:?}"));
}

fn read_all(client: &Client) {
    for number in 0..KEYS {
        let value = wait_until("a key is read", LIMIT, || client.get(format!("key-{number}")).ok());
        let value = value.unwrap_or_else(|error| panic!("key {number}: {error}"));
        assert_eq!(value.map(|entry| entry.value), Some(format!("value {number}").into()));
    }
}

#[test]
fn cluster_recovers_from_one_survivor_and_grows_back() {
    let mut cluster = Cluster::start_empty(3, 3, SHARDS as u32);
    let client = Client::connect(cluster.client_options()).expect("the cluster is available");
    for number in 0..KEYS {
        client.put(format!("key-{number}"), format!("value {number}")).expect("written");
    }
    cluster.await_equal_replicas(&client, LIMIT);
    let accept = |arguments: &[&'static str]| [arguments, &["--accept-data-loss"]].concat();

    // Recovery is refused while the other nodes are running.
    let refused = cluster.control(1, &accept(&LOST));
    assert_ne!(refused.code, Some(0), "{refused:?}");
    for node in [2, 3] {
        cluster.kill(node);
        fs::remove_dir_all(cluster.data_directory(node)).unwrap();
    }
    // Without `--accept-data-loss`, the command only prints its plan.
    let mut last = None;
    let plan = wait_until("the survivor notices", LIMIT, || {
        last = Some(cluster.control(1, &[&LOST[..], &["-o", "json"]].concat()));
        last.take_if(|result| result.text().lines().count() == 1 + SHARDS)
    });
    let plan = plan.unwrap_or_else(|error| panic!("{error}: {last:?}")).expect(1);
    assert!(
        plan.json_lines().iter().all(|row| row["node_id"] == "node1" && row["done"] == false),
        "{plan:?}"
    );
    assert!(plan.stderr.contains("can leave a transaction half applied"), "{plan:?}");
    let impatient = Client::connect(cluster.client_options().timeout(Duration::from_secs(1)));
    let refused = impatient.expect("it answers").put("lost", "majority");
    assert!(refused.is_err(), "no quorum, no write");

    // Recover one data shard first. That also recovers shard 0, which retires the lost nodes; their names must still
    // resolve afterwards.
    let recover = |shards: &[&'static str]| {
        let arguments = [&LOST[..2], shards, &LOST[2..], &["-o", "json"]].concat();
        let rows = cluster.control(1, &accept(&arguments)).expect(0).json_lines();
        rows.iter().filter(|row| row["node_id"] == "node1" && row["done"] == true).count()
    };
    assert_eq!(recover(&["5"]), 2);
    // The shard map is updated seconds later. Until then, the command lists shard 5 again.
    let others = recover(&[]);
    assert!((SHARDS - 1..=SHARDS).contains(&others), "{others}");
    let client = Client::connect(cluster.client_options()).expect("the cluster is available");
    read_all(&client);
    client.put("alone", "it writes").expect("written");
    // The shard map lists the three old voters until it is updated.
    await_voters(&client, 1);

    // Start nodes with the old names and new data directories.
    cluster.start_node(2);
    cluster.start_node(3);
    await_voters(&client, 3);
    cluster.await_equal_replicas(&client, LIMIT);
    cluster.await_health(LIMIT);
    cluster.kill(1);
    read_all(&client);
}
