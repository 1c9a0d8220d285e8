//! Counts the round trips of each operation, for `krita_tests::costs` and the manual's tables.

#![allow(clippy::disallowed_methods, reason = "this test reads and writes the document in the source tree")]

use krita_simulation::round_trips::{Network, Operation, RoundTrips};
use krita_tests::costs::{self, Costs};
use krita_tests::seeds::environment;
use krita_tests::source::root;

const HEADER: &str = "| Operation | Client | Node |\n|---|--:|--:|";

/// An operation with its description.
type Row = (&'static str, Operation);

const LATENCIES: &[Row] = &[
    ("Get", Operation::Get),
    ("Put", Operation::Put),
    ("Read and write two keys of one hash tag", Operation::TransferInTag),
    ("Read and write keys of two shards", Operation::Transfer),
    ("Add to keys of two shards", Operation::Adds),
    ("Add to keys of two shards, then get them", Operation::AddsThenGets),
    ("Read keys of six shards for update, and write one", Operation::UpdateOfAllShards),
    ("Read 20 prices and a number, and write the number", Operation::Invoice),
    ("`get_together` on two shards", Operation::GetTogether),
    ("Read-only transaction on two shards", Operation::ReadOnly),
    ("Read-only transaction in one hash tag", Operation::ReadOnlyInTag),
    ("Read-only transaction that scans a hash tag", Operation::ScanInTag),
    ("Scan a hash tag, and write one of its keys", Operation::ScanAndWriteInTag),
    ("Query on all shards", Operation::Query),
    ("Write new unique values to keys of one hash tag", Operation::UniquePuts),
    ("Send a job", Operation::Send),
    ("Send, receive and acknowledge a job", Operation::Job),
    // A cut has three rounds, and repeats a slow probe once.
    ("Take a snapshot", Operation::Snapshot),
];

const HOLDING_TIMES: &[Row] = &[
    ("Read the key for update, and write it", Operation::Update),
    ("Also write a key of another shard", Operation::UpdateOnCoordinator),
    ("Read 20 prices and the key, and write the key", Operation::Invoice),
    ("Write the key, while another shard coordinates", Operation::WriteOnParticipant),
];

fn table(rows: &[Row], found: &mut Costs, measure: impl Fn(Operation) -> RoundTrips) -> String {
    let mut lines = vec![HEADER.to_owned()];
    for &(name, operation) in rows {
        let RoundTrips { client, node } = measure(operation);
        lines.push(format!("| {name} | {client} | {node} |"));
        found.extend([(format!("{name}: client"), client), (format!("{name}: node"), node)]);
    }
    lines.join("\n")
}

#[test]
fn operations_take_the_documented_round_trips() {
    let network = Network::start(1);
    let (mut waited, mut held) = (Costs::new(), Costs::new());
    let latencies = table(LATENCIES, &mut waited, |operation| network.latency(operation));
    let holding_times = table(HOLDING_TIMES, &mut held, |operation| network.holding_time(operation));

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
    costs::check("round trips", waited);
    costs::check("round trips under a lock", held);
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
