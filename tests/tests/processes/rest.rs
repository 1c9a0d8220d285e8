//! REST on a real cluster of three nodes with TLS: keys, conditions, scans, batches, health and invalid input. The
//! module `document` checks the server against its OpenAPI document.

#![allow(clippy::disallowed_methods, reason = "these tests use real processes")]

mod administration;
mod cancels;
mod conditions;
mod console;
mod contention;
mod document;
mod expiry;
mod feeds;
mod queries;
mod quotas;
mod snapshots;

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use krita_tests::process::{Cluster, StopOnDrop, Stopwatch, wait_until};
use krita_tests::rest::{Response, Rest, is_late};
use krita_tests::run_scenarios;
use serde_json::{Value, json};

/// The time limit for steps that normally take seconds. It allows for a busy machine.
const WAIT_MAX: Duration = Duration::from_secs(60);

#[test]
fn rest_data_admin_and_health_routes_work() {
    let mut cluster = Cluster::start(3);
    let nodes: Vec<Rest> = cluster.numbers().map(|node| Rest::of(&cluster, node)).collect();
    run_scenarios! {
        keys_are_written_read_and_removed(&nodes);
        binary_keys_and_values_round_trip(&nodes);
        conditions_are_compare_and_swap(&nodes);
        concurrent_increments_are_not_lost(&nodes);
        a_retry_applies_once(&nodes);
        an_idempotency_key_returns_the_first_response(&nodes);
        atomic_batch_is_identified_by_any_of_its_keys(&nodes);
        cancels::canceled_write_is_never_applied_and_an_applied_one_keeps_its_response(&nodes);
        handovers_leave_no_outcome_unknown(&nodes);
        scans_page_in_order_under_writes(&nodes);
        scan_with_an_automatic_snapshot_survives_leader_changes(&nodes);
        batch_returns_a_result_per_operation(&nodes);
        contention::add_returns_the_sum(&nodes);
        contention::retried_add_applies_once(&nodes);
        contention::failed_adds_name_the_key(&nodes);
        contention::sums_and_bounds_need_the_read_permission(&cluster, &nodes);
        contention::plain_batch_returns_the_requested_sums(&nodes);
        contention::payment_is_one_request(&nodes);
        contention::lock_holder_commits_before_a_waiting_write(&nodes);
        contention::lock_wait_timeout_names_the_key(&nodes);
        contention::release_ends_a_lock(&nodes);
        contention::range_can_be_locked_without_keys(&nodes);
        contention::misplaced_options_are_rejected(&nodes);
        queries::documents_are_patched_queried_and_deleted(&nodes);
        queries::an_index_is_created_used_and_dropped(&nodes);
        queries::unique_index_rejects_a_duplicate_without_revealing_its_holder(&nodes);
        queries::batch_fails_only_if_the_result_of_its_query_has_changed(&nodes);
        snapshots::snapshot_is_read_on_any_node_until_it_is_closed(&nodes);
        invalid_requests_are_rejected_without_affecting_others(&nodes);
        unauthenticated_requests_reveal_nothing(&nodes);
        administration::cluster_shards_and_nodes_are_listed(&nodes);
        document::server_matches_its_openapi_document(&cluster, &nodes[0]);
        // These two come last, because they drain and kill nodes.
        administration::admin_routes_change_the_cluster(&nodes);
        administration::health_reports_lost_nodes_and_lost_quorum(&mut cluster, &nodes);
    }
}

fn keys_are_written_read_and_removed(nodes: &[Rest]) {
    let version = nodes[0].put("/v1/kv/colour", &[], b"blue").expect(200).version();
    for node in nodes {
        let read = node.get("/v1/kv/colour").expect(200);
        assert_eq!((read.body.as_slice(), read.version()), (&b"blue"[..], version));
        assert_eq!(read.header("content-type"), Some("application/octet-stream"));
        let form =
            node.call("GET", "/v1/kv/colour", &[("Accept", "application/json")], b"").expect(200).json();
        let wanted = json!({
            "key": "colour", "key_base64": "Y29sb3Vy", "value": "blue", "value_base64": "Ymx1ZQ==", "version": version,
        });
        assert_eq!(form, wanted);
        let head = node.call("HEAD", "/v1/kv/colour", &[], b"").expect(200);
        assert_eq!((head.version(), head.header("content-length")), (version, Some("4")));
        node.get("/v1/kv/colour?consistency=linearizable&timeout_ms=5000").expect(200);
        node.get("/v1/kv/colour?consistency=bounded").expect(400);
        node.call("GET", "/v1/kv/colour", &[("If-None-Match", &format!("\"{version}\""))], b"").expect(304);
        node.call("GET", "/v1/kv/colour", &[("If-None-Match", &format!("W/\"{version}\""))], b"").expect(304);
        node.call("GET", "/v1/kv/colour", &[("If-None-Match", "\"of-a-proxy\"")], b"").expect(200);
        node.call("GET", "/v1/kv/colour", &[("Accept", "text/html")], b"").expect(406);
    }
    let json_body = br#"{"value_base64": "AP8="}"#;
    nodes[1].put("/v1/kv/colour", &[("Content-Type", "application/json")], json_body).expect(200);
    assert_eq!(nodes[2].get("/v1/kv/colour").expect(200).body, b"\0\xff");
    let deleted = nodes[2].call("DELETE", "/v1/kv/colour", &[], b"").expect(200).json();
    assert_eq!(deleted["existed"], true);
    assert_eq!(nodes[0].call("DELETE", "/v1/kv/colour", &[], b"").expect(200).json()["existed"], false);
    assert_error(&nodes[0].get("/v1/kv/colour"), 404, "NOT_FOUND");
}

fn binary_keys_and_values_round_trip(nodes: &[Rest]) {
    let every_byte: Vec<u8> = (0..=255).collect();
    let percent: String = every_byte.iter().map(|byte| format!("%{byte:02X}")).collect();
    let value: Vec<u8> = every_byte.iter().copied().cycle().take(300_000).collect();
    nodes[0].put(&format!("/v1/kv/{percent}"), &[], &value).expect(200);
    let base64 = base64url(&every_byte);
    let read = nodes[1].get(&format!("/v1/kv/{base64}?key_encoding=base64url")).expect(200);
    assert!(read.body == value, "{} bytes came back, others than were put", read.body.len());
    nodes[1].put("/v1/kv/a/b%20c/../d", &[], b"").expect(200);
    let listed = nodes[2].get("/v1/scan?prefix=a/&keys_only=true").expect(200).json();
    assert_eq!(listed["items"][0]["key"], "a/b c/../d");
    assert!(nodes[2].get("/v1/kv/a%2Fb%20c%2F..%2Fd").expect(200).body.is_empty());
    // On a busy machine, the largest value can block a core long enough to cause an election. The outcome is then
    // unknown, and repeating the put is harmless.
    let largest = vec![7; 16 << 20];
    let put = wait_until("the largest value is put", WAIT_MAX, || {
        (nodes[0].put("/v1/kv/largest", &[], &largest).status == 200).then_some(())
    });
    put.unwrap_or_else(|error| panic!("{error}"));
    assert!(nodes[2].get("/v1/kv/largest").expect(200).body == largest);
    nodes[0].call("DELETE", "/v1/kv/largest", &[], b"").expect(200);
}

fn conditions_are_compare_and_swap(nodes: &[Rest]) {
    let target = "/v1/kv/account";
    let created = nodes[0].put(target, &[("If-None-Match", "*")], b"1").expect(200).version();
    let twice = nodes[1].put(target, &[("If-None-Match", "*")], b"2");
    assert_eq!(assert_error(&twice, 412, "CONDITION_FAILED")["current_version"], created);
    assert_eq!(twice.version(), created);
    let tag = format!("\"{created}\"");
    let second = nodes[1].put(target, &[("If-Match", &tag)], b"2").expect(200).version();
    assert!(second > created);
    nodes[2].put(target, &[("If-Match", &tag)], b"3").expect(412);
    nodes[2].call("DELETE", target, &[("If-Match", &tag)], b"").expect(412);
    let by_value = br#"{"value": "4", "if_value": "2"}"#;
    nodes[2].put(target, &[("Content-Type", "application/json")], by_value).expect(200);
    nodes[0].put(target, &[("Content-Type", "application/json")], by_value).expect(412);
    for bad in ["4", "*, \"4\"", ""] {
        assert_error(&nodes[0].put(target, &[("If-Match", bad)], b"x"), 400, "INVALID_ARGUMENT");
    }
    assert_eq!(nodes[0].get(target).expect(200).body, b"4");
    conditions::every_write_accepts_wildcard_list_and_weak_etags(nodes);
}

/// Clients on all nodes increment one key by compare-and-swap. No increment is lost or applied twice.
fn concurrent_increments_are_not_lost(nodes: &[Rest]) {
    const CLIENTS: usize = 6;
    const EACH: usize = 15;
    nodes[0].put("/v1/kv/counter", &[], b"0").expect(200);
    let until = log_time(&nodes[0]) + 25_000;
    thread::scope(|scope| {
        for client in 0..CLIENTS {
            let node = &nodes[client % nodes.len()];
            scope.spawn(move || {
                let mut connection = node.connect().expect("the node takes connections");
                let (mut done, mut sequence) = (0, 0);
                while done < EACH {
                    let read = connection.call_with_retries("GET", "/v1/kv/counter", &[], b"").expect(200);
                    let count: usize = String::from_utf8_lossy(&read.body).parse().expect("a number");
                    let tag = read.header("etag").expect("an entity tag").to_owned();
                    let next = (count + 1).to_string();
                    sequence += 1;
                    let id = format!(
                        "session=ace{client}, sequence={sequence}, lowest_unacknowledged={sequence}, \
                         register_until_ms={until}"
                    );
                    let headers = [("If-Match", &*tag), ("Krita-Request-Id", &*id)];
                    match connection.call_with_retries("PUT", "/v1/kv/counter", &headers, next.as_bytes()) {
                        Response { status: 200, .. } => done += 1,
                        lost => drop(lost.expect(412)),
                    }
                }
            });
        }
    });
    assert_eq!(nodes[1].get("/v1/kv/counter").expect(200).body, (CLIENTS * EACH).to_string().as_bytes());
}

fn log_time(node: &Rest) -> u64 {
    node.get("/v1/cluster").expect(200).json()["log_time_ms"].as_u64().expect("a time")
}

fn an_idempotency_key_returns_the_first_response(nodes: &[Rest]) {
    let put = |node: &Rest, path: &str, body: &[u8]| node.put(path, &[("Idempotency-Key", "order 7")], body);
    let first = put(&nodes[0], "/v1/kv/keyed", b"first").expect(200).version();
    nodes[1].put("/v1/kv/keyed", &[], b"between").expect(200);
    for node in nodes {
        assert_eq!(put(node, "/v1/kv/keyed", b"first").expect(200).version(), first);
    }
    assert_error(&put(&nodes[1], "/v1/kv/keyed", b"other"), 422, "INVALID_ARGUMENT");
    assert_error(&put(&nodes[2], "/v1/kv/keyed-elsewhere", b"first"), 422, "INVALID_ARGUMENT");
    assert_eq!(nodes[2].get("/v1/kv/keyed").expect(200).body, b"between");
}

fn a_retry_applies_once(nodes: &[Rest]) {
    let id = format!("session=c0ffee, sequence=1, register_until_ms={}", log_time(&nodes[0]) + 20_000);
    let put = |node: &Rest, body: &[u8]| node.put("/v1/kv/once", &[("Krita-Request-Id", &id)], body);
    let first = put(&nodes[0], b"first").expect(200).version();
    nodes[1].put("/v1/kv/once", &[], b"between").expect(200);
    for node in nodes {
        assert_eq!(put(node, b"first").expect(200).version(), first, "the first answer, again");
    }
    assert_eq!(nodes[2].get("/v1/kv/once").expect(200).body, b"between");
    let unknown = nodes[0].put("/v1/kv/once", &[("Krita-Request-Id", "session=bad, sequence=1")], b"x");
    assert_error(&unknown, 520, "UNKNOWN_OUTCOME");
    assert!(String::from_utf8_lossy(&unknown.body).contains("register_until_ms"));
    assert_eq!(nodes[2].get("/v1/kv/once").expect(200).body, b"between");

    let id = id.replace("sequence=1", "sequence=2");
    let pay = |node: &Rest, coins: u32| {
        let put = |key: &str| json!({ "put": { "key": key, "value": coins.to_string() } });
        let transfer = json!({ "atomic": true, "operations": [put("once"), put("twice"), put("thrice")] });
        let headers = [("Content-Type", "application/json"), ("Krita-Request-Id", &*id)];
        node.call("POST", "/v1/batch", &headers, transfer.to_string().as_bytes())
    };
    pay(&nodes[0], 5).expect(200);
    assert_error(&pay(&nodes[1], 6), 400, "INVALID_ARGUMENT");
    nodes.iter().for_each(|node| drop(pay(node, 5).expect(200)));
    assert_eq!(nodes[2].get("/v1/kv/thrice").expect(200).body, b"5");

    // Some of these adds share their session's outcome with the put, whose condition fails.
    let id = id.replace("sequence=2", "sequence=3");
    let headers = [("Content-Type", "application/json"), ("Krita-Request-Id", &*id)];
    let add =
        |number| json!({ "add": { "key": format!("alone/{number}"), "delta": 1, "return_value": true } });
    let mut operations: Vec<_> = (0..60).map(add).collect();
    operations.push(json!({ "put": { "key": "once", "value": "", "if_absent": true } }));
    let body = json!({ "operations": operations }).to_string();
    for node in nodes {
        let reply = node.call("POST", "/v1/batch", &headers, body.as_bytes()).expect(424).json();
        assert!((0..60).all(|at| reply["results"][at]["sum"] == 1), "{reply}");
        assert_eq!(reply["results"][60]["error"]["name"], "CONDITION_FAILED");
    }
    for key in (0..60).map(|number| format!("alone/{number}")).chain(["once".to_owned()]) {
        let target = format!("/v1/settle?key={key}&atomic=false");
        let settled = nodes[1].call("POST", &target, &[("Krita-Request-Id", &id)], b"").expect(200).json();
        assert_eq!(settled["applied"], key != "once", "{key}");
    }
}

/// A client can settle an atomic batch by any of its keys, and reordering the keys does not apply it twice.
fn atomic_batch_is_identified_by_any_of_its_keys(nodes: &[Rest]) {
    let until = log_time(&nodes[0]) + 25_000;
    let id = |sequence| format!("session=decaf, sequence={sequence}, register_until_ms={until}");
    let pay = |keys: [&str; 3], id: &str| {
        let puts = keys.map(|key| json!({ "put": { "key": key, "value": "5" } }));
        let body = json!({ "atomic": true, "operations": puts }).to_string();
        let headers = [("Content-Type", "application/json"), ("Krita-Request-Id", id)];
        nodes[0].call("POST", "/v1/batch", &headers, body.as_bytes())
    };
    let settle = |key: &str, id: &str| {
        let target = format!("/v1/settle?key={key}");
        nodes[1].call("POST", &target, &[("Krita-Request-Id", id)], b"").expect(200).json()["applied"] == true
    };
    let keys = ["any/a", "any/b", "any/c"];
    pay(keys, &id(1)).expect(200);
    assert!(keys.iter().all(|key| settle(key, &id(1))));
    nodes[2].put("/v1/kv/any/a", &[], b"newer").expect(200);
    assert_error(&pay(["any/c", "any/a", "any/b"], &id(1)), 400, "INVALID_ARGUMENT");
    assert_eq!(nodes[0].get("/v1/kv/any/a").expect(200).body, b"newer");

    assert!(!settle("any/c", &id(2)));
    let late = pay(keys, &id(2));
    let message = assert_error(&late, 400, "INVALID_ARGUMENT")["message"].to_string();
    assert!(message.contains("settled as not applied"), "{message}");
    assert_eq!(nodes[0].get("/v1/kv/any/a").expect(200).body, b"newer");
}

/// Transfers a shard's leadership and waits for the transfer. The request is repeated, because the balancer may move
/// the leadership back.
fn move_leader(rest: &Rest, shard: u32, node: usize) {
    let name = format!("node{node}");
    let get = |path: &str| rest.get(path).expect(200).json();
    let leads = wait_until("the node leads", WAIT_MAX, || {
        request_transfer(rest, shard, node).ok()?;
        let (cluster, map) = (get("/v1/cluster"), get("/v1/shards"));
        let member = cluster["members"].as_array()?.iter().find(|it| it["node_id"] == name)?;
        let entry = map["shards"].as_array()?.iter().find(|it| it["shard"] == shard)?;
        (entry["leader_node"] == member["node_number"]).then_some(())
    });
    leads.unwrap_or_else(|error| panic!("{error}"));
}

/// Transfers a leadership.
fn request_transfer(rest: &Rest, shard: u32, node: usize) -> Result<(), String> {
    let to = json!({ "to": format!("node{node}") }).to_string();
    let path = format!("/v1/shards/{shard}/transfer-leader");
    wait_until("the leadership moves", WAIT_MAX, || {
        let headers = [("Content-Type", "application/json")];
        (rest.call("POST", &path, &headers, to.as_bytes()).status == 200).then_some(())
    })
}

/// While a shard's leadership moves between nodes, writes in flight still get a definite outcome.
fn handovers_leave_no_outcome_unknown(nodes: &[Rest]) {
    const ROUNDS: usize = 8;
    let shard = krita_proto::ring::slice_of(b"moving", 64);
    let (ended, unknown) = (AtomicBool::new(false), AtomicUsize::new(0));
    let done: usize = thread::scope(|scope| {
        let writers: Vec<_> = (0..6)
            .map(|writer| {
                let (node, ended, unknown) = (&nodes[writer % nodes.len()], &ended, &unknown);
                scope.spawn(move || {
                    let mut connection = node.connect().expect("the node takes connections");
                    let mut done = 0;
                    while !ended.load(Ordering::Relaxed) {
                        let watch = Stopwatch::start();
                        let put = connection.call("PUT", "/v1/kv/moving", &[], b"x").expect("a response");
                        // A slow election returns 503, and nothing was applied. On a slow disk, the new leader may be
                        // too late to resolve its predecessor's writes.
                        let is_valid = matches!(put.status, 200 | 503) || put.status == 520 && is_late(watch);
                        assert!(is_valid, "{}", String::from_utf8_lossy(&put.body));
                        unknown.fetch_add(usize::from(put.status == 520), Ordering::Relaxed);
                        done += usize::from(put.status == 200);
                    }
                    done
                })
            })
            .collect();
        let stop = StopOnDrop(&ended);
        let moved = (1..=nodes.len())
            .cycle()
            .take(ROUNDS * nodes.len())
            .try_for_each(|node| request_transfer(&nodes[0], shard, node));
        drop(stop);
        moved.unwrap_or_else(|error| panic!("{error}"));
        writers.into_iter().map(|writer| writer.join().expect("a writer ends")).sum()
    });
    assert!(done > ROUNDS * nodes.len(), "{done} writes are too few for this check");
    let (watch, unknown) = (Stopwatch::start(), unknown.into_inner());
    nodes[0].put("/v1/kv/moving", &[], b"x").expect(200);
    let is_slow = watch.elapsed() > Duration::from_millis(100);
    assert!(unknown <= ROUNDS || is_slow, "{unknown} writes of {done} have an unknown outcome");
}

/// Pages are ordered and have no gaps, on any node, while other keys in the range are written and deleted.
fn scans_page_in_order_under_writes(nodes: &[Rest]) {
    let lasting: Vec<String> = (0..300).map(|number| format!("page/{number:04}")).collect();
    let puts: Vec<Value> = lasting
        .iter()
        .map(|key| json!({ "put": { "key": key, "value": format!("value of {key}") } }))
        .collect();
    post_batch(&nodes[0], &json!({ "operations": puts })).expect(200);
    let ended = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            let mut connection = nodes[1].connect().expect("the node takes connections");
            for number in (0..300).cycle() {
                if ended.load(Ordering::Relaxed) {
                    break;
                }
                let target = format!("/v1/kv/page/{number:04}-passing");
                connection.call_with_retries("PUT", &target, &[], b"x").expect(200);
                connection.call_with_retries("DELETE", &target, &[], b"").expect(200);
            }
        });
        let _stop = StopOnDrop(&ended);
        let (mut found, mut cursor, mut pages) = (Vec::new(), String::new(), 0);
        loop {
            let node = &nodes[pages % nodes.len()];
            let page = node.get(&format!("/v1/scan?prefix=page/&limit=37{cursor}")).expect(200).json();
            for item in page["items"].as_array().expect("items") {
                let key = item["key"].as_str().expect("text").to_owned();
                if !key.ends_with("-passing") {
                    assert_eq!(item["value"], format!("value of {key}"));
                }
                found.push(key);
            }
            pages += 1;
            match page["cursor"].as_str() {
                Some(next) => cursor = format!("&cursor={next}"),
                None => break,
            }
        }
        assert!(found.is_sorted_by(|one, next| one < next), "in order, and none twice");
        let found: BTreeSet<String> = found.into_iter().collect();
        assert!(lasting.iter().all(|key| found.contains(key)), "none is missing");
    });
    let accept = [("Accept", "application/x-ndjson")];
    let stream = nodes[2].call("GET", "/v1/scan?prefix=page/&keys_only=true", &accept, b"").expect(200);
    let lines: Vec<Value> =
        stream.body.split(|byte| *byte == b'\n').filter(|line| !line.is_empty()).map(parse).collect();
    let end = &lines.last().expect("a last line")["end"];
    assert_eq!((&end["items"], &end["cursor"]), (&json!(lines.len() - 1), &Value::Null));
    assert_eq!(end["versions"][0]["stale"], false);
    assert!(lines.len() > lasting.len());
    let elsewhere = nodes[0].get("/v1/scan?prefix=page/&limit=1").expect(200).json();
    let cursor = elsewhere["cursor"].as_str().expect("a cursor");
    assert_error(&nodes[0].get(&format!("/v1/scan?prefix=pag&cursor={cursor}")), 400, "INVALID_ARGUMENT");
}

fn scan_with_an_automatic_snapshot_survives_leader_changes(nodes: &[Rest]) {
    let shard_of = |key: &String| krita_proto::ring::slice_of(key.as_bytes(), 64);
    let shard = shard_of(&"again/0".to_owned());
    let all = (0..).map(|number| format!("again/{number}"));
    let keys: Vec<String> = all.filter(|key| shard_of(key) == shard).take(3).collect();
    let (mut snapshot, mut cursor) = ("auto".to_owned(), String::new());
    for (round, node) in [1, 2, 1].into_iter().enumerate() {
        for key in &keys {
            nodes[0].put(&format!("/v1/kv/{key}"), &[], format!("{round}").as_bytes()).expect(200);
        }
        move_leader(&nodes[node - 1], shard, node);
        let target = format!("/v1/scan?prefix=again/&limit=1&snapshot={snapshot}{cursor}");
        let prefer: &[(&str, &str)] = if round == 2 { &[("prefer", "last-page")] } else { &[] };
        let page = nodes[node - 1].call("GET", &target, prefer, b"").expect(200).json();
        assert_eq!((&page["items"][0]["value"], page["snapshot"].is_string()), (&json!("0"), round == 0));
        snapshot = page["snapshot"].as_str().map_or(snapshot, str::to_owned);
        cursor = format!("&cursor={}", page["cursor"].as_str().unwrap_or_default());
    }
    let closed = wait_until("the last page has closed the snapshot", WAIT_MAX, || {
        (nodes[0].get(&format!("/v1/count?snapshot={snapshot}")).status == 410).then_some(())
    });
    closed.unwrap_or_else(|error| panic!("{error}"));
}

fn batch_returns_a_result_per_operation(nodes: &[Rest]) {
    nodes[0].put("/v1/kv/batch/existing", &[], b"4").expect(200);
    let all = json!({ "operations": [
        { "put": { "key": "batch/a", "value": "1" } },
        { "put": { "key_base64": "YmF0Y2gv/w==", "value_base64": "AP8=", "if_version": 0 } },
        { "get": { "key": "batch/existing" } },
        { "get": { "key": "batch/none" } },
        { "delete": { "key": "batch/none-either" } },
    ] });
    let reply = post_batch(&nodes[0], &all).expect(200).json();
    assert_eq!(reply["complete"], true);
    let results = reply["results"].as_array().expect("results");
    assert_eq!(results.len(), 5);
    assert!(results[0]["version"].as_u64() > Some(0));
    assert_eq!((&results[2]["found"], &results[2]["value"]), (&json!(true), &json!("4")));
    assert_eq!(results[3]["found"], false);
    assert_eq!(results[4]["existed"], false);
    assert_eq!(nodes[1].get("/v1/kv/batch/%FF").expect(200).body, b"\0\xff");
    // When the batch is repeated, the second operation's condition fails.
    let again = post_batch(&nodes[1], &all).expect(424).json();
    assert_eq!(again["complete"], false);
    for (position, result) in again["results"].as_array().expect("results").iter().enumerate() {
        let failed = &result["error"]["name"] == "CONDITION_FAILED";
        assert_eq!(failed, position == 1, "{position}: {result}");
        if failed {
            assert_eq!(result["error"]["operation"], 1);
        }
    }
}

fn post_batch(node: &Rest, body: &Value) -> Response {
    node.call("POST", "/v1/batch", &[("Content-Type", "application/json")], body.to_string().as_bytes())
}

/// The method, target, headers, body and expected status.
type BadRequest<'a> = (&'a str, &'a str, &'a [(&'a str, &'a str)], &'a [u8], u16);

/// Each invalid request gets its specific status, and a flood of them does not affect other clients.
fn invalid_requests_are_rejected_without_affecting_others(nodes: &[Rest]) {
    let json_type = [("Content-Type", "application/json")];
    let long_key = format!("/v1/kv/{}", "k".repeat(4097));
    let put_a = br#"{"atomic": true, "operations": [{"put": {"key": "a", "value": "1"}}]}"#;
    let forgotten =
        br#"{"atomic": true, "operations": [{"put": {"key": "a", "value": "1", "if_version": null}}]}"#;
    let guarded =
        br#"{"operations": [{"check": {"key": "b", "if_version": 7}}, {"put": {"key": "a", "value": "1"}}]}"#;
    let cases: &[BadRequest<'_>] = &[
        ("GET", "/nowhere", &[], b"", 404),
        ("GET", "/v1/kv", &[], b"", 404),
        ("GET", "/v1/kv/", &[], b"", 400),
        ("GET", "/v1/kv/%4", &[], b"", 400),
        ("GET", "/v1/kv/a?colour=blue", &[], b"", 400),
        ("GET", "/v1/kv/a?timeout_ms=0", &[], b"", 400),
        ("GET", "/v1/kv/a%3D?key_encoding=base64url", &[], b"", 400),
        ("PUT", &long_key, &[], b"", 400),
        ("PUT", "/v1/kv/a", &json_type, b"{\"value\": \"\xff\"}", 400),
        ("PUT", "/v1/kv/a", &json_type, b"{\"value_base64\": \"a\"}", 400),
        ("POST", "/v1/batch", &json_type, b"{\"operations\":\n [{]}", 400),
        ("PUT", "/v1/kv/a", &[("Content-Range", "bytes 2-3/4")], b"cd", 400),
        ("PUT", "/v1/kv/a", &[("Content-Encoding", "gzip")], b"\x1f\x8b", 415),
        ("POST", "/v1/batch", &[], b"{}", 415),
        ("POST", "/v1/batch", &[json_type[0], ("Content-Encoding", "gzip")], put_a, 415),
        ("POST", "/v1/batch", &json_type, forgotten, 400),
        ("POST", "/v1/batch", &[json_type[0], ("If-Match", "\"1\"")], put_a, 400),
        ("POST", "/v1/batch", &json_type, guarded, 400),
        ("POST", "/v1/kv/a", &[], b"", 405),
        ("GET", "/v1/scan?limit=10001", &[], b"", 400),
        ("GET", "/v1/scan?cursor=AQ", &[], b"", 400),
        ("GET", "/v1/scan?limit=1&limit=2", &[], b"", 400),
    ];
    for (method, target, headers, body, status) in cases {
        let answer = nodes[0].call(method, target, headers, body);
        assert_error(&answer, *status, "INVALID_ARGUMENT");
    }
    // An unescaped `#` is rejected, because dropping the fragment would write a different key.
    let mut one = nodes[0].connect().expect("the node takes connections");
    one.call_with_retries("PUT", "/v1/kv/other", &[], b"#").expect(200);
    assert_eq!(one.call("PUT", "/v1/kv/order#17", &[], b"1").expect("a response").status, 400);
    nodes[0].get("/v1/kv/order").expect(404);
    // The node rejects the body before reading it, but a client that sends the whole body first still receives the
    // response.
    let too_large = nodes[0].put("/v1/kv/large", &[], &vec![0; 20 << 20]);
    assert_error(&too_large, 413, "INVALID_ARGUMENT");
    let not_json = nodes[0].call("POST", "/v1/batch", &json_type, b"{\"operations\":\n [{]}").json();
    let message = not_json["error"]["message"].as_str().expect("a message");
    assert!(message.contains("line 2 column"), "{message}");
    assert_eq!(nodes[0].call("POST", "/v1/scan", &[], b"").expect(405).header("allow"), Some("GET, HEAD"));

    let ended = AtomicBool::new(false);
    thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                while !ended.load(Ordering::Relaxed) {
                    for (method, target, headers, body, _) in cases {
                        // The responses to the flood do not matter.
                        let _ =
                            nodes[0].connect().and_then(|mut one| one.call(method, target, headers, body));
                    }
                    let half = b"PUT /v1/kv/half HTTP/1.1\r\nHost: krita\r\nContent-Length: 9\r\n\r\nha";
                    let _ = nodes[0].connect().and_then(|mut one| one.send(half));
                }
            });
        }
        let _stop = StopOnDrop(&ended);
        let mut undisturbed = nodes[0].connect().expect("the node takes connections");
        for number in 0..100 {
            let value = number.to_string();
            undisturbed.call_with_retries("PUT", "/v1/kv/calm", &[], value.as_bytes()).expect(200);
            let read = undisturbed.call_with_retries("GET", "/v1/kv/calm", &[], b"").expect(200);
            assert_eq!(read.body, value.as_bytes());
        }
    });
    nodes[1].get("/v1/kv/half").expect(404);
}

fn unauthenticated_requests_reveal_nothing(nodes: &[Rest]) {
    for token in ["", "krita_wrong"] {
        let client = nodes[0].with_token(token);
        for target in ["/v1/kv/account", "/v1/scan", "/v1/cluster", "/v1/nodes", "/v1/shards"] {
            let refused = client.get(target);
            assert_error(&refused, 401, "UNAUTHENTICATED");
            assert!(refused.header("www-authenticate").is_some());
        }
        assert_error(&client.put("/v1/kv/account", &[], b"stolen"), 401, "UNAUTHENTICATED");
    }
    let anonymous = nodes[0].with_token("");
    for target in ["/livez", "/readyz?verbose", "/healthz", "/healthcheck?verbose", "/cluster/healthcheck"] {
        let result = String::from_utf8(administration::await_ok(&anonymous, target).body).expect("text");
        assert!(!result.contains("127.0.0.1") && !result.contains("problems"), "{target}: {result}");
        assert_error(&nodes[0].with_token("krita_wrong").get(target), 401, "UNAUTHENTICATED");
    }
    let elsewhere = nodes[0].call("GET", "/v1/kv/account", &[("Krita-Cluster", "another")], b"");
    assert_error(&elsewhere, 421, "WRONG_CLUSTER");
    // The token may be valid in the cluster that the request is for.
    let id = ("Krita-Cluster-Id", "00112233445566778899aabbccddeeff");
    assert_error(&nodes[0].with_token("krita_wrong").put("/v1/kv/account", &[id], b""), 421, "WRONG_CLUSTER");
    let retry = [id, ("Krita-Request-Id", "session=1, sequence=1")];
    assert_error(&nodes[0].put("/v1/kv/account", &retry, b""), 520, "UNKNOWN_OUTCOME");
}

/// Asserts the status, the error name and the common error format, and returns the error object.
#[track_caller]
fn assert_error(response: &Response, status: u16, name: &str) -> Value {
    assert_eq!(response.status, status, "{}", String::from_utf8_lossy(&response.body));
    assert_eq!(response.header("content-type"), Some("application/json"));
    let error = response.json()["error"].clone();
    assert_eq!(error["name"], name, "{error}");
    assert!(error["code"].is_u64() && error["message"].is_string() && error["action"].is_string(), "{error}");
    error
}

fn parse(line: &[u8]) -> Value {
    serde_json::from_slice(line).expect("each line is JSON")
}

/// Encodes bytes as base64url without padding (RFC 4648, section 5).
fn base64url(bytes: &[u8]) -> String {
    const ALPHABET: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
    let digits = |chunk: &[u8]| -> String {
        let bits =
            (0..3).fold(0_usize, |bits, at| bits << 8 | usize::from(chunk.get(at).copied().unwrap_or(0)));
        (0..=chunk.len()).map(|digit| char::from(ALPHABET[bits >> (18 - 6 * digit) & 63])).collect()
    };
    bytes.chunks(3).map(digits).collect()
}
