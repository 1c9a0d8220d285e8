//! The load generator for workloads that need PostgreSQL's driver. `benches/bench.py` starts the servers, and
//! runs one copy of this program for each system. Every result is checked.

#![allow(clippy::disallowed_methods, reason = "this program measures the real machine")]

#[allow(dead_code, reason = "krita-bench uses the rest")]
#[path = "../../load/src/accounts.rs"]
mod accounts;
mod checkout;
mod driver;
mod measure;
mod payments;
mod postgresql;
mod queries;
#[allow(dead_code, reason = "krita-bench uses the rest")]
#[path = "../../load/src/shop/mod.rs"]
mod shop;
mod terminals;
#[allow(dead_code, reason = "krita-bench uses the rest")]
#[path = "../../load/src/tpcc/mod.rs"]
mod tpcc;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, bail};
use clap::{Parser, Subcommand, ValueEnum};
use kritaclient::{Client, Profile};

use crate::postgresql::Cluster;
use crate::postgresql::queries::PostgreSql;

#[global_allocator]
static ALLOCATOR: krita_runtime::allocator::Allocator = krita_runtime::allocator::Allocator;

/// Run a workload on a cluster that `cargo xtask bench` has started.
#[derive(Parser, Debug)]
#[command(version = krita_version::VERSION)]
struct Options {
    /// Choose the database.
    #[arg(long, default_value = "krita")]
    target: Target,
    /// Connect to Krita with the profile in this directory.
    #[arg(long, default_value = ".")]
    profile: PathBuf,
    /// Connect to these nodes of PostgreSQL, the primary first.
    #[arg(long, value_delimiter = ',', required_if_eq("target", "postgresql"))]
    endpoints: Vec<String>,
    /// Use TLS with those nodes, and trust this CA certificate.
    #[arg(long)]
    ca: Option<PathBuf>,
    #[command(subcommand)]
    workload: Workload,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Target {
    Krita,
    Postgresql,
}

#[derive(Subcommand, Debug)]
enum Workload {
    Payments(payments::Run),
    Checkout(checkout::Options),
    Queries(queries::Options),
    Tpcc(terminals::Options),
    /// Send the commands on standard input through the Rust client.
    Driver,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let Options { target, profile, endpoints, ca, workload } = Options::parse();
    let krita = || anyhow::Ok(Profile::of_folder(&profile)?.options()?.timeout(Duration::from_secs(60)));
    let postgresql = || Cluster { primary: endpoints[0].clone(), ca: ca.clone() };
    match (workload, target) {
        (Workload::Driver, _) => driver::serve(krita()?).await,
        (Workload::Tpcc(run), Target::Krita) => run.serve_krita(Client::connect(krita()?).await?).await,
        (Workload::Tpcc(run), Target::Postgresql) => run.serve_postgresql(postgresql()).await,
        (Workload::Payments(_), Target::Krita) => bail!("cannot run payments on Krita: use krita-bench"),
        (Workload::Payments(run), Target::Postgresql) => run.measure(&postgresql()).await,
        (Workload::Checkout(run), Target::Krita) => run.serve_krita(krita()?).await,
        (Workload::Checkout(run), Target::Postgresql) => run.serve(&postgresql()).await,
        (Workload::Queries(run), Target::Krita) => run.serve(&Client::connect(krita()?).await?).await,
        (Workload::Queries(run), Target::Postgresql) => {
            run.serve(&PostgreSql::new(&postgresql(), run.typed).await?).await
        }
    }
}
