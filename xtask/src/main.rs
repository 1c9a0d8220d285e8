//! What a person would otherwise script: `cargo xtask test`, `simulate`, `planted`, `proto`, `compare`, `curves`,
//! `background`, `fuzz`, `production` and `package`.
//!
//! It needs cargo and a C compiler, and `planted` also git. It knows the workspace only by its folders and
//! commands, so that it builds before everything else does.

mod background;
mod canvas;
mod changed;
mod compare;
mod curves;
mod fuzz;
mod long;
mod minimum_rust;
mod nextest;
mod package;
mod planted;
mod production;
mod servers;
mod simulate;
mod steps;
mod test;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Parser, Subcommand};

use simulate::Seeds;

/// Krita's chores.
#[derive(Parser, Debug)]
#[command(name = "cargo xtask")]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Runs everything that must hold before a change lands: format, clippy, all tests.
    Test(test::Options),
    /// Makes the generated types of `krita-proto` anew from its .proto files.
    Proto,
    /// Compares Krita with etcd, NATS and redis on this machine: takes turns, and writes one table.
    Compare(compare::Options),
    /// Measures how Krita does as clients, values, shards, data and nodes grow, and draws it into docs/.
    Curves(curves::Options),
    /// Measures reads beside compaction and moving replicas, and without them.
    Background(background::Options),
    /// Gives every parser any bytes for a while: `cargo xtask fuzz`, or `cargo xtask fuzz rest --minutes 60`.
    Fuzz(fuzz::Options),
    /// Builds the programs for nodes that are to serve, optimised by what they do under load: half an hour.
    Production(production::Options),
    /// Makes what a release has, below target/package: an archive, a Debian package, checksums.
    Package(package::Options),
    /// Runs the simulation of a whole cluster over a range of seeds.
    Simulate {
        /// Which seeds, from A up to but without B.
        #[arg(long, value_name = "A..B")]
        seeds: Seeds,
        /// Runs the planted bugs over these seeds instead: each must be caught.
        #[arg(long)]
        planted: bool,
        /// Optimise fully: slower to build, faster to run.
        #[arg(long)]
        release: bool,
    },
    /// Applies each of tests/planted/*.patch to a copy of the tree, and demands that a test fails.
    Planted {
        /// Which seeds, from A up to but without B; wins over a patch's own.
        #[arg(long, value_name = "A..B")]
        seeds: Option<Seeds>,
        /// Only patches whose name contains this.
        #[arg(long, value_name = "TEXT")]
        only: Option<String>,
        /// Only patches that touch a file of the present change: what is not committed, or else the last commit.
        #[arg(long)]
        changed: bool,
        /// Do not prove in the end that the tests pass without the bugs.
        #[arg(long)]
        no_baseline: bool,
        /// Go on after a run that was ended, or after mending a test: do not plant again what was caught.
        #[arg(long)]
        resume: bool,
    },
}

fn main() -> ExitCode {
    let good = match Arguments::parse().command {
        Command::Test(options) => test::run(&root(), &options),
        Command::Proto => proto(&root()),
        Command::Compare(options) => compare::run(&root(), &options),
        Command::Curves(options) => curves::run(&root(), &options),
        Command::Background(options) => background::run(&root(), &options),
        Command::Fuzz(options) => fuzz::run(&root(), &options),
        Command::Production(options) => production::run(&root(), &options),
        Command::Package(options) => package::run(&root(), &options),
        Command::Simulate { seeds, planted: false, release } => simulate::run(&root(), seeds, release),
        Command::Simulate { seeds, planted: true, .. } => {
            planted::run(&root(), planted::Options { seeds: Some(seeds), ..planted::Options::default() })
        }
        Command::Planted { seeds, only, changed, no_baseline, resume } => {
            let options = planted::Options { seeds, only, changed, no_baseline, resume, time_max: None };
            planted::run(&root(), options)
        }
    };
    if good { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// The compiler of .proto files is built for who changes them alone.
fn proto(root: &Path) -> bool {
    let target = steps::target(root).join("generator");
    let mut command =
        steps::cargo(root, &["run", "--quiet", "--manifest-path", "proto/generator/Cargo.toml"]);
    command.env("CARGO_TARGET_DIR", target).status().is_ok_and(|status| status.success())
}

/// The root of the workspace from which cargo started this program: clones that share a target folder share it, too.
fn root() -> PathBuf {
    let here = std::env::var_os("CARGO_MANIFEST_DIR").unwrap_or(env!("CARGO_MANIFEST_DIR").into());
    Path::new(&here).parent().expect("this crate stands in the workspace").to_owned()
}
