//! Compares Krita's engine with RocksDB under the same workloads.
//!
//! ```text
//! cargo run --release -- documents --documents 5000000   # indexed JSON orders
//! cargo run --release -- amplification --csv space.csv   # write and space amplification
//! cargo run --release -- recovery --keys 1000000,10000000
//! cargo run --release -- memory --keys 1000000,10000000
//! cargo run --release -- cold-reads --keys 10000000
//! cargo run --release -- cold-scan
//! ```
//!
//! Every store gets the same keys, values and batches (`work`), the same memory (`--cache-mib`, `--memtable-mib`) and
//! one flush per batch. Each phase runs in its own process (`phase`), so that memory and I/O can be attributed to one
//! store. Run it on an idle machine: other processes affect the latencies and the device's counters.
//! `docs/internals/benchmarks.md` describes the method, and how to link a prebuilt RocksDB.

#![allow(clippy::disallowed_methods, reason = "this program measures the real machine")]

mod commands;
mod documents;
mod measure;
mod orders;
mod phase;
mod report;
mod run;
mod stores;
mod work;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, Parser, Subcommand};
use krita_runtime::allocator::Allocator;

use commands::Overwriting;
use run::Bench;
use stores::{Budget, Failure, StoreKind};
use work::{Values, Work};

// The same allocator as in `kritad`. RocksDB's C++ code uses the system allocator.
#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

/// Compare Krita's engine with RocksDB under the same workloads.
#[derive(Parser, Debug)]
#[command(version)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Measure a load, gets, overwrites, a scan and a prefix delete of JSON orders with two indexes.
    Documents {
        /// Stores to compare.
        #[arg(long, value_enum, value_delimiter = ',', default_values = DEFAULT_STORES)]
        stores: Vec<StoreKind>,
        /// The number of orders. Caches and memtables together get a tenth of their size.
        #[arg(long, default_value_t = 500_000, value_parser = clap::value_parser!(u64).range(10_000..=1_000_000_000))]
        documents: u64,
        /// The directory for the stores.
        #[arg(long, default_value = "target/comparison")]
        directory: PathBuf,
        /// Also write all results to this file, as JSON.
        #[arg(long)]
        json: Option<PathBuf>,
    },
    /// Measure write and space amplification under uniform overwrites.
    Amplification {
        #[command(flatten)]
        common: Common,
        /// Overwrites of each key, on average.
        #[arg(long, default_value_t = 4.0)]
        rounds: f64,
        /// Write the size on disk over time to this file.
        #[arg(long)]
        csv: Option<PathBuf>,
    },
    /// Measure the time until the first read, after a clean shutdown and after a kill.
    Recovery {
        #[command(flatten)]
        common: Common,
        /// Overwrites before the kill.
        #[arg(long, default_value_t = 100_000)]
        puts_before_kill: u64,
    },
    /// Measure resident memory per key.
    Memory {
        #[command(flatten)]
        common: Common,
        /// The number of reads before the second measurement.
        #[arg(long, default_value_t = 100_000)]
        gets: u64,
    },
    /// Measure the latency and I/O of reads with cold caches.
    ColdReads {
        #[command(flatten)]
        common: Common,
        /// The number of reads of existing keys, and of absent keys.
        #[arg(long, default_value_t = 10_000)]
        gets: u64,
    },
    /// Measure a full scan with cold caches.
    ColdScan {
        #[command(flatten)]
        common: Common,
        /// The average number of overwrites per key before the scan.
        #[arg(long, default_value_t = 1.0)]
        rounds: f64,
    },
    /// Run one phase of a command. Only the parent process uses this.
    #[command(hide = true)]
    Phase {
        /// The phase, in JSON.
        phase: String,
    },
}

#[derive(Args, Debug)]
struct Common {
    /// Stores to compare.
    #[arg(long, value_enum, value_delimiter = ',', default_values = DEFAULT_STORES)]
    stores: Vec<StoreKind>,
    /// Numbers of keys.
    #[arg(long, value_delimiter = ',', default_values_t = [1_000_000])]
    keys: Vec<u64>,
    /// Lengths of values in bytes.
    #[arg(long, value_delimiter = ',', default_values_t = [100])]
    value_bytes: Vec<usize>,
    /// Writes per flush in the measured phases.
    #[arg(long, default_value_t = 64)]
    batch: u64,
    /// Writes per flush during the initial load.
    #[arg(long, default_value_t = 1_000)]
    load_batch: u64,
    /// Cache of each store, in MiB.
    #[arg(long, default_value_t = 64)]
    cache_mib: u64,
    /// Memtables of each store that has them, in MiB.
    #[arg(long, default_value_t = 64)]
    memtable_mib: u64,
    /// The directory for the stores. It needs several times the size of the largest data set.
    #[arg(long, default_value = "target/comparison")]
    directory: PathBuf,
    /// Keep loaded stores for the next command with the same workload.
    #[arg(long)]
    keep: bool,
    /// Also write all results to this file, as JSON.
    #[arg(long)]
    json: Option<PathBuf>,
}

#[cfg(feature = "rocksdb")]
const DEFAULT_STORES: [&str; 2] = ["krita", "rocksdb"];
#[cfg(not(feature = "rocksdb"))]
const DEFAULT_STORES: [&str; 1] = ["krita"];

impl Common {
    fn bench(&self) -> Bench {
        Bench { directory: self.directory.clone(), stores: self.stores.clone(), keep: self.keep }
    }

    fn works(&self) -> Vec<Work> {
        let (values, batch, load_batch) = (Values::Random, self.batch, self.load_batch);
        let of = |keys: u64| {
            let work = move |&value_bytes: &usize| Work { keys, values, value_bytes, batch, load_batch };
            self.value_bytes.iter().map(work)
        };
        self.keys.iter().flat_map(|keys| of(*keys)).collect()
    }

    fn budget(&self) -> Budget {
        Budget { cache_bytes: self.cache_mib << 20, memtable_bytes: self.memtable_mib << 20 }
    }
}

fn run_command(command: Command) -> Result<(), Failure> {
    match command {
        Command::Documents { stores, documents, directory, json } => {
            commands::documents(&Bench { directory, stores, keep: false }, documents)?
                .publish(json.as_deref())
        }
        Command::Amplification { common, rounds, csv } => {
            let overwriting = Overwriting { rounds, samples_per_round: 50, csv };
            let report =
                commands::amplification(&common.bench(), &common.works(), common.budget(), &overwriting)?;
            report.publish(common.json.as_deref())
        }
        Command::Recovery { common, puts_before_kill } => {
            let (works, budget) = (common.works(), common.budget());
            let report = commands::recovery(&common.bench(), &works, budget, puts_before_kill)?;
            report.publish(common.json.as_deref())
        }
        Command::Memory { common, gets } => {
            let report = commands::memory(&common.bench(), &common.works(), common.budget(), gets)?;
            report.publish(common.json.as_deref())
        }
        Command::ColdReads { common, gets } => {
            let report = commands::cold_reads(&common.bench(), &common.works(), common.budget(), gets)?;
            report.publish(common.json.as_deref())
        }
        Command::ColdScan { common, rounds } => {
            let report = commands::cold_scan(&common.bench(), &common.works(), common.budget(), rounds)?;
            report.publish(common.json.as_deref())
        }
        Command::Phase { phase } => run::run_here(&serde_json::from_str(&phase)?),
    }
}

fn main() -> ExitCode {
    match run_command(Arguments::parse().command) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("krita-storage-comparison: {error}");
            ExitCode::FAILURE
        }
    }
}
