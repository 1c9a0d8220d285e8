//! `cargo xtask test --long [PART]`: the checks that are too slow for the ordinary suite.
//!
//! Each part does a fixed amount of work, which is sized for about 40 minutes on two slow cores once the ordinary
//! suite has been built. Divide a part that outgrows this. The parts share files in the target folder, so run them one
//! at a time.

use std::path::Path;

use crate::nextest::{self, Run, Test};
use crate::safety::{self, SIMULATIONS, Simulation};
use crate::steps::{Steps, cargo, now, target, unix_seconds};
use crate::{minimum_rust, package, planted, table};

/// The test targets with the most work, and the number of parts among which each one's tests are divided.
const TARGETS: [(&str, usize); 4] = [("database", 2), ("processes", 8), ("clusters", 5), ("performance", 3)];

/// The same number for all other tests.
const OTHERS_PARTS: usize = 2;

const SIMULATIONS_PER_PART: usize = 7;

/// A part of the long suite.
pub(crate) struct Part {
    name: String,
    description: String,
    work: Work,
}

enum Work {
    /// Some tests in their long forms, on fixed seeds: a filter and a partition of cargo-nextest.
    Tests {
        filter: String,
        partition: String,
    },
    /// Simulations on fresh seeds.
    Seeds(&'static [Simulation]),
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
    let targets = TARGETS.map(|(name, count)| (name, format!("binary({name})"), count));
    let others = format!("not ({})", targets.clone().map(|(_, filter, _)| filter).join(" | "));
    for (name, filter, count) in targets.into_iter().chain([("others", others, OTHERS_PARTS)]) {
        for number in 1..=count {
            let work = Work::Tests { filter: filter.clone(), partition: format!("count:{number}/{count}") };
            add(&format!("{name}-{number}"), "Long forms and ignored tests, on fixed seeds", work);
        }
    }
    for (position, simulations) in SIMULATIONS.chunks(SIMULATIONS_PER_PART).enumerate() {
        let description = format!("{} simulations on fresh seeds, for safety alone", simulations.len());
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
            Work::Tests { filter, partition } => {
                tests.extend(run_tests(root, steps, name, &["-E", filter, "--partition", partition]));
            }
            Work::Seeds(simulations) => {
                for simulation in *simulations {
                    tests.extend(safety::run(root, steps, *simulation, unix_seconds()));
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

/// Runs the long forms of the tests that cargo-nextest selects with these arguments. It fails if no test matches.
pub(crate) fn run_tests(root: &Path, steps: &mut Steps, name: &str, arguments: &[&str]) -> Vec<Test> {
    let run = Run { name, profile: "long", environment: &[("KRITA_LONG", "1")] };
    nextest::run_as(root, steps, &run, &[&["--workspace", "--run-ignored", "all"], arguments].concat())
}
