//! One call reads one point in time: see `krita_simulation::consistent_reads`.

use krita_simulation::Counts;
use krita_simulation::consistent_reads::{self, FINAL_EVENTS, NODE_EVENTS, Reads};
use krita_tests::seeds;

const FIXED_SEEDS: u64 = 24;

#[test]
fn every_call_reads_one_point_in_time() {
    let seeds = seeds::chosen(seeds::sample(0..FIXED_SEEDS, 4));
    let runs = seeds::all(&seeds, ("consistent_reads::every_call", "KRITA_SEED"), |seed| {
        let counts = consistent_reads::run(Reads::Consistent, *seed, seeds::one().is_some())?;
        // A fresh seed may spend its whole run on recovering from a fault.
        let of_nodes = NODE_EVENTS.into_iter().filter(|_| !consistent_reads::has_faults(*seed));
        match FINAL_EVENTS.into_iter().chain(of_nodes).find(|event| counts.get(event) == 0) {
            Some(event) if *seed < FIXED_SEEDS => Err(format!("the run had no {event}: {counts}")),
            Some(_) | None => Ok(counts),
        }
    });
    let total: Counts = runs.into_iter().sum();
    println!("{} seeds: {total}", seeds.len());
    if seeds::must_cover(&seeds, FIXED_SEEDS as usize) {
        let events = [
            "atomic gets",
            "batches over REST",
            "read-only commits",
            "ordered queries",
            "pages by index",
            "counts",
            "sums",
            "queries of snapshots",
            "scans of snapshots",
            "reads proved later",
            "reads proved beside writes",
            "unproved attempts",
            "transactions",
            "deletes by range",
            "expiries",
            "faults",
            "leader transfers",
            "splits",
            "merges",
        ];
        for event in events.into_iter().chain(FINAL_EVENTS).chain(NODE_EVENTS) {
            assert!(total.get(event) > 0, "the seeds had no {event}");
        }
        assert!(total.get("failed reads") < total.get("queries"), "{total}");
    }
}

#[test]
fn checker_rejects_loops_that_read_per_key() {
    let counts = consistent_reads::run(Reads::PerKey, 1, false).unwrap_or_else(|error| panic!("{error}"));
    assert_eq!(counts.get("rejected histories"), 1, "{counts}");
}
