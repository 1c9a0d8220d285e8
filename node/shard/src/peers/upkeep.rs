//! Decides which links a core has: it opens those that the core must keep, sets their pace, and closes the rest once
//! they are idle or outdated.
//!
//! A core keeps a link to:
//!
//! - Every core with which it shares a Raft group. For core 0, that includes core 0 of every member.
//! - One core on each of [`WITNESSES_MIN`] nodes, if its groups involve fewer. Only other nodes can notice that a log
//!   has lost writes, so they must receive its position even if its replicas have no peers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use krita_node_request::topology::cluster::Cluster;
use krita_node_request::topology::peer_summary::PeerSummary;
use krita_node_request::topology::view::View;
use krita_proto::sharding::ShardNumber;
use krita_runtime::Instant;

use crate::peers::keep_alive::{Paces, Relation};
use crate::peers::{PeerCore, Peers, State};

/// The longest time for which the links may lag behind the groups. It is less than an election timeout, so a new member
/// is connected before it is needed in an election.
const REFRESH_INTERVAL: Duration = Duration::from_millis(250);

/// A core that has replicas reports its log positions to at least this many nodes.
const WITNESSES_MIN: usize = 2;

/// The cores to which a core keeps links.
type Relations = BTreeMap<PeerCore, Relation>;

impl Peers {
    /// Starts to connect, once the cluster is formed.
    pub fn begin(&self, cluster: &Arc<Cluster>) {
        self.follow(cluster);
        if self.is_first_core() {
            for member in cluster.others() {
                self.link(PeerCore::first_of(member.number));
            }
        }
    }

    /// Applies a new member list. Closes the links to nodes that have left the cluster or changed their address.
    pub fn follow(&self, cluster: &Arc<Cluster>) {
        let mut state = self.state.borrow_mut();
        state.members.set_cluster(cluster);
        state.close_misaddressed();
        state.links.retain_totals(|node| cluster.has_member(node));
        state.contacts.retain_members(|node| cluster.has_member(node));
        state.outgoing.retain(|peer, _| cluster.has_member(peer.node_number));
        state.promises.retain(|node, _| cluster.has_member(*node));
    }

    /// Applies a new view of gossip, and switches to the members' addresses in it. The handshake still verifies each
    /// identity.
    pub fn find_members(&self, view: &Arc<View>) {
        let mut state = self.state.borrow_mut();
        if state.members.set_view(view) {
            state.close_misaddressed();
        }
    }

    /// Whether it is time to call [`Self::refresh`].
    pub fn is_refresh_due(&self, now: Instant) -> bool {
        self.state.borrow().refresh_at.is_none_or(|at| at <= now)
    }

    /// Makes the links follow the core's groups. `groups` has an item for each replica: its shard, and the nodes of the
    /// other members. On core 0, returns a new summary if the other cores need one.
    pub fn refresh<M: IntoIterator<Item = (u32, Relation)>>(
        &self,
        now: Instant,
        groups: impl IntoIterator<Item = (ShardNumber, M)>,
    ) -> Option<Arc<PeerSummary>> {
        let own_core = self.runtime.core().0;
        let mut state = self.state.borrow_mut();
        state.refresh_at = Some(now + REFRESH_INTERVAL);
        state.demand.clear();
        let (own_node, others) = (state.members.cluster()?.node_number, state.members.others());
        let relations = state.relations(own_node, own_core, &others, groups);
        state.contacts.forget_silent(|peer| relations.contains_key(&peer));
        state.close_outdated();
        let handshakes = others.iter().filter(|node| state.needs_handshake(**node));
        let entries: Vec<PeerCore> =
            handshakes.map(|node| state.directories.entry(*node, own_core)).collect();
        drop(state);
        for peer in relations.keys().chain(&entries) {
            self.link(*peer);
        }
        let mut state = self.state.borrow_mut();
        // A peer with this node's promise has its election timeout too. That of any other is at least its promise.
        let differing = state.promises.values().copied().filter(|promise| *promise != self.promise.get());
        let election_timeout = differing.fold(self.election_timeout.get(), Duration::min);
        let paces = Paces::new(relations.values().copied(), self.heartbeat_interval.get(), election_timeout);
        for (peer, link) in state.links.iter() {
            link.set_pace(match link.needs_heartbeats() {
                true => Some(paces.heartbeat),
                false => relations.get(&peer).map(|relation| paces.of(*relation)),
            });
        }
        let closed = state.links.close_where(|_, link| link.is_expired(now));
        state.on_closed(&closed);
        if self.is_first_core() { state.summarize(&others) } else { None }
    }
}

impl State {
    /// `others` lists the other members in ascending order.
    fn relations<M: IntoIterator<Item = (u32, Relation)>>(
        &self,
        own_node: u32,
        own_core: u16,
        others: &[u32],
        groups: impl IntoIterator<Item = (ShardNumber, M)>,
    ) -> Relations {
        let (mut relations, mut has_replicas) = (Relations::new(), false);
        for (shard, members) in groups {
            has_replicas = true;
            for (node, relation) in members.into_iter().filter(|(node, _)| others.binary_search(node).is_ok())
            {
                let peer = self.directories.destination(node, shard, own_core);
                let known = relations.entry(peer).or_insert(relation);
                *known = relation.max(*known);
            }
        }
        if own_core == 0 {
            for &node in others {
                relations.entry(PeerCore::first_of(node)).or_insert(Relation::Member);
            }
        }
        if has_replicas {
            let has_node =
                |relations: &Relations, node| relations.range(PeerCore::all_of(node)).next().is_some();
            let mut witnesses = others.iter().filter(|node| has_node(&relations, **node)).count();
            // Start after this node, so that all nodes are witnesses equally often.
            let (before, after) = others.split_at(others.partition_point(|node| *node < own_node));
            for &node in after.iter().chain(before) {
                if witnesses < WITNESSES_MIN && !has_node(&relations, node) {
                    relations.insert(self.directories.entry(node, own_core), Relation::Member);
                    witnesses += 1;
                }
            }
        }
        relations
    }

    /// Whether this core must open a link only for the sake of its handshake. The hello returns the log positions that
    /// the node reported before it restarted, and until then, this core accepts no new ones.
    fn needs_handshake(&self, node: u32) -> bool {
        let serving = self.directories.get(node).filter(|directory| directory.is_serving());
        serving.is_some_and(|directory| !self.memory.is_notified(node, directory.boot_id()))
            && (self.memory.has_positions(node) || self.contacts.of_node(node).next().is_some())
            && self.links.of_node(node).next().is_none()
    }

    /// Closes the links to nodes that have left the cluster or changed their address.
    fn close_misaddressed(&mut self) {
        let closed = self.links.close_where(|peer, link| {
            self.members.get(peer.node_number).is_none_or(|member| member.address != link.address)
        });
        self.on_closed(&closed);
        self.refresh_at = None;
    }

    /// Closes the links to processes that have been replaced, so that no request or vote is lost on them.
    fn close_outdated(&mut self) {
        let closed = self.links.close_where(|peer, link| {
            let directory = self.directories.get(peer.node_number);
            directory.is_some_and(|directory| link.is_to_other_boot(directory.boot_id()))
        });
        self.on_closed(&closed);
        self.lost.extend(closed);
    }

    fn on_closed(&mut self, closed: &[PeerCore]) {
        self.express.retain(Instant::default(), |peer| closed.contains(&peer));
        // Every round visits all queues.
        self.outgoing.retain(|peer, queue| !queue.is_empty() || !closed.contains(peer));
    }
}
