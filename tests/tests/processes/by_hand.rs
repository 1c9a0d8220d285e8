//! A cluster's beginning and end by hand, on real processes: fresh nodes that wait form a cluster when they are told
//! to, another joins, and in the end nothing is left on any disk.

#![allow(clippy::disallowed_methods, reason = "these tests speak to real processes")]

use std::fs;
use std::time::Duration;

use krita_tests::process::{Cluster, wait_until};

const LIMIT: Duration = Duration::from_secs(60);

#[test]
fn nodes_wait_form_join_and_go_when_they_are_told_to() {
    let mut cluster =
        Cluster::start_waiting(3, 4, &[("KRITA_WAIT_FOR_ORDER", "true"), ("KRITA_SHARDS", "8")]);
    let addresses: Vec<String> = cluster.numbers().map(|node| cluster.address(node)).collect();
    let waiting = wait_until("all three wait", LIMIT, || {
        let is_waiting =
            |node| cluster.control(node, &["node", "status"]).text().contains("waiting for a command");
        cluster.numbers().all(is_waiting).then_some(())
    });
    waiting.unwrap_or_else(|error| panic!("{error}"));

    let create =
        [&["cluster", "create"], &*addresses.iter().map(String::as_str).collect::<Vec<_>>()].concat();
    let created = cluster.control(1, &create).expect(0);
    assert!(created.text().contains("a cluster of 3 nodes serves"), "{created:?}");
    cluster.await_health(LIMIT);
    cluster.client(2, &["put", "key", "value"]).expect(0);
    // Once is enough.
    let again = cluster.control(1, &create);
    assert!(again.code != Some(0) && again.stderr.contains("is not waiting"), "{again:?}");

    let newcomer = cluster.add_node();
    let joined = wait_until("the fourth is told to join", LIMIT, || {
        let told = cluster.control(newcomer, &["node", "join", &addresses[0]]);
        (told.code == Some(0)).then_some(told)
    });
    joined.unwrap_or_else(|error| panic!("{error}"));
    let whole = wait_until("four are active", LIMIT, || {
        let status = cluster.control(newcomer, &["cluster", "status"]);
        status.text().contains("4 active").then_some(())
    });
    whole.unwrap_or_else(|error| panic!("{error}"));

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
}
