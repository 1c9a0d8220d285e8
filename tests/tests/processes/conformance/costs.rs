//! Compares what each client costs the cluster with what the Rust client costs, by the metrics of three nodes.
//!
//! A shard boundary divides most slices of this cluster, so a transaction that is coordinated at the start of a slice
//! often involves a shard that has none of its keys. The clients take turns, and all use the same hash tags.

use std::iter;

use krita_tests::process::{Cluster, wait_until};
use krita_tests::rest::Rest;
use krita_tests::seeds::caught;
use serde_json::{Value, json};

use super::driver::{Driver, Program, REPLY_MAX};

/// The calls of one interval. As many come first, in which the client learns the leaders. A job's partition is random,
/// and with it the number of shards in a checkout, so fewer calls would give a noisy mean.
const CALLS: usize = 40;

/// A measurement has this many equal intervals, and each count is their median. That omits what the cluster does
/// now and then by itself, such as moving a leader or closing the partitions of a queue.
const INTERVALS: usize = 3;

/// The cluster's steady work per call, such as the sweeps of idempotency records.
const MARGIN: f64 = 0.25;

/// How many payments compete for one balance.
const PAYERS: usize = 12;

/// Makes the call with this number.
type Workload = fn(&Caller<'_>, usize);

const WORKLOADS: [(&str, Workload); 7] = [
    ("put", put),
    ("add", |c, number| c.call(add(&format!("plain/{number}")))),
    ("transaction in a tag", transaction_in_a_tag),
    ("transaction with a job", transaction_with_a_job),
    ("checkout", checkout),
    ("send", |c, _| c.call(send("sent"))),
    ("job", job),
];

/// The averages per call.
#[derive(Clone, Copy, Debug)]
struct Cost {
    entries: f64,
    forwarded: f64,
    /// The requests of the client, each of which is a round trip.
    round_trips: f64,
}

impl Cost {
    fn so_far(nodes: &[Rest]) -> Self {
        let metrics = Metrics::of(nodes);
        let forwarded = metrics.sum("krita_requests_total", r#"door="peer""#);
        Self {
            entries: metrics.sum("krita_core_work_total", r#"kind="entry""#) / nodes.len() as f64,
            forwarded,
            round_trips: metrics.sum("krita_requests_total", "") - forwarded,
        }
    }

    fn exceeds(self, other: Self) -> bool {
        let counts = |cost: Self| [cost.entries, cost.forwarded, cost.round_trips];
        iter::zip(counts(self), counts(other)).any(|(own, limit)| own > 1.05 * limit + MARGIN)
    }
}

pub(super) struct Metrics(String);

impl Metrics {
    pub(super) fn of(nodes: &[Rest]) -> Self {
        Self(
            nodes
                .iter()
                .map(|node| String::from_utf8(node.get("/metrics").expect(200).body).unwrap())
                .collect(),
        )
    }

    pub(super) fn sum(&self, name: &str, label: &str) -> f64 {
        let lines = self.0.lines().filter(|line| line.starts_with(name) && line.contains(label));
        lines.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap()).sum()
    }
}

struct Caller<'a> {
    driver: &'a Driver,
    nodes: &'a [Rest],
}

impl Caller<'_> {
    fn start(&self, mut command: Value) -> super::Pending {
        command["session"] = json!("costs");
        self.driver.start(command)
    }

    fn call(&self, command: Value) {
        self.start(command).result();
    }

    fn connect(&self, token: &str) {
        let connect = || self.start(json!({"op": "connect", "timeout": 30, "token": token})).outcome().ok();
        wait_until("the client connects", REPLY_MAX, connect).unwrap();
    }

    fn measure(&self, workload: Workload) -> Cost {
        (0..CALLS).for_each(|number| workload(self, number));
        let mut totals = vec![Cost::so_far(self.nodes)];
        for _ in 0..INTERVALS {
            (0..CALLS).for_each(|number| workload(self, number));
            totals.push(Cost::so_far(self.nodes));
        }
        let per_call = |count: fn(Cost) -> f64| {
            let mut counts: Vec<f64> =
                totals.windows(2).map(|pair| count(pair[1]) - count(pair[0])).collect();
            counts.sort_by(f64::total_cmp);
            counts[INTERVALS / 2] / CALLS as f64
        };
        Cost {
            entries: per_call(|cost| cost.entries),
            forwarded: per_call(|cost| cost.forwarded),
            round_trips: per_call(|cost| cost.round_trips),
        }
    }
}

/// Returns a line for each workload that costs a client more than it costs the Rust client.
pub(super) fn compare(programs: &mut [Program]) -> Vec<String> {
    let cluster = start_with_divided_slices();
    let nodes: Vec<Rest> = cluster.numbers().map(|node| Rest::of(&cluster, node)).collect();
    let reference = Driver::in_process(&cluster, cluster.port(1));
    let rust = Caller { driver: &reference, nodes: &nodes };
    rust.connect(cluster.token());
    let till = create_till_token(&cluster);
    let limits = WORKLOADS.map(|(_, workload)| rust.measure(workload));
    let mut failed = Vec::new();
    for program in programs {
        let driver = program.start(&cluster, cluster.port(1));
        let caller = Caller { driver: &driver, nodes: &nodes };
        let checked = caught(|| {
            caller.connect(cluster.token());
            for ((name, workload), limit) in iter::zip(WORKLOADS, limits) {
                let cost = caller.measure(workload);
                println!("{}/{name}: {cost:.2?}, against {limit:.2?}", driver.name);
                if cost.exceeds(limit) {
                    failed.push(format!("{}/{name}: {cost:.2?} exceeds Rust's {limit:.2?}", driver.name));
                }
            }
            concurrent_puts_take_one_entry_at_most(&caller);
            caller.connect(&till);
            denial_names_the_key(&caller);
            denied_lock_costs_only_that_lock(&caller);
            Ok(())
        });
        failed.extend(checked.err().map(|error| format!("{}/costs: {error}", driver.name)));
    }
    failed
}

fn start_with_divided_slices() -> Cluster {
    let cluster = Cluster::start_empty(3, 3, 3);
    for line in ["shard split 1", "shard split 2"] {
        let arguments: Vec<&str> = line.split(' ').collect();
        let is_done = || (cluster.control(1, &arguments).code == Some(0)).then_some(());
        wait_until(line, REPLY_MAX, is_done).unwrap();
    }
    cluster.await_health(REPLY_MAX);
    cluster
}

/// A token that may update balances, but only append to the ledger.
fn create_till_token(cluster: &Cluster) -> String {
    let line = "token create till --read {shop}/ --write {shop}/balance --create {shop}/ledger/";
    let created = cluster.control(1, &line.split(' ').collect::<Vec<_>>());
    created.expect(0).text().trim().to_owned()
}

/// The keys have every length for which the hash has its own formula.
fn put(c: &Caller<'_>, number: usize) {
    let length = [0, 3, 10, 30, 100, 200, 300, 2_000][number % 8];
    c.call(json!({"op": "put", "key": format!("{number}{}", "k".repeat(length)), "value": "1"}));
}

fn transaction_in_a_tag(c: &Caller<'_>, number: usize) {
    c.call(json!({"op": "transact", "steps": [add(&format!("{{u{number}}}/spent")), order(number)]}));
}

fn transaction_with_a_job(c: &Caller<'_>, number: usize) {
    c.call(json!({"op": "transact", "steps": [order(number), send("mail")]}));
}

fn checkout(c: &Caller<'_>, number: usize) {
    let [spent, earned] = [format!("{{u{number}}}/spent"), format!("{{m{number}}}/earned")];
    c.call(json!({"op": "transact", "steps": [add(&spent), order(number), add(&earned), send("mail")]}));
}

fn job(c: &Caller<'_>, _: usize) {
    let queue = format!("{{jobs}}{}", c.driver.name);
    c.call(send(&queue));
    c.call(json!({"op": "receive", "queue": queue, "visibility": super::HOUR}));
    c.call(json!({"op": "ack", "queue": queue}));
}

/// Some clients send concurrent puts as batches. One of one put must not cost more than that put alone.
fn concurrent_puts_take_one_entry_at_most(c: &Caller<'_>) {
    let burst = |c: &Caller<'_>, number| {
        let put =
            |index| c.start(json!({"op": "put", "key": format!("burst/{number}/{index}"), "value": "1"}));
        [0, 1, 2].map(put).into_iter().for_each(|put| drop(put.result()));
    };
    let entries = c.measure(burst).entries;
    assert!(entries <= 3.0 + MARGIN, "three concurrent puts took {entries:.2} entries");
}

fn denial_names_the_key(c: &Caller<'_>) {
    let once = json!({"op": "transact", "idempotency_key": "a81f", "steps": [add("{shop}/balance")]});
    let message = c.start(once).fails(&["AccessError"])["message"].to_string();
    assert!(message.contains("read permission") && message.contains("~idempotency/a81f"), "{message}");
}

/// Each payment reads and creates a ledger entry, which it may not lock. It must still lock the balance, and so
/// conflicts about once. Without that lock, it would conflict with several of its rivals.
fn denied_lock_costs_only_that_lock(c: &Caller<'_>) {
    let conflicts = || Metrics::of(c.nodes).sum("krita_requests_total", r#"code="CONDITION_FAILED""#);
    let (before, rounds) = (conflicts(), 4);
    for round in 0..rounds {
        let pay = |payer| {
            let entry = format!("{{shop}}/ledger/{}/{round}/{payer}", c.driver.name);
            c.start(json!({"op": "transact", "steps": [
                {"op": "get", "key": entry},
                {"op": "increment", "key": "{shop}/balance", "delta": 1},
                {"op": "put", "key": entry, "value": "1", "if_version": 0},
            ]}))
        };
        let payments: Vec<_> = (0..PAYERS).map(pay).collect();
        payments.into_iter().for_each(|payment| drop(payment.result()));
    }
    let per_payment = (conflicts() - before) / f64::from(rounds) / PAYERS as f64;
    println!("{}/denied lock: {per_payment:.2} conflicts per payment", c.driver.name);
    assert!(per_payment <= 1.25, "a payment conflicted {per_payment:.2} times");
}

fn add(key: &str) -> Value {
    json!({"op": "add", "key": key, "delta": 1})
}

fn order(number: usize) -> Value {
    json!({"op": "put", "key": format!("{{u{number}}}/order"), "value": "an order"})
}

fn send(queue: &str) -> Value {
    json!({"op": "send", "queue": queue, "body": "job"})
}
