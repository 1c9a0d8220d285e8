//! `kritactl compact` and its REST route, against one cluster of two nodes.

#![allow(clippy::disallowed_methods, reason = "these tests use real processes")]

use std::fs;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use krita_tests::process::{Cluster, TestDirectory, run, wait_until};
use krita_tests::rest::{Rest, await_token};
use kritaclient::blocking::Client;
use serde_json::Value;

const WAIT_MAX: Duration = Duration::from_secs(60);

#[test]
fn compaction_can_be_started_from_kritactl_and_over_rest() {
    let directory = TestDirectory::new("compact");
    let audit_file = directory.path().join("audit.log");
    let settings = [("KRITA_AUDIT_FILE", audit_file.to_str().expect("it is UTF-8")), ("KRITA_CORES", "2")];
    let cluster = Cluster::start_empty_with(2, 2, 4, &settings);
    every_node_frees_deleted_keys(&cluster);
    one_replica_can_be_chosen(&cluster);
    rest_reaches_another_node(&cluster);
    unknown_targets_are_errors(&cluster);
    the_admin_permission_is_required(&cluster);
    starts_and_refusals_are_audited(&audit_file);
}

/// Runs `kritactl compact`, and returns one report for each node.
fn compact(cluster: &Cluster, arguments: &[&str]) -> Vec<Value> {
    let output = cluster.control(1, &[&["compact", "-o", "json"], arguments].concat()).expect(0).text();
    output.lines().map(|line| serde_json::from_str(line).expect("it is JSON")).collect()
}

fn every_node_frees_deleted_keys(cluster: &Cluster) {
    let client = Client::connect(cluster.client_options()).expect("the options are valid");
    // Write so few keys that the nodes do not compact by themselves.
    let pairs = (0..600).map(|number| (format!("old/{number}").into(), Bytes::from(vec![7; 500])));
    assert!(client.put_many(pairs.collect()).iter().all(Result::is_ok));
    client.put("new", "value").expect("it is written");
    cluster.await_equal_replicas(&client, WAIT_MAX);
    compact(cluster, &[]);
    // The first writes can precede a new log's change of format, and their migration would merge the deletes too.
    for node in cluster.numbers() {
        let is_converted = || {
            let metrics = Rest::of(cluster, node).get("/metrics").expect(200);
            let text = String::from_utf8_lossy(&metrics.body);
            let mut pending = text.lines().filter(|line| line.starts_with("krita_migration_pending_bytes"));
            pending.all(|line| line.ends_with(" 0")).then_some(())
        };
        wait_until("the migration ends", WAIT_MAX, is_converted).unwrap_or_else(|error| panic!("{error}"));
    }
    cluster.client(1, &["delete", "--prefix", "old/", "--yes"]).expect(0);
    cluster.await_equal_replicas(&client, WAIT_MAX);
    let reports = compact(cluster, &[]);
    assert_eq!(reports.len(), 2);
    for report in reports {
        let bytes = |name: &str| report[name].as_u64().expect("a size");
        assert!(
            bytes("run_bytes_before") > 0 && bytes("run_bytes_after") < bytes("run_bytes_before") / 2,
            "{report}"
        );
    }
    assert!(client.get("new").expect("it is read").is_some());
}

fn one_replica_can_be_chosen(cluster: &Cluster) {
    let reports = compact(cluster, &["--node", "node2", "--shard", "3"]);
    let [report] = &reports[..] else { panic!("{reports:?}") };
    assert_eq!((report["node"].as_str(), report["shards"].as_u64()), (Some("node2"), Some(1)));
}

fn rest_reaches_another_node(cluster: &Cluster) {
    let rest = Rest::of(cluster, 1);
    rest.call("POST", "/v1/nodes/node2/compact?shard=2", &[], b"").expect(200);
    let done = wait_until("the compaction ends", WAIT_MAX, || {
        Some(rest.get("/v1/nodes/node2/compact").expect(200).json()).filter(|it| it["state"] != "running")
    });
    let done = done.expect("it ends");
    assert_eq!((done["state"].as_str(), done["shards_done"].as_u64()), (Some("done"), Some(1)));
    assert_eq!(Rest::of(cluster, 2).get("/v1/nodes/node2/compact").expect(200).json(), done);
}

fn unknown_targets_are_errors(cluster: &Cluster) {
    cluster.control(1, &["compact", "--node", "node9"]).expect(1);
    cluster.control(1, &["compact", "--shard", "5"]).expect(1);
    for target in ["/v1/nodes/node9/compact", "/v1/nodes/node1/compact?shard=5"] {
        Rest::of(cluster, 1).call("POST", target, &[], b"").expect(404);
    }
}

fn the_admin_permission_is_required(cluster: &Cluster) {
    let secret =
        cluster.control(1, &["token", "create", "app", "--write=:all:", "--monitor"]).expect(0).text();
    await_token(cluster, secret.trim());
    run(&mut cluster.control_command(1, secret.trim(), &["compact"]), &[]).expect(4);
    Rest::of(cluster, 1)
        .with_token(secret.trim())
        .call("POST", "/v1/nodes/node2/compact", &[], b"")
        .expect(403);
}

fn starts_and_refusals_are_audited(audit_file: &Path) {
    let mut expected = vec!["admin native - OK"; 4];
    expected.extend([
        "admin native shard 3 OK",
        "admin http node2 shard 2 OK",
        "token:app native - PERMISSION_DENIED",
        "token:app http node2 PERMISSION_DENIED",
    ]);
    expected.sort_unstable();
    let records = || {
        let text = fs::read_to_string(audit_file).expect("the nodes have created it");
        let records = text.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        let fields = |record: Value| {
            ["who", "door", "details", "outcome"].map(|name| record[name].as_str().unwrap_or("-")).join(" ")
        };
        let mut records: Vec<String> =
            records.filter(|record| record["what"] == "compact").map(fields).collect();
        records.sort_unstable();
        records
    };
    let written =
        wait_until("all is audited", WAIT_MAX, || (records().len() >= expected.len()).then_some(()));
    assert_eq!(records(), expected, "{written:?}");
}
