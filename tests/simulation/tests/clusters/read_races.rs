//! Races between writers and the reads or queries that do not lock their keys. Random workloads rarely hit these
//! windows, so uneven link delays widen them, and each test times its writes by those delays.
//!
//! Each of three nodes leads one shard. `NEAR` and `FAR` are far apart, but both commit quickly through `MIDDLE`. The
//! seed chooses the delay and shifts the requests. The tests assert only what a client can see.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join, join_all};
use krita_net::{ConnectOptions, ConnectionOptions, PeerLink, PeerOptions, RequestError};
use krita_proto::counter;
use krita_proto::error::ErrorCode;
use krita_proto::frame::RequestMessage;
use krita_proto::keys::successor;
use krita_proto::placement::KeyPlacement;
use krita_proto::v1;
use krita_proto::v1::operation::Operation;
use krita_runtime::Runtime;
use krita_runtime::sim::{Latency, Random, Simulation, SimulationOptions};
use krita_simulation::process;
use krita_tests::seeds;
use kritaclient::Filter;

const SHARDS: u32 = 3;
const NEAR: u32 = 1;
const MIDDLE: u32 = 2;
const FAR: u32 = 3;

/// The one-way delay between `NEAR` and `MIDDLE`. A write on `NEAR` is unapplied for twice as long.
const SHORT_DELAY: Duration = Duration::from_millis(2);

const TIMEOUT: Duration = Duration::from_secs(10);

/// A read from `NEAR` visits its two keys alternately, one long delay apart. The token moves at the same pace, so all
/// four visits can miss it.
#[test]
fn atomic_read_finds_a_moving_token() {
    for_each_seed("read_races::atomic_read_finds", async |client| {
        let shards = [NEAR, FAR];
        client.put(NEAR, "token").await;
        let write = async {
            for step in 0..6 {
                let pass = async {
                    client.put(shards[(step + 1) % 2], "token").await;
                    client.delete(shards[step % 2]).await;
                };
                join(pass, client.runtime.sleep(client.long_delay)).await;
            }
        };
        let reads = client.sweep(2 * client.long_delay, 8).map(async |start| {
            client.runtime.sleep(start).await;
            let results = client.read_together(shards).await;
            assert!(results.iter().any(|it| it.existed), "the read at {start:?} found no token");
        });
        join(write, join_all(reads)).await;
    });
}

/// Reads of a hot key fall back to snapshots. While a snapshot waits for `FAR` to confirm it, the other shards accept
/// writes again, and later reads begin to wait for a snapshot too.
#[test]
fn atomic_read_of_a_hot_key_includes_acknowledged_writes() {
    for_each_seed("read_races::atomic_read_of_a_hot_key", async |client| {
        let end = client.runtime.now() + 10 * client.long_delay;
        let acknowledged = Cell::new(0);
        client.put(MIDDLE, counter::format(0)).await;
        let write = async {
            while client.runtime.now() < end {
                let next = acknowledged.get() + 1;
                join(client.put(MIDDLE, counter::format(next)), client.runtime.sleep(SHORT_DELAY)).await;
                acknowledged.set(next);
            }
        };
        // The first read's snapshot is confirmed in its fourth round trip. A node runs only a few of these reads at a
        // time, so more of them would queue until the race is over.
        let later = client.sweep(4 * client.long_delay, 6).map(|offset| 5 * client.long_delay + offset);
        let reads = [Duration::ZERO].into_iter().chain(later).map(async |start| {
            client.runtime.sleep(start).await;
            let before = acknowledged.get();
            let results = client.read_together([NEAR, MIDDLE]).await;
            let seen = counter::parse(&results[1].value).expect("the value is a number");
            assert!(seen >= before, "the read at {start:?} returned write {seen} after write {before}");
        });
        join(write, join_all(reads)).await;
    });
}

/// No state explains both counts. The prepare reaches `NEAR` after one long delay, and the checks of the counts after
/// three and five. The key is created just ahead of the prepare, and deleted between the checks.
#[test]
fn transaction_with_contradictory_counts_never_commits() {
    for_each_seed("read_races::transaction_with", async |client| {
        const MATCH: &str = r#"{"open":1}"#;
        let write = Operation::Put(v1::OperationPut { key: key_on(FAR), ..Default::default() });
        client.put(NEAR, MATCH).await;
        let one = client.count(NEAR, "open=1").await;
        client.transact(FAR, [one.clone(), write.clone()]).await.expect("the count is one");
        client.delete(NEAR).await;
        let zero = client.count(NEAR, "open=1").await;
        client.transact(FAR, [zero.clone(), write.clone()]).await.expect("the count is zero");
        for lead in client.sweep(3 * SHORT_DELAY, 3) {
            // Let the previous transaction release its locks.
            client.runtime.sleep(3 * client.long_delay).await;
            let interfere = async {
                client.runtime.sleep(client.long_delay - lead).await;
                join(client.put(NEAR, MATCH), client.runtime.sleep(3 * client.long_delay)).await;
                client.delete(NEAR).await;
            };
            let commit = client.transact(FAR, [one.clone(), zero.clone(), write.clone()]);
            let (result, ()) = join(commit, interfere).await;
            assert_eq!(result, Err(ErrorCode::ConditionFailed), "the put was {lead:?} ahead of the prepare");
        }
    });
}

/// `NEAR` acknowledges an add before the counter's shard learns the decision, so the stored sum lags behind.
#[test]
fn scan_and_query_of_a_hot_counter_include_acknowledged_adds() {
    for_each_seed("read_races::scan_and_query", async |client| {
        client.put(FAR, counter::format(0)).await;
        let acknowledged = Cell::new(0);
        let reads = client.sweep(60 * client.long_delay, 4).map(async |start| {
            client.runtime.sleep(4 * client.long_delay + start).await;
            let before = acknowledged.get();
            let scan = client.call(FAR, v1::Scan { shard: FAR, ..Default::default() });
            let query = client.call(FAR, v1::Query { prefix: key_on(FAR), ..Default::default() });
            let (scan, query) = join(scan, query).await;
            for items in [scan.expect("the scan succeeds").items, query.expect("the query succeeds").items] {
                let seen = counter::parse(&items[0].value).expect("the value is a number");
                assert!(seen >= before, "the read at {start:?} returned {seen} after {before} adds");
            }
        });
        join(client.keep_adding(FAR, 70 * client.long_delay, &acknowledged), join_all(reads)).await;
    });
}

#[test]
fn get_of_a_hot_counter_does_not_wait_for_an_unrelated_shard() {
    for_each_seed("read_races::get_of_a_hot_counter", async |client| {
        (client.isolate_far)();
        let acknowledged = Cell::new(0);
        let read = async {
            client.runtime.sleep(2 * client.long_delay).await;
            let began = client.runtime.now();
            let get = v1::Get { key: key_on(MIDDLE), ..Default::default() };
            client.call(MIDDLE, get).await.expect("the get succeeds");
            let elapsed = client.runtime.now().since(began);
            assert!(elapsed < Duration::from_millis(300), "the get took {elapsed:?}");
        };
        join(client.keep_adding(MIDDLE, 4 * client.long_delay, &acknowledged), read).await;
    });
}

#[test]
fn lock_for_a_query_blocks_only_the_writes_that_change_its_matches() {
    for_each_seed("read_races::lock_for_a_query", async |client| {
        const LEASE_MS: u32 = 400;
        let lease = Duration::from_millis(LEASE_MS.into());
        for (before, after, is_blocked) in [(0, 2, false), (0, 1, true), (1, 0, true)] {
            client.put(MIDDLE, format!(r#"{{"open":{before}}}"#)).await;
            let filter = client.count(MIDDLE, "open=1").await;
            let Operation::CheckRange(check) = &filter else { unreachable!("a count returns its check") };
            let ranges = vec![v1::LockRange { start: check.start.clone(), end: check.end.clone() }];
            let lock = Some(v1::LockRequest { ranges, lease_ms: LEASE_MS, ..Default::default() });
            let operations = vec![v1::Operation { operation: Some(filter) }];
            let batch = v1::Batch { shard: MIDDLE, operations, lock, ..Default::default() };
            client.call(MIDDLE, batch).await.expect("the lock is granted");
            let began = client.runtime.now();
            client.put(MIDDLE, format!(r#"{{"open":{after}}}"#)).await;
            assert_eq!(client.runtime.now().since(began) > lease / 2, is_blocked, "from {before} to {after}");
            client.runtime.sleep(lease).await;
        }
    });
}

fn for_each_seed(name: &str, test: impl AsyncFn(&Client) + Copy + Sync + 'static) {
    seeds::all(&seeds::chosen(0..2), (name, "KRITA_SEED"), |seed| {
        let mut options = SimulationOptions::default();
        // Retransmissions and jitter would blur the timing.
        options.network.loss_chance = 0.0;
        options.network.latency = Latency::micros(50, 300);
        let simulation = Simulation::new(*seed, options);
        let world = simulation.clone();
        simulation.block_on(simulation.add_host("client"), async move |runtime| {
            test(&start_cluster(&world, runtime).await).await;
        });
        Ok(())
    });
}

async fn start_cluster(simulation: &Simulation, runtime: Runtime) -> Client {
    let address = |node| format!("node{node}:8080");
    let peers: String = (1..=SHARDS).map(|node| format!("  - address: \"{}\"\n", address(node))).collect();
    let mut hosts = Vec::new();
    let mut links = Vec::new();
    for node in 1..=SHARDS {
        let config = process::config(&format!(
            "cluster_name: simulated\nnode_id: node{node}\npeers:\n{peers}data_directory: /data\nport: 8080\n\
             advertised_address: \"{}\"\ninsecure: true\nshards: {SHARDS}\nsegment_bytes: 4MiB\n",
            address(node),
        ));
        let host = simulation.add_host(&format!("node{node}"));
        process::start_infallible(simulation, host, 1, config, node.into());
        hosts.push(host);
    }
    // Wait for the cluster to form, raise its feature version and balance its leaders.
    runtime.sleep(Duration::from_secs(15)).await;
    for (node, host) in (1..).zip(hosts) {
        let link = connect(&runtime, address(node));
        let request = v1::NodeStatus { shards: true, ..Default::default() };
        let status = link.request(&request, runtime.now() + TIMEOUT).await.expect("the node serves");
        let led = status.shards.iter().find(|it| it.shard != 0 && it.role == "leader");
        links.push((led.expect("each node leads a shard").shard, host, link));
    }
    links.sort_by_key(|(shard, ..)| *shard);
    let host_of = |shard: u32| links[shard as usize - 1].1;
    let random = simulation.random();
    // With a much longer delay, the link would soon take a detour through `MIDDLE`.
    let long_delay = Duration::from_millis(random.between(20, 24));
    for (other, delay) in [(MIDDLE, SHORT_DELAY), (FAR, long_delay)] {
        for (from, to) in [(NEAR, other), (other, NEAR)] {
            simulation.network().set_link_latency(host_of(from), host_of(to), Some(Latency::fixed(delay)));
        }
    }
    let [near, middle, far] = [NEAR, MIDDLE, FAR].map(host_of);
    let simulation = simulation.clone();
    let isolate_far = Box::new(move || {
        for (from, to) in [(far, near), (near, far), (far, middle), (middle, far)] {
            simulation.network().set_link_latency(from, to, Some(Latency::fixed(TIMEOUT)));
        }
    });
    let leaders = links.into_iter().map(|(.., link)| link).collect();
    Client { runtime, random, long_delay, leaders, isolate_far }
}

fn connect(runtime: &Runtime, address: String) -> PeerLink {
    let connection = ConnectionOptions::default();
    let options = ConnectOptions { address, core: None, tls: None, timeout: TIMEOUT, connection };
    let hello = || v1::Hello {
        client_level: krita_proto::ring::CLIENT_LEVEL_HASH_TAGS,
        cluster_name: "simulated".to_owned(),
        ..Default::default()
    };
    PeerLink::start(runtime, PeerOptions::new(options, Rc::new(hello)))
}

/// The only key that the tests use on a shard. Its hash tag confines a query to that shard.
fn key_on(shard: u32) -> Bytes {
    let mut keys = (0..100).map(|tag| Bytes::from(format!("{{{tag}}}/key")));
    keys.find(|key| KeyPlacement::HashTag.slice_of(key, SHARDS) == shard).expect("some tag is on the shard")
}

/// A client that is close to all nodes, pipelines its requests and never retries.
struct Client {
    runtime: Runtime,
    random: Random,
    /// The one-way delay between `NEAR` and `FAR`.
    long_delay: Duration,
    /// In the order of their shards.
    leaders: Vec<PeerLink>,
    isolate_far: Box<dyn Fn()>,
}

impl Client {
    /// Returns evenly spaced times within `span`, from a random offset.
    fn sweep(&self, span: Duration, count: u32) -> impl Iterator<Item = Duration> {
        let step = span / count;
        let offset = Duration::from_micros(self.random.below(step.as_micros() as u64));
        (0..count).map(move |index| offset + index * step)
    }

    async fn put(&self, shard: u32, value: impl Into<Bytes>) {
        let put = v1::Put { key: key_on(shard), value: value.into(), ..Default::default() };
        self.call(shard, put).await.expect("the put succeeds");
    }

    async fn delete(&self, shard: u32) {
        let delete = v1::Delete { key: key_on(shard), ..Default::default() };
        self.call(shard, delete).await.expect("the delete succeeds");
    }

    /// Increments the key of `shard` with overlapping transactions, which `NEAR` coordinates.
    async fn keep_adding(&self, shard: u32, span: Duration, acknowledged: &Cell<i64>) {
        let end = self.runtime.now() + span;
        let add = |shard| Operation::Add(counter::Addition::new(1, None, None).to_wire(key_on(shard)));
        let writers = self.sweep(2 * self.long_delay, 8).map(async |start| {
            self.runtime.sleep(start).await;
            while self.runtime.now() < end {
                // A scan without a snapshot makes adds conflict.
                let has_committed = self.transact(NEAR, [NEAR, shard].map(add)).await.is_ok();
                acknowledged.update(|count| count + i64::from(has_committed));
            }
        });
        join_all(writers).await;
        assert!(acknowledged.get() > 0, "no add has committed");
    }

    /// Reads atomically, with `NEAR` as the coordinator.
    async fn read_together(&self, shards: [u32; 2]) -> Vec<v1::OperationResult> {
        let gets = shards.map(|shard| Operation::Get(v1::OperationGet { key: key_on(shard), shared: false }));
        self.transact(NEAR, gets).await.expect("the read succeeds")
    }

    /// Counts the matches of a filter, and returns the check of that count.
    async fn count(&self, shard: u32, filter: &str) -> Operation {
        let query = v1::Query {
            start: key_on(shard),
            end: successor(&key_on(shard)),
            filter: Some(Filter::parse(filter).expect("the filter is valid").to_wire()),
            output: v1::QueryOutput::Count.into(),
            for_check: true,
            ..Default::default()
        };
        let reply = self.call(shard, query).await.expect("the query succeeds");
        Operation::CheckRange(reply.check.expect("the query asked for a check"))
    }

    async fn transact(
        &self,
        shard: u32,
        operations: impl IntoIterator<Item = Operation>,
    ) -> Result<Vec<v1::OperationResult>, ErrorCode> {
        let operations = operations.into_iter().map(|it| v1::Operation { operation: Some(it) }).collect();
        Ok(self.call(shard, v1::Transact { shard, operations, ..Default::default() }).await?.results)
    }

    async fn call<Q: RequestMessage>(&self, shard: u32, request: Q) -> Result<Q::Reply, ErrorCode> {
        let reply = self.leaders[shard as usize - 1].request(&request, self.runtime.now() + TIMEOUT).await;
        reply.map_err(|error| match error {
            RequestError::Refused(error) => error.error_code(),
            other => panic!("no response: {other}"),
        })
    }
}
