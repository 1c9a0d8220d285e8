//! REST rejects a request that it would otherwise misread or partly ignore, and changes nothing. The scenarios share
//! one node.

use krita_tests::process::Cluster;
use krita_tests::rest::Rest;
use krita_tests::run_scenarios;

const JSON: (&str, &str) = ("Content-Type", "application/json");

#[test]
fn rest_rejects_requests_that_it_would_misinterpret_or_partly_ignore() {
    let cluster = Cluster::start_automatic(1);
    let node = Rest::of(&cluster, 1);
    node.put("/v1/kv/owner", &[], b"bob").expect(200);
    let role = br#"{"grants": [{"prefix": "a/", "rights": ["read"]}]}"#;
    node.call("POST", "/v1/roles/reader", &[JSON], role).expect(200);
    node.call("POST", "/v1/tokens/app", &[JSON], br#"{"roles": ["reader"]}"#).expect(200);

    run_scenarios! {
        arrays_are_not_objects(&node);
        unused_bodies_are_rejected(&node);
        unused_headers_are_rejected(&node);
        slice_numbers_are_not_shard_numbers(&node);
        rejected_requests_changed_nothing(&node);
        placeholder_bodies_are_accepted(&node);
    }
}

fn assert_rejected(node: &Rest, request: &str, headers: &[(&str, &str)], body: &str, reason: &str) {
    let (method, target) = request.split_once(' ').expect("a method and a target");
    let response = node.call(method, target, headers, body.as_bytes());
    let text = String::from_utf8_lossy(&response.body);
    assert!(response.status == 400 && text.contains(reason), "{request} {body}: {} {text}", response.status);
}

fn arrays_are_not_objects(node: &Rest) {
    for (request, body) in [
        ("PUT /v1/kv/owner", r#"["alice", null, null, null]"#),
        ("POST /v1/batch", r#"[false, [{"delete": {"key": "owner"}}]]"#),
        ("POST /v1/batch", r#"{"operations": [{"put": ["owner", null, "alice", null]}]}"#),
        ("POST /v1/batch", r#"{"operations": [{"delete": ["owner", null]}]}"#),
        ("POST /v1/batch", r#"{"operations": [{"get": ["owner", null]}]}"#),
        ("POST /v1/batch", r#"{"atomic": true, "operations": [{"check": ["a", null, true]}]}"#),
        (
            "POST /v1/batch",
            r#"{"atomic": true, "operations": [{"check_range": ["a", null, "b", null, 0, "0000000000000000"]}]}"#,
        ),
        ("POST /v1/shards/1/move", r#"["node1", null]"#),
        ("POST /v1/shards/1/transfer-leader", r#"["node1"]"#),
        ("PUT /v1/cluster/settings/balance", "[0]"),
        ("POST /v1/roles/other", r#"[[{"rights": ["read"]}]]"#),
        ("POST /v1/roles/reader/grant", r#"{"grants": [[null, null, ["admin"]]]}"#),
        ("POST /v1/tokens/other", r#"[["reader"]]"#),
        ("POST /v1/tokens/other", r#"{"grants": [[null, null, ["admin"]]]}"#),
        ("POST /v1/tokens/app/rotate", "[]"),
    ] {
        assert_rejected(node, request, &[JSON], body, "expected a JSON object");
    }
}

/// The node has fewer shards than slices, so 64 is a valid slice number but not a shard number.
fn slice_numbers_are_not_shard_numbers(node: &Rest) {
    let body = r#"{"to": "node1"}"#;
    for request in ["POST /v1/shards/64/move", "POST /v1/shards/64/transfer-leader"] {
        assert_rejected(node, request, &[JSON], body, "no such shard");
        assert_rejected(node, &format!("{request}?client_level=2"), &[JSON], body, "no such shard");
    }
}

fn unused_bodies_are_rejected(node: &Rest) {
    let long = format!(r#"{{"if_value": "{}"}}"#, "x".repeat(1000));
    for (request, body) in [
        ("DELETE /v1/kv/owner", r#"{"if_version": 1}"#),
        ("DELETE /v1/kv/owner", &long),
        ("POST /v1/cluster/rebalance", r#"{"dry_run": true}"#),
        ("GET /v1/scan", r#"{"prefix": "a/"}"#),
    ] {
        assert_rejected(node, request, &[JSON], body, "takes no request body");
    }
}

fn unused_headers_are_rejected(node: &Rest) {
    let delete = r#"{"operations": [{"delete": {"key": "owner"}}]}"#;
    for (request, header, body) in [
        ("POST /v1/batch", ("If-Match", "\"1\""), delete),
        ("DELETE /v1/tokens/app", ("If-Match", "\"1\""), ""),
    ] {
        assert_rejected(node, request, &[JSON, header], body, header.0);
    }
}

fn rejected_requests_changed_nothing(node: &Rest) {
    assert_eq!(node.get("/v1/kv/owner").expect(200).body, b"bob");
}

fn placeholder_bodies_are_accepted(node: &Rest) {
    node.put("/v1/kv/spare", &[], b"1").expect(200);
    node.call("POST", "/v1/cluster/rebalance?dry_run=true", &[JSON], b"{}").expect(200);
    assert_eq!(node.call("DELETE", "/v1/kv/spare", &[JSON], b"null").expect(200).json()["existed"], true);
}
