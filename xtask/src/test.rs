//! `cargo xtask test`: runs all checks that a change must pass before it is merged.

use std::path::Path;
use std::process::Command;

use clap::Args;

use crate::nextest::{self, Test};
use crate::steps::{Steps, cargo};
use crate::{changed, long};

/// How many of the slowest tests the summary lists.
const SLOWEST: usize = 10;

/// The tests of `--quick`, as a nextest filter: the unit tests, some simulator seeds and a real three-node cluster.
const QUICK: &str = "kind(lib) \
    | binary(clusters) & test(/^(queries::|sharding::every)/) \
    | binary(processes) & test(/^cluster::/)";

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
    let mut steps = Steps::default();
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
            nextest::run(root, &mut steps, &["--workspace", "-E", QUICK])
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
    let tests = nextest::run(root, steps, &["--workspace"]);
    steps.run("examples", &mut cargo(root, &["test", "--workspace", "--doc", "--quiet"]));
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
