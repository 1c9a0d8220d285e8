//! `cargo xtask test`: runs all checks that a change must pass before it is merged.

use std::path::Path;
use std::process::Command;

use clap::Args;

use crate::nextest::{self, Test};
use crate::steps::{Steps, cargo};
use crate::{changed, long, quick};

/// How many of the slowest tests the summary lists.
const SLOWEST: usize = 10;

/// The cargo arguments that build the unit tests of the node's three largest crates without optimization. These tests
/// compile their own copy of most of the node, and run only briefly. Optimizing them would take minutes and save
/// seconds.
pub(crate) const UNOPTIMIZED_TESTS: [&str; 7] = [
    "--lib",
    "--package=krita-node",
    "--package=krita-node-frontend",
    "--package=krita-node-replica",
    "--config=profile.dev.package.krita-node.opt-level=0",
    "--config=profile.dev.package.krita-node-frontend.opt-level=0",
    "--config=profile.dev.package.krita-node-replica.opt-level=0",
];

/// The cargo arguments for the tests that are built with optimization: all that `UNOPTIMIZED_TESTS` does not select.
pub(crate) const OPTIMIZED_TESTS: [&str; 4] =
    ["--workspace", "--exclude=krita-node", "--exclude=krita-node-frontend", "--exclude=krita-node-replica"];

/// What to test.
#[derive(Clone, Debug, Args)]
pub(crate) struct Options {
    /// Run only these parts of the long suite. Without a name, run the ordinary suite and then every part.
    #[arg(long, value_name = "PART", num_args = 0.., conflicts_with = "changed")]
    long: Option<Vec<String>>,
    /// List the parts of the long suite; run nothing.
    #[arg(long, requires = "long")]
    list: bool,
    /// List only their names, as a JSON array.
    #[arg(long, requires = "list")]
    json: bool,
    /// Start no further part of the long suite after this time, and report the remaining ones as skipped.
    #[arg(long, value_name = "N", requires = "long")]
    minutes: Option<u64>,
    /// Test only the crates affected by uncommitted changes (or else by the last commit), without cluster tests.
    #[arg(long)]
    changed: bool,
    /// Run only the unit tests, some simulator seeds and a real three-node cluster, without the lints.
    #[arg(long, conflicts_with_all = ["changed", "long"])]
    quick: bool,
}

/// Runs all steps and prints a summary; returns whether all passed. With `CI=true`, a test that prints
/// `SKIP: reason` counts as failed.
pub(crate) fn run(root: &Path, options: &Options) -> bool {
    let in_ci = std::env::var("CI").is_ok_and(|value| value == "true");
    let mut steps = if options.changed { Steps::default() } else { Steps::for_one_off_build() };
    let parts = options.long.as_ref().map_or(Ok(Vec::new()), |names| long::parts(root, names));
    let Ok(parts) = parts.inspect_err(|reason| eprintln!("{reason}")) else { return false };
    if options.list {
        println!("{}", if options.json { long::names_as_json(&parts) } else { long::list(&parts) });
        return true;
    }
    let mut tests = Vec::new();
    if options.long.as_ref().is_none_or(Vec::is_empty) {
        steps.run("format", &mut cargo(root, &["fmt", "--all", "--check"]));
        tests = if options.changed {
            changed::run(root, &mut steps)
        } else if options.quick {
            quick::run(root, &mut steps)
        } else {
            everything(root, &mut steps)
        };
    }
    tests.extend(long::run(root, &mut steps, &parts, options.minutes));
    print_slowest(&mut tests);
    print_failed(&tests);
    // A part that was requested by name has not passed if it skipped anything.
    steps.summary(!in_ci && options.long.as_ref().is_none_or(Vec::is_empty))
}

fn everything(root: &Path, steps: &mut Steps) -> Vec<Test> {
    steps.run("compiler", Command::new("cc").arg("--version").current_dir(root));
    let clippy = ["clippy", "--workspace", "--all-targets", "--", "-D", "warnings"];
    steps.run("clippy", &mut cargo(root, &clippy));
    crate::api::step(root, steps);
    // One command builds the tests and the programs that they start, so that no core is idle between two builds.
    if !steps.run("build", cargo(root, &["build", "--bins", "--tests"]).args(OPTIMIZED_TESTS)) {
        steps.not_run("tests", "the programs or the tests do not build");
        return Vec::new();
    }
    steps.run("examples", &mut cargo(root, &["test", "--workspace", "--doc", "--quiet"]));
    let mut tests = nextest::run(root, steps, &UNOPTIMIZED_TESTS);
    tests.extend(nextest::run(root, steps, &OPTIMIZED_TESTS));
    tests
}

/// Repeats the failures at the end of the output, where they are easy to find.
fn print_failed(tests: &[Test]) {
    for (test, reason) in tests.iter().filter_map(|test| Some((test, test.failure.as_ref()?))) {
        println!("\nfailed: {}\n    {}", test.name, reason.replace('\n', "\n    "));
    }
}

fn print_slowest(tests: &mut [Test]) {
    tests.sort_by_key(|test| std::cmp::Reverse(test.took));
    if !tests.is_empty() {
        println!("\nthe slowest of {} tests", tests.len());
    }
    for test in tests.iter().take(SLOWEST) {
        println!("{:>7.1} s  {}", test.took.as_secs_f64(), test.name);
    }
}
