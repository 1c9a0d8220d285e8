//! Manual bootstrap and teardown on real processes: waiting nodes form a cluster on command, another node joins, and
//! destroying the cluster empties every data directory. The empty nodes then form no cluster by themselves.

#![allow(clippy::disallowed_methods, reason = "these tests use real processes")]

use std::fs;
use std::process::Command;
use std::time::Duration;

use krita_tests::process::{Cluster, command_path, run, wait_until};

const LIMIT: Duration = Duration::from_secs(60);

/// Waits until the first three nodes report this state.
fn await_state(cluster: &Cluster, state: &str) {
    let reports = |node| cluster.control(node, &["node", "status"]).text().contains(state);
    wait_until(state, LIMIT, || (1..=3).all(reports).then_some(())).unwrap_or_else(|error| panic!("{error}"));
}

#[test]
fn cluster_is_created_joined_and_destroyed_by_commands() {
    let mut cluster =
        Cluster::start_waiting(3, 4, &[("KRITA_WAIT_FOR_ORDER", "true"), ("KRITA_SHARDS", "8")]);
    let addresses: Vec<String> = cluster.numbers().map(|node| cluster.address(node)).collect();
    await_state(&cluster, "waiting for a command");

    let create =
        [&["cluster", "create"], &*addresses.iter().map(String::as_str).collect::<Vec<_>>()].concat();
    let created = cluster.control(1, &[&create[..], &["-o", "json"]].concat()).expect(0).json();
    assert_eq!(created, serde_json::json!({ "nodes": addresses, "serving": true }));
    cluster.await_health(LIMIT);
    cluster.client(2, &["put", "key", "value"]).expect(0);
    // A second attempt is rejected.
    let again = cluster.control(1, &create);
    assert!(again.code != Some(0) && again.stderr.contains("is not waiting"), "{again:?}");

    let newcomer = cluster.add_node();
    let joined = wait_until("the fourth accepts the join command", LIMIT, || {
        let result = cluster.control(newcomer, &["node", "join", &addresses[0]]);
        (result.code == Some(0)).then_some(result)
    });
    joined.unwrap_or_else(|error| panic!("{error}"));
    let active = wait_until("four are active", LIMIT, || {
        let status = cluster.control(newcomer, &["cluster", "status", "-o", "json"]);
        status.json_lines().iter().any(|status| status["members"]["active"] == 4).then_some(())
    });
    active.unwrap_or_else(|error| panic!("{error}"));

    let wrong = cluster.control(1, &["cluster", "destroy", "--name", "another"]);
    assert!(wrong.code != Some(0) && wrong.stderr.contains("not another"), "{wrong:?}");
    assert_eq!(cluster.client(newcomer, &["get", "key"]).expect(0).text(), "value");
    let name = cluster.cluster_name().to_owned();
    cluster.control(1, &["cluster", "destroy", "--name", &name]).expect(0);
    for node in 1..=newcomer {
        let ended = wait_until("the node ends", LIMIT, || cluster.ended(node));
        assert_eq!(ended, Ok(Some(0)), "node {node}");
        let left: Vec<_> = fs::read_dir(cluster.data_directory(node)).unwrap().collect();
        assert!(left.is_empty(), "node {node}: {left:?}");
    }

    cluster.unset("KRITA_WAIT_FOR_ORDER");
    (1..=3).for_each(|node| cluster.start_node(node));
    await_state(&cluster, "waiting for its cluster");
    let mut create = Command::new(command_path("kritactl"));
    run(create.args(["cluster", "create", "--profile"]).arg(cluster.profile()), &[]).expect(0);
    cluster.client(1, &["get", "key"]).expect(3);
}
