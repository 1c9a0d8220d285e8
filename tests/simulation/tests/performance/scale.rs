//! Clusters with automatic sharding: see `krita_simulation::scale`. `KRITA_LONG=1` grows the cluster to 50 nodes, and
//! `KRITA_NODES` to any other number. For the throughput, `KRITA_LONG=1` adds 9 and 24 nodes, and
//! `KRITA_SIZES=3x8,24x8` runs every workload on other sizes.

use std::time::Duration;

use krita_simulation::scale::{self, Costs, Longest, Size, Workload, throughput};
use krita_tests::{costs, seeds};

/// During a transfer, the latency of calls outside the moved range may rise by at most this factor.
const SLOWDOWN_MAX: u32 = 3;

/// How long a call may wait while its shard's leadership moves, including the client's backoff.
const LEADER_TRANSFER_MAX: Duration = Duration::from_millis(200);

#[test]
fn throughput_needs_few_entries_and_sends_and_loads_the_cores_evenly() {
    let (sizes, workloads) = match seeds::environment("KRITA_SIZES") {
        Some(sizes) => (sizes, &Workload::ALL[..]),
        None => {
            let sizes = if seeds::is_long() { "3x1,6x1,9x1,24x1" } else { "3x1,6x1" };
            (sizes.to_owned(), &[Workload::Transfer, Workload::Checkout][..])
        }
    };
    let is_recorded = seeds::environment("KRITA_SIZES").is_none() && seeds::chosen(1..2) == [1];
    for seed in seeds::chosen(1..2) {
        let sizes = sizes.split(',').map(|size| size.parse().unwrap_or_else(|error| panic!("{error}")));
        let results: Vec<_> =
            sizes.flat_map(|size| scale::logged(|| throughput::measure(seed, size, workloads))).collect();
        println!("\n{}", throughput::table(&results));
        let mut found = costs::Costs::new();
        for result in &results {
            let name = format!("{} on {} nodes", result.workload, result.size.nodes).to_lowercase();
            let counted =
                [("entries", result.entries()), ("sends", result.sends()), ("busiest core", result.busiest)];
            assert!(!is_recorded || result.keys() >= 1.95, "{name} does not pay for all its keys");
            found.extend(counted.map(|(what, count)| (format!("{name}: {what}"), count)));
        }
        if is_recorded {
            costs::check("saturation", found);
        }
    }
}

#[test]
fn grown_cluster_has_the_throughput_of_a_new_one() {
    for seed in seeds::chosen(1..2) {
        let results = scale::logged(|| throughput::new_and_grown(seed, 6, Workload::Transfer));
        println!("\n{}", throughput::table(&results));
        let [new, grown] = results.map(|result| result.per_second);
        assert!(grown >= 0.9 * new, "seed {seed}: {grown:.0} transfers per second instead of {new:.0}");
    }
}

#[test]
fn shards_follow_the_nodes_and_stay_balanced() {
    let default = if seeds::environment("KRITA_LONG").is_some() { 50 } else { 5 };
    let nodes = seeds::environment("KRITA_NODES").map_or(default, |nodes| nodes.parse().expect("a number"));
    for seed in seeds::chosen(1..2) {
        let check = |size: &Size| {
            println!("seed {seed}: {size:.3?}");
            // The manual's page on sizing promises that these costs grow no faster than the number of shards.
            let Costs { idle, snapshot, range_check, scan } = size.costs;
            // A snapshot has three rounds, each with at least one request.
            for (cost, requests_min) in [(snapshot, 1 + 3), (range_check, size.shards), (scan, size.shards)] {
                assert!((requests_min..=5 * size.shards).contains(&(cost.requests as usize)), "{cost:?}");
                assert!(cost.log_entries <= idle.log_entries + 4 * size.shards as u64, "{cost:?}");
            }
        };
        scale::logged(|| scale::grow_and_shrink(seed, nodes, check));
    }
}

#[test]
fn cores_are_even_after_forming_and_after_a_node_joins() {
    for seed in seeds::chosen(1..2) {
        scale::logged(|| scale::cores_stay_even(seed));
    }
}

#[test]
fn split_or_merge_briefly_delays_only_calls_in_the_moved_range() {
    for seed in seeds::chosen(1..2) {
        let [calm, split, merge] = scale::logged(|| scale::pauses(seed));
        println!("seed {seed}: calm {calm:.1?}, split {split:.1?}, merge {merge:.1?}");
        for Longest { moved, rebalanced, other } in [split, merge] {
            assert!(moved < Duration::from_secs(1), "seed {seed}: the moved range paused for {moved:?}");
            assert!(rebalanced < LEADER_TRANSFER_MAX, "seed {seed}: a leader transfer took {rebalanced:?}");
            assert!(other <= SLOWDOWN_MAX * calm.other, "seed {seed}: another range paused for {other:?}");
        }
    }
}

#[test]
fn replication_factor_follows_node_health() {
    for seed in seeds::chosen(1..2) {
        scale::logged(|| scale::replication_factor_floats(seed));
    }
}
