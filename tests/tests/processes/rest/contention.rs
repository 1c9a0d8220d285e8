//! REST scenarios for contended keys: counters, read for update and the list of locks.

use std::thread;

use krita_tests::process::{Cluster, wait_until};
use krita_tests::rest::{Response, Rest, await_token};
use serde_json::{Value, json};

use super::{WAIT_MAX, assert_error, log_time};

const JSON: (&str, &str) = ("Content-Type", "application/json");

/// The longest allowed lease, so that a lock outlasts a scenario on a busy machine.
const LEASE_MS: u32 = 6_000;

pub(super) fn post(node: &Rest, target: &str, body: &Value) -> Response {
    node.call("POST", target, &[JSON], body.to_string().as_bytes())
}

/// Sends a request with an id, which also lets the test client retry it after a leader change.
fn post_once(node: &Rest, target: &str, id: &str, body: &Value) -> Response {
    node.call("POST", target, &[JSON, ("Krita-Request-Id", id)], body.to_string().as_bytes())
}

/// The id of the first request of a new session.
pub(super) fn request_id(node: &Rest, session: &str) -> String {
    format!("session={session}, sequence=1, register_until_ms={}", log_time(node) + 25_000)
}

fn value(node: &Rest, key: &str) -> String {
    String::from_utf8(node.get(&format!("/v1/kv/{key}")).expect(200).body).expect("text")
}

/// Locks a key and returns the response.
fn lock(node: &Rest, key: &str) -> Value {
    post(node, "/v1/locks", &json!({ "keys": [{ "key": key }], "lease_ms": LEASE_MS })).expect(200).json()
}

/// Returns the entries in the list of read-for-update locks whose first key is `key`.
fn listed(node: &Rest, key: &str) -> Vec<Value> {
    let list = node.get("/v1/locks").expect(200).json();
    let locks = list["locks"].as_array().expect("locks").iter();
    locks.filter(|lock| lock["kind"] == "for_update" && lock["key"] == key).cloned().collect()
}

pub(super) fn add_returns_the_sum(nodes: &[Rest]) {
    assert_eq!(post(&nodes[0], "/v1/add/sum/a", &json!({ "delta": 5 })).expect(200).json()["sum"], 5);
    let added = post(&nodes[1], "/v1/add/sum/a", &json!({ "delta": -7 })).expect(200);
    assert_eq!(added.json(), json!({ "sum": -2, "version": added.version() }));
    assert_eq!(value(&nodes[2], "sum/a"), "-2");
}

pub(super) fn retried_add_applies_once(nodes: &[Rest]) {
    let id = request_id(&nodes[0], "add1");
    for node in nodes {
        assert_eq!(
            post_once(node, "/v1/add/retried", &id, &json!({ "delta": 3 })).expect(200).json()["sum"],
            3
        );
    }
    let settled = nodes[1].call("POST", "/v1/settle?key=retried", &[("Krita-Request-Id", &id)], b"");
    assert_eq!(settled.expect(200).json()["applied"], true);
}

pub(super) fn failed_adds_name_the_key(nodes: &[Rest]) {
    for (stored, body, name) in [
        ("4", json!({ "delta": -5, "at_least": 0 }), "OUT_OF_BOUNDS"),
        ("4", json!({ "delta": 1, "at_most": 4 }), "OUT_OF_BOUNDS"),
        ("1", json!({ "delta": i64::MAX }), "INTEGER_OVERFLOW"),
        ("four", json!({ "delta": 1 }), "NOT_AN_INTEGER"),
    ] {
        nodes[0].put("/v1/kv/failing", &[], stored.as_bytes()).expect(200);
        assert_eq!(assert_error(&post(&nodes[1], "/v1/add/failing", &body), 409, name)["key"], "failing");
        assert_eq!(value(&nodes[2], "failing"), stored);
    }
}

pub(super) fn sums_and_bounds_need_the_read_permission(cluster: &Cluster, nodes: &[Rest]) {
    let grants = json!({ "grants": [{ "prefix": "blind/", "rights": ["write"] }] });
    let secret = post(&nodes[0], "/v1/tokens/blind", &grants).expect(200).json()["secret"].clone();
    let secret = secret.as_str().expect("a secret");
    await_token(cluster, secret);
    let add = |body: Value| post(&nodes[0].with_token(secret), "/v1/add/blind/a", &body);
    assert_error(&add(json!({ "delta": 1 })), 403, "PERMISSION_DENIED");
    assert_error(&add(json!({ "delta": 1, "at_most": 9, "return_value": false })), 403, "PERMISSION_DENIED");
    assert_eq!(add(json!({ "delta": 1, "return_value": false })).expect(200).json().get("sum"), None);
    assert_eq!(value(&nodes[0], "blind/a"), "1");
}

pub(super) fn plain_batch_returns_the_requested_sums(nodes: &[Rest]) {
    let operations = json!([
        { "add": { "key": "sums/a", "delta": 2, "return_value": true } },
        { "op": "add", "key": "sums/b", "delta": 3 },
    ]);
    let reply = post(&nodes[0], "/v1/batch", &json!({ "operations": operations })).expect(200).json();
    assert_eq!((reply["results"][0].get("sum"), reply["results"][1].get("sum")), (Some(&json!(2)), None));
    assert_eq!(value(&nodes[1], "sums/b"), "3");
}

pub(super) fn payment_is_one_request(nodes: &[Rest]) {
    nodes[0].put("/v1/kv/pay/ann", &[], b"12").expect(200);
    let payment = |receipt: &str| {
        json!({ "atomic": true, "operations": [
            { "put": { "key": receipt, "value": "paid", "if_absent": true } },
            { "add": { "key": "pay/ann", "delta": -5, "at_least": 0 } },
            { "add": { "key": "pay/shop", "delta": 5 } },
        ] })
    };
    let id = request_id(&nodes[0], "add2") + ", coordinate_by_key=true";
    for node in nodes {
        post_once(node, "/v1/batch", &id, &payment("pay/1")).expect(200);
    }
    let settled = nodes[1].call("POST", "/v1/settle?key=pay/1", &[("Krita-Request-Id", &id)], b"");
    assert_eq!(settled.expect(200).json()["applied"], true);
    assert_error(&post(&nodes[1], "/v1/batch", &payment("pay/1")), 412, "CONDITION_FAILED");
    post(&nodes[1], "/v1/batch", &payment("pay/2")).expect(200);
    let error = assert_error(&post(&nodes[2], "/v1/batch", &payment("pay/3")), 409, "OUT_OF_BOUNDS");
    assert_eq!((&error["operation"], &error["key"]), (&json!(1), &json!("pay/ann")));
    assert_eq!([value(&nodes[0], "pay/ann"), value(&nodes[0], "pay/shop")], ["2", "10"]);
    nodes[0].get("/v1/kv/pay/3").expect(404);
}

pub(super) fn lock_holder_commits_before_a_waiting_write(nodes: &[Rest]) {
    nodes[0].put("/v1/kv/held", &[], b"1").expect(200);
    let id = request_id(&nodes[0], "add3");
    let locked = lock(&nodes[0], "held");
    assert_eq!(locked["results"][0]["value"], "1");
    thread::scope(|scope| {
        let add = scope.spawn(|| post_once(&nodes[1], "/v1/add/held", &id, &json!({ "delta": 1 })));
        let has_waiter = || listed(&nodes[2], "held").into_iter().find(|lock| lock["waiters"] == 1);
        wait_until("the add waits for the lock", WAIT_MAX, has_waiter).unwrap();
        let put =
            json!({ "put": { "key": "held", "value": "10", "if_version": locked["results"][0]["version"] } });
        let commit = json!({ "atomic": true, "lock_token": locked["lock_token"], "operations": [put] });
        post(&nodes[2], "/v1/batch", &commit).expect(200);
        assert_eq!(add.join().expect("the add ends").expect(200).json()["sum"], 11);
    });
}

pub(super) fn lock_wait_timeout_names_the_key(nodes: &[Rest]) {
    lock(&nodes[0], "contended");
    let put = nodes[1].put("/v1/kv/contended?timeout_ms=1000", &[], b"1");
    let error = assert_error(&put, 504, "DEADLINE_EXCEEDED");
    assert_eq!((&error["contended"], &error["key"]), (&json!(true), &json!("contended")));
}

pub(super) fn release_ends_a_lock(nodes: &[Rest]) {
    let token = lock(&nodes[0], "released")["lock_token"].clone();
    assert_eq!(listed(&nodes[1], "released").len(), 1);
    let release = json!({ "lock_token": token, "keys": [{ "key": "released" }] });
    assert_eq!(post(&nodes[2], "/v1/locks/release", &release).expect(200).json()["complete"], true);
    assert!(listed(&nodes[1], "released").is_empty());
}

pub(super) fn range_can_be_locked_without_keys(nodes: &[Rest]) {
    let ranges = json!([{ "start": "range/", "end": "range0" }]);
    let locked =
        post(&nodes[0], "/v1/locks", &json!({ "ranges": ranges, "lease_ms": LEASE_MS })).expect(200).json();
    let put = || nodes[1].put("/v1/kv/range/a?timeout_ms=1000", &[], b"1");
    assert_eq!(assert_error(&put(), 504, "DEADLINE_EXCEEDED")["contended"], true);
    post(&nodes[2], "/v1/locks/release", &json!({ "lock_token": locked["lock_token"], "ranges": ranges }))
        .expect(200);
    put().expect(200);
}

pub(super) fn misplaced_options_are_rejected(nodes: &[Rest]) {
    let add = json!([{ "add": { "key": "misplaced", "delta": 1 } }]);
    let add_with_sum = json!([{ "add": { "key": "misplaced", "delta": 1, "return_value": true } }]);
    let key = json!({ "key": "misplaced" });
    for (target, body) in [
        ("/v1/add/misplaced", json!({ "delta": 1, "at_least": 2, "at_most": 1 })),
        ("/v1/add/", json!({ "delta": 1 })),
        ("/v1/batch", json!({ "operations": add, "coordinator_key": "misplaced" })),
        ("/v1/batch", json!({ "operations": add, "lock_token": "1".repeat(32) })),
        ("/v1/batch", json!({ "atomic": true, "operations": add, "coordinator_key": "other" })),
        ("/v1/batch", json!({ "atomic": true, "operations": add_with_sum })),
        ("/v1/locks", json!({ "keys": [key, key] })),
    ] {
        assert_error(&post(&nodes[0], target, &body), 400, "INVALID_ARGUMENT");
    }
    nodes[0].get("/v1/kv/misplaced").expect(404);
}
