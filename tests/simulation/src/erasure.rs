//! An erasure under load, with a node that has missed the deletes, and with power cuts while files are rewritten.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_proto::v1;
use krita_runtime::sim::{HostId, Random, Simulation};
use krita_runtime::{Runtime, TaskClass};
use krita_tests::markers::{marker, markers_in};
use kritaclient::protocol::message::{Request, Response};

use crate::cluster::Cluster;
use crate::plan::Plan;
use crate::single_node::{LIMIT, NodeClient};

const NODES: usize = 3;
const SHARDS: u32 = 2;
const SECRETS: usize = 16;
const PAUSE: Duration = Duration::from_millis(100);
const ATTEMPTS_MAX: usize = 600;

/// Runs the scenario for one seed.
///
/// # Panics
/// If a file holds deleted data after the erasure, or an acknowledged write is lost.
pub fn deleted_data_leaves_every_disk(seed: u64) {
    let mut plan = Plan::draw(&Random::new(7));
    (plan.nodes, plan.shards, plan.cores_max, plan.checkpoint_after_bytes) = (3, SHARDS, 2, 24 << 10);
    let simulation = Simulation::new(seed, plan.options());
    let world = World { cluster: Cluster::new(&simulation, &plan), client: simulation.add_host("client") };
    let cluster = &world.cluster;
    (0..NODES).for_each(|node| cluster.boot(node));
    simulation.run_for(Duration::from_secs(20));
    let secret_key = |number: usize| Bytes::from(format!("{number}/{}", marker(&format!("key {number}"))));
    for number in 0..SECRETS {
        let value = [marker("value").as_bytes(), &value_of(number)[..]].concat().into();
        world.call(0, Request::Put(v1::Put { key: secret_key(number), value, ..Default::default() }));
    }
    let is_loading = Rc::new(Cell::new(true));
    let acknowledged = world.start_load(is_loading.clone());
    simulation.run_for(Duration::from_secs(1));
    cluster.power_cut(2);
    for number in 0..SECRETS {
        world.call(0, Request::Delete(v1::Delete { key: secret_key(number), ..Default::default() }));
    }
    assert!((0..NODES).all(|node| !world.markers_on(node).is_empty()), "the search must find the secrets");

    let step = v1::ErasureStep {
        id: u64::MAX,
        start: true,
        rewrite: true,
        purged: world.purge(),
        ..Default::default()
    };
    let before = acknowledged.borrow().len();
    cluster.boot(2);
    let random = Random::new(seed);
    for node in (0..NODES).rev() {
        world.send(node, &step);
        simulation.run_for(Duration::from_millis(random.below(300)));
        cluster.power_cut(node);
        cluster.boot(node);
    }
    // A node that must start again reports that it is running.
    let is_confirmed = (0..ATTEMPTS_MAX).any(|_| {
        simulation.run_for(PAUSE);
        let statuses: Vec<_> = (0..NODES).map(|node| world.send(node, &step)).collect();
        statuses.iter().all(|status| !status.running && status.problems.is_empty())
    });
    assert!(is_confirmed, "seed {seed}: {:?}", [0, 1, 2].map(|node| world.send(node, &step)));
    simulation.run_for(Duration::from_secs(3));
    is_loading.set(false);

    (0..NODES).for_each(|node| cluster.power_cut(node));
    for node in 0..NODES {
        assert_eq!(world.markers_on(node), BTreeSet::new(), "seed {seed}, node {node}");
        cluster.boot(node);
    }
    let acknowledged = acknowledged.take();
    assert!(acknowledged.len() > before, "seed {seed}: the load must continue");
    for number in acknowledged {
        let reply =
            world.call(0, Request::Get(v1::Get { key: number.to_string().into(), ..Default::default() }));
        assert!(
            matches!(reply, Response::Get(it) if it.value == value_of(number)),
            "seed {seed}: key {number}"
        );
    }
    assert!(cluster.take_failures().is_empty());
}

/// Some values are too large for the runs.
fn value_of(number: usize) -> Bytes {
    vec![number as u8; if number.is_multiple_of(8) { 40_000 } else { 300 }].into()
}

struct World {
    cluster: Cluster,
    client: HostId,
}

impl World {
    /// Writes through each node in turn. Returns the numbers of the acknowledged keys.
    fn start_load(&self, is_loading: Rc<Cell<bool>>) -> Rc<RefCell<Vec<usize>>> {
        let acknowledged = Rc::new(RefCell::new(Vec::new()));
        let numbers = acknowledged.clone();
        let addresses = self.cluster.addresses();
        let load = move |runtime: Runtime| async move {
            for number in (0..10_000_usize).take_while(|_| is_loading.get()) {
                let put = async {
                    let mut node = NodeClient::reach(&runtime, &addresses[number % NODES]).await?;
                    node.try_put(&number.to_string(), value_of(number)).await.then_some(number)
                };
                let written = krita_runtime::timeout(&runtime, 5 * PAUSE, put).await;
                numbers.borrow_mut().extend(written.ok().flatten());
                runtime.sleep(PAUSE / 5).await;
            }
        };
        self.cluster.simulation.block_on(self.client, async move |runtime: Runtime| {
            runtime.spawn(TaskClass::Foreground, "load", load(runtime.clone()));
        });
        acknowledged
    }

    /// Purges all shards through the first two nodes.
    fn purge(&self) -> Vec<v1::PurgedShard> {
        let mut step = v1::ErasureStep { start: true, ..Default::default() };
        for _ in 0..ATTEMPTS_MAX {
            let status = self.send(step.id as usize % 2, &step);
            if !status.running {
                step.purged.extend(status.purged);
                step.id += 1;
            }
            if step.purged.len() > SHARDS as usize {
                return step.purged;
            }
            self.cluster.simulation.run_for(PAUSE);
        }
        panic!("only {:?} were purged", step.purged)
    }

    fn send(&self, node: usize, step: &v1::ErasureStep) -> v1::ErasureStatus {
        let order = Some(v1::node_order::Order::Erasure(step.clone()));
        match self.call(node, Request::NodeOrder(v1::NodeOrder { order })) {
            Response::NodeOrder(v1::NodeOrderReply { erasure: Some(status), .. }) => status,
            other => panic!("unexpected response: {other:?}"),
        }
    }

    /// Repeats a request until it succeeds.
    fn call(&self, node: usize, request: Request) -> Response {
        let address = self.cluster.nodes[node].address.clone();
        self.cluster.simulation.block_on(self.client, async move |runtime: Runtime| {
            for _ in 0..ATTEMPTS_MAX {
                if let Some(mut node) = NodeClient::reach(&runtime, &address).await
                    && let Ok(response) = node.link.call(&runtime, &request, LIMIT).await
                {
                    return response;
                }
                runtime.sleep(PAUSE).await;
            }
            panic!("{address} does not serve {request:?}")
        })
    }

    /// The markers on a node's disk, each with its file.
    fn markers_on(&self, node: usize) -> BTreeSet<String> {
        let disk = self.cluster.simulation.disk(self.cluster.nodes[node].host);
        let mut found = BTreeSet::new();
        for path in disk.files() {
            let markers = markers_in(&disk.read(&path).expect("the file was listed"));
            found.extend(markers.iter().map(|marker| format!("{marker} in {}", path.display())));
        }
        found
    }
}
