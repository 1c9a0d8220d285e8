//! `cargo xtask compare`: benchmarks Krita, etcd, NATS, Redis, MongoDB and PostgreSQL on this machine, and prints
//! the results. Every database flushes a write before it acknowledges it.
//!
//! The databases take turns in each round, so that a drift in a shared machine's speed does not look like a difference
//! between them. Each result is the median of the rounds.

#![allow(clippy::disallowed_methods, reason = "it starts real servers in real folders")]

mod cases;
mod clusters;
mod hot_keys;
mod peers;
mod report;
mod rows;
mod scenarios;

use std::path::{Path, PathBuf};

use clap::builder::ArgPredicate;
use clap::{Args, ValueEnum};
use serde_json::Value;

use crate::servers::{Bench, Load, ServerOptions};
use clusters::{Cluster, Database};
use peers::PeerOptions;
use rows::{Case, Row};

/// The number of fixed shards that automatic sharding is compared with, unless `--shards` is set.
const SHARDS_BESIDE_AUTO: u64 = 64;

/// The targets of `--report`.
const REPORT_TARGETS: &str =
    "krita,krita-grpc,krita-grpc-hints,krita-rest,krita-rest-hints,etcd,mongodb,postgresql";

/// The options of `cargo xtask compare`.
#[derive(Args, Debug)]
pub(crate) struct Options {
    /// Numbers of clients.
    #[arg(long, value_delimiter = ',', default_value = "1,64,256",
        value_parser = clap::value_parser!(u32).range(1..=4096))]
    clients: Vec<u32>,
    /// Bytes of each value.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(16..=1_048_576))]
    value_size: u32,
    /// The duration of each run (1 with --report).
    #[arg(long, default_value_t = 5, default_value_if("report", "true", "1"),
        value_parser = clap::value_parser!(u32).range(1..=3600))]
    seconds: u32,
    /// The output format.
    #[arg(short, long, value_enum, default_value_t = Output::Table)]
    output: Output,
    /// The number of runs per system (5 with --report).
    #[arg(long, default_value_t = 3, default_value_if("report", "true", "5"),
        value_parser = clap::value_parser!(u32).range(1..=99))]
    rounds: u32,
    /// Instead, measure payments to one merchant and other contended workloads for up to five minutes, and print their
    /// ratios.
    #[arg(long, conflicts_with_all = ["rounds", "seconds", "clients", "operations", "keys"])]
    hot_keys: bool,
    /// Instead, measure these features on Krita and etcd or NATS, with the same settings in every round.
    #[arg(long, value_enum, value_delimiter = ',',
        conflicts_with_all = ["hot_keys", "seconds", "clients", "operations", "keys"])]
    features: Vec<scenarios::Feature>,
    /// Instead, measure the main tables of the performance page in under ten minutes, and print them as Markdown.
    #[arg(long, conflicts_with_all = [
        "hot_keys", "features", "clients", "operations", "pipeline", "connections", "also_shared"
    ])]
    report: bool,
    /// The systems to compare.
    #[arg(
        long,
        value_delimiter = ',',
        value_enum,
        default_value = "krita,etcd,redis",
        default_value_if("report", "true", REPORT_TARGETS),
        default_value_if("hot_keys", "true", "krita,krita-grpc,krita-rest,etcd"),
        default_value_if("features", "queues", "krita-auto,nats"),
        default_value_if("features", "sharding", "krita,krita-auto"),
        default_value_if("features", ArgPredicate::IsPresent, "krita,etcd")
    )]
    targets: Vec<Target>,
    /// Workloads of krita-bench.
    #[arg(long, value_delimiter = ',', default_value = "put,get")]
    operations: Vec<String>,
    /// The number of operations that each client has in flight.
    #[arg(long, default_value_t = 1)]
    pipeline: u32,
    /// The number of connections that the clients share (default: one per client).
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=4096))]
    connections: Option<u32>,
    /// Repeat each run that has more clients than this over this many shared connections, as a row of its own. REST,
    /// MongoDB and PostgreSQL are left out: they need a connection for each request in flight.
    #[arg(long, value_name = "CONNECTIONS", conflicts_with_all = ["connections", "hot_keys", "features"],
        value_parser = clap::value_parser!(u32).range(1..=4096))]
    also_shared: Option<u32>,
    /// The number of keys.
    #[arg(long, default_value_t = 100_000)]
    keys: u32,
    /// Give Krita this fixed number of shards (default: automatic sharding, or 64 beside the target krita-auto).
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=4096))]
    shards: Option<u64>,
    /// Run Krita with automatic sharding, even beside the target krita-auto.
    #[arg(long, conflicts_with_all = ["shards", "features"])]
    auto_shard: bool,
    #[command(flatten)]
    server_options: ServerOptions,
    /// The path of etcd.
    #[arg(long, default_value = "etcd", value_name = "PATH")]
    etcd: PathBuf,
    /// The path of nats-server 2.10 or newer. Older versions cannot flush before they acknowledge.
    #[arg(long, default_value = "nats-server", value_name = "PATH")]
    nats: PathBuf,
    /// The path of redis-server.
    #[arg(long, default_value = "redis-server", value_name = "PATH")]
    redis: PathBuf,
    #[command(flatten)]
    peer_options: PeerOptions,
}

impl Options {
    /// Returns Krita's number of shards; `None` for automatic sharding.
    fn fixed_shards(&self) -> Option<u64> {
        let is_beside_auto = self.targets.contains(&Target::KritaAuto) && !self.auto_shard;
        self.shards.or(is_beside_auto.then_some(SHARDS_BESIDE_AUTO))
    }

    /// Checks that MongoDB and PostgreSQL get only workloads that they can run.
    fn check_peers(&self) -> Result<(), String> {
        let Some(peer) = self.targets.iter().find(|target| target.is_peer()) else { return Ok(()) };
        let are_payments = self.operations.iter().all(|it| peers::WORKLOADS.contains(&it.as_str()));
        if !self.report && !are_payments {
            let workloads = peers::WORKLOADS.join(",");
            return Err(format!(
                "the target {} requires --report, or --operations from {workloads}",
                peer.name()
            ));
        }
        if self.pipeline != 1 || self.connections.is_some() {
            return Err(format!("cannot use --pipeline or --connections with the target {}", peer.name()));
        }
        Ok(())
    }
}

/// The systems to compare.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, ValueEnum)]
pub(crate) enum Target {
    /// Three nodes, by the native protocol.
    Krita,
    /// Three nodes, by gRPC.
    KritaGrpc,
    /// The same, following routing hints.
    KritaGrpcHints,
    /// Three nodes, by REST.
    KritaRest,
    /// The same, following routing hints.
    KritaRestHints,
    /// Three nodes with automatic sharding instead of --shards, by the native protocol.
    KritaAuto,
    /// Three nodes.
    Etcd,
    /// Three nodes, `sync_interval: always`.
    Nats,
    /// One node, `appendfsync always`.
    Redis,
    /// A replica set of three members, with journaled majority commits. Payment workloads only.
    Mongodb,
    /// A primary and two standbys, with serializable transactions and quorum commit. Payment workloads only.
    Postgresql,
}

impl Target {
    fn name(self) -> &'static str {
        match self {
            Self::Krita => "krita",
            Self::KritaGrpc => "krita-grpc",
            Self::KritaGrpcHints => "krita-grpc-hints",
            Self::KritaRest => "krita-rest",
            Self::KritaRestHints => "krita-rest-hints",
            Self::KritaAuto => "krita-auto",
            Self::Etcd => "etcd",
            Self::Nats => "nats",
            Self::Redis => "redis",
            Self::Mongodb => "mongodb",
            Self::Postgresql => "postgresql",
        }
    }

    /// The value of krita-bench's `--target`.
    fn protocol(self) -> &'static str {
        match self {
            Self::KritaAuto => Self::Krita.name(),
            Self::KritaGrpc | Self::KritaGrpcHints => Self::KritaGrpc.name(),
            Self::KritaRest | Self::KritaRestHints => Self::KritaRest.name(),
            Self::Krita | Self::Etcd | Self::Nats | Self::Redis | Self::Mongodb | Self::Postgresql => {
                self.name()
            }
        }
    }

    /// Returns the target whose servers this one uses: all of Krita's protocols share one cluster.
    fn database(self) -> Self {
        let is_protocol =
            matches!(self, Self::KritaGrpc | Self::KritaGrpcHints | Self::KritaRest | Self::KritaRestHints);
        if is_protocol { Self::Krita } else { self }
    }

    /// Whether `benches/peers` runs the target.
    fn is_peer(self) -> bool {
        matches!(self, Self::Mongodb | Self::Postgresql)
    }
}

/// The output format.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
enum Output {
    /// A human-readable table.
    Table,
    /// One JSON array of rows.
    Json,
}

/// Runs the comparison. On failure, prints the reason and returns false.
pub(crate) fn run(root: &Path, options: &Options) -> bool {
    let done = if options.report {
        report::measure(root, options).map(|rows| match options.output {
            Output::Table => println!("{}", report::markdown(&rows)),
            Output::Json => println!("{}", cases::json(&rows, report::ratios())),
        })
    } else if options.hot_keys {
        hot_keys::measure(root, options).map(|rows| match options.output {
            Output::Table => hot_keys::print_table(&rows),
            Output::Json => println!("{}", cases::json(&rows, hot_keys::ratios())),
        })
    } else if !options.features.is_empty() {
        scenarios::measure(root, options).map(|rows| match options.output {
            Output::Table => scenarios::print_table(&rows),
            Output::Json => println!("{}", scenarios::json(&rows)),
        })
    } else {
        compare(root, options).map(|rows| match options.output {
            Output::Table => rows::print_table(&rows),
            Output::Json => println!("{}", rows::json(&rows)),
        })
    };
    done.map_err(|reason| eprintln!("{reason}")).is_ok()
}

/// The running databases, and the load generator.
struct Comparison {
    directory: PathBuf,
    started: Vec<Cluster>,
    bench: Bench,
}

impl Comparison {
    /// Starts the databases, without keys.
    fn start(root: &Path, options: &Options) -> Result<Self, String> {
        options.check_peers()?;
        let programs = options.server_options.programs(root)?;
        let directory = options.server_options.empty_directory(root, "compare")?;
        let started = clusters::start(root, &directory, &programs, options)?;
        let bench = Bench::new(&programs, &directory);
        Ok(Self { directory, started, bench })
    }

    fn new(root: &Path, options: &Options) -> Result<Self, String> {
        let comparison = Self::start(root, options)?;
        // MongoDB and PostgreSQL create their accounts in their first run.
        for cluster in comparison.started.iter().filter(|cluster| !cluster.target.is_peer()) {
            eprintln!("loading {}", cluster.target.name());
            comparison.run(cluster, Load { loads: true, ..load(options, cluster) })?;
        }
        Ok(comparison)
    }

    /// Runs a workload, and returns its results.
    fn run(&self, cluster: &Cluster, load: Load<'_>) -> Result<Value, String> {
        match &cluster.database {
            Database::Servers(servers) => self.bench.run(servers, load),
            Database::Peer(peer) => peer.run(load),
        }
    }

    /// Stops the databases and deletes their data.
    fn end(self) {
        drop(self.started);
        let _erased = std::fs::remove_dir_all(&self.directory);
    }
}

fn load<'a>(options: &Options, cluster: &Cluster) -> Load<'a> {
    Load {
        target: cluster.target.protocol(),
        follows_hints: matches!(cluster.target, Target::KritaGrpcHints | Target::KritaRestHints),
        pipeline: options.pipeline,
        connections: options.connections,
        value_size: options.value_size.into(),
        keys: options.keys.into(),
        ..Load::new("get", 16)
    }
}

fn compare(root: &Path, options: &Options) -> Result<Vec<Row>, String> {
    let comparison = Comparison::new(root, options)?;
    let mut rows: Vec<Row> = Vec::new();
    for round in 1..=options.rounds {
        for operation in &options.operations {
            for clients in &options.clients {
                for (cluster, connections) in turns(options, &comparison.started, *clients) {
                    let (target, name) = (cluster.target, cluster.target.name());
                    eprintln!("round {round} of {}: {name} {operation}, {clients} clients", options.rounds);
                    let (count, seconds) = (u64::from(*clients), options.seconds);
                    let load =
                        Load { operation, clients: count, connections, seconds, ..load(options, cluster) };
                    let result = comparison.run(cluster, load)?;
                    let case = Case { operation: operation.clone(), clients: *clients, connections, target };
                    rows::add(&mut rows, case, options.value_size, &result)?;
                }
            }
        }
    }
    comparison.end();
    Ok(rows)
}

/// Returns the runs for one operation and number of clients. Each run is a cluster, with the number of connections that
/// its clients share.
fn turns<'a>(options: &Options, clusters: &'a [Cluster], clients: u32) -> Vec<(&'a Cluster, Option<u32>)> {
    let mut turns: Vec<_> = clusters.iter().map(|cluster| (cluster, options.connections)).collect();
    if let Some(shared) = options.also_shared.filter(|shared| *shared < clients) {
        let can_share = |target: Target| target.protocol() != Target::KritaRest.name() && !target.is_peer();
        let sharing = clusters.iter().filter(|cluster| can_share(cluster.target));
        turns.extend(sharing.map(|cluster| (cluster, Some(shared))));
    }
    turns
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    fn parse(words: &str) -> Options {
        #[derive(Parser)]
        struct Command {
            #[command(flatten)]
            options: Options,
        }
        Command::parse_from(["compare"].into_iter().chain(words.split_whitespace())).options
    }

    #[test]
    fn shards_are_automatic_unless_they_are_the_subject() {
        let shards = ["", "--auto-shard", "--report", "--shards 8", "--features sharding"];
        assert_eq!(shards.map(|words| parse(words).fixed_shards()), [None, None, None, Some(8), Some(64)]);
    }

    #[test]
    fn peers_run_only_payments() {
        let check = |words: &str| parse(&format!("--targets krita,mongodb {words}")).check_peers().is_ok();
        assert!(check("--report") && check("--operations transfer,pay"));
        assert!(!check("") && !check("--hot-keys") && !check("--operations pay --pipeline 2"));
    }
}
