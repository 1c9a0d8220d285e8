//! One core's connections to the other nodes: a link to each of their cores, the queued Raft messages, and the time of
//! the last contact.
//!
//! All messages for one peer core are sent as one *burst* at the end of a round. A core with nothing to send
//! periodically sends an empty burst, which replaces the heartbeats of all quiescent groups between the two cores.
//! Liveness is tracked per core, so that a healthy core cannot hide a stalled one on the same node.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use krita_net::connection::ConnectionOptions;
use krita_net::{
    ConnectOptions, LinkEvent, LinkState, MemoryBudget, PeerLink, PeerOptions, RequestError, TlsConfig,
};
use krita_node_api::topology::cluster::Cluster;
use krita_node_api::topology::view::View;
use krita_node_base::clock::milliseconds;
use krita_node_base::wire;
use krita_node_base::wire::{GroupMessage, Queued};
use krita_node_config::input::NodeInput;
use krita_node_meta::META_SHARD;
use krita_node_meta::identity::Member;
use krita_proto::frame::{Frame, FrameKind, RequestMessage};
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_runtime::{Instant, Runtime};

use crate::peers::directory::Directory;
use crate::peers::express::{ExpressLinks, LONG_BYTES, short_first};
use crate::peers::free_space::FreeSpace;
use crate::peers::handshake::{check_reply, hello};
use crate::peers::log_memory::LogMemory;

mod directory;
mod express;
pub(crate) mod free_space;
mod handshake;
mod link_totals;
pub(crate) mod log_memory;

/// The most messages to one peer core in one round. Further ones are dropped, which Raft tolerates.
const BURST_MESSAGES_MAX: usize = 65_536;

/// The most bytes in a burst of several messages, so that its frame stays within the size limit.
const BURST_BYTES_MAX: usize = 4 << 20;

/// The capacity, in messages, that a peer core's queue retains between rounds.
const BURST_MESSAGES_RETAINED: usize = 1024;

/// The most bytes queued for one peer core. Further bursts are dropped.
const PEER_QUEUE_BYTES_MAX: usize = 64 << 20;

/// The time limit for connecting to a peer.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// After a peer reports an election timeout, its reports of a longer timeout are ignored for this long. Bursts can be
/// reordered, so the longer timeout may be the outdated one.
const REORDER_WINDOW: Duration = Duration::from_secs(300);

/// The election timeout that is assumed for a node or a data directory that does not state its own. It is the default
/// of the releases that did not report it.
pub(crate) const ELECTION_TIMEOUT_ASSUMED: Duration = Duration::from_millis(750);

/// A core of another node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct PeerCore {
    pub(crate) node_number: u32,
    pub(crate) core: u16,
}

/// The peer cores that have failed since the last tick.
pub(crate) struct PeerFailures {
    /// The cores whose connections were lost. Messages in flight to them may be lost too.
    pub(crate) lost: Vec<PeerCore>,
    /// The cores that have sent nothing for an election timeout, or have left the cluster.
    pub(crate) silent: Vec<PeerCore>,
}

/// One core's links to the other nodes, and what those nodes have reported.
pub(crate) struct Peers<R: Runtime> {
    runtime: R,
    input: Arc<NodeInput>,
    tls: Option<TlsConfig>,
    /// The core's budget, to which large frames are charged.
    budget: MemoryBudget,
    /// This node's election timeout. When a peer core is silent for this long, the quiescent groups that it leads wake
    /// up.
    silence_max: Cell<Duration>,
    /// The interval between empty bursts on an idle link.
    keep_alive: Cell<Duration>,
    /// The free space on this core's disk, which every burst reports.
    own_space: Cell<FreeSpace>,
    /// The durable positions of this core's logs, which every burst reports.
    log_marks: RefCell<Vec<v1::LogMark>>,
    /// How many of this core's suspect marks are not durable yet.
    pub(crate) unsaved_suspect_marks: Cell<u32>,
    state: Rc<RefCell<State<R>>>,
}

struct State<R: Runtime> {
    /// None until the cluster is formed.
    cluster: Option<Arc<Cluster>>,
    /// The new addresses of members that have moved, by node number. They come from gossip, because shard 0 may be
    /// unreachable if its own replicas have moved.
    moved_to: BTreeMap<u32, String>,
    links: BTreeMap<PeerCore, PeerLink<R>>,
    /// The counters of closed links, by node number.
    closed_links: BTreeMap<u32, link_totals::LinkTotals>,
    express: ExpressLinks<R>,
    /// Messages of this round, by peer core.
    outgoing: BTreeMap<PeerCore, Vec<Queued>>,
    directory: BTreeMap<u32, Directory>,
    contacts: BTreeMap<PeerCore, Contact>,
    /// The election timeouts that members have reported, by node number.
    promises: BTreeMap<u32, Duration>,
    sent_at: BTreeMap<PeerCore, Instant>,
    /// Connections that were lost since the last tick.
    lost: Vec<PeerCore>,
    /// A peer's handshake has reported that this node was removed from the cluster.
    is_removal_reported: bool,
    /// The cores of nodes that have left the cluster since the last tick, unless they were already silent.
    departed: Vec<PeerCore>,
    memory: LogMemory,
}

#[derive(Clone, Copy)]
struct Contact {
    at: Instant,
    boot_id: u64,
    space: FreeSpace,
    is_silent: bool,
    /// The peer's wall clock at `at`, if it sent one. A stored offset would become wrong when this node's clock steps.
    wall_ms: Option<u64>,
    /// The peer's election timeout, or [`ELECTION_TIMEOUT_ASSUMED`] if it reported none.
    promise_ms: u32,
    /// When the peer first reported that timeout.
    promise_at: Instant,
}

/// What a burst reveals about its sender.
pub(crate) struct BurstChanges {
    /// The sender has restarted since its previous burst.
    pub(crate) has_restarted: bool,
    /// The sender's election timeout, if this is its first burst or the timeout has changed.
    pub(crate) promise: Option<Duration>,
}

impl<R: Runtime> Peers<R> {
    pub(crate) fn new(
        runtime: &R,
        input: &Arc<NodeInput>,
        tls: Option<TlsConfig>,
        budget: MemoryBudget,
    ) -> Self {
        let config = &input.config;
        Self {
            runtime: runtime.clone(),
            input: input.clone(),
            tls,
            budget,
            silence_max: Cell::new(config.election_timeout),
            keep_alive: Cell::new(config.heartbeat_interval),
            own_space: Cell::default(),
            log_marks: RefCell::default(),
            unsaved_suspect_marks: Cell::new(0),
            state: Rc::new(RefCell::new(State {
                cluster: None,
                moved_to: BTreeMap::new(),
                links: BTreeMap::new(),
                closed_links: BTreeMap::new(),
                express: ExpressLinks::new(),
                outgoing: BTreeMap::new(),
                directory: BTreeMap::new(),
                contacts: BTreeMap::new(),
                promises: BTreeMap::new(),
                sent_at: BTreeMap::new(),
                lost: Vec::new(),
                is_removal_reported: false,
                departed: Vec::new(),
                memory: LogMemory::default(),
            })),
        }
    }

    /// Connects to every member, once the cluster is formed.
    pub(crate) fn begin(&self, cluster: &Arc<Cluster>) {
        self.state.borrow_mut().cluster = Some(cluster.clone());
        for member in cluster.others() {
            self.link(PeerCore { node_number: member.number, core: 0 });
        }
    }

    /// Applies a new member list. Closes the links to nodes that have left the cluster or changed their address.
    pub(crate) fn follow(&self, cluster: &Arc<Cluster>) {
        let mut state = self.state.borrow_mut();
        let gone = state.take_stale_links(|state| state.cluster = Some(cluster.clone()));
        let State { contacts, departed, .. } = &mut *state;
        contacts.retain(|peer, contact| {
            let is_member = cluster.has_member(peer.node_number);
            // Report the core as departed. Nothing else would wake the quiescent groups whose leader was on it.
            departed.extend((!is_member && !contact.is_silent).then_some(*peer));
            is_member
        });
        state.outgoing.retain(|peer, _| cluster.has_member(peer.node_number));
        state.promises.retain(|node, _| cluster.has_member(*node));
        drop(state);
        self.reconnect(cluster, gone);
    }

    /// Switches to the members' current addresses, as gossip reports them. The handshake still verifies each identity.
    pub(crate) fn find_members(&self, view: &View) {
        let mut state = self.state.borrow_mut();
        let Some(cluster) = state.cluster.clone() else { return };
        let found = |member: Member| {
            let address =
                view.live_address(member.node_uuid).filter(|address| **address != member.address)?;
            Some((member.number, address.to_owned()))
        };
        let moved_to: BTreeMap<u32, String> = cluster.others().filter_map(found).collect();
        if moved_to == state.moved_to {
            return;
        }
        for (node, address) in
            moved_to.iter().filter(|(node, address)| state.moved_to.get(node) != Some(address))
        {
            tracing::info!(node, address, "a member has moved to a new address");
        }
        let gone = state.take_stale_links(|state| state.moved_to = moved_to);
        drop(state);
        self.reconnect(&cluster, gone);
    }

    fn reconnect(&self, cluster: &Cluster, gone: Vec<PeerLink<R>>) {
        for link in gone {
            link.stop();
        }
        for member in cluster.others() {
            self.link(PeerCore { node_number: member.number, core: 0 });
        }
    }

    /// Opens a link for forming the cluster, when nodes have no numbers yet.
    pub(crate) fn forming_link(&self, address: &str, identity: v1::NodeIdentity) -> PeerLink<R> {
        let cluster_name = self.input.config.cluster_name.clone();
        let hello = move || hello(&cluster_name, identity.clone(), None);
        PeerLink::start(&self.runtime, PeerOptions::new(self.connect_options(address, 0), Rc::new(hello)))
    }

    /// Opens a gossip link to the node at `address`, which need not be a member.
    pub(crate) fn gossip_link(
        &self,
        address: &str,
        identity: v1::NodeIdentity,
        outgoing_bytes_max: usize,
    ) -> PeerLink<R> {
        let cluster_name = self.input.config.cluster_name.clone();
        let hello = move || hello(&cluster_name, identity.clone(), None);
        let mut connect = self.connect_options(address, 0);
        connect.connection.outgoing_bytes_max = outgoing_bytes_max;
        PeerLink::start(&self.runtime, PeerOptions::new(connect, Rc::new(hello)))
    }

    /// Queues a message for the core that owns its shard on the given node.
    pub(crate) fn queue(&self, node_number: u32, message: GroupMessage) {
        let mut state = self.state.borrow_mut();
        let core = state.core_of_shard(node_number, message.shard).unwrap_or(0);
        let queue = state.outgoing.entry(PeerCore { node_number, core }).or_default();
        if queue.len() < BURST_MESSAGES_MAX {
            queue.push(Queued::new(message));
        }
    }

    /// Sends the queued messages as one burst per peer core, or several if they are very large.
    pub(crate) fn flush(&self) {
        let mut outgoing = std::mem::take(&mut self.state.borrow_mut().outgoing);
        for (peer, messages) in outgoing.iter_mut().filter(|(_, messages)| !messages.is_empty()) {
            if let Some(link) = self.link(*peer) {
                match self.express_link(*peer, &link) {
                    None => self.send_all(*peer, &link, messages),
                    Some(express) => {
                        let count = short_first(messages);
                        let (short, rest) = messages.split_at(count);
                        self.send_all(*peer, &express, short);
                        self.send_all(*peer, &link, rest);
                    }
                }
            }
            messages.clear();
            if messages.capacity() > BURST_MESSAGES_RETAINED {
                messages.shrink_to(BURST_MESSAGES_RETAINED);
            }
        }
        // Nothing was queued meanwhile, so restoring the map loses no message.
        self.state.borrow_mut().outgoing = outgoing;
    }

    fn send_all(&self, peer: PeerCore, link: &PeerLink<R>, mut messages: &[Queued]) {
        if messages.len() == 1 {
            return self.send_burst(peer, link, messages);
        }
        while !messages.is_empty() {
            let mut bytes = 0;
            let fits = messages.iter().take_while(|message| {
                bytes += message.length();
                bytes <= BURST_BYTES_MAX
            });
            // A burst has at least one message, and almost always all of them.
            let (burst, rest) = messages.split_at(fits.count().max(1));
            self.send_burst(peer, link, burst);
            messages = rest;
        }
    }

    /// The express link to a peer core, if the regular link is busy.
    fn express_link(&self, peer: PeerCore, regular: &PeerLink<R>) -> Option<PeerLink<R>> {
        let mut state = self.state.borrow_mut();
        // This is on the path of every put, so it avoids reading the clock.
        if state.express.is_empty() { None } else { state.express.bypass(peer, regular, self.runtime.now()) }
    }

    /// Opens or renews the express link to a peer core, before a large frame is sent.
    fn open_express_link(&self, peer: PeerCore) {
        let now = self.runtime.now();
        if self.state.borrow_mut().express.renew(peer, now) {
            return;
        }
        let Some((cluster, member)) = self.member_at(peer) else { return };
        let options =
            PeerOptions { on_event: Rc::new(|_| {}), ..self.member_options(&cluster, &member, peer) };
        let link = PeerLink::start(&self.runtime, options);
        self.state.borrow_mut().express.add(peer, link, now);
    }

    fn send_burst(&self, peer: PeerCore, link: &PeerLink<R>, messages: &[Queued]) {
        let space = self.own_space.get();
        let facts = v1::RaftBurst {
            messages: Vec::new(),
            from_core: u32::from(self.runtime.core().0),
            boot_id: self.input.boot_id,
            headroom: space.number(),
            free_bytes: space.free_bytes,
            logs: self.log_marks.borrow().clone(),
            unsettled: self.unsaved_suspect_marks.get() > 0,
            wall_clock_ms: self.runtime.wall_clock().0,
            election_timeout_ms: u32::try_from(self.silence_max.get().as_millis()).unwrap_or(u32::MAX),
        };
        // A burst that cannot be sent is dropped. Raft retransmits its messages.
        let length = wire::burst_length(&facts, messages);
        if length >= LONG_BYTES {
            self.open_express_link(peer);
        }
        link.send_one_way_with(FrameKind::RaftBurst, length, |out| wire::put_burst(out, &facts, messages));
        self.state.borrow_mut().sent_at.insert(peer, self.runtime.now());
    }

    /// Records a burst from a peer core, and returns what has changed since its previous one.
    pub(crate) fn on_burst(&self, peer: PeerCore, burst: &v1::RaftBurst) -> BurstChanges {
        let (boot_id, space) = (burst.boot_id, FreeSpace::from_burst(burst.headroom, burst.free_bytes));
        let wall_ms = (burst.wall_clock_ms != 0).then_some(burst.wall_clock_ms);
        let promise_ms = match burst.election_timeout_ms {
            0 => ELECTION_TIMEOUT_ASSUMED.as_millis() as u32,
            reported => reported,
        };
        let now = self.runtime.now();
        let mut state = self.state.borrow_mut();
        let mut contact =
            Contact { at: now, boot_id, space, is_silent: false, wall_ms, promise_ms, promise_at: now };
        if !burst.unsettled {
            state.memory.record(peer.node_number, boot_id, &burst.logs);
        }
        let before = match state.contacts.get_mut(&peer) {
            Some(known) => {
                let is_reordered = known.promise_ms < promise_ms && now < known.promise_at + REORDER_WINDOW;
                if known.promise_ms == promise_ms || is_reordered {
                    (contact.promise_ms, contact.promise_at) = (known.promise_ms, known.promise_at);
                }
                Some(std::mem::replace(known, contact))
            }
            None => {
                state.contacts.insert(peer, contact);
                None
            }
        };
        let promise_ms = contact.promise_ms;
        let has_promise_changed = before.is_none_or(|before| before.promise_ms != promise_ms);
        BurstChanges {
            has_restarted: before.is_some_and(|before| before.boot_id != boot_id),
            promise: has_promise_changed.then(|| Duration::from_millis(u64::from(promise_ms))),
        }
    }

    /// Records a member's election timeout. Returns false if it is unchanged.
    pub(crate) fn set_promise(&self, node_number: u32, election_timeout: Duration) -> bool {
        self.state.borrow_mut().promises.insert(node_number, election_timeout) != Some(election_timeout)
    }

    /// The shortest election timeout that any member has reported.
    pub(crate) fn shortest_promise(&self) -> Option<Duration> {
        self.state.borrow().promises.values().min().copied()
    }

    /// Sets the election timeout and the heartbeat interval that the links use.
    pub(crate) fn set_timeouts(&self, election_timeout: Duration, heartbeat_interval: Duration) {
        self.silence_max.set(election_timeout);
        self.keep_alive.set(heartbeat_interval);
    }

    /// How far each live peer's wall clock is ahead of this node's.
    pub(crate) fn clocks_ahead_ms(&self) -> Vec<i64> {
        let (state, now, own_ms) = (self.state.borrow(), self.runtime.now(), self.runtime.wall_clock().0);
        let ahead_ms = |contact: &Contact| {
            let wall_ms = contact.wall_ms?.wrapping_add(milliseconds(now.since(contact.at)));
            Some(wall_ms.wrapping_sub(own_ms) as i64)
        };
        let live = state.contacts.iter().filter(|(_, contact)| !contact.is_silent);
        let clocks: BTreeMap<u32, i64> =
            live.filter_map(|(peer, contact)| Some((peer.node_number, ahead_ms(contact)?))).collect();
        clocks.into_values().collect()
    }

    /// The free space on this core's disk, as last measured.
    pub(crate) fn own_space(&self) -> FreeSpace {
        self.own_space.get()
    }

    /// Sets the free space that bursts report.
    pub(crate) fn set_own_space(&self, space: FreeSpace) {
        self.own_space.set(space);
    }

    /// Sets the durable log positions that bursts report.
    pub(crate) fn set_log_marks(&self, marks: Vec<v1::LogMark>) {
        *self.log_marks.borrow_mut() = marks;
    }

    /// The log positions that the peers have reported to this core.
    pub(crate) fn memory(&self) -> LogMemory {
        self.state.borrow().memory.clone()
    }

    /// Restores the log positions that an earlier process saved.
    pub(crate) fn set_memory(&self, memory: LogMemory) {
        self.state.borrow_mut().memory = memory;
    }

    /// The free space last reported by the core that owns the shard on another node.
    pub(crate) fn space_of(&self, node_number: u32, shard: ShardNumber) -> FreeSpace {
        let state = self.state.borrow();
        let core = state.core_of_shard(node_number, shard).unwrap_or(0);
        state.contacts.get(&PeerCore { node_number, core }).map(|contact| contact.space).unwrap_or_default()
    }

    /// Whether any peer core's latest burst reported a full disk.
    pub(crate) fn is_any_full(&self) -> bool {
        self.state.borrow().contacts.values().any(|contact| contact.space.is_full())
    }

    /// Whether the latest burst from any core of this peer reported a full disk.
    pub(crate) fn is_full(&self, node_number: u32) -> bool {
        let state = self.state.borrow();
        state
            .contacts
            .iter()
            .any(|(peer, contact)| peer.node_number == node_number && contact.space.is_full())
    }

    /// Sends empty bursts on idle links, and returns the peer cores that have failed since the last call.
    pub(crate) fn tick(&self, now: Instant) -> PeerFailures {
        let mut state = self.state.borrow_mut();
        let lost = std::mem::take(&mut state.lost);
        let mut silent = std::mem::take(&mut state.departed);
        for (peer, contact) in &mut state.contacts {
            if !contact.is_silent && contact.at + self.silence_max.get() <= now {
                contact.is_silent = true;
                silent.push(*peer);
            }
        }
        let quiet: Vec<PeerCore> = state
            .links
            .iter()
            .filter(|(peer, link)| {
                let sent_at = state.sent_at.get(peer).copied().unwrap_or_default();
                link.is_connected() && sent_at + self.keep_alive.get() <= now
            })
            .map(|(peer, _)| *peer)
            .collect();
        state.express.retain(now, |_| false);
        drop(state);
        for peer in quiet {
            if let Some(link) = self.link(peer) {
                let link = self.express_link(peer, &link).unwrap_or(link);
                self.send_burst(peer, &link, &[]);
            }
        }
        PeerFailures { lost, silent }
    }

    /// Whether a peer has reported, since the last call, that this node was removed from the cluster.
    pub(crate) fn take_removal_report(&self) -> bool {
        std::mem::take(&mut self.state.borrow_mut().is_removal_reported)
    }

    /// Whether any core of the node can be reached.
    pub(crate) fn is_connected(&self, node_number: u32) -> bool {
        let state = self.state.borrow();
        state.links.iter().any(|(peer, link)| peer.node_number == node_number && link.is_connected())
    }

    /// Whether every known core of the node has been silent for an election timeout.
    pub(crate) fn is_silent(&self, node_number: u32) -> bool {
        let state = self.state.borrow();
        let mut cores = state.contacts.iter().filter(|(peer, _)| peer.node_number == node_number);
        cores.all(|(_, contact)| contact.is_silent)
    }

    /// Whether the core that owns a shard on another node has been silent for an election timeout.
    pub(crate) fn is_silent_for_shard(&self, node_number: u32, shard: ShardNumber) -> bool {
        let state = self.state.borrow();
        let contact = state
            .core_of_shard(node_number, shard)
            .and_then(|core| state.contacts.get(&PeerCore { node_number, core }));
        contact.map_or_else(|| self.is_silent(node_number), |contact| contact.is_silent)
    }

    /// When the last burst from any core of the node arrived.
    pub(crate) fn last_contact_at(&self, node_number: u32) -> Option<Instant> {
        let state = self.state.borrow();
        let cores = state.contacts.iter().filter(|(peer, _)| peer.node_number == node_number);
        cores.map(|(_, contact)| contact.at).max()
    }

    /// The core that owns the shard on another node, as far as is known.
    pub(crate) fn core_of_shard(&self, node_number: u32, shard: ShardNumber) -> Option<u16> {
        self.state.borrow().core_of_shard(node_number, shard)
    }

    /// How many cores another node has, if it has ever been reached.
    pub(crate) fn cores_of(&self, node_number: u32) -> Option<u16> {
        self.state.borrow().directory.get(&node_number).map(Directory::cores)
    }

    /// The state of the link to a node's first core, which represents the node.
    pub(crate) fn link_state(&self, node_number: u32) -> LinkState {
        let state = self.state.borrow();
        state.links.get(&PeerCore { node_number, core: 0 }).map(PeerLink::state).unwrap_or_default()
    }

    /// Sends a request to the core that owns the shard on another node, and waits for the response.
    pub(crate) async fn request<Q: RequestMessage>(
        &self,
        node_number: u32,
        shard: ShardNumber,
        request: &Q,
        limit: Duration,
    ) -> Result<Q::Reply, RequestError> {
        let link = self.link_for_shard(node_number, shard, request.encoded_len())?;
        link.request(request, self.runtime.now() + limit).await
    }

    /// Forwards a client's request, flagged as forwarded.
    pub(crate) async fn forward(
        &self,
        node_number: u32,
        shard: ShardNumber,
        kind: FrameKind,
        body: &Bytes,
        limit: Duration,
    ) -> Result<Frame, RequestError> {
        let link = self.link_for_shard(node_number, shard, body.len())?;
        link.forward(kind, body, self.runtime.now() + limit).await
    }

    /// The link for a request of this size. A large request also opens the express link.
    fn link_for_shard(
        &self,
        node_number: u32,
        shard: ShardNumber,
        bytes: usize,
    ) -> Result<PeerLink<R>, RequestError> {
        let peer = PeerCore { node_number, core: self.core_of_shard(node_number, shard).unwrap_or(0) };
        if bytes >= LONG_BYTES {
            self.open_express_link(peer);
        }
        self.link(peer)
            .ok_or_else(|| RequestError::NotSent(format!("node {node_number} is not a cluster member")))
    }

    /// The cluster, and the peer's member record with its current address.
    fn member_at(&self, peer: PeerCore) -> Option<(Arc<Cluster>, Member)> {
        let state = self.state.borrow();
        let (cluster, address) = (state.cluster.clone()?, state.address_of(peer.node_number)?);
        let member = Member { address, ..cluster.member(peer.node_number)? };
        Some((cluster, member))
    }

    /// The link to a member's core, which is opened on first use.
    fn link(&self, peer: PeerCore) -> Option<PeerLink<R>> {
        if let Some(link) = self.state.borrow().links.get(&peer) {
            return Some(link.clone());
        }
        let (cluster, member) = self.member_at(peer)?;
        let link = PeerLink::start(&self.runtime, self.member_options(&cluster, &member, peer));
        self.state.borrow_mut().links.insert(peer, link.clone());
        Some(link)
    }

    fn member_options(&self, cluster: &Arc<Cluster>, member: &Member, peer: PeerCore) -> PeerOptions {
        let (name, identity) = (self.input.config.cluster_name.clone(), cluster.identity());
        // The state holds the link, so the link must not hold the state.
        let state = Rc::downgrade(&self.state);
        let remembered =
            move || state.upgrade().and_then(|state| state.borrow().memory.report_for(peer.node_number));
        let mut options = PeerOptions::new(
            self.connect_options(&member.address, peer.core),
            Rc::new(move || hello(&name, identity.clone(), remembered())),
        );
        options.memory = self.budget.clone();
        let (expected, cluster_id) = (member.clone(), cluster.record.cluster_id);
        options.check = Rc::new(move |reply| check_reply(&expected, &cluster_id.to_bytes(), reply));
        let state = Rc::downgrade(&self.state);
        options.on_event = Rc::new(move |event| {
            if let Some(state) = state.upgrade() {
                state.borrow_mut().on_event(peer, event);
            }
        });
        options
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

impl<R: Runtime> State<R> {
    /// A member's current address, as far as is known.
    fn address_of(&self, node_number: u32) -> Option<String> {
        let member = self.cluster.as_ref()?.member(node_number)?;
        Some(self.moved_to.get(&node_number).cloned().unwrap_or(member.address))
    }

    /// Applies a change, then removes and returns the links to nodes whose address it changed.
    fn take_stale_links(&mut self, change: impl FnOnce(&mut Self)) -> Vec<PeerLink<R>> {
        let nodes: BTreeSet<u32> = self.links.keys().map(|peer| peer.node_number).collect();
        let before: BTreeMap<u32, Option<String>> =
            nodes.into_iter().map(|node| (node, self.address_of(node))).collect();
        change(self);
        let moves =
            |peer: &&PeerCore| before.get(&peer.node_number) != Some(&self.address_of(peer.node_number));
        let gone: Vec<PeerCore> = self.links.keys().filter(moves).copied().collect();
        self.express.retain(Instant::default(), |peer| gone.contains(&peer));
        for peer in &gone {
            self.closed_links.entry(peer.node_number).or_default().add(&self.links[peer].state());
        }
        self.closed_links
            .retain(|node, _| self.cluster.as_ref().is_some_and(|cluster| cluster.has_member(*node)));
        gone.iter().filter_map(|peer| self.links.remove(peer)).collect()
    }

    fn core_of_shard(&self, node_number: u32, shard: ShardNumber) -> Option<u16> {
        if shard == META_SHARD {
            // Every node stores shard 0 in its first log.
            return Some(0);
        }
        self.directory.get(&node_number)?.core_of(shard)
    }

    fn on_event(&mut self, peer: PeerCore, event: LinkEvent) {
        match event {
            LinkEvent::Connected(reply) => {
                tracing::debug!(node = peer.node_number, core = peer.core, "connected");
                self.is_removal_reported |= reply.removed;
                // A peer that does not serve yet has no open logs to compare with the positions in the hello.
                if let Some(node) = reply.node.as_ref().filter(|_| !reply.shard_cores.is_empty()) {
                    self.memory.mark_notified(peer.node_number, node.boot_id);
                }
                self.directory.insert(peer.node_number, Directory::new(&reply));
            }
            LinkEvent::Lost { problem } => {
                tracing::info!(node = peer.node_number, core = peer.core, problem, "connection lost");
                self.lost.push(peer);
            }
        }
    }
}
