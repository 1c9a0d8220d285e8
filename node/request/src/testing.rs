//! Builds the shared handles of core 0 on the simulated runtime, for the unit tests of this crate and of the crates
//! that depend on it.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use krita_node_config::input::NodeInput;
use krita_node_config::{Sources, load};
use krita_node_metadata::MetaState;
use krita_node_metadata::identity::{ClusterId, ClusterRecord, Identity, Member, NodeUuid};
use krita_proto::frame::{FrameKind, FrameMessage};
use krita_runtime::sim::{HostId, Simulation, SimulationOptions};
use krita_runtime::{CoreId, Mesh, Runtime, TaskClass};

use crate::core_messages::CoreMessage;
use crate::metrics::CoreMetrics;
use crate::responder::{ReplySink, Responder};
use crate::topology::cluster;
use crate::topology::cluster::Cluster;
use crate::{CoreMesh, Lifecycle, LocalNode, MetaView, RunningConfig};

/// The simulated time after which a test fails.
const TEST_DURATION_MAX: Duration = Duration::from_secs(2 * 3600);

/// One core's end of the mesh.
pub type Endpoint = Mesh<CoreMessage>;

/// The handles of core 0 of a two-core node that has not started to serve.
pub struct TestContext {
    pub simulation: Simulation,
    pub host: HostId,
    pub runtime: Runtime,
    pub node: Rc<LocalNode>,
    pub lifecycle: Rc<Lifecycle>,
    pub mesh: Rc<CoreMesh>,
    pub meta: Rc<MetaView>,
    pub running: Rc<RunningConfig>,
    pub metrics: Rc<CoreMetrics>,
    /// The endpoint of core 1, to receive what core 0 sends.
    pub other_core: Endpoint,
}

impl TestContext {
    /// Returns a new cluster in which this node is node 1. Every node has a replica of shard 0 and of the data shards 1
    /// and 2. On this node, all three are in log 0, on core 0. The other nodes do not run.
    pub fn cluster(&self, nodes: u8) -> Arc<Cluster> {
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
            founder_cores: Vec::new(),
            start_feature: None,
            placement: krita_proto::placement::KeyPlacement::WholeKey,
            replication_factor: nodes.into(),
        };
        let genesis = Arc::new(MetaState::formed(&record, &cluster::placements(&record)));
        Arc::new(Cluster {
            record,
            identity: self.node.identity().clone(),
            node_number: 1,
            state: genesis.clone(),
            noted: Arc::new(cluster::founding_registry(&genesis, 1)),
            genesis,
            shard_logs: vec![Some(0); 3],
            logs_total: 2,
            cores: 2,
            boot_id: self.node.input().boot_id,
            own_address: member(1).address,
        })
    }
}

/// Records the responses to requests.
#[derive(Default)]
pub struct Responses(RefCell<VecDeque<(FrameKind, Bytes)>>);

impl Responses {
    /// A responder whose response is recorded here.
    pub fn responder(self: &Rc<Self>) -> Responder {
        Responder::new(self.clone(), 0, false)
    }

    /// Removes the oldest response, which must be an `M`. `None`: there is no response yet.
    pub fn take<M: FrameMessage>(&self) -> Option<M> {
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

/// A caller that ignores its responses, and can disconnect.
#[derive(Default)]
pub struct LeavingCaller {
    pub has_left: std::cell::Cell<bool>,
}

impl ReplySink for LeavingCaller {
    fn reply(&self, _ticket: u64, _kind: FrameKind, _body: Bytes) {}

    fn is_open(&self) -> bool {
        !self.has_left.get()
    }
}

/// Runs a test on core 0 with the default configuration.
pub fn run(test: impl AsyncFnOnce(TestContext) + 'static) {
    run_with_config("", test);
}

/// Runs a test on core 0. `settings` holds additional lines of the configuration file.
pub fn run_with_config(settings: &str, test: impl AsyncFnOnce(TestContext) + 'static) {
    let simulation = Simulation::new(1, SimulationOptions::default());
    let cores = RefCell::new(Vec::new());
    let host = simulation.add_host("node1");
    simulation.boot(host, 2, |runtime: Runtime, endpoint: Endpoint| {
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
    let running = Rc::new(RunningConfig::new(&input, 2));
    let metrics_clock = runtime.clone();
    let context = TestContext {
        simulation: simulation.clone(),
        host,
        runtime: runtime.clone(),
        mesh: Rc::new(CoreMesh::new(runtime.clone(), endpoint, lifecycle.clone())),
        meta: Rc::default(),
        running,
        metrics: CoreMetrics::new(move || metrics_clock.now()),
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
        safeguards: Default::default(),
        config: load(sources).unwrap_or_else(|errors| panic!("invalid configuration: {errors}")).config,
        certificates: None,
        encryption: Default::default(),
        grant: None,
        boot_id: 1,
        stop: Default::default(),
        recent_log: Default::default(),
        hint: String::new(),
        host_name: None,
        audit: Default::default(),
        addresses: Default::default(),
        pulses: Default::default(),
        rates: Default::default(),
        versions: Default::default(),
        descriptors: Default::default(),
        spans: Default::default(),
        jwts: None,
        build: krita_node_config::input::Build {
            version: "1.2.3+0123456789",
            console: &[("index.html", b"<!doctype html>"), ("lib/api.js", b"export {};")],
        },
    }
}
