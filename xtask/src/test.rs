//! `cargo xtask test`: everything that must hold before a change lands.

use std::path::Path;
use std::process::Command;

use clap::Args;

use crate::nextest::{self, Test};
use crate::steps::{Steps, cargo};
use crate::{changed, long, quick};

/// How many of the slowest tests are named.
const SLOWEST: usize = 10;

/// What to test.
#[derive(Clone, Debug, Args)]
pub(crate) struct Options {
    /// Also run the long checks: a build with the minimum Rust version, then new seeds, crash tests and planted bugs
    /// until the time is up.
    #[arg(long, conflicts_with = "changed")]
    long: bool,
    /// The time limit for `--long`.
    #[arg(long, value_name = "N", default_value_t = 60, requires = "long")]
    minutes: u64,
    /// Test only the crates affected by uncommitted changes (or else by the last commit), without cluster tests.
    #[arg(long)]
    changed: bool,
    /// Run only the unit tests, some simulator seeds and a real three-node cluster, without the lints.
    #[arg(long, conflicts_with_all = ["changed", "long"])]
    quick: bool,
}

/// Runs all steps and prints a summary; true if all is well. Where the environment says `CI=true`, a test that
/// says `SKIP: reason` counts as failed.
pub(crate) fn run(root: &Path, options: &Options) -> bool {
    let in_ci = std::env::var("CI").is_ok_and(|value| value == "true");
    let mut steps = Steps::default();
    steps.run("format", &mut cargo(root, &["fmt", "--all", "--check"]));
    let mut tests = if options.changed {
        changed::run(root, &mut steps)
    } else if options.quick {
        quick::run(root, &mut steps)
    } else {
        everything(root, &mut steps)
    };
    if options.long {
        long::run(root, &mut steps, options.minutes);
    }
    name_slowest(&mut tests);
    name_failed(&tests);
    steps.summary(!in_ci)
}

fn everything(root: &Path, steps: &mut Steps) -> Vec<Test> {
    steps.run("compiler", Command::new("cc").arg("--version").current_dir(root));
    let clippy = ["clippy", "--workspace", "--all-targets", "--", "-D", "warnings"];
    steps.run("clippy", &mut cargo(root, &clippy));
    steps.run("examples", &mut cargo(root, &["test", "--workspace", "--doc", "--quiet"]));
    // Tests with real processes start these.
    if steps.run("programs", &mut cargo(root, &["build", "--workspace", "--bins"])) {
        return nextest::run(root, steps, &["--workspace"]);
    }
    steps.not_run("tests", "the programs do not build");
    Vec::new()
}

/// Once more, at the end, where it is looked for.
fn name_failed(tests: &[Test]) {
    for (test, reason) in tests.iter().filter_map(|test| Some((test, test.failure.as_ref()?))) {
        println!("\nfailed: {}\n    {}", test.name, reason.replace('\n', "\n    "));
    }
}

fn name_slowest(tests: &mut [Test]) {
    tests.sort_by_key(|test| std::cmp::Reverse(test.took));
    if !tests.is_empty() {
        println!("\nthe slowest of {} tests", tests.len());
    }
    for test in tests.iter().take(SLOWEST) {
        println!("{:>7.1} s  {}", test.took.as_secs_f64(), test.name);
    }
}
