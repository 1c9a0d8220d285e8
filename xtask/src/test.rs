//! `cargo xtask test` and `cargo xtask lint`: the checks that a change must pass before it is merged.
//!
//! The **default suite** is for people. It covers the database itself, takes minutes, and needs no optional tool. The
//! **extended suite** has everything else, so every test that is not ignored is in exactly one of them.

use std::path::Path;

use clap::{ArgGroup, Args};

use crate::nextest::{self, Test};
use crate::steps::{Steps, cargo};
use crate::{changed, long, slice, suites};

/// How many of the slowest tests the summary lists.
const SLOWEST: usize = 10;

/// What `--quick` builds, and the tests of it that it runs.
const QUICK_TARGETS: &str =
    "-p krita-raft -p krita-simulation -p krita-tests --test scenarios --test clusters --test database";
const QUICK_TESTS: &str = "binary(scenarios) \
    | binary(clusters) & test(/^(queries::|sharding::every)/) \
    | binary(database) & test(/^cluster::/)";

/// What to test.
#[derive(Clone, Debug, Args)]
#[command(group = ArgGroup::new("suite"), group = ArgGroup::new("listed").args(["long", "slice"]))]
pub(crate) struct Options {
    /// Run the tests that the default suite omits: the tools, the other clients, costs, and the source checks.
    #[arg(long, group = "suite")]
    extended: bool,
    /// Run only these parts of the long suite. Without a name, run the lints, the other suites and every part.
    #[arg(long, value_name = "PART", num_args = 0.., group = "suite")]
    long: Option<Vec<String>>,
    /// Run the long forms of the tests whose names contain this text, including the ignored tests.
    #[arg(long, value_name = "TEXT", group = "suite")]
    long_tests: Option<String>,
    /// Run one short slice of the long suite [default: the one that the commit chooses].
    #[arg(long, value_name = "N", group = "suite")]
    slice: Option<Option<usize>>,
    /// List the parts or the slices of the long suite; run nothing.
    #[arg(long, requires = "listed")]
    list: bool,
    /// List only the names of the parts, as a JSON array.
    #[arg(long, requires = "list", conflicts_with = "slice")]
    json: bool,
    /// Start no further part of the long suite after this time, and report the remaining ones as skipped.
    #[arg(long, value_name = "N", requires = "long")]
    minutes: Option<u64>,
    /// Lint and test only the crates affected by uncommitted changes (or else by the last commit), without clusters.
    #[arg(long, group = "suite")]
    changed: bool,
    /// Build and run only Raft's scenarios, some simulator seeds and a real three-node cluster.
    #[arg(long, group = "suite")]
    quick: bool,
}

/// Runs a suite and prints a summary; returns whether it passed. With `CI=true`, a test that prints `SKIP: reason`
/// counts as failed.
pub(crate) fn run(root: &Path, options: &Options) -> bool {
    if options.list {
        return list(root, options)
            .map(|list| println!("{list}"))
            .inspect_err(|error| eprintln!("{error}"))
            .is_ok();
    }
    let mut steps = Steps::default();
    let tests = run_suite(root, &mut steps, options);
    let Ok(mut tests) = tests.inspect_err(|error| eprintln!("{error}")) else { return false };
    print_slowest(&mut tests);
    tests.iter().flat_map(|test| &test.notes).for_each(|note| println!("\nnote: {note}"));
    print_failed(&tests);
    // What was requested by name has not passed if it skipped anything.
    let is_named =
        options.long_tests.is_some() || options.long.as_ref().is_some_and(|names| !names.is_empty());
    steps.summary(!nextest::is_ci() && !is_named)
}

fn list(root: &Path, options: &Options) -> Result<String, String> {
    let Some(names) = &options.long else { return slice::list(root) };
    let parts = long::parts(root, names)?;
    Ok(if options.json { long::names_as_json(&parts) } else { long::list(&parts) })
}

fn run_suite(root: &Path, steps: &mut Steps, options: &Options) -> Result<Vec<Test>, String> {
    Ok(match options {
        Options { changed: true, .. } => {
            check_format(root, steps);
            changed::run(root, steps)
        }
        Options { quick: true, .. } => quick_suite(root, steps),
        Options { extended: true, .. } => extended_suite(root, steps),
        Options { slice: Some(chosen), .. } => slice::run(root, steps, *chosen)?,
        Options { long_tests: Some(text), .. } => long::run_tests(root, steps, text, &[text.as_str()]),
        Options { long: Some(names), .. } => {
            let (parts, mut tests) = (long::parts(root, names)?, Vec::new());
            if names.is_empty() {
                run_lints(root, steps);
                tests = [default_suite(root, steps)?, extended_suite(root, steps)].concat();
            }
            [tests, long::run(root, steps, &parts, options.minutes)].concat()
        }
        Options { long: None, .. } => default_suite(root, steps)?,
    })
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

fn default_suite(root: &Path, steps: &mut Steps) -> Result<Vec<Test>, String> {
    let selection = suites::default(root)?;
    Ok(nextest::run(root, steps, &selection.iter().map(String::as_str).collect::<Vec<_>>()))
}

fn extended_suite(root: &Path, steps: &mut Steps) -> Vec<Test> {
    let tests = nextest::run(root, steps, &["--workspace", "-E", &suites::extended()]);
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
