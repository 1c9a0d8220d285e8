//! Limits the round trips of each operation, and compares them with the manual's tables. `KRITA_BLESS=1` rewrites
//! the tables, but does not lift the limits.

#![allow(clippy::disallowed_methods, reason = "this test reads and writes the document in the source tree")]

use krita_simulation::round_trips::{Network, Operation, RoundTrips};
use krita_tests::seeds::environment;
use krita_tests::source::root;

const HEADER: &str = "| Operation | Client | Node |\n|---|--:|--:|";

/// An operation with its description, and the most client and node round trips that it may take.
type Row = (&'static str, Operation, f64, f64);

const LATENCIES: &[Row] = &[
    ("Get", Operation::Get, 1.0, 0.0),
    ("Put", Operation::Put, 1.0, 1.0),
    ("Read and write two keys of one hash tag", Operation::TransferInTag, 2.0, 1.0),
    ("Read and write keys of two shards", Operation::Transfer, 2.0, 3.0),
    ("Add to keys of two shards", Operation::Adds, 1.0, 3.0),
    ("Add to keys of two shards, then get them", Operation::AddsThenGets, 2.0, 3.5),
    ("Read keys of six shards for update, and write one", Operation::UpdateOfAllShards, 3.0, 3.0),
    ("Read 20 prices and a number, and write the number", Operation::Invoice, 2.0, 3.0),
    ("`get_together` on two shards", Operation::GetTogether, 1.0, 2.0),
    ("Read-only transaction on two shards", Operation::ReadOnly, 2.0, 1.0),
    ("Read-only transaction in one hash tag", Operation::ReadOnlyInTag, 2.0, 0.0),
    ("Read-only transaction that scans a hash tag", Operation::ScanInTag, 2.0, 0.0),
    ("Scan a hash tag, and write one of its keys", Operation::ScanAndWriteInTag, 2.0, 1.0),
    ("Query on all shards", Operation::Query, 1.0, 1.0),
    ("Write new unique values to keys of one hash tag", Operation::UniquePuts, 1.0, 3.0),
    ("Send a job", Operation::Send, 1.0, 1.0),
    ("Send, receive and acknowledge a job", Operation::Job, 3.0, 5.0),
    // A cut has three rounds, and repeats a slow probe once.
    ("Take a snapshot", Operation::Snapshot, 1.0, 4.0),
];

const HOLDING_TIMES: &[Row] = &[
    ("Read the key for update, and write it", Operation::Update, 1.0, 1.0),
    ("Also write a key of another shard", Operation::UpdateOnCoordinator, 1.0, 3.0),
    ("Read 20 prices and the key, and write the key", Operation::Invoice, 2.0, 3.0),
    ("Write the key, while another shard coordinates", Operation::WriteOnParticipant, 0.0, 3.0),
];

fn table(rows: &[Row], over: &mut Vec<String>, measure: impl Fn(Operation) -> RoundTrips) -> String {
    let mut lines = vec![HEADER.to_owned()];
    for &(name, operation, client_max, node_max) in rows {
        let RoundTrips { client, node } = measure(operation);
        lines.push(format!("| {name} | {client} | {node} |"));
        if client > client_max || node > node_max {
            over.push(format!("{name}: {client} + {node} instead of {client_max} + {node_max}"));
        }
    }
    lines.join("\n")
}

#[test]
fn operations_take_the_documented_round_trips() {
    let network = Network::start(1);
    let mut over = Vec::new();
    let latencies = table(LATENCIES, &mut over, |operation| network.latency(operation));
    let holding_times = table(HOLDING_TIMES, &mut over, |operation| network.holding_time(operation));
    assert!(over.is_empty(), "too many round trips: {over:#?}");

    let path = root().join("docs/reference/round_trips.md");
    let document = std::fs::read_to_string(&path).unwrap();
    let mut paragraphs: Vec<&str> = document.split("\n\n").collect();
    let mut documented = paragraphs.iter_mut().filter(|paragraph| paragraph.starts_with(HEADER));
    for measured in [&latencies, &holding_times] {
        *documented.next().expect("the page has two tables") = measured.as_str();
    }
    let found = paragraphs.join("\n\n");
    match environment("KRITA_BLESS") {
        Some(_) => std::fs::write(&path, found).unwrap(),
        None => assert!(found == document, "KRITA_BLESS=1 rewrites the page to:\n{found}"),
    }
}

#[test]
fn leader_without_a_lease_serves_a_commit_only_once_it_is_applied() {
    // The get is confirmed after four round trips, and the finish is applied half a round trip later.
    let node = Network::without_leases(3).latency(Operation::AddsThenGets).node;
    assert!(node >= 4.5, "{node}");
}

#[test]
fn conflict_costs_one_retry() {
    let network = Network::start(2);
    assert_eq!(network.retries_per_client(Operation::DisturbedUpdate), 1.0);
    // A client learns from one conflict that the key is contended. Until all have, a lock can be lost once more.
    let retries = network.retries_per_client(Operation::Invoice);
    assert!(retries <= 2.0, "{retries} retries per client");
}
