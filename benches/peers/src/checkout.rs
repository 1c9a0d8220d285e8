//! Runs the [shop](crate::shop) on one system.

use std::time::Duration;

use anyhow::{Error, Result};
use clap::{Args, Parser};
use kritaclient::{Client, WatchOptions};
use serde_json::json;

use crate::measure::serve_rounds;
use crate::shop::krita::{KritaShop, Variant};
use crate::shop::order::MERCHANTS;
use crate::shop::{Application, Shop, Traffic};

/// The prefix of the shop's keys and tokens on Krita.
const PREFIX: &str = "shop/";

/// Load a shop, and run a round of checkouts for each line of input.
#[derive(Args, Debug)]
pub struct Options {
    #[arg(long)]
    orders: u64,
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=256))]
    clients: u16,
    /// Reuse a reference in 10% of the checkouts, which must be rejected.
    #[arg(long)]
    duplicates: bool,
    /// Watch the orders and the balances on Krita.
    #[arg(long)]
    watch: bool,
    #[command(flatten)]
    variant: Variant,
}

#[derive(Parser)]
struct Round {
    /// Pay only one merchant.
    #[arg(long)]
    hot: bool,
    /// Stripe the hot merchant's balance over this many accounts.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=MERCHANTS))]
    stripes: u64,
    /// Use this many clients from now on.
    #[arg(long)]
    clients: Option<usize>,
    #[arg(long)]
    seconds: f64,
}

impl Options {
    pub async fn serve_krita(&self, connection: kritaclient::Options) -> Result<()> {
        let client = Client::connect(connection.clone()).await?;
        let shop =
            KritaShop::open(connection, PREFIX.into(), self.variant).await.map_err(Error::from_boxed)?;
        tokio::select! {
            served = self.serve(&shop) => served,
            failed = watch(&client, "order/"), if self.watch => failed,
            failed = watch(&client, "balance/"), if self.watch => failed,
        }
    }

    /// Verifies the shop before the first round, and after the last.
    pub async fn serve(&self, shop: &impl Shop) -> Result<()> {
        let loaded = Application::load(shop, self.orders, self.clients.into()).await;
        let mut application = loaded.map_err(Error::from_boxed)?;
        // This reads every order, so it also warms the caches.
        application.verify().await.map_err(Error::from_boxed)?;
        serve_rounds(async |Round { hot, stripes, clients, seconds }| {
            if let Some(clients) = clients {
                application.set_clients(clients).await.map_err(Error::from_boxed)?;
            }
            // No index covers the merchant, so other merchants' accounts can serve as the stripes.
            let mut traffic =
                if hot { Traffic { merchants: stripes, ..Traffic::HOT } } else { Traffic::UNIFORM };
            traffic.duplicate_percent = if self.duplicates { 10 } else { 0 };
            let time = Duration::try_from_secs_f64(seconds)?;
            let round = application.run(traffic, time).await.map_err(Error::from_boxed)?;
            Ok(json!({
                "checkouts": round.latencies.len(),
                "per_second": round.per_second(),
                "elapsed_seconds": round.time.as_secs_f64(),
                "late_listings": round.late_listings,
                "p99_ms": round.p99_ms(),
                "timeline": round.timeline,
            }))
        })
        .await?;
        application.verify().await.map_err(Error::from_boxed)
    }
}

/// Receives changes until the watch fails.
async fn watch(client: &Client, keys: &str) -> Result<()> {
    let mut watch = client.watch(WatchOptions::prefix(format!("{PREFIX}{keys}"))).await?;
    loop {
        watch.next_page().await?;
    }
}
