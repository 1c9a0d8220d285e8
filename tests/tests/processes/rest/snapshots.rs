//! Opens snapshots over REST on one node, and reads them through other nodes.

use krita_tests::rest::Rest;
use serde_json::{Value, json};

use super::assert_error;
use super::contention::post;

pub(crate) fn snapshot_is_read_on_any_node_until_it_is_closed(nodes: &[Rest]) {
    for key in ["a", "b", "c"] {
        nodes[0].put(&format!("/v1/kv/frozen/{key}"), &[], b"1").expect(200);
    }
    let opened = nodes[0].call("POST", "/v1/snapshots?prefix=frozen/", &[], b"").expect(200).json();
    let snapshot = format!("snapshot={}", opened["snapshot"].as_str().expect("a token"));
    nodes[1].put("/v1/kv/frozen/a", &[], b"2").expect(200);
    nodes[1].put("/v1/kv/frozen/d", &[], b"2").expect(200);
    nodes[1].call("DELETE", "/v1/kv/frozen/b", &[], b"").expect(200);

    for node in nodes {
        assert_eq!(node.get(&format!("/v1/kv/frozen/a?{snapshot}")).expect(200).body, b"1");
        node.get(&format!("/v1/kv/frozen/d?{snapshot}")).expect(404);
        let gets =
            json!({ "operations": [{ "get": { "key": "frozen/b" } }, { "get": { "key": "frozen/d" } }] });
        let results = post(node, &format!("/v1/batch?{snapshot}"), &gets).expect(200).json();
        assert_eq!(column(&results["results"], "found"), [true, false]);

        let first = node.get(&format!("/v1/scan?limit=2&{snapshot}")).expect(200).json();
        assert_eq!(column(&first["items"], "key"), ["frozen/a", "frozen/b"]);
        let cursor = first["cursor"].as_str().expect("there is more");
        let rest = node.get(&format!("/v1/scan?cursor={cursor}&{snapshot}")).expect(200).json();
        assert_eq!(column(&rest["items"], "key"), ["frozen/c"]);

        let query =
            post(node, &format!("/v1/query?{snapshot}"), &json!({ "reverse": true })).expect(200).json();
        assert_eq!(column(&query["items"], "key"), ["frozen/c", "frozen/b", "frozen/a"]);
        assert_eq!(node.get(&format!("/v1/count?start=frozen/c&{snapshot}")).expect(200).json()["count"], 1);
        assert_eq!(node.get(&format!("/v1/count?prefix=a&{snapshot}")).expect(200).json()["count"], 0);
    }

    assert_error(&nodes[1].get(&format!("/v1/kv/frozen/a?{snapshot}A")), 400, "INVALID_ARGUMENT");
    for node in &nodes[1..] {
        node.call("DELETE", &format!("/v1/snapshots?{snapshot}"), &[], b"").expect(204);
    }
    for path in ["/v1/kv/frozen/a", "/v1/scan", "/v1/count"] {
        assert_error(&nodes[0].get(&format!("{path}?{snapshot}")), 410, "SNAPSHOT_ENDED");
    }
}

fn column(rows: &Value, name: &str) -> Vec<Value> {
    rows.as_array().expect("a list").iter().map(|row| row[name].clone()).collect()
}
