//! Puts and gets on a simulated three-node cluster, for profilers that count their cost. A profiler finds the
//! boundaries of each stage by the calls of [`begin_or_end`].
//!
//! There are no faults, and every delay is constant. The seed decides only the order of tasks.

use std::hint::black_box;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use krita_proto::v1;
use krita_runtime::Stream;
use krita_runtime::sim::{
    DiskOptions, HostId, Latency, NetworkOptions, Random, Simulation, SimulationOptions,
};
use kritaclient::RetryPolicy;
use kritaclient::protocol::call::CallKind;
use kritaclient::protocol::message::{Request, Response};
use prost::Message as _;

use super::client::{ClientOptions, Lane, Shared};
use super::cluster::{CLUSTER_NAME, Cluster};
use super::grpc::GrpcClient;
use super::plan::Plan;
use krita_tests::data;
use krita_tests::stage::{Stage, Work};

/// Other seeds change the cost of a put by up to 2 % and of a get by up to 5 %, as the number of heartbeats varies.
const SEED: u64 = 1;

const SHARDS: u32 = 8;
const VALUE_BYTES: usize = 100;

/// The pause after a stage. During it, the leader sends another message, which makes the followers apply the last
/// writes.
const REST: Duration = Duration::from_millis(300);

/// The time that a new cluster gets to raise its feature version and upgrade its files. That one-time work is not part
/// of an operation's cost.
const UPGRADED_WITHIN: Duration = Duration::from_secs(5);

/// Forms a cluster, lets every client connect and write, and then runs the stages in order.
///
/// # Panics
/// If a call fails.
pub fn run(stages: &[Stage]) {
    run_between(stages, |_, _, _| begin_or_end());
}

/// Like [`run`]. Calls `boundary` before and after each stage, with the clients' host and the nodes' addresses.
pub(crate) fn run_between(stages: &[Stage], mut boundary: impl FnMut(&Simulation, HostId, &[String])) {
    let mut plan = Plan::draw(&Random::new(SEED));
    (plan.nodes, plan.shards, plan.cores_max, plan.leader_lease) = (3, SHARDS, 1, true);
    (plan.segment_bytes, plan.checkpoint_after_bytes, plan.value_cache_bytes) =
        (4 << 20, 256 << 20, 16 << 20);
    let simulation = Simulation::new(SEED, steady_world());
    let cluster = Cluster::new(&simulation, &plan);
    (0..plan.nodes).for_each(|position| cluster.boot(position));
    let host = simulation.add_host("clients");
    let options = Rc::new(ClientOptions {
        cluster_name: CLUSTER_NAME.to_owned(),
        nodes: cluster.addresses(),
        policy: RetryPolicy::default(),
        timeout: Duration::from_secs(30),
    });
    let clients_max = stages.iter().map(|stage| stage.clients).max().unwrap_or_default();
    let shared = Shared::new(&simulation.runtime(host));
    let mut clients: Vec<Client> = (0..clients_max)
        .map(|number| {
            let shard = number as u32 % SHARDS + 1;
            let key = data::key_on("key", shard, SHARDS, number / SHARDS as usize);
            let value = data::value(&key, "value", VALUE_BYTES);
            let lane =
                Lane::new(simulation.runtime(host), simulation.random(), options.clone(), shared.clone());
            let other = data::key_on("other", shard, SHARDS, number / SHARDS as usize);
            let remote = data::key_on("remote", shard % SHARDS + 1, SHARDS, number / SHARDS as usize);
            let address = options.nodes[number % options.nodes.len()].clone();
            Client { lane, address, grpc: None, routed: None, shard, key, other, remote, value }
        })
        .collect();
    // The first client fetches the shard map for all clients.
    let alone = Stage { work: Work::Put, clients: 1, calls_each: 1 };
    let all = Stage { work: Work::Put, clients: clients_max, calls_each: 2 };
    // A new cluster accepts transactions only once all nodes have reported that they support them.
    let first = Stage { work: Work::Transaction, ..alone };
    let is_wanted = stages.iter().any(|stage| stage.work == Work::Transaction);
    for stage in [alone, all].into_iter().chain(is_wanted.then_some(first)) {
        clients = run_stage(stage, &simulation, host, clients);
    }
    simulation.run_for(UPGRADED_WITHIN);
    for stage in stages {
        if stage.work.grpc_method().is_some() || stage.work == Work::Transfer {
            // The first gRPC call opens the connections, and the second completes their setup. Transfers open the
            // governor's windows for their lanes, as the first puts have done for theirs.
            clients = run_stage(Stage { calls_each: 2, ..*stage }, &simulation, host, clients);
        }
        simulation.run_for(REST);
        boundary(&simulation, host, &options.nodes);
        clients = run_stage(*stage, &simulation, host, clients);
        boundary(&simulation, host, &options.nodes);
    }
}

/// Marks the start or the end of a stage for the profiler.
#[inline(never)]
pub fn begin_or_end() {
    black_box(());
}

fn run_stage(stage: Stage, simulation: &Simulation, host: HostId, mut clients: Vec<Client>) -> Vec<Client> {
    simulation.block_on(host, move |_| async move {
        join_all(clients.iter_mut().take(stage.clients).map(|client| client.work(stage))).await;
        clients
    })
}

/// One client, with its own keys and its own connection to each node.
struct Client {
    lane: Lane,
    /// The address of the node for gRPC calls, and the connection, which the first call opens.
    address: String,
    grpc: Option<(GrpcClient, Stream)>,
    /// The connection to the leader of the client's shard.
    routed: Option<(GrpcClient, Stream)>,
    shard: u32,
    key: Bytes,
    /// A second key on the shard of the client's main key.
    other: Bytes,
    /// A key of the next shard.
    remote: Bytes,
    value: Bytes,
}

impl Client {
    async fn work(&mut self, stage: Stage) {
        for _ in 0..stage.calls_each {
            let key = self.key.clone();
            let (kind, request) = match stage.work {
                Work::Put => (
                    CallKind::Write { condition_is_remembered: true },
                    Request::Put(v1::Put { key, value: self.value.clone(), ..Default::default() }),
                ),
                Work::Get => (CallKind::Read, Request::Get(v1::Get { key, ..Default::default() })),
                Work::GrpcPut
                | Work::GrpcKeyedPut
                | Work::GrpcGet
                | Work::RoutedGrpcPut
                | Work::RoutedGrpcGet => {
                    self.call_by_grpc(stage.work).await;
                    continue;
                }
                Work::Batch | Work::Transaction => {
                    let kind = CallKind::Write { condition_is_remembered: true };
                    (kind, self.both(stage.work == Work::Transaction))
                }
                Work::Transfer => (CallKind::Write { condition_is_remembered: true }, self.transfer().await),
            };
            match self.lane.run(kind, self.shard, request).await {
                Ok(Response::Write(_) | Response::Batch(_) | Response::Transact(_)) => {}
                Ok(Response::Get(reply)) => assert_eq!(reply.value, self.value),
                other => panic!("{other:?}"),
            }
        }
    }

    async fn call_by_grpc(&mut self, work: Work) {
        let is_routed = matches!(work, Work::RoutedGrpcPut | Work::RoutedGrpcGet);
        let connection = if is_routed { &mut self.routed } else { &mut self.grpc };
        if connection.is_none() {
            let (client, address) = match is_routed {
                true => {
                    (GrpcClient::with_hints(), self.lane.leader_address(self.shard).expect("a known leader"))
                }
                false => (GrpcClient::default(), self.address.clone()),
            };
            let stream = self.lane.runtime.connect(&address, Duration::from_secs(1)).await;
            *connection = Some((client, stream.expect("the node listens")));
        }
        let (client, stream) = connection.as_mut().expect("it is connected");
        let (method, key) = (work.grpc_method().expect("it is a gRPC stage"), self.key.clone());
        if work == Work::GrpcKeyedPut {
            client.set_next_idempotency_key(&key);
        }
        if !matches!(work, Work::GrpcGet | Work::RoutedGrpcGet) {
            let put = v1::Put { key, value: self.value.clone(), ..Default::default() };
            client.call(stream, method, &put).await.expect("the put succeeds");
        } else {
            let get = v1::Get { key, ..Default::default() };
            let reply = client.call(stream, method, &get).await.expect("the get succeeds");
            assert_eq!(v1::GetReply::decode(reply.as_slice()).expect("a valid reply").value, self.value);
        }
    }

    /// Reads a key on each of two shards, and returns the transaction that replaces both.
    async fn transfer(&mut self) -> Request {
        let mut operations = Vec::new();
        for (shard, key) in [(self.shard, self.key.clone()), (self.shard % SHARDS + 1, self.remote.clone())] {
            let get = Request::Get(v1::Get { key: key.clone(), ..Default::default() });
            let Ok(Response::Get(found)) = self.lane.run(CallKind::Read, shard, get).await else {
                panic!("cannot get {key:?}")
            };
            let put = v1::OperationPut {
                key,
                value: self.value.clone(),
                condition: crate::money::condition(found.version),
            };
            operations.push(v1::Operation { operation: Some(v1::operation::Operation::Put(put)) });
        }
        Request::Transact(v1::Transact { shard: self.shard, operations, ..v1::Transact::default() })
    }

    /// Builds a request that puts the client's two keys on one shard, as a batch or a transaction.
    fn both(&self, is_transaction: bool) -> Request {
        let put = |key: &Bytes| {
            let put = v1::OperationPut {
                key: key.clone(),
                value: self.value.clone(),
                ..v1::OperationPut::default()
            };
            v1::Operation { operation: Some(v1::operation::Operation::Put(put)) }
        };
        let (shard, operations) = (self.shard, vec![put(&self.key), put(&self.other)]);
        match is_transaction {
            true => Request::Transact(v1::Transact { shard, operations, ..v1::Transact::default() }),
            false => Request::Batch(v1::Batch { shard, operations, ..v1::Batch::default() }),
        }
    }
}

pub(crate) fn steady_world() -> SimulationOptions {
    let micros = |micros| Latency::fixed(Duration::from_micros(micros));
    SimulationOptions {
        poll_time: micros(2),
        timer_lateness: micros(50),
        clock_drift_ppm_max: 0,
        mesh_latency: micros(5),
        network: NetworkOptions {
            latency: micros(50),
            loopback_latency: micros(10),
            window_bytes_min: 1 << 20,
            short_write_chance: 0.0,
            short_read_chance: 0.0,
            loss_chance: 0.0,
            ..NetworkOptions::default()
        },
        disk: DiskOptions {
            read_latency: micros(100),
            write_latency: micros(50),
            sync_latency: micros(300),
            directory_latency: micros(50),
            ..DiskOptions::default()
        },
        ..SimulationOptions::default()
    }
}
