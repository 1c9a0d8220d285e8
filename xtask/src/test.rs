//! `cargo xtask test` and `cargo xtask lint`: the checks that a change must pass before it is merged.
//!
//! The **default suite** is for people. It covers the database itself, takes minutes, and needs no optional tool. The
//! **extended suite** is defined as everything else, so every test that is not ignored is in exactly one of them.

use std::path::Path;

use clap::Args;

use crate::nextest::{self, Test};
use crate::steps::{Steps, cargo};
use crate::{changed, long};

/// How many of the slowest tests the summary lists.
const SLOWEST: usize = 10;

/// The crates whose tests the default suite does not even compile: the tools around the database.
const EXTENDED_CRATES: [&str; 6] =
    ["krita-backup", "krita-bench", "krita-cli", "krita-fuzz", "krita-toolkit", "xtask"];

/// The modules, and one single test, of the process tests that the default suite runs.
const DEFAULT_CLUSTERS: &str = "cluster|hash_tags|health|kills|lost_majority|network|python|queue_clients|resharding\
    |rust_guide|snapshots|storage_faults|temporary|transactions|version_floors|watch_clients|watches\
    |released::data_directories.*";

/// The modules of the simulations that it omits. They count costs, which takes long or needs valgrind.
const EXTENDED_SIMULATIONS: &str = "cost|counts|load|overload|scale";

/// What `--quick` builds, and the tests of it that it runs.
const QUICK_TARGETS: &str =
    "-p krita-raft -p krita-simulation -p krita-tests --test scenarios --test clusters --test processes";
const QUICK_TESTS: &str = "binary(scenarios) \
    | binary(clusters) & test(/^(queries::|sharding::every)/) \
    | binary(processes) & test(/^cluster::/)";

/// What to test.
#[derive(Clone, Debug, Args)]
pub(crate) struct Options {
    /// Run the tests that the default suite omits: the tools, the other clients, and those that need a browser or S3.
    #[arg(long, conflicts_with_all = ["changed", "long", "quick"])]
    extended: bool,
    /// Run only these parts of the long suite. Without a name, run the lints, the other suites and every part.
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
    /// Lint and test only the crates affected by uncommitted changes (or else by the last commit), without clusters.
    #[arg(long)]
    changed: bool,
    /// Build and run only Raft's scenarios, some simulator seeds and a real three-node cluster.
    #[arg(long, conflicts_with_all = ["changed", "long"])]
    quick: bool,
}

/// Runs a suite and prints a summary; returns whether it passed. With `CI=true`, a test that prints `SKIP: reason`
/// counts as failed.
pub(crate) fn run(root: &Path, options: &Options) -> bool {
    let mut steps = Steps::default();
    let parts = options.long.as_ref().map_or(Ok(Vec::new()), |names| long::parts(root, names));
    let Ok(parts) = parts.inspect_err(|reason| eprintln!("{reason}")) else { return false };
    if options.list {
        println!("{}", if options.json { long::names_as_json(&parts) } else { long::list(&parts) });
        return true;
    }
    let names_parts = options.long.as_ref().is_some_and(|names| !names.is_empty());
    let mut tests = match options {
        _ if names_parts => Vec::new(),
        Options { changed: true, .. } => {
            check_format(root, &mut steps);
            changed::run(root, &mut steps)
        }
        Options { quick: true, .. } => quick_suite(root, &mut steps),
        Options { extended: true, .. } => extended_suite(root, &mut steps),
        Options { long: Some(_), .. } => {
            run_lints(root, &mut steps);
            [default_suite(root, &mut steps), extended_suite(root, &mut steps)].concat()
        }
        Options { long: None, .. } => default_suite(root, &mut steps),
    };
    tests.extend(long::run(root, &mut steps, &parts, options.minutes));
    print_slowest(&mut tests);
    print_failed(&tests);
    // A part that was requested by name has not passed if it skipped anything.
    steps.summary(!nextest::is_ci() && !names_parts)
}

/// Checks the format, and runs clippy with warnings as errors.
pub(crate) fn lint(root: &Path) -> bool {
    let mut steps = Steps::default();
    run_lints(root, &mut steps);
    steps.summary(false)
}

fn run_lints(root: &Path, steps: &mut Steps) {
    check_format(root, steps);
    let clippy = ["clippy", "--workspace", "--all-targets", "--", "-D", "warnings"];
    steps.run("clippy", &mut cargo(root, &clippy));
}

fn check_format(root: &Path, steps: &mut Steps) {
    steps.run("format", &mut cargo(root, &["fmt", "--all", "--check"]));
}

/// The nextest filter for the extended suite's tests outside [`EXTENDED_CRATES`].
fn extended_tests() -> String {
    format!(
        "binary(source) | binary(processes) & not test(/^({DEFAULT_CLUSTERS})(::|$)/) \
         | binary(clusters) & test(/^({EXTENDED_SIMULATIONS})::/)"
    )
}

fn default_suite(root: &Path, steps: &mut Steps) -> Vec<Test> {
    let filter = format!("not ({})", extended_tests());
    let mut selection = vec!["--workspace", "-E", &filter];
    selection.extend(EXTENDED_CRATES.iter().flat_map(|name| ["--exclude", name]));
    nextest::run(root, steps, &selection)
}

fn extended_suite(root: &Path, steps: &mut Steps) -> Vec<Test> {
    let crates = EXTENDED_CRATES.map(|name| format!("package({name})")).join(" | ");
    let tests =
        nextest::run(root, steps, &["--workspace", "-E", &format!("{crates} | {}", extended_tests())]);
    steps.run("examples", &mut cargo(root, &["test", "--workspace", "--doc", "--quiet"]));
    tests
}

fn quick_suite(root: &Path, steps: &mut Steps) -> Vec<Test> {
    steps.run("programs", &mut cargo(root, &["build", "-p", "krita", "--features=krita-features/tests"]));
    nextest::run(
        root,
        steps,
        &QUICK_TARGETS.split_whitespace().chain(["-E", QUICK_TESTS]).collect::<Vec<_>>(),
    )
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
