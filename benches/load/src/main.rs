//! `krita-bench`: measures throughput, latency and the servers' resource use.

use std::process::ExitCode;

use krita_bench::{run, scenarios};
use krita_cli::start::parse;
use krita_version::VERSION;

// This dependency only selects the features of others.
use krita_features as _;

#[global_allocator]
static ALLOCATOR: krita_runtime::allocator::Allocator = krita_runtime::allocator::Allocator;

fn main() -> ExitCode {
    let is_scenario =
        std::env::args_os().nth(1).is_some_and(|word| scenarios::is_scenario(&word.to_string_lossy()));
    match if is_scenario { scenarios::run(&parse(VERSION)) } else { run(&parse(VERSION)) } {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            eprintln!("krita-bench: {failure}");
            ExitCode::FAILURE
        }
    }
}
