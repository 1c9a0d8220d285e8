//! A real cluster grows from three nodes to five and shrinks again, while clients write and nodes are killed. No write
//! is lost, and the replicas are balanced. One node is decommissioned with `kritactl`, the other over REST.

#![allow(clippy::disallowed_methods, reason = "these tests use real processes")]

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use krita_tests::process::{Cluster, StopOnDrop, wait_until};
use krita_tests::rest::Rest;
use kritaclient::Error;
use kritaclient::admin::node_of_replica;
use kritaclient::blocking::Client;
use kritaclient::v1::MetaSnapshot;

const SHARDS: u32 = 20;

/// The number and size of the values that must move.
const COLD_KEYS: u32 = 1_000;
const COLD_BYTES: usize = 4_000;

const WRITERS: usize = 4;

/// The time limit for a step. A step normally takes seconds, but far longer on a busy machine.
const LIMIT: Duration = Duration::from_secs(180);

/// The number of data replicas on each member.
fn shares(state: &MetaSnapshot) -> BTreeMap<u32, usize> {
    let mut shares: BTreeMap<u32, usize> =
        state.members.iter().map(|member| (member.node_number, 0)).collect();
    for id in state.shards.iter().skip(1).flat_map(|shard| &shard.replica_ids) {
        *shares.entry(node_of_replica(*id)).or_default() += 1;
    }
    shares
}

/// Waits until the cluster has `members` members with balanced replicas, and no job is running.
fn await_shares(client: &Client, members: usize) -> BTreeMap<u32, usize> {
    let even = 3.0 * f64::from(SHARDS) / members as f64;
    let mut last = None;
    let settled = wait_until("the replicas are balanced", LIMIT, || {
        last = client.read_cluster(false).ok();
        let (state, shares) = (last.as_ref()?, shares(last.as_ref()?));
        let is_even = shares.values().all(|share| (*share as f64 - even).abs() <= even / 10.0);
        let is_whole = state.shards.iter().skip(1).all(|shard| shard.replica_ids.len() == 3);
        let is_at_rest = state.jobs.iter().all(|job| job.state >= 3);
        (shares.len() == members && is_even && is_whole && is_at_rest).then_some(shares)
    });
    settled.unwrap_or_else(|error| panic!("{error}: {:?}", last.as_ref().map(shares)))
}

/// Writes increasing numbers to `key` until `is_over` is set. Returns the last acknowledged number and the last
/// attempted one.
fn write_on(client: &Client, key: &str, is_over: &AtomicBool) -> (u64, u64) {
    let (mut certain, mut tried) = (0, 0);
    while !is_over.load(Ordering::Relaxed) {
        tried += 1;
        match client.put(key.to_owned(), tried.to_string()) {
            Ok(_) => certain = tried,
            Err(Error::Unavailable(_) | Error::UnknownOutcome(_)) => {}
            Err(error) => panic!("{key}: {error}"),
        }
    }
    (certain, tried)
}

#[test]
#[ignore = "long suite"]
fn cluster_grows_and_shrinks_under_load_and_kills() {
    let mut cluster = Cluster::start_empty(3, 5, SHARDS);
    let client = Client::connect(cluster.client_options()).expect("the cluster is available");
    let cold = |number: u32| (format!("cold-{number}"), format!("{number}/").repeat(COLD_BYTES / 5));
    let pairs: Vec<_> = (0..COLD_KEYS).map(cold).map(|(key, value)| (key.into(), value.into())).collect();
    for written in client.put_many(pairs) {
        written.expect("written");
    }
    let is_over = AtomicBool::new(false);
    let written: Vec<(u64, u64)> = thread::scope(|scope| {
        let stop = StopOnDrop(&is_over);
        let writers: Vec<_> = (0..WRITERS)
            .map(|writer| {
                let (options, is_over) = (cluster.client_options(), &is_over);
                let client = Client::connect(options).expect("the cluster is available");
                scope.spawn(move || write_on(&client, &format!("writer-{writer}"), is_over))
            })
            .collect();
        cluster.add_node();
        cluster.add_node();
        for node in [1, 4, 2] {
            let joined = wait_until("the new ones are members", LIMIT, || {
                client.read_cluster(true).ok().filter(|state| state.members.len() == 5)
            });
            joined.unwrap_or_else(|error| panic!("{error}"));
            cluster.kill(node);
            cluster.start_node(node);
        }
        println!("five nodes share {:?}", await_shares(&client, 5));
        // Each node must list every shard's leader, although no node has a replica of every shard.
        for node in 1..=5 {
            let listed = wait_until("each node lists every shard's leader", LIMIT, || {
                (cluster.control(node, &["shard", "list"]).code == Some(0)).then_some(())
            });
            listed.unwrap_or_else(|error| panic!("node{node}: {error}"));
            let rest = Rest::of(&cluster, node);
            let listed = wait_until("REST lists them, too", LIMIT, || {
                let shards = rest.get("/v1/shards").expect(200).json();
                let mut shards = shards["shards"].as_array().expect("a list").iter();
                shards.all(|shard| shard["leader_node"].is_u64()).then_some(())
            });
            listed.unwrap_or_else(|error| panic!("node{node}: {error}"));
        }

        cluster.control(1, &["node", "decommission", "node4", "--yes"]).expect(0);
        let members = client.read_cluster(true).unwrap().members;
        assert!(members.iter().flat_map(|it| &it.node).all(|it| it.node_id != "node4"), "{members:?}");
        let rest = Rest::of(&cluster, 1);
        let begun = wait_until("node5 is decommissioned over REST", LIMIT, || {
            let answer = rest.call("POST", "/v1/nodes/node5/decommission", &[], b"");
            (answer.status == 200).then_some(())
        });
        begun.unwrap_or_else(|error| panic!("{error}"));
        cluster.kill(3);
        cluster.start_node(3);
        println!("three nodes share {:?}", await_shares(&client, 3));
        drop(stop);
        writers.into_iter().map(|writer| writer.join().expect("it does not panic")).collect()
    });
    println!("acknowledged and tried: {written:?}");
    // A decommissioned node reports that it was removed, also after a restart.
    for is_restarted in [false, true] {
        if is_restarted {
            cluster.kill(4);
            cluster.start_node(4);
        }
        let rest = Rest::of(&cluster, 4);
        let removed = wait_until("it knows that it was removed", LIMIT, || {
            // A starting node refuses connections.
            let answer = rest.connect().and_then(|mut node| node.call("GET", "/readyz", &[], b"")).ok()?;
            (answer.status == 503 && answer.json()["state"] == "removed").then_some(())
        });
        removed.unwrap_or_else(|error| panic!("{error}"));
    }
    for node in [4, 5] {
        if cluster.is_running(node) {
            cluster.kill(node);
        }
    }
    for (writer, (certain, tried)) in written.into_iter().enumerate() {
        let found = client.get(format!("writer-{writer}")).expect("read").expect("it exists").value;
        let number: u64 = String::from_utf8_lossy(&found).parse().expect("a number");
        assert!((certain..=tried).contains(&number), "{number} is not of {certain} to {tried}");
        assert!(certain > 0, "it wrote");
    }
    for (key, value) in (0..COLD_KEYS).map(cold) {
        assert_eq!(
            client.get(key.clone()).expect("read").map(|entry| entry.value),
            Some(value.into()),
            "{key}"
        );
    }
}
