//! `kritactl` and the REST API say what a real cluster waits for, and promise nothing once it has lost its quorum.

#![allow(clippy::disallowed_methods, reason = "these tests use real processes")]

use std::time::Duration;

use krita_tests::process::{Cluster, wait_until};
use krita_tests::rest::Rest;
use serde_json::{Value, json};

const LIMIT: Duration = Duration::from_secs(60);

/// Polls a result until it has a wait of this kind, and returns that wait.
pub(crate) fn await_wait(kind: &str, mut result: impl FnMut() -> Value) -> Value {
    let mut last = Value::Null;
    let wait = wait_until(kind, LIMIT, || {
        last = result();
        last["waits"].as_array()?.iter().find(|wait| wait["kind"] == kind).cloned()
    });
    wait.unwrap_or_else(|error| panic!("{error}: {last}"))
}

#[test]
fn waits_are_explained_until_the_quorum_is_lost() {
    let mut cluster = Cluster::start_empty_with(3, 3, 7, &[("KRITA_CORES", "1")]);
    let rest = Rest::of(&cluster, 1);
    let status = |cluster: &Cluster| cluster.control(1, &["status", "-o", "json"]).json();

    let job = cluster.control(1, &["node", "drain", "node3", "--yes", "-o", "json"]).expect(0).json()["job"]
        .clone();
    let message = "The drain of node3 waits for a node that can take a replica of 7 shards: every other node already \
                   has one.";
    // The first plan omits the shards whose leaderships it moves.
    let is_complete = |wait: &Value| wait["message"] == message;
    let complete = || Some(await_wait("no_destination", || status(&cluster))).filter(is_complete);
    assert_eq!(wait_until("all shards wait", LIMIT, complete).unwrap()["jobs"], json!([job]));
    for command in
        [&["status"][..], &["cluster", "status"], &["job", "list"], &["job", "show", &job.to_string()]]
    {
        let text = cluster.control(1, command).expect(0).text();
        assert!(text.contains(message) && text.contains("$ kritactl node recommission node3"), "{text}");
    }
    for path in ["/v1/cluster/overview".to_owned(), format!("/v1/jobs/{job}")] {
        assert_eq!(await_wait("no_destination", || rest.get(&path).expect(200).json())["message"], message);
    }

    let has_metric = |cluster: &Cluster, node, kind: &str| {
        let metrics = Rest::of(cluster, node).get("/metrics").expect(200).body;
        String::from_utf8_lossy(&metrics).contains(&format!("krita_cluster_wait_seconds{{kind=\"{kind}\"}} "))
    };
    let is_exported = || (1..=3).find(|node| has_metric(&cluster, *node, "no_destination"));
    wait_until("the leader of shard 0 exports the wait", LIMIT, is_exported).unwrap();

    cluster.kill(2);
    let wait = await_wait("replacement_delay", || status(&cluster));
    assert!((200_000..=300_000).contains(&wait["remaining_ms"].as_u64().expect("a timer runs")), "{wait}");

    cluster.kill(3);
    let recover = "kritactl shard recover --lost node2 --lost node3 --dry-run";
    assert_eq!(await_wait("no_quorum", || status(&cluster))["command"], recover);
    assert!(has_metric(&cluster, 1, "no_quorum") && !has_metric(&cluster, 1, "no_destination"));
    let text = cluster.control(1, &["status"]).expect(10).text();
    assert!(text.contains("disaster_recovery.md") && text.matches("waiting for ").count() <= 2, "{text}");
    assert_eq!(status(&cluster)["waits"].as_array().map(Vec::len), Some(1));
    await_wait("no_quorum", || rest.get("/v1/cluster/overview").expect(200).json());
    let overview = rest.get("/v1/cluster/overview").json().to_string();
    assert!(!overview.contains("replace_after_ms"), "{overview}");
}
