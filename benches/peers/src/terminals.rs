//! Runs the [workload derived from TPC-C](crate::tpcc) on one system.

use std::cell::Cell;
use std::time::Duration;

use anyhow::{Error, Result};
use clap::{Args, Parser};
use kritaclient::Client;
use serde_json::Value;

use crate::measure::serve_rounds;
use crate::postgresql::Cluster;
use crate::postgresql::tpcc::{Procedures, Variant};
use crate::tpcc::krita::Krita;
use crate::tpcc::{Benchmark, Database, Scale};

/// Load the warehouses, run a round for each line of input, and audit the data.
#[derive(Args, Debug)]
pub struct Options {
    #[command(flatten)]
    scale: Scale,
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=512))]
    terminals: u16,
}

#[derive(Parser)]
struct Round {
    #[arg(long)]
    seconds: u64,
    /// Use only this many of the terminals.
    #[arg(long)]
    terminals: Option<u16>,
    #[command(flatten)]
    variant: Variant,
}

impl Options {
    pub async fn serve_krita(&self, client: Client) -> Result<()> {
        self.serve(&Krita::new(client, "tpcc/".into(), self.scale), |_| {}).await
    }

    pub async fn serve_postgresql(&self, cluster: Cluster) -> Result<()> {
        let database = Procedures { cluster, variant: Cell::default() };
        self.serve(&database, |variant| database.variant.set(variant)).await
    }

    async fn serve(&self, database: &impl Database, select: impl Fn(Variant)) -> Result<()> {
        let mut benchmark =
            Benchmark::load(database, self.scale, self.terminals).await.map_err(Error::from_boxed)?;
        serve_rounds(async |Round { seconds, terminals, variant }| {
            select(variant);
            let terminals = terminals.unwrap_or(self.terminals);
            let results = benchmark.run(terminals, Duration::from_secs(seconds), usize::MAX).await;
            Ok(results.map_err(Error::from_boxed)?.into_iter().collect::<Value>())
        })
        .await?;
        // An audit between rounds would warm the caches, and prune PostgreSQL's pages outside the measured time.
        benchmark.audit().await.map_err(Error::from_boxed)
    }
}
