//! Compares Krita's queries and indexed writes with those of MongoDB and PostgreSQL.
//!
//! For each size, it starts all three systems on loopback, loads the same orders, and runs each workload on them in
//! turns. Every system acknowledges a write only after two nodes have flushed it, and every result is checked.
//!
//! With `--checkout` or `--matrix`, it instead runs a whole application; see [`checkout`] and [`matrix`].
//! With `--payments`, it runs one system for `cargo xtask compare`; see [`payments`].

#![allow(clippy::disallowed_methods, reason = "this program measures the real machine")]

#[allow(dead_code, reason = "krita-bench uses the rest")]
#[path = "../../../bin/bench/src/accounts.rs"]
mod accounts;
mod checkout;
mod krita;
mod matrix;
mod measure;
mod mongodb;
mod orders;
mod payments;
mod postgresql;
mod process;
#[allow(dead_code, reason = "krita-bench uses the rest")]
#[path = "../../../bin/bench/src/shop/mod.rs"]
mod shop;
mod system;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Error, Result};
use clap::{Parser, ValueEnum};
use tempfile::TempDir;

use crate::krita::{Krita, Setup};
use crate::measure::{Round, Workload};
use crate::mongodb::ReplicaSet;
use crate::mongodb::queries::MongoDb;
use crate::orders::Orders;
use crate::postgresql::Cluster;
use crate::postgresql::queries::PostgreSql;
use crate::system::System;

/// Compare Krita's queries, indexed writes or checkouts with those of MongoDB and PostgreSQL.
#[derive(Parser, Debug)]
struct Options {
    /// Load these numbers of orders, each into new clusters. The default is 1000000 with --checkout, and 10000 with
    /// --matrix.
    #[arg(long, value_delimiter = ',', default_value = "200000,2000000")]
    #[arg(value_parser = clap::value_parser!(u64).range(10_000..=99_999_999))]
    #[arg(default_value_ifs([("checkout", "true", "1000000"), ("matrix", "true", "10000")]))]
    orders: Vec<u64>,
    /// Report the median of this many rounds.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// Run each round for this many seconds. The default is 5 with --checkout, and 1 with --matrix.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u64).range(1..))]
    #[arg(default_value_ifs([("checkout", "true", "5"), ("matrix", "true", "1")]))]
    seconds: u64,
    /// Run this program as Krita's server.
    #[arg(long, default_value = "kritad", value_name = "PATH")]
    kritad: PathBuf,
    /// Run this program as MongoDB's server.
    #[arg(long, default_value = "mongod", value_name = "PATH")]
    mongod: PathBuf,
    /// Take initdb, pg_basebackup and postgres from this directory instead of PATH.
    #[arg(long, value_name = "FOLDER")]
    postgresql: Option<PathBuf>,
    /// Measure only Krita.
    #[arg(long)]
    krita_only: bool,
    /// Leave out this system.
    #[arg(long, value_name = "SYSTEM")]
    without: Option<Peer>,
    /// Run only these query and write workloads (comma-separated).
    #[arg(long, value_delimiter = ',', group = "mode")]
    workloads: Vec<Workload>,
    /// Instead, compare a whole application: checkouts, their jobs, and listings of orders.
    #[arg(long, group = "mode")]
    checkout: bool,
    /// Instead, run the checkout on Krita with each feature and each pair. kritactl must be next to kritad.
    #[arg(long, group = "mode", conflicts_with = "rounds")]
    matrix: bool,
    /// Limit the matrix to these features (comma-separated).
    #[arg(long, value_delimiter = ',', requires = "matrix")]
    features: Vec<matrix::Feature>,
    /// Limit the matrix to single features.
    #[arg(long, requires = "matrix")]
    no_pairs: bool,
    /// Check out with this many concurrent clients.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..=256))]
    clients: u16,
    /// Instead, start only this system, and run the payment workloads that `cargo xtask compare` writes to standard
    /// input.
    #[arg(long, value_name = "SYSTEM", conflicts_with_all = ["orders", "rounds", "seconds", "kritad", "krita_only"])]
    #[arg(group = "mode")]
    payments: Option<Peer>,
    /// Store the data in a temporary subdirectory of this directory. It must be on a disk.
    #[arg(long, default_value = "/var/tmp", value_name = "FOLDER")]
    directory: PathBuf,
    /// Use nine ports, starting with this one.
    #[arg(long, default_value_t = 20_480, value_parser = clap::value_parser!(u16).range(1024..65_000))]
    base_port: u16,
}

impl Options {
    fn time(&self) -> Duration {
        Duration::from_secs(self.seconds)
    }

    fn includes(&self, peer: Peer) -> bool {
        !self.krita_only && self.without != Some(peer)
    }

    fn selects(&self, workload: Workload) -> bool {
        self.workloads.is_empty() || self.workloads.contains(&workload)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
enum Peer {
    Mongodb,
    Postgresql,
}

/// The running systems.
struct Systems {
    krita: Krita,
    mongodb: Option<MongoDb>,
    postgresql: Option<PostgreSql>,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let options = Options::parse();
    if let Some(peer) = options.payments {
        return serve_payments(&options, peer).await;
    }
    for &count in &options.orders {
        if options.checkout {
            checkout::compare(&options, count).await.map_err(Error::from_boxed)?;
        } else if options.matrix {
            matrix::compare(&options, count, &options.features).await.map_err(Error::from_boxed)?;
        } else {
            compare(&options, Orders::new(count)).await?;
        }
    }
    Ok(())
}

async fn serve_payments(options: &Options, peer: Peer) -> Result<()> {
    let directory = temporary_directory(options)?;
    let (folder, port) = (directory.path(), options.base_port);
    match peer {
        Peer::Mongodb => {
            payments::serve(&ReplicaSet::start(&options.mongod, folder, port, None).await?).await
        }
        Peer::Postgresql => {
            payments::serve(&Cluster::start(options.postgresql.as_deref(), folder, port, None).await?).await
        }
    }
}

fn temporary_directory(options: &Options) -> Result<TempDir> {
    let directory = tempfile::Builder::new().prefix("krita-peers-").tempdir_in(&options.directory);
    directory.with_context(|| format!("cannot use {}", options.directory.display()))
}

/// Prints the table for one size.
async fn compare(options: &Options, orders: Orders) -> Result<()> {
    let directory = temporary_directory(options)?;
    let (folder, port) = (directory.path(), options.base_port);
    let krita = loaded(Krita::start(&options.kritad, folder, port, Setup::default()).await?, &orders).await?;
    if options.selects(Workload::LastOrdersInTag) {
        krita.load_tagged(&orders).await?;
    }
    let mut systems = Systems { krita, mongodb: None, postgresql: None };
    if options.includes(Peer::Mongodb) {
        let set = ReplicaSet::start(&options.mongod, folder, port + 3, None).await?;
        systems.mongodb = Some(loaded(MongoDb::new(set), &orders).await?);
    }
    if options.includes(Peer::Postgresql) {
        let cluster = Cluster::start(options.postgresql.as_deref(), folder, port + 6, None).await?;
        systems.postgresql = Some(loaded(PostgreSql::new(cluster).await?, &orders).await?);
    }

    println!("\n{} orders: operations per second, and median latency\n", orders.count());
    println!("| Workload | Clients | Krita | MongoDB | PostgreSQL |\n|---|--:|--:|--:|--:|");
    // The writes come last, because they change the results of the reads.
    systems.print_rows(options, &orders, &Workload::READS).await?;
    let costs =
        if options.workloads.is_empty() { systems.krita.query_costs(&orders).await? } else { String::new() };
    systems.print_rows(options, &orders, &Workload::WRITES).await?;
    println!("\n{costs}");
    Ok(())
}

async fn loaded<S: System>(system: S, orders: &Orders) -> Result<S> {
    let began = Instant::now();
    system.load(orders).await.with_context(|| format!("cannot load {}", S::NAME))?;
    eprintln!("{}: loaded and indexed in {:.1?}", S::NAME, began.elapsed());
    Ok(system)
}

impl Systems {
    async fn print_rows(&self, options: &Options, orders: &Orders, workloads: &[Workload]) -> Result<()> {
        for &workload in workloads.iter().filter(|&&workload| options.selects(workload)) {
            for &clients in workload.clients() {
                self.print_row(options, orders, workload, clients).await?;
            }
        }
        Ok(())
    }

    /// Runs the rounds of a workload, on each system in turn. The first round warms the caches, and is not counted.
    async fn print_row(
        &self,
        options: &Options,
        orders: &Orders,
        workload: Workload,
        clients: usize,
    ) -> Result<()> {
        let mut rounds: [Vec<Round>; 3] = Default::default();
        for round in 0..=options.rounds {
            let time = Duration::from_secs(if round == 0 { 1 } else { options.seconds });
            rounds[0].push(workload.run(&self.krita, orders, clients, time).await?);
            if let Some(mongodb) = self.mongodb.as_ref().filter(|_| workload.runs_on_peers()) {
                rounds[1].push(workload.run(mongodb, orders, clients, time).await?);
            }
            if let Some(postgresql) = self.postgresql.as_ref().filter(|_| workload.runs_on_peers()) {
                rounds[2].push(workload.run(postgresql, orders, clients, time).await?);
            }
        }
        let cells = rounds.map(|rounds| rounds.get(1..).map(measure::summary).unwrap_or_default());
        println!("| {} | {clients} | {} |", workload.name(), cells.join(" | "));
        Ok(())
    }
}
