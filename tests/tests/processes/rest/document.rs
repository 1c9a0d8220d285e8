//! The OpenAPI document against a cluster: schemathesis (from PyPI) draws requests from it, and examples at the edges
//! of what is allowed must be right, or wrong, for the document and the node alike.
//!
//! schemathesis is fetched once into the folder `rest` of cargo's target folder; where it cannot be had, this says
//! `SKIP`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use krita_tests::process::{Cluster, run};
use krita_tests::rest::Rest;
use krita_tests::source::target;
use serde_json::{Value, json};

use super::base64url;

/// The checker of OpenAPI documents, exactly.
const SCHEMATHESIS: &str = "schemathesis==4.32.5";

/// Examples of each operation in each phase.
const EXAMPLES: &str = "15";

/// The server is what its document says.
pub(crate) fn the_server_is_what_it_says(cluster: &Cluster, node: &Rest) {
    let directory = target().join("rest");
    let Some(checker) = schemathesis(&directory) else { return };
    it_says_what_the_node_takes(&checker, node);
    every_answer_is_as_it_says(cluster, &checker, &directory);
}

/// Asks the node, and the document: both take what is right, and neither what is not.
fn it_says_what_the_node_takes(checker: &Path, node: &Rest) {
    let document = node.get("/v1/openapi.json").expect(200).json();
    let mut examples = Vec::new();
    let mut hold = |schema: Value, value: Value, is_right: bool, status: u16| {
        assert_eq!(status < 400, is_right, "the node answers {status} to {value}");
        examples.push(json!([schema, value, is_right]));
    };

    let json_type = [("Content-Type", "application/json")];
    let longest = "k".repeat(4096);
    // As many bytes that are no text.
    let longest_base64 = "/".repeat(5461) + "w==";
    for (method, target, schema, is_right, body) in [
        (
            "PUT",
            "/v1/kv/a",
            "PutBody",
            true,
            json!({ "value": "a", "value_base64": null, "if_version": null }),
        ),
        (
            "PUT",
            "/v1/kv/a",
            "PutBody",
            true,
            json!({ "value": null, "value_base64": "AP8=", "if_value": null }),
        ),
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
            true,
            operation(json!({ "op": "delete", "key": "a", "if_value": null })),
        ),
        ("POST", "/v1/add/document", "AddBody", true, json!({ "delta": -1, "at_least": null })),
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
        hold(json!({ "$ref": format!("#/components/schemas/{schema}") }), body, is_right, status);
    }

    let parameter = |path: &str, method: &str, name: &str| {
        let parameters = document["paths"][path][method]["parameters"].as_array().expect("it has some");
        parameters.iter().find(|parameter| parameter["name"] == name).expect("it is there")["schema"].clone()
    };
    let key = base64url(&[255; 4096]);
    let put = node.put(&format!("/v1/kv/{key}?key_encoding=base64url"), &[], b"1");
    hold(parameter("/v1/kv/{key}", "put", "key"), json!(key), true, put.status);
    let page = node.get("/v1/scan?limit=1").expect(200).json();
    let cursor = page["cursor"].as_str().expect("there are more keys");
    let next = node.get(&format!("/v1/scan?limit=1&cursor={cursor}"));
    hold(parameter("/v1/scan", "get", "cursor"), json!(cursor), true, next.status);
    let log_time = node.get("/v1/cluster").expect(200).json()["log_time_ms"].as_u64().expect("a time");
    let until = log_time + 20_000;
    let id = format!("session=00C0FFEE, sequence=12, lowest_unacknowledged=7, register_until_ms={until}");
    let put = node.put("/v1/kv/a", &[("Krita-Request-Id", &id)], b"1");
    hold(parameter("/v1/kv/{key}", "put", "Krita-Request-Id"), json!(id), true, put.status);
    for (tags, is_right) in [("W/\"12\", \"of-a-proxy\"", true), ("*, \"12\"", false), ("12", false)] {
        let read = node.call("GET", "/v1/kv/a", &[("If-None-Match", tags)], b"");
        hold(parameter("/v1/kv/{key}", "get", "If-None-Match"), json!(tags), is_right, read.status);
    }

    let mut python = Command::new(checker.with_file_name("python"));
    let answer = run(python.args(["-c", JUDGE]), json!([document, examples]).to_string().as_bytes());
    let said: Vec<String> = answer.text().lines().map(|line| line.chars().take(300).collect()).collect();
    assert!(answer.code == Some(0) && said.is_empty(), "{}\n{}", said.join("\n"), answer.stderr);
}

fn equals(value: Value) -> Value {
    json!({ "not": { "eq": { "field": "a", "value": value } } })
}

fn operation(operation: Value) -> Value {
    json!({ "operations": [operation] })
}

/// Names each example of which the document says something else.
const JUDGE: &str = r#"
import json, sys
import jsonschema_rs

document, examples = json.load(sys.stdin)
for schema, value, is_right in examples:
    whole = {**schema, "components": document["components"]}
    if jsonschema_rs.Draft202012Validator(whole).is_valid(value) != is_right:
        print("the document", "refuses" if is_right else "takes", json.dumps(value))
"#;

/// schemathesis draws requests from the document, good ones and bad ones, and holds every answer against it.
fn every_answer_is_as_it_says(cluster: &Cluster, checker: &Path, directory: &Path) {
    let configuration = directory.join("schemathesis.toml");
    fs::write(&configuration, CHECKS).expect("target is writable");
    let mut command = Command::new(checker);
    command.current_dir(directory).arg("--config-file").arg(&configuration);
    command.arg("run").arg(format!("https://{}/v1/openapi.json", cluster.address(1)));
    command.arg("--tls-verify").arg(cluster.certificates().join("ca.crt"));
    command.args(["-H", &format!("Authorization: Bearer {}", cluster.token()), "-n", EXAMPLES]);
    // Drawn at random, these would keep the others from their checks; `the_cluster_is_changed` asks for them.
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
    // Random locks would make the other writes wait for their leases.
    command.args(["--exclude-operation-id", "readForUpdate"]);
    // Each snapshot would block writes, and stay open.
    command.args(["--exclude-operation-id", "openSnapshot"]);
    // Its response never ends; `watches` tests it.
    command.args(["--exclude-operation-id", "watch"]);
    command.args(["--phases", "coverage,fuzzing", "--generation-deterministic", "--no-shrink", "--no-color"]);
    let mut answer = run(&mut command, b"");
    if answer.code != Some(0) && answer.text().contains("503") {
        // Some shard may just have been led by another node. The same requests are drawn again: what is wrong stays so.
        answer = run(&mut command, b"");
    }
    // A reproduction may hold a key of kilobytes.
    let said: Vec<String> = answer.text().lines().map(|line| line.chars().take(300).collect()).collect();
    assert_eq!(answer.code, Some(0), "{}\n{}", said.join("\n"), answer.stderr);
}

/// What an answer may be, beyond what the checker expects by itself. 404: keys that nobody has put. 412 and 520:
/// conditions and sessions that are drawn do not hold. 413 and 431: what is too large for HTTP is so before REST.
const CHECKS: &str = r#"
[checks]
not_a_server_error.expected-statuses = ["2xx", "3xx", "4xx", 520]
positive_data_acceptance.expected-statuses = ["2xx", "3xx", 404, 412, 429, 431, 520]
negative_data_rejection.expected-statuses = [400, 401, 404, 405, 406, 409, 412, 413, 415, 429, 431]

# Not drawn: it would be 1 ms, and a busy machine rightly answers 503 or 504. Other time-outs are therefore not tried
# here; `bad_input_is_told_and_disturbs_nobody` has one that is refused.
[parameters]
"query.timeout_ms" = 20000
# A drawn one would make the long polls wait.
"query.wait" = "0"

# Headers whose schema is a pattern are drawn cut short (`"1` for `"1"`), against that pattern; and a cursor is
# opaque: one that is drawn is none. Nor do keys and their encoding, or prefixes and rights, always go together.
[[operations]]
include-path-regex = "^/v1/(json|query|count|indexes|snapshots)"
checks.positive_data_acceptance.enabled = false

[[operations]]
include-path-regex = "^/v1/(kv|add|touch|leases|wait|locks|batch|scan|settle|roles|tokens|feeds)"
checks.positive_data_acceptance.enabled = false

# These say with 503 that a shard is just being led by another node, as it may be at any time.
[[operations]]
include-path-regex = "^/(readyz|healthz|healthcheck|cluster/healthcheck)"
checks.not_a_server_error.expected-statuses = ["2xx", "4xx", 503]
checks.positive_data_acceptance.expected-statuses = ["2xx", 503]
"#;

/// The checker in an environment of its own, made once; `None` if it cannot be had here.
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
                println!("SKIP: schemathesis cannot be had here: {failed:?}");
                return None;
            }
        }
    }
    Some(checker)
}
