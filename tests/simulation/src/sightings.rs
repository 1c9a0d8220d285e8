//! Failure detection in a running cluster: how soon all nodes detect a crash, and that packet loss never makes them
//! declare a live node dead.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use krita_proto::v1;
use krita_runtime::Clock;
use krita_runtime::sim::{HostId, Random, Simulation};

use super::client::node_status;
use super::cluster::{CLUSTER_NAME, Cluster};
use super::link::Link;
use super::plan::Plan;

/// How often each node's status is polled.
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// By the reporting node's position: the gossip state of every node, by node number.
type Views = Rc<RefCell<Vec<Option<BTreeMap<u32, String>>>>>;

/// The detection times after a kill.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Noticed {
    /// Until no live node reported the killed one as alive.
    pub suspect_after: Duration,
    /// Until all live nodes reported it as dead.
    pub dead_after: Duration,
}

/// A cluster whose gossip states are polled.
struct Scene {
    simulation: Simulation,
    cluster: Cluster,
    views: Views,
}

impl Scene {
    /// Forms a cluster of this many nodes, and waits until each sees all as alive.
    fn formed(seed: u64, nodes: usize) -> Self {
        let mut plan = Plan::draw(&Random::new(seed ^ 0x676f_7373));
        plan.nodes = nodes;
        let simulation = Simulation::new(seed, plan.options());
        let cluster = Cluster::new(&simulation, &plan);
        let client = simulation.add_host("client");
        let views: Views = Rc::new(RefCell::new(vec![None; nodes]));
        for (position, address) in cluster.addresses().into_iter().enumerate() {
            cluster.boot(position);
            let views = views.clone();
            simulation.spawn_on(client, move |runtime| async move {
                let mut link: Option<Link> = None;
                loop {
                    let status =
                        node_status(&runtime, CLUSTER_NAME, &address, &mut link, Duration::from_secs(3))
                            .await;
                    views.borrow_mut()[position] = status.map(|status| states(&status));
                    runtime.sleep(LOOK_EVERY).await;
                }
            });
        }
        let scene = Self { simulation, cluster, views };
        let all_alive = |views: &[Option<BTreeMap<u32, String>>]| {
            let knows_all = |view: &BTreeMap<u32, String>| {
                view.len() == views.len() && view.values().all(|state| state == "alive")
            };
            views.iter().all(|view| view.as_ref().is_some_and(knows_all))
        };
        scene.until(Duration::from_secs(30), all_alive).expect("all nodes see each other after the start");
        scene
    }

    /// Lets time pass until the condition holds, and returns how long that took.
    fn until(
        &self,
        limit: Duration,
        look: impl Fn(&[Option<BTreeMap<u32, String>>]) -> bool,
    ) -> Result<Duration, String> {
        let from = self.simulation.now();
        while !look(&self.views.borrow()) {
            if self.simulation.now() - from > limit {
                return Err(format!("not within {limit:?}: {:?}", self.views.borrow()));
            }
            self.simulation.run_for(Duration::from_millis(20));
        }
        Ok(self.simulation.now() - from)
    }

    /// The states that the other nodes report for the node at this position.
    fn calls(views: &[Option<BTreeMap<u32, String>>], position: usize) -> Vec<String> {
        let number = u32::try_from(position).expect("few") + 1;
        let others = views.iter().enumerate().filter(|(other, _)| *other != position);
        others
            .map(|(_, view)| view.as_ref().and_then(|view| view.get(&number).cloned()).unwrap_or_default())
            .collect()
    }
}

fn states(status: &v1::NodeStatusReply) -> BTreeMap<u32, String> {
    status.sightings.iter().map(|sighting| (sighting.node_number, sighting.state.clone())).collect()
}

/// Kills one node, and returns how soon the others detected that.
///
/// # Errors
/// If they do not detect the kill, the restart or the shutdown in time.
pub fn kill_one(seed: u64, nodes: usize) -> Result<Noticed, String> {
    let scene = Scene::formed(seed, nodes);
    let victim = usize::try_from(seed).expect("small") % nodes;
    scene.cluster.kill(victim);
    let suspect_after = scene.until(Duration::from_secs(4), |views| {
        Scene::calls(views, victim).iter().all(|state| matches!(state.as_str(), "suspect" | "dead"))
    })?;
    let more = scene.until(Duration::from_secs(8), |views| {
        Scene::calls(views, victim).iter().all(|state| state == "dead")
    })?;
    // The others must also detect its restart, and then its clean shutdown.
    scene.cluster.boot(victim);
    scene.until(Duration::from_secs(20), |views| {
        Scene::calls(views, victim).iter().all(|state| state == "alive")
    })?;
    scene.cluster.stop(victim);
    scene.until(Duration::from_secs(10), |views| {
        Scene::calls(views, victim).iter().all(|state| state == "left")
    })?;
    Ok(Noticed { suspect_after, dead_after: suspect_after + more })
}

/// Loses many packets, while one link is cut in one direction. No node may be reported as dead or as having left.
///
/// # Errors
/// If a node was.
pub fn lose_much(seed: u64, nodes: usize, loss: f64) -> Result<(), String> {
    let scene = Scene::formed(seed, nodes);
    let network = scene.simulation.network();
    network.set_loss_chance(loss);
    let hosts: Vec<HostId> = scene.cluster.nodes.iter().map(|node| node.host).collect();
    // The partitions below are between nodes, so the client can still poll all of them.
    let wrong = |views: &[Option<BTreeMap<u32, String>>]| {
        (0..nodes).any(|node| {
            Scene::calls(views, node).iter().any(|state| matches!(state.as_str(), "dead" | "left"))
        })
    };
    for round in 0..4 {
        let (from, to) = (hosts[round % nodes], hosts[(round + 1) % nodes]);
        network.partition_one_way(from, to);
        if scene.until(Duration::from_secs(8), wrong).is_ok() {
            return Err(format!("a live node was declared dead: {:?}", scene.views.borrow()));
        }
        network.heal(from, to);
        if scene.until(Duration::from_secs(7), wrong).is_ok() {
            return Err(format!("a live node was declared dead: {:?}", scene.views.borrow()));
        }
    }
    Ok(())
}
