//! The randomized checks of safety, which run on fresh seeds and without thresholds of speed.

use std::path::Path;

use crate::nextest::{self, Run, Test};
use crate::simulate::Seeds;
use crate::steps::Steps;

/// A test program, the start of the names of its seeded tests, and a number of seeds that take a few minutes.
pub(crate) type Simulation = (&'static str, &'static str, u64);

/// An entry that matches no test fails.
pub(crate) const SIMULATIONS: [Simulation; 27] = [
    ("clusters", "cluster::", 40),
    ("clusters", "moves::replicas_move", 20),
    ("clusters", "contention::transactions", 60),
    ("clusters", "failover::paused_machine", 200),
    ("clusters", "expiry_watch::ttls", 60),
    ("clusters", "expiry_watch::filtered", 30),
    ("clusters", "queries::queries_return", 100),
    ("clusters", "sharding::every", 40),
    ("clusters", "unique::", 100),
    ("clusters", "liveness::", 60),
    ("clusters", "repair::only_keys", 150),
    ("clusters", "stalls::", 100),
    ("performance", "overload::spike", 40),
    ("clusters", "escrow::bounded", 100),
    ("clusters", "escrow::totals_and_moves", 60),
    ("clusters", "atomic_reads::reads_without", 400),
    ("clusters", "atomic_reads::hot_counters", 400),
    ("clusters", "consistent_reads::every_call", 400),
    ("clusters", "checkouts::", 30),
    ("clusters", "queues::", 100),
    ("clusters", "idempotency::", 100),
    ("clusters", "money::", 20),
    ("clusters", "encryption::", 40),
    ("clusters", "late_attempts::late", 40),
    ("clusters", "auto_join::missing_volumes", 200),
    ("simulated_group", "safe_", 4_000),
    ("storage", "model::store_recovers", 400),
];

/// Runs a simulation as a step, whose name has the seeds. Its first seed is derived from `number`.
pub(crate) fn run(
    root: &Path,
    steps: &mut Steps,
    (program, tests, count): Simulation,
    number: u64,
) -> Vec<Test> {
    // Consecutive numbers are a million seeds apart.
    let from = number % 1_000_000_000 * 1_000_000;
    let seeds = Seeds { from, to: from + count }.to_string();
    let run = Run {
        name: &format!("{program} {tests} with the seeds {seeds}"),
        profile: "long",
        environment: &[("KRITA_SEEDS", seeds.as_str()), ("KRITA_SAFETY_ONLY", "1")],
    };
    nextest::run_as(
        root,
        steps,
        &run,
        &["--workspace", "-E", &format!("binary({program}) & test(/^{tests}/)")],
    )
}
