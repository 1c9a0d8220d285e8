//! The other nodes as this core sees them: a link to each of their cores, messages that wait, and when each core was
//! last heard.
//!
//! All messages for one core of another node leave in one burst at the end of a round. A core that has nothing to
//! say sends an empty burst now and then; that stands in for the heartbeats of all idle groups between the two
//! cores, so that a stalled core is not covered by its neighbour.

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
use krita_proto::v1;
use krita_runtime::{Instant, Runtime};

use crate::peers::directory::Directory;
use crate::peers::express::{ExpressLinks, LONG_BYTES, short_first};
use crate::peers::handshake::{check_reply, hello};
use crate::peers::log_memory::LogMemory;
use crate::peers::room::Room;

mod directory;
mod express;
mod handshake;
mod link_totals;
pub(crate) mod log_memory;
pub(crate) mod room;

/// Most messages to one peer core in one round. More are dropped, as a network may do.
const BURST_MESSAGES_MAX: usize = 65_536;

/// A burst holds this many bytes, or a single message, so that a frame stays within its limit.
const BURST_BYTES_MAX: usize = 4 << 20;

/// Capacity that stays with a peer core between rounds, in messages.
const BURST_MESSAGES_KEPT: usize = 1024;

/// Bytes queued to one core of a peer before bursts to it are dropped.
const PEER_QUEUE_BYTES_MAX: usize = 64 << 20;

/// How long making a connection to a peer may take.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// A longer election time-out counts only so long after a shorter one: the burst that says it may have been overtaken.
const OVERTAKEN_MAX: Duration = Duration::from_secs(300);

/// The election time-out of a node, or of a data directory, that does not say its own: the default of versions that
/// did not tell it.
pub(crate) const PROMISE_UNSAID: Duration = Duration::from_millis(750);

/// A core of another node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct PeerCore {
    pub(crate) node_number: u32,
    pub(crate) core: u16,
}

/// News of cores of other nodes.
pub(crate) struct PeerNews {
    /// The connection to them broke: what was on its way may be lost.
    pub(crate) lost: Vec<PeerCore>,
    /// Nothing has been heard of them for an election time-out.
    pub(crate) silent: Vec<PeerCore>,
}

/// The other nodes.
pub(crate) struct Peers<R: Runtime> {
    runtime: R,
    input: Arc<NodeInput>,
    tls: Option<TlsConfig>,
    /// The core's budget, to which large frames are charged.
    budget: MemoryBudget,
    /// This node's election time-out: after as long a silence of a core its idle groups are woken.
    silence_max: Cell<Duration>,
    /// How often a core speaks that has nothing to say.
    keep_alive: Cell<Duration>,
    /// What bursts say of this core's disk.
    own_room: Cell<Room>,
    /// And of its logs.
    log_marks: RefCell<Vec<v1::LogMark>>,
    /// How many suspicions are not durable yet.
    pub(crate) doubts_unsettled: Cell<u32>,
    state: Rc<RefCell<State<R>>>,
}

struct State<R: Runtime> {
    /// None until the cluster is formed.
    cluster: Option<Arc<Cluster>>,
    /// New addresses of members that have moved, by number. Gossip finds them before shard 0 knows, whose own
    /// replicas may have moved.
    moved_to: BTreeMap<u32, String>,
    links: BTreeMap<PeerCore, PeerLink<R>>,
    /// Of the links to members that have ended, by node number.
    closed_links: BTreeMap<u32, link_totals::LinkTotals>,
    express: ExpressLinks<R>,
    /// Messages of this round, by peer core.
    outgoing: BTreeMap<PeerCore, Vec<Queued>>,
    directory: BTreeMap<u32, Directory>,
    heard: BTreeMap<PeerCore, Heard>,
    /// The election time-outs of members that said theirs.
    promises: BTreeMap<u32, Duration>,
    sent_at: BTreeMap<PeerCore, Instant>,
    /// Connections that were lost since the last tick.
    lost: Vec<PeerCore>,
    /// Another node has said that this one was removed from the cluster.
    is_told_removed: bool,
    /// Cores of nodes that ceased to be members since then, and were not silent yet.
    departed: Vec<PeerCore>,
    memory: LogMemory,
}

#[derive(Clone, Copy)]
struct Heard {
    at: Instant,
    boot_id: u64,
    room: Room,
    is_silent: bool,
    /// Its wall clock at `at`, if it sent one. An offset would become wrong when this node's clock steps.
    wall_ms: Option<u64>,
    /// Its election time-out; 0: it did not say.
    promise_ms: u32,
    /// When it first said so.
    promise_at: Instant,
}

/// What is new in a burst.
pub(crate) struct Heeded {
    /// The core has started anew since it was last heard.
    pub(crate) has_restarted: bool,
    /// Its node's election time-out, if it is another than this core last said.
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
            own_room: Cell::default(),
            log_marks: RefCell::default(),
            doubts_unsettled: Cell::new(0),
            state: Rc::new(RefCell::new(State {
                cluster: None,
                moved_to: BTreeMap::new(),
                links: BTreeMap::new(),
                closed_links: BTreeMap::new(),
                express: ExpressLinks::new(),
                outgoing: BTreeMap::new(),
                directory: BTreeMap::new(),
                heard: BTreeMap::new(),
                promises: BTreeMap::new(),
                sent_at: BTreeMap::new(),
                lost: Vec::new(),
                is_told_removed: false,
                departed: Vec::new(),
                memory: LogMemory::default(),
            })),
        }
    }

    /// The cluster is formed: connect to every member.
    pub(crate) fn begin(&self, cluster: &Arc<Cluster>) {
        self.state.borrow_mut().cluster = Some(cluster.clone());
        for member in cluster.others() {
            self.link(PeerCore { node_number: member.number, core: 0 });
        }
    }

    /// The members have changed: links to those that are no members any more, or live elsewhere now, end.
    pub(crate) fn follow(&self, cluster: &Arc<Cluster>) {
        let mut state = self.state.borrow_mut();
        let gone = state.links_that_move(|state| state.cluster = Some(cluster.clone()));
        let State { heard, departed, .. } = &mut *state;
        heard.retain(|peer, heard| {
            let is_member = cluster.has_member(peer.node_number);
            // Idle groups that are led there are told of its death by nobody else.
            departed.extend((!is_member && !heard.is_silent).then_some(*peer));
            is_member
        });
        state.outgoing.retain(|peer, _| cluster.has_member(peer.node_number));
        state.promises.retain(|node, _| cluster.has_member(*node));
        drop(state);
        self.link_anew(cluster, gone);
    }

    /// Takes up the addresses at which members answer now. Whoever answers must still prove to be that member.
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
        let gone = state.links_that_move(|state| state.moved_to = moved_to);
        drop(state);
        self.link_anew(&cluster, gone);
    }

    fn link_anew(&self, cluster: &Cluster, gone: Vec<PeerLink<R>>) {
        for link in gone {
            link.stop();
        }
        for member in cluster.others() {
            self.link(PeerCore { node_number: member.number, core: 0 });
        }
    }

    /// A link to `address` for forming, before anybody has a number.
    pub(crate) fn forming_link(&self, address: &str, identity: v1::NodeIdentity) -> PeerLink<R> {
        let cluster_name = self.input.config.cluster_name.clone();
        let hello = move || hello(&cluster_name, identity.clone(), None);
        PeerLink::start(&self.runtime, PeerOptions::new(self.connect_options(address, 0), Rc::new(hello)))
    }

    /// A connection for gossip with whoever lives at `address`.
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

    /// Queues a message for whichever core of the node owns the shard.
    pub(crate) fn queue(&self, node_number: u32, message: GroupMessage) {
        let mut state = self.state.borrow_mut();
        let core = state.core_of_shard(node_number, message.shard).unwrap_or(0);
        let queue = state.outgoing.entry(PeerCore { node_number, core }).or_default();
        if queue.len() < BURST_MESSAGES_MAX {
            queue.push(Queued::new(message));
        }
    }

    /// Sends what has been queued: one burst for each core of a peer (more only if it is very large).
    pub(crate) fn flush(&self) {
        let mut outgoing = std::mem::take(&mut self.state.borrow_mut().outgoing);
        for (peer, messages) in outgoing.iter_mut().filter(|(_, messages)| !messages.is_empty()) {
            if let Some(link) = self.link(*peer) {
                match self.express_past(*peer, &link) {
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
            if messages.capacity() > BURST_MESSAGES_KEPT {
                messages.shrink_to(BURST_MESSAGES_KEPT);
            }
        }
        // Nothing was queued meanwhile.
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
            // At least one; nearly always all of them.
            let (burst, behind) = messages.split_at(fits.count().max(1));
            self.send_burst(peer, link, burst);
            messages = behind;
        }
    }

    /// The way past what the first connection still has to send, if it has.
    fn express_past(&self, peer: PeerCore, first: &PeerLink<R>) -> Option<PeerLink<R>> {
        let mut state = self.state.borrow_mut();
        // Every put comes by here.
        if state.express.is_empty() { None } else { state.express.past(peer, first, self.runtime.now()) }
    }

    /// Something long is about to be sent: sees to it that short messages have another way.
    fn make_way(&self, peer: PeerCore) {
        let now = self.runtime.now();
        if self.state.borrow_mut().express.keep(peer, now) {
            return;
        }
        let Some((cluster, member)) = self.member_at(peer) else { return };
        let options =
            PeerOptions { on_event: Rc::new(|_| {}), ..self.member_options(&cluster, &member, peer) };
        let link = PeerLink::start(&self.runtime, options);
        self.state.borrow_mut().express.add(peer, link, now);
    }

    fn send_burst(&self, peer: PeerCore, link: &PeerLink<R>, messages: &[Queued]) {
        let room = self.own_room.get();
        let facts = v1::RaftBurst {
            messages: Vec::new(),
            from_core: u32::from(self.runtime.core().0),
            boot_id: self.input.boot_id,
            headroom: room.number(),
            free_bytes: room.free_bytes,
            logs: self.log_marks.borrow().clone(),
            unsettled: self.doubts_unsettled.get() > 0,
            wall_clock_ms: self.runtime.wall_clock().0,
            election_timeout_ms: u32::try_from(self.silence_max.get().as_millis()).unwrap_or(u32::MAX),
        };
        // A burst that cannot leave is lost, as on any network; Raft sends again.
        let length = wire::burst_length(&facts, messages);
        if length >= LONG_BYTES {
            self.make_way(peer);
        }
        link.send_one_way_with(FrameKind::RaftBurst, length, |out| wire::put_burst(out, &facts, messages));
        self.state.borrow_mut().sent_at.insert(peer, self.runtime.now());
    }

    /// Notes that a core of another node was heard.
    pub(crate) fn on_heard(&self, peer: PeerCore, burst: &v1::RaftBurst) -> Heeded {
        let (boot_id, room) = (burst.boot_id, Room::from_burst(burst.headroom, burst.free_bytes));
        let wall_ms = (burst.wall_clock_ms != 0).then_some(burst.wall_clock_ms);
        let promise_ms = match burst.election_timeout_ms {
            0 => PROMISE_UNSAID.as_millis() as u32,
            said => said,
        };
        let now = self.runtime.now();
        let mut state = self.state.borrow_mut();
        let mut heard =
            Heard { at: now, boot_id, room, is_silent: false, wall_ms, promise_ms, promise_at: now };
        if !burst.unsettled {
            state.memory.note(peer.node_number, boot_id, &burst.logs);
        }
        let before = match state.heard.get_mut(&peer) {
            Some(known) => {
                let is_overtaken = known.promise_ms < promise_ms && now < known.promise_at + OVERTAKEN_MAX;
                if known.promise_ms == promise_ms || is_overtaken {
                    (heard.promise_ms, heard.promise_at) = (known.promise_ms, known.promise_at);
                }
                Some(std::mem::replace(known, heard))
            }
            None => {
                state.heard.insert(peer, heard);
                None
            }
        };
        let promise_ms = heard.promise_ms;
        let is_promise_news = before.is_none_or(|before| before.promise_ms != promise_ms);
        Heeded {
            has_restarted: before.is_some_and(|before| before.boot_id != boot_id),
            promise: is_promise_news.then(|| Duration::from_millis(u64::from(promise_ms))),
        }
    }

    /// Notes a member's election time-out. False: that was known.
    pub(crate) fn set_promise(&self, node_number: u32, election_timeout: Duration) -> bool {
        self.state.borrow_mut().promises.insert(node_number, election_timeout) != Some(election_timeout)
    }

    /// The shortest election time-out of a member, if any said its own.
    pub(crate) fn shortest_promise(&self) -> Option<Duration> {
        self.state.borrow().promises.values().min().copied()
    }

    /// Goes by another election time-out and heartbeat interval from now on.
    pub(crate) fn set_pace(&self, election_timeout: Duration, heartbeat_interval: Duration) {
        self.silence_max.set(election_timeout);
        self.keep_alive.set(heartbeat_interval);
    }

    /// How far the clock of each node that is heard is ahead of this node's.
    pub(crate) fn clocks_ahead_ms(&self) -> Vec<i64> {
        let (state, now, own_ms) = (self.state.borrow(), self.runtime.now(), self.runtime.wall_clock().0);
        let ahead_ms = |heard: &Heard| {
            let wall_ms = heard.wall_ms?.wrapping_add(milliseconds(now.since(heard.at)));
            Some(wall_ms.wrapping_sub(own_ms) as i64)
        };
        let heard = state.heard.iter().filter(|(_, heard)| !heard.is_silent);
        let clocks: BTreeMap<u32, i64> =
            heard.filter_map(|(peer, heard)| Some((peer.node_number, ahead_ms(heard)?))).collect();
        clocks.into_values().collect()
    }

    /// The room on this core's disk, as last measured.
    pub(crate) fn own_room(&self) -> Room {
        self.own_room.get()
    }

    /// Sets what bursts say of this core's disk.
    pub(crate) fn set_own_room(&self, room: Room) {
        self.own_room.set(room);
    }

    /// Sets what bursts say of this core's logs.
    pub(crate) fn set_log_marks(&self, marks: Vec<v1::LogMark>) {
        *self.log_marks.borrow_mut() = marks;
    }

    /// What this core remembers of the others' logs.
    pub(crate) fn memory(&self) -> LogMemory {
        self.state.borrow().memory.clone()
    }

    /// Takes up what was remembered before this process began.
    pub(crate) fn set_memory(&self, memory: LogMemory) {
        self.state.borrow_mut().memory = memory;
    }

    /// The room for a shard on another node, as that node last said.
    pub(crate) fn room_of(&self, node_number: u32, shard: u32) -> Room {
        let state = self.state.borrow();
        let core = state.core_of_shard(node_number, shard).unwrap_or(0);
        state.heard.get(&PeerCore { node_number, core }).map(|heard| heard.room).unwrap_or_default()
    }

    /// Whether any core of another node has said last that its disk is full.
    pub(crate) fn is_any_full(&self) -> bool {
        self.state.borrow().heard.values().any(|heard| heard.room.is_full())
    }

    /// Whether any core of a node has said last that its disk is full.
    pub(crate) fn is_full(&self, node_number: u32) -> bool {
        let state = self.state.borrow();
        state.heard.iter().any(|(peer, heard)| peer.node_number == node_number && heard.room.is_full())
    }

    /// Keeps links to live cores warm, and returns what became of others since the last call.
    pub(crate) fn tick(&self, now: Instant) -> PeerNews {
        let mut state = self.state.borrow_mut();
        let lost = std::mem::take(&mut state.lost);
        let mut silent = std::mem::take(&mut state.departed);
        for (peer, heard) in &mut state.heard {
            if !heard.is_silent && heard.at + self.silence_max.get() <= now {
                heard.is_silent = true;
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
                let way = self.express_past(peer, &link).unwrap_or(link);
                self.send_burst(peer, &way, &[]);
            }
        }
        PeerNews { lost, silent }
    }

    /// Whether somebody said since the last call that this node was removed from the cluster.
    pub(crate) fn take_told_removed(&self) -> bool {
        std::mem::take(&mut self.state.borrow_mut().is_told_removed)
    }

    /// Whether any core of the node can be reached.
    pub(crate) fn is_connected(&self, node_number: u32) -> bool {
        let state = self.state.borrow();
        state.links.iter().any(|(peer, link)| peer.node_number == node_number && link.is_connected())
    }

    /// Whether every core of the node that was ever heard has been silent for an election time-out.
    pub(crate) fn is_silent(&self, node_number: u32) -> bool {
        let state = self.state.borrow();
        let mut cores = state.heard.iter().filter(|(peer, _)| peer.node_number == node_number);
        cores.all(|(_, heard)| heard.is_silent)
    }

    /// Whether the core that owns a shard on another node has been silent for an election time-out.
    pub(crate) fn is_silent_for_shard(&self, node_number: u32, shard: u32) -> bool {
        let state = self.state.borrow();
        let heard = state
            .core_of_shard(node_number, shard)
            .and_then(|core| state.heard.get(&PeerCore { node_number, core }));
        heard.map_or_else(|| self.is_silent(node_number), |heard| heard.is_silent)
    }

    /// When any core of the node was last heard.
    pub(crate) fn heard_at(&self, node_number: u32) -> Option<Instant> {
        let state = self.state.borrow();
        let cores = state.heard.iter().filter(|(peer, _)| peer.node_number == node_number);
        cores.map(|(_, heard)| heard.at).max()
    }

    /// The core that owns the shard on another node, as far as is known.
    pub(crate) fn core_of_shard(&self, node_number: u32, shard: u32) -> Option<u16> {
        self.state.borrow().core_of_shard(node_number, shard)
    }

    /// How many cores another node has, if it has ever been reached.
    pub(crate) fn cores_of(&self, node_number: u32) -> Option<u16> {
        self.state.borrow().directory.get(&node_number).map(Directory::cores)
    }

    /// How the link to a node does: that of its first core speaks for it.
    pub(crate) fn link_state(&self, node_number: u32) -> LinkState {
        let state = self.state.borrow();
        state.links.get(&PeerCore { node_number, core: 0 }).map(PeerLink::state).unwrap_or_default()
    }

    /// Asks the core of a node that owns the shard.
    pub(crate) async fn request<Q: RequestMessage>(
        &self,
        node_number: u32,
        shard: u32,
        request: &Q,
        limit: Duration,
    ) -> Result<Q::Reply, RequestError> {
        let link = self.link_for_shard(node_number, shard, request.encoded_len())?;
        link.request(request, self.runtime.now() + limit).await
    }

    /// Passes on a client's request, flagged as forwarded.
    pub(crate) async fn forward(
        &self,
        node_number: u32,
        shard: u32,
        kind: FrameKind,
        body: &Bytes,
        limit: Duration,
    ) -> Result<Frame, RequestError> {
        let link = self.link_for_shard(node_number, shard, body.len())?;
        link.forward(kind, body, self.runtime.now() + limit).await
    }

    /// The link for a request of so many bytes.
    fn link_for_shard(
        &self,
        node_number: u32,
        shard: u32,
        bytes: usize,
    ) -> Result<PeerLink<R>, RequestError> {
        let peer = PeerCore { node_number, core: self.core_of_shard(node_number, shard).unwrap_or(0) };
        if bytes >= LONG_BYTES {
            self.make_way(peer);
        }
        self.link(peer)
            .ok_or_else(|| RequestError::NotSent(format!("node {node_number} is not a cluster member")))
    }

    /// A member as it is reached now.
    fn member_at(&self, peer: PeerCore) -> Option<(Arc<Cluster>, Member)> {
        let state = self.state.borrow();
        let (cluster, address) = (state.cluster.clone()?, state.address_of(peer.node_number)?);
        let member = Member { address, ..cluster.member(peer.node_number)? };
        Some((cluster, member))
    }

    /// The link to a core of a member; made at its first use.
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
            move || state.upgrade().and_then(|state| state.borrow().memory.tell(peer.node_number));
        let mut options = PeerOptions::new(
            self.connect_options(&member.address, peer.core),
            Rc::new(move || hello(&name, identity.clone(), remembered())),
        );
        options.memory = self.budget.clone();
        let (wanted, cluster_id) = (member.clone(), cluster.record.cluster_id);
        options.check = Rc::new(move |reply| check_reply(&wanted, &cluster_id.to_bytes(), reply));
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
    /// Where a member answers, as far as is known.
    fn address_of(&self, node_number: u32) -> Option<String> {
        let member = self.cluster.as_ref()?.member(node_number)?;
        Some(self.moved_to.get(&node_number).cloned().unwrap_or(member.address))
    }

    /// Takes the links out that lead elsewhere after a change.
    fn links_that_move(&mut self, change: impl FnOnce(&mut Self)) -> Vec<PeerLink<R>> {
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

    fn core_of_shard(&self, node_number: u32, shard: u32) -> Option<u16> {
        if shard == META_SHARD.0 {
            // It lives in the first log of every node.
            return Some(0);
        }
        self.directory.get(&node_number)?.core_of(shard)
    }

    fn on_event(&mut self, peer: PeerCore, event: LinkEvent) {
        match event {
            LinkEvent::Connected(reply) => {
                tracing::debug!(node = peer.node_number, core = peer.core, "connected");
                self.is_told_removed |= reply.removed;
                // One that does not serve yet has no logs to hold it against.
                if let Some(node) = reply.node.as_ref().filter(|_| !reply.shard_cores.is_empty()) {
                    self.memory.was_told(peer.node_number, node.boot_id);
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
