//! Development tasks: `cargo xtask test`, `lint`, `simulate`, `counts`, `planted`, `bless`, `proto`, `bench`,
//! `fuzz`, `production`, `package`, `set-version` and `release`.
//!
//! The tasks need cargo and a C compiler; `planted` also needs git, and `bench` and `production` need Python. This
//! crate uses the database's crates only through their directories and commands, so it builds without compiling them.

mod bench;
mod bless;
mod book;
mod changed;
mod counts;
mod fuzz;
mod long;
mod minimum_rust;
mod nextest;
mod package;
mod planted;
mod production;
mod release;
mod safety;
mod simulate;
mod slice;
mod steps;
mod suites;
mod table;
mod test;
mod version;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Parser, Subcommand};

use simulate::Seeds;

/// Run Krita's development tasks.
#[derive(Parser, Debug)]
#[command(name = "cargo xtask")]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Test Raft, storage, the node, simulated and real clusters, and the Rust and Python clients.
    Test(test::Options),
    /// Check the format, and run clippy.
    Lint,
    /// Regenerate the golden files, the generated pages and code, and the recorded costs.
    Bless(bless::Options),
    /// Build the manual and the API references as a site in target/book.
    Book(book::Options),
    /// Regenerate the types of `krita-proto` from its .proto files.
    Proto,
    /// Start databases on this machine, and run a benchmark on them. `compare` and `backup` are short for two of these.
    Bench(bench::Options),
    /// Benchmark Krita, etcd, NATS, Redis and PostgreSQL in turn on this machine, and print the results.
    Compare(bench::Options),
    /// Count requests, log entries, sockets and idle messages on simulated clusters, and print a Markdown table.
    Counts(counts::Options),
    /// Measure the continuous backup's lag and cost, the time of a restore, and the memory of kritactl.
    Backup(bench::Options),
    /// Fuzz the parsers: `cargo xtask fuzz`, or `cargo xtask fuzz rest --minutes 60`.
    Fuzz(fuzz::Options),
    /// Build production binaries with profile-guided optimization. Takes at least half an hour.
    Production(production::Options),
    /// Package for this system in target/package, with profile-guided optimization: an archive, a Debian package and
    /// checksums.
    Package(package::Options),
    /// Set the version of the crates, the client packages and the Helm chart.
    SetVersion {
        /// The new version, such as 1.2.3.
        #[arg(value_parser = version::parse)]
        version: String,
    },
    /// Build a portable release for x86-64 and arm64 in target/dist: archives, Debian packages, wheels, the npm
    /// package, the jar, the client's crates and checksums.
    Release(release::Options),
    /// Run the cluster simulation over a range of seeds.
    Simulate {
        /// The seeds, from A (inclusive) to B (exclusive).
        #[arg(long, value_name = "A..B")]
        seeds: Seeds,
        /// Run the planted bugs over these seeds instead: each must be caught.
        #[arg(long)]
        planted: bool,
        /// Optimise fully: slower to build, faster to run.
        #[arg(long)]
        release: bool,
    },
    /// Apply each of tests/planted/*.patch to a copy of the tree, and check that a test fails.
    Planted {
        /// The seeds, from A (inclusive) to B (exclusive). Overrides the seeds that a patch specifies.
        #[arg(long, value_name = "A..B")]
        seeds: Option<Seeds>,
        /// Run only patches whose name contains this.
        #[arg(long, value_name = "TEXT")]
        only: Option<String>,
        /// Run only patches that touch a file with uncommitted changes or, if there is none, a file of the last commit.
        #[arg(long)]
        changed: bool,
        /// Skip the final check that the tests pass without the bugs.
        #[arg(long)]
        no_baseline: bool,
        /// Resume an earlier run: skip the bugs that were already caught.
        #[arg(long)]
        resume: bool,
    },
}

fn main() -> ExitCode {
    let good = match Arguments::parse().command {
        Command::Test(options) => test::run(&root(), &options),
        Command::Lint => test::lint(&root()),
        Command::Bless(options) => bless::run(&root(), &options),
        Command::Book(options) => book::run(&root(), &options),
        Command::Proto => bless::proto(&root()).status().is_ok_and(|status| status.success()),
        Command::Bench(options) => bench::run(&root(), None, &options),
        Command::Compare(options) => bench::run(&root(), Some("compare"), &options),
        Command::Counts(options) => counts::run(&root(), &options),
        Command::Backup(options) => bench::run(&root(), Some("backup"), &options),
        Command::Fuzz(options) => fuzz::run(&root(), &options),
        Command::Production(options) => production::run(&root(), &options),
        Command::Package(options) => package::run(&root(), &options),
        Command::SetVersion { version } => version::run(&root(), &version),
        Command::Release(options) => release::run(&root(), &options),
        Command::Simulate { seeds, planted: false, release } => simulate::run(&root(), seeds, release),
        Command::Simulate { seeds, planted: true, .. } => {
            planted::run(&root(), planted::Options { seeds: Some(seeds), ..planted::Options::default() })
        }
        Command::Planted { seeds, only, changed, no_baseline, resume } => {
            let options = planted::Options { seeds, only, changed, no_baseline, resume, part: None };
            planted::run(&root(), options)
        }
    };
    if good { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Returns the root of the workspace from which cargo started this program. The path is read at run time, because
/// clones that share a target directory also share this binary.
fn root() -> PathBuf {
    let here = std::env::var_os("CARGO_MANIFEST_DIR").unwrap_or(env!("CARGO_MANIFEST_DIR").into());
    Path::new(&here).parent().expect("this crate is in the workspace").to_owned()
}
