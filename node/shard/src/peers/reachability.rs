//! Whether other nodes are connected and responsive, and what their clocks show.
//!
//! A core has first-hand knowledge only of the cores with which it shares a group. Core 0 shares shard 0 with every
//! node, so it makes a [`PeerSummary`] for the other cores. It sends one only if something has changed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use krita_net::LinkState;
use krita_node_metadata::NodeNumber;
use krita_node_metadata::identity::Member;
use krita_node_metadata::zones::{Distance, NEAR_US_MAX, RoundTrips, zone_rank};
use krita_node_request::topology::peer_summary::{Liveness, PeerNode, PeerSummary};
use krita_node_time::clock::milliseconds;
use krita_proto::ordering::CollectTree as _;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_runtime::Instant;

use crate::peers::contacts::Contact;
use crate::peers::directory::Directory;
use crate::peers::{PeerCore, Peers, State};

impl Peers {
    /// Whether the node can be reached, according to this core's kept links or, if it has none, those of core 0.
    pub fn is_connected(&self, node_number: u32) -> bool {
        let state = self.state.borrow();
        let of_first_core = || state.summary.nodes.get(&node_number).is_some_and(|node| node.is_connected);
        state.links.is_connected(node_number).unwrap_or_else(of_first_core)
    }

    /// The state of the link to a node's first core. On core 0, that link represents the node.
    pub fn link_state(&self, node_number: u32) -> LinkState {
        self.state.borrow().link_state(node_number)
    }

    /// Whether there is evidence that a node is down or cut off: it has sent this core nothing for an election timeout,
    /// and core 0 misses its keep-alives or gossip doubts it. This works for any node, on any core.
    pub fn has_stopped_responding(&self, node_number: u32) -> bool {
        let state = self.state.borrow();
        // The other cores of a node with a hung core still send, but any request may pass through that one.
        if state.contacts.of_node(node_number).any(|contact| contact.is_silent)
            && (state.members.is_down(node_number) || self.is_best_avoided(node_number))
        {
            return true;
        }
        let is_overdue = |at: Instant| at + self.election_timeout.get() <= self.runtime.now();
        (state.liveness(node_number) == Liveness::Silent || state.members.is_doubted(node_number))
            && state.contacts.of_node(node_number).all(|contact| is_overdue(contact.at))
    }

    /// Whether a node has probably lost its leaderships. Unlike [`Self::has_stopped_responding`], this also detects a
    /// hung core with which this core shares no group.
    pub fn is_unlikely_to_lead(&self, node_number: u32) -> bool {
        self.has_stopped_responding(node_number)
            || self.is_best_avoided(node_number)
            || self.state.borrow().members.is_down(node_number)
    }

    /// Whether a burst that was due from the node is less than `tolerance` late, here or on core 0. This works for any
    /// node, on any core.
    pub fn is_in_contact(&self, node_number: u32, now: Instant, tolerance: Duration) -> bool {
        let state = self.state.borrow();
        state.liveness(node_number) == Liveness::Responding
            || state.contacts.of_node(node_number).any(|contact| !contact.is_late(now, tolerance))
    }

    /// Whether no core of the node sends to this one. That means a failure only if they share a group.
    pub fn is_silent(&self, node_number: u32) -> bool {
        self.state.borrow().contacts.of_node(node_number).all(|contact| contact.is_silent)
    }

    /// Whether the core that has another member of a local replica's group has fallen silent.
    pub fn is_silent_for_shard(&self, node_number: u32, shard: ShardNumber) -> bool {
        let state = self.state.borrow();
        let core = state.directories.core_of(node_number, shard);
        let contact = core.and_then(|core| state.contacts.get(PeerCore { node_number, core }));
        contact.map_or_else(|| self.is_silent(node_number), |contact| contact.is_silent)
    }

    /// When the last burst arrived from any core of a node with which this core shares a group.
    pub fn last_contact_at(&self, node_number: u32) -> Option<Instant> {
        self.state.borrow().contacts.of_node(node_number).map(|contact| contact.at).max()
    }

    /// Whether requests should prefer other nodes to this one. This works for any node, on any core.
    pub fn is_best_avoided(&self, node_number: u32) -> bool {
        self.health.is_impaired(node_number) || self.state.borrow().members.is_unhealthy(node_number)
    }

    /// Responds to a member's probe, and probes it in return. A node that only follows has traffic from one leader, so
    /// this is how it gets a second opinion.
    pub fn on_probe(&self, node_number: u32, probe: v1::Probe) -> v1::ProbeReply {
        let now = self.runtime.now();
        for (peer, link) in self.state.borrow().links.of_node(node_number) {
            if link.is_kept() && !self.health.has_observed(peer, now) {
                link.connection.request_probe();
            }
        }
        let mut reply = self.health.on_probe(node_number, probe, now);
        if self.is_first_core() {
            reply.distances = self.health.distances.borrow().to_wire();
        }
        reply
    }

    /// The distance to a node, if this core has measured it.
    pub fn distance_to(&self, node_number: u32) -> Option<Distance> {
        self.health.distances.borrow().get(node_number)
    }

    /// The distances between all nodes. Only core 0 knows them.
    pub fn round_trips(&self) -> RoundTrips {
        let own = self.state.borrow().members.cluster().map(|cluster| cluster.node_number);
        own.map(|own| self.health.distances.borrow().round_trips(own)).unwrap_or_default()
    }

    /// Orders the nodes that could take over a leadership, the best first: the healthy ones, by `leader_zones`, and
    /// then by their distance from this node, in steps that ignore jitter.
    pub fn successor_rank(&self, node_number: u32) -> (bool, usize, u32) {
        let state = self.state.borrow();
        let zone = state.members.cluster().map_or(0, |it| zone_rank(&it.state, NodeNumber(node_number)));
        let steps = self.distance_to(node_number).map_or(0, |it| it.round_trip_us / (2 * NEAR_US_MAX));
        (self.is_best_avoided(node_number), zone, steps)
    }

    /// Ends a period of [`Health`](super::health::Health), and requests the probes that the next one needs.
    pub(crate) fn assess_health(&self, now: Instant) {
        let state = self.state.borrow();
        if self.health.assess(now, |node| state.members.zone_of(node, &self.input.config.zone)) {
            // An evicted node may get no traffic, and a suspected one must be compared with others.
            let kept = state.links.iter().filter(|(_, link)| link.is_kept());
            kept.for_each(|(_, link)| link.connection.request_probe());
        }
        let due = self.health.distances.borrow_mut().end_period(&state.members.others());
        let due = due.filter(|_| self.is_first_core()).map(PeerCore::first_of);
        for (peer, link) in state.links.iter().filter(|(_, link)| link.is_kept()) {
            if due == Some(peer) || self.health.distances.borrow().is_in_doubt(peer.node_number) {
                link.connection.request_probe();
            }
        }
    }

    /// The node through which this core reaches another, if any link to that one takes a detour.
    pub(crate) fn relay_to(&self, node_number: u32) -> Option<u32> {
        self.state.borrow().links.of_node(node_number).find_map(|(_, link)| link.connection.state().via_node)
    }

    /// The members that this core reaches through another, each with that other member.
    pub fn detours(&self) -> Vec<(Member, Member)> {
        let state = self.state.borrow();
        let detours = state.links.iter().filter_map(|(peer, link)| {
            let via = state.members.get(link.connection.state().via_node?)?;
            Some((state.members.get(peer.node_number)?, via))
        });
        detours.collect()
    }

    /// The number of members, including this node.
    pub(crate) fn member_count(&self) -> usize {
        self.state.borrow().members.others().len() + 1
    }

    /// How far each live peer's wall clock is ahead of this node's.
    pub fn clocks_ahead_ms(&self) -> Vec<i64> {
        let state = self.state.borrow();
        let summarized = state.summary.nodes.iter();
        let mut bases: BTreeMap<u32, u64> =
            summarized.filter_map(|(number, node)| Some((*number, node.clock_base_ms?))).collect_tree();
        // This core's own contacts are more recent.
        let contacts = state.contacts.iter();
        bases.extend(
            contacts.filter_map(|(peer, contact)| Some((peer.node_number, contact.clock_base_ms()?))),
        );
        let now_ms = milliseconds(self.runtime.now().since_origin());
        let own_base_ms = self.runtime.wall_clock().0.wrapping_sub(now_ms);
        bases.into_values().map(|base_ms| base_ms.wrapping_sub(own_base_ms) as i64).collect()
    }

    /// Installs a summary that core 0 has sent.
    pub fn set_summary(&self, summary: Arc<PeerSummary>) {
        let mut state = self.state.borrow_mut();
        // A message that waited for a full queue can arrive after a newer one.
        if summary.sequence <= state.summary.sequence {
            return;
        }
        for (number, node) in &summary.nodes {
            if let Some(handshake) = &node.handshake {
                state.directories.learn(*number, Directory::new(handshake.clone()));
            }
        }
        state.summary = summary;
        state.refresh_at = None;
    }
}

impl State {
    /// Makes a new summary on core 0, unless the latest one is still accurate.
    pub(super) fn summarize(&mut self, others: &[u32]) -> Option<Arc<PeerSummary>> {
        let known = &self.summary.nodes;
        if known.keys().eq(others)
            && known.iter().all(|(number, node)| node.is_close_to(&self.describe(*number)))
        {
            return None;
        }
        let nodes = others.iter().map(|number| (*number, self.describe(*number))).collect_tree();
        self.summary = Arc::new(PeerSummary { sequence: self.summary.sequence + 1, nodes });
        Some(self.summary.clone())
    }

    fn describe(&self, node_number: u32) -> PeerNode {
        let is_connected = self.links.is_connected(node_number) == Some(true);
        let contact = self.contacts.get(PeerCore::first_of(node_number));
        PeerNode {
            handshake: self.directories.get(node_number).map(|directory| directory.handshake().clone()),
            is_connected,
            problem: if is_connected { String::new() } else { self.link_state(node_number).problem },
            liveness: match contact {
                None => Liveness::Unknown,
                Some(contact) if contact.is_silent => Liveness::Silent,
                Some(_) => Liveness::Responding,
            },
            clock_base_ms: contact.and_then(Contact::clock_base_ms),
        }
    }

    fn link_state(&self, node_number: u32) -> LinkState {
        self.links
            .get(PeerCore::first_of(node_number))
            .map(|link| link.connection.state())
            .unwrap_or_default()
    }

    fn liveness(&self, node_number: u32) -> Liveness {
        self.summary.nodes.get(&node_number).map_or(Liveness::Unknown, |node| node.liveness)
    }
}
