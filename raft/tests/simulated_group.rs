//! One group in a simulated world, driven by a seed: messages are delayed, lost, duplicated and reordered; links are
//! cut; disks are slow and hang; replicas crash and lose what was not durable, are paused, and have clocks that
//! drift.
//!
//! Checked during the whole run: election safety, leader completeness, state-machine safety, that committed entries
//! are durable on a quorum, and that reads and writes of a register are linearizable. Checked at the end: log matching,
//! and that the group converges and serves requests once the faults stop.
//!
//! Some runs also lose durable data (`world/amnesia.rs`) or change the membership (`world/members.rs`). They also check
//! that there is a single sequence of configurations, in which consecutive quorums overlap.
//!
//! A failing seed prints the command that replays it. `KRITA_SEED=n` runs only that seed and prints its trace to
//! standard error; `KRITA_SEEDS=n` runs the first n, `KRITA_SEEDS=a..b` that range.

mod common;
mod world;

use world::{Totals, World};

fn environment(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|value| value.parse().unwrap_or_else(|_| panic!("{name} must be a number")))
}

/// Returns the seeds that `KRITA_SEEDS` requests, or else the first `ordinary` seeds.
fn seeds(ordinary: u64) -> std::ops::Range<u64> {
    match std::env::var("KRITA_SEEDS").ok().as_deref().and_then(|range| range.split_once("..")) {
        Some((from, to)) => from.parse().expect("a seed")..to.parse().expect("a seed"),
        None => 1..environment("KRITA_SEEDS").unwrap_or(ordinary) + 1,
    }
}

/// Regression seeds, which each once found a bug in Raft or in the checks.
const REGRESSION_SEEDS: [u64; 10] = [
    3_864,
    5_073,
    5_550,
    6_970,
    12_810,
    15_031,
    798_885_965_000_793,
    798_885_965_002_986,
    798_970_910_000_969,
    799_045_255_000_855,
];

/// Runs the seeds that the environment requests, or else the first `ordinary` seeds. Returns the totals if several
/// seeds ran.
fn run(test: &str, ordinary: u64, world: fn(u64, bool) -> World) -> Option<(u64, Totals)> {
    if let Some(seed) = environment("KRITA_SEED") {
        let totals = world(seed, true).run();
        eprintln!("seed {seed}: {totals:?}");
        return None;
    }
    let range = seeds(ordinary);
    let seeds = range.end - range.start;
    let mut totals = Totals::default();
    for seed in range.chain(REGRESSION_SEEDS) {
        let run = std::panic::catch_unwind(|| world(seed, false).run());
        match run {
            Ok(of_seed) => totals.add(&of_seed),
            Err(panic) => {
                eprintln!(
                    "seed {seed} failed; replay it with\n  \
                     KRITA_SEED={seed} cargo test -p krita-raft --test simulated_group {test}"
                );
                std::panic::resume_unwind(panic);
            }
        }
    }
    eprintln!("{seeds} seeds: {totals:?}");
    // Fresh seeds may miss a rare event by chance.
    environment("KRITA_SAFETY_ONLY").is_none().then_some((seeds, totals))
}

#[test]
fn safe_under_faults() {
    let run = run("safe_under_faults", 200, World::new);
    let Some((seeds, totals)) = run else { return };
    // Check that the runs exercised every feature.
    assert!(totals.elections > seeds && totals.crashes > seeds && totals.reads_done > seeds * 10);
    assert!(
        totals.snapshots > seeds / 10 && totals.truncations > seeds / 20 && totals.quiescences > seeds / 20
    );
    assert!(totals.reads_leased > seeds && totals.transfers > seeds / 10 && totals.log_loads > seeds / 10);
}

#[test]
fn safe_under_data_loss() {
    let run = run("safe_under_data_loss", 150, World::forgetful);
    let Some((seeds, totals)) = run else { return };
    assert!(totals.elections > seeds && totals.reads_done > seeds * 10 && totals.quiescences > seeds / 20);
    assert!(totals.data_losses > seeds / 2 && totals.corruptions > seeds / 10 && totals.healed > seeds / 2);
    assert!(totals.reinstated > seeds / 50);
}

#[test]
fn safe_under_membership_changes() {
    let run = run("safe_under_membership_changes", 200, World::changing);
    let Some((seeds, totals)) = run else { return };
    assert!(totals.elections > seeds && totals.reads_done > seeds * 10 && totals.crashes > seeds);
    assert!(totals.joins > seeds && totals.changes > seeds * 5 && totals.changes_over > seeds / 2);
}
