//! Counts the system calls per put and get on three real nodes with `strace`. The bounds barely depend on timing.
//! `krita-simulation` counts instructions and allocations.
//!
//! `cargo test -p krita-tests --test processes system_calls:: -- --nocapture` prints the counts. Without strace (Debian
//! package `strace`), the test prints `SKIP`.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use krita_proto::v1;
use krita_tests::process::{Cluster, Stopwatch};
use krita_tests::rest::Rest;
use krita_tests::stage::{Stage, Work};
use krita_tests::strace::Strace;
use kritaclient::Client;
use prost::Message as _;

use crate::calls::Channel;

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

/// How many system calls an operation may cost, with TLS.
///
/// On two busy CPUs, the six stages make about 10, 2.7, 2.0, 2.0, 3.7 and 2.6 network calls. They make about 7.7, 0.4,
/// 1.1, 0.1, 0.5 and 0.3 calls of the executor, which is one per wake-up. The bounds detect one extra call, except for
/// single puts, whose count includes more timers and heartbeats on a slow machine.
const CALL_BOUNDS: [(Stage, Calls); 6] = [
    (
        Stage { work: Work::Put, clients: 1, calls_each: 60 },
        Calls { network: 17.0, executor: 14.0, barriers: 0.0, others: 1.0 },
    ),
    (
        Stage { work: Work::Put, clients: 64, calls_each: 16 },
        Calls { network: 3.4, executor: 1.2, barriers: 0.0, others: 0.5 },
    ),
    (
        Stage { work: Work::Get, clients: 1, calls_each: 300 },
        Calls { network: 2.6, executor: 1.9, barriers: 0.0, others: 0.5 },
    ),
    (
        Stage { work: Work::Get, clients: 64, calls_each: 80 },
        Calls { network: 2.6, executor: 0.8, barriers: 0.0, others: 0.5 },
    ),
    (
        Stage { work: Work::GrpcPut, clients: 64, calls_each: 16 },
        Calls { network: 4.9, executor: 1.4, barriers: 0.0, others: 0.5 },
    ),
    (
        Stage { work: Work::GrpcGet, clients: 64, calls_each: 40 },
        Calls { network: 3.7, executor: 1.2, barriers: 0.0, others: 0.5 },
    ),
];

/// The allowance per second for background system calls, such as polling the configuration files and disk space. Three
/// nodes make about 20 per second, which matters when a busy machine makes a stage slow.
const OTHERS_EACH_SECOND: f64 = 40.0;

/// Other load on the machine only adds calls, so the test takes the minimum of this many rounds.
const ROUNDS: usize = 4;

/// `strace` makes probes late, so a link may open connections to look for a better path. These trials become rarer.
/// If all rounds so far had one, the test runs up to this many in total.
const ROUNDS_MAX: usize = 16;

#[test]
fn system_calls_are_within_bounds() {
    // Use infrequent heartbeats, and a long election timeout so that leaders stay. The bounds of gets assume a lease.
    let settings = [
        ("KRITA_CORES", "1"),
        ("KRITA_HEARTBEAT_INTERVAL_MS", "500"),
        ("KRITA_ELECTION_TIMEOUT_MS", "2000"),
        ("KRITA_LEADER_LEASE", "true"),
    ];
    let cluster = Cluster::start_empty_with(3, 3, 8, &settings);
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime starts");
    let clients_max = CALL_BOUNDS.iter().map(|(stage, _)| stage.clients).max().unwrap_or_default();
    // Each client has its own connections, like independent programs. The first calls open them.
    let nodes = [1, 2, 3].into_iter().cycle().take(clients_max);
    let clients = runtime.block_on(join_all(nodes.map(|node| connect(&cluster, node))));
    for work in [Work::Put, Work::Get, Work::GrpcGet] {
        runtime.block_on(serve(&clients, Stage { work, clients: clients_max, calls_each: 4 }));
    }
    let mut exceeded = Vec::new();
    for (stage, max) in CALL_BOUNDS {
        let mut lowest =
            Calls { network: f64::MAX, executor: f64::MAX, barriers: f64::MAX, others: f64::MAX };
        let mut rounds: Vec<BTreeMap<String, u64>> = Vec::new();
        while rounds.len() < ROUNDS
            || (rounds.len() < ROUNDS_MAX && rounds.iter().all(|counts| counts.contains_key("connect")))
        {
            let strace = match Strace::attach(&cluster) {
                Ok(strace) => strace,
                Err(reason) => return println!("SKIP: {reason}"),
            };
            let watch = Stopwatch::start();
            runtime.block_on(serve(&clients, stage));
            let counts = strace.detach();
            lowest = lowest.min(Calls::of(&counts, stage, watch.elapsed()));
            rounds.push(counts);
        }
        let name = stage.to_string();
        println!(
            "{name}: {:.2} system calls that send and receive (at most {:.2}), {:.2} of the executor (at most \
             {:.2}), {:.2} barriers (at most {:.2}), {:.2} others (at most {:.2})",
            lowest.network,
            max.network,
            lowest.executor,
            max.executor,
            lowest.barriers,
            max.barriers,
            lowest.others,
            max.others
        );
        // Zero network calls would mean that strace traced the wrong processes.
        let is_within = lowest.network <= max.network
            && lowest.executor <= max.executor
            && lowest.barriers <= max.barriers
            && lowest.others <= max.others;
        if lowest.network == 0.0 || !is_within {
            exceeded.push((name, rounds));
        }
    }
    assert!(exceeded.is_empty(), "out of bounds: {exceeded:?}");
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

    fn min(self, other: Self) -> Self {
        Self {
            network: self.network.min(other.network),
            executor: self.executor.min(other.executor),
            barriers: self.barriers.min(other.barriers),
            others: self.others.min(other.others),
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
