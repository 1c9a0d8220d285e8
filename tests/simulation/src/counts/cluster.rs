//! The cluster that is measured: forms it, reads its layout and its logs, and connects clients to it.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::io::{AsyncReadExt as _, AsyncWriteExt as _};
use krita_proto::admin::is_active;
use krita_proto::ring::Ring;
use krita_proto::v1;
use krita_runtime::sim::{
    DiskOptions, Endpoint, HostId, Latency, NetworkOptions, Simulation, SimulationOptions,
};
use krita_runtime::{CoreId, Runtime};
use kritaclient::RetryPolicy;
use kritaclient::protocol::connection::Greeting;
use kritaclient::protocol::message::{Request, Response};
use kritaclient::protocol::topology::Topology;

use super::Size;
use super::traffic::Traffic;
use crate::client::{ClientOptions, Lane, Shared, node_status};
use crate::cluster::CLUSTER_NAME;
use crate::link::Link;
use crate::process;

/// The timeout of every request.
pub(super) const TIMEOUT: Duration = Duration::from_secs(10);

/// The time limit for a new cluster to become stable, and the interval at which its layout is read meanwhile.
const STABLE_WITHIN: Duration = Duration::from_secs(600);
const SURVEY_INTERVAL: Duration = Duration::from_secs(2);

/// A cluster is idle after this long without requests. By then, its Raft groups have stopped sending heartbeats.
const IDLE_AFTER: Duration = Duration::from_secs(11);

/// The period over which idle messages are counted. It is a multiple of the intervals of the nodes' regular requests.
const IDLE_PERIOD: Duration = Duration::from_secs(10);

/// A cluster whose nodes are the first hosts of its simulation.
pub(super) struct Cluster {
    pub(super) simulation: Simulation,
    pub(super) size: Size,
    pub(super) traffic: Rc<Traffic>,
    /// The host of the native clients.
    pub(super) client: HostId,
    pub(super) rest_client: HostId,
    /// `None` until the cluster is stable.
    layout: Option<Layout>,
}

/// The shards and their leaders at a time when no job runs.
#[derive(PartialEq)]
struct Layout {
    ring: Arc<Ring>,
    leaders: BTreeMap<u32, Endpoint>,
    jobs_numbered: u64,
}

/// The costs of an idle cluster. Each is the maximum over all nodes or cores.
#[derive(Clone, Copy, Debug)]
pub(super) struct Idle {
    pub(super) sockets: usize,
    pub(super) sent_per_second: f64,
    pub(super) received_per_second: f64,
    /// The messages that a core receives from the other cores of its node.
    pub(super) mesh_per_second: f64,
}

impl Cluster {
    /// Starts all nodes as founders, and waits until the cluster has been idle without changing its layout.
    pub(super) fn form(seed: u64, size: Size) -> (Self, Idle) {
        Self::form_with(seed, size, "")
    }

    /// Like [`Self::form`], with further lines in each node's configuration.
    pub(super) fn form_with(seed: u64, size: Size, settings: &str) -> (Self, Idle) {
        let mut cluster = Self::start(seed, size, settings);
        loop {
            assert!(cluster.simulation.now() < STABLE_WITHIN, "{size} does not become stable");
            cluster.simulation.run_for(SURVEY_INTERVAL);
            let before = std::mem::take(&mut cluster.layout);
            cluster.layout = cluster.survey();
            if cluster.layout.is_some() && cluster.layout == before {
                let idle = cluster.measure_idle();
                cluster.traffic.learn_background();
                if cluster.survey() == cluster.layout {
                    return (cluster, idle);
                }
            }
        }
    }

    fn start(seed: u64, size: Size, settings: &str) -> Self {
        let simulation = Simulation::new(seed, steady_world());
        let nodes: Vec<HostId> =
            (1..=size.nodes).map(|number| simulation.add_host(&format!("node{number}"))).collect();
        let (client, rest_client) = (simulation.add_host("client"), simulation.add_host("rest-client"));
        let traffic = Rc::new(Traffic::new(&simulation, client, rest_client));
        simulation.network().set_tap(traffic.clone());
        let peers: String =
            nodes.iter().map(|node| format!("  - address: \"{}\"\n", address(*node))).collect();
        for node in nodes {
            // Two settings are not the default, and change no count. Without TLS, the tap can read the frames. Small
            // segments take less time to preallocate.
            let config = process::config(&format!(
                "cluster_name: {CLUSTER_NAME}\nnode_id: node{}\npeers:\n{peers}data_directory: /data\n\
                 advertised_address: \"{}\"\ninsecure: true\nsegment_bytes: 4MiB\n{settings}",
                node.0 + 1,
                address(node),
            ));
            process::start_infallible(&simulation, node, size.cores, config, simulation.random().next());
        }
        Self { simulation, size, traffic, client, rest_client, layout: None }
    }

    /// Reads the layout. Returns `None` while a node does not serve, a job runs or a shard has no leader.
    fn survey(&self) -> Option<Layout> {
        let (state, status) = self.simulation.block_on(self.client, |runtime| async move {
            let mut link = connect(&runtime, Endpoint { host: HostId(0), core: CoreId(0) }).await?;
            let state = link.call(&runtime, &Request::ClusterRead(v1::ClusterRead::default()), TIMEOUT).await;
            let status = link.call(&runtime, &Request::ClusterStatus(v1::ClusterStatus {}), TIMEOUT).await;
            match (state, status) {
                (Ok(Response::ClusterRead(reply)), Ok(Response::ClusterStatus(status))) => {
                    Some((reply.state?, status))
                }
                _ => None,
            }
        })?;
        let ring = Topology::new(&status).ok()?.ring().clone();
        let led = self.replicas()?.into_iter().filter(|(_, replica)| replica.role == "leader");
        let leaders: BTreeMap<u32, Endpoint> = led.map(|(place, replica)| (replica.shard, place)).collect();
        let jobs = state.jobs.iter().filter(|job| is_active(job)).count();
        tracing::info!(at = ?self.simulation.now(), shards = ring.shard_count(), leaders = leaders.len(), jobs);
        let is_stable = jobs == 0 && ring.shards().all(|(shard, _)| leaders.contains_key(&shard));
        is_stable.then_some(Layout { ring, leaders, jobs_numbered: state.jobs_numbered })
    }

    /// The replicas of the data shards, each with its core. Returns `None` if a node does not respond.
    fn replicas(&self) -> Option<Vec<(Endpoint, v1::ShardStatus)>> {
        let nodes = self.size.nodes;
        let statuses = self.simulation.block_on(self.client, move |runtime| async move {
            let runtime = &runtime;
            let statuses = (0..nodes).map(HostId).map(|node| async move {
                node_status(runtime, CLUSTER_NAME, &address(node), &mut None, TIMEOUT).await
            });
            join_all(statuses).await
        });
        let mut replicas = Vec::new();
        for (host, status) in (0..).map(HostId).zip(statuses) {
            for replica in status?.shards.into_iter().filter(|replica| replica.shard != 0) {
                let core = CoreId(u16::try_from(replica.core).expect("a node has few cores"));
                replicas.push((Endpoint { host, core }, replica));
            }
        }
        Some(replicas)
    }

    fn layout(&self) -> &Layout {
        self.layout.as_ref().expect("the cluster is stable")
    }

    pub(super) fn ring(&self) -> &Arc<Ring> {
        &self.layout().ring
    }

    /// The core that leads the shard of a key.
    pub(super) fn leader_of(&self, key: &str) -> Endpoint {
        self.layout().leaders[&self.ring().shard_of(key.as_bytes())]
    }

    /// All cores of the node at this position.
    pub(super) fn cores_of(&self, node: u16) -> Vec<Endpoint> {
        (0..self.size.cores).map(|core| Endpoint { host: HostId(node), core: CoreId(core) }).collect()
    }

    /// The largest share of the ring that one core leads, divided by the mean over all cores, even those that lead
    /// nothing.
    pub(super) fn busiest_share(&self) -> f64 {
        let mut shares = BTreeMap::<Endpoint, f64>::new();
        for (shard, range) in self.ring().shards() {
            *shares.entry(self.layout().leaders[&shard]).or_default() += range.share();
        }
        shares.into_values().fold(0.0, f64::max) * f64::from(self.size.nodes) * f64::from(self.size.cores)
    }

    /// The number of entries in the logs of all data shards. An entry counts once, although each replica stores it.
    pub(super) fn log_entries(&self) -> u64 {
        let mut last_indexes = BTreeMap::<u32, u64>::new();
        for (_, replica) in self.replicas().expect("every node responds") {
            let last_index = last_indexes.entry(replica.shard).or_default();
            *last_index = replica.last_index.max(*last_index);
        }
        last_indexes.values().sum()
    }

    /// The most sockets that one node has to other nodes, inbound and outbound.
    pub(super) fn sockets_max(&self) -> usize {
        let mut sockets = vec![0; self.size.nodes.into()];
        for socket in self.simulation.network().sockets() {
            if socket.local.host.0.max(socket.remote.host.0) < self.size.nodes {
                sockets[usize::from(socket.local.host.0)] += 1;
            }
        }
        sockets.into_iter().max().unwrap_or(0)
    }

    /// Leaves the cluster alone until it is idle, and then counts its messages and sockets.
    pub(super) fn measure_idle(&self) -> Idle {
        self.simulation.run_for(IDLE_AFTER);
        self.traffic.reset();
        self.simulation.run_for(IDLE_PERIOD);
        let messages = self.traffic.messages_max();
        let per_second = |count: u64| count as f64 / IDLE_PERIOD.as_secs_f64();
        Idle {
            sockets: self.sockets_max(),
            sent_per_second: per_second(messages.sent),
            received_per_second: per_second(messages.received),
            mesh_per_second: per_second(messages.mesh),
        }
    }

    /// A new native client, which routes its requests by the shard map.
    pub(super) fn lane(&self) -> Lane {
        let runtime = self.simulation.runtime(self.client);
        let options = Rc::new(ClientOptions {
            cluster_name: CLUSTER_NAME.to_owned(),
            nodes: vec![address(HostId(0))],
            policy: RetryPolicy::default(),
            timeout: TIMEOUT,
        });
        let shared = Shared::new(&runtime);
        Lane::new(runtime, self.simulation.random(), options, shared)
    }

    /// Sends a REST request to the node that leads the shard of `key`, and returns the body of its response. `target`
    /// is the method and the path.
    ///
    /// # Panics
    /// Unless the status is one of success.
    pub(super) fn rest(&self, key: &str, target: &str, body: &str) -> String {
        self.rest_with_headers(key, target, "", body)
    }

    /// Sends the first request of a range delete, and returns the target of the second.
    pub(super) fn start_range_delete(&self, key: &str, range: &str) -> String {
        let first = self.rest(key, &format!("DELETE /v1/range?{range}&cursor=start"), "");
        let first: serde_json::Value = serde_json::from_str(&first).expect("the response is JSON");
        format!("DELETE /v1/range?{range}&cursor={}", first["cursor"].as_str().expect("the range has keys"))
    }

    /// Like [`Self::rest`], with further header lines, each of which ends with CRLF.
    pub(super) fn rest_with_headers(&self, key: &str, target: &str, headers: &str, body: &str) -> String {
        let address = address(self.leader_of(key).host);
        let content_type = if body.is_empty() { "" } else { "content-type: application/json\r\n" };
        let request = format!(
            "{target} HTTP/1.1\r\nhost: node\r\nconnection: close\r\n{headers}{content_type}\
             content-length: {}\r\n\r\n{body}",
            body.len()
        );
        let response = self.simulation.block_on(self.rest_client, |runtime| async move {
            let mut stream = runtime.connect(&address, TIMEOUT).await?;
            stream.write_all(request.as_bytes()).await?;
            let mut response = String::new();
            stream.read_to_string(&mut response).await.map(|_| response)
        });
        let response = response.unwrap_or_else(|error| panic!("{target}: {error}"));
        assert!(
            matches!(response.split(' ').nth(1), Some("200" | "201" | "202" | "204")),
            "{target}: {response}"
        );
        response.split_once("\r\n\r\n").expect("a response has a head").1.to_owned()
    }
}

/// Opens a native connection to one core.
pub(super) async fn connect(runtime: &Runtime, to: Endpoint) -> Option<Link> {
    let greeting = Greeting {
        cluster_name: CLUSTER_NAME.to_owned(),
        token: String::new(),
        core: Some(to.core.0),
        client_name: "counts".to_owned(),
        guarded: false,
    };
    Link::open(runtime, &address(to.host), &greeting, TIMEOUT).await.ok().map(|(link, _)| link)
}

pub(super) fn address(node: HostId) -> String {
    format!("node{}:8080", node.0 + 1)
}

/// A world with exact clocks and constant delays, so that only the cluster's size makes a put slower.
pub(crate) fn steady_world() -> SimulationOptions {
    let micros = |micros| Latency::fixed(Duration::from_micros(micros));
    SimulationOptions {
        poll_time: micros(5),
        clock_drift_ppm_max: 0,
        wall_clock_error_max: Duration::ZERO,
        // With constant delays, the cores of a large cluster do many things at the same instant.
        events_per_instant_max: 10_000_000,
        mesh_latency: micros(5),
        network: NetworkOptions {
            latency: micros(100),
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
