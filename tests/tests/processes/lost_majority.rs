//! Two of three nodes are lost for ever, with their disks: by an operator's order the third goes on alone with what it
//! has, and two new ones take the places of the lost.

#![allow(clippy::disallowed_methods, reason = "these tests speak to real processes")]

use std::fs;
use std::time::Duration;

use krita_tests::process::{Cluster, wait_until};
use kritaclient::blocking::Client;
use kritaclient::v1::MetaSnapshot;

const SHARDS: usize = 8;
const KEYS: u32 = 200;

/// It takes seconds; a machine with much else to do may need far longer.
const LIMIT: Duration = Duration::from_secs(60);

const LOST: [&str; 6] = ["shard", "recover", "--lost", "node2", "--lost", "node3"];

/// The number of the role in a map.
const VOTER: u8 = 1;

fn voters(state: &MetaSnapshot) -> Vec<usize> {
    let voters = |roles: &[u8]| roles.iter().filter(|role| **role == VOTER).count();
    state.shards.iter().map(|shard| voters(&shard.roles)).collect()
}

/// Waits until the map names so many voters of each shard.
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
fn one_of_three_goes_on_with_what_it_has_and_two_others_join_it() {
    let mut cluster = Cluster::start_empty(3, 3, SHARDS as u32);
    let client = Client::connect(cluster.client_options()).expect("it serves");
    for number in 0..KEYS {
        client.put(format!("key-{number}"), format!("value {number}")).expect("written");
    }
    cluster.await_equal_replicas(&client, LIMIT);
    let accept = |arguments: &[&'static str]| [arguments, &["--accept-data-loss"]].concat();

    // While the others are there, nothing is to be recovered.
    let refused = cluster.control(1, &accept(&LOST));
    assert_ne!(refused.code, Some(0), "{refused:?}");
    for node in [2, 3] {
        cluster.kill(node);
        fs::remove_dir_all(cluster.data_directory(node)).unwrap();
    }
    // Only told, and nothing done.
    let mut last = None;
    let would = wait_until("the survivor notices", LIMIT, || {
        last = Some(cluster.control(1, &LOST));
        last.take_if(|told| told.text().lines().count() == 1 + SHARDS)
    });
    let would = would.unwrap_or_else(|error| panic!("{error}: {last:?}")).expect(1);
    assert!(would.text().lines().all(|line| line.contains("would go on from node1")), "{would:?}");
    assert!(would.stderr.contains("can leave a transaction half applied"), "{would:?}");
    let impatient = Client::connect(cluster.client_options().timeout(Duration::from_secs(1)));
    let refused = impatient.expect("it answers").put("lost", "majority");
    assert!(refused.is_err(), "no quorum, no write");

    // One shard first, and shard 0 with it, which retires the lost: their names go on to be known.
    let goes_on = |shards: &[&'static str]| {
        let done = cluster.control(1, &accept(&[&LOST[..2], shards, &LOST[2..]].concat())).expect(0);
        done.text().lines().filter(|line| line.contains(" goes on from node1")).count()
    };
    assert_eq!(goes_on(&["5"]), 2);
    // The map learns it seconds later: until then that one is told of again.
    let others = goes_on(&[]);
    assert!((SHARDS - 1..=SHARDS).contains(&others), "{others}");
    let client = Client::connect(cluster.client_options()).expect("it serves");
    read_all(&client);
    client.put("alone", "it writes").expect("written");
    // The map learns it a moment later: until then it names the three of before.
    await_voters(&client, 1);

    // New data directories under the old names.
    cluster.start_node(2);
    cluster.start_node(3);
    await_voters(&client, 3);
    cluster.await_equal_replicas(&client, LIMIT);
    cluster.await_health(LIMIT);
    cluster.kill(1);
    read_all(&client);
}
