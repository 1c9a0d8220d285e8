//! Opens a core's links to other nodes, and records what their handshakes reveal.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use krita_net::connection::ConnectionOptions;
use krita_net::{ConnectOptions, LinkEvent, PeerLink, PeerOptions};
use krita_node_request::topology::peer_summary::Handshake;
use krita_proto::safeguards::Safeguards;
use krita_proto::v1;
use krita_runtime::Instant;

use crate::peers::directory::Directory;
use crate::peers::handshake::{check_reply, hello};
use crate::peers::links::Link;
use crate::peers::supervisor::LinkSupervisor;
use crate::peers::{PeerCore, Peers, State};

/// The most bytes queued for one peer core. Further bursts are dropped.
const PEER_QUEUE_BYTES_MAX: usize = 64 << 20;

/// The time limit for connecting to a peer.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

impl Peers {
    /// Opens a link for forming the cluster, when nodes have no numbers yet.
    pub fn forming_link(&self, address: &str, identity: v1::NodeIdentity) -> PeerLink {
        let cluster_name = self.input.config.cluster_name.clone();
        let hello = move || hello(&cluster_name, identity.clone(), None);
        PeerLink::start(&self.runtime, PeerOptions::new(self.connect_options(address, 0), Rc::new(hello)))
    }

    /// Opens a gossip link to the node at `address`, which need not be a member.
    pub fn gossip_link(
        &self,
        address: &str,
        identity: v1::NodeIdentity,
        outgoing_bytes_max: usize,
    ) -> PeerLink {
        let cluster_name = self.input.config.cluster_name.clone();
        let hello = move || hello(&cluster_name, identity.clone(), None);
        let mut connect = self.connect_options(address, 0);
        connect.connection.outgoing_bytes_max = outgoing_bytes_max;
        PeerLink::start(&self.runtime, PeerOptions::new(connect, Rc::new(hello)))
    }

    /// How to connect to a member's core directly. `None` if the node is not a member.
    pub fn locate(&self, peer: PeerCore) -> Option<ConnectOptions> {
        let member = self.state.borrow().members.get(peer.node_number)?;
        Some(self.connect_options(&member.address, peer.core))
    }

    /// The link to a member's core, which is opened on first use. `None` if the node is not a member.
    #[inline]
    pub(super) fn link(&self, peer: PeerCore) -> Option<Rc<Link>> {
        if let Some(link) = self.state.borrow().links.get(peer) {
            link.on_use();
            return Some(link.clone());
        }
        self.open_link(peer)
    }

    /// Opens or renews the express link to a peer core, before a large frame is sent.
    pub(super) fn open_express_link(&self, peer: PeerCore) {
        let now = self.runtime.now();
        if self.state.borrow_mut().express.renew(peer, now) {
            return;
        }
        let Some(options) = self.member_options(peer) else { return };
        let link = PeerLink::start(&self.runtime, options);
        self.state.borrow_mut().express.add(peer, link, now);
    }

    #[cold]
    fn open_link(&self, peer: PeerCore) -> Option<Rc<Link>> {
        let mut options = self.member_options(peer)?;
        let (state, runtime) = (Rc::downgrade(&self.state), self.runtime.clone());
        options.on_event = Rc::new(move |event| {
            if let Some(state) = state.upgrade() {
                state.borrow_mut().on_event(peer, event, runtime.now());
            }
        });
        let address = options.connect.address.clone();
        let connection = PeerLink::start(&self.runtime, options);
        Some(self.state.borrow_mut().links.add(peer, connection, address))
    }

    fn member_options(&self, peer: PeerCore) -> Option<PeerOptions> {
        let (cluster, member) = {
            let state = self.state.borrow();
            (state.members.cluster()?.clone(), state.members.get(peer.node_number)?)
        };
        let (name, identity) = (self.input.config.cluster_name.clone(), cluster.identity());
        // The state holds the link, so the link must not hold the state.
        let state = Rc::downgrade(&self.state);
        let remembered =
            move || state.upgrade().and_then(|state| state.borrow().memory.report_for(peer.node_number));
        let input = self.input.clone();
        let hello = move || v1::Hello {
            missing_safeguards: input.safeguards.missing().0,
            ..hello(&name, identity.clone(), remembered())
        };
        let mut options = PeerOptions::new(self.connect_options(&member.address, peer.core), Rc::new(hello));
        options.memory = self.budget.clone();
        options.supervisor = Some(Rc::new(LinkSupervisor {
            runtime: self.runtime.clone(),
            peer,
            direct: options.connect.clone(),
            state: Rc::downgrade(&self.state),
            health: self.health.clone(),
        }));
        let (cluster_id, input) = (cluster.record.cluster_id, self.input.clone());
        options.check = Rc::new(move |reply| {
            check_reply(&member, &cluster_id.to_bytes(), reply)?;
            input.safeguards.requirement().check(&member.node_id, Safeguards(reply.missing_safeguards))
        });
        Some(options)
    }

    fn connect_options(&self, address: &str, core: u16) -> ConnectOptions {
        ConnectOptions {
            address: address.to_owned(),
            core: Some(core),
            tls: self.tls.clone(),
            timeout: CONNECT_TIMEOUT,
            connection: ConnectionOptions {
                outgoing_bytes_max: PEER_QUEUE_BYTES_MAX,
                ..ConnectionOptions::default()
            },
        }
    }
}

impl State {
    fn on_event(&mut self, peer: PeerCore, event: LinkEvent, now: Instant) {
        let Some(link) = self.links.get(peer) else { return };
        match event {
            LinkEvent::Connected(reply) => {
                let (node, core) = (peer.node_number, peer.core);
                match link.connection.state().via_node {
                    None => tracing::debug!(node, core, "connected"),
                    Some(via) => {
                        tracing::warn!(
                            node,
                            core,
                            via,
                            "the direct path is faulty; connected through another node"
                        );
                        // An idle link to that node would notice the fault only by losing a request.
                        self.links.of_node(node).for_each(|(_, link)| link.connection.request_probe());
                    }
                }
                self.is_removal_reported |= reply.removed;
                let directory = Directory::new(Handshake { reply: Arc::new(*reply), at: now });
                // A peer that does not serve yet has no open logs to compare with the positions in the hello.
                if directory.is_serving() {
                    self.memory.mark_notified(peer.node_number, directory.boot_id());
                }
                link.on_connected(&directory);
                if link.is_kept() {
                    // Measure the distance now, so that a later fault is not taken for it.
                    link.connection.request_probe();
                }
                self.directories.learn(peer.node_number, directory);
            }
            LinkEvent::Unreachable => return self.unreachable.push(peer),
            LinkEvent::Lost { problem } => {
                tracing::info!(node = peer.node_number, core = peer.core, problem, "connection lost");
                link.on_lost();
                self.lost.push(peer);
            }
        }
        self.refresh_at = None;
    }
}
