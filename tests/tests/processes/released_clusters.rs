//! Clusters of three nodes that were killed in the middle of their work, at earlier feature versions, upgrade by a stop
//! of all nodes. `tests/released/README.md` lists what each one holds.

#![allow(clippy::disallowed_methods, reason = "these tests run real processes on real files")]

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::fs;
use std::time::{Duration, UNIX_EPOCH};

use krita_proto::feature::FEATURE_MAX;
use krita_tests::process::{Cluster, CommandResult, TestDirectory, wait_until};
use krita_tests::rest::Rest;
use krita_tests::source::root;
use serde_json::{Value, json};

use crate::released::{line_of, unpack};

const LIMIT: Duration = Duration::from_secs(120);

/// The first node's port during the recording.
const RECORDED_PORT: u16 = 14_140;

#[test]
fn version_14_is_held_until_its_lost_member_is_retired() {
    let (mut cluster, expected) = unpack_cluster(14);
    (1..=2).for_each(|node| cluster.start_node(node));
    for node in 1..=2 {
        wait_until("the status names the missing node", LIMIT, || {
            let problems = status_of(&cluster, node)?["problems"].as_array()?.clone();
            problems.iter().find(|it| it.as_str().unwrap().contains("this release on node3,")).map(drop)
        })
        .unwrap();
    }
    client(&cluster, "--timeout 1s get counter").expect(5);
    // Only a member that the cluster has found to be down can be retired.
    let retire = || (control(&cluster, "node retire node3 --yes").code == Some(0)).then_some(());
    wait_until("the member is retired", LIMIT, retire).unwrap();
    check_text_indexes(&cluster);

    // A new member takes the lost one's place, and gets its replicas.
    cluster.set_data_directory(3, cluster.profile().join("node3/fresh"));
    cluster.start_node(3);
    await_equal("the replicas are rebuilt", || (control(&cluster, "cluster status").code, Some(0)));
    cluster.await_health(LIMIT);
    check_data(&cluster, &expected);
}

#[test]
fn version_16_ends_its_split_and_its_freeze() {
    let (cluster, expected) = start_cluster(16);
    // No rebuild ends during a split.
    check_split(&cluster);
    check_text_indexes(&cluster);
    check_data(&cluster, &expected);
}

#[test]
fn version_20_keeps_its_jobs_and_loses_its_stale_index_entries() {
    let (cluster, expected) = start_cluster(20);
    check_split(&cluster);
    check_jobs(&cluster, &expected);
    check_data(&cluster, &expected);
}

#[test]
fn jobs_of_version_22_are_backed_up_and_restored() {
    let (cluster, expected) = start_cluster(22);
    check_split(&cluster);
    let backups = TestDirectory::new("released-jobs");
    let location = backups.path().to_str().unwrap();
    cluster.control(1, &["backup", "create", location]).expect(0);
    check_jobs(&cluster, &expected);
    check_data(&cluster, &expected);

    let restored = cluster.start_beside(1, 2);
    restored.control(1, &["backup", "restore", location, "--timeout", "60s"]).expect(0);
    await_recorded_jobs(&restored, &expected);
    // The restored claims stay hidden, and their receipts are not valid there.
    for receipt in rows(&expected["jobs"]).filter_map(|job| job["receipt"].as_str()) {
        assert!(!acknowledge(&restored, receipt));
    }
    complete_jobs(&restored);
}

#[test]
fn document_that_stopped_every_node_of_version_23_is_applied_and_indexed() {
    let (cluster, expected) = start_cluster(23);
    let found = query(&cluster, &json!({"prefix": "doc/", "where": r#"tags contains "red""#}));
    assert_eq!((keys_of(&found), &found["explain"]["index"]), (vec!["doc/1"], &json!("by_tag")));
    let document = r#"{"tags": [{"$serde_json::private::RawValue": "{}"}, "red"]}"#;
    assert_eq!(client(&cluster, "get doc/1").expect(0).text(), document);
    client(&cluster, "delete doc/1").expect(0);
    check_jobs(&cluster, &expected);
    check_data(&cluster, &expected);
}

/// Returns a stopped cluster on free ports, and its `expected.json`.
fn unpack_cluster(version: u32) -> (Cluster, Value) {
    let directory = TestDirectory::new(&format!("released-cluster-{version}"));
    unpack(&root().join(format!("tests/released/5c571e2/cluster-{version}.tar.gz")), directory.path());
    let expected = serde_json::from_slice(&fs::read(directory.path().join("expected.json")).unwrap());
    let mut cluster = Cluster::adopt(directory, 3);
    for node in cluster.numbers() {
        let folder = cluster.profile().join(format!("node{node}"));
        let mut text = fs::read_to_string(folder.join("krita.yaml")).unwrap();
        for other in cluster.numbers() {
            text = text.replace(&(RECORDED_PORT + other - 1).to_string(), &cluster.port(other).to_string());
        }
        fs::write(folder.join("krita.yaml"), text).unwrap();
        cluster.set_data_directory(node, folder.join("krita-data"));
    }
    (cluster, expected.unwrap())
}

fn start_cluster(version: u32) -> (Cluster, Value) {
    let (mut cluster, expected) = unpack_cluster(version);
    cluster.numbers().for_each(|node| cluster.start_node(node));
    cluster.await_health(LIMIT);
    (cluster, expected)
}

fn client(cluster: &Cluster, line: &str) -> CommandResult {
    cluster.client(1, &Vec::from_iter(line.split(' ')))
}

fn control(cluster: &Cluster, line: &str) -> CommandResult {
    cluster.control(1, &Vec::from_iter(line.split(' ')))
}

fn rows(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().expect("it is an array").iter()
}

/// What a node reports about itself; `None` until it listens.
fn status_of(cluster: &Cluster, node: u16) -> Option<Value> {
    let status: Value =
        serde_json::from_slice(&cluster.control(node, &["status", "-o", "json"]).stdout).ok()?;
    status["members"].as_array()?.iter().find(|it| it["node_id"] == format!("node{node}")).cloned()
}

/// Waits until `pair` returns two equal values: what it has found, and what it expects.
#[track_caller]
fn await_equal<T: PartialEq + Debug>(what: &str, pair: impl Fn() -> (T, T)) {
    let is_equal = || Some(pair()).filter(|(found, expected)| found == expected);
    if let Err(error) = wait_until(what, LIMIT, is_equal) {
        panic!("{error}: {:?}", pair());
    }
}

/// Sends a query once, without a retry.
fn query(cluster: &Cluster, body: &Value) -> Value {
    let (headers, body) = ([("Content-Type", "application/json")], body.to_string());
    let mut connection = Rest::of(cluster, 1).connect().unwrap();
    connection.call("POST", "/v1/query", &headers, body.as_bytes()).unwrap().expect(200).json()
}

fn keys_of(page: &Value) -> Vec<&str> {
    rows(&page["items"]).map(|item| item["key"].as_str().unwrap()).collect()
}

/// Waits until the indexes sort times as instants, and not as text. Meanwhile each index is listed once and as ready,
/// and serves ordered queries.
fn check_text_indexes(cluster: &Cluster) {
    // This waits for the leaders, and for the locks of the interrupted transactions.
    client(cluster, "--timeout 60s query --count").expect(0);
    await_equal("the indexes are rebuilt", || {
        let listed = control(cluster, "index list -o json").expect(0).json_lines();
        assert_eq!(Vec::from_iter(listed.iter().map(|index| &index["state"])), ["ready"; 3], "{listed:?}");
        let first_keys = ["at", "until"].map(|field| {
            let page = query(cluster, &json!({"prefix": "event/", "order_by": field}));
            assert_eq!(keys_of(&page).len(), 2, "{page}");
            keys_of(&page)[0].to_owned()
        });
        (first_keys, ["event/b"; 2].map(str::to_owned))
    });
}

fn check_split(cluster: &Cluster) {
    await_equal("the split ends", || {
        let jobs = control(cluster, "job list -o json").expect(0).json_lines();
        let splits = jobs.iter().filter(|job| job["kind"] == "split");
        (splits.map(|job| job["state"].clone()).collect::<Value>(), json!(["done"]))
    });
}

/// Compares the keys and the index with what was acknowledged, and the replicas with each other.
fn check_data(cluster: &Cluster, expected: &Value) {
    await_equal("the feature version rises", || {
        (control(cluster, "cluster status -o json").json()["feature_version"].clone(), json!(FEATURE_MAX))
    });
    await_equal("all locks are released", || {
        (control(cluster, "locks -o json").expect(0).json_lines()[0]["locks"].clone(), json!(0))
    });

    let mut lines = Vec::new();
    let mut transfers = BTreeMap::<u64, usize>::new();
    for item in client(cluster, "export -").expect(0).json_lines() {
        // The first and the last line have no key. The keys of queues change as time passes.
        let Some(key) = item["key"].as_str().filter(|key| !key.ends_with(".kq")) else { continue };
        if let Some((number, _)) = key.strip_prefix("transfer/").and_then(|rest| rest.split_once('/')) {
            assert_eq!(item["value"], "sent");
            *transfers.entry(number.parse().unwrap()).or_default() += 1;
        } else {
            lines.push(line_of(&item));
        }
    }
    assert_eq!(json!(lines), expected["keys"]);
    assert_eq!(transfers.iter().find(|(_, keys)| **keys != 3), None, "a transaction is atomic");
    let lost = rows(&expected["transfers"]).find(|it| !transfers.contains_key(&it.as_u64().unwrap()));
    assert_eq!(lost, None, "an acknowledged transaction is kept");
    // An export reads every shard, but a get looks only where the key belongs.
    for number in 0..5 {
        for key in [format!(r#"cfg/{{"a":{number}}}"#), format!("user/{{ann}}/{number}")] {
            assert_eq!(cluster.client(1, &["get", &key]).expect(0).text(), number.to_string());
        }
    }

    // A third of the orders were "new", and are "paid".
    let orders = |state: &str| {
        let filter = format!(r#"state = "{state}""#);
        query(cluster, &json!({"prefix": "order/", "where": filter, "index": "by_state", "limit": 1_000}))
    };
    for (state, numbers) in [("paid", 0..100), ("new", 100..300)] {
        let keys: Vec<_> = numbers.map(|number| format!("order/{number:03}")).collect();
        await_equal("the index finds the orders", || (json!(keys_of(&orders(state))), json!(keys)));
    }
    // A sweep must remove the stale entries of old writes. Those from version 21 on stay until a checkpoint.
    if expected["found"].get("shards_with_stale_entries").is_none() {
        control(cluster, "compact").expect(0);
    }
    await_equal("no index entry is stale", || (orders("new")["explain"]["examined"].clone(), json!(200)));
    control(cluster, "verify").expect(0);
}

/// The id, the body and the state of each job.
fn jobs_in(cluster: &Cluster) -> BTreeSet<[String; 3]> {
    let peek = |state: &'static str| {
        let jobs =
            client(cluster, &format!("queue peek mail --state {state} -o json")).expect(0).json_lines();
        jobs.into_iter().map(move |job| describe_job(&job, state))
    };
    ["ready", "delayed", "blocked", "in-flight", "dead"].into_iter().flat_map(peek).collect()
}

fn describe_job(job: &Value, state: &str) -> [String; 3] {
    [job["id"].as_str().unwrap(), job["value"].as_str().unwrap(), state].map(str::to_owned)
}

/// A claim lasts a day at most, and a delay a year, so the state of such a job depends on today's date.
fn state_today(job: &Value) -> &str {
    let now_ms = UNIX_EPOCH.elapsed().unwrap().as_millis();
    let is_due = job["until_ms"].as_u64().is_some_and(|until_ms| u128::from(until_ms) <= now_ms);
    if is_due { "ready" } else { job["state"].as_str().unwrap() }
}

fn await_recorded_jobs(cluster: &Cluster, expected: &Value) {
    await_equal("every job has its state", || {
        (jobs_in(cluster), rows(&expected["jobs"]).map(|job| describe_job(job, state_today(job))).collect())
    });
}

/// Returns whether the receipt was valid.
fn acknowledge(cluster: &Cluster, receipt: &str) -> bool {
    let result = client(cluster, &format!("queue ack mail {receipt}"));
    !result.stderr.contains("JOB_LOST") && result.expect(0).code == Some(0)
}

/// Checks the recorded jobs and their receipts, and completes them together with new jobs.
fn check_jobs(cluster: &Cluster, expected: &Value) {
    await_recorded_jobs(cluster, expected);
    for job in rows(&expected["jobs"]) {
        if let Some(receipt) = job["receipt"].as_str() {
            assert_eq!(acknowledge(cluster, receipt), state_today(job) == "in-flight", "{job}");
        }
    }
    for job in ["new", "b4 --group b"] {
        client(cluster, &format!("queue send mail {job}")).expect(0);
    }
    let completed = complete_jobs(cluster);
    assert_eq!(Vec::from_iter(completed.iter().filter(|it| it.starts_with('b'))), ["b1", "b2", "b3", "b4"]);
    let queue = client(cluster, "queue show mail -o json").expect(0).json();
    for count in ["ready", "delayed", "blocked", "in_flight", "dead", "depth"] {
        assert_eq!(queue[count], 0, "{queue}");
    }
}

/// Revives the delayed and the dead jobs, and checks that the queue delivers each job once, unless it waits for a
/// claim. Returns the bodies in their order.
fn complete_jobs(cluster: &Cluster) -> Vec<String> {
    let jobs = jobs_in(cluster);
    client(cluster, "queue redrive mail").expect(0);
    for [id, ..] in jobs.iter().filter(|[.., state]| state == "delayed") {
        client(cluster, &format!("queue reschedule mail {id} --delay 0s")).expect(0);
    }
    // The job a2 follows a1 in its group.
    let is_claimed = |body: &str| jobs.iter().any(|[_, other, state]| other == body && state == "in-flight");
    let (waiting, due): (BTreeSet<_>, BTreeSet<_>) = jobs
        .iter()
        .cloned()
        .partition(|[_, body, _]| is_claimed(if body == "a2" { "a1" } else { body.as_str() }));
    let receive = format!("queue receive mail --ack --limit {} --wait 60s -o json", due.len());
    let received = client(cluster, &receive).expect(0).json_lines();
    let retried = received.iter().find(|job| job["value"] == "retried").expect("it was due");
    assert_eq!((&retried["attempts"], &retried["last_error"]), (&json!(2), &json!("later")));
    let bodies: Vec<_> = received.iter().map(|job| job["value"].as_str().unwrap().to_owned()).collect();
    assert_eq!(BTreeSet::from_iter(&bodies), BTreeSet::from_iter(due.iter().map(|[_, body, _]| body)));
    assert_eq!(jobs_in(cluster), waiting);
    bodies
}
