//! The Go and Java clients make `KRITA_PAYMENTS` payments through kills, pauses and lost messages.
//!
//! A payment debits an account, counts itself, and sends a job, which a worker counts. These are adds without reads, so
//! a repetition would show. Half of the payments have an idempotency key, and the others rely on retries and `resolve`.

use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use krita_tests::process::{Cluster, TestDirectory, wait_until};
use krita_tests::proxy::{Messages, Proxy};
use kritaclient::ScanOptions;
use kritaclient::blocking::Client;
use serde_json::{Value, json};

use super::driver::{Driver, Pending, Program, REPLY_MAX};

const PAYERS: u64 = 16;
const FAULTS: u16 = 24;

/// How long a node stays dead or paused, unless the next fault is due. It exceeds the time limit of an attempt.
const FAULT_MAX: Duration = Duration::from_secs(5);

const PROGRESS_MAX: Duration = Duration::from_secs(300);

#[test]
#[ignore = "long suite"]
fn long_go_applies_each_payment_once() {
    applies_each_payment_once("go");
}

#[test]
#[ignore = "long suite"]
fn long_java_applies_each_payment_once() {
    applies_each_payment_once("java");
}

fn applies_each_payment_once(client: &'static str) {
    let payments: u64 = std::env::var("KRITA_PAYMENTS").map_or(20_000, |count| count.parse().unwrap());
    let output = TestDirectory::new("payments");
    let Some(mut program) = Program::build(client, output.path()) else { return };
    let (mut cluster, proxy) = Cluster::start_proxied(3);
    let driver = &program.start(&cluster, proxy.port(1));
    // Each payer has a session, for its unknown outcome. The last session is the worker's.
    for session in 0..=PAYERS {
        start(driver, session, json!({"op": "connect", "timeout": 10})).result();
    }
    let work =
        json!({"op": "work", "queue": "receipts", "visibility": 10, "concurrency": 16, "settle": true});
    let worker = start(driver, PAYERS, work);

    let begun = &AtomicU64::new(0);
    let lost_replies: usize = thread::scope(|scope| {
        for payer in 0..PAYERS {
            scope.spawn(move || {
                let numbers = std::iter::repeat_with(|| begun.fetch_add(1, Ordering::Relaxed));
                numbers.take_while(|number| *number < payments).for_each(|number| pay(driver, payer, number));
            });
        }
        let is_due =
            |fault: u16| begun.load(Ordering::Relaxed) > payments * u64::from(fault) / u64::from(FAULTS + 1);
        let losses = (1..=FAULTS).map(|fault| {
            wait_until("payments progress", PROGRESS_MAX, || is_due(fault).then_some(())).unwrap();
            inject(&mut cluster, &proxy, fault, || is_due(fault + 1))
        });
        losses.sum()
    });
    assert!(lost_replies > 0);

    let other = Client::connect(cluster.client_options().timeout(REPLY_MAX)).unwrap();
    let drained = || other.queue("receipts").info().ok()?.counts.filter(|counts| counts.depth() == 0);
    assert_eq!(wait_until("the queue is empty", PROGRESS_MAX, drained).unwrap().dead, 0);
    start(driver, PAYERS, json!({"op": "stop_work"})).result();
    worker.result();
    let values = |prefix: &'static str| -> Vec<i64> {
        let items = other.scan(ScanOptions::prefix(prefix));
        items.map(|item| String::from_utf8_lossy(&item.unwrap().value).parse().unwrap()).collect()
    };
    for prefix in ["paid/", "settled/"] {
        let counts = values(prefix);
        let repeated = counts.iter().filter(|count| **count != 1).count();
        assert_eq!((counts.len() as u64, repeated), (payments, 0), "{prefix}");
    }
    assert_eq!(values("account/").iter().sum::<i64>(), -(payments as i64));
    println!("{client}: {payments} payments, {FAULTS} faults, {lost_replies} connections with lost replies");
}

/// Causes a fault and ends it. Returns the number of connections that have lost a reply.
fn inject(cluster: &mut Cluster, proxy: &Proxy, fault: u16, is_over: impl Fn() -> bool) -> usize {
    let node = fault % 3 + 1;
    let wait = || {
        let has_ended = || (is_over() || proxy.losses() as u64 >= PAYERS).then_some(());
        drop(wait_until("the fault ends", FAULT_MAX, has_ended));
    };
    match fault % 4 {
        0 => {
            cluster.kill(node);
            wait();
            cluster.start_node(node);
            0
        }
        2 => {
            cluster.pause(node);
            wait();
            cluster.resume(node);
            0
        }
        kind => {
            proxy.lose(if kind == 1 { Messages::Replies } else { Messages::Requests });
            wait();
            let lost_replies = if kind == 1 { proxy.losses() } else { 0 };
            proxy.heal();
            lost_replies
        }
    }
}

/// Does what each error says, until the payment is applied.
fn pay(driver: &Driver, payer: u64, number: u64) {
    let mut payment = json!({"op": "transact", "steps": [
        {"op": "add", "key": format!("account/{}", number % 100), "delta": -1},
        {"op": "add", "key": format!("paid/{number}"), "delta": 1},
        {"op": "send", "queue": "receipts", "body": format!("settled/{number}")},
    ]});
    let has_key = number % 2 == 1;
    if has_key {
        payment["idempotency_key"] = json!(number.to_string());
    }
    if payer % 2 == 1 {
        // A fault can outlast this limit, so some outcomes are unknown.
        payment["timeout"] = json!(3);
    }
    let resolve = || start(driver, payer, json!({"op": "resolve"})).outcome().ok()?.as_bool();
    let attempt = || {
        let Err(error) = start(driver, payer, payment.clone()).outcome() else { return Some(()) };
        match (error["class"].as_str().unwrap(), has_key) {
            ("AlreadyApplied", true) => Some(()),
            ("UnavailableError", _) | ("OutcomeUnknown", true) => None,
            ("OutcomeUnknown", false) => {
                wait_until("it is resolved", PROGRESS_MAX, resolve).unwrap().then_some(())
            }
            _ => panic!("payment {number} failed: {error}"),
        }
    };
    wait_until("the payment is applied", PROGRESS_MAX, attempt).unwrap();
}

fn start(driver: &Driver, session: u64, mut command: Value) -> Pending {
    command["session"] = json!(session.to_string());
    driver.start(command)
}
