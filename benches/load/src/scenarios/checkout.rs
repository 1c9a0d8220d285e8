//! The `checkout` scenario: runs the [shop](crate::shop) with uniform merchants, and then with a hot one.
//!
//! To compare cluster sizes, the benchmark driver runs one process for each cluster, and starts their rounds together.

use std::io::{Write as _, stdin, stdout};
use std::time::Duration;

use serde_json::json;

use super::{Results, fresh_prefix};
use crate::shop::krita::{KritaShop, Variant};
use crate::shop::{Application, Result, Traffic};

const CLIENTS: usize = 64;
const CLIENTS_PER_WORKER: usize = 16;

#[derive(clap::Args, Debug)]
#[group(id = "checkout")]
pub(super) struct Options {
    /// Load this many orders first.
    #[arg(long, default_value_t = 20_000, value_parser = clap::value_parser!(u64).range(1_000..=99_999_999))]
    orders: u64,
    /// Measure uniform merchants and a hot merchant for this many seconds each.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=3_600))]
    seconds: u64,
    /// Run a round with this many clients for each line of input, without listings.
    #[arg(long, hide = true, value_name = "CLIENTS", value_parser = clap::value_parser!(u16).range(1..))]
    serve_rounds: Option<u16>,
}

pub(super) async fn run(connection: kritaclient::Options, options: &Options) -> Result<Results> {
    if let Some(clients) = options.serve_rounds {
        return serve_rounds(connection, options.orders, clients.into()).await.map(|()| Vec::new());
    }
    let shop = KritaShop::open(connection, fresh_prefix("shop")?, Variant::default()).await?;
    let mut application = Application::load(&shop, options.orders, CLIENTS).await?;
    let time = Duration::from_secs(options.seconds);
    let uniform = application.run(Traffic::UNIFORM, time).await?;
    let hot = application.run(Traffic::HOT, time).await?;
    application.verify().await?;
    shop.remove().await?;
    Ok(vec![
        ("uniform_per_second", uniform.per_second()),
        ("uniform_p99_ms", uniform.p99_ms()),
        ("hot_per_second", hot.per_second()),
        ("hot_p99_ms", hot.p99_ms()),
    ])
}

/// Prints `ready`. Then reads the seconds of a round from each line of input, and prints its result as JSON.
async fn serve_rounds(connection: kritaclient::Options, orders: u64, clients: usize) -> Result<()> {
    let shop = KritaShop::open(connection, fresh_prefix("shop")?, Variant::default()).await?;
    let mut application = Application::load(&shop, orders, clients).await?;
    application.set_workers(clients.div_ceil(CLIENTS_PER_WORKER)).await?;
    writeln!(stdout(), "ready")?;
    // Read on another thread, so that the clients keep their connections alive between rounds.
    while let Some(line) = tokio::task::spawn_blocking(|| stdin().lines().next()).await? {
        let time = Duration::try_from_secs_f64(line?.parse()?)?;
        let round = application.run(Traffic { has_listings: false, ..Traffic::UNIFORM }, time).await?;
        writeln!(
            stdout(),
            "{}",
            json!({ "operations": round.latencies.len(), "ops_per_second": round.per_second() })
        )?;
    }
    application.verify().await
}
