//! The memory budget, and the shares and rates of tokens, on whole nodes, in virtual time.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join, join_all};
use futures_util::io::{AsyncReadExt, AsyncWriteExt};
use krita_net::{ConnectOptions, ConnectionOptions, PeerLink, PeerOptions, RequestError, connect};
use krita_node::auth::TokenDigest;
use krita_proto::error::ErrorCode;
use krita_proto::frame::{Flags, RequestMessage};
use krita_proto::v1;
use krita_runtime::Runtime;
use krita_runtime::sim::{HostId, Simulation, SimulationOptions};
use krita_simulation::process;

const ADMIN: &str = "the-admin-token-of-the-simulated-cluster";
const TIMEOUT: Duration = Duration::from_secs(10);
const MIB: usize = 1 << 20;

/// The part of a core's memory budget that large messages may use. With the sizes below, each core has the smallest
/// budget.
const LARGE_BYTES_MAX: usize = 24 * MIB;
const VALUE_BYTES: usize = 5 * MIB;

/// The maximum number of pinned views on one core.
const VIEWS_MAX: u64 = 4096;

fn address(node: usize) -> String {
    format!("node{node}:8080")
}

/// Runs `test` on a client of a cluster with four shards.
fn with_cluster<F>(nodes: usize, cores: u16, test: impl FnOnce(Runtime) -> F + 'static)
where
    F: Future<Output = ()> + 'static,
{
    let (simulation, _) = start_cluster(nodes, cores, 4, "");
    simulation.block_on(simulation.add_host("client"), async move |runtime| {
        // Wait for the cluster to form, raise its feature version and balance its leaders.
        runtime.sleep(Duration::from_secs(30)).await;
        test(runtime).await;
    });
}

fn start_cluster(nodes: usize, cores: u16, shards: u32, settings: &str) -> (Simulation, Vec<HostId>) {
    let mut options = SimulationOptions::default();
    // Retransmissions would blur the timeouts that these tests rely on.
    options.network.loss_chance = 0.0;
    let simulation = Simulation::new(1, options);
    let peers: String = (1..=nodes).map(|node| format!("  - address: \"{}\"\n", address(node))).collect();
    let mut hosts = Vec::new();
    for node in 1..=nodes {
        let text = format!(
            "cluster_name: simulated\nnode_id: node{node}\npeers:\n{peers}data_directory: /data\nport: 8080\n\
             advertised_address: \"{}\"\ninsecure: true\ntoken: {ADMIN}\nshards: {shards}\nsegment_bytes: 16MiB\n\
             memtable_bytes: 8MiB\nblock_cache_bytes: 8MiB\nfilter_bytes: 8MiB\nvalue_cache_bytes: 8MiB\n{settings}",
            address(node),
        );
        let host = simulation.add_host(&format!("node{node}"));
        process::start_infallible(&simulation, host, cores, process::config(&text), node as u64);
        hosts.push(host);
    }
    (simulation, hosts)
}

fn connect_options(node: usize) -> ConnectOptions {
    let connection = ConnectionOptions::default();
    ConnectOptions { address: address(node), core: None, tls: None, timeout: TIMEOUT, connection }
}

fn hello(token: &str) -> v1::Hello {
    v1::Hello {
        client_level: krita_proto::ring::CLIENT_LEVEL_HASH_TAGS,
        cluster_name: "simulated".to_owned(),
        token: token.to_owned(),
        ..Default::default()
    }
}

/// One native connection that pipelines its requests and never retries.
struct Client {
    runtime: Runtime,
    link: PeerLink,
}

impl Client {
    fn new(runtime: &Runtime, node: usize, token: &'static str) -> Self {
        let options = PeerOptions::new(connect_options(node), Rc::new(|| hello(token)));
        Self { runtime: runtime.clone(), link: PeerLink::start(runtime, options) }
    }

    async fn call<Q: RequestMessage>(&self, request: Q) -> Result<Q::Reply, ErrorCode> {
        self.link.request(&request, self.runtime.now() + TIMEOUT).await.map_err(|error| match error {
            RequestError::Refused(error) => error.error_code(),
            other => panic!("no response: {other}"),
        })
    }

    async fn put(&self, key: &str, bytes: usize) -> Result<v1::WriteReply, ErrorCode> {
        let (key, value) = (key.to_owned().into(), vec![7; bytes].into());
        self.call(v1::Put { key, value, ..Default::default() }).await
    }

    async fn snapshot(&self) -> Result<v1::MomentReply, ErrorCode> {
        self.call(v1::Moment { shard: 1, ..Default::default() }).await
    }

    async fn read_snapshot(&self, snapshot: &v1::MomentReply) -> Result<(), ErrorCode> {
        for (shard, (applied_index, held_by)) in
            (1..).zip(snapshot.applied_index.iter().zip(&snapshot.held_by))
        {
            let (scan_id, applied_index, held_by) = (snapshot.scan_id, *applied_index, *held_by);
            let scan = v1::Scan {
                shard,
                scan_id,
                applied_index,
                held_by,
                of_moment: true,
                keep: true,
                ..Default::default()
            };
            self.call(scan).await?;
        }
        Ok(())
    }

    /// A transaction that checks that a range is empty.
    async fn lock_range(&self, timeout_ms: u32) -> Result<v1::TransactReply, ErrorCode> {
        self.lock_prefix("", timeout_ms).await
    }

    async fn lock_prefix(&self, prefix: &str, timeout_ms: u32) -> Result<v1::TransactReply, ErrorCode> {
        let [start, end] = ["x", "y"].map(|suffix| format!("{prefix}{suffix}").into());
        let range = v1::OperationCheckRange { start, end, ..Default::default() };
        let operation = v1::Operation { operation: Some(v1::operation::Operation::CheckRange(range)) };
        self.call(v1::Transact { shard: 1, operations: vec![operation], timeout_ms, ..Default::default() })
            .await
    }
}

/// Creates a token that may read and write all keys, and uses it to connect to each of the three nodes.
async fn tenant(runtime: &Runtime, secret: &'static str) -> [Client; 3] {
    let grant = v1::MetaGrant { key_prefix: Bytes::new(), rights: 3 };
    let digest = TokenDigest::of(secret).to_bytes().to_vec().into();
    let token =
        v1::ClusterToken { name: secret.to_owned(), digest, grants: vec![grant], ..Default::default() };
    let change = Some(v1::cluster_change::Change::CreateToken(token));
    Client::new(runtime, 1, ADMIN).call(v1::ClusterChange { change, ..Default::default() }).await.unwrap();
    runtime.sleep(Duration::from_secs(2)).await;
    [1, 2, 3].map(|node| Client::new(runtime, node, secret))
}

async fn http(runtime: &Runtime, target: &str, body: &[u8]) -> String {
    let mut stream = runtime.connect(&address(1), TIMEOUT).await.unwrap();
    let length = body.len();
    let head = format!(
        "{target} HTTP/1.1\r\nhost: node\r\ntoken: {ADMIN}\r\ncontent-length: {length}\r\nconnection: close\r\n\r\n"
    );
    stream.write_all(&[head.as_bytes(), body].concat()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response
}

async fn metric(runtime: &Runtime, name: &str) -> usize {
    let text = http(runtime, "GET /metrics", b"").await;
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok());
    value.unwrap_or_else(|| panic!("no {name} in {text}"))
}

async fn in_flight(runtime: &Runtime, kind: &str) -> usize {
    metric(runtime, &format!("krita_in_flight_bytes{{kind=\"{kind}\"}}")).await
}

#[test]
fn concurrent_large_puts_wait_for_memory_and_finish() {
    with_cluster(1, 1, async |runtime| {
        let clients: Vec<Client> = (0..8).map(|_| Client::new(&runtime, 1, ADMIN)).collect();
        let puts = join_all(clients.iter().map(|client| client.put("large", VALUE_BYTES)));
        let watch = async {
            let mut waiting = 0;
            for _ in 0..10 {
                assert!(in_flight(&runtime, "large_requests").await <= LARGE_BYTES_MAX);
                waiting = waiting.max(metric(&runtime, "krita_in_flight_waiting_requests ").await);
            }
            assert_eq!(waiting, 4);
        };
        let (puts, ()) = join(puts, watch).await;
        assert!(puts.iter().all(Result::is_ok), "{puts:?}");
        assert_eq!(in_flight(&runtime, "large_requests").await, 0);
    });
}

#[test]
fn stalled_uploads_block_only_large_requests_and_only_briefly() {
    with_cluster(1, 1, async |runtime| {
        let mut stalled = runtime.connect(&address(1), TIMEOUT).await.unwrap();
        let mut second = runtime.connect(&address(1), TIMEOUT).await.unwrap();
        let head = format!(
            "PUT /v1/kv/a HTTP/1.1\r\nhost: x\r\ntoken: {ADMIN}\r\ncontent-length: {}\r\n\r\n",
            11 * MIB
        );
        for stream in [&mut stalled, &mut second] {
            stream.write_all(head.as_bytes()).await.unwrap();
        }
        runtime.sleep(Duration::from_secs(1)).await;
        assert_eq!(in_flight(&runtime, "large_requests").await, 22 * MIB);
        let client = Client::new(&runtime, 1, ADMIN);
        let put = v1::Put { key: "large".into(), value: vec![7; VALUE_BYTES].into(), ..Default::default() };
        let Err(RequestError::Refused(error)) = client.link.request(&put, runtime.now() + TIMEOUT).await
        else {
            panic!("REST shares the budget");
        };
        assert_eq!((error.error_code(), error.cause()), (ErrorCode::Overloaded, v1::ErrorCause::Capacity));
        assert!(error.retry_after_ms > 10, "released clients would not use their retry budget");
        assert!(client.put("medium", MIB).await.is_ok());
        assert!(http(&runtime, "PUT /v1/kv/small", b"value").await.starts_with("HTTP/1.1 200"));
        runtime.sleep(Duration::from_secs(10)).await;
        assert!(client.put("large", VALUE_BYTES).await.is_ok());
    });
}

#[test]
fn unread_responses_stay_within_the_memory_budget() {
    with_cluster(1, 1, async |runtime| {
        let client = Client::new(&runtime, 1, ADMIN);
        client.put("large", VALUE_BYTES).await.unwrap();
        client.put("medium", MIB).await.unwrap();
        let get = |key: &'static str| v1::Get { key: key.into(), ..Default::default() };
        let mut silent = Vec::new();
        for _ in 0..8 {
            let (connection, _) = connect(&runtime, &connect_options(1), hello(ADMIN)).await.unwrap();
            connection.sender().send(Flags::NONE, 2, &get("large")).unwrap();
            silent.push(connection);
        }
        runtime.sleep(Duration::from_secs(3)).await;
        assert!((4 * VALUE_BYTES..=LARGE_BYTES_MAX).contains(&in_flight(&runtime, "large_responses").await));
        assert_eq!(metric(&runtime, "krita_in_flight_rejections_total ").await, 4);
        assert!(client.call(get("medium")).await.is_ok());
        runtime.sleep(Duration::from_secs(20)).await;
        assert_eq!(in_flight(&runtime, "large_responses").await, 0);
    });
}

#[test]
fn slow_follower_stays_within_its_window_and_catches_up() {
    // A follower accepts 22 MiB. Four leaders together have a little more credit than that.
    let (simulation, hosts) = start_cluster(5, 1, 24, "replication_factor: 5\nmemory_bytes: 256MiB\n");
    let client = simulation.add_host("client");
    simulation.block_on(client, async |runtime| runtime.sleep(Duration::from_secs(30)).await);
    let disk = simulation.disk(hosts[0]);
    disk.slow(Duration::from_secs(20));
    simulation.block_on(client, async move |runtime| {
        let client = Client::new(&runtime, 2, ADMIN);
        // A leader whose write stalls hands its shard over.
        let keys: Vec<_> = (0..200).map(|number| format!("key{number}")).collect();
        join_all(keys.iter().map(|key| client.put(key, 1))).await;
        runtime.sleep(Duration::from_secs(10)).await;
        for key in &keys[..64] {
            client.put(key, MIB).await.unwrap();
        }
        // The write in flight stays slow.
        disk.slow(Duration::ZERO);
        let received = metric(&runtime, "krita_replication_memory_bytes{kind=\"received\"}").await;
        assert!((8 * MIB..26 * MIB).contains(&received), "{received}");
        let began = runtime.now();
        client.put("small", 1).await.unwrap();
        assert!(runtime.now().since(began) < Duration::from_millis(100));
        client.put("largest", 16 * MIB).await.unwrap();
        runtime.sleep(Duration::from_secs(15)).await;
        let client = Client::new(&runtime, 1, ADMIN);
        for (key, bytes) in
            (0..64).map(|number| (format!("key{number}"), MIB)).chain([("largest".into(), 16 * MIB)])
        {
            let get =
                v1::Get { key: key.into(), consistency: v1::Consistency::Any.into(), ..Default::default() };
            assert_eq!(client.call(get).await.unwrap().value.len(), bytes);
        }
        assert!(metric(&runtime, "krita_replication_pauses_total ").await > 0);
    });
}

#[test]
fn token_that_exhausts_the_view_limit_does_not_block_other_tokens_snapshots() {
    with_cluster(3, 2, async |runtime| {
        let (app, other) = (tenant(&runtime, "app").await, tenant(&runtime, "other").await);
        let earlier = other[0].snapshot().await.unwrap();
        // Each scan pins a snapshot's view. Send them through all nodes, so that most of them are forwarded.
        let scans = (1..=VIEWS_MAX + 10).map(|scan_id| {
            let scan = v1::Scan {
                shard: 2,
                scan_id,
                of_moment: true,
                keep: true,
                keys_only: true,
                ..Default::default()
            };
            app[scan_id as usize % app.len()].call(scan)
        });
        let refused = join_all(scans).await.iter().filter(|page| page.is_err()).count();
        assert!((10..20).contains(&refused), "{refused} views were refused");
        for (app, other) in app.iter().zip(&other) {
            assert_eq!(app.snapshot().await, Err(ErrorCode::Overloaded));
            let later = other.snapshot().await.unwrap();
            assert_eq!(other.read_snapshot(&later).await, Ok(()));
        }
        assert_eq!(other[0].read_snapshot(&earlier).await, Ok(()));
    });
}

/// Runs 60 range transactions at once through all nodes, and returns how many were rejected. They finish within their
/// timeout only if they run concurrently.
async fn range_transactions_rejected(app: &[Client; 3]) -> usize {
    let outcomes = join_all((0..60).map(|number| app[number % app.len()].lock_range(200))).await;
    assert!(
        outcomes.iter().all(|outcome| matches!(outcome, Ok(_) | Err(ErrorCode::Overloaded))),
        "{outcomes:?}"
    );
    outcomes.iter().filter(|outcome| outcome.is_err()).count()
}

#[test]
fn range_transactions_run_concurrently_if_only_one_token_is_active() {
    with_cluster(3, 2, async |runtime| {
        assert_eq!(range_transactions_rejected(&tenant(&runtime, "app").await).await, 0);
    });
}

#[test]
fn flood_of_range_transactions_does_not_delay_those_of_another_token() {
    with_cluster(3, 2, async |runtime| {
        let app = tenant(&runtime, "app").await;
        let other = tenant(&runtime, "other").await;
        // The cluster validates about 5,000 of these within their timeout.
        let flood = join_all((0..12_000).map(|number| app[number % app.len()].lock_range(100)));
        let others = async {
            runtime.sleep(Duration::from_millis(10)).await;
            join_all(other.iter().map(|other| other.lock_range(400))).await
        };
        let (flood, others) = join(flood, others).await;
        assert!(flood.iter().any(|outcome| matches!(outcome, Err(ErrorCode::Overloaded))));
        assert!(others.iter().all(Result::is_ok), "{others:?}");
    });
}

async fn set_rate(runtime: &Runtime, token: &str, rate: u32) {
    let change =
        v1::cluster_change::Change::SetTokenRate(v1::ClusterTokenRate { name: token.to_owned(), rate });
    let change = v1::ClusterChange { change: Some(change), timeout_ms: 0, id: None };
    Client::new(runtime, 1, ADMIN).call(change).await.unwrap();
    runtime.sleep(Duration::from_secs(1)).await;
}

/// Each client puts a value every `interval`, or as often as it can. Returns how many were applied and rejected.
async fn put_for(clients: &[&Client], bytes: usize, interval: Duration, seconds: u64) -> (u64, u64) {
    let counts = clients.iter().enumerate().map(async |(number, client)| {
        let (runtime, mut counts) = (&client.runtime, (0, 0));
        let end = runtime.now() + Duration::from_secs(seconds);
        while runtime.now() < end {
            match join(client.put(&format!("key{number}"), bytes), runtime.sleep(interval)).await.0 {
                Ok(_) => counts.0 += 1,
                Err(ErrorCode::RateLimited) => counts.1 += 1,
                Err(code) => panic!("{code}"),
            }
        }
        counts
    });
    join_all(counts).await.into_iter().fold((0, 0), |sum, counts| (sum.0 + counts.0, sum.1 + counts.1))
}

#[test]
fn rate_applies_to_the_whole_cluster_and_only_to_its_token() {
    with_cluster(3, 2, async |runtime| {
        let (noisy, quiet) = (tenant(&runtime, "noisy").await, tenant(&runtime, "quiet").await);
        set_rate(&runtime, "noisy", 100).await;
        set_rate(&runtime, "quiet", 100).await;
        let one_node = [(); 3].map(|()| Client::new(&runtime, 2, "noisy"));
        // A put of 16 KiB costs 5 units.
        let (bytes, interval) = (16 << 10, Duration::from_millis(25));
        for clients in [noisy.each_ref(), one_node.each_ref()] {
            put_for(&clients, bytes, interval, 3).await;
            let ((applied, rejected), (_, rejected_within_rate)) =
                join(put_for(&clients, bytes, interval, 6), put_for(&[&quiet[0]], 1, interval / 2, 6)).await;
            assert!(applied.abs_diff(120) <= 15 && rejected > 0, "{applied} {rejected}");
            assert_eq!(rejected_within_rate, 0);
        }
        let usage = Client::new(&runtime, 3, ADMIN).call(v1::ClusterRead::default()).await.unwrap().rates;
        assert!(
            usage[0].used_per_second.abs_diff(100) <= 15 && usage[0].rejected_per_second > 0,
            "{usage:?}"
        );
        assert_eq!((usage[1].token.as_str(), usage[1].rejected_per_second), ("quiet", 0));

        set_rate(&runtime, "noisy", 0).await;
        assert_eq!(put_for(&noisy.each_ref(), bytes, interval, 1).await.1, 0);
    });
}
