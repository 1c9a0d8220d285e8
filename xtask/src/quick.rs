//! `cargo xtask test --quick`: the unit tests, some simulator seeds and a real three-node cluster, without the lints.
//!
//! Most of the full suite's time goes into optimizing the node, which is compiled once for each runtime and test
//! program. These tests are short enough to run without optimization.

use std::path::Path;

use crate::nextest::{self, Test};
use crate::steps::{Steps, cargo};

/// The crates that are built without optimization, because optimizing them is slow. All others keep the `dev` profile,
/// and share their build with the full suite.
const UNOPTIMIZED: [&str; 14] = [
    "krita",
    "krita-client",
    "krita-fuzz",
    "krita-net",
    "krita-node",
    "krita-node-api",
    "krita-node-base",
    "krita-node-config",
    "krita-node-frontend",
    "krita-node-replica",
    "krita-node-machine",
    "krita-node-meta",
    "krita-server",
    "krita-simulation",
];

/// The test programs to build. The Python module has no tests in Rust, and links only inside an interpreter.
const TARGETS: [&str; 7] =
    ["--workspace", "--exclude=krita-python", "--lib", "--test", "clusters", "--test", "processes"];

/// The tests to run, as a nextest filter.
const TESTS: &str = "kind(lib) \
    | binary(clusters) & test(/^(queries::|sharding::every)/) \
    | binary(processes) & test(/^cluster::/)";

/// Builds and runs the tests, and returns their results.
pub(crate) fn run(root: &Path, steps: &mut Steps) -> Vec<Test> {
    let settings = UNOPTIMIZED.map(|name| format!("--config=profile.dev.package.{name}.opt-level=0"));
    let settings: Vec<&str> = settings.iter().map(String::as_str).collect();
    if !steps.run("programs", cargo(root, &["build", "--workspace", "--bins"]).args(&settings)) {
        steps.not_run("tests", "the programs do not build");
        return Vec::new();
    }
    nextest::run(root, steps, &[&settings[..], &TARGETS, &["-E", TESTS]].concat())
}
