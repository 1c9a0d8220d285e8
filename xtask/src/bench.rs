//! `cargo xtask bench`, `compare` and `backup`: run the benchmark driver, `benches/bench.py`.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use crate::steps;

/// The driver parses all arguments, including `--help`.
#[derive(clap::Args, Debug)]
#[command(disable_help_flag = true)]
pub(crate) struct Options {
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<OsString>,
}

/// Returns the driver's command. It runs in the caller's directory, where relative paths start.
pub(crate) fn driver(root: &Path) -> Command {
    let mut command = steps::build_tool(Path::new("."), Path::new("python3"));
    command.arg(root.join("benches/bench.py"));
    command
}

/// Replaces this process with the driver, so that signals reach the driver. Returns only if it cannot start.
pub(crate) fn run(root: &Path, workload: Option<&str>, options: &Options) -> bool {
    let error = driver(root).args(workload).args(&options.arguments).exec();
    eprintln!("cannot run python3: {error}; the benchmarks need Python 3.10 or newer");
    false
}
