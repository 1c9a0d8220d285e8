//! Connections to other nodes by address, for requests that cannot rely on node numbers.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use krita_net::PeerLink;
use krita_node_request::LocalNode;
use krita_node_shard::peers::Peers;

/// The connections of one operation, which must call [`Self::stop`] when it ends.
pub(super) struct NodeLinks {
    peers: Rc<Peers>,
    node: Rc<LocalNode>,
    links: RefCell<BTreeMap<String, PeerLink>>,
}

impl NodeLinks {
    pub(super) fn new(peers: &Rc<Peers>, node: &Rc<LocalNode>) -> Self {
        Self { peers: peers.clone(), node: node.clone(), links: RefCell::default() }
    }

    /// The connection to an address, which is opened on first use.
    pub(super) fn link(&self, address: &str) -> PeerLink {
        let mut links = self.links.borrow_mut();
        let open = || self.peers.forming_link(address, self.node.bare_identity());
        links.entry(address.to_owned()).or_insert_with(open).clone()
    }

    /// Closes all connections.
    pub(super) fn stop(&self) {
        for link in self.links.borrow().values() {
            link.stop();
        }
    }
}
