//! What one core's links use and have done: file descriptors, and the numbers for its metrics.

use crate::peers::Peers;
use crate::peers::links::LinkTotals;

/// The connections between two cores that keep links to each other: a regular and an express link in each direction.
const DESCRIPTORS_PER_KEPT_LINK: u64 = 4;

/// The gossip connections between core 0 and another node, one in each direction.
const DESCRIPTORS_FOR_GOSSIP: u64 = 2;

/// The links and traffic of one core.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LinkUsage {
    /// The connected links that send keep-alives, and the others.
    pub kept: u64,
    pub on_demand: u64,
    pub keep_alives_sent: u64,
    /// The requests that entered another node at a core other than their own.
    pub requests_relayed: u64,
}

impl Peers {
    pub fn usage(&self) -> LinkUsage {
        let state = self.state.borrow();
        let count = |is_kept: bool| {
            let connected = state.links.iter().filter(|(_, link)| link.connection.is_connected());
            connected.filter(|(_, link)| link.is_kept() == is_kept).count() as u64
        };
        LinkUsage {
            kept: count(true),
            on_demand: count(false),
            keep_alives_sent: self.keep_alives_sent.get(),
            requests_relayed: self.requests_relayed.get(),
        }
    }

    /// The totals of the links to one node since this core started.
    pub fn link_totals(&self, node_number: u32) -> LinkTotals {
        self.state.borrow().links.totals(node_number)
    }

    /// The most file descriptors that the core's connections from and to other nodes need, given its current groups.
    pub fn descriptors_needed(&self) -> u64 {
        let state = self.state.borrow();
        let Some(cluster) = state.members.cluster() else { return 0 };
        let has_direct_links = state.allows_direct_links();
        let for_requests = |node: u32| match state.directories.get(node) {
            // A link to and from each of its cores.
            Some(directory) if has_direct_links => 2 * u64::from(directory.cores()),
            // One link to the node, and this core's share of that node's links.
            Some(directory) => 1 + u64::from(directory.cores().div_ceil(cluster.cores)),
            None => 2,
        };
        let for_gossip = if self.is_first_core() { DESCRIPTORS_FOR_GOSSIP } else { 0 };
        let per_node: u64 = cluster.others().map(|member| for_requests(member.number) + for_gossip).sum();
        let kept = state.links.iter().filter(|(_, link)| link.is_kept()).count() as u64;
        per_node + kept * DESCRIPTORS_PER_KEPT_LINK
    }
}
