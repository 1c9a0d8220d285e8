//! The clients whose throughput is measured: closed loops of puts, transfers or checkouts, and the workers that process
//! the checkouts' jobs. The client library's core builds the transactions, so it chooses coordinators and partitions.

use std::cell::Cell;
use std::convert::Infallible;
use std::fmt;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use krita_proto::queue::JobIds;
use krita_proto::v1;
use krita_proto::v1::cluster_change::Change;
use krita_runtime::TaskClass;
use kritaclient::json::IndexKind;
use kritaclient::protocol::call::CallKind;
use kritaclient::protocol::message::{Request, Response};
use kritaclient::protocol::queue::Updates;
use kritaclient::protocol::transaction::{Attempt, HotKeys};
use kritaclient::{Add, AddSpread, Condition, JobUpdate, NewJob, Path};

use super::world::{SLICES, WRITE, World};
use crate::client::Lane;
use crate::contention::driver::{Driver, Session, send_on};
use crate::placement::slice_of;

const USERS: u64 = 10_000;
const MERCHANTS: u64 = 5_000;
const ORDERS: &str = "order/";
const QUEUE: &str = "mail";

/// The accounts start without a key, which stands for 0. No run exhausts this credit.
const BALANCE_MIN: i64 = -1_000_000_000;

static PUT_VALUE: [u8; 100] = [b'v'; 100];
const ORDER_LINE: &str = r#"{"sku":"sku-41234","name":"Item 9f3a61c07be2d845","quantity":2,"cents":1234}"#;

const WORKERS_PER_CORE: u64 = 2;
const BATCH_JOBS: u64 = 100;

/// How often an idle worker checks the count of waiting jobs, which needs no request.
const WORKER_PAUSE: Duration = Duration::from_millis(1);

const TIMEOUT_MS: u64 = 10_000;
const ROUND_TIME_MAX: Duration = Duration::from_secs(60);

/// What the clients do.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Workload {
    /// Put 100 bytes under a random key.
    Put,
    /// Add to two accounts with the same hash tag.
    TransferInTag,
    /// Add to two random accounts.
    Transfer,
    /// Store an order with two indexes, debit its user, credit a merchant and a spread fee counter, and send a job.
    Checkout,
}

impl Workload {
    /// All workloads. The one with indexes comes last, so that the others can run on the same cluster without any.
    pub const ALL: [Self; 4] = [Self::Put, Self::TransferInTag, Self::Transfer, Self::Checkout];

    pub(super) fn has_orders(self) -> bool {
        self == Self::Checkout
    }

    /// Clients grow with the cluster. Otherwise a larger cluster would have smaller batches for that reason alone.
    pub(super) fn clients_per_core(self) -> u64 {
        if self.has_orders() { 32 } else { 96 }
    }
}

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Put => "Put",
            Self::TransferInTag => "Transfer inside a tag",
            Self::Transfer => "Transfer",
            Self::Checkout => "Checkout",
        })
    }
}

/// Builds the indexes of the orders, unless they exist.
pub(super) fn create_indexes(world: &World) {
    let ready = || match world.call(CallKind::Read, 1, Request::ListIndexes(v1::ListIndexes::default())) {
        Response::ListIndexes(listed) => listed.indexes.iter().filter(|index| index.ready).count(),
        other => panic!("unexpected response: {other:?}"),
    };
    if ready() > 0 {
        return;
    }
    for (name, is_unique) in [("reference", true), ("created", false)] {
        let kind = IndexKind { is_unique, is_per_tag: true };
        let fields = [name].map(|field| Path::new([field]).expect("the name is valid"));
        let index = v1::MetaIndex { name: name.to_owned(), prefix: ORDERS.into(), ..kind.declare(&fields) };
        world.change(&Change::CreateIndex(index));
    }
    let deadline = world.now() + ROUND_TIME_MAX;
    while ready() < 2 {
        assert!(world.now() < deadline, "the indexes do not become ready");
        world.run_for(Duration::from_millis(500));
    }
}

/// Runs this many operations on siblings of `lane`, and returns when the last one and its job have ended.
pub(super) fn run_round(world: &World, lane: &Lane, workload: Workload, operations: u64) {
    let (clients, cores) = (workload.clients_per_core() * world.core_count(), world.core_count());
    let jobs = if workload.has_orders() { operations } else { 0 };
    let round = Rc::new(Round {
        workload,
        unstarted: operations.into(),
        unfinished: operations.into(),
        jobs_waiting: 0.into(),
        jobs_unfinished: jobs.into(),
    });
    for _ in 0..clients {
        lane.runtime.spawn(TaskClass::Foreground, "customer", round.clone().buy(lane.sibling()));
    }
    for _ in 0..WORKERS_PER_CORE * cores {
        lane.runtime.spawn(TaskClass::Foreground, "worker", round.clone().work(lane.sibling()));
    }
    let is_over = || round.unfinished.get() + round.jobs_unfinished.get() == 0;
    assert!(world.simulation.run_until(ROUND_TIME_MAX, is_over), "{workload}: the round does not end");
}

/// What the clients of a round share.
struct Round {
    workload: Workload,
    unstarted: Cell<u64>,
    unfinished: Cell<u64>,
    /// The committed jobs that no worker has set out to receive.
    jobs_waiting: Cell<u64>,
    /// The jobs that are not acknowledged, including those that have yet to be sent.
    jobs_unfinished: Cell<u64>,
}

impl Round {
    async fn buy(self: Rc<Self>, lane: Lane) {
        let mut session = Session { lane, shard_count: SLICES, hot_keys: HotKeys::default() };
        while self.unstarted.get() > 0 {
            self.unstarted.update(|count| count - 1);
            match self.workload {
                Workload::Put => put(&mut session.lane).await,
                _ => transact(&mut session, self.workload).await,
            }
            self.jobs_waiting.update(|jobs| jobs + u64::from(self.workload.has_orders()));
            self.unfinished.update(|count| count - 1);
        }
    }

    /// Waits for a full batch, so that a slow cluster does not pay for more receives per job than a fast one.
    async fn work(self: Rc<Self>, mut lane: Lane) {
        while self.jobs_unfinished.get() > 0 {
            let limit = self.jobs_waiting.get().min(BATCH_JOBS);
            if limit == 0 || (limit < BATCH_JOBS && self.unfinished.get() > 0) {
                lane.runtime.sleep(WORKER_PAUSE).await;
                continue;
            }
            self.jobs_waiting.update(|jobs| jobs - limit);
            let receipts = receive(&mut lane, limit).await;
            self.jobs_waiting.update(|jobs| jobs + limit - receipts.len() as u64);
            acknowledge(&lane, &receipts).await;
            self.jobs_unfinished.update(|jobs| jobs - receipts.len() as u64);
        }
    }
}

async fn put(lane: &mut Lane) {
    let key = Bytes::from(format!("key/{}", lane.random.below(USERS)));
    let slice = slice_of(&key, SLICES);
    let request = Request::Put(v1::Put { key, value: Bytes::from_static(&PUT_VALUE), ..Default::default() });
    lane.run(WRITE, slice, request).await.expect("a put succeeds");
}

async fn transact(session: &mut Session, workload: Workload) {
    let (random, now_ms) = (&session.lane.random, session.lane.now().0);
    let (user, merchant, reference) = (random.below(USERS), USERS + random.below(MERCHANTS), random.next());
    let payee = if workload == Workload::TransferInTag {
        format!("savings/{{{user}}}")
    } else {
        format!("account/{{{merchant}}}")
    };
    let function = async |driver: &mut Driver<'_>| {
        let attempt = driver.attempt();
        attempt.add(&Add::new(format!("account/{{{user}}}"), -100).at_least(BALANCE_MIN));
        attempt.add(&Add::new(payee.clone(), 98));
        if workload.has_orders() {
            attempt.add_spread(&AddSpread::new("fees", 2));
            put_order(attempt, user, reference, now_ms);
            let job = NewJob::new(format!("{reference:016x}"));
            attempt.send_job(QUEUE, job, JobIds::new(now_ms, reference));
        }
        Ok(Ok::<_, Infallible>(()))
    };
    let Ok(()) = session.transact(TIMEOUT_MS, function).await.result.expect("a transaction commits");
}

fn put_order(attempt: &mut Attempt, user: u64, reference: u64, now_ms: u64) {
    let lines = [ORDER_LINE; 6].join(",");
    let order =
        format!(r#"{{"user":{user},"reference":"{reference:016x}","created":{now_ms},"lines":[{lines}]}}"#);
    attempt.put(format!("{ORDERS}{{{user}}}/{reference:016x}").into(), order.into(), Condition::IfVersion(0));
}

/// Claims up to `limit` jobs through a random node, and returns their receipts.
async fn receive(lane: &mut Lane, limit: u64) -> Vec<String> {
    let request =
        v1::ReceiveJobs { queue: QUEUE.into(), jobs_max: limit as u32, wait_ms: 1_000, ..Default::default() };
    let slice = lane.random.between(1, SLICES.into()) as u32;
    match lane.run(CallKind::Read, slice, Request::ReceiveJobs(request)).await {
        Ok(Response::ReceiveJobs(reply)) => reply.jobs.into_iter().map(|job| job.receipt).collect(),
        other => panic!("unexpected response to a receive: {other:?}"),
    }
}

async fn acknowledge(lane: &Lane, receipts: &[String]) {
    let groups = Updates::plan(QUEUE, receipts, &JobUpdate::Ack).into_iter().map(async |mut group| {
        while let Some(exchange) = group.request() {
            group.received(send_on(&mut lane.sibling(), SLICES, exchange, TIMEOUT_MS).await);
        }
        group
    });
    Updates::results(join_all(groups).await).into_iter().for_each(|ack| ack.expect("an ack succeeds"));
}
