//! A whole application on any database: customers check out and list their orders, and workers process a job for each
//! order. `docs/internals/benchmarks.md` describes the method.
//!
//! `benches/peers` includes this folder, and adds PostgreSQL, so it must not use the rest of this crate.

pub(crate) mod krita;
pub(crate) mod order;

use std::cell::{Cell, RefCell};
use std::fmt::Debug;
use std::ops::Range;
use std::time::{Duration, Instant};

use futures_util::TryStreamExt as _;
use futures_util::future::{try_join, try_join_all};
use futures_util::stream::FuturesUnordered;

use self::order::{FIRST_USER, MERCHANTS, OPENING_BALANCE, Order, hash, reference};

pub(crate) type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// The number of orders in a listing. Each user starts with that many.
pub(crate) const LISTED_ORDERS: u64 = 20;

const CHECKOUTS_PER_LISTING: u64 = 4;
const WORKERS: usize = 4;
const BATCH_JOBS: usize = 100;
const LOAD_BATCH_ORDERS: u64 = 1_000;

/// How often an idle worker checks the count of waiting jobs, which needs no request.
const WORKER_PAUSE: Duration = Duration::from_millis(5);

/// A job that is not delivered this long after the end of its round is lost.
const DRAIN_TIME_MAX: Duration = Duration::from_secs(60);

/// The application's storage layer on one database. Every write is durable on return.
pub(crate) trait Shop {
    /// The state of one client, which makes one call at a time.
    type Session;

    /// Stores the accounts and orders, with a unique index on (user, reference) and an index on (user, created).
    async fn load(&self, accounts: Range<u64>, orders: impl Iterator<Item = Vec<Order>>) -> Result<()>;

    async fn connect(&self, role: Role) -> Result<Self::Session>;

    /// Returns the accounts that an order changes in this shop's data model, each with its change.
    fn postings(&self, order: &Order) -> [(u64, i64); 3] {
        order.postings()
    }

    /// Stores the order, applies its postings and queues a job with its ID, in one transaction.
    async fn check_out(&self, session: &mut Self::Session, order: &Order) -> Result<Outcome>;

    /// Fetches a user's last orders in full, and returns their IDs, newest first.
    async fn list(&self, session: &mut Self::Session, user: u64) -> Result<Vec<u64>>;

    /// Claims up to `limit` jobs, completes them in a second step, and returns the IDs of their orders.
    async fn work(&self, session: &mut Self::Session, limit: usize) -> Result<Vec<u64>>;

    async fn audit(&self) -> Result<Audit>;
}

/// The application's two credentials.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Role {
    /// May check out and list orders.
    Storefront,
    /// May only use the queue.
    Worker,
}

impl Role {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Storefront => "storefront",
            Self::Worker => "worker",
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Outcome {
    Accepted,
    /// The order's ID or reference exists.
    Duplicate,
    /// The payer's balance is too low.
    Declined,
}

/// What a database holds.
pub(crate) struct Audit {
    /// In the order of the accounts.
    pub(crate) balances: Vec<i64>,
    pub(crate) orders: u64,
    pub(crate) jobs: u64,
}

/// What the customers do in a round.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Traffic {
    /// Each checkout pays one of this many merchants.
    pub(crate) merchants: u64,
    /// The share of the checkouts that reuse a reference, and must be rejected.
    pub(crate) duplicate_percent: u64,
    /// Whether customers also list their orders.
    pub(crate) has_listings: bool,
}

impl Traffic {
    pub(crate) const HOT: Self = Self { merchants: 1, duplicate_percent: 0, has_listings: true };
    pub(crate) const UNIFORM: Self = Self { merchants: MERCHANTS, ..Self::HOT };
}

/// The result of one round.
pub(crate) struct Round {
    /// Of each checkout, in ascending order.
    pub(crate) latencies: Vec<Duration>,
    /// The number of checkouts that ended in each second, up to the last that has any.
    #[allow(dead_code, reason = "benches/peers reads it")]
    pub(crate) timeline: Vec<u64>,
    /// Until the last job was completed.
    pub(crate) time: Duration,
    /// The listings that were still in flight then. The checkout before each does not count for the rate.
    pub(crate) late_listings: usize,
}

impl Round {
    pub(crate) fn per_second(&self) -> f64 {
        (self.latencies.len() - self.late_listings) as f64 / self.time.as_secs_f64()
    }

    pub(crate) fn p99_ms(&self) -> f64 {
        self.latencies[self.latencies.len() * 99 / 100].as_secs_f64() * 1e3
    }
}

/// The clients of one shop, and what its database must hold.
pub(crate) struct Application<'a, S: Shop> {
    shop: &'a S,
    customers: Vec<Customer<S>>,
    workers: Vec<S::Session>,
    model: Model,
}

/// A client that acts for its own share of the users, so it knows exactly what their listings must be.
struct Customer<S: Shop> {
    session: S::Session,
    users: Vec<User>,
}

struct User {
    account: u64,
    /// The IDs, oldest first.
    orders: Vec<u64>,
}

/// The state that the clients share.
#[derive(Default)]
struct Model {
    next_id: Cell<u64>,
    balances: RefCell<Vec<i64>>,
    /// Becomes [`Round::timeline`].
    timeline: RefCell<Vec<u64>>,
    /// The jobs of the current round.
    jobs_sent: RefCell<Vec<u64>>,
    /// The number of jobs that no worker has set out to claim.
    jobs_waiting: Cell<usize>,
    checkouts_in_flight: Cell<usize>,
    listings_in_flight: Cell<usize>,
    /// When a worker found that the last checkout of the current round had ended.
    closed_at: Cell<Option<Instant>>,
}

impl<'a, S: Shop> Application<'a, S> {
    /// Loads the existing orders into an empty shop, and connects the clients.
    pub(crate) async fn load(shop: &'a S, orders: u64, clients: usize) -> Result<Self> {
        let users = (orders / LISTED_ORDERS).max(clients as u64);
        let order = |id| Order::new(id, FIRST_USER + id % users, id % MERCHANTS);
        let batch = |first| (first..orders.min(first + LOAD_BATCH_ORDERS)).map(order).collect();
        shop.load(0..FIRST_USER + users, (0..orders).step_by(LOAD_BATCH_ORDERS as usize).map(batch)).await?;

        let user = |first| User {
            account: FIRST_USER + first,
            orders: (first..orders).step_by(users as usize).collect(),
        };
        let customers = connect_customers(shop, (0..users).map(user).collect(), clients).await?;
        let workers = try_join_all((0..WORKERS).map(|_| shop.connect(Role::Worker))).await?;
        let balances = vec![OPENING_BALANCE; (FIRST_USER + users) as usize].into();
        let model = Model { next_id: orders.into(), balances, ..Model::default() };
        Ok(Self { shop, customers, workers, model })
    }

    /// Changes the number of clients. The old ones disconnect, because idle connections can slow a database.
    #[allow(dead_code, reason = "benches/peers calls it")]
    pub(crate) async fn set_clients(&mut self, clients: usize) -> Result<()> {
        if clients != self.customers.len() {
            let users = self.customers.drain(..).flat_map(|it| it.users).collect();
            self.customers = connect_customers(self.shop, users, clients).await?;
        }
        Ok(())
    }

    /// Changes the number of workers.
    #[allow(dead_code, reason = "benches/peers does not call it")]
    pub(crate) async fn set_workers(&mut self, workers: usize) -> Result<()> {
        self.workers = try_join_all((0..workers).map(|_| self.shop.connect(Role::Worker))).await?;
        Ok(())
    }

    /// Starts checkouts for `time`, and waits until each one's job has been processed exactly once.
    pub(crate) async fn run(&mut self, traffic: Traffic, time: Duration) -> Result<Round> {
        let (shop, model, began) = (self.shop, &self.model, Instant::now());
        model.closed_at.set(None);
        let customers = self.customers.iter_mut().map(|it| it.run(shop, model, traffic, began..began + time));
        let customers: FuturesUnordered<_> = customers.collect();
        let workers: FuturesUnordered<_> =
            self.workers.iter_mut().map(|it| work(shop, it, model, began + time)).collect();
        // The clock stops with the workers, because the database is idle while a last listing backs off.
        let workers = async {
            let processed: Vec<u64> = workers.try_concat().await?;
            Result::Ok((processed, began.elapsed(), model.listings_in_flight.get()))
        };
        let (mut latencies, (mut processed, time, late_listings)) =
            try_join(customers.try_concat(), workers).await?;
        let mut sent = model.jobs_sent.take();
        latencies.sort_unstable();
        processed.sort_unstable();
        sent.sort_unstable();
        expect_all("processed jobs", &processed, &sent)?;
        Ok(Round { latencies, timeline: model.timeline.take(), time, late_listings })
    }

    /// Checks that the database enforces the constraints, and then all listings, balances and counts.
    pub(crate) async fn verify(&mut self) -> Result<()> {
        let (shop, Customer { session, users }) = (self.shop, &mut self.customers[0]);
        let (old, new) = (users[0].orders[0], Order::new(self.model.next_id.get(), users[0].account, 0));
        for (order, outcome) in [
            (Order { id: old, ..new.clone() }, Outcome::Duplicate),
            (Order { reference: reference(old), ..new.clone() }, Outcome::Duplicate),
            (Order { cents: OPENING_BALANCE + 1, ..new }, Outcome::Declined),
        ] {
            expect("outcome of an invalid checkout", shop.check_out(session, &order).await?, outcome)?;
        }
        let listings = self.customers.iter_mut().map(async |Customer { session, users }| {
            for user in users {
                user.check_listing(shop, session).await?;
            }
            Result::Ok(())
        });
        try_join_all(listings).await?;
        let (audit, users) = (shop.audit().await?, self.customers.iter().flat_map(|it| &it.users));
        expect("number of orders", audit.orders, users.map(|user| user.orders.len() as u64).sum())?;
        expect("number of remaining jobs", audit.jobs, 0)?;
        expect_all("balances", &audit.balances, &self.model.balances.borrow())
    }
}

impl<S: Shop> Customer<S> {
    /// Returns the latencies of the checkouts.
    async fn run(
        &mut self,
        shop: &S,
        model: &Model,
        traffic: Traffic,
        round: Range<Instant>,
    ) -> Result<Vec<Duration>> {
        let (mut latencies, users) = (Vec::new(), self.users.len());
        while Instant::now() < round.end {
            let id = model.next_id.replace(model.next_id.get() + 1);
            let [payer, merchant, duplicate, reader] = [1, 2, 3, 4].map(|salt| hash(id, salt));
            let user = &mut self.users[payer as usize % users];
            let mut order = Order::new(id, user.account, merchant % traffic.merchants);
            let mut outcome = Outcome::Accepted;
            if duplicate % 100 < traffic.duplicate_percent {
                (order.reference, outcome) = (reference(user.orders[0]), Outcome::Duplicate);
            }
            let began = Instant::now();
            model.checkouts_in_flight.update(|count| count + 1);
            expect("outcome of a checkout", shop.check_out(&mut self.session, &order).await?, outcome)?;
            model.checkouts_in_flight.update(|count| count - 1);
            latencies.push(began.elapsed());
            model.count_checkout(round.start.elapsed());
            if outcome == Outcome::Accepted {
                user.orders.push(id);
                for (account, change) in shop.postings(&order) {
                    model.balances.borrow_mut()[account as usize] += change;
                }
                model.jobs_sent.borrow_mut().push(id);
                model.jobs_waiting.update(|jobs| jobs + 1);
            }
            if traffic.has_listings && id.is_multiple_of(CHECKOUTS_PER_LISTING) {
                model.listings_in_flight.update(|count| count + 1);
                self.users[reader as usize % users].check_listing(shop, &mut self.session).await?;
                model.listings_in_flight.update(|count| count - 1);
            }
        }
        Ok(latencies)
    }
}

impl User {
    async fn check_listing<S: Shop>(&self, shop: &S, session: &mut S::Session) -> Result<()> {
        let last = self.orders.iter().rev().take(LISTED_ORDERS as usize).copied().collect();
        expect("listing", shop.list(session, self.account).await?, last)
    }
}

impl Model {
    fn count_checkout(&self, since_start: Duration) {
        let second = since_start.as_secs() as usize;
        let mut timeline = self.timeline.borrow_mut();
        if timeline.len() <= second {
            timeline.resize(second + 1, 0);
        }
        timeline[second] += 1;
    }
}

/// Connects the clients, and divides the users evenly among them.
async fn connect_customers<S: Shop>(shop: &S, users: Vec<User>, clients: usize) -> Result<Vec<Customer<S>>> {
    if !(1..=users.len()).contains(&clients) {
        return Err(format!("the number of clients must be from 1 to {}", users.len()).into());
    }
    let mut customers: Vec<Customer<S>> = Vec::new();
    for _ in 0..clients {
        customers.push(Customer { session: shop.connect(Role::Storefront).await?, users: Vec::new() });
    }
    for (index, user) in users.into_iter().enumerate() {
        customers[index % clients].users.push(user);
    }
    Ok(customers)
}

/// Runs a worker for one round, and returns the jobs that it has processed. It waits for a full batch, so that a slow
/// database does not pay for more polls per job than a fast one.
async fn work<S: Shop>(shop: &S, session: &mut S::Session, model: &Model, end: Instant) -> Result<Vec<u64>> {
    let mut processed = Vec::new();
    loop {
        let now = Instant::now();
        if now >= end && model.checkouts_in_flight.get() == 0 {
            model.closed_at.update(|closed| closed.or(Some(now)));
        }
        match (model.jobs_waiting.get().min(BATCH_JOBS), model.closed_at.get()) {
            (..BATCH_JOBS, None) => tokio::time::sleep(WORKER_PAUSE).await,
            (limit, Some(closed)) if limit == 0 || closed.elapsed() > DRAIN_TIME_MAX => return Ok(processed),
            (limit, _) => {
                model.jobs_waiting.update(|jobs| jobs - limit);
                let batch = shop.work(session, limit).await?;
                model.jobs_waiting.update(|jobs| jobs + limit - batch.len());
                processed.extend(batch);
            }
        }
    }
}

fn expect<T: PartialEq + Debug>(what: &str, found: T, expected: T) -> Result<()> {
    match found == expected {
        true => Ok(()),
        false => Err(format!("wrong {what}: found {found:?}, expected {expected:?}").into()),
    }
}

/// Compares two long lists, and reports only the first difference, with its position.
fn expect_all<T: PartialEq + Debug>(what: &str, found: &[T], expected: &[T]) -> Result<()> {
    let mut positions = 0..found.len().max(expected.len());
    positions.try_for_each(|at| expect(what, (at, found.get(at)), (at, expected.get(at))))
}
