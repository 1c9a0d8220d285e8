//! HTTP in the simulator: a whole cluster without TLS, and a client that writes raw HTTP/1.1 and HTTP/2.

use std::time::Duration;

use futures_util::io::{AsyncReadExt, AsyncWriteExt};
use krita_proto::frame::FrameMessage;
use krita_proto::v1;
use krita_runtime::sim::{HostId, Simulation, SimulationOptions};
use krita_runtime::{Runtime, Stream, timeout};
use krita_simulation::grpc::{GrpcClient, is_reset_after_failure};
use krita_simulation::process;
use prost::Message;

const NODES: usize = 3;
const PORT: u16 = 8080;

fn address(node: usize) -> String {
    format!("node{node}:{PORT}")
}

fn boot(simulation: &Simulation, node: usize, host: HostId) {
    boot_with(simulation, node, host, "");
}

/// Starts a node with additional lines in its configuration.
fn boot_with(simulation: &Simulation, node: usize, host: HostId, more: &str) {
    let peers: String = (1..=NODES).map(|number| format!("  - address: \"{}\"\n", address(number))).collect();
    let text = format!(
        "cluster_name: simulated\nnode_id: node{node}\npeers:\n{peers}data_directory: /data\nport: {PORT}\n\
         advertised_address: \"{}\"\ninsecure: true\nshards: 8\nsegment_bytes: 4MiB\n{more}",
        address(node),
    );
    process::start_infallible(simulation, host, 2, process::config(&text), node as u64);
}

/// Retries until the node listens.
async fn connect(runtime: &Runtime, node: usize) -> Stream {
    for _ in 0..100 {
        if let Ok(stream) = runtime.connect(&address(node), Duration::from_secs(5)).await {
            return stream;
        }
        runtime.sleep(Duration::from_millis(100)).await;
    }
    panic!("node {node} does not listen");
}

/// Makes a unary gRPC call, and retries it until it succeeds.
async fn call<M: Message, A: Message + Default>(
    runtime: &Runtime,
    node: usize,
    method: &str,
    request: &M,
) -> A {
    for _ in 0..100 {
        let mut stream = connect(runtime, node).await;
        let answer = call_once(&mut stream, method, request);
        if let Ok(Some(answer)) = timeout(runtime, Duration::from_secs(5), answer).await {
            return A::decode(&answer[..]).expect("the response is valid");
        }
        runtime.sleep(Duration::from_millis(200)).await;
    }
    panic!("node {node} does not answer {method}");
}

/// Returns the response message, or `None` if the call failed.
async fn call_once<M: Message>(stream: &mut Stream, method: &str, request: &M) -> Option<Vec<u8>> {
    GrpcClient::default().call(stream, method, request).await
}

async fn http1(runtime: &Runtime, node: usize, words: &str) -> String {
    let mut stream = connect(runtime, node).await;
    stream.write_all(words.as_bytes()).await.expect("nodes listen");
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).await.expect("nodes answer and close");
    String::from_utf8_lossy(&answer).into_owned()
}

/// Returns what the client saw, and the run's trace hash.
fn run(seed: u64) -> (Vec<String>, u64) {
    let simulation = Simulation::new(seed, SimulationOptions::default());
    for node in 1..=NODES {
        let host = simulation.add_host(&format!("node{node}"));
        boot(&simulation, node, host);
    }
    let client = simulation.add_host("client");
    let seen = simulation.block_on(client, |runtime| async move {
        let mut seen = Vec::new();
        for number in 0..12usize {
            let (key, node) = (format!("key/{number}"), number % NODES + 1);
            let put = v1::Put { key: key.clone().into(), value: "value".into(), ..Default::default() };
            let put: v1::WriteReply = call(&runtime, node, "/krita.v1.Krita/Put", &put).await;
            let get = v1::Get { key: key.into(), ..Default::default() };
            let got: v1::GetReply = call(&runtime, number % 2 + 1, "/krita.v1.Krita/Get", &get).await;
            assert_eq!((got.found, &got.value[..], got.version), (true, &b"value"[..], put.version));
            seen.push(format!("{} {:?}", v1::WriteReply::KIND, put.version));
        }
        let scan = v1::KeyScan { prefix: "key/".into(), ..Default::default() };
        let page: v1::KeyScanReply = call(&runtime, 2, "/krita.v1.Krita/Scan", &scan).await;
        let keys: Vec<_> = page.items.iter().map(|item| item.key.clone()).collect();
        assert!(keys.len() == 12 && keys.is_sorted(), "{keys:?}");
        let answer = http1(&runtime, 1, "GET / HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").await;
        assert!(answer.starts_with("HTTP/1.1 "), "{answer}");
        let answer = http1(&runtime, 3, "GET / HTTP/1.1\r\nno colon\r\n\r\n").await;
        assert!(answer.starts_with("HTTP/1.1 400 "), "{answer}");
        seen.push(answer);
        seen
    });
    (seen, simulation.trace_hash())
}

#[test]
fn http_and_grpc_run_deterministically() {
    for seed in [1, 2] {
        let first = run(seed);
        assert_eq!(first.0.len(), 13);
        assert_eq!(first, run(seed), "seed {seed} replays");
    }
}

#[test]
fn reused_request_id_is_rejected_over_rest_and_grpc() {
    let simulation = Simulation::new(6, SimulationOptions::default());
    for node in 1..=NODES {
        let host = simulation.add_host(&format!("node{node}"));
        boot(&simulation, node, host);
    }
    let client = simulation.add_host("client");
    simulation.block_on(client, |runtime| async move {
        put_all(&runtime, "here").await;
        // Wait until the cluster has its newest feature version.
        runtime.sleep(Duration::from_secs(30)).await;
        let until = runtime.wall_clock().0 + 20_000;
        let id = format!("krita-request-id: session=5, sequence=1, register_until_ms={until}");
        let put = async |node: usize, value: &str| {
            let length = value.len();
            let head = format!("PUT /v1/kv/once HTTP/1.1\r\nhost: x\r\n{id}\r\ncontent-length: {length}");
            http1(&runtime, node, &format!("{head}\r\nconnection: close\r\n\r\n{value}")).await
        };
        let first = put(1, "one").await;
        assert!(first.starts_with("HTTP/1.1 200 "), "{first}");
        let version = |answer: &str| answer.split_once("\"version\":").map(|(_, rest)| rest.to_owned());
        assert_eq!(version(&put(2, "one").await), version(&first), "a retry returns the first response");
        let other = put(3, "two").await;
        assert!(
            other.starts_with("HTTP/1.1 400 ") && other.contains("use a new id for each write"),
            "{other}"
        );
        let request_id =
            Some(v1::RequestId { session: 5, sequence: 1, lowest_unacknowledged: 1, ..Default::default() });
        let put = |value: &str| v1::Put {
            key: "once".into(),
            value: value.to_owned().into(),
            request_id,
            ..Default::default()
        };
        let mut stream = connect(&runtime, 1).await;
        assert!(
            call_once(&mut stream, "/krita.v1.Krita/Put", &put("two")).await.is_none(),
            "gRPC rejects it too"
        );
        let again: v1::WriteReply = call(&runtime, 2, "/krita.v1.Krita/Put", &put("one")).await;
        assert_eq!(version(&first), Some(format!("{}}}\n", again.version)));
        let get = v1::Get { key: "once".into(), ..Default::default() };
        let got: v1::GetReply = call(&runtime, 1, "/krita.v1.Krita/Get", &get).await;
        assert_eq!((&got.value[..], got.version), (&b"one"[..], again.version));
    });
}

/// Returns the body of a successful GET.
fn get(simulation: &Simulation, client: HostId, node: usize, path: &str) -> String {
    let request = format!("GET {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n");
    let response =
        simulation.block_on(client, move |runtime| async move { http1(&runtime, node, &request).await });
    assert!(response.starts_with("HTTP/1.1 200 "), "{path}: {response}");
    response
}

/// The numbers of an array in a JSON body.
fn numbers(body: &str, field: &str) -> Vec<u64> {
    let (_, rest) = body.split_once(&format!("\"{field}\":[")).expect("the field exists");
    let (list, _) = rest.split_once(']').expect("the array ends");
    list.split_terminator(',').map(|number| number.parse().expect("a whole number")).collect()
}

/// Starts a cluster, and lets it run for a minute. Returns the hosts of the nodes and that of a client.
fn running_cluster(seed: u64) -> (Simulation, [HostId; NODES], HostId) {
    let simulation = Simulation::new(seed, SimulationOptions::default());
    let hosts = [1, 2, 3].map(|node| {
        let host = simulation.add_host(&format!("node{node}"));
        boot(&simulation, node, host);
        host
    });
    let client = simulation.add_host("client");
    simulation.run_for(Duration::from_secs(60));
    (simulation, hosts, client)
}

#[test]
fn grpc_call_that_fails_before_its_message_is_not_reset() {
    let (simulation, _, client) = running_cluster(1);
    let is_reset = simulation.block_on(client, |runtime| async move {
        let mut stream = connect(&runtime, 1).await;
        is_reset_after_failure(&runtime, &mut stream, "/krita.v1.Krita/Unknown").await
    });
    assert!(!is_reset);
}

#[test]
fn metrics_of_a_node_outlive_its_crash_and_its_restart() {
    const OF_THIRD: &str = "/v1/cluster/metrics?node=node3";
    let (simulation, hosts, client) = running_cluster(7);
    let before = numbers(&get(&simulation, client, 1, OF_THIRD), "at_ms");
    assert!(before.len() >= 10, "{before:?}");
    simulation.run_for(Duration::from_secs(2));
    simulation.crash(hosts[2]);
    simulation.crash(hosts[1]);
    simulation.run_for(Duration::from_secs(30));

    let dead = get(&simulation, client, 1, OF_THIRD);
    assert!(dead.contains(r#""missing_nodes":["node3"]"#), "{dead}");
    assert!(numbers(&dead, "at_ms").starts_with(&before), "{before:?}: {dead}");
    let nodes = numbers(&get(&simulation, client, 1, "/v1/cluster/metrics"), "nodes");
    assert_eq!((nodes.iter().max(), nodes.last()), (Some(&3), Some(&1)), "each node counts once");

    boot(&simulation, 3, hosts[2]);
    simulation.run_for(Duration::from_secs(30));
    let restarted = numbers(&get(&simulation, client, 3, OF_THIRD), "at_ms");
    assert!(restarted.starts_with(&before) && restarted.len() >= before.len() + 3, "{restarted:?}");
}

#[test]
fn metrics_of_a_dead_node_outlive_the_arrival_of_new_keepers() {
    const OF_THIRD: &str = "/v1/cluster/metrics?node=node3";
    let (simulation, hosts, client) = running_cluster(7);
    simulation.crash(hosts[2]);
    simulation.run_for(Duration::from_secs(10));
    let before = numbers(&get(&simulation, client, 1, OF_THIRD), "at_ms");
    for node in [4, 5] {
        let text = format!(
            "cluster_name: simulated\nnode_id: node{node}\njoin:\n  - address: \"{}\"\ndata_directory: /data\n\
             port: {PORT}\nadvertised_address: \"{}\"\ninsecure: true\nsegment_bytes: 4MiB\n",
            address(1),
            address(node),
        );
        let host = simulation.add_host(&format!("node{node}"));
        process::start_infallible(&simulation, host, 1, process::config(&text), node as u64);
    }
    simulation.run_for(Duration::from_secs(30));
    get(&simulation, client, 4, "/v1/cluster/metrics?node=node5");
    let after = numbers(&get(&simulation, client, 5, OF_THIRD), "at_ms");
    assert!(before.len() >= 10 && after == before, "{before:?}: {after:?}");
}

#[test]
fn time_of_a_wait_outlives_every_leader_of_shard_0() {
    let (simulation, hosts, client) = running_cluster(9);
    let drain =
        "POST /v1/nodes/node3/drain HTTP/1.1\r\nhost: x\r\nconnection: close\r\ncontent-length: 0\r\n\r\n";
    let response = simulation.block_on(client, move |runtime| async move { http1(&runtime, 1, drain).await });
    assert!(response.starts_with("HTTP/1.1 2"), "{response}");
    simulation.run_for(Duration::from_secs(20));
    // The drained node does not stay the leader, so one of these was.
    for node in [1, 2] {
        simulation.kill(hosts[node - 1]);
        simulation.run_for(Duration::from_secs(5));
        boot(&simulation, node, hosts[node - 1]);
        simulation.run_for(Duration::from_secs(25));
    }
    let series = "krita_cluster_wait_seconds{kind=\"no_destination\"} ";
    let metrics = [1, 2, 3].map(|node| get(&simulation, client, node, "/metrics")).concat();
    let waited: Vec<f64> =
        metrics.lines().filter_map(|line| line.strip_prefix(series)?.parse().ok()).collect();
    assert!(matches!(waited[..], [seconds] if (70.0..90.0).contains(&seconds)), "{waited:?}");
}

#[test]
fn node_may_stop_only_while_the_other_two_run() {
    let (simulation, hosts, client) = running_cluster(8);
    let check = |node: &str| get(&simulation, client, 1, &format!("/v1/nodes/{node}/may-stop"));
    for node in ["node1", "2"] {
        assert!(check(node).contains(r#""may_stop":true,"shards":[]"#), "{node}");
    }
    simulation.kill(hosts[2]);
    simulation.run_for(Duration::from_secs(10));
    let refusal = check("node2");
    assert!(refusal.contains(r#""may_stop":false"#) && refusal.contains(r#"["node3"]"#), "{refusal}");
    assert_eq!(numbers(&refusal, "shards"), Vec::from_iter(0..=8));
    assert!(check("node3").contains(r#""may_stop":true"#));
}

/// Writes all keys of the scans below.
async fn put_all(runtime: &Runtime, value: &'static str) {
    let operations = (0..KEYS).map(|number| v1::Operation {
        operation: Some(v1::operation::Operation::Put(v1::OperationPut {
            key: format!("s/{number:02}").into(),
            value: value.into(),
            condition: None,
        })),
    });
    let batch = v1::KeyBatch { operations: operations.collect(), ..Default::default() };
    for _ in 0..100 {
        let reply: v1::KeyBatchReply = call(runtime, 1, "/krita.v1.Krita/Batch", &batch).await;
        let is_good =
            |outcome: &v1::KeyOutcome| matches!(outcome.outcome, Some(v1::key_outcome::Outcome::Result(_)));
        if reply.outcomes.iter().all(is_good) {
            return;
        }
        // Retry, because a shard has no leader yet.
        runtime.sleep(Duration::from_millis(200)).await;
    }
    panic!("the keys cannot be written");
}

const KEYS: usize = 40;

async fn page(runtime: &Runtime, node: usize, cursor: &[u8]) -> v1::KeyScanReply {
    let cursor = cursor.to_vec().into();
    let scan = v1::KeyScan { prefix: "s/".into(), limit: 8, page_items: 8, cursor, ..Default::default() };
    call(runtime, node, "/krita.v1.Krita/Scan", &scan).await
}

/// Runs a client against a new cluster.
fn with_cluster<F: Future<Output = ()> + 'static>(seed: u64, main: impl FnOnce(Runtime) -> F + 'static) {
    let simulation = Simulation::new(seed, SimulationOptions::default());
    for node in 1..=NODES {
        let host = simulation.add_host(&format!("node{node}"));
        boot(&simulation, node, host);
    }
    let client = simulation.add_host("client");
    simulation.block_on(client, main);
}

#[test]
fn query_with_an_automatic_snapshot_ignores_concurrent_writes() {
    with_cluster(3, |runtime| async move {
        put_all(&runtime, "old").await;
        let mut query =
            v1::Query { prefix: "s/".into(), items_max: 9, auto_snapshot: true, ..Default::default() };
        let mut seen = Vec::new();
        for node in [1, 2, 3, 1, 2] {
            let reply: v1::QueryReply = call(&runtime, node, "/krita.v1.Krita/Query", &query).await;
            seen.extend(reply.items);
            query = v1::Query { cursor: reply.cursor, snapshot: query.snapshot.or(reply.snapshot), ..query };
            put_all(&runtime, "new").await;
            let gone = v1::Delete { key: "s/39".into(), ..Default::default() };
            let _: v1::WriteReply = call(&runtime, node, "/krita.v1.Krita/Delete", &gone).await;
        }
        assert!(query.cursor.is_empty(), "that was the last page");
        assert_eq!(seen.len(), KEYS);
        assert!(seen.is_sorted_by(|a, b| a.key < b.key));
        assert!(seen.iter().all(|item| &item.value[..] == b"old"), "no page shows a later write");
    });
}

#[test]
fn resumed_scan_reads_newer_data_and_reports_that() {
    with_cluster(4, |runtime| async move {
        put_all(&runtime, "old").await;
        let first = page(&runtime, 1, b"").await;
        put_all(&runtime, "new").await;
        let second = page(&runtime, 2, &first.cursor).await;
        assert!(second.items.iter().all(|item| &item.value[..] == b"new"));
        assert_eq!(second.items.first().map(|item| item.key.clone()), Some("s/08".into()));
        assert_eq!([first.versions[0].newer, second.versions[0].newer], [false, true]);
    });
}

#[test]
fn stale_reads_succeed_without_a_leader_and_are_marked_as_stale() {
    let simulation = Simulation::new(5, SimulationOptions::default());
    let mut hosts = Vec::new();
    for node in 1..=NODES {
        let host = simulation.add_host(&format!("node{node}"));
        boot(&simulation, node, host);
        hosts.push(host);
    }
    let client = simulation.add_host("client");
    simulation.block_on(client, |runtime| async move {
        put_all(&runtime, "here").await;
        // A follower learns from the next heartbeat that the last entries are committed.
        runtime.sleep(Duration::from_secs(1)).await;
    });
    // With two of three nodes isolated, no shard has a leader once the last lease has expired.
    simulation.network().isolate(hosts[1]);
    simulation.network().isolate(hosts[2]);
    simulation.block_on(client, |runtime| async move {
        runtime.sleep(Duration::from_secs(10)).await;
        let get = |consistency: v1::Consistency| v1::Get {
            key: "s/07".into(),
            timeout_ms: 2_000,
            consistency: consistency as i32,
            trace: false,
        };
        for consistency in [v1::Consistency::Any, v1::Consistency::Available] {
            let got: v1::GetReply = call(&runtime, 1, "/krita.v1.Krita/Get", &get(consistency)).await;
            assert!(got.found && got.stale && got.applied_index >= got.version, "{got:?}");
            assert_eq!(&got.value[..], b"here");
        }
        let mut stream = connect(&runtime, 1).await;
        let refused = get(v1::Consistency::Linearizable);
        assert!(
            call_once(&mut stream, "/krita.v1.Krita/Get", &refused).await.is_none(),
            "a linearizable read needs a quorum"
        );
        let scan = v1::KeyScan {
            prefix: "s/".into(),
            consistency: v1::Consistency::Any as i32,
            ..Default::default()
        };
        let page: v1::KeyScanReply = call(&runtime, 1, "/krita.v1.Krita/Scan", &scan).await;
        assert_eq!(page.items.len(), KEYS);
        assert!(page.versions[0].stale);
    });
}

async fn is_served(stream: &mut Stream) -> bool {
    let asked = stream.write_all(b"GET /livez HTTP/1.1\r\nhost: x\r\n\r\n").await;
    asked.is_ok() && stream.read_exact(&mut [0; 12]).await.is_ok()
}

/// Opens as many client connections as a node allows. They stay open until dropped, for up to a minute.
async fn take_all_connections(runtime: &Runtime, node: usize, held: &mut Vec<Stream>) {
    let mut refusals = 0;
    while refusals < 5 {
        let mut stream = connect(runtime, node).await;
        if is_served(&mut stream).await {
            held.push(stream);
        } else {
            // A connection that has just closed may still be counted.
            refusals += 1;
            runtime.sleep(Duration::from_millis(200)).await;
        }
        assert!(held.len() <= 16, "there is no limit");
    }
}

#[test]
fn client_connection_limit_does_not_block_peers() {
    const LIMIT: &str = "connections_max: 16\n";
    let simulation = Simulation::new(5, SimulationOptions::default());
    let hosts: Vec<HostId> = (1..=NODES).map(|node| simulation.add_host(&format!("node{node}"))).collect();
    for (node, host) in (1..).zip(&hosts) {
        boot_with(&simulation, node, *host, LIMIT);
    }
    let (client, world) = (simulation.add_host("client"), simulation.clone());
    simulation.block_on(client, move |runtime| async move {
        put_all(&runtime, "before").await;
        world.kill(hosts[1]);
        world.kill(hosts[2]);
        let mut held = Vec::new();
        take_all_connections(&runtime, 1, &mut held).await;
        boot_with(&world, 3, hosts[2], LIMIT);
        // This put succeeds only if nodes 1 and 3 form a quorum.
        let put = v1::Put { key: "after".into(), value: "value".into(), ..Default::default() };
        let _: v1::WriteReply = call(&runtime, 3, "/krita.v1.Krita/Put", &put).await;
        assert!(
            !is_served(&mut connect(&runtime, 1).await).await,
            "the clients still hold all their connections"
        );
    });
}
