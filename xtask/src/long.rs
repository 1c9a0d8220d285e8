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
use crate::steps::{Steps, cargo, now, target};
use crate::{minimum_rust, package, planted, table};

/// The variable that selects the long form of a test.
const LONG: (&str, &str) = ("KRITA_LONG", "1");

/// The parts that run tests with [`LONG`]: a name, a description, and a filter of cargo-nextest.
const TESTS: [(&str, &str, &str); 20] = [
    (
        "upgrade",
        "Upgrades, rollbacks and current clients with the servers of earlier releases",
        "test(/^(rolling_upgrade|queue_upgrade|frozen|recovery::upgrade)::long_/)",
    ),
    ("released-suites", "The client tests of earlier releases", "test(/^released_suites::long_/)"),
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
    (
        "conformance",
        "More random transactions, and 20,000 payments through faults in Go and in Java",
        "test(/^conformance::/)",
    ),
    ("drill", "100 restores and 20 promotions of a shop under faults", "test(/^recovery::drill::/)"),
    (
        "sites",
        "The model check of the roles, and 200 random commands at two sites",
        "test(/^(recovery::operators::|standby::machine::model::long_)/)",
    ),
    (
        "workers",
        "100,000 jobs through stops and kills of workers, and their grace periods",
        "test(/^queue_(workers|suspects)::/)",
    ),
    (
        "guides",
        "The examples of the developer guide, and every workload of krita-bench",
        "binary(processes) & test(/^(documents::developer_guide|bench::every_workload)/)",
    ),
    (
        "scenarios",
        "All fixed seeds for lasting faults, splits and merges, expiry, joins and packet loss",
        "binary(clusters) & test(/^(liveness|stalls|sharding|expiry_watch|joining|gossip)::/)",
    ),
    ("queries", "Random queries, compared with a model", "test(/^query::tests::differential/)"),
    ("rest", "Boundary values and random requests for every REST method", "test(/^rest::rest_data/)"),
    (
        "scale",
        "Growth to 50 simulated nodes and 800 shards, and the throughput of 24 nodes",
        "test(/^(scale::(shards_follow|throughput)|growth::resizing)|sharding::cores::/)",
    ),
    (
        "counts",
        "The costs of operations, also on large simulated clusters",
        "binary(clusters) & test(/^(cost|counts)::/)",
    ),
    (
        "exhaustive",
        "All fixed seeds and cases of the simulations, the storage tests and the alert rules",
        "binary(clusters) & test(/^(cluster|contention|encryption|failover|full_disks|money|moves|operators)::/) \
         | binary(storage) & test(/^(compaction|full|inspect|model)::/) | test(/^metrics::alert_rules/)",
    ),
    ("repair", "1,000 seeds with corruption on several replicas", "binary(clusters) & test(/^repair::/)"),
    (
        "components",
        "All cases of corruption, held scans, mass expiry, and gossip with 500 nodes",
        "binary(clusters) & test(/^(corruption|held_scans)::/) | test(/^deadlines::mass_expiry/) | binary(gossip)",
    ),
];

/// The seeded simulations: a test program, a part of the tests' names, and a number of seeds that take a few minutes.
const SIMULATIONS: [(&str, &str, u64); 21] = [
    ("clusters", "cluster::", 40),
    ("clusters", "moves::replicas_move", 20),
    ("clusters", "contention::", 60),
    ("clusters", "failover::paused_machine", 200),
    ("clusters", "expiry_watch::", 100),
    ("clusters", "queries::", 150),
    ("clusters", "sharding::every", 60),
    ("clusters", "unique::", 100),
    ("clusters", "liveness::", 100),
    ("clusters", "repair::", 150),
    ("clusters", "stalls::", 100),
    ("clusters", "overload::", 28),
    ("clusters", "escrow::bounded", 100),
    ("clusters", "atomic_reads::reads_without", 2_000),
    ("clusters", "atomic_reads::hot_counters", 2_000),
    ("clusters", "checkouts::", 30),
    ("clusters", "queues::", 100),
    ("clusters", "idempotency::", 100),
    ("clusters", "auto_join::missing_volumes", 500),
    ("simulated_group", "", 4_000),
    ("storage", "model::", 1_000),
];

const SIMULATIONS_PER_PART: usize = 9;

/// A part of the long suite.
pub(crate) struct Part {
    name: String,
    description: String,
    work: Work,
}

enum Work {
    /// The tests that a filter selects.
    Tests(&'static str),
    /// The ignored tests that no other part selects, so that every test is in some part.
    Others,
    /// Some of the [`SIMULATIONS`].
    Seeds(&'static [(&'static str, &'static str, u64)]),
    Packaging,
    Benchmarks,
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
        add(name, description, Work::Tests(filter));
    }
    add("others", "Disk faults, and all other ignored tests", Work::Others);
    for (position, simulations) in SIMULATIONS.chunks(SIMULATIONS_PER_PART).enumerate() {
        let description = format!("{} simulations, with new seeds", simulations.len());
        add(&format!("seeds-{}", position + 1), &description, Work::Seeds(simulations));
    }
    add("packaging", "A build with the minimum Rust version, and lintian", Work::Packaging);
    add("benchmarks", "Lints of the load generator for PostgreSQL", Work::Benchmarks);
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
            Work::Tests(filter) => tests.extend(run_tests(root, steps, name, ("all", filter), LONG)),
            Work::Others => {
                let filter = format!("not ({})", TESTS.map(|(.., filter)| filter).join(" | "));
                tests.extend(run_tests(root, steps, name, ("only", &filter), LONG));
            }
            Work::Seeds(simulations) => {
                let from = fresh_seed();
                for (program, test, count) in *simulations {
                    let seeds = Seeds { from, to: from + count }.to_string();
                    let (name, filter) =
                        (format!("{program} {test} {seeds}"), format!("binary({program}) & test(/^{test}/)"));
                    tests.extend(run_tests(root, steps, &name, ("all", &filter), ("KRITA_SEEDS", &seeds)));
                }
            }
            Work::Packaging => {
                minimum_rust::run(root, steps);
                package::lint(root, steps);
            }
            Work::Benchmarks => {
                let peers = root.join("benches/peers");
                steps.run("peers: format", &mut cargo(&peers, &["fmt", "--check"]));
                // Without `--locked`, because the lock file also lists the dependencies of the client.
                let mut clippy = cargo(&peers, &["clippy", "--all-targets", "--", "-D", "warnings"]);
                steps.run("peers: clippy", clippy.env("CARGO_TARGET_DIR", target(root).join("peers")));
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

/// Uses the ordinary suite's build. `ignored` is nextest's `--run-ignored`. It fails if no test matches.
fn run_tests(
    root: &Path,
    steps: &mut Steps,
    name: &str,
    (ignored, filter): (&str, &str),
    variable: (&str, &str),
) -> Vec<Test> {
    let selection = ["--workspace", "--run-ignored", ignored, "-E", filter];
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
