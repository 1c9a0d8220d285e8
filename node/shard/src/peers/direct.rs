//! Opens a *direct* link to a core of another node to which this core forwards many requests of clients. It saves them
//! a hop through the mesh of one of the two nodes, and closes when it is idle.

use krita_proto::sharding::ShardNumber;

use crate::peers::directory::Directory;
use crate::peers::{PeerCore, Peers, State};

/// A direct link opens after this many requests for its core between two refreshes of the links.
const DEMAND_MIN: u32 = 8;

/// A cluster with more cores has no direct links, because their number grows with the square of its cores.
const CLUSTER_CORES_MAX: u32 = 48;

impl Peers {
    /// Whether a connected link leads to the core that owns the shard on another node. If not, counts the request
    /// towards opening one. No request waits for its handshake.
    pub fn reaches_directly(&self, node_number: u32, shard: ShardNumber) -> bool {
        let mut state = self.state.borrow_mut();
        let Some(core) = state.directories.core_of(node_number, shard) else { return false };
        let peer = PeerCore { node_number, core };
        if let Some(link) = state.links.get(peer).filter(|link| link.is_kept() || link.is_direct()) {
            return link.connection.is_connected();
        }
        let demand = state.demand.entry(peer).or_default();
        *demand = demand.saturating_add(1);
        let opens = *demand == DEMAND_MIN && state.allows_direct_links();
        drop(state);
        if opens && let Some(link) = self.link(peer) {
            link.set_direct();
        }
        false
    }
}

impl State {
    /// Whether the cluster is small enough for every core to have a link to every other.
    pub(super) fn allows_direct_links(&self) -> bool {
        let Some(cluster) = self.members.cluster() else { return false };
        let cores_of = |node: &u32| self.directories.get(*node).map_or(cluster.cores, Directory::cores);
        let others: u32 = self.members.others().iter().map(cores_of).map(u32::from).sum();
        others + u32::from(cluster.cores) <= CLUSTER_CORES_MAX
    }
}
