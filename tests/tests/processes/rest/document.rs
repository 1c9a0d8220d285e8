//! Checks a cluster against its OpenAPI document. schemathesis (from PyPI) generates requests from the document. In
//! addition, the document and the node must agree on whether handwritten edge cases are valid.
//!
//! schemathesis is downloaded once into `target/rest`. If it is unavailable, the scenario prints `SKIP`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use krita_tests::process::{Cluster, run, run_within};
use krita_tests::rest::Rest;
use krita_tests::source::target;
use serde_json::{Value, json};

use super::base64url;

/// The pinned version of the OpenAPI fuzzer.
const SCHEMATHESIS: &str = "schemathesis==4.32.5";

/// Generating the requests takes minutes of CPU time, on cores that other tests share. This limit only detects a hang.
const SCHEMATHESIS_MAX: Duration = Duration::from_secs(25 * 60);

/// The number of random requests for each operation, with `KRITA_LONG=1`.
const EXAMPLES_LONG: &str = "15";

pub(crate) fn server_matches_its_openapi_document(cluster: &Cluster, node: &Rest) {
    let directory = target().join("rest");
    let Some(checker) = schemathesis(&directory) else { return };
    schemas_agree_with_the_node_on_edge_cases(&checker, node);
    if krita_tests::seeds::is_long() {
        responses_match_the_document(cluster, &checker, &directory);
    }
}

/// The node and the document's schemas must both accept the valid examples and reject the invalid ones.
fn schemas_agree_with_the_node_on_edge_cases(checker: &Path, node: &Rest) {
    let document = node.get("/v1/openapi.json").expect(200).json();
    let mut examples = Vec::new();
    let mut check_example = |schema: Value, value: Value, is_valid: bool, status: u16| {
        assert_eq!(status < 400 || status == 424, is_valid, "the node answers {status} to {value}");
        examples.push(json!([schema, value, is_valid]));
    };

    let json_type = [("Content-Type", "application/json")];
    let longest = "k".repeat(4096);
    // A binary key of the same length.
    let longest_base64 = "/".repeat(5461) + "w==";
    for (method, target, schema, is_valid, body) in [
        ("PUT", "/v1/kv/a", "PutBody", true, json!({ "value": "a", "value_base64": null })),
        ("PUT", "/v1/kv/a", "PutBody", true, json!({ "value": null, "value_base64": "AP8=" })),
        ("PUT", "/v1/kv/a", "PutBody", false, json!({ "value": "a", "if_absent": false })),
        ("PUT", "/v1/kv/a", "PutBody", false, json!({ "value": "a", "value_base64": "YQ==" })),
        ("PUT", "/v1/kv/a", "PutBody", false, json!({ "value": null })),
        ("PUT", "/v1/kv/a", "PutBody", false, json!({ "value": "a", "if_version": 1, "if_value": "a" })),
        (
            "POST",
            "/v1/batch",
            "BatchBody",
            true,
            operation(json!({ "put": { "key": longest, "value": "1" } })),
        ),
        (
            "POST",
            "/v1/batch",
            "BatchBody",
            true,
            operation(json!({ "get": { "key_base64": longest_base64 } })),
        ),
        (
            "POST",
            "/v1/batch",
            "BatchBody",
            false,
            operation(json!({ "get": { "key": longest.clone() + "k" } })),
        ),
        (
            "POST",
            "/v1/batch",
            "BatchBody",
            false,
            operation(json!({ "op": "delete", "key": "a", "if_value": null })),
        ),
        ("POST", "/v1/add/document", "AddBody", false, json!({ "delta": -1, "at_least": null })),
        ("POST", "/v1/add/document", "AddBody", false, json!({ "delta": "1" })),
        (
            "POST",
            "/v1/batch",
            "BatchBody",
            true,
            operation(json!({ "op": "add", "key": "document", "delta": 1 })),
        ),
        ("POST", "/v1/batch", "BatchBody", false, operation(json!({ "op": "add", "key": "document" }))),
        ("POST", "/v1/batch", "BatchBody", true, operation(json!({ "touch": { "key": "a", "ttl": 90.5 } }))),
        ("POST", "/v1/batch", "BatchBody", true, operation(json!({ "touch": { "key": "a", "ttl": "1h" } }))),
        ("POST", "/v1/batch", "BatchBody", false, operation(json!({ "touch": { "key": "a", "ttl": 0 } }))),
        ("POST", "/v1/batch", "BatchBody", false, operation(json!({ "touch": { "key": "a" } }))),
        ("POST", "/v1/locks", "LockBody", true, json!({ "keys": [{ "key": "document" }], "lease_ms": 1 })),
        ("POST", "/v1/locks", "LockBody", false, json!({ "keys": [{}] })),
        (
            "POST",
            "/v1/query",
            "QueryBody",
            true,
            json!({ "prefix": "a", "where": "a = 1", "select": [["a"]] }),
        ),
        ("POST", "/v1/query", "QueryBody", true, json!({ "prefix": "a", "where": equals(json!(null)) })),
        ("POST", "/v1/query", "QueryBody", false, json!({ "prefix": "a", "where": equals(json!([1])) })),
        ("POST", "/v1/query", "QueryBody", false, json!({ "limit": 0 })),
    ] {
        let status = node.call(method, target, &json_type, body.to_string().as_bytes()).status;
        check_example(json!({ "$ref": format!("#/components/schemas/{schema}") }), body, is_valid, status);
    }

    // With two receipts, lost jobs cause the status 424, which only a valid request gets.
    let receipts = ["0-00000000000000000a-1", "7-ffffffffffffffffffg-fffffffffff"];
    let job = |field: &str, value: Value| json!({ "jobs": [{ "value": "a", field: value }] });
    let update = |field: &str, value: Value| json!({ "receipts": receipts, field: value });
    for (action, schema, is_valid, body) in [
        ("jobs", "QueueSendBody", true, job("group", json!("g".repeat(128)))),
        ("jobs", "QueueSendBody", false, job("group", json!("g".repeat(129)))),
        ("jobs", "QueueSendBody", false, job("deduplication_id", json!("d".repeat(129)))),
        ("jobs", "QueueSendBody", true, job("delay", json!(366 * 86_400))),
        ("jobs", "QueueSendBody", false, job("delay", json!(366 * 86_400 + 1))),
        ("ack", "QueueAckBody", true, json!({ "receipts": receipts })),
        ("ack", "QueueAckBody", false, json!({ "receipts": [receipts[0], ""] })),
        ("ack", "QueueAckBody", false, json!({ "receipts": [receipts[0], receipts[0]] })),
        ("nack", "QueueNackBody", true, update("error", json!("e".repeat(1024)))),
        ("nack", "QueueNackBody", false, update("error", json!("e".repeat(1025)))),
        ("extend", "QueueExtendBody", true, update("visibility", json!(86_400))),
        ("extend", "QueueExtendBody", false, update("visibility", json!(86_401))),
        ("extend", "QueueExtendBody", false, update("visibility", json!(0))),
        ("redrive?cursor=start", "QueueRedriveBody", true, json!({ "ids": ["a".repeat(32)] })),
        ("redrive?cursor=start", "QueueRedriveBody", false, json!({ "ids": [""] })),
    ] {
        let target = format!("/v1/queues/document/{action}");
        let status = node.call("POST", &target, &json_type, body.to_string().as_bytes()).status;
        check_example(json!({ "$ref": format!("#/components/schemas/{schema}") }), body, is_valid, status);
    }

    let parameter = |path: &str, method: &str, name: &str| {
        let parameters = document["paths"][path][method]["parameters"].as_array().expect("it has some");
        parameters.iter().find(|parameter| parameter["name"] == name).expect("it exists")["schema"].clone()
    };
    let key = base64url(&[255; 4096]);
    let put = node.put(&format!("/v1/kv/{key}?key_encoding=base64url"), &[], b"1");
    check_example(parameter("/v1/kv/{key}", "put", "key"), json!(key), true, put.status);
    let page = node.get("/v1/scan?limit=1").expect(200).json();
    let cursor = page["cursor"].as_str().expect("there are more keys");
    let next = node.get(&format!("/v1/scan?limit=1&cursor={cursor}"));
    check_example(parameter("/v1/scan", "get", "cursor"), json!(cursor), true, next.status);
    let log_time = node.get("/v1/cluster").expect(200).json()["log_time_ms"].as_u64().expect("a time");
    let until = log_time + 20_000;
    let id = format!("session=00C0FFEE, sequence=12, lowest_unacknowledged=7, register_until_ms={until}");
    let put = node.put("/v1/kv/a", &[("Krita-Request-Id", &id)], b"1");
    check_example(parameter("/v1/kv/{key}", "put", "Krita-Request-Id"), json!(id), true, put.status);
    for (tags, is_valid) in [("W/\"12\", \"of-a-proxy\"", true), ("*, \"12\"", false), ("12", false)] {
        let read = node.call("GET", "/v1/kv/a", &[("If-None-Match", tags)], b"");
        check_example(parameter("/v1/kv/{key}", "get", "If-None-Match"), json!(tags), is_valid, read.status);
    }

    let mut python = Command::new(checker.with_file_name("python"));
    let answer = run(python.args(["-c", VALIDATOR]), json!([document, examples]).to_string().as_bytes());
    let printed: Vec<String> = answer.text().lines().map(|line| line.chars().take(300).collect()).collect();
    assert!(answer.code == Some(0) && printed.is_empty(), "{}\n{}", printed.join("\n"), answer.stderr);
}

fn equals(value: Value) -> Value {
    json!({ "not": { "eq": { "field": "a", "value": value } } })
}

fn operation(operation: Value) -> Value {
    json!({ "operations": [operation] })
}

/// A script that validates examples against the document, and prints each one whose result is not the expected one.
const VALIDATOR: &str = r#"
import json, sys
import jsonschema_rs

document, examples = json.load(sys.stdin)
for schema, value, is_valid in examples:
    whole = {**schema, "components": document["components"]}
    if jsonschema_rs.Draft202012Validator(whole).is_valid(value) != is_valid:
        print("the document", "refuses" if is_valid else "takes", json.dumps(value))
"#;

/// schemathesis generates valid and invalid requests, and validates every response against the document.
fn responses_match_the_document(cluster: &Cluster, checker: &Path, directory: &Path) {
    let configuration = directory.join("schemathesis.toml");
    fs::write(&configuration, CHECKS).expect("target is writable");
    let mut command = Command::new(checker);
    command.current_dir(directory).arg("--config-file").arg(&configuration);
    command.arg("run").arg(format!("https://{}/v1/openapi.json", cluster.address(1)));
    command.arg("--tls-verify").arg(cluster.certificates().join("ca.crt"));
    command.args(["-H", &format!("Authorization: Bearer {}", cluster.token()), "-n", EXAMPLES_LONG]);
    // Random calls of these operations would disrupt the other checks. `admin_routes_change_the_cluster` tests them.
    for change in [
        "drainNode",
        "decommissionNode",
        "moveReplica",
        "splitShard",
        "mergeShard",
        "rebalance",
        "putSetting",
    ] {
        command.args(["--exclude-operation-id", change]);
    }
    // A random range would delete the keys that other checks read; `queries` tests it.
    command.args(["--exclude-operation-id", "deleteRange"]);
    // A random quota would reject the other writes; `quotas` tests it.
    command.args(["--exclude-operation-id", "putQuota"]);
    // Random locks would make the other writes wait for their leases.
    command.args(["--exclude-operation-id", "readForUpdate"]);
    // Each snapshot would pin views, and would never be closed.
    command.args(["--exclude-operation-id", "openSnapshot"]);
    // A watch's response never ends; `watches` tests that operation.
    command.args(["--exclude-operation-id", "watch"]);
    // The coverage phase tries each parameter's boundary values, and the fuzzing phase sends random requests.
    command.args(["--phases", "coverage,fuzzing"]);
    command.args(["--generation-deterministic", "--no-shrink", "--no-color"]);
    let mut answer = run_within(&mut command, b"", SCHEMATHESIS_MAX);
    if answer.code != Some(0) && answer.text().contains("503") {
        // Run again, in case a leader change caused the failure. The second run sends the same requests, so a real
        // failure repeats.
        answer = run_within(&mut command, b"", SCHEMATHESIS_MAX);
    }
    // Truncate the lines, because a printed request may contain a key of several kilobytes.
    let printed: Vec<String> = answer.text().lines().map(|line| line.chars().take(300).collect()).collect();
    assert_eq!(answer.code, Some(0), "{}\n{}", printed.join("\n"), answer.stderr);
}

/// The statuses allowed beyond the defaults of schemathesis. 404: generated keys do not exist. 412 and 520: generated
/// conditions and sessions are not valid. 413 and 431: the HTTP layer rejects oversized requests before REST sees them.
const CHECKS: &str = r#"
[checks]
not_a_server_error.expected-statuses = ["2xx", "3xx", "4xx", 520]
positive_data_acceptance.expected-statuses = ["2xx", "3xx", 404, 412, 429, 431, 520]
negative_data_rejection.expected-statuses = [400, 401, 404, 405, 406, 409, 412, 413, 415, 429, 431]

# A server must ignore unknown headers. schemathesis allows that, unless it also sends a numeric header, whose text it
# then mistakes for an invalid number. The fuzzing phase still sends unknown parameters.
[phases.coverage.generation]
allow-extra-parameters = false

# A generated timeout would be 1 ms, to which a busy machine correctly responds with 503 or 504.
# `invalid_requests_are_rejected_without_affecting_others` tests an invalid timeout.
[parameters]
"query.timeout_ms" = 20000
# A generated value would make the long polls wait.
"query.wait" = "0"
# A generated deadline would have passed, to which a node correctly responds with 503.
"header.Krita-Attempt-Deadline" = "0"

# Generated requests can be invalid: headers with a pattern are truncated (`"1` for `"1"`), cursors are opaque, and keys
# and their encoding, or prefixes and permissions, do not always match.
[[operations]]
include-path-regex = "^/v1/(json|query|count|aggregate|indexes|snapshots)"
checks.positive_data_acceptance.enabled = false

[[operations]]
include-path-regex = "^/v1/(kv|add|touch|leases|wait|locks|batch|scan|settle|roles|tokens|feeds|quotas)"
checks.positive_data_acceptance.enabled = false

# The same holds for queues: cursors are opaque, idempotency keys are reused, and a schema cannot limit a duration that
# is text, or the bytes of a name. `schemas_agree_with_the_node_on_edge_cases` tests the limits that it can state.
[[operations]]
include-path-regex = "^/v1/queues"
checks.positive_data_acceptance.enabled = false

# Only a node that is down can be retired, and all nodes are up.
[[operations]]
include-operation-id = "retireNode"
checks.positive_data_acceptance.expected-statuses = ["2xx", 400, 404, 431]

# These return 503 during a leader change, which can happen at any time.
[[operations]]
include-path-regex = "^/(readyz|healthz|healthcheck|cluster/healthcheck)"
checks.not_a_server_error.expected-statuses = ["2xx", "4xx", 503]
checks.positive_data_acceptance.expected-statuses = ["2xx", 503]
"#;

/// Installs schemathesis into its own virtual environment, once. Returns `None` if it is unavailable.
fn schemathesis(directory: &Path) -> Option<PathBuf> {
    let environment = directory.join("environment");
    let checker = environment.join("bin/schemathesis");
    if checker.exists() {
        return Some(checker);
    }
    fs::create_dir_all(directory).expect("target is writable");
    let mut make = Command::new("python3");
    make.args(["-m", "venv"]).arg(&environment);
    let mut install = Command::new(environment.join("bin/pip"));
    install.args(["install", "--quiet", "--disable-pip-version-check", SCHEMATHESIS]);
    for command in [&mut make, &mut install] {
        match command.output() {
            Ok(output) if output.status.success() => {}
            failed => {
                println!("SKIP: schemathesis is unavailable: {failed:?}");
                return None;
            }
        }
    }
    Some(checker)
}
