//! The requests of the workloads, and the audit that compares their outcomes with the stored data.
//!
//! Each operation has a number. A put, transfer or payment writes a receipt with that number, so the final state shows
//! exactly which of them were applied.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use krita_proto::counter::{self, Addition};
use krita_proto::keys::{prefix_end, successor};
use krita_proto::placement::KeyPlacement;
use krita_proto::queue::{JobIds, for_routing};
use krita_proto::routing::coordinator_key;
use krita_proto::v1;
use krita_proto::v1::operation::Operation as Wire;
use krita_runtime::timeout;
use kritaclient::protocol::call::CallKind;
use kritaclient::protocol::message::{Request, Response};
use kritaclient::protocol::query::Pager;
use kritaclient::protocol::transaction::{HotKeys, Intent};
use kritaclient::{Condition, Error, Filter, Query};

use super::TIMEOUT;
use super::load::{Outcome, Sample};
use crate::client::Lane;
use crate::contention::driver::{Driver, Session, number_of};
use crate::placement::shard_of;
use crate::scenario::client::{put, wrap};

const WRITE: CallKind = CallKind::Write { condition_is_remembered: true };

const RECEIPTS: &str = "receipt/";
const BALANCES: &str = "balance/";
const DOCUMENTS: &str = "document/";
const QUEUE: &str = "jobs";
static SHOP: Bytes = Bytes::from_static(b"balance/{shop}");
static LEASE: Bytes = Bytes::from_static(b"lease");

const ACCOUNT_COUNT: usize = 1_000;
const LEASE_TTL_MS: u64 = 2_000;

/// The documents are few and long, because that makes a query yield often for little real CPU time.
const DOCUMENT_COUNT: usize = 48;
const DOCUMENT_BYTES: usize = 16 << 10;

static VALUE: [u8; 40 << 10] = [b'v'; 40 << 10];
const SMALL_VALUE_BYTES: usize = 100;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Kind {
    Get,
    Put,
    LargePut,
    /// Adds to two accounts, usually on different shards.
    Transfer,
    /// Reads the shop's balance for update, and increments it.
    Payment,
    /// Counts documents without an index.
    Query,
    Send,
    /// Receives a job and acknowledges it.
    Receive,
    /// Renews the lease that has this version.
    Renew(u64),
}

impl Kind {
    /// The keys that an operation accesses, as a measure of its work relative to the other kinds in a mix.
    pub(super) fn keys(self) -> u32 {
        if self == Self::Transfer { 3 } else { 1 }
    }
}

/// Runs one operation at a time.
pub(super) struct Caller(Session);

impl Caller {
    pub(super) fn new(lane: Lane, shard_count: u32) -> Self {
        Self(Session { lane, shard_count, hot_keys: HotKeys::default() })
    }

    pub(super) async fn store_documents(&mut self) -> Result<(), Error> {
        for number in 0..DOCUMENT_COUNT {
            let document = format!(r#"{{"odd":{},"text":"{}"}}"#, number % 2, "x".repeat(DOCUMENT_BYTES));
            self.put(format!("{DOCUMENTS}{number}").into(), document.into()).await?;
        }
        Ok(())
    }

    /// Returns the version of the lease.
    pub(super) async fn acquire_lease(&mut self) -> Result<u64, Error> {
        let acquire = v1::Acquire { key: LEASE.clone(), ttl_ms: LEASE_TTL_MS, ..Default::default() };
        match self.call(WRITE, &LEASE, Request::Acquire(acquire)).await? {
            Response::Acquire(reply) if reply.acquired => Ok(reply.version),
            other => panic!("unexpected response to an acquire: {other:?}"),
        }
    }

    /// Runs an operation, and cancels it after `patience`.
    pub(super) async fn run(&mut self, kind: Kind, number: usize, patience: Duration) -> Outcome {
        let runtime = self.0.lane.runtime.clone();
        let receipt = receipt(kind, number);
        // Boxed, so that a request does not pay for the size of the largest future.
        let operation: LocalBoxFuture<'_, _> = match kind {
            Kind::Payment => return Box::pin(self.pay(receipt, patience)).await,
            Kind::Get => Box::pin(self.get(number)),
            Kind::Put => Box::pin(self.put(receipt, Bytes::from_static(&VALUE[..SMALL_VALUE_BYTES]))),
            Kind::LargePut => Box::pin(self.put(receipt, Bytes::from_static(&VALUE))),
            Kind::Transfer => {
                let [debit, credit] = postings(number)
                    .map(|(key, amount)| Wire::Add(Addition::new(amount, None, None).to_wire(key)));
                Box::pin(self.transact(vec![debit, credit, put(&receipt, Bytes::new(), None, None)]))
            }
            Kind::Query => Box::pin(self.query()),
            Kind::Send => {
                let id = JobIds::new(number as u64, self.0.lane.random.next()).next_id();
                let send = v1::OperationSend { queue: QUEUE.into(), id, body: receipt, ..Default::default() };
                Box::pin(self.transact(vec![Wire::Send(send)]))
            }
            Kind::Receive => Box::pin(self.receive()),
            Kind::Renew(version) => Box::pin(self.renew(version)),
        };
        let result = timeout(&runtime, patience, operation).await;
        result.map_or(Outcome::Canceled, |result| result.unwrap_or_else(Outcome::of_error))
    }

    /// Returns the differences between the stored data and the outcomes of all operations, in order of their numbers.
    pub(super) async fn audit(&mut self, samples: &[Sample]) -> Result<Vec<String>, Error> {
        let receipts = self.scan(RECEIPTS).await?;
        let mut violations = Vec::new();
        let mut excess: BTreeMap<Bytes, i64> =
            self.scan(BALANCES).await?.into_iter().map(|(key, value)| (key, number_of(&value))).collect();
        for (number, sample) in samples.iter().enumerate() {
            let changes = match sample.kind {
                Kind::Put | Kind::LargePut => Vec::new(),
                Kind::Transfer => postings(number).to_vec(),
                Kind::Payment => vec![(SHOP.clone(), 1)],
                Kind::Get | Kind::Query | Kind::Send | Kind::Receive | Kind::Renew(_) => continue,
            };
            let is_stored = receipts.contains_key(&receipt(sample.kind, number));
            if sample.outcome.is_applied() == Some(!is_stored) {
                violations.push(format!("operation {number} is stored: {is_stored}, after {sample:?}"));
            }
            for (key, amount) in changes.into_iter().filter(|_| is_stored) {
                *excess.entry(key).or_default() -= amount;
            }
        }
        excess.retain(|_, amount| *amount != 0);
        if !excess.is_empty() {
            violations.push(format!("the balances differ from the receipts by {excess:?}"));
        }
        violations.extend(self.audit_queue(samples).await?);
        Ok(violations)
    }

    async fn audit_queue(&mut self, samples: &[Sample]) -> Result<Option<String>, Error> {
        let count = |kind, is_applied| {
            samples.iter().filter(|it| it.kind == kind && it.outcome.is_applied() == is_applied).count()
                as i64
        };
        let certain = count(Kind::Send, Some(true)) - count(Kind::Receive, Some(true));
        let possible = certain - count(Kind::Receive, None)..=certain + count(Kind::Send, None);
        let request = Request::ListQueues(v1::ListQueues { queue: QUEUE.into(), ..Default::default() });
        let Response::ListQueues(mut reply) = self.0.lane.run(CallKind::Read, 1, request).await? else {
            panic!("unexpected response to a listing of queues");
        };
        let depth =
            reply.queues.pop().and_then(|queue| queue.counts).map_or(0, |counts| counts.depth() as i64);
        Ok((!possible.contains(&depth))
            .then(|| format!("the queue has {depth} jobs instead of {possible:?}")))
    }

    async fn scan(&mut self, prefix: &'static str) -> Result<BTreeMap<Bytes, Bytes>, Error> {
        let mut items = BTreeMap::new();
        for shard in 1..=self.0.shard_count {
            let mut scan = v1::Scan {
                shard,
                start: prefix.into(),
                end: prefix_end(prefix.as_bytes()),
                keys_only: prefix == RECEIPTS,
                ..Default::default()
            };
            loop {
                let Response::Scan(page) =
                    self.0.lane.run(CallKind::Read, shard, Request::Scan(scan.clone())).await?
                else {
                    panic!("unexpected response to a scan");
                };
                scan.start = page.items.last().map_or(scan.start, |last| successor(&last.key));
                items.extend(page.items.into_iter().map(|item| (item.key, item.value)));
                if !page.more {
                    break;
                }
            }
        }
        Ok(items)
    }

    async fn get(&mut self, number: usize) -> Result<Outcome, Error> {
        let key = receipt(Kind::Put, number / 2);
        let get = Request::Get(v1::Get { key: key.clone(), ..Default::default() });
        self.call(CallKind::Read, &key, get).await.map(|_| Outcome::Read)
    }

    async fn put(&mut self, key: Bytes, value: Bytes) -> Result<Outcome, Error> {
        let put = Request::Put(v1::Put { key: key.clone(), value, ..Default::default() });
        self.call(WRITE, &key, put).await.map(|_| Outcome::Applied)
    }

    async fn pay(&mut self, receipt: Bytes, patience: Duration) -> Outcome {
        let pay = async |driver: &mut Driver<'_>| {
            let balance = driver.read(&SHOP, Intent::Update).await?;
            driver.attempt().put(SHOP.clone(), counter::format(balance + 1), Condition::None);
            driver.attempt().put(receipt.clone(), Bytes::new(), Condition::None);
            Ok(Ok::<_, Infallible>(()))
        };
        let ended = self.0.transact_or_cancel(TIMEOUT.as_millis() as u64, patience, pay).await;
        ended.map_or(Outcome::Canceled, |ended| {
            ended.result.map_or_else(Outcome::of_error, |_| Outcome::Applied)
        })
    }

    async fn query(&mut self) -> Result<Outcome, Error> {
        let mut query = Query::prefix(DOCUMENTS);
        query.filter = Some(Filter::parse("odd = 1").expect("the filter is valid"));
        let mut pager = Pager::counting(query);
        let shard = self.any_shard();
        while let Some(request) = pager.request()? {
            match self.0.lane.run(CallKind::Read, shard, Request::Query(Box::new(request))).await? {
                Response::Query(reply) => pager.received(*reply)?,
                other => panic!("unexpected response to a query: {other:?}"),
            };
        }
        assert_eq!(pager.count(), DOCUMENT_COUNT as u64 / 2, "a query must not return a partial result");
        Ok(Outcome::Read)
    }

    async fn receive(&mut self) -> Result<Outcome, Error> {
        let request =
            v1::ReceiveJobs { queue: QUEUE.into(), jobs_max: 1, visibility_ms: 60_000, ..Default::default() };
        let shard = self.any_shard();
        let Response::ReceiveJobs(mut reply) = self.0.lane.read(shard, Request::ReceiveJobs(request)).await?
        else {
            panic!("unexpected response to a receive");
        };
        let Some(job) = reply.jobs.pop() else { return Ok(Outcome::Read) };
        self.transact(vec![Wire::Ack(v1::OperationAck { queue: QUEUE.into(), receipt: job.receipt })]).await
    }

    async fn renew(&mut self, version: u64) -> Result<Outcome, Error> {
        let renew = v1::OperationRenew { key: LEASE.clone(), version, ttl_ms: LEASE_TTL_MS };
        let shard = shard_of(&LEASE, self.0.shard_count);
        let batch = v1::Batch { shard, operations: wrap([Wire::Renew(renew)]), ..Default::default() };
        self.call(WRITE, &LEASE, Request::Batch(batch)).await.map(|_| Outcome::Applied)
    }

    async fn transact(&mut self, operations: Vec<Wire>) -> Result<Outcome, Error> {
        let operations = wrap(operations);
        let routed = for_routing(&operations).expect("the operations are valid");
        let key = coordinator_key(&routed).expect("each operation has a key").to_vec();
        drop(routed);
        let shard = shard_of(&key, self.0.shard_count);
        let position = Some(KeyPlacement::HashTag.position(&key));
        let request = Request::Transact(v1::Transact { shard, position, operations, ..Default::default() });
        self.call(WRITE, &key, request).await.map(|_| Outcome::Applied)
    }

    async fn call(&mut self, kind: CallKind, key: &[u8], request: Request) -> Result<Response, Error> {
        self.0.lane.run(kind, shard_of(key, self.0.shard_count), request).await
    }

    fn any_shard(&self) -> u32 {
        self.0.lane.random.between(1, self.0.shard_count.into()) as u32
    }
}

/// A receipt has the hash tag of the first balance that its operation changes, so it adds no participant.
fn receipt(kind: Kind, number: usize) -> Bytes {
    match kind == Kind::Payment {
        true => format!("{RECEIPTS}{{shop}}{number}").into(),
        false => format!("{RECEIPTS}{{{}}}{number}", number % ACCOUNT_COUNT).into(),
    }
}

/// The accounts of a transfer, and what it adds to them. They differ, because one has an even number.
fn postings(number: usize) -> [(Bytes, i64); 2] {
    [(number, -1), (37 * number + 1, 1)]
        .map(|(account, amount)| (format!("{BALANCES}{{{}}}", account % ACCOUNT_COUNT).into(), amount))
}
