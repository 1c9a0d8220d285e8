//! A simulated cluster for tests of joining, with new nodes, wiped nodes, and nodes that must be rejected.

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
use super::process;

/// How often each node's status is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The latest status of each node, by address.
type Statuses = Rc<RefCell<BTreeMap<String, v1::NodeStatusReply>>>;

/// A running cluster, to which a test can add nodes.
pub struct JoiningCluster {
    pub(super) simulation: Simulation,
    pub(super) cluster: Cluster,
    pub(super) client: HostId,
    statuses: Statuses,
}

impl JoiningCluster {
    /// Forms a cluster of this many founders, and waits until it serves.
    ///
    /// # Panics
    /// If it does not serve in time.
    pub fn formed(seed: u64, nodes: usize) -> Self {
        let mut plan = Plan::draw(&Random::new(seed ^ 0x6a6f_696e));
        plan.nodes = nodes;
        Self::of(seed, &plan)
    }

    /// Like [`Self::formed`], with the parameters in `plan`.
    pub(super) fn of(seed: u64, plan: &Plan) -> Self {
        Self::in_world(Simulation::new(seed, plan.options()), plan)
    }

    /// Forms a cluster of three founders. Two have slow disks, so the first is ready long before them.
    ///
    /// # Panics
    /// If it does not serve in time.
    pub fn formed_apart(seed: u64, disk_delay: Duration) -> Self {
        let mut plan = Plan::draw(&Random::new(seed ^ 0x6a6f_696e));
        (plan.nodes, plan.shards) = (3, 12);
        let simulation = Simulation::new(seed, plan.options());
        let cluster = Cluster::new(&simulation, &plan);
        let disks: Vec<_> = cluster.nodes[1..].iter().map(|node| simulation.disk(node.host)).collect();
        disks.iter().for_each(|disk| disk.slow(disk_delay));
        let formed = Self::begin(simulation, cluster);
        disks.iter().for_each(|disk| disk.slow(Duration::ZERO));
        formed
    }

    /// Like [`Self::of`], in a simulation with custom options.
    pub(super) fn in_world(simulation: Simulation, plan: &Plan) -> Self {
        let cluster = Cluster::new(&simulation, plan);
        Self::begin(simulation, cluster)
    }

    fn begin(simulation: Simulation, cluster: Cluster) -> Self {
        let client = simulation.add_host("client");
        let newcomers = Self { simulation, cluster, client, statuses: Rc::default() };
        for position in 0..newcomers.cluster.nodes.len() {
            newcomers.cluster.boot(position);
            newcomers.watch(&newcomers.cluster.nodes[position].address);
        }
        let addresses = newcomers.cluster.addresses();
        newcomers
            .until(Duration::from_secs(30), |statuses| {
                addresses.iter().all(|it| statuses.get(it).is_some_and(|status| status.state == "serving"))
            })
            .expect("the founders serve");
        newcomers
    }

    /// Polls a node's status in the background.
    fn watch(&self, address: &str) {
        let (statuses, address) = (self.statuses.clone(), address.to_owned());
        self.simulation.spawn_on(self.client, move |runtime| async move {
            let mut link: Option<Link> = None;
            loop {
                let limit = Duration::from_secs(2);
                let status = node_status(&runtime, CLUSTER_NAME, &address, &mut link, limit).await;
                match status {
                    Some(status) => statuses.borrow_mut().insert(address.clone(), status),
                    None => statuses.borrow_mut().remove(&address),
                };
                runtime.sleep(POLL_INTERVAL).await;
            }
        });
    }

    /// Starts a node on a new host. The node joins through the first founder.
    pub fn start(&self, host: &str, cluster_name: &str, node_id: &str) -> JoiningNode {
        let newcomer = JoiningNode {
            host: self.simulation.add_host(host),
            address: format!("{host}:8080"),
            text: format!(
                "cluster_name: {cluster_name}\nnode_id: {node_id}\njoin:\n  - address: \"node1:8080\"\n\
                 data_directory: /data\nport: 8080\nadvertised_address: \"{host}:8080\"\ninsecure: true\n\
                 segment_bytes: 4MiB\nzone: z2\n"
            ),
        };
        self.boot(&newcomer);
        if cluster_name == CLUSTER_NAME {
            self.watch(&newcomer.address);
        }
        newcomer
    }

    /// Starts a node on a new host, with an empty disk and an unchanged copy of a founder's configuration.
    pub fn start_copy_of_founder(&self, position: usize) {
        let (host, boot_id) = (self.simulation.add_host("copy"), self.simulation.random().next());
        process::start_infallible(&self.simulation, host, 2, self.cluster.config(position), boot_id);
    }

    /// Starts or restarts a joining node.
    pub fn boot(&self, newcomer: &JoiningNode) {
        let boot_id = self.simulation.random().next();
        process::start_infallible(
            &self.simulation,
            newcomer.host,
            2,
            process::config(&newcomer.text),
            boot_id,
        );
    }

    /// Kills a joining node, as SIGKILL does.
    pub fn kill(&self, newcomer: &JoiningNode) {
        self.simulation.kill(newcomer.host);
    }

    /// Kills random founders and joining nodes, one at a time, and restarts each after a short pause.
    pub fn crash_at_random(&self, newcomers: &[&JoiningNode], times: usize) {
        let random = self.simulation.random();
        for _ in 0..times {
            self.run(Duration::from_millis(random.between(50, 1_500)));
            let founders = self.cluster.nodes.len();
            let victim = random.index(founders + newcomers.len());
            let newcomer = victim.checked_sub(founders).map(|position| newcomers[position]);
            match newcomer {
                None => self.cluster.kill(victim),
                Some(newcomer) => self.kill(newcomer),
            }
            self.run(Duration::from_millis(random.between(10, 2_000)));
            match newcomer {
                None => self.cluster.boot(victim),
                Some(newcomer) => self.boot(newcomer),
            }
        }
    }

    /// Lets time pass.
    pub fn run(&self, time: Duration) {
        self.simulation.run_for(time);
    }

    /// Kills a founder, and starts it again after a pause.
    pub fn restart_founder(&self, position: usize, pause: Duration) {
        self.cluster.kill(position);
        self.run(pause);
        self.cluster.boot(position);
    }

    /// Kills a founder without restarting it.
    pub fn kill_founder(&self, position: usize) {
        self.cluster.kill(position);
    }

    /// Kills a founder, erases its disk, and starts it with the configuration that it had.
    pub fn wipe_founder(&self, position: usize) {
        self.cluster.kill(position);
        self.simulation.disk(self.cluster.nodes[position].host).wipe();
        self.cluster.boot(position);
    }

    /// Waits until each of these nodes serves and sees exactly these members as alive. A member is a number and an ID.
    ///
    /// # Errors
    /// If the wait times out.
    pub fn await_members(&self, observers: &[&str], members: &[(u32, &str)]) -> Result<Duration, String> {
        let wanted: BTreeMap<u32, String> =
            members.iter().map(|(number, name)| (*number, (*name).to_owned())).collect();
        self.until(Duration::from_secs(30), |statuses| {
            observers.iter().all(|observer| {
                statuses.get(*observer).is_some_and(|status| {
                    let of_members = status.sightings.iter().filter(|it| it.node_number != 0);
                    let known: BTreeMap<u32, String> = of_members
                        .filter(|it| it.state == "alive")
                        .map(|it| (it.node_number, it.node_id.clone()))
                        .collect();
                    known == wanted && status.peers.len() + 1 == wanted.len() && status.state == "serving"
                })
            })
        })
    }

    /// Waits until every shard has a leader, and returns how many shards each node leads.
    ///
    /// # Errors
    /// If the wait times out.
    pub fn await_leaders(&self) -> Result<Vec<usize>, String> {
        let led = |status: &v1::NodeStatusReply| {
            let shards = status.shards.iter().filter(|shard| shard.shard != 0);
            shards.filter(|shard| shard.role == "leader").count()
        };
        let wanted = self.cluster.plan.shards as usize;
        self.until(Duration::from_secs(10), |statuses| statuses.values().map(led).sum::<usize>() == wanted)?;
        Ok(self.statuses.borrow().values().map(led).collect())
    }

    /// The state that a joining node reports.
    pub fn state_of(&self, newcomer: &JoiningNode) -> String {
        self.state_at(&newcomer.address)
    }

    /// The state that a founder reports.
    pub fn state_of_founder(&self, position: usize) -> String {
        self.state_at(&self.cluster.nodes[position].address)
    }

    /// The fatal errors of a founder.
    pub fn failures_of_founder(&self, position: usize) -> Vec<String> {
        self.cluster.nodes[position].failures.borrow().clone()
    }

    /// The gossip state of `node_id`, as `observer` reports it.
    pub fn gossip_state(&self, observer: &JoiningNode, node_id: &str) -> Option<String> {
        let statuses = self.statuses.borrow();
        let mut sightings = statuses.get(&observer.address)?.sightings.iter();
        sightings.find(|sighting| sighting.node_id == node_id).map(|sighting| sighting.state.clone())
    }

    fn state_at(&self, address: &str) -> String {
        self.statuses.borrow().get(address).map(|status| status.state.clone()).unwrap_or_default()
    }

    fn until(
        &self,
        limit: Duration,
        is_reached: impl Fn(&BTreeMap<String, v1::NodeStatusReply>) -> bool,
    ) -> Result<Duration, String> {
        let from = self.simulation.now();
        while !is_reached(&self.statuses.borrow()) {
            if self.simulation.now() - from > limit {
                let shown: Vec<String> = self.statuses.borrow().iter().map(shown).collect();
                return Err(format!("not within {limit:?}: {shown:?}"));
            }
            self.simulation.run_for(Duration::from_millis(20));
        }
        Ok(self.simulation.now() - from)
    }
}

fn shown((address, status): (&String, &v1::NodeStatusReply)) -> String {
    let seen: Vec<String> = status
        .sightings
        .iter()
        .map(|it| format!("{} {} {} at {}", it.node_number, it.node_id, it.state, it.address))
        .collect();
    format!("{address}: {} with {} peers, sees {seen:?}", status.state, status.peers.len())
}

/// A node that joins after the cluster has formed.
pub struct JoiningNode {
    host: HostId,
    /// Its address.
    pub address: String,
    text: String,
}
