//! Checks that one call, and one loop over its pages, reads one point in time, linearizably, or fails.
//!
//! Constant totals would miss a read that sees the second of two unrelated writes without the first. So the clients
//! record every call, and one order must explain them all. A run has the faults of [`crate::atomic_reads`], and is as
//! short, so that thousands of seeds are affordable.
//!
//! - `model`: keys, values and reads. `history`: the checker.
//! - `writers`: sequential writes, transactions, adds, TTLs and range deletes.
//! - `readers`: the reads that a node coordinates. `prover`: those that a native client coordinates.

mod history;
mod model;
mod prover;
mod readers;
mod writers;

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use krita_proto::v1;
use krita_proto::v1::cluster_change::Change;
use kritaclient::Path;
use kritaclient::json::declare_index;
use kritaclient::protocol::call::CallKind;
use kritaclient::protocol::message::{Request, Response};

use crate::Counts;
use crate::atomic_reads::{await_handover, begin_merge, begin_split, delay_links, run_until};
use crate::background::scrape;
use crate::plan::Plan;
use crate::scenario::client::Client;
use crate::scenario::{Harness, Running};
use crate::sharding::send;
use crate::trace::{self, EventLog};
use crate::workload::Worker;
use history::{Action, History};
use model::{Keys, PREFIX, SHARDS, Value};
use writers::Chain;

/// After its faults and its transfer, a run continues until each of these has happened again.
pub const FINAL_EVENTS: [&str; 3] = ["reads proved at once", "loops on a snapshot", "queries"];

/// What has served the reads that the nodes coordinated. Only runs without restarts count these.
pub const NODE_EVENTS: [&str; 2] = ["first attempts of nodes", "snapshots of nodes"];

const LOAD: Duration = Duration::from_millis(1_500);

const BY_OPEN: &str = "by_open";
const INDEXES: [(&str, &[&str]); 2] = [(BY_OPEN, &["open"]), ("by_open_and_number", &["open", "number"])];

/// What the readers ask for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reads {
    /// The default. A history that the checker rejects fails the run.
    Consistent,
    /// The control. A history that the checker rejects counts as the event "rejected histories".
    PerKey,
}

/// What the clients of a run share.
struct Shop {
    keys: Keys,
    addresses: Vec<String>,
    history: RefCell<History>,
    documents: Cell<u64>,
    /// The number of writes and expiries that have ended.
    steps: Cell<u64>,
    /// The writers that still run. They stop once `is_closed` is set.
    writing: Running,
    is_closed: Cell<bool>,
}

/// Runs one seed. `shown`: the nodes' logs go to standard error, filtered by `RUST_LOG`.
///
/// # Errors
/// The violations, as text.
pub fn run(reads: Reads, seed: u64, shown: bool) -> Result<Counts, String> {
    let event_log = EventLog::default();
    trace::listen(&event_log, shown, || {
        run_on(Harness::with_plan(seed, event_log.clone(), plan), reads, seed)
    })
}

/// Whether the run of this seed has crashes, partitions and disk faults. A fault takes up most of a run. Without one,
/// the operator still moves leaders.
pub fn has_faults(seed: u64) -> bool {
    seed.is_multiple_of(3)
}

fn plan(drawn: Plan) -> Plan {
    Plan {
        nodes: 3,
        joiners: 0,
        shards: SHARDS,
        cores_max: if drawn.cores_max == 3 { 2 } else { 1 },
        load: LOAD,
        // In a third of the runs, a checkpoint follows every few writes.
        checkpoint_after_bytes: [256, 2 << 10, 64 << 10][drawn.lanes - 1],
        // The versions of sequential writes on different shards are then often out of order.
        wall_clock_error_max: Duration::from_millis(100),
        // Each unknown outcome makes the checker more lenient.
        call_timeout: Duration::from_secs(5),
        ..drawn
    }
}

fn run_on(mut harness: Harness, reads: Reads, seed: u64) -> Result<Counts, String> {
    // Index builds and most of a split are cheaper without the clients.
    (0..3).for_each(|node| harness.run.cluster.boot(node));
    let preparing = Running::default();
    harness.spawn(&preparing, create_indexes);
    run_until(&mut harness, || preparing.get() == 0);
    let resharding = Running::default();
    if seed.is_multiple_of(4) {
        harness.spawn(&resharding, begin_split);
        run_until(&mut harness, || resharding.get() == 0);
    }
    harness.start();
    if seed % 4 == 2 {
        harness.spawn(&resharding, begin_merge);
    }
    if seed.is_multiple_of(2) {
        harness.spawn(&resharding, await_handover);
    }
    let shop = spawn_clients(&harness, reads, seed);
    if has_faults(seed) {
        harness.run.nemesis.run_with_some_faults();
    } else {
        harness.run.nemesis.wait_until(harness.run.simulation.now() + LOAD);
        run_until(&mut harness, || resharding.get() == 0);
    }
    if reads == Reads::Consistent {
        let world = harness.world.clone();
        let counts = || FINAL_EVENTS.map(|event| world.counts.borrow().get(event));
        let before = counts();
        run_until(&mut harness, || counts().iter().zip(&before).all(|(now, before)| now > before));
    }
    if !has_faults(seed) {
        harness.spawn(&preparing, |client| count_reads_of_nodes(shop.clone(), client));
    }
    // A read may have seen a write that is still running, and that is recorded only when it ends.
    shop.is_closed.set(true);
    if harness.await_end(&shop.writing, "a write does not end").is_continue() {
        run_until(&mut harness, || preparing.get() == 0);
        match (shop.history.borrow().check(), reads) {
            (Ok(()), _) => {}
            (Err(anomaly), Reads::Consistent) => harness.run.scene.violation(anomaly),
            (Err(_), Reads::PerKey) => harness.world.counts.borrow_mut().add("rejected histories", 1),
        }
    }
    harness.verdict()
}

fn spawn_clients(harness: &Harness, reads: Reads, seed: u64) -> Rc<Shop> {
    let (run, running) = (&harness.run, Running::default());
    let shop = Rc::new(Shop {
        keys: Keys::new(seed % 11),
        addresses: run.cluster.addresses(),
        history: RefCell::default(),
        documents: Cell::new(0),
        steps: Cell::new(0),
        writing: Running::default(),
        is_closed: Cell::new(false),
    });
    let hosts = [0_usize, 1, 2].map(|node| run.cluster.nodes[node].host);
    harness.spawn(&running, move |client| delay_links(client, hosts));
    harness.spawn(&shop.writing, |client| {
        let new_client = |number: u32| {
            let lane = client.worker.lane.of_another_client();
            Client::new(Worker::new(run.scene.clone(), lane, 100 + u64::from(number)), client.world.clone())
        };
        Chain::new(shop.clone(), run.simulation.random(), new_client).work()
    });
    for _ in 0..2 {
        harness.spawn(&shop.writing, |client| writers::add_in_rushes(shop.clone(), client));
    }
    if reads == Reads::PerKey {
        harness.spawn(&running, |client| readers::work_per_key(shop.clone(), client));
        return shop;
    }
    for _ in 0..2 {
        harness.spawn(&running, |client| readers::work(shop.clone(), client));
    }
    harness.spawn(&running, |client| prover::work(shop.clone(), client));
    shop
}

/// Creates the indexes, and waits until they are ready.
async fn create_indexes(mut client: Client) {
    loop {
        let lane = &mut client.worker.lane;
        let listing = lane.run(CallKind::Read, 1, Request::ListIndexes(v1::ListIndexes::default())).await;
        if let Ok(Response::ListIndexes(reply)) = listing {
            if reply.indexes.iter().filter(|index| index.ready).count() == INDEXES.len() {
                return;
            }
            for (name, fields) in INDEXES {
                if reply.indexes.iter().all(|index| index.name != name) {
                    let fields: Vec<Path> =
                        fields.iter().map(|field| Path::parse(field).expect("the path is valid")).collect();
                    let (name, prefix) = (name.to_owned(), PREFIX.into());
                    let index = v1::MetaIndex { name, prefix, ..declare_index(&fields, false) };
                    // The next listing shows the outcome.
                    send(lane, Change::CreateIndex(index)).await;
                }
            }
        }
        client.pause(100, 150).await;
    }
}

async fn count_reads_of_nodes(shop: Rc<Shop>, client: Client) {
    for address in &shop.addresses {
        let metrics = scrape(&client.worker.lane.runtime, address).await;
        for (event, by) in NODE_EVENTS.into_iter().zip(["first_attempt", "snapshot"]) {
            client.add(event, reads_by(&metrics, by));
        }
    }
}

/// Returns how many reads a node has served in one way, from its metrics.
pub(crate) fn reads_by(metrics: &str, by: &str) -> u64 {
    let label = format!(r#"by="{by}""#);
    let samples = metrics.lines().filter(|line| line.starts_with("krita_consistent_reads_total"));
    let count = |line: &str| line.rsplit(' ').next()?.parse::<u64>().ok();
    samples.filter(|line| line.contains(&label)).map(|line| count(line).expect("a sample has a count")).sum()
}

impl Shop {
    fn new_document(&self, is_open: bool) -> Value {
        self.documents.update(|count| count + 1);
        Value::document(self.documents.get(), is_open)
    }

    /// Adds a call to the history, and counts it as an event.
    fn record(&self, client: &Client, name: &'static str, time: Range<Duration>, action: Action) {
        client.count(name);
        self.history.borrow_mut().record(name, time.start, time.end, action);
    }
}
