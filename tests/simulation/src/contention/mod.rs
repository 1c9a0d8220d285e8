//! Transactions of every kind on a few hot keys, through the client library's own transaction logic.
//!
//! Safety, under all faults:
//! - Money is conserved and no account is negative, in every audit whose reads the client accepts.
//! - Every payment has a receipt. It exists if the payment was acknowledged, is absent if it was reported as not
//!   applied, and the receipts add up to the shop's balance.
//! - A counter returns each sum once, in real-time order, and counts each add at most once.
//! - A transaction that only reads never has an unknown outcome.
//!
//! Progress, once the faults have stopped: every request succeeds within [`HEALTHY_TIMEOUT_MS`], while all other
//! clients continue.

pub(crate) mod driver;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::fmt;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_proto::counter::{self, Addition};
use krita_proto::v1;
use kritaclient::protocol::call::CallKind;
use kritaclient::protocol::message::{Request, Response};
use kritaclient::protocol::transaction::{HotKeys, Intent};
use kritaclient::{Add, Condition, Error, ErrorCode};

use crate::placement::shard_of;
use crate::workload::{Scene, Worker};
use driver::{Driver, Ended, Session, number_of};

pub(crate) const PREFIX: &[u8] = b"hot/";

const ACCOUNT_PREFIX: &str = "hot/money/account/";
const MONEY_PREFIX: &str = "hot/money/";
const RECEIPT_PREFIX: &str = "hot/receipt/";
static SHOP: Bytes = Bytes::from_static(b"hot/money/shop");
static FEES: Bytes = Bytes::from_static(b"hot/money/fees");
static PRICE: Bytes = Bytes::from_static(b"hot/price");
static VISITS: Bytes = Bytes::from_static(b"hot/visits");

const ACCOUNTS: usize = 8;
const OPENING_BALANCE: i64 = 30;
const TOTAL: i64 = ACCOUNTS as i64 * OPENING_BALANCE;

/// The timeouts of a request during the faults and after them.
const FAULTY_TIMEOUT_MS: u64 = 4_000;
const HEALTHY_TIMEOUT_MS: u64 = 20_000;
pub(crate) const HEALTHY_TIMEOUT: Duration = Duration::from_millis(HEALTHY_TIMEOUT_MS);

/// How many requests each client must complete after the faults.
const HEALTHY_REQUESTS: u32 = 3;

/// What one client does.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Role {
    /// Pays the shop with bounded adds, sometimes with a fee.
    Payer,
    /// Reads the price, and pays the shop by read-modify-write.
    Buyer,
    /// Returns the shop's money to an account, with explicit reads for update.
    Refunder,
    /// Moves money between two accounts, slowly.
    SlowTeller,
    /// Reads and writes all accounts, by key or by scan.
    Rotator,
    /// Reads all balances, by key or by scan, and fails if their sum is wrong.
    Auditor,
    /// Writes the price that the buyers read.
    Pricer,
    /// Adds to a counter outside a transaction.
    Visitor,
    /// Locks the shop's key and never releases the lock.
    Deserter,
}

pub(crate) const CLIENTS: [Role; 13] = [
    Role::Payer,
    Role::Payer,
    Role::Payer,
    Role::Buyer,
    Role::Buyer,
    Role::Refunder,
    Role::SlowTeller,
    Role::Rotator,
    Role::Auditor,
    Role::Pricer,
    Role::Visitor,
    Role::Visitor,
    Role::Deserter,
];

/// What the clients share.
#[derive(Default)]
pub(crate) struct Market {
    shard_count: u32,
    is_open: Cell<bool>,
    /// How many requests each client has started and finished since the faults ended. `None` during the faults.
    healthy_requests: RefCell<Option<[u32; CLIENTS.len()]>>,
    /// Whether each receipt must exist. Receipts of payments with an unknown outcome are not listed.
    receipts: RefCell<BTreeMap<Bytes, bool>>,
    /// The sums that adds to the counter have returned, and the number of adds with an unknown outcome.
    visits: RefCell<BTreeSet<i64>>,
    unknown_visits: Cell<i64>,
    pub(crate) counts: RefCell<Counts>,
}

/// Statistics that show which cases a run has exercised.
#[derive(Clone, Copy, Default, Debug)]
pub struct Counts {
    /// Transactions that committed.
    pub commits: u64,
    /// Committed transactions that needed several attempts.
    pub retried: u64,
    /// Transactions that failed because an add exceeded its bound.
    pub out_of_bounds: u64,
    /// Requests with an unknown outcome.
    pub unknown: u64,
    /// The highest latency of a request after the faults ended.
    pub slowest: Duration,
}

impl fmt::Display for Counts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { commits, retried, out_of_bounds, unknown, slowest } = self;
        write!(
            f,
            "{commits} commits, {retried} retried, {out_of_bounds} out of bounds, {unknown} unknown, \
             slowest {slowest:.1?}"
        )
    }
}

/// An error with which a transaction's closure aborts the transaction.
#[derive(Debug)]
enum Refusal {
    InsufficientFunds,
    /// The reads violate an invariant. The client library must detect that they are inconsistent, and retry.
    Inconsistent(Vec<i64>),
}

struct Client {
    market: Rc<Market>,
    scene: Rc<Scene>,
    session: Session,
    timeout_ms: u64,
}

impl Market {
    pub(crate) fn new(shard_count: u32) -> Self {
        Self { shard_count, ..Self::default() }
    }

    /// Requires every later request to succeed. Returns once every client has completed enough requests.
    pub(crate) async fn require_progress(self: Rc<Self>, worker: Worker) {
        self.healthy_requests.replace(Some([0; CLIENTS.len()]));
        while self.healthy_requests.borrow().iter().flatten().any(|ended| *ended < HEALTHY_REQUESTS) {
            worker.lane.runtime.sleep(Duration::from_millis(50)).await;
        }
        worker.scene.lanes.set(worker.scene.lanes.get() - 1);
    }

    /// Runs one client until the run is over.
    pub(crate) async fn work(self: Rc<Self>, worker: Worker, index: usize) {
        let mut client = Client::new(self.clone(), worker);
        for round in 0.. {
            if client.scene.is_over.get() {
                break;
            }
            let (began, is_healthy) =
                (client.session.lane.runtime.now(), self.healthy_requests.borrow().is_some());
            client.timeout_ms = if is_healthy { HEALTHY_TIMEOUT_MS } else { FAULTY_TIMEOUT_MS };
            let receipt = Bytes::from(format!("{RECEIPT_PREFIX}{index}/{round}"));
            let result = if self.is_open.get() {
                client.act(CLIENTS[index], receipt).await
            } else {
                client.open().await
            };
            let took = client.session.lane.runtime.now().since(began);
            if let Err(error) = &result {
                self.counts.borrow_mut().unknown += u64::from(matches!(error, Error::UnknownOutcome(_)));
                if is_healthy || matches!(error.code(), ErrorCode::Internal | ErrorCode::InvalidArgument) {
                    client.scene.violation(format!("{:?} failed after {took:?}: {error}", CLIENTS[index]));
                }
            }
            if let Some(ended) = self.healthy_requests.borrow_mut().as_mut().filter(|_| is_healthy) {
                ended[index] += 1;
                let mut counts = self.counts.borrow_mut();
                counts.slowest = counts.slowest.max(took);
            }
            let pause_ms = match CLIENTS[index] {
                Role::Deserter | Role::SlowTeller if !is_healthy => {
                    client.session.lane.random.between(1_000, 8_000)
                }
                Role::Deserter => 1_500,
                _ => client.session.lane.random.between(0, if is_healthy { 20 } else { 300 }),
            };
            client.session.lane.runtime.sleep(Duration::from_millis(pause_ms)).await;
        }
        client.scene.lanes.set(client.scene.lanes.get() - 1);
    }

    /// Compares the final state with the outcomes that the clients received.
    pub(crate) async fn check(self: Rc<Self>, worker: Worker) {
        let mut client = Client::new(self.clone(), worker);
        let read = async |t: &mut Driver<'_>| Ok(Ok::<_, Infallible>(t.scan("hot/").await?));
        let state: BTreeMap<Bytes, i64> = match client.session.transact(HEALTHY_TIMEOUT_MS, read).await.result
        {
            Ok(Ok(items)) => items.into_iter().collect(),
            Err(error) => return client.scene.violation(format!("cannot read the final state: {error}")),
        };
        let with_prefix = |prefix: &'static str| {
            state.iter().filter(move |(key, _)| key.starts_with(prefix.as_bytes())).map(|(_, n)| *n)
        };
        let value = |key| state.get(key).copied().unwrap_or(0);
        let mut violations = Vec::new();
        violations
            .extend(audit(with_prefix(MONEY_PREFIX).collect()).err().map(|refusal| format!("{refusal:?}")));
        let received: i64 = with_prefix(RECEIPT_PREFIX).sum();
        if received != value(&SHOP) {
            violations.push(format!("the receipts add up to {received}, but the shop has {}", value(&SHOP)));
        }
        let receipts = self.receipts.borrow();
        let wrong = receipts.iter().filter(|(key, was_applied)| state.contains_key(*key) != **was_applied);
        violations
            .extend(wrong.map(|(key, was_applied)| {
                format!("the client received applied = {was_applied} for {key:?}")
            }));
        let (visits, certain) = (value(&VISITS), self.visits.borrow().len() as i64);
        if !(certain..=certain + self.unknown_visits.get()).contains(&visits) {
            violations.push(format!(
                "{visits} visits, after {certain} acknowledged and {} unknown adds",
                self.unknown_visits.get()
            ));
        }
        violations.into_iter().for_each(|violation| client.scene.violation(violation));
    }
}

impl Client {
    fn new(market: Rc<Market>, worker: Worker) -> Self {
        let session =
            Session { lane: worker.lane, shard_count: market.shard_count, hot_keys: HotKeys::default() };
        Self { market, scene: worker.scene, session, timeout_ms: HEALTHY_TIMEOUT_MS }
    }

    async fn open(&mut self) -> Result<(), Error> {
        let open = async |t: &mut Driver<'_>| {
            if t.scan(ACCOUNT_PREFIX).await?.is_empty() {
                (0..ACCOUNTS).for_each(|index| put(t, &account(index), OPENING_BALANCE));
            }
            Ok(Ok(()))
        };
        self.transact(None, open).await.inspect(|()| self.market.is_open.set(true))
    }

    async fn act(&mut self, role: Role, receipt: Bytes) -> Result<(), Error> {
        let random = &self.session.lane.random;
        let first = random.index(ACCOUNTS);
        let (own, other) = (account(first), account((first + 1 + random.index(ACCOUNTS - 1)) % ACCOUNTS));
        let (amount, is_variant) = (random.between(1, 12) as i64, random.chance(0.4));
        let write_receipt = |t: &mut Driver<'_>, amount| {
            t.attempt().put(receipt.clone(), counter::format(amount), Condition::IfVersion(0))
        };
        match role {
            Role::Payer => {
                let pay = async |t: &mut Driver<'_>| {
                    t.attempt().add(&Add::new(own.clone(), -amount - i64::from(is_variant)).at_least(0));
                    t.attempt().add(&Add::new(SHOP.clone(), amount));
                    if is_variant {
                        t.attempt().add(&Add::new(FEES.clone(), 1));
                    }
                    write_receipt(t, amount);
                    Ok(Ok(()))
                };
                self.transact(Some(&receipt), pay).await
            }
            Role::Buyer => {
                let buy = async |t: &mut Driver<'_>| {
                    let price = t.read(&PRICE, Intent::Read).await?;
                    write_receipt(t, price);
                    transfer(t, [&own, &SHOP], price, Duration::ZERO).await
                };
                self.transact(Some(&receipt), buy).await
            }
            Role::Refunder => {
                let refund = async |t: &mut Driver<'_>| {
                    let (sales, fees) =
                        (t.read(&SHOP, Intent::Update).await?, t.read(&FEES, Intent::Update).await?);
                    [&SHOP, &FEES].into_iter().for_each(|key| put(t, key, 0));
                    t.attempt().add(&Add::new(own.clone(), sales + fees));
                    write_receipt(t, -sales);
                    Ok(Ok(()))
                };
                self.transact(Some(&receipt), refund).await
            }
            Role::SlowTeller => {
                let delay = Duration::from_millis([20, 20, 300, 2_500][random.index(4)]);
                self.transact(None, async |t| transfer(t, [&own, &other], 1, delay).await).await
            }
            Role::Rotator => {
                let rotate = async |t: &mut Driver<'_>| {
                    let balances = read_accounts(t, is_variant).await?;
                    (0..)
                        .zip(balances)
                        .for_each(|(index, balance)| put(t, &account((index + 1) % ACCOUNTS), balance));
                    Ok(Ok(()))
                };
                self.transact(None, rotate).await
            }
            Role::Auditor => {
                let count = async |t: &mut Driver<'_>| {
                    let mut balances = read_accounts(t, is_variant).await?;
                    balances.extend([t.read(&SHOP, Intent::Read).await?, t.read(&FEES, Intent::Read).await?]);
                    Ok(audit(balances))
                };
                let result = self.transact(None, count).await;
                if let Err(error @ Error::UnknownOutcome(_)) = &result {
                    self.scene.violation(format!("an audit has an unknown outcome: {error}"));
                }
                result
            }
            Role::Pricer => {
                let put =
                    v1::Put { key: PRICE.clone(), value: counter::format(amount), ..v1::Put::default() };
                self.write(&PRICE, Request::Put(put)).await.map(drop)
            }
            Role::Visitor => self.visit().await,
            Role::Deserter => self.session.abandon_lock(&SHOP, self.timeout_ms).await,
        }
    }

    /// Runs a transaction, and records its outcome. A `Refusal` or an add that exceeds its bound is a valid outcome.
    async fn transact(
        &mut self,
        receipt: Option<&Bytes>,
        function: impl AsyncFn(&mut Driver<'_>) -> Result<Result<(), Refusal>, Error>,
    ) -> Result<(), Error> {
        let Ended { result, attempts } = self.session.transact(self.timeout_ms, function).await;
        if let Some(receipt) = receipt.filter(|_| !matches!(result, Err(Error::UnknownOutcome(_)))) {
            self.market.receipts.borrow_mut().insert(receipt.clone(), matches!(result, Ok(Ok(()))));
        }
        let mut counts = self.market.counts.borrow_mut();
        match result {
            Ok(Ok(())) => {
                counts.commits += 1;
                counts.retried += u64::from(attempts > 1);
            }
            Ok(Err(Refusal::InsufficientFunds)) => {}
            Ok(Err(Refusal::Inconsistent(balances))) => {
                self.scene.violation(format!("an audit saw {balances:?}"))
            }
            Err(error) if error.code() == ErrorCode::OutOfBounds => counts.out_of_bounds += 1,
            Err(error) => return Err(error),
        }
        Ok(())
    }

    async fn visit(&mut self) -> Result<(), Error> {
        let before = self.market.visits.borrow().last().copied().unwrap_or(0);
        let add =
            v1::OperationAdd { return_value: true, ..Addition::new(1, None, None).to_wire(VISITS.clone()) };
        let operations = vec![v1::Operation { operation: Some(v1::operation::Operation::Add(add)) }];
        let batch = v1::Batch {
            shard: shard_of(&VISITS, self.market.shard_count),
            operations,
            ..v1::Batch::default()
        };
        let response = self.write(&VISITS, Request::Batch(batch)).await;
        if let Err(Error::UnknownOutcome(_)) = response {
            self.market.unknown_visits.set(self.market.unknown_visits.get() + 1);
        }
        let Response::Batch(reply) = response? else { panic!("unexpected response to a batch") };
        let sum = number_of(&reply.results[0].value);
        if sum <= before || !self.market.visits.borrow_mut().insert(sum) {
            self.scene
                .violation(format!("an add returned {sum}, a duplicate or not above the earlier {before}"));
        }
        Ok(())
    }

    async fn write(&mut self, key: &Bytes, request: Request) -> Result<Response, Error> {
        let (kind, shard) =
            (CallKind::Write { condition_is_remembered: true }, shard_of(key, self.market.shard_count));
        self.session.lane.run_within(kind, shard, request, self.timeout_ms).await
    }
}

fn account(index: usize) -> Bytes {
    let tag = if index.is_multiple_of(2) { "" } else { "{ann}" };
    format!("{ACCOUNT_PREFIX}{index}{tag}").into()
}

fn put(t: &mut Driver<'_>, key: &Bytes, number: i64) {
    t.attempt().put(key.clone(), counter::format(number), Condition::None);
}

async fn transfer(
    t: &mut Driver<'_>,
    [from, to]: [&Bytes; 2],
    amount: i64,
    delay: Duration,
) -> Result<Result<(), Refusal>, Error> {
    let (source, target) = (t.read(from, Intent::Read).await?, t.read(to, Intent::Read).await?);
    t.sleep(delay).await;
    put(t, from, source - amount);
    put(t, to, target + amount);
    Ok(if source < amount { Err(Refusal::InsufficientFunds) } else { Ok(()) })
}

async fn read_accounts(t: &mut Driver<'_>, by_scan: bool) -> Result<Vec<i64>, Error> {
    if by_scan {
        return Ok(t.scan(ACCOUNT_PREFIX).await?.into_iter().map(|(_, balance)| balance).collect());
    }
    let mut balances = Vec::new();
    for index in 0..ACCOUNTS {
        balances.push(t.read(&account(index), Intent::Read).await?);
    }
    Ok(balances)
}

fn audit(balances: Vec<i64>) -> Result<(), Refusal> {
    match balances.iter().sum::<i64>() == TOTAL && balances.iter().all(|balance| *balance >= 0) {
        true => Ok(()),
        false => Err(Refusal::Inconsistent(balances)),
    }
}
