//! One core's links to the other nodes, and what it knows about those nodes.
//!
//! A core has two kinds of links. It *keeps* a link to each core with which it shares a Raft group, and sends
//! keep-alives on it. For requests it needs only one link per node, because that node's mesh reaches the right core.
//! Such a link opens on demand, is silent, and closes when it is idle.
//!
//! - `bursts`: sends and receives Raft messages. `requests`: chooses the link for a request.
//! - `upkeep`: decides which links exist. `keep_alive`: how often they send. `connecting`: opens them.
//! - `links`, `express`, `direct`: the open links. `usage`: their descriptors and metrics.
//! - `contacts`: the latest burst of each peer core. `reachability`: whether a node is up, also without a link to it.
//! - `members`: the nodes' addresses. `directory`: their shards' cores. `log_memory`: their logs' positions.
//! - `peer_clock`: the estimate of a peer's wall clock.
//! - `supervisor`: the detours and probes of a link. `health`: which nodes are slow.
//!
//! A link carries Raft messages and requests one way, and only responses the other way. Only its sender closes it, and
//! not while a request is pending. A connection to a machine that has lost power can seem open, so a new boot ID closes
//! the links to the previous process. Followers keep links to each other too, because a vote that is sent while its
//! link connects is lost.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use krita_net::{MemoryBudget, TlsConfig};
use krita_node_config::input::NodeInput;
use krita_node_request::raft_wire::Queued;
use krita_node_request::topology::peer_summary::PeerSummary;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_raft::Timing;
use krita_runtime::{CoreId, Instant, Runtime};

use crate::peers::contacts::Contacts;
use crate::peers::directory::Directories;
use crate::peers::express::ExpressLinks;
use crate::peers::free_space::FreeSpace;
use crate::peers::health::Health;
use crate::peers::links::Links;
use crate::peers::log_memory::LogMemory;
use crate::peers::members::Members;

mod bursts;
mod connecting;
mod contacts;
mod direct;
mod directory;
mod express;
pub mod free_space;
mod handshake;
pub mod health;
mod keep_alive;
mod links;
pub mod log_memory;
mod members;
mod peer_clock;
mod reachability;
pub mod requests;
mod supervisor;
mod upkeep;
mod usage;

pub use keep_alive::Relation;

/// The election timeout that is assumed for a node or a data directory that does not state its own. It is the default
/// of the releases that did not report it.
pub const ELECTION_TIMEOUT_ASSUMED: Duration = Duration::from_millis(750);

/// A core of another node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct PeerCore {
    pub node_number: u32,
    pub core: u16,
}

impl PeerCore {
    /// The core that represents a node.
    fn first_of(node_number: u32) -> Self {
        Self { node_number, core: 0 }
    }

    fn all_of(node_number: u32) -> RangeInclusive<Self> {
        Self::first_of(node_number)..=Self { node_number, core: u16::MAX }
    }
}

/// One core's links to the other nodes, and what those nodes have reported.
pub struct Peers {
    runtime: Runtime,
    input: Arc<NodeInput>,
    tls: Option<TlsConfig>,
    /// The core's budget, to which large frames are charged.
    budget: MemoryBudget,
    /// This node's election timeout. When a peer core is silent for this long, the quiescent groups that it leads wake
    /// up.
    election_timeout: Cell<Duration>,
    /// The promise that every burst reports; see `replication::timing`.
    promise: Cell<Duration>,
    /// The shortest interval between keep-alives.
    heartbeat_interval: Cell<Duration>,
    /// The free space on this core's disk, which every burst reports.
    own_space: Cell<FreeSpace>,
    /// Whether any core of this node has a full disk. Only core 0 knows it, and its bursts report it.
    is_node_full: Cell<bool>,
    /// The durable positions of this core's logs, which every burst reports.
    log_marks: RefCell<Vec<v1::LogMark>>,
    /// How many of this core's suspect marks are not durable yet.
    pub(crate) unsaved_suspect_marks: Cell<u32>,
    keep_alives_sent: Cell<u64>,
    requests_relayed: Cell<u64>,
    health: Rc<Health>,
    /// Never borrowed while a link is started, because the link's task may run at once and borrow it too.
    state: Rc<RefCell<State>>,
}

struct State {
    members: Members,
    directories: Directories,
    links: Links,
    express: ExpressLinks,
    /// How many requests have lacked a direct link since the last refresh, by peer core.
    demand: BTreeMap<PeerCore, u32>,
    /// Messages of this round, by peer core.
    outgoing: BTreeMap<PeerCore, Vec<Queued>>,
    contacts: Contacts,
    /// The latest summary that core 0 has made.
    summary: Arc<PeerSummary>,
    /// The promises that members have reported, by node number.
    promises: BTreeMap<u32, Duration>,
    memory: LogMemory,
    /// Connections that were lost since the last tick.
    lost: Vec<PeerCore>,
    /// The cores to which an attempt to connect has failed since the last tick.
    unreachable: Vec<PeerCore>,
    /// A peer's handshake has reported that this node was removed from the cluster.
    is_removal_reported: bool,
    /// When [`Peers::refresh`] is due; `None` if it is due at once.
    refresh_at: Option<Instant>,
}

impl Peers {
    pub fn new(
        runtime: &Runtime,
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
            election_timeout: Cell::new(config.election_timeout),
            promise: Cell::new(config.promise()),
            heartbeat_interval: Cell::new(config.heartbeat_interval),
            own_space: Cell::default(),
            is_node_full: Cell::new(false),
            log_marks: RefCell::default(),
            unsaved_suspect_marks: Cell::new(0),
            keep_alives_sent: Cell::new(0),
            requests_relayed: Cell::new(0),
            health: Rc::default(),
            state: Rc::new(RefCell::new(State {
                members: Members::default(),
                directories: Directories::default(),
                links: Links::new(),
                express: ExpressLinks::new(),
                demand: BTreeMap::new(),
                outgoing: BTreeMap::new(),
                contacts: Contacts::default(),
                summary: Arc::default(),
                promises: BTreeMap::new(),
                memory: LogMemory::default(),
                lost: Vec::new(),
                unreachable: Vec::new(),
                is_removal_reported: false,
                refresh_at: None,
            })),
        }
    }

    /// The core's memory ledger.
    pub fn budget(&self) -> &MemoryBudget {
        &self.budget
    }

    /// Records a member's promise. Returns false if it is unchanged.
    pub fn set_promise(&self, node_number: u32, promise: Duration) -> bool {
        self.state.borrow_mut().promises.insert(node_number, promise) != Some(promise)
    }

    /// The promise that this core reports.
    pub fn own_promise(&self) -> Duration {
        self.promise.get()
    }

    /// The shortest promise that any member has reported.
    pub(crate) fn shortest_promise(&self) -> Option<Duration> {
        self.state.borrow().promises.values().min().copied()
    }

    /// Sets the timeouts that the links use, and the promise that they report.
    pub(crate) fn set_timeouts(&self, timing: Timing, promise: Duration) {
        self.election_timeout.set(timing.election_timeout);
        self.heartbeat_interval.set(timing.heartbeat_interval);
        self.promise.set(promise);
        self.state.borrow_mut().refresh_at = None;
    }

    /// What the probes show about this node and its peers.
    pub fn health(&self) -> &Health {
        &self.health
    }

    /// The free space on this core's disk, as last measured.
    pub fn own_space(&self) -> FreeSpace {
        self.own_space.get()
    }

    /// Sets the free space that bursts report. A change of the headroom is reported at the next tick.
    pub fn set_own_space(&self, space: FreeSpace) {
        if self.own_space.replace(space).headroom != space.headroom {
            self.hasten_keep_alives();
        }
    }

    /// Sets whether any core of this node has a full disk. A change is reported at the next tick.
    pub fn set_node_full(&self, is_full: bool) {
        if self.is_node_full.replace(is_full) != is_full {
            self.hasten_keep_alives();
        }
    }

    /// Sets the durable log positions that bursts report.
    pub(crate) fn set_log_marks(&self, marks: Vec<v1::LogMark>) {
        *self.log_marks.borrow_mut() = marks;
    }

    /// The log positions that the peers have reported to this core.
    pub fn memory(&self) -> LogMemory {
        self.state.borrow().memory.clone()
    }

    /// Restores the log positions that an earlier process saved.
    pub(crate) fn set_memory(&self, memory: LogMemory) {
        self.state.borrow_mut().memory = memory;
    }

    /// The free space last reported by the core that owns the shard on another node. It is known only if the two cores
    /// share a group.
    pub fn space_of(&self, node_number: u32, shard: ShardNumber) -> FreeSpace {
        let state = self.state.borrow();
        let core = state.directories.core_of(node_number, shard).unwrap_or(0);
        state.contacts.get(PeerCore { node_number, core }).map(|contact| contact.space).unwrap_or_default()
    }

    /// Whether any peer core's latest burst reported a full disk.
    pub(crate) fn is_any_full(&self) -> bool {
        self.state.borrow().contacts.is_any_full()
    }

    /// Whether any core of this peer has a full disk, according to its latest bursts. Only core 0 knows that of every
    /// node.
    pub fn is_full(&self, node_number: u32) -> bool {
        let state = self.state.borrow();
        state.contacts.of_node(node_number).any(|contact| contact.is_node_full || contact.space.is_full())
    }

    /// Whether a peer has reported, since the last call, that this node was removed from the cluster.
    pub fn take_removal_report(&self) -> bool {
        std::mem::take(&mut self.state.borrow_mut().is_removal_reported)
    }

    /// The core that owns the shard on another node, as far as is known.
    pub fn core_of_shard(&self, node_number: u32, shard: ShardNumber) -> Option<u16> {
        self.state.borrow().directories.core_of(node_number, shard)
    }

    /// How many cores another node has, if it is known.
    pub fn cores_of(&self, node_number: u32) -> Option<u16> {
        self.state.borrow().directories.cores_of(node_number)
    }

    fn is_first_core(&self) -> bool {
        self.runtime.core() == CoreId(0)
    }

    fn hasten_keep_alives(&self) {
        self.state.borrow().links.iter().for_each(|(_, link)| link.hasten_keep_alive());
    }
}
