//! `cargo xtask compare`: Krita beside etcd, NATS and redis on this machine, each flushing before it acknowledges,
//! under the same loop (`krita-bench`), in runs that take turns, and one table of it all.
//!
//! Taking turns matters: a shared machine's speed drifts, and a drift must not look like a difference. Each figure is
//! the median of the rounds.

#![allow(clippy::disallowed_methods, reason = "it starts real servers in real folders")]

mod clusters;
mod hot_keys;
mod rows;
mod scenarios;
mod steady;

use std::path::{Path, PathBuf};

use clap::builder::ArgPredicate;
use clap::{Args, ValueEnum};
use krita_plot::color::{self, Color};

use crate::servers::{Bench, Load, Surroundings};
use clusters::Cluster;
use rows::{Case, Row};
use steady::{STRETCH_SECONDS, Steady, Stretch};

/// What is compared, and how.
#[derive(Args, Debug)]
pub(crate) struct Options {
    /// Numbers of clients.
    #[arg(long, value_delimiter = ',', default_value = "1,64,256",
        value_parser = clap::value_parser!(u32).range(1..=4096))]
    clients: Vec<u32>,
    /// Bytes of each value.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(16..=1_048_576))]
    value_size: u32,
    /// The duration of each run.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=3600))]
    seconds: u32,
    /// The output format.
    #[arg(short, long, value_enum, default_value_t = Output::Table)]
    output: Output,
    /// The number of runs per system.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=99))]
    rounds: u32,
    /// Instead, load each system for this many minutes and report its sustained throughput.
    #[arg(long, value_name = "MINUTES", conflicts_with_all = ["rounds", "seconds"],
        value_parser = clap::value_parser!(u32).range(1..=1440))]
    steady: Option<u32>,
    /// Instead, measure payments to one merchant and other contended workloads for up to five minutes, and print their
    /// ratios.
    #[arg(long, conflicts_with_all = ["steady", "rounds", "seconds", "clients", "operations", "keys"])]
    hot_keys: bool,
    /// Instead, measure these features on Krita and etcd, with the same settings in every round.
    #[arg(long, value_enum, value_delimiter = ',',
        conflicts_with_all = ["steady", "hot_keys", "seconds", "clients", "operations", "keys"])]
    features: Vec<scenarios::Feature>,
    /// With --steady: write one row per ten seconds to this file.
    #[arg(long, value_name = "FILE", requires = "steady")]
    csv: Option<PathBuf>,
    /// With --steady: write a chart to this PNG file.
    #[arg(long, value_name = "FILE", requires = "steady")]
    picture: Option<PathBuf>,
    /// The systems to compare.
    #[arg(
        long,
        value_delimiter = ',',
        value_enum,
        default_value = "krita,etcd,redis",
        default_value_if("hot_keys", "true", "krita,krita-grpc,krita-rest,etcd"),
        default_value_if("features", "sharding", "krita,krita-auto"),
        default_value_if("features", ArgPredicate::IsPresent, "krita,etcd")
    )]
    targets: Vec<Target>,
    /// Workloads of krita-bench.
    #[arg(long, value_delimiter = ',', default_value = "put,get")]
    operations: Vec<String>,
    /// Operations that each client has under way at once.
    #[arg(long, default_value_t = 1)]
    pipeline: u32,
    /// How many connections the clients share; one for each client without it.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=4096))]
    connections: Option<u32>,
    /// Repeat each run that has more clients than this over this many shared connections, as a row of its own. REST is
    /// left out: HTTP/1.1 needs a connection for each request in flight.
    #[arg(long, value_name = "CONNECTIONS", conflicts_with_all = ["connections", "steady", "hot_keys", "features"],
        value_parser = clap::value_parser!(u32).range(1..=4096))]
    also_shared: Option<u32>,
    /// How many keys there are.
    #[arg(long, default_value_t = 100_000)]
    keys: u32,
    /// Into how many shards Krita divides them: each is a Raft group of its own, where etcd and NATS have one for all.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u64).range(1..=4096))]
    shards: u64,
    /// Run Krita with automatic sharding, its default, instead of --shards.
    #[arg(long, conflicts_with_all = ["shards", "features"])]
    auto_shard: bool,
    #[command(flatten)]
    surroundings: Surroundings,
    /// etcd's program.
    #[arg(long, default_value = "etcd", value_name = "PATH")]
    etcd: PathBuf,
    /// NATS' program, 2.10 or newer: older ones cannot flush before they acknowledge.
    #[arg(long, default_value = "nats-server", value_name = "PATH")]
    nats: PathBuf,
    /// redis' program.
    #[arg(long, default_value = "redis-server", value_name = "PATH")]
    redis: PathBuf,
    /// The program of `benches/floor`.
    #[arg(long, default_value = "benches/floor/target/release/krita-floor", value_name = "PATH")]
    floor: PathBuf,
}

/// The systems to compare.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, ValueEnum)]
pub(crate) enum Target {
    /// Three nodes, by the native protocol.
    Krita,
    /// Three nodes, by gRPC.
    KritaGrpc,
    /// Three nodes, by REST.
    KritaRest,
    /// Three nodes with automatic sharding instead of --shards, by the native protocol.
    KritaAuto,
    /// Three nodes.
    Etcd,
    /// Three nodes, `sync_interval: always`.
    Nats,
    /// One node, `appendfsync always`.
    Redis,
    /// Three nodes that do nothing but what a durable put cannot do without (`benches/floor`).
    Floor,
}

impl Target {
    fn name(self) -> &'static str {
        match self {
            Self::Krita => "krita",
            Self::KritaGrpc => "krita-grpc",
            Self::KritaRest => "krita-rest",
            Self::KritaAuto => "krita-auto",
            Self::Etcd => "etcd",
            Self::Nats => "nats",
            Self::Redis => "redis",
            Self::Floor => "floor",
        }
    }

    fn color(self) -> Color {
        match self {
            Self::Krita => color::VERMILION,
            Self::KritaGrpc => color::ORANGE,
            Self::KritaRest => color::PURPLE,
            Self::KritaAuto => color::BLACK,
            Self::Etcd => color::BLUE,
            Self::Nats => color::GREEN,
            Self::Redis => color::SKY_BLUE,
            Self::Floor => color::GRAY,
        }
    }

    /// What krita-bench calls the protocol that it speaks.
    fn protocol(self) -> &'static str {
        match self {
            Self::Floor => Self::Redis.name(),
            Self::KritaAuto => Self::Krita.name(),
            Self::Krita | Self::KritaGrpc | Self::KritaRest | Self::Etcd | Self::Nats | Self::Redis => {
                self.name()
            }
        }
    }
}

/// The output format.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
enum Output {
    /// For people.
    Table,
    /// One JSON array of rows.
    Json,
}

/// Compares. False if anything failed; the reason has been printed.
pub(crate) fn run(root: &Path, options: &Options) -> bool {
    let done = match options.steady {
        None if options.hot_keys => hot_keys::measure(root, options).map(|rows| match options.output {
            Output::Table => hot_keys::print_table(&rows),
            Output::Json => println!("{}", hot_keys::json(&rows)),
        }),
        None if !options.features.is_empty() => {
            scenarios::measure(root, options).map(|rows| match options.output {
                Output::Table => scenarios::print_table(&rows),
                Output::Json => println!("{}", scenarios::json(&rows)),
            })
        }
        None => compare(root, options).map(|rows| match options.output {
            Output::Table => rows::print_table(&rows),
            Output::Json => println!("{}", rows::json(&rows)),
        }),
        Some(minutes) => compare_steadily(root, options, minutes).map(|all| match options.output {
            Output::Table => steady::print_table(&all),
            Output::Json => println!("{}", steady::json(&all)),
        }),
    };
    done.map_err(|reason| eprintln!("{reason}")).is_ok()
}

/// Writes the files that were asked for. It takes long until all have had their turn, and what there is should last.
fn keep(options: &Options, all: &[Steady]) -> Result<(), String> {
    options.csv.as_deref().map_or(Ok(()), |path| steady::write_csv(path, all))?;
    options.picture.as_deref().map_or(Ok(()), |path| draw(path, options, all))
}

fn draw(path: &Path, options: &Options, all: &[Steady]) -> Result<(), String> {
    let Options { keys, value_size, .. } = options;
    let png = steady::chart(&format!("{keys} keys, values of {value_size} B; all on one machine"), all)?;
    std::fs::write(path, png).map_err(|error| format!("cannot write {}: {error}", path.display()))
}

/// The databases with all their keys, and what loads them.
struct Loaded {
    directory: PathBuf,
    started: Vec<Cluster>,
    bench: Bench,
}

impl Loaded {
    /// Starts the databases, without keys.
    fn start(root: &Path, options: &Options) -> Result<Self, String> {
        let programs = options.surroundings.programs(root)?;
        let directory = options.surroundings.empty_directory(root, "compare")?;
        let started = clusters::start(&directory, &programs, options)?;
        let bench = Bench::new(&programs, &directory);
        Ok(Self { directory, started, bench })
    }

    fn new(root: &Path, options: &Options) -> Result<Self, String> {
        let loaded = Self::start(root, options)?;
        for cluster in &loaded.started {
            eprintln!("loading {}", cluster.target.name());
            loaded.bench.run(&cluster.servers, Load { loads: true, ..load(options, cluster) })?;
        }
        Ok(loaded)
    }

    /// Ends them and removes their data, which is of no use to anybody.
    fn end(self) {
        drop(self.started);
        let _erased = std::fs::remove_dir_all(&self.directory);
    }
}

fn load<'a>(options: &Options, cluster: &Cluster) -> Load<'a> {
    Load {
        target: cluster.target.protocol(),
        pipeline: options.pipeline,
        connections: options.connections,
        value_size: options.value_size.into(),
        keys: options.keys.into(),
        ..Load::new("get", 16)
    }
}

fn compare(root: &Path, options: &Options) -> Result<Vec<Row>, String> {
    let loaded = Loaded::new(root, options)?;
    let mut rows: Vec<Row> = Vec::new();
    for round in 1..=options.rounds {
        for operation in &options.operations {
            for clients in &options.clients {
                for (cluster, connections) in turns(options, &loaded.started, *clients) {
                    let (target, name) = (cluster.target, cluster.target.name());
                    eprintln!("round {round} of {}: {name} {operation}, {clients} clients", options.rounds);
                    let (count, seconds) = (u64::from(*clients), options.seconds);
                    let load =
                        Load { operation, clients: count, connections, seconds, ..load(options, cluster) };
                    let result = loaded.bench.run(&cluster.servers, load)?;
                    let case = Case { operation: operation.clone(), clients: *clients, connections, target };
                    rows::add(&mut rows, case, options.value_size, &result)?;
                }
            }
        }
    }
    loaded.end();
    Ok(rows)
}

/// The runs for one operation and number of clients: each cluster, with the number of connections that they share.
fn turns<'a>(options: &Options, clusters: &'a [Cluster], clients: u32) -> Vec<(&'a Cluster, Option<u32>)> {
    let mut turns: Vec<_> = clusters.iter().map(|cluster| (cluster, options.connections)).collect();
    if let Some(shared) = options.also_shared.filter(|shared| *shared < clients) {
        let sharing = clusters.iter().filter(|cluster| cluster.target != Target::KritaRest);
        turns.extend(sharing.map(|cluster| (cluster, Some(shared))));
    }
    turns
}

fn compare_steadily(root: &Path, options: &Options, minutes: u32) -> Result<Vec<Steady>, String> {
    let loaded = Loaded::new(root, options)?;
    let mut all = Vec::new();
    for operation in &options.operations {
        for clients in &options.clients {
            for cluster in &loaded.started {
                eprintln!("{minutes} min: {} {operation}, {clients} clients", cluster.target.name());
                let (count, seconds) = (u64::from(*clients), STRETCH_SECONDS);
                let load = Load { operation, clients: count, seconds, warm_up: 0, ..load(options, cluster) };
                let stretches = (0..minutes * 60 / STRETCH_SECONDS)
                    .map(|_| Stretch::of(&loaded.bench.run(&cluster.servers, load)?));
                let stretches = stretches.collect::<Result<_, String>>()?;
                let (operation, clients, target) = (operation.clone(), *clients, cluster.target);
                all.push(Steady { operation, clients, target, stretches });
                keep(options, &all)?;
            }
        }
    }
    loaded.end();
    Ok(all)
}
