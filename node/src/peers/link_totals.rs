//! The counters of all of a core's links to one node. They include the links that were replaced when the node changed
//! its address, so that they never decrease.

use krita_net::LinkState;
use krita_runtime::Runtime;

use super::Peers;

#[derive(Clone, Copy, Default)]
pub(crate) struct LinkTotals {
    pub(crate) connections: u64,
    pub(crate) bursts_dropped: u64,
}

impl LinkTotals {
    pub(super) fn add(&mut self, link: &LinkState) {
        self.connections += link.connections;
        self.bursts_dropped += link.bursts_dropped;
    }
}

impl<R: Runtime> Peers<R> {
    /// The totals since this core started.
    pub(crate) fn link_totals(&self, node_number: u32) -> LinkTotals {
        let state = self.state.borrow();
        let mut totals = state.closed_links.get(&node_number).copied().unwrap_or_default();
        let links = state.links.iter().filter(|(peer, _)| peer.node_number == node_number);
        links.for_each(|(_, link)| totals.add(&link.state()));
        totals
    }
}
