//! Builds the handles of core 0 on the simulated runtime, for unit tests of components.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use krita_net::MemoryBudget;
use krita_proto::frame::{FrameKind, FrameMessage};
use krita_raft::Timing;
use krita_runtime::sim::{HostId, SimHandoff, SimMesh, SimRuntime, Simulation, SimulationOptions};
use krita_runtime::{Clock as _, CoreId, Disk as _, Runtime as _, Spawn as _, TaskClass, timeout};

use crate::config::input::NodeInput;
use crate::config::{Sources, load};
use crate::context::messages::CoreMessage;
use crate::context::{
    CoreMesh, Handles, Lifecycle, LocalNode, LogClock, MetaView, ReplicaSet, RunningConfig,
};
use crate::identity::{ClusterId, ClusterRecord, Identity, Member, NodeUuid};
use crate::meta::MetaState;
use crate::metrics::CoreMetrics;
use crate::peers::Peers;
use crate::peers::cluster::{self, Cluster};
use crate::replica::applying::Applied;
use crate::replica::raft_time;
use crate::replica::responder::{ReplySink, Responder};
use crate::replica::source::Counters;
use crate::replica::views::Views;
use crate::replication::Replication;
use crate::replication::suspects::SuspectTracker;
use crate::storage::open::ReplicaOpener;

/// The simulated time after which a test fails.
const TEST_DURATION_MAX: Duration = Duration::from_secs(2 * 3600);

type Endpoint = SimMesh<CoreMessage<SimHandoff>>;

/// The handles of core 0 of a node with two cores, which does not serve yet.
pub(crate) struct TestContext {
    pub(crate) simulation: Simulation,
    pub(crate) host: HostId,
    pub(crate) runtime: SimRuntime,
    pub(crate) node: Rc<LocalNode>,
    pub(crate) lifecycle: Rc<Lifecycle>,
    pub(crate) replicas: Rc<ReplicaSet<SimRuntime>>,
    pub(crate) clock: Rc<LogClock<SimRuntime>>,
    pub(crate) mesh: Rc<CoreMesh<SimRuntime>>,
    pub(crate) meta: Rc<MetaView>,
    pub(crate) running: Rc<RunningConfig>,
    pub(crate) peers: Rc<Peers<SimRuntime>>,
    pub(crate) counters: Rc<Counters>,
    pub(crate) views: Rc<Views<SimRuntime>>,
    pub(crate) metrics: Rc<CoreMetrics>,
    pub(crate) opener: Rc<ReplicaOpener<SimRuntime>>,
    /// The endpoint of core 1, to receive what core 0 sends.
    pub(crate) other_core: Endpoint,
}

impl TestContext {
    pub(crate) fn handles(&self) -> Handles<'_, SimRuntime> {
        let Self {
            runtime,
            node,
            lifecycle,
            replicas,
            clock,
            mesh,
            meta,
            running,
            peers,
            counters,
            views,
            metrics,
            ..
        } = self;
        Handles {
            runtime,
            node,
            lifecycle,
            replicas,
            clock,
            mesh,
            meta,
            running,
            peers,
            counters,
            views,
            metrics,
        }
    }

    /// A new cluster in which this is node 1. Every node has a replica of shard 0 and of the data shards 1 and 2; here
    /// they are all in log 0, on core 0. The other nodes do not run.
    pub(crate) fn cluster(&self, nodes: u8) -> Arc<Cluster> {
        let member = |number: u8| Member {
            number: number.into(),
            node_id: format!("node{number}"),
            node_uuid: NodeUuid([number; 16]),
            address: format!("node{number}:8080"),
        };
        let record = ClusterRecord {
            cluster_name: "test".to_owned(),
            cluster_id: ClusterId([7; 16]),
            members: (1..=nodes).map(member).collect(),
            shard_count: 2,
            auto_shards: None,
            replication_factor: nodes.into(),
        };
        let genesis = Arc::new(MetaState::formed(&record, &cluster::placements(&record)));
        Arc::new(Cluster {
            record,
            identity: self.node.identity().clone(),
            node_number: 1,
            state: genesis.clone(),
            noted: Arc::new(cluster::founding_notes(&genesis, 1)),
            genesis,
            shard_logs: vec![Some(0); 3],
            logs_total: 2,
            cores: 2,
            boot_id: self.node.input().boot_id,
            own_address: member(1).address,
        })
    }

    /// Opens the log and the replicas of [`Self::cluster`] on the simulated disk, and starts serving. No task ticks the
    /// replicas or emits their output.
    pub(crate) async fn serve(&self, nodes: u8) {
        let (cluster, config) = (self.cluster(nodes), self.node.config());
        self.runtime.create_directory(&config.data_directory).await.expect("the disk works");
        let timing = || Timing {
            election_timeout: config.election_timeout,
            heartbeat_interval: config.heartbeat_interval,
            lease: config.lease(),
            clock_drift_max: config.clock_drift_max(),
        };
        let serving = self.opener.open_logs(cluster.clone(), timing).await.expect("the log opens");
        self.meta.set(cluster.state.clone());
        self.peers.begin(&cluster);
        self.replicas.start_serving(serving);
    }

    /// Spawns a task that does for the data shards what `core::emit` and `core::tick` do.
    pub(crate) fn drive_data_shards(&self, replication: Replication<SimRuntime>) {
        let (runtime, replicas) = (self.runtime.clone(), self.replicas.clone());
        self.runtime.spawn(TaskClass::Foreground, "emit", async move {
            loop {
                replicas.take_dirty();
                if let Some(serving) = replicas.serving_mut().as_mut() {
                    for replica in serving.replicas.values_mut().filter(|replica| replica.shard() != 0) {
                        replica.clear_dirty();
                        replica.raft_mut().tick(raft_time(runtime.now()));
                        while let Some(mut ready) = replica.ready(runtime.now()) {
                            replication.group_commit.append(replica, &mut serving.logs[0], &mut ready);
                        }
                        match replica.apply() {
                            Applied::All => {}
                            Applied::More => replicas.mark_dirty(replica),
                            Applied::Load { from, through } => {
                                replication.log_reader.load_to_apply(replica, from, through)
                            }
                            Applied::Wait(wanted) => replication.log_reader.fetch_to_apply(replica, wanted),
                        }
                        if replica.retry_blocked(runtime.now()) {
                            replicas.mark_dirty(replica);
                        }
                    }
                    replication.group_commit.start_write(&mut serving.logs[0], 0);
                }
                timeout(&runtime, Duration::from_millis(250), replicas.round_requested()).await.ok();
            }
        });
    }

    /// A tracker for the suspect replicas of this core.
    pub(crate) fn suspects(&self) -> Rc<SuspectTracker<SimRuntime>> {
        Rc::new(SuspectTracker::new(
            self.runtime.clone(),
            self.lifecycle.clone(),
            self.replicas.clone(),
            self.peers.clone(),
        ))
    }

    /// The store of the log that [`Self::serve`] opened.
    pub(crate) fn store(&self) -> krita_engine::Store<SimRuntime> {
        self.replicas.serving().as_ref().expect("the core serves").logs[0].store.clone()
    }
}

/// Records the responses to requests.
#[derive(Default)]
pub(crate) struct Responses(RefCell<VecDeque<(FrameKind, Bytes)>>);

impl Responses {
    /// A responder whose response is recorded here.
    pub(crate) fn responder(self: &Rc<Self>) -> Responder {
        Responder::new(self.clone(), 0, false)
    }

    /// Removes the oldest response, which must be an `M`. `None`: there is no response yet.
    pub(crate) fn take<M: FrameMessage>(&self) -> Option<M> {
        let (kind, body) = self.0.borrow_mut().pop_front()?;
        assert_eq!(kind, M::KIND);
        Some(M::decode(body).expect("a valid message"))
    }
}

impl ReplySink for Responses {
    fn reply(&self, _ticket: u64, kind: FrameKind, body: Bytes) {
        self.0.borrow_mut().push_back((kind, body));
    }
}

/// Runs a test on core 0 with the default configuration.
pub(crate) fn run(test: impl AsyncFnOnce(TestContext) + 'static) {
    run_with_config("", test);
}

/// Runs a test on core 0. `settings` holds additional lines of the configuration file.
pub(crate) fn run_with_config(settings: &str, test: impl AsyncFnOnce(TestContext) + 'static) {
    let simulation = Simulation::new(1, SimulationOptions::default());
    let cores = RefCell::new(Vec::new());
    let host = simulation.add_host("node1");
    simulation.boot(host, 2, |runtime: SimRuntime, endpoint: Endpoint| {
        cores.borrow_mut().push((runtime, endpoint));
        std::future::pending()
    });
    let Ok([(runtime, endpoint), (_, other_core)]) = <[_; 2]>::try_from(cores.into_inner()) else {
        panic!("the node has two cores");
    };
    assert_eq!(runtime.core(), CoreId(0));
    let input = Arc::new(input(settings));
    let identity = Identity { node_id: "node1".to_owned(), node_uuid: NodeUuid([1; 16]) };
    let node = Rc::new(LocalNode::new(&runtime, input.clone(), identity));
    let lifecycle = Rc::new(Lifecycle::new(input.stop.clone()));
    let running = Rc::new(RunningConfig::new(&input));
    let peers = Rc::new(Peers::new(&runtime, &input, None, MemoryBudget::new(64 << 20)));
    let (counters, views) = (Rc::new(Counters::default()), Rc::new(Views::new()));
    let clock = Rc::new(LogClock::new(runtime.clone(), &node));
    let opener = Rc::new(ReplicaOpener::new(
        runtime.clone(),
        node.clone(),
        running.clone(),
        peers.clone(),
        counters.clone(),
        views.clone(),
        clock.clone(),
    ));
    let metrics_clock = runtime.clone();
    let context = TestContext {
        simulation: simulation.clone(),
        host,
        runtime: runtime.clone(),
        replicas: Rc::new(ReplicaSet::new()),
        clock,
        mesh: Rc::new(CoreMesh::new(runtime.clone(), endpoint, lifecycle.clone())),
        meta: Rc::default(),
        running,
        peers,
        counters,
        views,
        metrics: CoreMetrics::new(move || metrics_clock.now()),
        opener,
        node,
        lifecycle,
        other_core,
    };
    let has_passed = Rc::new(Cell::new(false));
    let passed = has_passed.clone();
    runtime.spawn(TaskClass::Foreground, "test", async move {
        test(context).await;
        passed.set(true);
    });
    assert!(simulation.run_until(TEST_DURATION_MAX, || has_passed.get()), "the test did not complete");
}

fn input(settings: &str) -> NodeInput {
    let text = format!(
        "cluster_name: test\nnode_id: node1\ndata_directory: /data\ninsecure: true\nsegment_bytes: 4MiB\n{settings}"
    );
    let sources = Sources { file: Some((Path::new("/krita.yaml"), &text)), ..Sources::default() };
    NodeInput {
        config: load(sources).unwrap_or_else(|errors| panic!("invalid configuration: {errors}")).config,
        certificates: None,
        boot_id: 1,
        stop: Default::default(),
        hint: String::new(),
        host_name: None,
        audit: Default::default(),
        addresses: Default::default(),
        descriptors: Default::default(),
        build: crate::Build {
            version: "1.2.3+0123456789",
            console: &[("index.html", b"<!doctype html>"), ("lib/api.js", b"export {};")],
        },
    }
}
