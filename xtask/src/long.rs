//! `cargo xtask test --long [PART]`: the checks that are too slow for the ordinary suite.
//!
//! Each part does a fixed amount of work, which is sized for at most 40 minutes on two slow cores once the ordinary
//! suite has been built. Divide a part that outgrows this. The parts share files in the target folder, so run them one
//! at a time.

#![allow(clippy::disallowed_methods, reason = "no Runtime here: each run has seeds of its own")]

use std::path::Path;
use std::time::SystemTime;

use crate::nextest::{self, Test};
use crate::simulate::Seeds;
use crate::steps::{Steps, cargo, now};
use crate::test::{OPTIMIZED_TESTS, UNOPTIMIZED_TESTS};
use crate::{minimum_rust, package, planted, table};

/// The parts that run tests with `KRITA_LONG=1`: a name, a description, and a filter of cargo-nextest.
const TESTS: [(&str, &str, &str); 12] = [
    (
        "upgrade",
        "Upgrades and a rollback with the previous release's server",
        "test(/^rolling_upgrade::long_/)",
    ),
    ("released-clients", "The clients of earlier releases", "test(/^released_clients::long_/)"),
    ("kubernetes", "The Helm chart on a real control plane", "test(/^kubernetes::long_/)"),
    (
        "crashes",
        "Repeated kills, and the storage soak",
        "binary(processes) & test(/^(kills::|python::increments|storage_soak::)/)",
    ),
    (
        "backups",
        "Restores across faults, splits and merges, and from SeaweedFS",
        "binary(processes) & test(/^(point_in_time::|backups::long_|buckets::long_)/)",
    ),
    (
        "clients",
        "The slow gRPC, Python and TypeScript tests",
        "binary(processes) & test(/^(grpc::|python::python_package|typescript::)/)",
    ),
    ("drill", "100 restores and 20 promotions of a shop under faults", "test(/^recovery::drill::/)"),
    ("workers", "100,000 jobs through stops and kills of workers", "test(/^queue_workers::/)"),
    ("rest", "Random REST requests", "test(/^rest::rest_data/)"),
    (
        "scale",
        "Growth to 50 simulated nodes and 800 shards",
        "test(/^(scale::shards_follow|growth::resizing)|sharding::cores::/)",
    ),
    ("counts", "The costs of operations on large simulated clusters", "binary(clusters) & test(/^counts::/)"),
    (
        "components",
        "All cases of corruption, held scans, mass expiry, and gossip with 500 nodes",
        "binary(clusters) & test(/^(corruption|held_scans)::/) | test(/^deadlines::mass_expiry/) | binary(gossip)",
    ),
];

/// The seeded simulations: a test program, a part of the tests' names, and the number of seeds that take one or two
/// minutes.
const SIMULATIONS: [(&str, &str, u64); 14] = [
    ("clusters", "cluster::", 40),
    ("clusters", "moves::replicas_move", 20),
    ("clusters", "contention::", 60),
    ("clusters", "expiry_watch::", 100),
    ("clusters", "queries::", 150),
    ("clusters", "sharding::every", 60),
    ("clusters", "unique::", 100),
    ("clusters", "liveness::", 100),
    ("clusters", "escrow::bounded", 100),
    ("clusters", "checkouts::", 30),
    ("clusters", "queues::", 100),
    ("clusters", "idempotency::", 100),
    ("simulated_group", "", 4_000),
    ("storage", "model::", 1_000),
];

/// A part of the long suite.
pub(crate) struct Part {
    name: String,
    description: String,
    work: Work,
}

enum Work {
    /// The tests that a filter selects.
    Tests(String),
    Queries,
    Seeds,
    Packaging,
    /// A part of the planted bugs, counted from 0.
    Planted(usize),
}

/// Returns the named parts, or all parts if there is no name.
pub(crate) fn parts(root: &Path, names: &[String]) -> Result<Vec<Part>, String> {
    let mut parts = Vec::new();
    let mut add = |name: &str, description: &str, work| {
        parts.push(Part { name: name.into(), description: description.into(), work });
    };
    for (name, description, filter) in TESTS {
        add(name, description, Work::Tests(filter.into()));
    }
    // This part is the remainder, so every test that `.config/nextest.toml` omits is in some part.
    let others = format!("not (default() | {})", TESTS.map(|(.., filter)| filter).join(" | "));
    add("others", "Disk faults, and all other tests that the ordinary suite omits", Work::Tests(others));
    add("queries", "Random queries, compared with a model", Work::Queries);
    add("seeds", "The simulations, with new seeds", Work::Seeds);
    add("packaging", "A build with the minimum Rust version, and lintian", Work::Packaging);
    for (position, description) in planted::parts(root)?.iter().enumerate() {
        add(&format!("planted-{}", position + 1), description, Work::Planted(position));
    }
    if let Some(unknown) = names.iter().find(|name| parts.iter().all(|part| part.name != **name)) {
        return Err(format!("unknown part {unknown:?}; choose from these:\n{}", list(&parts)));
    }
    parts.retain(|part| names.is_empty() || names.contains(&part.name));
    Ok(parts)
}

/// Formats the parts as a table.
pub(crate) fn list(parts: &[Part]) -> String {
    table::format(
        &["part", "runs"],
        parts.iter().map(|part| vec![part.name.clone(), part.description.clone()]),
    )
}

/// Formats the names of the parts for the job matrix of a workflow.
pub(crate) fn names_as_json(parts: &[Part]) -> String {
    parts.iter().map(|part| part.name.as_str()).collect::<serde_json::Value>().to_string()
}

/// Runs the parts. Those that would start after `minutes` are reported as skipped.
pub(crate) fn run(root: &Path, steps: &mut Steps, parts: &[Part], minutes: Option<u64>) -> Vec<Test> {
    let (began, mut tests) = (now(), Vec::new());
    for Part { name, work, .. } in parts {
        if minutes.is_some_and(|minutes| began.elapsed().as_secs() / 60 >= minutes) {
            steps.skipped([format!("no time for `cargo xtask test --long {name}`")]);
            continue;
        }
        match work {
            Work::Tests(filter) => {
                if steps.run("build", cargo(root, &["build", "--bins", "--tests"]).args(OPTIMIZED_TESTS)) {
                    tests.extend(run_tests(root, steps, name, filter, ("KRITA_LONG", "1")));
                }
            }
            Work::Queries => {
                let run = nextest::Run { name, profile: "long", environment: &[("KRITA_LONG", "1")] };
                let selection =
                    [&UNOPTIMIZED_TESTS[..], &["-E", "test(/^query::tests::differential/)"]].concat();
                tests.extend(nextest::run_as(root, steps, &run, &selection));
            }
            Work::Seeds => {
                let from = fresh_seed();
                for (program, test, count) in SIMULATIONS {
                    let seeds = Seeds { from, to: from + count }.to_string();
                    let (name, filter) =
                        (format!("{program} {test} {seeds}"), format!("binary({program}) & test(/^{test}/)"));
                    tests.extend(run_tests(root, steps, &name, &filter, ("KRITA_SEEDS", &seeds)));
                }
            }
            Work::Packaging => {
                minimum_rust::run(root, steps);
                package::lint(root, steps);
            }
            Work::Planted(part) => {
                steps.work(name, || {
                    planted::run(root, planted::Options { part: Some(*part), ..Default::default() })
                });
            }
        }
    }
    tests
}

/// Uses the ordinary suite's build. The step fails if the filter matches no test.
fn run_tests(root: &Path, steps: &mut Steps, name: &str, filter: &str, variable: (&str, &str)) -> Vec<Test> {
    let selection = [&OPTIMIZED_TESTS[..], &["--ignore-default-filter", "-E", filter]].concat();
    nextest::run_as(
        root,
        steps,
        &nextest::Run { name, profile: "long", environment: &[variable] },
        &selection,
    )
}

/// Derives the first seed from the clock. Runs that start a second apart are a million seeds apart.
fn fresh_seed() -> u64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    since.as_secs() % 1_000_000_000 * 1_000_000
}
