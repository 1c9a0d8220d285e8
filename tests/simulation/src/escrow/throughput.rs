//! Counts the payments that a healthy cluster completes in a fixed span of virtual time. Every delay is constant, so
//! the count shows how many payments run in parallel.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_proto::counter::Addition;
use krita_proto::v1;
use krita_proto::v1::cluster_change::Change;
use krita_proto::v1::operation::Operation as Wire;
use krita_runtime::sim::{Random, Simulation};
use krita_tests::data::key_on;
use kritaclient::json::declare_index;
use kritaclient::protocol::call::CallKind;
use kritaclient::protocol::message::{Request, Response};
use kritaclient::protocol::transaction::{Commit, Exchange, HotKeys};
use kritaclient::{Add, AddSpread, Filter, Path, RetryPolicy};

use crate::client::{ClientOptions, Lane, Shared};
use crate::cluster::{CLUSTER_NAME, Cluster};
use crate::contention::driver::send_on;
use crate::cost::steady_world;
use crate::placement::shard_of;
use crate::plan::Plan;
use crate::scenario::client::{put, wrap};
use crate::sharding::send;

const SEED: u64 = 1;
const SHARDS: u32 = 3;
/// The number of clients that pay.
pub const CLIENTS: usize = 24;
const DOCUMENTS: &str = "{none}:document/";
const SPREAD_FEES: &str = "fees";
const WARM_UP: Duration = Duration::from_millis(10);
const COUNTED: Duration = Duration::from_millis(30);

/// Which accounts the payments credit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Load {
    /// Each client has its own merchant and fee account.
    Distinct,
    /// All clients share them.
    Hot,
    /// Like [`Self::Hot`], while one more client reads the fee account without a pause.
    HotWithReader,
    /// Like [`Self::Hot`], while eight more clients read the fee account with batches.
    HotWithBatchReaders,
    /// Like [`Self::HotWithReader`], but the client scans the account's shard.
    HotWithScanner,
    /// Like [`Self::HotWithReader`], but the client queries the account.
    HotWithQuerier,
    /// Like [`Self::Hot`], and each payment stores an order with a new value in a unique index.
    HotWithOrders,
    /// Like [`Self::Hot`], and each payment checks an empty range inside a hash tag.
    HotWithRanges,
    /// Like [`Self::Hot`], while one more client reads both accounts atomically without a pause.
    HotWithAtomicReader,
    /// Each payment only puts its client's document. All documents have one hash tag.
    Puts,
    /// Like [`Self::Puts`], and each payment checks an empty range inside that tag.
    PutsWithScans,
    /// Like [`Self::Puts`], while one more client commits writes after a query that none of the documents match.
    PutsBesideQueries,
    /// Like [`Self::Distinct`], but all fees go to one spread counter.
    Spread,
    /// Like [`Self::Spread`], while one more client reads the total without a pause.
    SpreadWithTotals,
    /// Like [`Self::Spread`], while one more client moves the total without a pause.
    SpreadWithMoves,
}

/// The requests that have completed.
#[derive(Clone, Copy, Default, Debug)]
pub struct Completed {
    /// The payments of all clients.
    pub payments: u64,
    /// The requests of the reader.
    pub reads: u64,
}

/// Runs each load in turn. A payment has three bounded adds on three shards, which take turns as its coordinator.
///
/// # Panics
/// If a request fails.
pub fn run<const N: usize>(loads: [Load; N]) -> [Completed; N] {
    let plan = Plan {
        nodes: 3,
        shards: SHARDS,
        cores_max: 1,
        leader_lease: true,
        segment_bytes: 4 << 20,
        checkpoint_after_bytes: 256 << 20,
        ..Plan::draw(&Random::new(SEED))
    };
    let simulation = Simulation::new(SEED, steady_world());
    let cluster = Cluster::new(&simulation, &plan);
    (0..plan.nodes).for_each(|position| cluster.boot(position));
    let host = simulation.add_host("clients");
    simulation.run_for(Duration::from_secs(15));
    let options = Rc::new(ClientOptions {
        cluster_name: CLUSTER_NAME.to_owned(),
        nodes: cluster.addresses(),
        policy: RetryPolicy::default(),
        timeout: Duration::from_secs(30),
    });
    let shared = Shared::new(&simulation.runtime(host));
    let lane = || Lane::new(simulation.runtime(host), simulation.random(), options.clone(), shared.clone());
    loads.map(|load| {
        if load == Load::HotWithOrders {
            let (mut lane, field) = (lane(), Path::new(["id"]).expect("the name is valid"));
            let index =
                v1::MetaIndex { name: "id".into(), prefix: "order/".into(), ..declare_index(&[field], true) };
            assert!(
                simulation.block_on(host, async move |_| send(&mut lane, Change::CreateIndex(index)).await)
            );
            simulation.run_for(Duration::from_secs(5));
        }
        let stage = Rc::new(Stage { load, completed: Cell::default(), is_over: Cell::new(false) });
        for client in 0..CLIENTS {
            let (stage, lane) = (stage.clone(), lane());
            match load {
                Load::Spread | Load::SpreadWithTotals | Load::SpreadWithMoves => {
                    simulation.spawn_on(host, move |_| stage.pay_spread_fees(lane, client))
                }
                _ => simulation.spawn_on(host, move |_| stage.pay(lane, client)),
            };
        }
        let has_reader = matches!(
            load,
            Load::HotWithReader
                | Load::HotWithScanner
                | Load::HotWithQuerier
                | Load::HotWithAtomicReader
                | Load::PutsBesideQueries
                | Load::SpreadWithTotals
                | Load::SpreadWithMoves
        );
        let readers = if load == Load::HotWithBatchReaders { 8 } else { usize::from(has_reader) };
        for _ in 0..readers {
            let (stage, lane) = (stage.clone(), lane());
            simulation.spawn_on(host, move |_| stage.read(lane));
        }
        simulation.run_for(WARM_UP);
        stage.completed.take();
        simulation.run_for(COUNTED);
        stage.is_over.set(true);
        let completed = stage.completed.get();
        simulation.run_for(Duration::from_secs(1));
        completed
    })
}

struct Stage {
    load: Load,
    completed: Cell<Completed>,
    is_over: Cell<bool>,
}

impl Stage {
    async fn pay(self: Rc<Self>, mut lane: Lane, client: usize) {
        let payee = if self.load == Load::Distinct { client } else { 0 };
        let add =
            |key, delta| Wire::Add(Addition::new(delta, Some(-1_000_000), Some(1_000_000)).to_wire(key));
        let payer = key_on("payer", 1, SHARDS, client);
        let merchant = key_on("merchant", 2, SHARDS, payee);
        let operations = wrap([add(payer, -10), add(merchant, 9), add(fees(payee), 1)]);
        for (number, shard) in
            (1..=SHARDS).cycle().enumerate().skip(client).take_while(|_| !self.is_over.get())
        {
            let mut payment = v1::Transact { shard, operations: operations.clone(), ..Default::default() };
            if self.load == Load::HotWithOrders {
                let id = number * CLIENTS + client;
                let order =
                    put(&format!("order/{id}").into(), format!(r#"{{"id":{id}}}"#).into(), None, None);
                payment.operations.extend(wrap([order]));
            }
            if matches!(self.load, Load::Puts | Load::PutsWithScans | Load::PutsBesideQueries) {
                let key = Bytes::from(format!("{DOCUMENTS}{client}"));
                payment.shard = shard_of(&key, SHARDS);
                payment.operations = wrap([put(&key, r#"{"n":0}"#.into(), None, None)]);
            }
            if matches!(self.load, Load::HotWithRanges | Load::PutsWithScans) {
                let range = v1::OperationCheckRange {
                    start: "{none}/".into(),
                    end: "{none}0".into(),
                    ..Default::default()
                };
                payment.operations.extend(wrap([Wire::CheckRange(range)]));
            }
            let kind = CallKind::Write { condition_is_remembered: true };
            lane.run(kind, payment.shard, Request::Transact(payment)).await.expect("the payment commits");
            self.completed.update(|done| Completed { payments: done.payments + 1, ..done });
        }
    }

    /// The payers are on all shards, and each coordinates its own payments.
    async fn pay_spread_fees(self: Rc<Self>, mut lane: Lane, client: usize) {
        let shard = |offset: usize| 1 + (client + offset) as u32 % SHARDS;
        let payer = Add::new(key_on("payer", shard(0), SHARDS, client), -10).at_least(-1_000_000);
        let merchant = Add::new(key_on("merchant", shard(1), SHARDS, client), 9).at_most(1_000_000);
        let operations = vec![payer.into(), merchant.into(), AddSpread::new(SPREAD_FEES, 1).into()];
        let mut commit = Commit::new(Vec::new(), Vec::new(), operations).expect("the operations are valid");
        let payment = commit.request(&HotKeys::default());
        while !self.is_over.get() {
            send_on(&mut lane, SHARDS, payment.clone(), 30_000).await.expect("the payment commits");
            self.completed.update(|done| Completed { payments: done.payments + 1, ..done });
        }
    }

    async fn take_totals(&self, mut lane: Lane) {
        let account = (self.load == Load::SpreadWithMoves).then(|| "payout".into());
        let total = Exchange::total(SPREAD_FEES.into(), account).expect("the name is valid");
        while !self.is_over.get() {
            send_on(&mut lane, SHARDS, total.clone(), 30_000).await.expect("the request succeeds");
            self.completed.update(|done| Completed { reads: done.reads + 1, ..done });
        }
    }

    async fn read(self: Rc<Self>, mut lane: Lane) {
        if matches!(self.load, Load::SpreadWithTotals | Load::SpreadWithMoves) {
            return self.take_totals(lane).await;
        }
        let (kind, shard, request) = if self.load == Load::PutsBesideQueries {
            let shard = shard_of(DOCUMENTS.as_bytes(), SHARDS);
            let filter = Some(Filter::parse("n=1").expect("the filter is valid").to_wire());
            let query = v1::Query { prefix: DOCUMENTS.into(), filter, for_check: true, ..Default::default() };
            let Ok(Response::Query(page)) =
                lane.run(CallKind::Read, shard, Request::Query(Box::new(query))).await
            else {
                panic!("the query has failed");
            };
            let check = Wire::CheckRange(page.check.expect("the query has asked for it"));
            let operations = wrap([check, put(&"{none}:total".into(), Bytes::new(), None, None)]);
            let commit = Request::Transact(v1::Transact { shard, operations, ..Default::default() });
            (CallKind::Write { condition_is_remembered: true }, shard, commit)
        } else if self.load == Load::HotWithAtomicReader {
            let keys = [key_on("merchant", 2, SHARDS, 0), fees(0)];
            let operations = wrap(keys.map(|key| Wire::Get(v1::OperationGet { key, shared: false })));
            let read = v1::Transact { shard: SHARDS, operations, ..Default::default() };
            (CallKind::Read, SHARDS, Request::Transact(read))
        } else if self.load == Load::HotWithScanner {
            (CallKind::Read, SHARDS, Request::Scan(v1::Scan { shard: SHARDS, ..Default::default() }))
        } else if self.load == Load::HotWithQuerier {
            let query = v1::Query { prefix: fees(0), ..Default::default() };
            (CallKind::Read, SHARDS, Request::Query(Box::new(query)))
        } else if self.load == Load::HotWithBatchReaders {
            let operations = wrap([Wire::Get(v1::OperationGet { key: fees(0), shared: false })]);
            (
                CallKind::Read,
                SHARDS,
                Request::Batch(v1::Batch { shard: SHARDS, operations, ..Default::default() }),
            )
        } else {
            (CallKind::Read, SHARDS, Request::Get(v1::Get { key: fees(0), ..Default::default() }))
        };
        while !self.is_over.get() {
            lane.run(kind, shard, request.clone()).await.expect("the request succeeds");
            self.completed.update(|done| Completed { reads: done.reads + 1, ..done });
        }
    }
}

fn fees(number: usize) -> Bytes {
    key_on("fees", SHARDS, SHARDS, number)
}
