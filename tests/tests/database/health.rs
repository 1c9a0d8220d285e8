//! Health probes on real nodes: `/readyz` reflects what the node can serve, and `/healthz` agrees with `kritactl
//! status`.

#![allow(clippy::disallowed_methods, reason = "these tests use real processes")]

use std::time::{Duration, Instant};

use bytes::Bytes;
use krita_tests::data::key_on;
use krita_tests::process::{Cluster, wait_until};
use krita_tests::rest::{Response, Rest};
use kritaclient::blocking::Client;
use kritaclient::{Error, v1};
use serde_json::json;

const WAIT_MAX: Duration = Duration::from_secs(60);

/// Probes until the node responds as wanted. A starting node refuses connections.
fn await_probe(node: &Rest, target: &str, is_wanted: impl Fn(&Response) -> bool) -> Response {
    let probe = || node.connect().and_then(|mut connection| connection.call("GET", target, &[], b"")).ok();
    wait_until(target, WAIT_MAX, || probe().filter(&is_wanted)).unwrap_or_else(|error| panic!("{error}"))
}

#[test]
fn a_new_node_accepts_transactions_once_it_is_ready() {
    let cluster = Cluster::start_waiting(1, 1, &[("KRITA_SHARDS", "4")]);
    let node = Rest::of(&cluster, 1);
    await_probe(&node, "/readyz", |answer| answer.status == 200);
    let puts = ["a", "b", "c", "d"].map(|key| json!({ "put": { "key": key, "value": "1" } }));
    let body = json!({ "atomic": true, "operations": puts }).to_string();
    // Avoid `Rest::call`, because it retries.
    let mut connection = node.connect().expect("the node is up");
    let answer =
        connection.call("POST", "/v1/batch", &[("Content-Type", "application/json")], body.as_bytes());
    answer.expect("a response").expect(200);
}

#[test]
fn survivors_stay_ready_with_two_of_five_nodes_down() {
    let mut cluster = Cluster::start_empty_with(5, 5, 32, &[("KRITA_CORES", "1")]);
    let client = Client::connect(cluster.client_options()).expect("the cluster is up");
    let map = client.cluster_status().expect("a shard map");
    let number = |node: u16| {
        let member = map.members.iter().find(|member| member.node_id == format!("node{node}"));
        member.expect("a member").node_number
    };
    // Placement is random: choose two nodes whose loss stops some shards, but fewer than half.
    let pairs = (1..=5).flat_map(|one| (one + 1..=5).map(move |other| [one, other]));
    let lost = |pair: &[u16; 2]| {
        map.shards.iter().filter(|place| pair.iter().all(|node| place.nodes.contains(&number(*node)))).count()
    };
    let down = pairs.filter(|pair| lost(pair) > 0).min_by_key(lost).expect("replicas share nodes");
    down.into_iter().for_each(|node| cluster.kill(node));
    let survivors: Vec<Rest> =
        cluster.numbers().filter(|node| !down.contains(node)).map(|node| Rest::of(&cluster, node)).collect();

    // The node's own state shows that shards have lost their quorum.
    let shows_loss = |node: &Rest| node.get("/readyz").json()["state"] != "serving";
    wait_until("a shard has no leader", WAIT_MAX, || survivors.iter().any(shows_loss).then_some(()))
        .unwrap_or_else(|error| panic!("{error}"));
    for node in &survivors {
        await_probe(node, "/readyz", |answer| answer.status == 200);
        node.get("/healthz").expect(503);
    }

    let key_where = |is_lost: bool| {
        let has_both = |place: &v1::ShardPlace| down.iter().all(|node| place.nodes.contains(&number(*node)));
        let place = map.shards.iter().find(|place| has_both(place) == is_lost).expect("both kinds exist");
        key_on("k", place.shard, 32, 0)
    };
    calls_for_a_lost_shard_end_before_their_timeout(&client, &key_where(true), &key_where(false));
    let path = format!("/v1/kv/{}", String::from_utf8_lossy(&key_where(true)));
    let refusal =
        await_probe(&survivors[0], &path, |answer| answer.json()["error"]["retry_after_ms"] == 1_000);
    refusal.expect(503);
}

fn calls_for_a_lost_shard_end_before_their_timeout(client: &Client, lost: &Bytes, healthy: &Bytes) {
    let (client, began) = (client.with_timeout(WAIT_MAX), Instant::now());
    let read = client.get(lost.clone()).map(drop);
    let commit = client.transact(|transaction| {
        transaction.put(healthy.clone(), "1");
        transaction.put(lost.clone(), "1");
        Ok(())
    });
    for result in [read, commit] {
        assert!(matches!(result, Err(Error::Unavailable(_))), "{result:?}");
    }
    assert!(began.elapsed() < WAIT_MAX - Duration::from_secs(10));
    assert_eq!(client.get(healthy.clone()).expect("the key is not locked"), None);
}

#[test]
fn scrub_fails_on_a_node_that_is_still_waiting_to_join_a_cluster() {
    let cluster = Cluster::start_waiting(1, 1, &[("KRITA_WAIT_FOR_ORDER", "true")]);
    await_probe(&Rest::of(&cluster, 1), "/livez", |answer| answer.status == 200);
    let refused = cluster.control(1, &["--timeout", "2s", "scrub"]).expect(5);
    assert!(refused.stderr.contains("cannot scrub"), "{}", refused.stderr);
}

#[test]
fn healthz_fails_while_the_disk_is_full() {
    let mut cluster = Cluster::start_empty(1, 1, 2);
    let node = Rest::of(&cluster, 1);
    await_probe(&node, "/healthz", |answer| answer.status == 200);
    // A reserve above the free space has the same effect as a full disk.
    cluster.kill(1);
    cluster.set("KRITA_DISK_RESERVE_BYTES", "1024GiB");
    cluster.start_node(1);
    await_probe(&node, "/readyz?verbose", |answer| {
        let checks = answer.json()["checks"].as_array().cloned().unwrap_or_default();
        answer.status == 200 && checks.iter().any(|check| check["name"] == "disk" && check["ok"] == false)
    });
    let health = node.with_token("").get("/healthz").expect(503).json();
    assert_eq!(health["members"][0]["healthy"], false, "{health}");
}
