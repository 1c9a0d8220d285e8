//! Queues under faults, splits and merges: see `krita_simulation::queues` for what is checked.

use krita_simulation::Counts;
use krita_simulation::queues::{self, DISTANT_JOB_SEED};
use krita_tests::seeds;

/// A claim times out while a disk is full, and a job is sent while new settings are only prepared on its shard.
const REGRESSION_SEEDS: [u64; 2] = [798_985_000_000_042, 798_985_000_000_362];

#[test]
fn no_job_is_lost_or_acknowledged_twice_and_groups_stay_in_order() {
    let seeds = seeds::chosen((0..4).chain([DISTANT_JOB_SEED]).chain(REGRESSION_SEEDS));
    let runs =
        seeds::all(&seeds, ("queues::", "KRITA_SEED"), |seed| queues::run(*seed, seeds::one().is_some()));
    let total: Counts = runs.into_iter().sum();
    println!("{} seeds: {total}", seeds.len());
    if seeds::must_cover(&seeds, 4) {
        for event in [
            "faults",
            "splits",
            "merges",
            "upgrades",
            "jobs from local partitions",
            "leased jobs",
            "standalone sends",
            "bulk sends",
            "transactional sends",
            "aborted sends",
            "delayed jobs",
            "scheduled jobs",
            "canceled jobs",
            "rescheduled jobs",
            "withdrawn receives",
            "dropped duplicates",
            "standalone acks",
            "transactional acks",
            "nacks",
            "extensions",
            "acks refused after a stall",
            "acks refused for a used receipt",
            "crashes of workers",
            "disconnects while waiting",
            "redeliveries",
            "handovers in groups",
            "jobs that used up their attempts",
            "jobs redriven by id",
            "jobs redriven at the end",
        ] {
            assert!(total.get(event) > 0, "the seeds had no {event}");
        }
    }
    if seeds.contains(&DISTANT_JOB_SEED) {
        assert!(total.get("distant jobs") > 0, "no distant job was rescheduled at the end");
    }
    if seeds::must_cover(&seeds, 50) {
        assert!(total.get("settled writes") > 0, "the seeds had no settled writes");
    }
}
