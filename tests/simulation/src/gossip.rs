//! Failure detection in a running cluster: how soon all nodes detect a crash, and that packet loss never makes them
//! declare a live node dead.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use krita_proto::v1;
use krita_runtime::sim::{HostId, Random, Simulation};

use super::client::node_status;
use super::cluster::{CLUSTER_NAME, Cluster};
use super::link::Link;
use super::plan::Plan;

/// How often each node's status is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Each node's view of the gossip states, indexed by the node's position. A view maps node numbers to states.
type Views = Rc<RefCell<Vec<Option<BTreeMap<u32, String>>>>>;

/// The detection times after a kill.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DetectionTimes {
    /// The time until no live node reported the killed one as alive.
    pub suspect_after: Duration,
    /// The time until all live nodes reported the killed one as dead.
    pub dead_after: Duration,
}

/// A cluster whose gossip states are polled.
struct GossipCluster {
    simulation: Simulation,
    cluster: Cluster,
    views: Views,
}

impl GossipCluster {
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
                    runtime.sleep(POLL_INTERVAL).await;
                }
            });
        }
        let gossip = Self { simulation, cluster, views };
        let all_alive = |views: &[Option<BTreeMap<u32, String>>]| {
            let knows_all = |view: &BTreeMap<u32, String>| {
                view.len() == views.len() && view.values().all(|state| state == "alive")
            };
            views.iter().all(|view| view.as_ref().is_some_and(knows_all))
        };
        gossip.until(Duration::from_secs(30), all_alive).expect("all nodes see each other after the start");
        gossip
    }

    /// Lets time pass until the condition holds, and returns how long that took.
    fn until(
        &self,
        limit: Duration,
        is_reached: impl Fn(&[Option<BTreeMap<u32, String>>]) -> bool,
    ) -> Result<Duration, String> {
        let from = self.simulation.now();
        while !is_reached(&self.views.borrow()) {
            if self.simulation.now() - from > limit {
                return Err(format!("not within {limit:?}: {:?}", self.views.borrow()));
            }
            self.simulation.run_for(Duration::from_millis(20));
        }
        Ok(self.simulation.now() - from)
    }

    /// The states that the other nodes report for the node at this position.
    fn states_of(views: &[Option<BTreeMap<u32, String>>], position: usize) -> Vec<String> {
        let number = u32::try_from(position).expect("the number is small") + 1;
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
pub fn detect_kill(seed: u64, nodes: usize) -> Result<DetectionTimes, String> {
    let gossip = GossipCluster::formed(seed, nodes);
    let victim = usize::try_from(seed).expect("the number is small") % nodes;
    gossip.cluster.kill(victim);
    let suspect_after = gossip.until(Duration::from_secs(4), |views| {
        GossipCluster::states_of(views, victim)
            .iter()
            .all(|state| matches!(state.as_str(), "suspect" | "dead"))
    })?;
    let more = gossip.until(Duration::from_secs(8), |views| {
        GossipCluster::states_of(views, victim).iter().all(|state| state == "dead")
    })?;
    // The other nodes must also detect that the killed node restarts, and that it then shuts down cleanly.
    gossip.cluster.boot(victim);
    gossip.until(Duration::from_secs(20), |views| {
        GossipCluster::states_of(views, victim).iter().all(|state| state == "alive")
    })?;
    gossip.cluster.stop(victim);
    gossip.until(Duration::from_secs(10), |views| {
        GossipCluster::states_of(views, victim).iter().all(|state| state == "left")
    })?;
    Ok(DetectionTimes { suspect_after, dead_after: suspect_after + more })
}

/// Drops many packets, and cuts one link in one direction.
///
/// # Errors
/// If any node is reported as dead or as having left.
pub fn run_with_packet_loss(seed: u64, nodes: usize, loss: f64) -> Result<(), String> {
    let gossip = GossipCluster::formed(seed, nodes);
    let network = gossip.simulation.network();
    network.set_loss_chance(loss);
    let hosts: Vec<HostId> = gossip.cluster.nodes.iter().map(|node| node.host).collect();
    // The partitions below are between nodes, so the client can still poll all of them.
    let wrong = |views: &[Option<BTreeMap<u32, String>>]| {
        (0..nodes).any(|node| {
            GossipCluster::states_of(views, node)
                .iter()
                .any(|state| matches!(state.as_str(), "dead" | "left"))
        })
    };
    for round in 0..4 {
        let (from, to) = (hosts[round % nodes], hosts[(round + 1) % nodes]);
        network.partition_one_way(from, to);
        if gossip.until(Duration::from_secs(8), wrong).is_ok() {
            return Err(format!("a live node was declared dead: {:?}", gossip.views.borrow()));
        }
        network.heal(from, to);
        if gossip.until(Duration::from_secs(7), wrong).is_ok() {
            return Err(format!("a live node was declared dead: {:?}", gossip.views.borrow()));
        }
    }
    Ok(())
}
