//! Runs queries and indexed writes on one system.

mod krita;
pub mod orders;

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use clap::{Args, Parser, ValueEnum};

use self::orders::{Order, Orders, scatter};
use crate::measure::{closed_loop, serve_rounds, summary};

/// The most clients of any workload.
pub const CLIENTS_MAX: usize = 64;

/// A running database. `client` is below [`CLIENTS_MAX`], and has one call in flight at a time.
pub trait System {
    /// Stores the orders, then creates indexes on (status, created) and (user, created), and a unique index on the
    /// e-mail addresses of users.
    async fn load(&self, orders: &Orders) -> Result<()>;

    /// Fetches the oldest open orders, and returns the numbers in their keys.
    async fn open_orders(&self, client: usize) -> Result<Vec<u64>>;

    /// Fetches a user's last orders, and returns the numbers in their keys.
    async fn last_orders(&self, client: usize, user: &str) -> Result<Vec<u64>>;

    /// The same, from a copy of the orders with the user as their hash tag. A system without shards needs no copy.
    async fn last_orders_in_tag(&self, client: usize, user: &str) -> Result<Vec<u64>> {
        self.last_orders(client, user).await
    }

    /// Returns the exact sum of the totals by status.
    async fn totals(&self) -> Result<BTreeMap<String, String>>;

    /// Stores a new order.
    async fn put_order(&self, client: usize, order: &Order) -> Result<()>;

    /// Stores a new user, whose address the unique index checks.
    async fn put_user(&self, client: usize, id: u64, email: &str) -> Result<()>;
}

/// Load orders, and run a round of one operation for each line of input.
#[derive(Args, Debug)]
pub struct Options {
    #[arg(long, value_parser = clap::value_parser!(u64).range(10_000..=99_999_999))]
    orders: u64,
    /// PostgreSQL stores the queried fields in typed columns, instead of the documents as `jsonb`.
    #[arg(long)]
    pub typed: bool,
}

#[derive(Parser)]
struct Round {
    operation: Operation,
    #[arg(long)]
    clients: usize,
    #[arg(long)]
    seconds: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
enum Operation {
    OpenOrders,
    LastOrders,
    LastOrdersInTag,
    Totals,
    IndexedPut,
    UniquePut,
}

impl Options {
    pub async fn serve(&self, system: &impl System) -> Result<()> {
        let orders = Orders::new(self.orders);
        system.load(&orders).await?;
        // Computing the expected sums must not count as the first operation's time.
        orders.totals();
        serve_rounds(async |Round { operation, clients, seconds }| {
            let began = Instant::now();
            let operate = async |client: &mut usize| operation.operate(system, &orders, *client).await;
            let samples = closed_loop(0..clients, Duration::from_secs(seconds), operate).await?;
            Ok(summary(samples, began.elapsed()))
        })
        .await
    }
}

impl Operation {
    async fn operate(self, system: &impl System, orders: &Orders, client: usize) -> Result<()> {
        let number = orders.fresh_number();
        let email = || format!("{:x}.{number}@example.com", scatter(number));
        match self {
            Self::OpenOrders => check(&system.open_orders(client).await?, &orders.oldest_open()),
            Self::LastOrders => {
                let (user, expected) = orders.user(number);
                check(&system.last_orders(client, &user).await?, &expected)
            }
            Self::LastOrdersInTag => {
                let (user, expected) = orders.user(number);
                check(&system.last_orders_in_tag(client, &user).await?, &expected)
            }
            Self::Totals => check(&system.totals().await?, orders.totals()),
            Self::IndexedPut => system.put_order(client, &orders.order(number)).await,
            Self::UniquePut => system.put_user(client, number, &email()).await,
        }
    }
}

fn check<T: PartialEq + Debug>(found: &T, expected: &T) -> Result<()> {
    ensure!(found == expected, "wrong result: {found:?}, instead of {expected:?}");
    Ok(())
}
