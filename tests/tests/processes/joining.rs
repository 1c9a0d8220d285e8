//! Two nodes join a real one-node cluster, given only its address. They receive replicas of all data, so the cluster
//! survives the loss of the first node.

#![allow(clippy::disallowed_methods, reason = "these tests use real processes")]

use std::time::Duration;

use krita_tests::process::{Cluster, wait_until};
use kritaclient::blocking::Client;
use kritaclient::v1::MetaSnapshot;

/// The number of data shards. Each gains two replicas.
const SHARDS: u32 = 8;

const KEYS: u32 = 200;

/// The time limit for a step. A step normally takes seconds, but far longer on a busy machine.
const LIMIT: Duration = Duration::from_secs(120);

/// The number of voters of each shard.
fn voters(state: &MetaSnapshot) -> Vec<usize> {
    let voters = |roles: &[u8]| roles.iter().filter(|role| **role == VOTER).count();
    state.shards.iter().map(|shard| voters(&shard.roles)).collect()
}

/// The code of the voter role in the shard map.
const VOTER: u8 = 1;

#[test]
fn cluster_grows_to_three_nodes_and_survives_losing_the_first() {
    let mut cluster = Cluster::start_empty(1, 3, SHARDS);
    let client = Client::connect(cluster.client_options()).expect("the cluster is available");
    for number in 0..KEYS {
        client.put(format!("key-{number}"), format!("value {number}")).expect("written");
    }
    assert_eq!(voters(&client.read_cluster(false).expect("the state is readable")), [1; 1 + SHARDS as usize]);
    cluster.add_node();
    cluster.add_node();
    let mut last = None;
    let grown = wait_until("each shard has three voters", LIMIT, || {
        last = client.read_cluster(false).ok();
        (voters(last.as_ref()?) == [3; 1 + SHARDS as usize]).then_some(())
    });
    grown.unwrap_or_else(|error| panic!("{error}: {last:?}"));
    let client = Client::connect(cluster.client_options()).expect("the cluster is available");
    cluster.await_equal_replicas(&client, LIMIT);
    cluster.await_health(LIMIT);

    cluster.kill(1);
    for number in 0..KEYS {
        let value = wait_until("a key is read without the first node", LIMIT, || {
            client.get(format!("key-{number}")).ok()
        });
        let value = value.unwrap_or_else(|error| panic!("key {number}: {error}"));
        assert_eq!(value.map(|entry| entry.value), Some(format!("value {number}").into()));
    }
    client.put("after", "it").expect("the others are a quorum");

    // A node that joined remembers its membership after a restart, even while the founding node is down.
    cluster.kill(2);
    cluster.start_node(2);
    let served = wait_until("it serves again", LIMIT, || client.get("after").ok().flatten());
    served.unwrap_or_else(|error| panic!("{error}"));
    cluster.start_node(1);
    cluster.await_health(LIMIT);
    cluster.await_equal_replicas(&client, LIMIT);
}
