//! The query and write workloads, and the closed loop that times them.

use std::fmt::Debug;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use futures_util::TryStreamExt;
use futures_util::stream::FuturesUnordered;

use crate::orders::{Orders, scatter};
use crate::system::{CLIENTS_MAX, System};

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Workload {
    OpenOrders,
    LastOrders,
    LastOrdersInTag,
    Totals,
    IndexedPut,
    UniquePut,
    ClaimKey,
}

/// The result of one round.
#[derive(Clone, Copy, Debug)]
pub struct Round {
    per_second: f64,
    median_ms: f64,
}

/// One completed operation.
#[derive(Clone, Copy, Debug)]
pub struct Sample {
    /// When it ended, since the start of the loop.
    pub ended: Duration,
    pub latency: Duration,
}

impl Workload {
    pub const READS: [Self; 4] = [Self::OpenOrders, Self::LastOrders, Self::LastOrdersInTag, Self::Totals];
    pub const WRITES: [Self; 3] = [Self::IndexedPut, Self::UniquePut, Self::ClaimKey];

    pub fn name(self) -> &'static str {
        match self {
            Self::OpenOrders => "50 open orders by date",
            Self::LastOrders => "A user's last 20 orders",
            Self::LastOrdersInTag => "A user's last 20 orders, inside a tag",
            Self::Totals => "Sum of all totals, by status",
            Self::IndexedPut => "Put with two compound indexes",
            Self::UniquePut => "Put with a unique index",
            Self::ClaimKey => "Transaction with a claim key",
        }
    }

    /// The number of clients in each of the workload's rows.
    pub fn clients(self) -> &'static [usize] {
        match self {
            Self::OpenOrders | Self::LastOrders => &[1, 16],
            Self::LastOrdersInTag => &[16],
            Self::Totals => &[1],
            Self::IndexedPut | Self::UniquePut | Self::ClaimKey => &[CLIENTS_MAX],
        }
    }

    pub fn runs_on_peers(self) -> bool {
        self != Self::ClaimKey
    }

    /// Runs one round, in which each client starts operations for `time`.
    pub async fn run<S: System>(
        self,
        system: &S,
        orders: &Orders,
        clients: usize,
        time: Duration,
    ) -> Result<Round> {
        // Computing the expected sums must not count as the first operation's time.
        orders.totals();
        let began = Instant::now();
        let operate = async |client: &mut usize| self.operate(system, orders, *client).await;
        let samples = closed_loop(0..clients, time, operate).await;
        let samples = samples.with_context(|| format!("{}: {}", S::NAME, self.name()))?;
        let per_second = samples.len() as f64 / began.elapsed().as_secs_f64();
        let latencies = samples.iter().map(|sample| sample.latency.as_secs_f64() * 1e3).collect();
        Ok(Round { per_second, median_ms: median(latencies) })
    }

    async fn operate(self, system: &impl System, orders: &Orders, client: usize) -> Result<()> {
        let number = orders.fresh_number();
        let email = || format!("{:x}.{number}@example.com", scatter(number));
        match self {
            Self::OpenOrders => check(&system.open_orders(client).await?, &orders.open_keys()),
            Self::LastOrders => {
                let (user, keys) = orders.user(number);
                check(&system.last_orders(client, &user).await?, &keys)
            }
            Self::LastOrdersInTag => {
                let (user, keys) = orders.user(number);
                check(&system.last_orders_in_tag(client, &user).await?, &keys)
            }
            Self::Totals => check(&system.totals().await?, orders.totals()),
            Self::IndexedPut => system.put_order(client, &orders.order(number)).await,
            Self::UniquePut => system.put_user(client, number, &email()).await,
            Self::ClaimKey => system.put_user_and_claim(number, &email()).await,
        }
    }
}

/// Lets each client start one operation after another for `time`, and waits for the last ones.
pub async fn closed_loop<C>(
    clients: impl IntoIterator<Item = C>,
    time: Duration,
    operate: impl AsyncFn(&mut C) -> Result<()>,
) -> Result<Vec<Sample>> {
    let began = Instant::now();
    let client_loop = async |mut client: C| {
        let mut samples = Vec::new();
        while began.elapsed() < time {
            let sent = Instant::now();
            operate(&mut client).await?;
            samples.push(Sample { ended: began.elapsed(), latency: sent.elapsed() });
        }
        anyhow::Ok(samples)
    };
    // Poll only the clients that were woken, however many there are.
    let running: FuturesUnordered<_> = clients.into_iter().map(client_loop).collect();
    running.try_concat().await
}

fn check<T: PartialEq + Debug>(found: &T, expected: &T) -> Result<()> {
    ensure!(found == expected, "wrong result: {found:?}, instead of {expected:?}");
    Ok(())
}

/// Formats the medians of some rounds as a table cell.
pub fn summary(rounds: &[Round]) -> String {
    let per_second = median(rounds.iter().map(|round| round.per_second).collect());
    let latency = median(rounds.iter().map(|round| round.median_ms).collect());
    let places = if per_second < 100.0 { 2 } else { 0 };
    format!("{per_second:.places$}, {latency:.2} ms")
}

pub fn median(values: Vec<f64>) -> f64 {
    quantile(values, 0.5)
}

/// Returns the value that this share of the values is below.
pub fn quantile(mut values: Vec<f64>, share: f64) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get((values.len() as f64 * share) as usize).copied().unwrap_or(f64::NAN)
}
