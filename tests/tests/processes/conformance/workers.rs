//! Scenarios for the life cycle of a worker, and for full queues.

use std::time::Duration;

use krita_tests::process::wait_until;
use kritaclient::ReceiveOptions;
use kritaclient::v1::QueueSettings;
use serde_json::{Value, json};

use super::driver::{Pending, REPLY_MAX};
use super::{HOUR, MOMENT, Phase, Scenarios, Session};

/// The scenarios that need no fault.
pub(super) const ALL: Scenarios = &[
    ("failing_handler", failing_handler),
    ("graceful_stop", graceful_stop),
    ("slow_handler", slow_handler),
    ("full_queue", full_queue),
];

fn failing_handler(s: &Session<'_>) {
    let settings = QueueSettings { max_attempts: Some(2), backoff_ms: Some(10), ..Default::default() };
    s.other.queue(s.key("queue")).configure(settings).unwrap();
    let worker = start_job(s, HOUR);
    s.call(json!({"op": "finish_job", "fail": true}));
    assert_eq!(s.call(json!({"op": "next_job"})), job(2));
    s.call(json!({"op": "finish_job", "fail": true}));
    assert_eq!(stop(s, worker), (0, 1));
}

/// A stopped worker finishes its job, and has not claimed one for which it had no slot.
fn graceful_stop(s: &Session<'_>) {
    let queue = s.key("queue");
    let worker = start_job(s, HOUR);
    s.call(json!({"op": "send", "queue": queue, "body": "job"}));
    s.call(json!({"op": "stop_work"}));
    worker.still_runs_after(3 * MOMENT);
    s.call(json!({"op": "finish_job"}));
    assert_eq!(stop(s, worker), (1, 0));
    assert_eq!(s.call(json!({"op": "receive", "queue": queue, "visibility": HOUR})), job(1));
}

/// The worker extends a claim for as long as its handler runs.
fn slow_handler(s: &Session<'_>) {
    let worker = start_job(s, 8);
    let mut rival = s.other.queue(s.key("queue")).receive(ReceiveOptions::default());
    assert!(rival.next_batch(1, Duration::from_secs(11)).unwrap().is_empty());
    s.call(json!({"op": "finish_job"}));
    assert_eq!(stop(s, worker), (0, 0));
}

/// A full queue is a final error despite its HTTP status, and costs a handler's job no attempt.
fn full_queue(s: &Session<'_>) {
    let (full, counter) = (s.key("full"), s.key("counter"));
    let settings = QueueSettings { max_depth: Some(1), ..Default::default() };
    let send = json!({"op": "send", "queue": full, "body": "job"});
    s.call(send.clone());
    // A new limit takes effect at once, while a send would fill the queue only shortly afterwards.
    wait_until("the job is counted", REPLY_MAX, || (s.counts(&full).depth() == 1).then_some(())).unwrap();
    s.other.queue(full.clone()).configure(settings).unwrap();
    s.start(send.clone()).fails(&["QueueFull"]);
    let steps = json!([{"op": "add", "key": counter, "delta": 1}, send]);
    s.start(json!({"op": "transact", "steps": steps})).fails(&["QueueFull"]);

    let worker = start_job(s, HOUR);
    s.call(json!({"op": "finish_job", "steps": steps}));
    assert_eq!(s.call(json!({"op": "next_job"})), job(1));
    s.call(json!({"op": "finish_job"}));
    assert_eq!(stop(s, worker), (0, 0));
    assert_eq!(s.stored(&counter), None);
}

/// A job that ends in an outage is acknowledged afterwards, even if the outage exceeds the client's timeout.
pub(super) fn ack_after_an_outage(s: &Session<'_>) {
    s.enter(Phase::BeforeFailover);
    let connect = || s.start(json!({"op": "connect", "timeout": 3})).outcome().ok();
    wait_until("the client connects", REPLY_MAX, connect).unwrap();
    let worker = start_job(s, HOUR);
    s.enter(Phase::Outage);
    s.call(json!({"op": "finish_job"}));
    worker.still_runs_after(Duration::from_secs(4));
    s.enter(Phase::Recovery);
    assert_eq!(stop(s, worker), (0, 0));
}

fn job(attempts: u32) -> Value {
    json!({"body": "job", "attempts": attempts})
}

/// Starts a worker with one slot, and waits until its handler has a job.
fn start_job(s: &Session<'_>, visibility: u64) -> Pending {
    let queue = s.key("queue");
    s.other.queue(queue.clone()).send("job").unwrap();
    let worker = s.start(json!({"op": "work", "queue": queue, "visibility": visibility, "concurrency": 1}));
    assert_eq!(s.call(json!({"op": "next_job"})), job(1));
    worker
}

/// Stops the worker, and returns the numbers of remaining jobs and of dead letters.
fn stop(s: &Session<'_>, worker: Pending) -> (u64, u64) {
    s.call(json!({"op": "stop_work"}));
    worker.result();
    let counts = s.counts(&s.key("queue"));
    (counts.depth(), counts.dead)
}
