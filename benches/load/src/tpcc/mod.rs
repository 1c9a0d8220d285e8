//! A workload derived from TPC-C, on any database. Clause numbers refer to revision 5.11 of the specification.
//! `docs/internals/benchmarks.md` describes the method, and how it departs from the specification.
//!
//! `benches/peers` includes this folder, and adds PostgreSQL, so it may use only `shop` from the rest of this crate.

mod audit;
pub(crate) mod input;
pub(crate) mod krita;
mod rows;

use std::cell::RefCell;
use std::time::{Duration, Instant, SystemTime};

use futures_util::TryStreamExt as _;
use futures_util::stream::FuturesUnordered;
use serde_json::Value;

use self::audit::{Audit, Totals};
use self::input::{Generator, Request};
use crate::shop::Result;

/// Per warehouse.
const DISTRICTS: i64 = 10;

#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct Scale {
    /// Load this many warehouses.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(i64).range(1..=1_000))]
    warehouses: i64,
    /// Load this percentage of the specified items, customers and orders.
    #[arg(long = "scale", default_value_t = 100, value_parser = clap::value_parser!(i64).range(1..=100))]
    percent: i64,
}

impl Scale {
    fn items(self) -> i64 {
        1_000 * self.percent
    }

    /// Per district. Each starts with one order.
    fn customers(self) -> i64 {
        30 * self.percent
    }

    fn delivered_orders(self) -> i64 {
        21 * self.percent
    }

    fn last_names(self) -> i64 {
        10 * self.percent
    }
}

/// The three counters have tables of their own, so that readers of taxes and names do not conflict with their writers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Table {
    Warehouse,
    WarehouseYtd,
    District,
    DistrictYtd,
    NextOrder,
    Customer,
    History,
    /// Each with its order lines, in the field `lines`.
    Orders,
    NewOrder,
    Item,
    Stock,
}

impl Table {
    const MUTABLE: [Self; 8] = [
        Self::WarehouseYtd,
        Self::DistrictYtd,
        Self::NextOrder,
        Self::Customer,
        Self::History,
        Self::Orders,
        Self::NewOrder,
        Self::Stock,
    ];

    /// Returns the table's name and the fields of its primary key.
    pub(crate) fn schema(self) -> (&'static str, &'static [&'static str]) {
        match self {
            Self::Warehouse => ("warehouse", &["w"]),
            Self::WarehouseYtd => ("warehouse_ytd", &["w"]),
            Self::District => ("district", &["w", "d"]),
            Self::DistrictYtd => ("district_ytd", &["w", "d"]),
            Self::NextOrder => ("next_order", &["w", "d"]),
            Self::Customer => ("customer", &["w", "d", "c"]),
            Self::History => ("history", &["w", "d", "c", "n"]),
            Self::Orders => ("orders", &["w", "d", "o"]),
            Self::NewOrder => ("new_order", &["w", "d", "o"]),
            Self::Item => ("item", &["i"]),
            Self::Stock => ("stock", &["w", "i"]),
        }
    }
}

pub(crate) trait Database {
    /// The state of one terminal.
    type Session;

    async fn load(&self, batches: impl Iterator<Item = (Table, Vec<Value>)>) -> Result<()>;

    async fn connect(&self) -> Result<Self::Session>;

    /// Runs a transaction, and retries it after conflicts. It is durable on return.
    async fn execute(&self, session: &Self::Session, home: i64, request: &Request) -> Result<Reply>;

    /// Visits every row of a table.
    async fn dump(&self, table: Table, visit: impl FnMut(&Value) -> Result<()>) -> Result<()>;
}

pub(crate) struct Reply {
    /// In the order of [`Request`]: the total price, the new balance, or the number of order lines, delivered orders
    /// or scarce items. `None` after a rollback.
    pub(crate) value: Option<i64>,
    pub(crate) attempts: u32,
}

/// The terminals of one database, and what it has acknowledged.
pub(crate) struct Benchmark<'a, D: Database> {
    database: &'a D,
    scale: Scale,
    terminals: Vec<(D::Session, Generator)>,
    totals: RefCell<Totals>,
}

struct Sample {
    is_new_order: bool,
    latency: Duration,
    attempts: u32,
}

impl<'a, D: Database> Benchmark<'a, D> {
    pub(crate) async fn load(database: &'a D, scale: Scale, count: u16) -> Result<Self> {
        database.load(input::population(scale)).await?;
        let mut terminals = Vec::new();
        for stream in 1..=count {
            terminals.push((database.connect().await?, Generator::new(scale, stream.into())));
        }
        Ok(Self { database, scale, terminals, totals: RefCell::default() })
    }

    /// Runs the first `terminals` terminals for `time`, or until each has run `limit` transactions.
    pub(crate) async fn run(
        &mut self,
        terminals: u16,
        time: Duration,
        limit: usize,
    ) -> Result<Vec<(&'static str, f64)>> {
        let database = self.database;
        let scale = self.scale;
        let totals = &self.totals;
        let began = Instant::now();
        let running = FuturesUnordered::new();
        for (number, (session, generator)) in (0..i64::from(terminals)).zip(&mut self.terminals) {
            let home = number % scale.warehouses + 1;
            running.push(async move {
                let mut samples = Vec::new();
                while samples.len() < limit && began.elapsed() < time {
                    let request = generator.request(home, number / scale.warehouses % DISTRICTS + 1);
                    let sent = Instant::now();
                    let Reply { value, attempts } = database.execute(session, home, &request).await?;
                    record(&mut totals.borrow_mut(), scale, &request, value)?;
                    let is_new_order = matches!(request, Request::NewOrder { .. });
                    samples.push(Sample { is_new_order, latency: sent.elapsed(), attempts });
                }
                Result::Ok(samples)
            });
        }
        let mut samples: Vec<Sample> = running.try_concat().await?;
        let seconds = began.elapsed().as_secs_f64();

        samples.sort_unstable_by_key(|sample| sample.latency);
        let count = samples.len() as f64;
        let new_orders = samples.iter().filter(|sample| sample.is_new_order).count() as f64;
        let latency_ms = |percent: usize| {
            samples.get(samples.len() * percent / 100).map_or(f64::NAN, |it| it.latency.as_secs_f64() * 1e3)
        };
        Ok(vec![
            ("transactions", count),
            ("per_second", count / seconds),
            ("new_orders_per_minute", new_orders * 60.0 / seconds),
            ("p50_ms", latency_ms(50)),
            ("p99_ms", latency_ms(99)),
            ("mean_attempts", samples.iter().map(|it| f64::from(it.attempts)).sum::<f64>() / count),
        ])
    }

    /// Reads all mutable rows, and checks them against the transactions of all runs so far.
    pub(crate) async fn audit(&self) -> Result<()> {
        let mut audit = Audit::default();
        for table in Table::MUTABLE {
            self.database.dump(table, |row| audit.add(table, row)).await?;
        }
        audit.verify(self.scale, *self.totals.borrow())
    }
}

/// Checks that a reply is possible, and records the transaction's effects.
fn record(totals: &mut Totals, scale: Scale, request: &Request, value: Option<i64>) -> Result<()> {
    match request {
        Request::NewOrder { lines, .. } => {
            if value.is_none() != lines.iter().any(|line| line.item > scale.items()) {
                return Err("an order must be rolled back exactly if it has an unknown item".into());
            }
            if value.is_some() {
                totals.orders += 1;
                totals.units_sold += lines.iter().map(|line| line.quantity).sum::<i64>();
            }
        }
        Request::Payment { amount, .. } => totals.paid += amount,
        Request::Delivery { .. } => totals.delivered += value.ok_or("a delivery must not be rolled back")?,
        Request::OrderStatus { .. } if matches!(value, Some(5..=15)) => {}
        Request::StockLevel { .. } if matches!(value, Some(0..=300)) => {}
        Request::OrderStatus { .. } | Request::StockLevel { .. } => {
            return Err(format!("a read-only transaction returned an impossible count: {value:?}").into());
        }
    }
    Ok(())
}

fn integer(row: &Value, field: &str) -> Result<i64> {
    row[field].as_i64().ok_or_else(|| format!("{field} must be an integer in {row}").into())
}

fn lines(order: &Value) -> impl Iterator<Item = &Value> {
    order["lines"].as_array().into_iter().flatten()
}

fn now() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}
