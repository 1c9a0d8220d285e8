//! The ways in which one node or one link can be slow, intermittent or partly broken.

use std::cell::Cell;
use std::time::Duration;

use krita_runtime::CoreId;
use krita_runtime::sim::{Latency, NameServer, Random};

use crate::cluster::{Cluster, State};
use crate::scenario::client::Client;

/// A kind of lasting fault.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    /// One link drops all packets.
    CutLink,
    /// One link drops the packets of one direction.
    OneWayLink,
    /// A firewall refuses the connections of one link.
    RejectingLink,
    /// One link works for only part of the time.
    FlappingLink,
    /// The connections of one link are reset again and again.
    ResettingLink,
    /// One link delays all packets.
    SlowLink,
    /// All links of one node delay their packets.
    SlowNetwork,
    /// A node runs for only a small part of the time.
    SlowNode,
    /// One of a node's cores runs for only a small part of the time.
    SlowCore,
    /// One of a node's cores stops. After [`EXITS_AFTER`], the node exits as its watchdog would make it, and stays
    /// down.
    HungCore,
    /// Every disk operation of a node is delayed.
    SlowDisk,
    /// No disk operation of a node completes.
    HungDisk,
    /// The name lookups of all nodes take longer than an attempt to connect, and may then fail.
    SlowNames,
    /// A node's wall clock is a day ahead or behind.
    WrongClock,
    /// One node is far from the others from its start, which must not evict it.
    DistantNode,
    /// All disks are slow, which must evict no node.
    UniformOverload,
}

impl Kind {
    /// Whether the node cannot take a new replica, like a dead one.
    pub(super) fn stops_replication(self) -> bool {
        matches!(self, Self::HungCore | Self::HungDisk)
    }
}

/// All kinds.
pub const KINDS: [Kind; 16] = {
    use Kind::*;
    [
        CutLink,
        OneWayLink,
        RejectingLink,
        FlappingLink,
        ResettingLink,
        SlowLink,
        SlowNetwork,
        SlowNode,
        SlowCore,
        HungCore,
        SlowDisk,
        HungDisk,
        SlowNames,
        WrongClock,
        DistantNode,
        UniformOverload,
    ]
};

const DAY_MS: i64 = 86_400_000;

/// Long enough that the service is checked while the core hangs.
const EXITS_AFTER: Duration = Duration::from_secs(30);

/// How long a slow node or core runs between two pauses.
const TIME_SLICE: Duration = Duration::from_millis(20);

#[derive(Clone, Copy, Debug)]
pub(super) struct Fault {
    pub(super) kind: Kind,
    /// The positions of the faulty node, and of the other end of its faulty link.
    pub(super) node: usize,
    pub(super) peer: usize,
    /// The faulty core, modulo the node's number of cores.
    pub(super) core: u32,
    /// The delay or the pause that the fault causes.
    delay_ms: u64,
}

impl Fault {
    pub(super) fn draw(kind: Kind, nodes: usize, random: &Random) -> Self {
        let node = random.index(nodes);
        let (peer, delay_ms) = ((node + 1 + random.index(nodes - 1)) % nodes, random.between(100, 300));
        Self { kind, node, peer, delay_ms, core: delay_ms as u32 % 2 }
    }

    /// Whether the fault leaves every node able to serve.
    pub(super) fn spares_nodes(self) -> bool {
        use Kind::*;
        !matches!(self.kind, SlowNetwork | SlowNode | SlowCore | HungCore | SlowDisk | HungDisk)
    }

    /// Part of the problem that the faulty node, or an end of the faulty link, must report.
    pub(super) fn symptom(self) -> Option<&'static str> {
        use Kind::*;
        match self.kind {
            CutLink | OneWayLink | RejectingLink | SlowLink => Some("is broken or slow"),
            SlowNetwork | SlowNode | SlowCore => Some("is slow to respond"),
            SlowDisk => Some("the disk is slow"),
            HungCore => Some("is hung"),
            HungDisk => Some("stalled"),
            WrongClock => Some("the clock is"),
            // An intermittent link is tried again from time to time.
            FlappingLink | ResettingLink | SlowNames | DistantNode | UniformOverload => None,
        }
    }

    /// How late the fault can make the readings of other nodes' clocks.
    pub(super) fn clock_lag_ms(self) -> u64 {
        use Kind::*;
        if matches!(self.kind, SlowLink | SlowNetwork | SlowNode | SlowCore | DistantNode) {
            self.delay_ms
        } else {
            0
        }
    }

    /// Sets up what must be in place before the nodes start.
    pub(super) fn prepare(self, cluster: &Cluster) {
        let (network, host) = (cluster.simulation.network(), cluster.nodes[self.node].host);
        let latency = Some(Latency::millis(self.delay_ms / 8, self.delay_ms / 7));
        for other in cluster.nodes.iter().filter(|_| self.kind == Kind::DistantNode) {
            network.set_link_latency(host, other.host, latency);
            network.set_link_latency(other.host, host, latency);
        }
    }

    /// Keeps the fault in place until `is_repaired` is set.
    pub(super) async fn hold(self, cluster: &Cluster, client: &Client, is_repaired: &Cell<bool>) {
        let (simulation, network) = (&cluster.simulation, cluster.simulation.network());
        let hosts: Vec<_> = cluster.nodes.iter().map(|node| node.host).collect();
        let (host, peer, delay) = (hosts[self.node], hosts[self.peer], Duration::from_millis(self.delay_ms));
        let core = CoreId(self.core as u16 % cluster.nodes[self.node].cores.get());
        let delay_link = |other, latency| {
            network.set_link_latency(host, other, latency);
            network.set_link_latency(other, host, latency);
        };
        let latency = Some(Latency::millis(self.delay_ms / 3, self.delay_ms / 2));
        let error_ms = if self.kind == Kind::WrongClock { client.pick(&[DAY_MS, -DAY_MS]) } else { 0 };
        simulation.step_wall_clock(host, error_ms);
        if self.kind == Kind::SlowNames {
            let server = NameServer {
                delay: Duration::from_secs(client.pick(&[5, 40])),
                fails: client.random().chance(0.5),
            };
            for host in &hosts {
                network.set_name_server(*host, server);
                hosts.iter().for_each(|other| _ = network.reset_connections(*host, *other));
            }
        }
        let (exits_at, is_down) =
            (client.now() + EXITS_AFTER, || cluster.nodes[self.node].state.get() == State::Absent);
        while !is_repaired.get() {
            match self.kind {
                Kind::HungCore if client.now() >= exits_at && !is_down() => {
                    cluster.kill(self.node);
                    // The nemesis would restart a node that is merely down.
                    cluster.nodes[self.node].state.set(State::Absent);
                }
                Kind::CutLink | Kind::FlappingLink => network.partition(host, peer),
                Kind::OneWayLink => network.partition_one_way(host, peer),
                Kind::RejectingLink => network.reject(host, peer),
                Kind::ResettingLink => _ = network.reset_connections(host, peer),
                Kind::SlowLink => delay_link(peer, latency),
                Kind::SlowNetwork => hosts.iter().for_each(|other| delay_link(*other, latency)),
                Kind::SlowNode => simulation.pause(host),
                Kind::SlowCore | Kind::HungCore => simulation.pause_core(host, core),
                Kind::SlowDisk => simulation.disk(host).slow(delay / 3),
                Kind::HungDisk => simulation.disk(host).hang(),
                Kind::UniformOverload => {
                    hosts.iter().for_each(|host| simulation.disk(*host).slow(TIME_SLICE))
                }
                Kind::SlowNames | Kind::WrongClock | Kind::DistantNode => {}
            }
            client.sleep(delay).await;
            if matches!(self.kind, Kind::SlowNode | Kind::SlowCore) {
                simulation.resume(host);
                client.sleep(TIME_SLICE).await;
            } else if self.kind == Kind::FlappingLink {
                client.pause(0, 2_000).await;
                network.heal(host, peer);
                client.pause(100, 1_500).await;
            }
        }
        if is_down() {
            cluster.boot(self.node);
        }
        network.heal_all();
        simulation.resume(host);
        simulation.step_wall_clock(host, -error_ms);
        simulation.disk(host).unhang();
        for other in hosts {
            delay_link(other, None);
            network.set_name_server(other, NameServer::default());
            simulation.disk(other).slow(Duration::ZERO);
        }
    }
}
