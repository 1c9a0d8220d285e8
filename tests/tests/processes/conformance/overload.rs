//! Checks that each client limits its attempts in flight once a node rejects some.
//!
//! A lock on one key stalls the writes to it, which fill their lane, so that the node rejects further ones. That is
//! overload without load, and so does not depend on the machine's speed. The clients' unit tests check the limit's
//! exact rule, with `limit_rule.json`.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use krita_tests::process::{Cluster, wait_until};
use krita_tests::rest::Rest;
use krita_tests::seeds::caught;
use serde_json::{Value, json};

use super::costs::Metrics;
use super::driver::{Driver, Pending, Program, REPLY_MAX};

/// Each wave has more calls than a node admits, and fewer than a client's fixed slots.
const CALLS: usize = 120;

const LIMIT_LASTS: Duration = Duration::from_secs(2);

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

    let (patient, waves) = while_locked(node, "busy", || {
        let patient: Vec<Pending> = (0..CALLS).map(|_| add(40)).collect();
        let mut waves: Vec<Vec<Value>> = Vec::new();
        // A limit ends soon after the last rejection, so a wave that a busy machine has delayed shows nothing.
        for _ in 0..5 {
            let enough = if waves.is_empty() { CALLS as f64 / 2.0 } else { rejections() + 1.0 };
            wait_until("the node rejects calls", REPLY_MAX, || (rejections() >= enough).then_some(()))
                .unwrap();
            let rejected_at = Instant::now();
            patient[0].still_runs_after(Duration::from_millis(300));
            let hasty: Vec<Pending> = (0..CALLS).map(|_| add(1)).collect();
            waves.push(hasty.iter().map(|call| call.outcome().unwrap_err()).collect());
            if rejected_at.elapsed() < LIMIT_LASTS {
                break;
            }
        }
        (patient, waves)
    });
    let hasty = waves.last().unwrap();
    // The node's count of rejections would include the retries of uncertain writes, which no limit holds back.
    let unsent = hasty.iter().filter(|error| error["message"].to_string().contains("behind")).count();
    let unknown = hasty.iter().filter(|error| error["class"] == "OutcomeUnknown").count();
    let not_applied = hasty.iter().filter(|error| error["class"] == "UnavailableError").count();
    println!("{}/overload: {unsent} not sent, {not_applied} not applied, {unknown} unknown", driver.name);
    assert!(unsent >= CALLS * 2 / 3, "{hasty:?}");
    assert!(unknown + not_applied == CALLS && unknown <= CALLS / 10, "{hasty:?}");

    patient.into_iter().for_each(|call| drop(call.result()));
    let stored: usize = String::from_utf8(node.get("/v1/kv/busy").expect(200).body).unwrap().parse().unwrap();
    let unknown = waves.iter().flatten().filter(|error| error["class"] == "OutcomeUnknown").count();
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
