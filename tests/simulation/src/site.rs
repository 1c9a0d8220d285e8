//! The machines that an operator manages. Each has its own disk, address and configuration, and may run a node.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use krita_node::StopSignal;
use krita_proto::v1;
use krita_runtime::sim::{DiskControl, HostId, Latency, Random, Simulation};

use super::client::node_status;
use super::cluster::CLUSTER_NAME;
use super::link::Link;
use super::plan::{Plan, healthy_network};
use super::process;

/// How often each node's status is polled, and the timeout of a poll. A status is valid for twice that timeout.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const POLL_TIMEOUT: Duration = Duration::from_secs(1);

const FIRST_PORT: u16 = 8080;

const RESTART_PAUSE: Duration = Duration::from_secs(2);

/// The latest status of each machine, with its time.
type Statuses = Rc<RefCell<BTreeMap<usize, (Duration, v1::NodeStatusReply)>>>;

/// All machines, and the client that polls them.
pub(super) struct Site {
    pub(super) simulation: Simulation,
    pub(super) client: HostId,
    pub(super) random: Random,
    plan: Plan,
    machines: Vec<Machine>,
    statuses: Statuses,
    /// The address of each machine.
    addresses: Rc<RefCell<Vec<String>>>,
}

struct Machine {
    host: HostId,
    name: String,
    port: u16,
    /// How many times the machine's node was given a new name.
    renamed: u32,
    /// The configuration lines that the operator has changed.
    settings: String,
    /// A founder's configuration lists the founders under `peers`. Other configurations list nodes under `join`.
    is_founder: bool,
    is_up: bool,
    stop: StopSignal,
    /// The fatal errors of its processes.
    failures: Rc<RefCell<Vec<String>>>,
    restarts_at: Option<Duration>,
}

impl Site {
    /// Starts all machines. The first `founders` form a cluster, and the others join it.
    pub(super) fn build(seed: u64, plan: &Plan, founders: usize) -> Self {
        let simulation = Simulation::new(seed, plan.options());
        let machine = |number: usize| {
            let name = format!("node{}", number + 1);
            let host = simulation.add_host(&name);
            let (stop, failures) = (StopSignal::default(), Rc::default());
            let (is_founder, is_up, restarts_at) = (number < founders, false, None);
            Machine {
                host,
                name,
                port: FIRST_PORT,
                renamed: 0,
                settings: String::new(),
                is_founder,
                is_up,
                stop,
                failures,
                restarts_at,
            }
        };
        let machines: Vec<Machine> = (0..plan.nodes).map(machine).collect();
        let addresses: Vec<String> = machines.iter().map(Machine::address).collect();
        let mut site = Self {
            client: simulation.add_host("client"),
            random: simulation.random(),
            simulation,
            plan: plan.clone(),
            machines,
            statuses: Rc::default(),
            addresses: Rc::new(RefCell::new(addresses)),
        };
        for machine in 0..plan.nodes {
            site.boot(machine);
            site.watch(machine);
        }
        site
    }

    fn watch(&self, machine: usize) {
        let (statuses, addresses) = (self.statuses.clone(), self.addresses.clone());
        let simulation = self.simulation.clone();
        self.simulation.spawn_on(self.client, move |runtime| async move {
            let mut link: Option<Link> = None;
            let mut polled_address = String::new();
            loop {
                let address = addresses.borrow()[machine].clone();
                if address != polled_address {
                    link = None;
                    polled_address.clone_from(&address);
                }
                let status = node_status(&runtime, CLUSTER_NAME, &address, &mut link, POLL_TIMEOUT).await;
                match status {
                    Some(status) => statuses.borrow_mut().insert(machine, (simulation.now(), status)),
                    None => statuses.borrow_mut().remove(&machine),
                };
                runtime.sleep(POLL_INTERVAL).await;
            }
        });
    }

    pub(super) fn now(&self) -> Duration {
        self.simulation.now()
    }

    pub(super) fn machines(&self) -> std::ops::Range<usize> {
        0..self.machines.len()
    }

    pub(super) fn name(&self, machine: usize) -> &str {
        &self.machines[machine].name
    }

    pub(super) fn addresses(&self) -> Vec<String> {
        self.addresses.borrow().clone()
    }

    /// A node's own status, if it is recent.
    pub(super) fn status(&self, machine: usize) -> Option<v1::NodeStatusReply> {
        let statuses = self.statuses.borrow();
        let news = statuses.get(&machine).filter(|(at, _)| *at + 2 * POLL_TIMEOUT > self.now());
        news.map(|(_, status)| status.clone())
    }

    /// Returns the member number of the machine's node, or 0 if it has none.
    pub(super) fn number(&self, machine: usize) -> u32 {
        self.status(machine).and_then(|status| status.node).map_or(0, |node| node.node_number)
    }

    pub(super) fn disk(&self, machine: usize) -> DiskControl {
        self.simulation.disk(self.machines[machine].host)
    }

    /// Starts a node with a random number of cores.
    pub(super) fn boot(&mut self, machine: usize) {
        let text = self.configuration(machine);
        let mut config = process::config(&text);
        config.segment_bytes = self.plan.segment_bytes;
        config.checkpoint_after_bytes = self.plan.checkpoint_after_bytes;
        config.value_cache_bytes = self.plan.value_cache_bytes;
        config.disk_reserve_bytes = 4 * self.plan.segment_bytes;
        let boot_id = self.random.next();
        let cores = u16::try_from(self.random.between(1, u64::from(self.plan.cores_max)))
            .expect("the number is small");
        let machine = &mut self.machines[machine];
        let failures = machine.failures.clone();
        let on_failure = move |_, failure| failures.borrow_mut().push(failure);
        machine.stop = process::start(&self.simulation, machine.host, cores, config, boot_id, on_failure);
        (machine.is_up, machine.restarts_at) = (true, None);
    }

    fn configuration(&self, machine: usize) -> String {
        let own = &self.machines[machine];
        let named = self.machines.iter().filter(|other| match own.is_founder {
            true => other.is_founder,
            false => other.name != own.name,
        });
        let key = if own.is_founder { "peers" } else { "join" };
        let named: String = named.map(|other| format!("  - address: \"{}\"\n", other.address())).collect();
        format!(
            "cluster_name: {CLUSTER_NAME}\nnode_id: {}\n{key}:\n{named}data_directory: /data\nport: {}\n\
             advertised_address: \"{}\"\ninsecure: true\nshards: {}\nsegment_bytes: 4MiB\n{}",
            own.node_id(),
            own.port,
            own.address(),
            self.plan.shards,
            own.settings,
        )
    }

    /// Kills the node, as SIGKILL does.
    pub(super) fn kill(&mut self, machine: usize) {
        self.machines[machine].is_up = false;
        self.simulation.kill(self.machines[machine].host);
    }

    /// Sends SIGTERM, and kills the node if it has not exited within `limit`.
    pub(super) fn stop(&mut self, machine: usize, limit: Duration) {
        self.machines[machine].stop.stop();
        let host = self.machines[machine].host;
        let simulation = self.simulation.clone();
        self.simulation.run_until(self.now() + limit, || !simulation.is_running(host));
        self.kill(machine);
    }

    pub(super) fn is_up(&self, machine: usize) -> bool {
        self.machines[machine].is_up
    }

    /// Changes the node's address. The change takes effect at the node's next start.
    pub(super) fn move_away(&mut self, machine: usize) {
        self.machines[machine].port += 1;
        self.addresses.borrow_mut()[machine] = self.machines[machine].address();
    }

    /// Replaces the machine's node with a new one, which has an empty disk, a new name and a new address.
    pub(super) fn replace(&mut self, machine: usize) {
        self.disk(machine).wipe();
        self.machines[machine].renamed += 1;
        self.move_away(machine);
    }

    /// Changes the node's settings. The change takes effect at the node's next start.
    pub(super) fn set(&mut self, machine: usize, settings: String) {
        self.machines[machine].settings = settings;
    }

    /// Starts or ends a partition between the machine and the others. Clients still reach it.
    pub(super) fn cut_off(&self, machine: usize, is_cut: bool) {
        let network = self.simulation.network();
        let own = self.machines[machine].host;
        for other in self.machines.iter().map(|other| other.host).filter(|other| *other != own) {
            match is_cut {
                true => network.partition(own, other),
                false => network.heal(own, other),
            }
        }
    }

    /// Cuts the power. Unflushed writes may be lost or torn.
    pub(super) fn lose_power(&mut self, machine: usize) {
        self.machines[machine].is_up = false;
        self.simulation.crash(self.machines[machine].host);
    }

    /// Injects a random network fault, which lasts until [`Site::calm_network`].
    pub(super) fn disturb_network(&self, machine: usize) {
        let network = self.simulation.network();
        let own = self.machines[machine].host;
        let others = self.machines.iter().map(|other| other.host).filter(|other| *other != own);
        match self.random.below(5) {
            0 => network.set_latency(Latency::millis(1, self.random.between(20, 250))),
            1 => network.set_loss_chance(0.05),
            2 => {
                for other in others {
                    network.reset_connections(own, other);
                }
                network.set_reset_chance(0.01);
            }
            3 => others.for_each(|other| network.partition_one_way(own, other)),
            _ => others.for_each(|other| network.partition_one_way(other, own)),
        }
    }

    pub(super) fn calm_network(&self) {
        let (network, healthy) = (self.simulation.network(), healthy_network());
        network.heal_all();
        network.set_latency(healthy.latency);
        network.set_loss_chance(healthy.loss_chance);
        network.set_reset_chance(healthy.reset_chance);
    }

    /// Pauses or resumes the machine.
    pub(super) fn freeze(&self, machine: usize, is_frozen: bool) {
        match is_frozen {
            true => self.simulation.pause(self.machines[machine].host),
            false => self.simulation.resume(self.machines[machine].host),
        }
    }

    pub(super) fn step_clock(&self, machine: usize, milliseconds: i64) {
        self.simulation.step_wall_clock(self.machines[machine].host, milliseconds);
    }

    /// Returns a node's fatal error since the last call, if any. A node that failed because its disk is full is
    /// restarted instead, as `deploy/kritad.service` does.
    pub(super) fn supervise(&mut self) -> Option<String> {
        for machine in self.machines() {
            let own = &mut self.machines[machine];
            for failure in own.failures.take() {
                let is_full =
                    ["no storage space", "free some disk space"].iter().any(|words| failure.contains(words));
                if !is_full {
                    return Some(format!("{} ended: {failure}", own.name));
                }
                own.restarts_at = Some(self.simulation.now() + RESTART_PAUSE);
            }
            if own.restarts_at.take_if(|at| *at <= self.simulation.now()).is_some() && own.is_up {
                self.boot(machine);
            }
        }
        None
    }
}

impl Machine {
    fn node_id(&self) -> String {
        match self.renamed {
            0 => self.name.clone(),
            times => format!("{}-{times}", self.name),
        }
    }

    fn address(&self) -> String {
        format!("{}:{}", self.name, self.port)
    }
}
