//! The workloads, and the closed loop that times them.

use std::fmt::Debug;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;

use crate::orders::{Orders, scatter};
use crate::system::{CLIENTS_MAX, System};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Workload {
    OpenOrders { clients: usize },
    LastOrders { clients: usize },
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

impl Workload {
    pub const READS: [Self; 5] = [
        Self::OpenOrders { clients: 1 },
        Self::OpenOrders { clients: 16 },
        Self::LastOrders { clients: 1 },
        Self::LastOrders { clients: 16 },
        Self::Totals,
    ];
    pub const WRITES: [Self; 3] = [Self::IndexedPut, Self::UniquePut, Self::ClaimKey];

    pub fn name(self) -> &'static str {
        match self {
            Self::OpenOrders { .. } => "50 open orders by date",
            Self::LastOrders { .. } => "A user's last 20 orders",
            Self::Totals => "Sum of all totals, by status",
            Self::IndexedPut => "Put with two compound indexes",
            Self::UniquePut => "Put with a unique index",
            Self::ClaimKey => "Transaction with a claim key",
        }
    }

    pub fn clients(self) -> usize {
        match self {
            Self::OpenOrders { clients } | Self::LastOrders { clients } => clients,
            Self::Totals => 1,
            Self::IndexedPut | Self::UniquePut | Self::ClaimKey => CLIENTS_MAX,
        }
    }

    pub fn runs_on_peers(self) -> bool {
        self != Self::ClaimKey
    }

    /// Runs one round, in which each client starts operations for `time`.
    pub async fn run<S: System>(self, system: &S, orders: &Orders, time: Duration) -> Result<Round> {
        // Computing the expected sums must not count as the first operation's time.
        orders.totals();
        let began = Instant::now();
        let client_loop = async |client| {
            let mut latencies = Vec::new();
            while began.elapsed() < time {
                let sent = Instant::now();
                self.operate(system, orders, client).await?;
                latencies.push(sent.elapsed().as_secs_f64() * 1e3);
            }
            anyhow::Ok(latencies)
        };
        let latencies = try_join_all((0..self.clients()).map(client_loop)).await;
        let latencies = latencies.with_context(|| format!("{}: {}", S::NAME, self.name()))?.concat();
        let per_second = latencies.len() as f64 / began.elapsed().as_secs_f64();
        Ok(Round { per_second, median_ms: median(latencies) })
    }

    async fn operate(self, system: &impl System, orders: &Orders, client: usize) -> Result<()> {
        let number = orders.fresh_number();
        let email = || format!("{:x}.{number}@example.com", scatter(number));
        match self {
            Self::OpenOrders { .. } => check(&system.open_orders(client).await?, &orders.open_keys()),
            Self::LastOrders { .. } => {
                let (user, keys) = orders.user(number);
                check(&system.last_orders(client, &user).await?, &keys)
            }
            Self::Totals => check(&system.totals().await?, orders.totals()),
            Self::IndexedPut => system.put_order(client, &orders.order(number)).await,
            Self::UniquePut => system.put_user(client, number, &email()).await,
            Self::ClaimKey => system.put_user_and_claim(number, &email()).await,
        }
    }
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

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(f64::NAN)
}
