//! Counts the system calls per put and get on three real nodes with `strace`, for `krita_tests::costs`.
//! `krita-simulation` counts instructions and allocations.
//!
//! `cargo test -p krita-tests --test processes system_calls:: -- --nocapture` prints the counts. Without strace (Debian
//! package `strace`), the test prints `SKIP`.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use krita_proto::v1;
use krita_tests::calls::Channel;
use krita_tests::costs::{self, Costs};
use krita_tests::process::{Cluster, Stopwatch};
use krita_tests::rest::Rest;
use krita_tests::stage::{Stage, Work};
use krita_tests::strace::Strace;
use kritaclient::Client;
use prost::Message as _;

/// One client's connections.
struct Connections {
    native: Client,
    grpc: Channel,
}

/// System calls per operation, summed over the three nodes.
#[derive(Clone, Copy, Debug)]
struct Calls {
    /// Calls that send and receive.
    network: f64,
    /// The executor's calls, which submit I/O, sleep and wake.
    executor: f64,
    /// Calls of `membarrier`, each of which interrupts every running thread of its process.
    barriers: f64,
    /// All other system calls.
    others: f64,
}

const NETWORK: [&str; 4] = ["sendto", "sendmsg", "recvfrom", "recvmsg"];
const EXECUTOR: [&str; 6] = ["io_uring_enter", "ppoll", "futex", "clock_nanosleep", "read", "write"];

/// The stages, with TLS. None has single puts, whose counts are mostly timers and heartbeats on a slow machine.
const STAGES: [Stage; 5] = [
    Stage { work: Work::Put, clients: 64, calls_each: 16 },
    Stage { work: Work::Get, clients: 1, calls_each: 300 },
    Stage { work: Work::Get, clients: 64, calls_each: 80 },
    Stage { work: Work::GrpcPut, clients: 64, calls_each: 16 },
    Stage { work: Work::GrpcGet, clients: 64, calls_each: 40 },
];

/// How far timers and batching move a count. It is less than one call, so that an extra call per operation shows.
const NOISE: f64 = 0.7;

/// The allowance per second for background system calls, such as polling the configuration files and disk space. Three
/// nodes make about 20 per second, which matters when a busy machine makes a stage slow.
const OTHERS_EACH_SECOND: f64 = 40.0;

/// A count is the median of this many rounds. `strace` makes probes late, so in some rounds a link opens connections to
/// look for a better path.
const ROUNDS: usize = 5;

#[test]
fn system_calls_per_request() {
    // Use infrequent heartbeats, and a long election timeout so that leaders stay. The counts of gets assume a lease.
    let settings = [
        ("KRITA_CORES", "1"),
        ("KRITA_HEARTBEAT_INTERVAL_MS", "500"),
        ("KRITA_ELECTION_TIMEOUT_MS", "2000"),
        ("KRITA_LEADER_LEASE", "true"),
    ];
    let cluster = Cluster::start_empty_with(3, 3, 8, &settings);
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime starts");
    let clients_max = STAGES.iter().map(|stage| stage.clients).max().unwrap_or_default();
    // Each client has its own connections, like independent programs. The first calls open them.
    let nodes = [1, 2, 3].into_iter().cycle().take(clients_max);
    let clients = runtime.block_on(join_all(nodes.map(|node| connect(&cluster, node))));
    for work in [Work::Put, Work::Get, Work::GrpcGet] {
        runtime.block_on(serve(&clients, Stage { work, clients: clients_max, calls_each: 4 }));
    }
    let mut found = Costs::new();
    for stage in STAGES {
        let mut rounds = Vec::new();
        for _ in 0..ROUNDS {
            let strace = match Strace::attach(&cluster) {
                Ok(strace) => strace,
                Err(reason) => return println!("SKIP: {reason}"),
            };
            let watch = Stopwatch::start();
            runtime.block_on(serve(&clients, stage));
            let counts = strace.detach();
            println!("{stage}: {counts:?}");
            rounds.push(Calls::of(&counts, stage, watch.elapsed()));
        }
        let mut median = |count: fn(&Calls) -> f64| {
            rounds.sort_by(|one, other| count(one).total_cmp(&count(other)));
            count(&rounds[ROUNDS / 2])
        };
        assert!(median(|it| it.network) > 0.0, "{stage}: strace has traced the wrong processes");
        assert!(median(|it| it.barriers) == 0.0, "{stage}: the nodes call membarrier");
        found.insert(format!("{stage}: network"), median(|it| it.network));
        found.insert(format!("{stage}: executor"), median(|it| it.executor));
        found.insert(format!("{stage}: others"), median(|it| it.others));
    }
    costs::check_with_noise("system calls", found, NOISE);
}

impl Calls {
    fn of(counts: &BTreeMap<String, u64>, stage: Stage, took: Duration) -> Self {
        let operations = (stage.clients * stage.calls_each) as f64;
        let sum = |names: &[&str]| names.iter().filter_map(|name| counts.get(*name)).sum::<u64>() as f64;
        let (all, network, executor) = (counts.values().sum::<u64>() as f64, sum(&NETWORK), sum(&EXECUTOR));
        let barriers = sum(&["membarrier"]);
        let besides = OTHERS_EACH_SECOND * took.as_secs_f64();
        Self {
            network: network / operations,
            executor: executor / operations,
            barriers: barriers / operations,
            others: (all - network - executor - barriers - besides).max(0.0) / operations,
        }
    }
}

async fn connect(cluster: &Cluster, grpc_node: u16) -> Connections {
    let native = Client::connect(cluster.client_options()).await.expect("the cluster serves");
    let grpc = Channel::open(&Rest::of(cluster, grpc_node)).await.expect("the node accepts connections");
    Connections { native, grpc }
}

/// Each client runs sequential operations on its own key.
async fn serve(clients: &[Connections], stage: Stage) {
    let clients = clients.iter().take(stage.clients).enumerate();
    join_all(clients.map(|(number, client)| work(client, format!("key-{number}"), stage))).await;
}

async fn work(connections: &Connections, key: String, stage: Stage) {
    let Connections { native: client, grpc } = connections;
    let value = vec![b'v'; 100];
    let call = async |message: Vec<u8>| {
        let method = stage.work.grpc_method().expect("it is a gRPC stage");
        assert_eq!(grpc.call(method, &message).await.expect("the node responds"), 0);
    };
    for _ in 0..stage.calls_each {
        match stage.work {
            Work::Put => drop(client.put(key.clone(), value.clone()).await.expect("the cluster serves")),
            Work::GrpcPut => {
                let put =
                    v1::Put { key: key.clone().into(), value: value.clone().into(), ..Default::default() };
                call(put.encode_to_vec()).await;
            }
            Work::GrpcGet => {
                call(v1::Get { key: key.clone().into(), ..Default::default() }.encode_to_vec()).await
            }
            Work::Batch
            | Work::Transaction
            | Work::Transfer
            | Work::GrpcKeyedPut
            | Work::RoutedGrpcPut
            | Work::RoutedGrpcGet => {
                unreachable!("the stages above have none")
            }
            Work::Get => {
                let entry = client.get(key.clone()).await.expect("the cluster serves");
                assert!(entry.is_some_and(|entry| entry.value == value));
            }
        }
    }
}
