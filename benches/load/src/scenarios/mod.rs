//! Scenarios that measure more than single puts and gets: watches, locks, expiry, queries, queues, scans and splits.
//!
//! Each runs on one thread, so that the times at which different clients see one event are comparable. Krita is reached
//! through its client library, and etcd through its gRPC API.

mod checkout;
mod database;
mod handover;
mod locality;
mod mass_expiry;
mod noisy_tenant;
mod probes;
mod queries;
mod queue;
mod scans;
mod split;
mod tpcc;
mod watch;

use std::io::{Write as _, stdout};
use std::time::Duration;

use clap::{Parser, Subcommand, ValueEnum};
use hdrhistogram::Histogram;
use krita_cli::connection::ConnectionArguments;
use serde_json::{Map, Value};

pub(crate) use self::database::Database;
use self::database::Krita;
use crate::arguments::Output;
use crate::servers::Servers;
use crate::targets::etcd::Etcd;
use crate::targets::{ClientSettings, on_tokio};
use crate::{Failure, report};

/// Measure watches, locks, expiry, queries, queues, scans, hash tags, splits, rates or checkouts.
#[derive(Parser, Debug)]
#[command(name = "krita-bench")]
pub struct Arguments {
    #[command(subcommand)]
    scenario: Scenario,
}

#[derive(Subcommand, Debug)]
enum Scenario {
    /// Measure the latency and throughput of watches, and their cost to writers.
    Watch(WithTarget<watch::Options>),
    /// Measure how fast a lock reaches the next waiter, after a release and after its holder has died.
    LockHandover(WithTarget<handover::Options>),
    /// Let many keys expire at once, and measure the latency of other requests and the disk space. Krita only.
    MassExpiry(WithTarget<mass_expiry::Options>),
    /// Load JSON documents, and measure queries with and without an index. Krita only.
    Queries(WithTarget<queries::Options>),
    /// Measure how fast workers send, receive and acknowledge jobs, or the cost of a receive. Krita and NATS only.
    Queue(WithTarget<queue::Options>),
    /// Measure prefix scans with a limit of ten, by shard and by slice as older clients send them. Krita only.
    Scans(WithTarget<scans::Options>),
    /// Measure transfers and scans inside a hash tag and across shards, and the cost of batches. Krita only.
    Locality(WithTarget<locality::Options>),
    /// Fill one shard, and measure the latency of puts before and while it splits. Krita only.
    Split(WithTarget<split::Options>),
    /// Measure a workload derived from TPC-C, and check its consistency conditions. Krita only.
    Tpcc(WithTarget<tpcc::Options>),
    /// Measure a tenant's latency beside another that floods the cluster, without and with a rate. Krita only.
    NoisyTenant(WithTarget<noisy_tenant::Options>),
    /// Measure a whole application: checkouts, their jobs, and listings of orders. Krita only.
    Checkout(WithTarget<checkout::Options>),
}

#[derive(clap::Args, Debug)]
struct WithTarget<O: clap::Args> {
    #[command(flatten)]
    options: O,
    #[command(flatten)]
    common: Common,
}

#[derive(clap::Args, Debug)]
struct Common {
    /// Choose the database to test.
    #[arg(long, value_enum, default_value_t = System::Krita)]
    target: System,
    /// Connect to these etcd or NATS nodes (comma-separated).
    #[arg(long, value_delimiter = ',', value_name = "HOST:PORT")]
    #[arg(required_if_eq_any([("target", "etcd"), ("target", "nats")]))]
    endpoints: Vec<String>,
    /// Report the CPU, memory and disk use of these server processes.
    #[arg(long, value_delimiter = ',')]
    server_pids: Vec<u32>,
    /// Choose the output format.
    #[arg(short, long, value_enum, default_value_t = Output::Table)]
    output: Output,
    // Last, because its help heading also applies to every field after it.
    #[command(flatten)]
    connection: ConnectionArguments,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
enum System {
    /// Krita over its native protocol.
    Krita,
    /// etcd over gRPC.
    Etcd,
    /// NATS JetStream, for the queue scenario.
    Nats,
}

/// Results by name. Each name ends with the result's unit.
type Results = Vec<(&'static str, f64)>;

/// Whether the first word of a command line names a scenario, and not a workload.
pub fn is_scenario(word: &str) -> bool {
    Scenario::has_subcommand(word)
}

/// Runs a scenario and prints its results.
///
/// # Errors
/// The database cannot be reached, or has broken a guarantee.
pub fn run(arguments: &Arguments) -> Result<(), Failure> {
    let (Scenario::Watch(WithTarget { common, .. })
    | Scenario::LockHandover(WithTarget { common, .. })
    | Scenario::MassExpiry(WithTarget { common, .. })
    | Scenario::Queries(WithTarget { common, .. })
    | Scenario::Queue(WithTarget { common, .. })
    | Scenario::Scans(WithTarget { common, .. })
    | Scenario::Tpcc(WithTarget { common, .. })
    | Scenario::Locality(WithTarget { common, .. })
    | Scenario::NoisyTenant(WithTarget { common, .. })
    | Scenario::Checkout(WithTarget { common, .. })
    | Scenario::Split(WithTarget { common, .. })) = &arguments.scenario;
    let results = on_tokio(async {
        let servers = Servers { pids: common.server_pids.clone(), device: None };
        match common.target {
            System::Krita => measure(Krita::connect(&common.connection).await?, arguments, &servers).await,
            System::Nats => {
                let Scenario::Queue(scenario) = &arguments.scenario else {
                    return Err(Failure::new("only the queue scenario supports NATS"));
                };
                queue::run_on_nats(&common.endpoints, &scenario.options, &servers).await
            }
            System::Etcd => {
                let settings = ClientSettings::of_endpoints(&common.endpoints);
                measure(Etcd::connect(&settings, settings.nodes.len() as u32, 0).await?, arguments, &servers)
                    .await
            }
        }
    })?;
    let mut out = stdout();
    report::printed(match common.output {
        Output::Table => {
            results.iter().try_for_each(|(name, value)| writeln!(out, "{name:<32}{value:>14.2}"))
        }
        Output::Json => {
            let fields = results.into_iter().map(|(name, value)| (name.to_owned(), value.into()));
            writeln!(out, "{}", Value::Object(fields.collect::<Map<_, _>>()))
        }
    })
}

async fn measure(
    database: impl Database,
    arguments: &Arguments,
    servers: &Servers,
) -> Result<Results, Failure> {
    let krita = || database.krita().ok_or_else(|| Failure::new("this scenario supports only Krita"));
    match &arguments.scenario {
        Scenario::Watch(scenario) => watch::run(&database, &scenario.options, servers).await,
        Scenario::LockHandover(scenario) => handover::run(&database, &scenario.options).await,
        Scenario::MassExpiry(scenario) => mass_expiry::run(krita()?, &scenario.options).await,
        Scenario::Queries(scenario) => queries::run(krita()?, &scenario.options, servers).await,
        Scenario::Queue(scenario) => queue::run(krita()?, &scenario.options, servers).await,
        Scenario::Scans(scenario) => {
            let client = krita()?;
            let settings = ClientSettings::of(&scenario.common.connection.target()?.options()?);
            scans::run(client, settings, &scenario.options, servers).await
        }
        Scenario::Locality(scenario) => locality::run(krita()?, &scenario.options, servers).await,
        Scenario::Tpcc(scenario) => {
            krita()?;
            let connection = scenario.common.connection.target()?.options()?;
            tpcc::run(connection, &scenario.options).await.map_err(|error| Failure::new(error.to_string()))
        }
        Scenario::Split(scenario) => split::run(krita()?, &scenario.options).await,
        Scenario::Checkout(scenario) => {
            krita()?;
            let connection = scenario.common.connection.target()?.options()?;
            checkout::run(connection, &scenario.options)
                .await
                .map_err(|error| Failure::new(error.to_string()))
        }
        Scenario::NoisyTenant(scenario) => {
            noisy_tenant::run(krita()?, scenario.common.connection.target()?.options()?, &scenario.options)
                .await
        }
    }
}

/// A key prefix that no earlier run has used.
fn fresh_prefix(name: &str) -> Result<String, Failure> {
    let number = getrandom::u32()?;
    Ok(format!("bench/{name}/{number:08x}/"))
}

/// A distribution of durations.
struct Latencies(Histogram<u64>);

impl Default for Latencies {
    fn default() -> Self {
        Self(Histogram::new(3).expect("three significant digits are supported"))
    }
}

impl Latencies {
    fn record(&mut self, duration: Duration) {
        self.0.record(duration.as_micros() as u64).expect("the histogram grows");
    }

    fn count(&self) -> f64 {
        self.0.len() as f64
    }

    fn quantile_ms(&self, quantile: f64) -> f64 {
        self.0.value_at_quantile(quantile) as f64 / 1_000.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::arguments::Named;
    use crate::workload::Workload;

    #[test]
    fn scenario_names_differ_from_workload_names() {
        assert!(
            ["watch", "lock-handover", "mass-expiry", "queries", "queue", "scans", "locality", "split"]
                .into_iter()
                .all(is_scenario)
        );
        assert!(!Workload::value_variants().iter().any(|workload| is_scenario(&workload.name())));
    }

    #[test]
    fn clap_definition_is_valid() {
        <Arguments as clap::CommandFactory>::command().debug_assert();
    }

    #[test]
    fn etcd_requires_endpoints() {
        let parse = |line: &str| Arguments::try_parse_from(line.split(' ')).map(drop);
        assert!(parse("krita-bench watch --target etcd").is_err());
        assert!(parse("krita-bench watch --target etcd --endpoints localhost:2379").is_ok());
    }
}
