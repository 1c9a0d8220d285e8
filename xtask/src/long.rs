//! `cargo xtask test --long --minutes N`: the checks that are too slow for the ordinary suite. The simulations run with
//! fresh seeds, and a failing one prints the command that replays it.

#![allow(clippy::disallowed_methods, reason = "no Runtime here: each run has seeds of its own")]

use std::path::Path;
use std::time::{Duration, SystemTime};

use crate::simulate::Seeds;
use crate::steps::{Steps, cargo, now};
use crate::test::OPTIMIZED_TESTS;
use crate::{counts, minimum_rust, nextest, package, planted};

/// The seeded simulations: a name, the arguments of `cargo test`, and the number of seeds that take about a minute on
/// two cores.
const SIMULATIONS: [(&str, &[&str], u64); 13] = [
    ("clusters", &["-p", "krita-simulation", "cluster::"], 40),
    ("moves", &["-p", "krita-simulation", "moves::replicas_move"], 20),
    ("contention", &["-p", "krita-simulation", "contention::"], 60),
    ("expiry and watch", &["-p", "krita-simulation", "expiry_watch::"], 100),
    ("queries", &["-p", "krita-simulation", "queries::"], 150),
    ("sharding", &["-p", "krita-simulation", "sharding::every"], 60),
    ("unique indexes", &["-p", "krita-simulation", "unique::"], 100),
    ("lasting faults", &["-p", "krita-simulation", "liveness::"], 100),
    ("escrow", &["-p", "krita-simulation", "escrow::bounded"], 100),
    ("queues", &["-p", "krita-simulation", "queues::"], 100),
    ("idempotency keys", &["-p", "krita-simulation", "idempotency::"], 100),
    ("groups", &["-p", "krita-raft", "--test", "simulated_group"], 4_000),
    ("storage", &["-p", "krita-engine", "--test", "storage", "model::"], 1_000),
];

/// `LONG_FORMS` selects the process tests that run longer if `KRITA_LONG` is set. `LONG_FORMS_TAKE` is their total
/// duration.
const LONG_FORMS: [&str; 4] = ["grpc::", "kills::", "python::increments", "storage_soak::"];
const LONG_FORMS_TAKE: Duration = Duration::from_secs(20 * 60);

/// Runs the tests that `.config/nextest.toml` excludes, simulates clusters of up to 50 nodes, builds with the minimum
/// Rust version, and checks the Debian package. Then runs simulations until half of `minutes` has passed. The long
/// process tests and the planted bugs follow, as time permits.
pub(crate) fn run(root: &Path, steps: &mut Steps, minutes: u64) {
    let (began, all) = (now(), Duration::from_secs(60 * minutes));
    let left = || all.saturating_sub(began.elapsed());
    let omitted = ["--ignore-default-filter", "-E", "not default()"];
    nextest::run(root, steps, &[OPTIMIZED_TESTS, omitted].concat());
    let mut fifty_nodes = cargo(root, &["test", "--quiet", "-p", "krita-simulation", "scale::shards_follow"]);
    steps.run("fifty nodes", fifty_nodes.env("KRITA_LONG", "1"));
    let mut cores = cargo(root, &["test", "--quiet", "-p", "krita-node-meta", "--lib", "sharding::cores::"]);
    steps.run("even cores", cores.env("KRITA_LONG", "1"));
    steps.run("counts", &mut counts::test(root));
    let mut growth = cargo(root, &["test", "--quiet", "-p", "krita-simulation", "growth::resizing"]);
    steps.run("growth", growth.env("KRITA_LONG", "1"));
    let mut rest =
        cargo(root, &["test", "--quiet", "-p", "krita-tests", "--test", "processes", "rest::rest_data"]);
    steps.run("random REST requests", rest.env("KRITA_LONG", "1"));
    minimum_rust::run(root, steps);
    package::lint(root, steps);
    let mut first = fresh_seed();
    let mut has_failed = [false; SIMULATIONS.len()];
    while left() > all / 2 && has_failed.contains(&false) {
        for ((name, selection, count), has_failed) in SIMULATIONS.iter().zip(&mut has_failed) {
            if *has_failed || left() <= all / 2 {
                continue;
            }
            let seeds = Seeds { from: first, to: first + count };
            let mut command = cargo(root, &["test", "--quiet"]);
            command.args(*selection).env("KRITA_SEEDS", seeds.to_string());
            *has_failed = !steps.run(&format!("{name} {seeds}"), &mut command);
        }
        first += 10_000;
    }
    if left() > LONG_FORMS_TAKE {
        for form in LONG_FORMS {
            let mut command =
                cargo(root, &["test", "--quiet", "-p", "krita-tests", "--test", "processes", form]);
            steps.run(form.trim_end_matches(':'), command.env("KRITA_LONG", "1"));
        }
    } else {
        println!("\nno time for the long forms of {}", LONG_FORMS.join(", "));
    }
    let options = planted::Options { time_max: Some(left()), ..planted::Options::default() };
    steps.work("planted", || planted::run(root, options));
}

/// Derives the first seed from the clock. Runs that start a second apart are a million seeds apart.
fn fresh_seed() -> u64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    since.as_secs() % 1_000_000_000 * 1_000_000
}
