//! REST scenarios for TTLs, leases and waits. Each uses every node, so that most requests are forwarded.

use std::thread;
use std::time::Duration;

use krita_tests::process::{Cluster, Stopwatch, wait_until};
use krita_tests::rest::{Connection, Response, Rest, await_token};
use krita_tests::run_scenarios;
use serde_json::{Value, json};

use super::contention::{post, request_id};
use super::{WAIT_MAX, assert_error};

const AS_JSON: (&str, &str) = ("Accept", "application/json");

#[test]
fn rest_serves_ttls_leases_and_waits() {
    let mut cluster = Cluster::start_automatic(3);
    let nodes: Vec<Rest> = cluster.numbers().map(|node| Rest::of(&cluster, node)).collect();
    run_scenarios! {
        every_read_reports_the_deadline(&nodes);
        put_clears_or_keeps_the_deadline(&nodes);
        touch_changes_only_the_deadline(&nodes);
        add_sets_the_ttl_of_a_new_key_only(&nodes);
        batches_and_transactions_set_ttls(&nodes);
        invalid_durations_are_explained(&nodes);
        wait_reports_a_put_and_an_expiry(&nodes);
        lease_is_renewed_released_and_fenced(&nodes);
        retried_acquire_returns_its_grant(&nodes);
        lease_that_is_not_renewed_passes_on(&nodes);
        waiter_that_has_disconnected_is_skipped(&nodes);
        revoked_token_stops_waiting(&cluster, &nodes);
        // This runs last, because it stops a node.
        shutdown_ends_the_waits_of_its_node_only(&mut cluster, &nodes);
    }
}

fn send(node: &Rest, method: &str, target: &str) -> Response {
    node.call(method, target, &[], b"")
}

fn send_fenced(node: &Rest, method: &str, target: &str, version: u64) -> Response {
    node.call(method, target, &[("If-Match", &format!("\"{version}\""))], b"")
}

/// The key's deadline, from the headers of a raw get.
fn expires_at_ms(node: &Rest, key: &str) -> Option<u64> {
    let read = node.get(&format!("/v1/kv/{key}")).expect(200);
    read.header("krita-expires-at-ms").map(|text| text.parse().expect("a number"))
}

/// Waits until a node has this many open long polls.
fn await_long_polls(node: &Rest, count: u64) {
    let counted = wait_until("the long polls are counted", WAIT_MAX, || {
        let metrics = String::from_utf8(node.get("/metrics").expect(200).body).expect("text");
        let series = metrics.lines().filter(|line| line.starts_with("krita_long_polls{"));
        let open: u64 = series.filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok()).sum();
        (open == count).then_some(())
    });
    counted.unwrap_or_else(|error| panic!("{error}"));
}

/// Sends a long poll to a node that has no other long poll, and returns once the poll is waiting.
fn begin_long_poll(admin: &Rest, token: &str, request: &str) -> Connection {
    await_long_polls(admin, 0);
    let mut connection = admin.connect().expect("the node listens");
    let head = format!("{request} HTTP/1.1\r\nHost: krita\r\nToken: {token}\r\nContent-Length: 0\r\n\r\n");
    connection.send(head.as_bytes()).expect("the node reads");
    await_long_polls(admin, 1);
    connection
}

fn park(node: &Rest, request: &str) -> Connection {
    begin_long_poll(node, node.token(), request)
}

fn response(mut connection: Connection) -> Response {
    connection.receive(false).expect("a response")
}

fn every_read_reports_the_deadline(nodes: &[Rest]) {
    nodes[0].put("/v1/kv/ttl/read?ttl=1h", &[], b"1").expect(200);
    let at_ms = expires_at_ms(&nodes[1], "ttl/read").expect("a deadline");
    let read = nodes[2].call("GET", "/v1/kv/ttl/read", &[AS_JSON], b"").expect(200);
    let remaining_ms: u64 = read.header("krita-expires-in-ms").expect("a header").parse().expect("a number");
    assert!((3_500_000..=3_600_000).contains(&remaining_ms), "{remaining_ms}");
    assert_eq!(
        read.json()["deadline"],
        json!({ "at_ms": at_ms, "remaining_ms": remaining_ms, "lease": false })
    );
    let page = nodes[0].get("/v1/scan?prefix=ttl/read&keys_only").expect(200).json();
    assert_eq!(page["items"][0]["deadline"]["at_ms"], at_ms);
    for atomic in [false, true] {
        let batch = json!({ "atomic": atomic, "operations": [{ "get": { "key": "ttl/read" } }] });
        assert_eq!(
            post(&nodes[1], "/v1/batch", &batch).expect(200).json()["results"][0]["deadline"]["at_ms"],
            at_ms
        );
    }
}

fn put_clears_or_keeps_the_deadline(nodes: &[Rest]) {
    let version =
        nodes[0].put("/v1/kv/ttl/keep?ttl=3600", &[("If-None-Match", "*")], b"1").expect(200).version();
    let failed = nodes[1].put("/v1/kv/ttl/keep?ttl=5", &[("If-None-Match", "*")], b"2");
    assert_eq!(assert_error(&failed, 412, "CONDITION_FAILED")["current_version"], version);
    let at_ms = expires_at_ms(&nodes[0], "ttl/keep");
    nodes[1].put("/v1/kv/ttl/keep?keep_ttl=true", &[], b"2").expect(200);
    assert!(at_ms.is_some() && expires_at_ms(&nodes[2], "ttl/keep") == at_ms);
    nodes[2].put("/v1/kv/ttl/keep", &[], b"3").expect(200);
    assert_eq!(expires_at_ms(&nodes[0], "ttl/keep"), None);
}

fn touch_changes_only_the_deadline(nodes: &[Rest]) {
    assert_error(&send(&nodes[0], "POST", "/v1/touch/ttl/touch?ttl=1h"), 404, "NOT_FOUND");
    let written = nodes[0].put("/v1/kv/ttl/touch", &[], b"1").expect(200).version();
    let touched = send_fenced(&nodes[1], "POST", "/v1/touch/ttl/touch?ttl=1h", written).expect(200).version();
    assert!(touched > written && expires_at_ms(&nodes[2], "ttl/touch").is_some());
    send_fenced(&nodes[2], "POST", "/v1/touch/ttl/touch?persist=true", written).expect(412);
    send(&nodes[2], "POST", "/v1/touch/ttl/touch?persist=true").expect(200);
    let read = nodes[0].get("/v1/kv/ttl/touch").expect(200);
    assert_eq!((read.header("krita-expires-at-ms"), &read.body[..]), (None, &b"1"[..]));
}

fn add_sets_the_ttl_of_a_new_key_only(nodes: &[Rest]) {
    post(&nodes[0], "/v1/add/ttl/rate?ttl=1h", &json!({ "delta": 1 })).expect(200);
    let at_ms = expires_at_ms(&nodes[1], "ttl/rate");
    assert_eq!(
        post(&nodes[2], "/v1/add/ttl/rate?ttl=2h", &json!({ "delta": 1 })).expect(200).json()["sum"],
        2
    );
    assert!(at_ms.is_some() && expires_at_ms(&nodes[1], "ttl/rate") == at_ms);
}

fn batches_and_transactions_set_ttls(nodes: &[Rest]) {
    for atomic in [false, true] {
        let [put, add, touch, absent] =
            ["put", "add", "touch", "absent"].map(|name| format!("ttl/{atomic}/{name}"));
        nodes[0].put(&format!("/v1/kv/{touch}"), &[], b"1").expect(200);
        let operations = json!([
            { "put": { "key": put, "value": "1", "ttl": 3600 } },
            { "add": { "key": add, "delta": 1, "ttl": "1h" } },
            { "op": "touch", "key": touch, "ttl": "60m" },
            { "touch": { "key": absent, "persist": true } },
        ]);
        let reply = post(&nodes[1], "/v1/batch", &json!({ "atomic": atomic, "operations": operations }));
        let results = reply.expect(200).json()["results"].clone();
        assert!(atomic || (results[2]["existed"] == true && results[3]["existed"] == false), "{results}");
        assert!([put, add, touch].iter().all(|key| expires_at_ms(&nodes[2], key).is_some()));
        nodes[2].get(&format!("/v1/kv/{absent}")).expect(404);
    }
}

fn invalid_durations_are_explained(nodes: &[Rest]) {
    for (method, target, reason) in [
        ("PUT", "/v1/kv/ttl/bad?ttl=0", "at least 1 ms"),
        ("PUT", "/v1/kv/ttl/bad?ttl=-5", "must be positive"),
        ("PUT", "/v1/kv/ttl/bad?ttl=1798272000", "not a point in time"),
        ("PUT", "/v1/kv/ttl/bad?ttl=1h&keep_ttl=true", "cannot be combined"),
        ("POST", "/v1/touch/ttl/bad", "requires ttl"),
        ("POST", "/v1/leases/ttl/bad", "ttl query parameter is required"),
        ("POST", "/v1/leases/ttl/bad?ttl=1ms", "between 100 ms and 24 hours"),
        ("PUT", "/v1/leases/ttl/bad?ttl=5", "If-Match header is required"),
        ("DELETE", "/v1/leases/ttl/bad", "If-Match header is required"),
        ("GET", "/v1/wait/ttl/bad?wait=2m", "at most 60 seconds"),
    ] {
        let error = assert_error(&send(&nodes[0], method, target), 400, "INVALID_ARGUMENT");
        assert!(error["message"].as_str().is_some_and(|text| text.contains(reason)), "{target}: {error}");
    }
    nodes[0].get("/v1/kv/ttl/bad").expect(404);
}

fn wait_reports_a_put_and_an_expiry(nodes: &[Rest]) {
    nodes[0].get("/v1/wait/waited?wait=10ms").expect(404);
    let waits: Vec<_> = nodes.iter().map(|node| park(node, "GET /v1/wait/waited?wait=25s")).collect();
    let version = nodes[0].put("/v1/kv/waited", &[], b"1").expect(200).version();
    assert!(waits.into_iter().all(|wait| response(wait).expect(200).version() == version));
    nodes[1].get(&format!("/v1/wait/waited?after_version={version}&wait=10ms")).expect(304);
    let version = nodes[0].put("/v1/kv/waited?ttl=300ms", &[], b"2").expect(200).version();
    let target = format!("/v1/wait/waited?after_version={version}&wait=25s");
    thread::scope(|scope| nodes.iter().for_each(|node| drop(scope.spawn(|| node.get(&target).expect(404)))));
}

fn lease_is_renewed_released_and_fenced(nodes: &[Rest]) {
    let lease = "/v1/leases/lease/a";
    let first = nodes[0].call("POST", &format!("{lease}?ttl=1m"), &[], b"ann").expect(200).version();
    assert_eq!(send(&nodes[1], "POST", &format!("{lease}?ttl=1m")).expect(409).json()["acquired"], false);
    assert_eq!(send_fenced(&nodes[2], "PUT", &format!("{lease}?ttl=1m"), first).expect(200).version(), first);
    let held = nodes[1].call("GET", "/v1/kv/lease/a", &[AS_JSON], b"").expect(200).json();
    assert_eq!((&held["value"], &held["deadline"]["lease"]), (&json!("ann"), &json!(true)));

    let waiter = park(&nodes[1], &format!("POST {lease}?ttl=1m&wait=25s"));
    send_fenced(&nodes[0], "DELETE", lease, first).expect(200);
    let second = response(waiter).expect(200).version();
    assert!(second > first);
    send_fenced(&nodes[0], "PUT", &format!("{lease}?ttl=1m"), first).expect(412);
    send_fenced(&nodes[0], "DELETE", lease, first).expect(412);
    let fenced = |version: u64| -> Value {
        let check = json!({ "check": { "key": "lease/a", "if_version": version } });
        json!({ "atomic": true, "operations": [check, { "put": { "key": "lease/work", "value": "1" } }] })
    };
    post(&nodes[2], "/v1/batch", &fenced(first)).expect(412);
    post(&nodes[2], "/v1/batch", &fenced(second)).expect(200);
}

fn retried_acquire_returns_its_grant(nodes: &[Rest]) {
    let id = request_id(&nodes[0], "acc1");
    let acquire = |node: &Rest| {
        node.call("POST", "/v1/leases/lease/b?ttl=1m&wait=5", &[("Krita-Request-Id", &id)], b"")
    };
    let version = acquire(&nodes[0]).expect(200).version();
    assert!(nodes.iter().all(|node| acquire(node).expect(200).version() == version));
    let settled = nodes[1].call("POST", "/v1/settle?key=lease/b", &[("Krita-Request-Id", &id)], b"");
    assert_eq!(settled.expect(200).json(), json!({ "applied": true, "version": version }));
}

fn lease_that_is_not_renewed_passes_on(nodes: &[Rest]) {
    let (ttl, held_for) = (Duration::from_millis(500), Stopwatch::start());
    send(&nodes[0], "POST", "/v1/leases/lease/c?ttl=500ms").expect(200);
    send(&nodes[1], "POST", "/v1/leases/lease/c?ttl=1m&wait=25s").expect(200);
    assert!(held_for.elapsed() >= ttl, "{:?}", held_for.elapsed());
}

fn waiter_that_has_disconnected_is_skipped(nodes: &[Rest]) {
    let version = send(&nodes[0], "POST", "/v1/leases/lease/d?ttl=1m").expect(200).version();
    let request = "POST /v1/leases/lease/d?ttl=1m&wait=25s";
    let gone: Vec<_> = nodes.iter().map(|node| park(node, request)).collect();
    drop(gone);
    nodes.iter().for_each(|node| await_long_polls(node, 0));
    let waiter = park(&nodes[2], request);
    send_fenced(&nodes[1], "DELETE", "/v1/leases/lease/d", version).expect(200);
    response(waiter).expect(200);
}

fn revoked_token_stops_waiting(cluster: &Cluster, nodes: &[Rest]) {
    let grants = json!({ "grants": [{ "prefix": "secret/", "rights": ["read"] }] });
    let secret = post(&nodes[0], "/v1/tokens/waiter", &grants).expect(200).json()["secret"].clone();
    let secret = secret.as_str().expect("a secret");
    await_token(cluster, secret);
    let reader = nodes[1].with_token(secret);
    assert_error(&reader.get("/v1/wait/public?wait=0"), 403, "PERMISSION_DENIED");
    assert_error(&send(&reader, "POST", "/v1/leases/secret/a?ttl=5"), 403, "PERMISSION_DENIED");
    let wait = begin_long_poll(&nodes[1], secret, "GET /v1/wait/secret/a?wait=60");
    send(&nodes[0], "DELETE", "/v1/tokens/waiter").expect(200);
    assert_error(&response(wait), 401, "UNAUTHENTICATED");
}

fn shutdown_ends_the_waits_of_its_node_only(cluster: &mut Cluster, nodes: &[Rest]) {
    let version = send(&nodes[0], "POST", "/v1/leases/lease/e?ttl=1m").expect(200).version();
    let request = "POST /v1/leases/lease/e?ttl=1m&wait=60";
    let (ended, continued) = (park(&nodes[2], request), park(&nodes[0], request));
    assert_eq!(cluster.stop(3, WAIT_MAX), Some(0));
    assert_error(&response(ended), 503, "NOT_READY");
    send_fenced(&nodes[1], "DELETE", "/v1/leases/lease/e", version).expect(200);
    response(continued).expect(200);
}
