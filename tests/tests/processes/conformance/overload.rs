//! Checks that each client limits its attempts in flight once a node rejects some.
//!
//! A lock on one key stalls the writes to it, which fill their lane, so that the node rejects further ones. That is
//! overload without load, and so does not depend on the machine's speed. The clients' unit tests check the limit's
//! exact rule, with `limit_rule.json`.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use krita_tests::process::{Cluster, wait_until};
use krita_tests::rest::Rest;
use krita_tests::seeds::caught;
use serde_json::{Value, json};

use super::costs::Metrics;
use super::driver::{Driver, Pending, Program, REPLY_MAX};

/// Each wave has more calls than a node admits, and fewer than a client's fixed slots.
const CALLS: usize = 120;

/// Returns a line for each client that sends its excess to the node.
pub(super) fn check(programs: &mut [Program]) -> Vec<String> {
    let mut failed = Vec::new();
    for program in programs {
        let cluster = Cluster::start_empty(1, 1, 1);
        let driver = program.start(&cluster, cluster.port(1));
        let checked = caught(|| {
            excess_waits_in_the_client(&driver, &Rest::of(&cluster, 1));
            Ok(())
        });
        failed.extend(checked.err().map(|error| format!("{}/overload: {error}", driver.name)));
    }
    failed
}

fn excess_waits_in_the_client(driver: &Driver, node: &Rest) {
    let start = |mut command: Value| {
        command["session"] = json!("overload");
        driver.start(command)
    };
    let add = |timeout: u64| start(json!({"op": "add", "key": "busy", "delta": 1, "timeout": timeout}));
    let connect = || start(json!({"op": "connect", "timeout": 30})).outcome().ok();
    wait_until("the client connects", REPLY_MAX, connect).unwrap();
    add(30).result();
    let rejections = || Metrics::of(std::slice::from_ref(node)).sum("krita_overload_rejections_total", "");

    let (patient, hasty) = while_locked(node, "busy", || {
        let patient: Vec<Pending> = (0..CALLS).map(|_| add(40)).collect();
        // The first attempts are rejected, and so are the retries that the budget allows.
        wait_until("the node rejects calls", REPLY_MAX, || (rejections() > 0.0).then_some(())).unwrap();
        patient[0].still_runs_after(Duration::from_secs(2));
        let hasty: Vec<Pending> = (0..CALLS).map(|_| add(2)).collect();
        (patient, hasty.iter().map(|call| call.outcome().unwrap_err()).collect::<Vec<_>>())
    });
    // The node's count of rejections would include the retries of uncertain writes, which no limit holds back.
    let unsent = hasty.iter().filter(|error| error["message"].to_string().contains("behind")).count();
    let unknown = hasty.iter().filter(|error| error["class"] == "OutcomeUnknown").count();
    let not_applied = hasty.iter().filter(|error| error["class"] == "UnavailableError").count();
    println!("{}/overload: {unsent} not sent, {not_applied} not applied, {unknown} unknown", driver.name);
    assert!(unsent >= CALLS * 2 / 3, "{hasty:?}");
    assert!(unknown + not_applied == CALLS && unknown <= CALLS / 10, "{hasty:?}");

    patient.into_iter().for_each(|call| drop(call.result()));
    let stored: usize = String::from_utf8(node.get("/v1/kv/busy").expect(200).body).unwrap().parse().unwrap();
    assert!((1 + CALLS..=1 + CALLS + unknown).contains(&stored), "{stored} adds were applied");
}

fn while_locked<T>(node: &Rest, key: &str, work: impl FnOnce() -> T) -> T {
    let post = |path, body: &Value| {
        node.call("POST", path, &[("Content-Type", "application/json")], body.to_string().as_bytes())
    };
    let mut lock = json!({"keys": [{"key": key}], "lease_ms": 6_000});
    lock["lock_token"] = post("/v1/locks", &lock).expect(200).json()["lock_token"].clone();
    let is_done = AtomicBool::new(false);
    let result = thread::scope(|scope| {
        // Each request renews the lock's lease.
        scope.spawn(|| {
            let renew = || {
                post("/v1/locks", &lock).expect(200);
                is_done.load(Ordering::Relaxed).then_some(())
            };
            wait_until("the work ends", REPLY_MAX, renew).unwrap();
        });
        let result = work();
        is_done.store(true, Ordering::Relaxed);
        result
    });
    post("/v1/locks/release", &json!({"keys": lock["keys"], "lock_token": lock["lock_token"]}));
    result
}
