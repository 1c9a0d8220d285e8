//! Real nodes on separate hosts, under packet loss, delay and several kinds of partition. Writes continue, no live node
//! is declared dead under loss or delay, and all replicas are equal afterwards.
//!
//! Needs root, for network namespaces.

#![allow(clippy::disallowed_methods, reason = "these tests use real processes")]

use std::time::Duration;

use krita_tests::network::Network;
use krita_tests::process::{Cluster, Stopwatch, wait_until};
use kritaclient::blocking::Client;
use kritaclient::{Condition, Error, WriteOptions};

const SHARDS: u32 = 8;

/// How long each fault lasts.
const FAULT_DURATION: Duration = Duration::from_secs(10);

/// How long writes may take to resume after a partition, on a busy machine.
const RESUME_MAX: Duration = Duration::from_secs(15);

const HEALTH_MAX: Duration = Duration::from_secs(60);

/// A client that increments counters by compare-and-swap.
struct Counter {
    client: Client,
    counts: Vec<Count>,
    slowest: Duration,
}

/// The client's knowledge of one counter.
#[derive(Clone, Default)]
struct Count {
    /// The last number known to be stored, and its version.
    number: u64,
    version: u64,
    /// True if an increment has an unknown outcome, so that the stored number may be one higher.
    is_unsure: bool,
}

impl Counter {
    fn new(cluster: &Cluster) -> Self {
        let client = Client::connect(cluster.client_options()).expect("the cluster is available");
        Self { client, counts: vec![Count::default(); 2 * SHARDS as usize], slowest: Duration::ZERO }
    }

    /// Adds one to each key; the first error ends the round.
    fn round(&mut self) -> Result<(), Error> {
        for (key, count) in self.counts.iter_mut().enumerate() {
            let name = format!("counter-{key}");
            if count.is_unsure {
                let found = self.client.get(name.clone())?;
                let there = found.as_ref().map_or(0, |entry| number(&entry.value));
                let may_be = count.number..=count.number + 1;
                assert!(may_be.contains(&there), "counter {key}: {there}, not of {may_be:?}");
                *count = Count {
                    number: there,
                    version: found.map_or(0, |entry| entry.version),
                    is_unsure: false,
                };
            }
            let condition = Condition::IfVersion(count.version);
            let options = WriteOptions { condition, ..WriteOptions::default() };
            let watch = Stopwatch::start();
            let written = self.client.put_with(name, (count.number + 1).to_string(), options);
            self.slowest = self.slowest.max(watch.elapsed());
            match written {
                Ok(put) => (count.number, count.version) = (count.number + 1, put.version),
                Err(error @ Error::Unavailable(_)) => return Err(error),
                Err(error @ Error::UnknownOutcome(_)) => {
                    count.is_unsure = true;
                    return Err(error);
                }
                Err(error) => panic!("counter {key} at {}: {error}", count.number),
            }
        }
        Ok(())
    }

    /// Runs rounds for `time`. Returns the number of complete rounds, and the latency of the slowest write.
    fn count(&mut self, time: Duration) -> (u32, Duration) {
        self.slowest = Duration::ZERO;
        let (watch, mut rounds) = (Stopwatch::start(), 0);
        while watch.elapsed() < time {
            rounds += u32::from(self.round().is_ok());
        }
        (rounds, self.slowest)
    }
}

fn number(value: &[u8]) -> u64 {
    String::from_utf8_lossy(value).parse().expect("a number")
}

/// Returns the name and state of each node that some member's gossip does not report as alive.
fn not_alive(cluster: &Cluster, client: &Client) -> Vec<String> {
    let statuses = cluster.numbers().filter_map(|node| client.node_status(&cluster.address(node)).ok());
    let sightings = statuses.flat_map(|status| status.sightings);
    sightings.filter(|it| it.state != "alive").map(|it| format!("{} {}", it.node_id, it.state)).collect()
}

#[test]
fn writes_survive_packet_loss_delay_and_partitions() {
    let network = match Network::new(3) {
        Ok(network) => network,
        Err(reason) => return println!("SKIP: {reason}"),
    };
    let cluster = Cluster::start_on(&network, 3, SHARDS);
    let mut counter = Counter::new(&cluster);
    println!("no faults: {:?}", counter.count(FAULT_DURATION / 4));

    for (what, lost_per_mille, delay) in
        [("5 % lost", 50, Duration::ZERO), ("200 ms there and back", 0, Duration::from_millis(100))]
    {
        network.disturb(lost_per_mille, delay);
        let (mut rounds, slowest) = counter.count(FAULT_DURATION);
        if rounds == 0 {
            // One failed call may have taken the whole period, so wait for a complete round.
            let done = wait_until("a round completes", HEALTH_MAX, || counter.round().ok());
            rounds += u32::from(done.is_ok());
        }
        let dead: Vec<String> = not_alive(&cluster, &counter.client);
        println!("{what}: {rounds} rounds, the slowest write took {slowest:?}; not called alive: {dead:?}");
        assert!(rounds > 0, "{what}: writes continue");
        assert!(dead.iter().all(|who| !who.ends_with("dead")), "{what}: no node is declared dead: {dead:?}");
    }
    network.heal();

    let shapes: [(&str, &[(u16, u16)]); 4] = [
        ("node 1 is alone", &[(1, 2), (2, 1), (1, 3), (3, 1)]),
        ("node 2 cannot send", &[(2, 1), (2, 3)]),
        ("node 3 cannot receive", &[(1, 3), (2, 3)]),
        ("1 and 2 meet only by way of 3", &[(1, 2), (2, 1)]),
    ];
    for (what, directions) in shapes {
        directions.iter().for_each(|(from, to)| network.cut_from_to(*from, *to));
        let watch = Stopwatch::start();
        let resumed = wait_until(what, RESUME_MAX, || counter.round().ok());
        resumed.unwrap_or_else(|error| panic!("{what}: writes do not resume: {error}"));
        let resumed = watch.elapsed();
        println!(
            "{what}: all shards written after {resumed:?}, then {:?}",
            counter.count(FAULT_DURATION / 2)
        );
        network.heal();
        let watch = Stopwatch::start();
        cluster.await_health(HEALTH_MAX);
        println!("  healthy {:?} after the network was healed", watch.elapsed());
    }
    cluster.await_equal_replicas(&counter.client, HEALTH_MAX);
    // One more round resolves any unknown outcome.
    counter.round().expect("the network is good");
    for (key, count) in counter.counts.iter().enumerate() {
        let found = counter.client.get(format!("counter-{key}")).expect("read").expect("it exists");
        assert_eq!((number(&found.value), found.version), (count.number, count.version), "counter {key}");
    }
}

/// Heartbeats must overtake a value that takes seconds to send. Otherwise each such write would cause an election.
#[test]
fn large_values_replicate_over_a_slow_link() {
    const FAST_ETHERNET: u32 = 100_000_000 / 8;
    let network = match Network::new(3) {
        Ok(network) => network,
        Err(reason) => return println!("SKIP: {reason}"),
    };
    let cluster = Cluster::start_on(&network, 3, SHARDS);
    let client =
        Client::connect(cluster.client_options().timeout(HEALTH_MAX)).expect("the cluster is available");
    let value = vec![7; 8 << 20];
    network.slow_down(FAST_ETHERNET);
    for number in 0..3 {
        let watch = Stopwatch::start();
        client.put(format!("large-{number}"), value.clone()).expect("it is written in the end");
        println!("8 MiB over 100 Mbit/s: {:?}", watch.elapsed());
    }
    network.heal();
    assert!(
        client.get("large-2").expect("the cluster is available").is_some_and(|entry| entry.value == value)
    );
}
