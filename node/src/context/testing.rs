//! Builds the handles of core 0 on the simulated runtime, for unit tests of components.

use std::cell::RefCell;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use krita_runtime::sim::{SimHandoff, SimMesh, SimRuntime, Simulation, SimulationOptions};
use krita_runtime::{CoreId, Runtime as _};

use crate::config::input::NodeInput;
use crate::config::{Sources, load};
use crate::context::messages::CoreMessage;
use crate::context::{CoreMesh, Lifecycle, LocalNode, LogClock, MetaView, ReplicaSet, RunningConfig};
use crate::identity::{Identity, NodeUuid};

/// The simulated time after which a test fails.
const TEST_DURATION_MAX: Duration = Duration::from_secs(3600);

type Endpoint = SimMesh<CoreMessage<SimHandoff>>;

/// The handles of core 0 of a node with two cores, which does not serve yet.
#[allow(dead_code, reason = "each test uses only some of the handles")]
pub(crate) struct TestContext {
    pub(crate) simulation: Simulation,
    pub(crate) runtime: SimRuntime,
    pub(crate) node: Rc<LocalNode>,
    pub(crate) lifecycle: Rc<Lifecycle>,
    pub(crate) replicas: Rc<ReplicaSet<SimRuntime>>,
    pub(crate) clock: Rc<LogClock<SimRuntime>>,
    pub(crate) mesh: Rc<CoreMesh<SimRuntime>>,
    pub(crate) meta: Rc<MetaView>,
    pub(crate) running: Rc<RunningConfig>,
    /// The endpoint of core 1, to receive what core 0 sends.
    pub(crate) other_core: Endpoint,
}

/// Runs a test on core 0 with the default configuration.
pub(crate) fn run(test: impl AsyncFnOnce(TestContext) + 'static) {
    run_with_config("", test);
}

/// Runs a test on core 0. `settings` holds additional lines of the configuration file.
pub(crate) fn run_with_config(settings: &str, test: impl AsyncFnOnce(TestContext) + 'static) {
    let simulation = Simulation::new(1, SimulationOptions::default());
    let cores = RefCell::new(Vec::new());
    simulation.boot(simulation.add_host("node1"), 2, |runtime: SimRuntime, endpoint: Endpoint| {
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
    let context = TestContext {
        simulation: simulation.clone(),
        runtime: runtime.clone(),
        replicas: Rc::new(ReplicaSet::new()),
        clock: Rc::new(LogClock::new(runtime.clone(), &node)),
        mesh: Rc::new(CoreMesh::new(runtime.clone(), endpoint, lifecycle.clone())),
        meta: Rc::default(),
        running: Rc::new(RunningConfig::new(&input)),
        node,
        lifecycle,
        other_core,
    };
    let has_passed = Rc::new(std::cell::Cell::new(false));
    let passed = has_passed.clone();
    krita_runtime::Spawn::spawn(&runtime, krita_runtime::TaskClass::Foreground, "test", async move {
        test(context).await;
        passed.set(true);
    });
    assert!(simulation.run_until(TEST_DURATION_MAX, || has_passed.get()), "the test did not complete");
}

fn input(settings: &str) -> NodeInput {
    let text =
        format!("cluster_name: test\nnode_id: node1\ndata_directory: /data\ninsecure: true\n{settings}");
    let sources = Sources { file: Some((Path::new("/krita.yaml"), &text)), ..Sources::default() };
    NodeInput {
        config: load(sources).unwrap_or_else(|errors| panic!("invalid configuration: {errors}")).config,
        certificates: None,
        boot_id: 1,
        stop: Default::default(),
        hint: String::new(),
        audit: Default::default(),
        addresses: Default::default(),
        descriptors: Default::default(),
    }
}
