//! The nodes of a run: starts and stops them, and records their fatal errors.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use krita_node::StopSignal;
use krita_node::config::{Config, Sources};
use krita_runtime::sim::{HostId, Random, Simulation};

use super::plan::Plan;
use super::process;

pub(crate) const CLUSTER_NAME: &str = "simulated";
const PORT: u16 = 8080;

/// All nodes.
pub(crate) struct Cluster {
    pub(crate) simulation: Simulation,
    pub(crate) plan: Plan,
    pub(crate) nodes: Vec<Node>,
    /// Overrides the default snapshot TTL on nodes that start after it is set.
    pub(crate) snapshot_ttl: Cell<Option<Duration>>,
    /// Makes the nodes that start after it is set behave like the previous release.
    pub(crate) feature_version_max: Cell<Option<u32>>,
    /// Whether the cluster is formed with hash tags.
    pub(crate) forms_with_hash_tags: Cell<bool>,
    /// Overrides the default disk reserve on nodes that start after it is set.
    pub(crate) disk_reserve_bytes: Cell<Option<u64>>,
    /// Overrides the default budget of the memtables on nodes that start after it is set.
    pub(crate) memtable_bytes: Cell<Option<u64>>,
    /// The size of the block cache on nodes that start after it is set. It begins as the plan's.
    pub(crate) block_cache_bytes: Cell<u64>,
    pub(crate) encryption: Cell<Encryption>,
    random: Random,
}

/// How the nodes use encryption at rest.
#[derive(Clone, Copy)]
pub(crate) enum Encryption {
    Off,
    /// Every node always has [`master_key`] 0.
    Fixed,
    /// Each start of a node rotates both keys. The first node begins without encryption.
    Rotating,
}

pub(crate) fn master_key(number: usize) -> String {
    format!("{number:064}")
}

/// One node and its host.
pub(crate) struct Node {
    pub(crate) host: HostId,
    pub(crate) address: String,
    pub(crate) state: Cell<State>,
    stop: RefCell<StopSignal>,
    /// The fatal errors of this node's processes that have not been collected yet.
    pub(crate) failures: Rc<RefCell<Vec<String>>>,
    /// When the node was started.
    pub(crate) boots: RefCell<Vec<Duration>>,
    /// The number of cores at the latest start.
    pub(crate) cores: Cell<u16>,
    /// The zone from the next start on.
    pub(crate) zone: Cell<&'static str>,
}

/// The state that the test has put a node in.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum State {
    Up,
    Paused,
    /// A clean shutdown was requested.
    Stopping,
    Down,
    /// The node has never been started, and will join the cluster.
    Absent,
}

impl Cluster {
    /// Creates the hosts, without starting any node.
    pub(crate) fn new(simulation: &Simulation, plan: &Plan) -> Self {
        let node = |number: usize| Node {
            host: simulation.add_host(&format!("node{number}")),
            address: format!("node{number}:{PORT}"),
            state: Cell::new(if number + plan.joiners > plan.nodes { State::Absent } else { State::Down }),
            stop: RefCell::default(),
            failures: Rc::default(),
            boots: RefCell::default(),
            cores: Cell::new(0),
            zone: Cell::new(""),
        };
        Self {
            simulation: simulation.clone(),
            plan: plan.clone(),
            nodes: (1..=plan.nodes).map(node).collect(),
            snapshot_ttl: Cell::new(None),
            feature_version_max: Cell::new(None),
            forms_with_hash_tags: Cell::new(true),
            disk_reserve_bytes: Cell::new(None),
            memtable_bytes: Cell::new(plan.memtable_bytes),
            block_cache_bytes: Cell::new(plan.block_cache_bytes),
            encryption: Cell::new(Encryption::Off),
            random: simulation.random(),
        }
    }

    pub(crate) fn addresses(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.address.clone()).collect()
    }

    /// Starts a node with a random number of cores.
    pub(crate) fn boot(&self, position: usize) {
        let cores = self.random.between(1, u64::from(self.plan.cores_max));
        self.boot_on(position, u16::try_from(cores).expect("the number is small"));
    }

    /// Starts a node on this many cores.
    pub(crate) fn boot_on(&self, position: usize, cores: u16) {
        let node = &self.nodes[position];
        tracing::info!(node = position + 1, cores, "boot");
        node.boots.borrow_mut().push(self.simulation.now());
        node.cores.set(cores);
        node.state.set(State::Up);
        let failures = node.failures.clone();
        let on_failure = move |core, failure| failures.borrow_mut().push(format!("{core}: {failure}"));
        let (config, boot_id) = (self.config(position), self.random.next());
        *node.stop.borrow_mut() =
            process::start(&self.simulation, node.host, cores, config, boot_id, on_failure);
    }

    pub(crate) fn config(&self, position: usize) -> Config {
        let founders = &self.nodes[..self.plan.nodes - self.plan.joiners];
        let key = if position < founders.len() { "peers" } else { "join" };
        let peers: String =
            founders.iter().map(|node| format!("  - address: \"{}\"\n", node.address)).collect();
        let text = format!(
            "cluster_name: {CLUSTER_NAME}\nnode_id: node{}\n{key}:\n{peers}data_directory: /data\nport: {PORT}\n\
             advertised_address: \"{}\"\ninsecure: true\nshards: {}\nsegment_bytes: 4MiB\n",
            position + 1,
            self.nodes[position].address,
            self.plan.shards,
        );
        let machine = Sources { may_be_virtual: !self.plan.leader_lease, ..Sources::default() };
        let mut config = process::config_on(&text, machine);
        config.zone = self.nodes[position].zone.get().to_owned();
        // These sizes are far below the allowed minimum, so that a minute of load recycles the log many times.
        config.segment_bytes = self.plan.segment_bytes;
        config.checkpoint_after_bytes = self.plan.checkpoint_after_bytes;
        config.inline_value_bytes = self.plan.inline_value_bytes;
        config.run_file_bytes = self.plan.run_file_bytes;
        config.block_cache_bytes = self.block_cache_bytes.get();
        config.value_cache_bytes = self.plan.value_cache_bytes;
        config.disk_reserve_bytes = self.disk_reserve_bytes.get().unwrap_or(config.disk_reserve_bytes);
        config.memtable_bytes = self.memtable_bytes.get().unwrap_or(config.memtable_bytes);
        config.snapshot_ttl = self.snapshot_ttl.get().unwrap_or(config.snapshot_ttl);
        config.feature_version_max = self.feature_version_max.get().unwrap_or(config.feature_version_max);
        config.forms_with_hash_tags = self.forms_with_hash_tags.get();
        let keys = match self.encryption.get() {
            Encryption::Off => 0,
            Encryption::Fixed => 1,
            Encryption::Rotating => (position + self.nodes[position].boots.borrow().len()).saturating_sub(1),
        };
        if keys > 0 {
            let master_keys: Vec<String> = (0..keys).rev().map(master_key).collect();
            config.encryption.key_command = Some(format!("echo {}", master_keys.join(" ")));
            // A node on a bad disk restarts more often than a keyring has space for.
            config.encryption.data_key = keys.min(16) as u32;
        }
        if self.plan.has_uneven_timeouts {
            config.election_timeout = Duration::from_millis([2_400, 750, 300, 1_200, 600][position % 5]);
        }
        config
    }

    pub(crate) fn in_state(&self, state: State) -> Vec<usize> {
        (0..self.nodes.len()).filter(|position| self.nodes[*position].state.get() == state).collect()
    }

    /// Cuts the node's power.
    pub(crate) fn power_cut(&self, position: usize) {
        tracing::info!(node = position + 1, "power cut");
        self.nodes[position].state.set(State::Down);
        self.simulation.crash(self.nodes[position].host);
    }

    /// Kills the node, as SIGKILL does.
    pub(crate) fn kill(&self, position: usize) {
        tracing::info!(node = position + 1, "kill");
        self.nodes[position].state.set(State::Down);
        self.simulation.kill(self.nodes[position].host);
    }

    /// Shuts the node down cleanly, as SIGTERM does.
    pub(crate) fn stop(&self, position: usize) {
        tracing::info!(node = position + 1, "stop");
        self.nodes[position].state.set(State::Stopping);
        self.nodes[position].stop.borrow().stop();
    }

    pub(crate) fn pause(&self, position: usize) {
        tracing::info!(node = position + 1, "pause");
        self.nodes[position].state.set(State::Paused);
        self.simulation.pause(self.nodes[position].host);
    }

    /// Pauses the node's virtual machine, whose clocks stop.
    pub(crate) fn pause_machine(&self, position: usize) {
        assert!(!self.plan.leader_lease, "only a virtual machine can be paused");
        self.pause(position);
        self.simulation.pause_with_clocks(self.nodes[position].host);
    }

    pub(crate) fn resume(&self, position: usize) {
        if self.nodes[position].state.get() == State::Paused {
            tracing::info!(node = position + 1, "resume");
            self.nodes[position].state.set(State::Up);
            self.simulation.resume(self.nodes[position].host);
        }
    }

    /// Returns the nodes' fatal errors since the last call.
    pub(crate) fn take_failures(&self) -> Vec<(usize, String)> {
        let of_node = |(position, node): (usize, &Node)| {
            let failures = std::mem::take(&mut *node.failures.borrow_mut());
            failures.into_iter().map(move |failure| (position, failure)).collect::<Vec<_>>()
        };
        self.nodes.iter().enumerate().flat_map(of_node).collect()
    }
}
