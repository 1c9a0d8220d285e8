//! One core's regular links to the cores of the other members, and the state that decides when each sends a keep-alive
//! or closes.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use krita_net::{LinkState, PeerLink};
use krita_runtime::Instant;

use crate::peers::PeerCore;
use crate::peers::directory::Directory;
use crate::peers::keep_alive::Pace;

/// A link that is not kept closes after this long without use. The other end tolerates ten minutes, so it never closes
/// a connection on which a request is just being sent.
const IDLE_MAX: Duration = Duration::from_secs(60);

/// The open links, and the counters of the closed ones.
pub(super) struct Links {
    open: BTreeMap<PeerCore, Rc<Link>>,
    /// By node number.
    closed: BTreeMap<u32, LinkTotals>,
}

/// A link to one core of another node.
pub(super) struct Link {
    pub(super) connection: PeerLink,
    pub(super) address: String,
    /// What the handshake of the current connection revealed; `None` while there is no connection.
    remote: Cell<Option<Remote>>,
    /// `Some` if the link is *kept*: it sends keep-alives and stays open.
    pace: Cell<Option<Pace>>,
    /// Whether the link carries the requests for its core although it is not kept.
    is_direct: Cell<bool>,
    /// When the last burst was sent; `None` if a keep-alive is due at once.
    sent_at: Cell<Option<Instant>>,
    /// When [`Self::is_expired`] first found the link unused; `None` if it has been used since.
    idle_since: Cell<Option<Instant>>,
}

#[derive(Clone, Copy)]
struct Remote {
    boot_id: u64,
    is_serving: bool,
}

/// The counters of all of a core's links to one node. They include the closed links, so that they never decrease.
#[derive(Clone, Copy, Default)]
pub struct LinkTotals {
    pub connections: u64,
    pub bursts_dropped: u64,
}

impl Links {
    pub(super) fn new() -> Self {
        Self { open: BTreeMap::new(), closed: BTreeMap::new() }
    }

    pub(super) fn get(&self, peer: PeerCore) -> Option<&Rc<Link>> {
        self.open.get(&peer)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (PeerCore, &Rc<Link>)> {
        self.open.iter().map(|(peer, link)| (*peer, link))
    }

    pub(super) fn of_node(&self, node_number: u32) -> impl Iterator<Item = (PeerCore, &Rc<Link>)> {
        self.open.range(PeerCore::all_of(node_number)).map(|(peer, link)| (*peer, link))
    }

    /// Whether a kept link to the node is connected; `None` if there is no kept link. The others are silent, so they
    /// notice a failure late.
    pub(super) fn is_connected(&self, node_number: u32) -> Option<bool> {
        let kept = self.of_node(node_number).filter(|(_, link)| link.is_kept());
        kept.map(|(_, link)| link.connection.is_connected()).max()
    }

    pub(super) fn add(&mut self, peer: PeerCore, connection: PeerLink, address: String) -> Rc<Link> {
        let link = Rc::new(Link {
            connection,
            address,
            remote: Cell::new(None),
            pace: Cell::new(None),
            is_direct: Cell::new(false),
            sent_at: Cell::new(None),
            idle_since: Cell::new(None),
        });
        self.open.insert(peer, link.clone());
        link
    }

    /// Closes the selected links, and returns their cores.
    pub(super) fn close_where(&mut self, is_selected: impl Fn(PeerCore, &Link) -> bool) -> Vec<PeerCore> {
        let mut peers = Vec::new();
        self.open.retain(|peer, link| {
            let closes = is_selected(*peer, link);
            if closes {
                link.connection.stop();
                self.closed.entry(peer.node_number).or_default().add(&link.connection.state());
                peers.push(*peer);
            }
            !closes
        });
        peers
    }

    /// Forgets the counters of the nodes that have left the cluster.
    pub(super) fn retain_totals(&mut self, is_member: impl Fn(u32) -> bool) {
        self.closed.retain(|node, _| is_member(*node));
    }

    /// The totals since this core started.
    pub(super) fn totals(&self, node_number: u32) -> LinkTotals {
        let mut totals = self.closed.get(&node_number).copied().unwrap_or_default();
        self.of_node(node_number).for_each(|(_, link)| totals.add(&link.connection.state()));
        totals
    }
}

impl Link {
    pub(super) fn is_kept(&self) -> bool {
        self.pace.get().is_some()
    }

    pub(super) fn is_direct(&self) -> bool {
        self.is_direct.get()
    }

    pub(super) fn set_direct(&self) {
        self.is_direct.set(true);
    }

    /// Sets how often the link sends keep-alives. The peer still waits according to the previous pace, so the new one
    /// is announced at once.
    pub(super) fn set_pace(&self, pace: Option<Pace>) {
        if self.pace.replace(pace) != pace {
            self.hasten_keep_alive();
        }
    }

    /// The interval that this link's bursts announce.
    pub(super) fn announced_ms(&self) -> u32 {
        self.pace.get().map_or(0, |pace| pace.announced_ms)
    }

    pub(super) fn is_keep_alive_due(&self, now: Instant) -> bool {
        let is_due = |pace: Pace| self.sent_at.get().is_none_or(|at| at + pace.interval <= now);
        self.pace.get().is_some_and(is_due) && self.connection.is_connected()
    }

    /// Makes the next keep-alive due at once.
    pub(super) fn hasten_keep_alive(&self) {
        self.sent_at.set(None);
    }

    pub(super) fn on_burst_sent(&self, now: Instant) {
        self.sent_at.set(Some(now));
    }

    /// Postpones the link's expiry.
    pub(super) fn on_use(&self) {
        self.idle_since.set(None);
    }

    pub(super) fn on_connected(&self, directory: &Directory) {
        let remote = Remote { boot_id: directory.boot_id(), is_serving: directory.is_serving() };
        self.remote.set(Some(remote));
        self.hasten_keep_alive();
    }

    pub(super) fn on_lost(&self) {
        self.remote.set(None);
    }

    /// Whether the other end needs a burst at every heartbeat, even without a shared group. A core that is still
    /// starting closes the connection at the first burst after it has started, so that the handshake is repeated.
    pub(super) fn needs_heartbeats(&self) -> bool {
        self.remote.get().is_some_and(|remote| !remote.is_serving)
    }

    /// Whether the link is connected to another process than the one with this boot ID. After a power cut, a connection
    /// seems open until it is written to.
    pub(super) fn is_to_other_boot(&self, boot_id: u64) -> bool {
        self.remote.get().is_some_and(|remote| remote.boot_id != boot_id)
    }

    /// Whether the link has been unused for [`IDLE_MAX`]. It must be called regularly, because a use records no time.
    pub(super) fn is_expired(&self, now: Instant) -> bool {
        if self.is_kept() || self.connection.has_pending_requests() {
            self.on_use();
            return false;
        }
        let since = self.idle_since.get().unwrap_or(now);
        self.idle_since.set(Some(since));
        since + IDLE_MAX <= now
    }
}

impl LinkTotals {
    fn add(&mut self, link: &LinkState) {
        self.connections += link.connections;
        self.bursts_dropped += link.bursts_dropped;
    }
}
