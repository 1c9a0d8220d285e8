//! Gives each of a core's links its detours, and passes its probes to and from the core's [`Health`].

use std::cell::RefCell;
use std::rc::{Rc, Weak};
use std::time::Duration;

use krita_net::tunnel::Detour;
use krita_net::{ConnectOptions, LinkState, Supervisor};
use krita_proto::v1;
use krita_runtime::Runtime;

use crate::peers::health::Health;
use crate::peers::{PeerCore, State};

/// A node whose keep-alive is this late may be behind the same fault as the peer.
const LATE_AFTER: Duration = Duration::from_millis(250);

/// The first half of each cycle of turns considers only the nodes that this core reaches well.
const TURNS_PER_CYCLE: u64 = 14;

pub(super) struct LinkSupervisor {
    pub(super) runtime: Runtime,
    pub(super) peer: PeerCore,
    /// How the link connects directly.
    pub(super) direct: ConnectOptions,
    /// The state holds the link, so the link must not hold the state.
    pub(super) state: Weak<RefCell<State>>,
    pub(super) health: Rc<Health>,
}

impl Supervisor for LinkSupervisor {
    fn detour(&self, turn: u64) -> Option<Detour> {
        let state = self.state.upgrade()?;
        let (state, to_node) = (state.borrow(), self.peer.node_number);
        // Gossip probes through other nodes too, so no detour reaches a node that it has declared down.
        if state.members.is_down(to_node) {
            return None;
        }
        let mut nodes = state.members.others().to_vec();
        nodes.retain(|node| *node != to_node && !state.members.is_down(*node));
        let is_good = |node: &u32| {
            let is_direct = |link: LinkState| link.connected && link.via_node.is_none();
            !self.health.is_impaired(*node)
                && state.links.of_node(*node).all(|(_, link)| is_direct(link.connection.state()))
                && state
                    .contacts
                    .of_node(*node)
                    .all(|contact| !contact.is_late(self.runtime.now(), LATE_AFTER))
        };
        // This core cannot see the second hop, so it eventually tries every node.
        if nodes.iter().any(is_good) && turn % TURNS_PER_CYCLE < TURNS_PER_CYCLE / 2 {
            nodes.retain(is_good);
        }
        // Different links start at different nodes and cores, which spreads the tunnels.
        let turn = turn + u64::from(self.runtime.core().0) + u64::from(self.peer.core);
        let via_node = nodes[turn.checked_rem(nodes.len() as u64)? as usize];
        let core = state.directories.entry(via_node, (turn / nodes.len() as u64) as u16).core;
        let address = state.members.get(via_node)?.address;
        Some(Detour {
            to_node,
            via_node,
            via: ConnectOptions { address, core: Some(core), ..self.direct.clone() },
        })
    }

    fn probe(&self) -> v1::Probe {
        self.health.probe_for(self.peer)
    }

    fn on_probed(&self, round_trip: Duration, reply: &v1::ProbeReply) {
        self.health.on_probed(self.peer, round_trip, reply, self.runtime.now());
    }
}
