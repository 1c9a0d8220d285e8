//! The REST routes that list and change the cluster, and that report its health.

use std::time::Duration;

use krita_tests::process::{Cluster, Stopwatch, wait_until};
use krita_tests::rest::{Response, Rest};
use serde_json::{Value, json};

use super::{WAIT_MAX, assert_error};

pub(super) fn cluster_shards_and_nodes_are_listed(nodes: &[Rest]) {
    let cluster = nodes[0].get("/v1/cluster").expect(200).json();
    assert_eq!(cluster["members"].as_array().map(Vec::len), Some(3));
    let shards = nodes[1].get("/v1/shards").expect(200).json();
    let shards = shards["shards"].as_array().expect("shards");
    assert_eq!(json!(shards.len()), cluster["shards"]);
    assert!(shards.iter().all(|shard| shard["nodes"].as_array().map(Vec::len) == Some(3)));
    // Poll, because a leader may be changing.
    let all_serve = || {
        let members = nodes[2].get("/v1/nodes").expect(200).json();
        let members = members["nodes"].as_array().expect("nodes");
        let serving = members.iter().filter(|member| member["state"] == "serving");
        (members.len() == 3 && serving.count() == 3).then_some(())
    };
    wait_until("all nodes to serve", WAIT_MAX, all_serve).unwrap();
}

/// The administrative operations of `kritactl` work through any node.
pub(super) fn admin_routes_change_the_cluster(nodes: &[Rest]) {
    let json = [("Content-Type", "application/json")];
    let post = |node: &Rest, path: &str, body: &str| node.call("POST", path, &json, body.as_bytes());
    let setting = |name: &str| {
        let settings = nodes[2].get("/v1/cluster/settings").expect(200).json();
        let settings = settings["settings"].as_array().expect("all of them").clone();
        settings.into_iter().find(|setting| setting["name"] == name).expect("it exists")["value"].clone()
    };
    assert_eq!(setting("moves_max"), 64);
    let set = |name: &str, body: &str| {
        nodes[0].call("PUT", &format!("/v1/cluster/settings/{name}"), &json, body.as_bytes())
    };
    set("moves_max", r#"{"value": 32}"#).expect(200);
    assert_eq!(setting("moves_max"), 32);
    assert_error(&set("moves_max", r#"{"value": 0}"#), 400, "INVALID_ARGUMENT");
    assert_error(&set("leader_zones", r#"{"value": "nowhere"}"#), 400, "INVALID_ARGUMENT");
    set("leader_zones", r#"{"value": ""}"#).expect(200);
    assert_eq!(nodes[2].get("/v1/cluster/zones").expect(200).json()["leader_zones"], serde_json::json!([]));
    assert_error(&set("moves_min", r#"{"value": 1}"#), 404, "INVALID_ARGUMENT");

    // No other node can take the replicas, so the job never ends by itself.
    let drain = post(&nodes[1], "/v1/nodes/node3/drain", "").expect(200).json();
    assert_eq!(drain["changed"], true);
    let path = format!("/v1/jobs/{}", drain["job"]);
    let job = nodes[0].get(&path).expect(200).json();
    assert_eq!(
        (&job["kind"], &job["node"], &job["state"]),
        (&json!("drain"), &json!("node3"), &json!("running"))
    );
    // The job's progress can change between two reads.
    let is_same = |listed: &Value| ["job", "kind", "node", "state"].iter().all(|it| listed[it] == job[it]);
    let listed = nodes[2].get("/v1/jobs").expect(200).json();
    assert_eq!(job["job"], drain["job"]);
    assert!(listed["jobs"].as_array().is_some_and(|jobs| jobs.iter().any(is_same)), "{listed}");
    nodes[2].call("DELETE", &path, &[], b"").expect(200);
    assert_eq!(post(&nodes[0], "/v1/nodes/3/call-back", "").expect(200).json()["job"], Value::Null);

    post(&nodes[0], "/v1/shards/1/transfer-leader", r#"{"to": "node2"}"#).expect(200);
    let plan = post(&nodes[1], "/v1/cluster/rebalance?dry_run=true", "").expect(200).json();
    assert!(plan["steps"].is_array() && plan["dry_run"] == true, "{plan}");
    let plan = post(&nodes[1], "/v1/shards/9/merge?dry_run=true", "{}").expect(200).json();
    assert!(plan["steps"].as_array().is_some_and(|steps| !steps.is_empty()), "{plan}");
    // Shard 9 consists of a single slice, which can be split too.
    let plan = post(&nodes[1], "/v1/shards/9/split?dry_run=true", "{}").expect(200).json();
    assert!(plan["steps"].as_array().is_some_and(|steps| !steps.is_empty()), "{plan}");
    for (path, body, status) in [
        // The position is outside shard 9, and shard 20 is not its neighbor.
        ("/v1/shards/9/split", r#"{"at": "0000000000000001"}"#, 400),
        ("/v1/shards/9/merge", r#"{"into": 20}"#, 400),
        ("/v1/nodes/missing/drain", "", 404),
        // Two nodes cannot hold three replicas of each shard.
        ("/v1/nodes/node3/decommission", "", 400),
        ("/v1/shards/1/move", r#"{"from": "node1", "to": "node2"}"#, 400),
        ("/v1/shards/1/move", "{}", 400),
        ("/v1/shards/one/move", r#"{"to": "node2"}"#, 400),
        ("/v1/shards/1/transfer-leader", r#"{"to": "missing"}"#, 404),
    ] {
        assert_error(&post(&nodes[0], path, body), status, "INVALID_ARGUMENT");
    }
    assert_error(&nodes[0].get("/v1/jobs/999"), 404, "INVALID_ARGUMENT");
    let page = [("Origin", "https://elsewhere.example")];
    let response = nodes[0].call("POST", "/v1/nodes/node3/drain", &page, b"");
    assert_error(&response, 403, "PERMISSION_DENIED");
}

/// Polls a health route until it returns 200, because a leader may be changing.
pub(super) fn await_ok(node: &Rest, target: &str) -> Response {
    let get = || node.connect().and_then(|mut connection| connection.call("GET", target, &[], b"")).ok();
    let result =
        wait_until("the cluster is healthy", WAIT_MAX, || get().filter(|answer| answer.status == 200));
    result.unwrap_or_else(|error| panic!("{target}: {error}"))
}

/// The health report lists every member, even an unreachable one. Routes that need no quorum still work after the
/// quorum is lost.
pub(super) fn health_reports_lost_nodes_and_lost_quorum(cluster: &mut Cluster, nodes: &[Rest]) {
    assert_eq!(await_ok(&nodes[0], "/healthz").json()["healthy"], true);
    nodes[0].put("/v1/kv/survivor", &[], b"4").expect(200);
    cluster.kill(3);
    let unhealthy = wait_until("the loss of a node shows", WAIT_MAX, || {
        let watch = Stopwatch::start();
        let health = nodes[0].get("/healthz");
        let took = watch.elapsed();
        assert!(took < Duration::from_secs(20), "an idle machine responds within 2 s: {took:?}");
        (health.status == 503).then(|| health.json())
    });
    let unhealthy = unhealthy.unwrap_or_else(|error| panic!("{error}"));
    let members = unhealthy["members"].as_array().expect("members");
    assert_eq!(members.len(), 3, "{unhealthy}");
    let gone = members.iter().find(|member| member["node_id"] == "node3").expect("it is shown");
    assert_eq!((&gone["reachable"], &gone["state"]), (&json!(false), &json!("unreachable")));
    let ready =
        wait_until("the others serve", WAIT_MAX, || (nodes[0].get("/readyz").status == 200).then_some(()));
    ready.unwrap_or_else(|error| panic!("{error}"));
    cluster.kill(2);
    let lost = wait_until("the loss of the quorum shows", WAIT_MAX, || {
        (nodes[0].get("/readyz").status == 503).then_some(())
    });
    lost.unwrap_or_else(|error| panic!("{error}"));
    nodes[0].get("/livez").expect(200);
    nodes[0].get("/v1/openapi.json").expect(200);
    let unavailable = nodes[0].connect().expect("the node takes connections").call(
        "GET",
        "/v1/kv/survivor?timeout_ms=1000",
        &[],
        b"",
    );
    let unavailable = unavailable.expect("a response");
    assert!(matches!(unavailable.status, 503 | 504), "{unavailable:?}");
    cluster.start_node(2);
    cluster.start_node(3);
    cluster.await_health(WAIT_MAX);
    assert_eq!(nodes[0].get("/v1/kv/survivor").expect(200).body, b"4");
}
