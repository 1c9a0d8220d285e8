//! The `tpcc` scenario: loads, runs, audits and deletes the [workload derived from TPC-C](crate::tpcc).

use std::time::Duration;

use kritaclient::Client;

use super::{Results, fresh_prefix};
use crate::shop::Result;
use crate::tpcc::krita::Krita;
use crate::tpcc::{Benchmark, Scale};

/// A failed transaction ends the run, so a slow one gets time to finish.
const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(clap::Args, Debug)]
#[group(id = "tpcc")]
pub(super) struct Options {
    #[command(flatten)]
    scale: Scale,
    /// Spread this many terminals over the warehouses.
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u16).range(1..=10_000))]
    terminals: u16,
    /// Start transactions for this many seconds.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    seconds: u64,
    /// Stop each terminal early, after this many transactions.
    #[arg(long)]
    transactions: Option<usize>,
}

pub(super) async fn run(connection: kritaclient::Options, options: &Options) -> Result<Results> {
    let client = Client::connect(connection.timeout(TIMEOUT)).await?;
    let database = Krita::new(client, fresh_prefix("tpcc")?, options.scale);
    let mut benchmark = Benchmark::load(&database, options.scale, options.terminals).await?;
    let limit = options.transactions.unwrap_or(usize::MAX);
    let results = benchmark.run(options.terminals, Duration::from_secs(options.seconds), limit).await?;
    benchmark.audit().await?;
    database.remove().await?;
    Ok(results)
}
