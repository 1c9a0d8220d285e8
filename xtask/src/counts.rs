//! `cargo xtask counts`: prints how requests, log entries, sockets and idle messages grow with the size of a simulated
//! cluster. The test in `tests/simulation/tests/performance/counts.rs` measures them.

use std::path::Path;
use std::process::{Command, Stdio};

use clap::Args;

use crate::steps::cargo;

/// The options of `cargo xtask counts`.
#[derive(Clone, Debug, Args)]
pub(crate) struct Options {
    /// The sizes of the clusters, separated by commas [default: 3x1,3x16,3x48,3x64,50x16]
    #[arg(long, value_name = "NODESxCORES")]
    sizes: Option<String>,
}

/// The command that runs the test with the large sizes.
fn test(root: &Path) -> Command {
    let mut command = cargo(
        root,
        &["test", "--quiet", "-p", "krita-simulation", "--test", "performance", "counts::clusters"],
    );
    command.env("KRITA_LONG", "1");
    command
}

/// Prints only the Markdown table to standard output. Returns whether all targets are met; the test reports the others
/// on standard error.
pub(crate) fn run(root: &Path, options: &Options) -> bool {
    let mut command = test(root);
    command.envs(crate::steps::QUICK_RELEASE);
    command.args(["--release", "--", "--nocapture"]).stderr(Stdio::inherit());
    command.env("KRITA_SIZES", options.sizes.as_deref().unwrap_or_default());
    eprintln!("building the simulator");
    match command.output() {
        Ok(output) => {
            let text = String::from_utf8_lossy(&output.stdout);
            text.lines().filter(|line| line.starts_with('|')).for_each(|line| println!("{line}"));
            output.status.success()
        }
        Err(error) => {
            eprintln!("cannot start cargo: {error}");
            false
        }
    }
}
