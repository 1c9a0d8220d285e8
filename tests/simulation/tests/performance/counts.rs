//! The counts that show how a cluster scales, and their targets: see `krita_simulation::counts`. `KRITA_LONG=1` selects
//! large clusters, and `KRITA_SIZES=3x16,12x4` any others. `cargo xtask counts` runs this test and prints its table.

use krita_simulation::counts::{self, Size, Table};
use krita_simulation::scale;
use krita_tests::{costs, seeds};

/// The sizes of the ordinary suite: one with several cores, and one with more nodes than a shard has replicas.
const SMALL: &str = "3x1,3x4,5x2";

const LARGE: &str = "3x1,3x16,3x48,3x64,50x16";

#[test]
fn clusters_meet_the_scaling_targets() {
    let default = if seeds::environment("KRITA_LONG").is_some() { LARGE } else { SMALL };
    let sizes = seeds::environment("KRITA_SIZES").unwrap_or_else(|| default.to_owned());
    let parse = |size: &str| size.parse().unwrap_or_else(|error| panic!("{error}"));
    let sizes: Vec<Size> = sizes.split(',').map(parse).collect();
    for seed in seeds::chosen(1..2) {
        let table = Table::new(&sizes, |size| {
            eprintln!("measuring {size}");
            scale::logged(|| counts::measure(seed, size))
        });
        println!("\n{table}");
        let misses = table.misses();
        assert!(misses.is_empty(), "seed {seed} misses these targets:\n{}", misses.join("\n"));
    }
}

#[test]
fn every_kind_of_batch_costs_one_request_and_one_log_entry_per_shard() {
    for counts::batches::Cost { name, requests, entries } in scale::logged(|| counts::batches::measure(1)) {
        // The claim of an idempotency key is one more write.
        let claims = u8::from(name.contains("idempotency"));
        let expected = if name.contains("get") { 0 } else { 3 + u64::from(claims) };
        assert_eq!(entries, expected, "{name}");
        assert!(requests <= 3 + usize::from(claims), "{name}: {requests} requests");
    }
}

#[test]
fn claim_of_an_idempotency_key_shares_an_entry_with_its_write_or_with_other_claims() {
    let entries = scale::logged(|| counts::idempotency::measure(1));
    // About a third of the sequential puts carry their claim.
    let counted = [
        ("sequential puts", entries.sequential_puts),
        ("concurrent puts", entries.concurrent_puts),
        ("reuses", entries.reuses),
    ];
    assert!(entries.sequential_puts >= counts::idempotency::WRITES && entries.retries == 0, "{entries:?}");
    let counted = counted.map(|(name, count)| (format!("{name}: entries"), count as f64));
    // The order of tasks decides which concurrent claims share an entry.
    costs::check_with_noise("idempotency keys", counted.into(), 4.0);
}

#[test]
fn operations_on_every_shard_send_one_request_per_node_and_step() {
    let cores = if seeds::environment("KRITA_LONG").is_some() { 16 } else { 4 };
    let counts = scale::logged(|| counts::fan_out::measure(1, Size { nodes: 3, cores }));
    println!("{counts:?}");
    // One step costs the client's request, and one to each other node.
    for requests in [counts.count, counts.filtered_query, counts.large_query, counts.range_listing] {
        assert_eq!(requests, 3, "{counts:?}");
    }
    assert_eq!((counts.lock_listing, counts.scan_without_a_node), (3, 2), "{counts:?}");
    // Each of these sends one more request: to shard 0, to the first shard to lock, or to the coordinator.
    assert!(counts.index_listing <= 3 + 1 && counts.range_lock <= 2 * 3 + 1, "{counts:?}");
    // The steps are the scan, the prepare and the commit, which needs no request from the client.
    assert!(counts.scan_and_commit <= 3 + 3 + 2 + 1, "{counts:?}");
}

#[test]
fn reads_at_one_point_in_time_need_no_entry() {
    let counted = scale::logged(|| counts::reads::measure(1));
    assert_eq!([counted["idle listing: entries"], counted["read of 20 keys: entries"]], [0.0; 2]);
    // The order of tasks decides which cuts overtake each other, and which listings meet a checkout.
    costs::check_with_noise("consistent reads", counted, 0.05);
}

#[test]
fn grpc_and_rest_calls_take_the_fewest_hops() {
    // With four nodes, each lacks a replica of some shards.
    let counts = scale::logged(|| counts::hops::measure(1, Size { nodes: 4, cores: 3 }));
    println!("{counts:#?}");
    for remote in [counts.remote_puts, counts.remote_gets] {
        assert_eq!(remote.forwards, remote.calls, "{remote:?}");
        // Only the nodes' upkeep uses the mesh.
        assert!(remote.mesh_messages <= remote.calls / 4, "{remote:?}");
    }
    assert_eq!(counts.remote_gets.writes, counts.remote_gets.calls, "a response is one write");
    let (alone, together) = (counts.local_gets, counts.concurrent_local_gets);
    assert_eq!((alone.forwards, together.forwards), (0, 0));
    assert!(alone.mesh_messages <= 2 * alone.calls, "{alone:?}");
    // Two thirds of these calls arrive at another core, so without batches they would take 1.33 messages each.
    assert!(together.mesh_messages <= together.calls * 3 / 4, "{together:?}");
    assert_eq!(counts.hinted_gets.forwards, counts.remote_shards, "one call per shard learns its leader");
}

#[test]
fn operations_inside_a_tag_need_only_its_shard() {
    scale::logged(|| counts::tags::operations_inside_a_tag_need_only_its_shard(1));
}

#[test]
fn query_inside_a_tag_examines_only_its_entries() {
    scale::logged(|| counts::tags::query_inside_a_tag_examines_only_its_entries(1));
}

#[test]
fn size_is_parsed_as_nodes_and_cores() {
    assert_eq!("50x16".parse(), Ok(Size { nodes: 50, cores: 16 }));
    for wrong in ["", "3", "3x", "0x1", "3x0", "3x1025", "3x1x1", "3 x 1"] {
        assert!(wrong.parse::<Size>().is_err(), "{wrong}");
    }
}

#[test]
fn idempotency_key_in_the_narrow_scope_takes_one_entry() {
    scale::logged(|| counts::idempotency::narrow_scope_takes_one_entry(1));
}

#[test]
fn job_commits_in_the_entry_of_its_transaction() {
    scale::logged(|| counts::tags::job_commits_in_the_entry_of_its_transaction(1));
}

#[test]
fn last_orders_are_examined_once() {
    scale::logged(|| counts::tags::last_orders_are_examined_once(1));
}

#[test]
fn unique_value_of_a_tag_costs_no_entry() {
    scale::logged(|| counts::tags::unique_value_of_a_tag_costs_no_entry(1));
}
