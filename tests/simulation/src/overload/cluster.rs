//! Three nodes with tokens, their bottleneck, and what can be seen of them from outside.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::io::{AsyncReadExt as _, AsyncWriteExt as _};
use krita_node::auth::TokenDigest;
use krita_node::meta::Setting;
use krita_proto::v1;
use krita_proto::v1::cluster_change::Change;
use krita_runtime::Runtime;
use krita_runtime::sim::{HostId, Latency, Simulation, SimulationOptions};
use kritaclient::RetryPolicy;
use kritaclient::protocol::message::Request;

use super::TIMEOUT;
use super::plan::{Bottleneck, Plan};
use crate::client::{ClientOptions, Lane, Pool, Shared};
use crate::cluster::CLUSTER_NAME;
use crate::process;

pub(super) const ADMIN: &str = "the-admin-token-of-the-simulated-cluster";
pub(super) const FLOOD: &str = "flood";
pub(super) const QUIET: &str = "quiet";

/// The time in which a new cluster raises its feature version and balances its leaders.
const FORMS_WITHIN: Duration = Duration::from_secs(15);

/// The gauges that are zero on an idle node.
const IDLE_GAUGES: [&str; 9] = [
    "krita_admission_in_flight_units",
    "krita_admission_waiting_requests",
    "krita_requests_in_flight",
    "krita_long_polls",
    "krita_lock_waiters",
    "krita_oldest_lock_age_seconds",
    "krita_in_flight_bytes",
    "krita_in_flight_waiting_requests",
    "krita_scan_views",
];

/// The gauges that together count the entries by which replicas lag.
const LAG_GAUGES: [&str; 2] = ["krita_raft_unreplicated_entries", "krita_raft_unapplied_entries"];

/// A light load has at most this many entries in flight.
const LAGGING_ENTRIES_MAX: u64 = 50;

/// The samples that count appends in flight and the locks of the prepares that a follower has applied, and the time in
/// which a follower at full speed must receive all entries.
const REPLICATION_GAUGE: &str = "krita_in_flight_bytes{kind=\"peers\"}";
const LOCK_GAUGE: &str = "krita_oldest_lock_age_seconds";
const CATCHES_UP_WITHIN: Duration = Duration::from_secs(2);

pub(super) struct Cluster {
    pub(super) simulation: Simulation,
    /// The runtime of all clients.
    pub(super) runtime: Runtime,
    pub(super) nodes: [HostId; 3],
}

/// A client that makes any number of calls at a time. It does not retry, so every rejection is visible.
#[derive(Clone)]
pub(super) struct Client {
    simulation: Simulation,
    runtime: Runtime,
    options: Rc<ClientOptions>,
    shared: Rc<RefCell<Shared>>,
    pool: Rc<Pool>,
}

impl Client {
    pub(super) fn lane(&self) -> Lane {
        Lane::new(self.runtime.clone(), self.simulation.random(), self.options.clone(), self.shared.clone())
            .pooled(self.pool.clone())
    }
}

impl Cluster {
    pub(super) fn form(seed: u64, plan: &Plan) -> Self {
        let mut options = SimulationOptions::default();
        // Retransmissions and small windows would blur the latencies.
        options.network.loss_chance = 0.0;
        options.network.window_bytes_min = options.network.window_bytes_max;
        let simulation = Simulation::new(seed, options);
        let nodes = ["node1", "node2", "node3"].map(|name| simulation.add_host(name));
        for node in nodes {
            boot(&simulation, nodes, node, plan);
            if plan.bottleneck == Bottleneck::Distance {
                for peer in nodes.into_iter().filter(|peer| *peer != node) {
                    simulation.network().set_link_latency(node, peer, Some(Latency::millis(20, 21)));
                }
            }
        }
        let cluster = Self { runtime: simulation.runtime(simulation.add_host("client")), simulation, nodes };
        cluster.simulation.run_for(FORMS_WITHIN);
        cluster.configure();
        cluster
    }

    fn configure(&self) {
        let token = |secret: &str| {
            Change::CreateToken(v1::ClusterToken {
                name: secret.to_owned(),
                digest: TokenDigest::of(secret).to_bytes().to_vec().into(),
                grants: vec![v1::MetaGrant { key_prefix: Bytes::new(), rights: 3 }],
                ..Default::default()
            })
        };
        // A split would elect a leader, and change the capacity.
        let no_splits =
            Change::Setting(v1::ClusterSetting { setting: Setting::AutoShard.number(), value: 0 });
        let mut lane = self.client(ADMIN).lane();
        for change in [no_splits, token(FLOOD), token(QUIET)] {
            let request =
                Request::ClusterChange(v1::ClusterChange { change: Some(change), timeout_ms: 0, id: None });
            self.simulation.drive(lane.read(1, request)).expect("the cluster has formed");
        }
        // Every node must know the tokens.
        self.simulation.run_for(Duration::from_secs(1));
    }

    /// A client that sends each request to the leader of its shard.
    pub(super) fn client(&self, token: &'static str) -> Client {
        self.client_with(Pool::new(self.runtime.clone(), token, BTreeMap::new()))
    }

    /// A client that sends each request to the node after the leader.
    pub(super) fn misdirected_client(&self, token: &'static str) -> Client {
        let addresses = self.nodes.into_iter().map(address);
        let detours = addresses.clone().zip(addresses.cycle().skip(1)).collect();
        self.client_with(Pool::new(self.runtime.clone(), token, detours))
    }

    fn client_with(&self, pool: Rc<Pool>) -> Client {
        let options = Rc::new(ClientOptions {
            cluster_name: CLUSTER_NAME.to_owned(),
            nodes: self.nodes.map(address).into(),
            policy: RetryPolicy { retries_max: 0, ..RetryPolicy::default() },
            timeout: TIMEOUT,
        });
        let shared = Shared::new(&self.runtime);
        Client { simulation: self.simulation.clone(), runtime: self.runtime.clone(), options, shared, pool }
    }

    pub(super) fn slow_down(&self, plan: &Plan) {
        for (position, node) in self.nodes.into_iter().enumerate() {
            self.simulation.set_cpu_costs(node, Some(plan.cpu_costs(position)));
            if plan.bottleneck == Bottleneck::Disks {
                self.simulation.disk(node).slow_per_byte(plan.log_byte_time());
            }
        }
    }

    pub(super) fn speed_up(&self) {
        for node in self.nodes {
            self.simulation.set_cpu_costs(node, None);
            self.simulation.disk(node).slow_per_byte(Duration::ZERO);
        }
    }

    /// The number of tasks of each name that the nodes started in a period, and still run.
    pub(super) fn tasks_started(&self, during: &Range<Duration>) -> BTreeMap<&'static str, usize> {
        let mut counts = BTreeMap::new();
        for (name, started) in self.nodes.into_iter().flat_map(|node| self.simulation.tasks(node)) {
            if during.contains(&started) {
                *counts.entry(name).or_default() += 1;
            }
        }
        counts
    }

    /// The samples of [`IDLE_GAUGES`] that are not zero, or are missing.
    pub(super) fn busy_gauges(&self, is_lagging: bool) -> Vec<String> {
        let busy = self.nonzero_gauges();
        // A follower that is slower than the quorum may still be receiving the spike's entries.
        let follows_lag = |sample: &String| {
            sample.contains(REPLICATION_GAUGE) || (is_lagging && sample.contains(LOCK_GAUGE))
        };
        if !busy.is_empty() && busy.iter().all(follows_lag) {
            self.simulation.run_for(CATCHES_UP_WITHIN);
            return self.nonzero_gauges();
        }
        busy
    }

    fn nonzero_gauges(&self) -> Vec<String> {
        let mut busy = Vec::new();
        for node in self.nodes {
            let metrics = self.simulation.drive(self.scrape(node)).expect("the node serves its metrics");
            let missing = IDLE_GAUGES.iter().filter(|gauge| !metrics.contains(**gauge));
            busy.extend(missing.map(|gauge| format!("{gauge} is missing")));
            let samples = metrics
                .lines()
                .filter(|line| line.split([' ', '{']).next().is_some_and(|name| IDLE_GAUGES.contains(&name)));
            busy.extend(
                samples.filter(|line| !line.ends_with(" 0")).map(|line| format!("{}: {line}", address(node))),
            );
        }
        busy
    }

    /// Gives followers the time to catch up at full speed.
    pub(super) fn await_catch_up(&self) {
        self.simulation.run_for(CATCHES_UP_WITHIN);
        assert!(!self.has_lagging_followers(), "a follower does not catch up");
    }

    /// Whether followers have a backlog of committed entries to receive or to apply.
    pub(super) fn has_lagging_followers(&self) -> bool {
        let lag = |line: &str| {
            let (name, value) = line.split_once(' ')?;
            LAG_GAUGES.contains(&name).then(|| value.parse::<u64>().expect("a number of entries"))
        };
        let lag_of = |node| {
            let metrics = self.simulation.drive(self.scrape(node)).expect("the node serves its metrics");
            metrics.lines().filter_map(lag).sum::<u64>()
        };
        self.nodes.into_iter().map(lag_of).sum::<u64>() > LAGGING_ENTRIES_MAX
    }

    /// Whether a node names the flood's token as the cause of its overload.
    pub(super) fn blames_flood(&self) -> bool {
        let label = format!("token=\"{FLOOD}\"");
        self.nodes.into_iter().any(|node| {
            let metrics = self.simulation.drive(self.scrape(node)).expect("the node serves its metrics");
            metrics.lines().any(|line| line.starts_with("krita_overloaded_cores{") && line.contains(&label))
        })
    }

    /// Starts a node that was killed.
    pub(super) fn restart(&self, node: HostId, plan: &Plan) {
        boot(&self.simulation, self.nodes, node, plan);
    }

    /// Whether a node is ready, and has caught up since it started.
    pub(super) fn has_caught_up(&self, node: HostId) -> bool {
        self.simulation
            .drive(self.get(node, "/readyz?caught_up"))
            .is_ok_and(|it| it.starts_with("HTTP/1.1 200"))
    }

    async fn scrape(&self, node: HostId) -> std::io::Result<String> {
        self.get(node, "/metrics").await
    }

    async fn get(&self, node: HostId, path: &str) -> std::io::Result<String> {
        let mut stream = self.runtime.connect(&address(node), TIMEOUT).await?;
        let request =
            format!("GET {path} HTTP/1.1\r\nhost: node\r\ntoken: {ADMIN}\r\nconnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await?;
        let mut response = String::new();
        stream.read_to_string(&mut response).await.map(|_| response)
    }
}

fn boot(simulation: &Simulation, nodes: [HostId; 3], node: HostId, plan: &Plan) {
    let peers = nodes.map(|node| format!("  - address: \"{}\"\n", address(node))).concat();
    let config = process::config(&format!(
        "cluster_name: {CLUSTER_NAME}\nnode_id: node{}\npeers:\n{peers}data_directory: /data\n\
         advertised_address: \"{}\"\ninsecure: true\ntoken: {ADMIN}\nshards: {}\nsegment_bytes: 4MiB\n",
        node.0 + 1,
        address(node),
        plan.shards,
    ));
    process::start_infallible(simulation, node, plan.cores, config, simulation.random().next());
}

fn address(node: HostId) -> String {
    format!("node{}:8080", node.0 + 1)
}
