//! Observes the connections between multi-core nodes: which exist, and what they carry while the cluster is idle.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use krita_node::config::Config;
use krita_proto::frame::FrameKind;
use krita_proto::keys::successor;
use krita_proto::v1;
use krita_runtime::CoreId;
use krita_runtime::sim::{CrashOptions, Endpoint, HostId, Random, Simulation, Socket, Tap};
use kritaclient::protocol::connection::Greeting;
use kritaclient::protocol::message::Request;

use crate::background::sum_of_metric;
use crate::client::node_status;
use crate::cluster::{CLUSTER_NAME, Cluster};
use crate::link::Link;
use crate::plan::Plan;
use crate::process;

/// The earliest and the latest time at which a new cluster has balanced itself, and all its groups are quiescent.
const SETTLED_MIN: Duration = Duration::from_secs(15);
const SETTLED_MAX: Duration = Duration::from_secs(180);

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// A cluster without faults or load. Nodes are named by their positions, from 0.
pub struct ObservedCluster {
    cluster: Cluster,
    cores: Vec<u16>,
    adjust: fn(usize, &mut Config),
    client: HostId,
    writes: Rc<Writes>,
    /// The original handle, whose drop ends the simulation.
    simulation: Simulation,
}

/// The writes between nodes, by sender, receiver and the kind of their first frame. On an idle connection, a write is
/// one frame.
pub type WriteCounts = BTreeMap<(Endpoint, Endpoint, FrameKind), u64>;

struct Writes {
    client: HostId,
    counts: RefCell<WriteCounts>,
}

impl Tap for Writes {
    fn on_write(&self, socket: Socket, bytes: &[u8]) {
        let kind = bytes.get(4).copied().and_then(FrameKind::from_number);
        if let Some(kind) = kind.filter(|_| ![socket.local.host, socket.remote.host].contains(&self.client)) {
            *self.counts.borrow_mut().entry((socket.local, socket.remote, kind)).or_default() += 1;
        }
    }

    fn on_mesh_message(&self, _: Endpoint) {}
}

impl ObservedCluster {
    /// Starts a node for each item of `cores`, and waits until the cluster is idle. `adjust` changes the configuration
    /// of the node at a position.
    ///
    /// # Panics
    /// If the cluster does not become idle.
    pub fn form(cores: &[u16], shards: u32, adjust: fn(usize, &mut Config)) -> Self {
        let plan =
            Plan { nodes: cores.len(), shards, has_uneven_timeouts: false, ..Plan::draw(&Random::new(7)) };
        let mut options = plan.options();
        // Every write is complete, and no lost packet delays an election.
        (options.network.short_write_chance, options.network.loss_chance) = (0.0, 0.0);
        options.network.window_bytes_min = options.network.window_bytes_max;
        let simulation = Simulation::new(1, options);
        let cluster = Cluster::new(&simulation, &plan);
        let client = simulation.add_host("client");
        let writes = Rc::new(Writes { client, counts: RefCell::default() });
        simulation.network().set_tap(writes.clone());
        let observed = Self { cluster, cores: cores.to_vec(), adjust, client, writes, simulation };
        (0..cores.len()).for_each(|node| observed.boot(node));
        observed.run_for(SETTLED_MIN);
        let raft_messages =
            || (0..cores.len()).map(|node| observed.metric(node, "krita_raft_messages_total")).sum::<u64>();
        loop {
            let before = raft_messages();
            observed.run_for(Duration::from_secs(3));
            if raft_messages() == before {
                break;
            }
            assert!(observed.simulation.now() < SETTLED_MAX, "the groups do not become quiescent");
        }
        observed
    }

    /// Starts the process of a node.
    pub fn boot(&self, node: usize) {
        let (simulation, mut config) = (&self.simulation, self.cluster.config(node));
        (self.adjust)(node, &mut config);
        let boot_id = simulation.random().next();
        process::start_infallible(simulation, self.host(node), self.cores[node], config, boot_id);
    }

    /// Cuts a node's power, so that its connections stay open at the other end.
    pub fn cut_power(&self, node: usize) {
        let options = CrashOptions { reset_chance: 0.0, ..CrashOptions::default() };
        self.simulation.disk(self.host(node)).set_crash_options(options);
        self.cluster.power_cut(node);
    }

    /// Lets time pass, and returns what the nodes wrote to each other meanwhile.
    pub fn run_for(&self, duration: Duration) -> WriteCounts {
        self.writes.counts.take();
        self.simulation.run_for(duration);
        self.writes.counts.take()
    }

    /// The machine of a node.
    pub fn host(&self, node: usize) -> HostId {
        self.cluster.nodes[node].host
    }

    /// One core of a node.
    pub fn core(&self, node: usize, core: u16) -> Endpoint {
        Endpoint { host: self.host(node), core: CoreId(core) }
    }

    /// The other ends of the open connections that a core has made, in ascending order.
    pub fn links_of(&self, core: Endpoint) -> Vec<Endpoint> {
        let sockets = self.simulation.network().sockets().into_iter();
        let own = sockets.filter(|socket| socket.is_outbound && socket.local == core);
        let mut ends: Vec<Endpoint> = own.map(|socket| socket.remote).collect();
        ends.sort_unstable();
        ends
    }

    /// Makes one core serve a query, which reads every shard. Returns how long that took.
    ///
    /// # Panics
    /// If the query fails.
    pub fn query(&self, node: usize, core: u16) -> Duration {
        let query = v1::Query { prefix: "key".into(), items_max: 10, ..Default::default() };
        self.call(node, core, Request::Query(Box::new(query)))
    }

    /// Starts a watch of one key, which reads the history on the core of that key's leader.
    pub fn watch(&self, node: usize, core: u16, key: String) {
        let watch = v1::Watch { end: successor(key.as_bytes()), start: key.into(), ..Default::default() };
        self.call(node, core, Request::Watch(watch));
    }

    /// Lets every node run for only a tenth of each period, as a CPU quota does, while one client sends queries to the
    /// first node. Returns how many connections the nodes open meanwhile.
    pub fn throttle(&self, period: Duration, periods: u32) -> u64 {
        let (simulation, address) = (&self.simulation, self.cluster.nodes[0].address.clone());
        simulation.spawn_on(self.client, move |runtime| async move {
            let mut link = open(&runtime, &address, 0).await;
            let query = Request::Query(Box::new(v1::Query { items_max: 1, ..Default::default() }));
            while link.call(&runtime, &query, REQUEST_TIMEOUT).await.is_ok() {
                runtime.sleep(period).await;
            }
        });
        simulation.run_for(Duration::from_secs(1));
        let (before, nodes) = (simulation.statistics().connections, self.cores.len());
        (0..nodes).for_each(|node| simulation.pause(self.host(node)));
        for node in (0..nodes).cycle().take(nodes * periods as usize) {
            simulation.resume(self.host(node));
            simulation.run_for(period / 10);
            simulation.pause(self.host(node));
            simulation.run_for(period / nodes as u32 - period / 10);
        }
        (0..nodes).for_each(|node| simulation.resume(self.host(node)));
        simulation.statistics().connections - before
    }

    fn call(&self, node: usize, core: u16, request: Request) -> Duration {
        let (simulation, address) = (&self.simulation, self.cluster.nodes[node].address.clone());
        let began = simulation.now();
        simulation.block_on(self.client, move |runtime| async move {
            let mut link = open(&runtime, &address, core).await;
            if let Err(error) = link.call(&runtime, &request, REQUEST_TIMEOUT).await {
                panic!("core {core} of {address}: {error:?}");
            }
        });
        simulation.now() - began
    }

    /// The status of a node.
    ///
    /// # Panics
    /// If the node does not respond.
    pub fn status(&self, node: usize) -> v1::NodeStatusReply {
        let address = self.cluster.nodes[node].address.clone();
        let status = self.simulation.block_on(self.client, move |runtime| async move {
            node_status(&runtime, CLUSTER_NAME, &address, &mut None, REQUEST_TIMEOUT).await
        });
        status.expect("the node responds")
    }

    /// The shards that a node leads, including shard 0.
    pub fn led_by(&self, node: usize) -> BTreeSet<u32> {
        let replicas = self.status(node).shards.into_iter();
        replicas.filter(|replica| replica.role == "leader").map(|replica| replica.shard).collect()
    }

    /// The sum of a node's series whose names begin with `name`.
    pub fn metric(&self, node: usize, name: &'static str) -> u64 {
        let addresses = [self.cluster.nodes[node].address.clone()];
        self.simulation.block_on(self.client, move |runtime| async move {
            sum_of_metric(&runtime, &addresses, name).await
        })
    }
}

async fn open(runtime: &krita_runtime::Runtime, address: &str, core: u16) -> Link {
    let greeting = Greeting {
        cluster_name: CLUSTER_NAME.to_owned(),
        token: String::new(),
        core: Some(core),
        client_name: "links".to_owned(),
        guarded: false,
    };
    let opened = Link::open(runtime, address, &greeting, REQUEST_TIMEOUT).await;
    opened.unwrap_or_else(|error| panic!("{address}: {error}")).0
}
