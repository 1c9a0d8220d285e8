//! The state of one core of a node, and the helpers that all features use.
//!
//! ```text
//! connections ─▶ router ─▶ replica (raft + machine) ─▶ store
//!     ▲             │          │      ▲ durable          │
//!     └─ answers    ▼          ▼      │                  ▼
//!               mesh to     peers   emit: one log write, one burst to each peer
//!              other cores
//! ```
//!
//! All tasks of a core run on one thread, so its state is in `RefCell`s, which are never borrowed across an await. A
//! task that changes a replica calls `touch`; `emit` does the rest at the end of the round.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use krita_net::http::HttpServer;
use krita_net::{MemoryBudget, TlsConfig};
use krita_proto::v1;
use krita_runtime::{CoreId, Mesh, MeshFull, Notify, Runtime, TaskClass};

use crate::base::budget::Budget;
use crate::base::by_shard::ByShard;
use crate::base::clock::Clock;
use crate::base::failure::{Failure, NodeFailure};
use crate::base::log_throttle::LogThrottle;
use crate::base::shares::{LockShares, ScanShares};
use crate::config::input::NodeInput;
use crate::core::auditing::Auditing;
use crate::core::callers::Callers;
use crate::core::gossip::Gossiping;
use crate::core::incoming::{Incoming, MovePace};
use crate::core::log_writer::LogWriter;
use crate::core::mesh::CoreMessage;
use crate::core::outgoing::Outgoing;
use crate::core::promise::Promises;
use crate::core::running::Running;
use crate::core::transactions::Driving;
use crate::identity::forming::Forming;
use crate::identity::{Identity, Joined, NodeUuid};
use crate::meta::{FEATURE_MIN, MetaState};
use crate::metrics::CoreMetrics;
use crate::peers::Peers;
use crate::peers::cluster::Cluster;
use crate::peers::replica_notes::ReplicaNotes;
use crate::replica::Replica;
use crate::replica::reads::READING_BYTES_MAX;
use crate::replica::responder::Responder;
use crate::replica::source::Counters;
use crate::replica::views::Views;
use crate::server::doors::Doors;

pub(crate) mod auditing;
pub(crate) mod callers;
pub(crate) mod compaction;
pub(crate) mod deeds;
pub(crate) mod gossip;
pub(crate) mod incoming;
pub(crate) mod log_writer;
pub(crate) mod mesh;
pub(crate) mod outgoing;
mod promise;
pub(crate) mod running;
pub(crate) mod timing;
pub(crate) mod transactions;
pub(crate) mod turns;

/// Most requests of one core that wait for other cores.
const TICKETS_MAX: usize = 16 * 1024;

/// The state of one core.
pub(crate) struct Core<R: Runtime> {
    pub(crate) runtime: R,
    pub(crate) mesh: R::Mesh<CoreMessage<R::Handoff>>,
    pub(crate) input: Arc<NodeInput>,
    pub(crate) identity: Identity,
    pub(crate) tls: Option<TlsConfig>,
    /// What counts of the configuration now; `input` has what the node was started with.
    pub(crate) running: Running,
    pub(crate) callers: Callers,
    pub(crate) auditing: Auditing,
    pub(crate) peers: Rc<Peers<R>>,
    /// The time for the log; see `clock`.
    pub(crate) clock: Cell<Clock>,
    /// Who is up and who is down.
    pub(crate) gossiping: Gossiping<R>,
    pub(crate) counters: Rc<Counters>,
    pub(crate) metrics: Rc<CoreMetrics>,
    /// None until the cluster is formed and this core's logs are open.
    pub(crate) serving: RefCell<Option<Serving<R>>>,
    /// What nodes have said of this one's logs before this core served, with their numbers.
    pub(crate) early_memory: RefCell<Vec<(u32, krita_proto::v1::RememberedLogs)>>,
    /// The newest state of the meta group that core 0 has applied. Also known before this core serves.
    pub(crate) meta_state: RefCell<Option<Arc<MetaState>>>,
    /// Shards whose replicas may have output; see `emit`.
    pub(crate) dirty: RefCell<Vec<u32>>,
    /// Wakes `emit`.
    pub(crate) round: Notify,
    pub(crate) tickets: RefCell<Tickets>,
    /// Snapshots being received, by the id that their sender gave them.
    pub(crate) incoming: RefCell<BTreeMap<u64, Incoming<R>>>,
    /// Snapshots on their way out.
    pub(crate) outgoing: Outgoing,
    /// How fast snapshots go out to new replicas.
    pub(crate) move_pace: MovePace,
    /// Limits the memory of values that are read for answers.
    pub(crate) reading: Rc<Budget>,
    pub(crate) connections: Cell<u32>,
    /// Bounds the bytes of requests and responses in flight.
    pub(crate) memory: MemoryBudget,
    /// Rate-limits the log lines about rejected clients.
    pub(crate) log_throttle: LogThrottle,
    /// How many orders to shards are being carried out.
    pub(crate) orders_waiting: Cell<u32>,
    /// Shards whose replica is being opened or removed; see `membership`.
    pub(crate) changing: RefCell<BTreeSet<u32>>,
    /// A task is writing a file of replica notes.
    pub(crate) is_noting: Cell<bool>,
    /// Serves HTTP connections; set when the core starts.
    pub(crate) http: OnceCell<Rc<HttpServer<R, Doors<R>>>>,
    pub(crate) scan_shares: ScanShares,
    pub(crate) lock_shares: LockShares,
    /// Those of the node; on core 0.
    promises: Promises,
    /// Transactions whose steps this core drives.
    pub(crate) driving: Driving,
    /// Views of this core's shards that scans read from.
    pub(crate) views: Rc<Views<R>>,
    /// The cluster's setting `read_fallback`: any replica answers reads that no leader confirms.
    pub(crate) reads_fall_back: Cell<bool>,
    /// When the log last said that a read was answered without a quorum.
    pub(crate) fell_back_at: Cell<Option<krita_runtime::Instant>>,
    /// What status says until the node serves: its state, and problems.
    pub(crate) forming_status: RefCell<(String, Vec<String>)>,
    /// Set if the cluster has removed this node: the reason. See `removal`.
    pub(crate) removal: RefCell<Option<String>>,
    pub(crate) first: First,
    pub(crate) started_at: krita_runtime::Instant,
    /// The wall clock at that moment.
    pub(crate) started_wall: krita_runtime::WallTime,
    failure: RefCell<Option<NodeFailure>>,
    ended: Cell<bool>,
    end: Notify,
}

/// State of core 0 alone: how the node gets into its cluster.
#[derive(Default)]
pub(crate) struct First {
    /// The cluster that this node joined after others had formed it.
    pub(crate) joined: RefCell<Option<Joined>>,
    /// This node is joining, and no longer accepts a record for forming.
    pub(crate) is_joining: Cell<bool>,
    /// The node waits for an operator to say what to form or join.
    pub(crate) waits_for_order: Cell<bool>,
    /// The order that it followed: nodes to form a cluster with, or members to join at.
    pub(crate) ordered: RefCell<Option<(Vec<String>, Vec<String>)>>,
    /// Addresses of members to join at.
    pub(crate) join_at: RefCell<Vec<String>>,
    /// The state of forming, if this node forms a cluster.
    pub(crate) forming: RefCell<Option<Forming>>,
    /// Until when that may turn out to have been a mistake.
    pub(crate) doubtful_until: Cell<Option<krita_runtime::Instant>>,
    /// A node is being admitted.
    pub(crate) is_admitting: Cell<bool>,
    /// A node of another cluster is being asked who founded that one.
    pub(crate) is_asking: Cell<bool>,
}

/// What a core has from when it serves.
pub(crate) struct Serving<R: Runtime> {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) logs: Vec<LogWriter<R>>,
    pub(crate) replicas: ByShard<Replica<R>>,
    /// Which replicas of this core's shards are here, and which were removed for good.
    pub(crate) notes: ReplicaNotes,
    /// By shard: the nodes of the other replicas when the one here was removed.
    pub(crate) departed: BTreeMap<u32, Vec<u32>>,
}

impl<R: Runtime> Core<R> {
    pub(crate) fn new(
        runtime: R,
        mesh: R::Mesh<CoreMessage<R::Handoff>>,
        input: Arc<NodeInput>,
        identity: Identity,
    ) -> Result<Self, NodeFailure> {
        let running = Running::new(&input);
        let callers = Callers::new(input.config.token_digest);
        let auditing = Auditing::new(input.audit.clone(), &input.config);
        let tls = match &input.certificates {
            None => None,
            Some(set) => Some(
                TlsConfig::from_pem(&set.ca, &set.certificate, &set.key)
                    .map_err(|error| NodeFailure(format!("cannot use the certificates: {error}")))?,
            ),
        };
        let memory = MemoryBudget::new(input.config.in_flight_bytes(mesh.cores()));
        let peers = Rc::new(Peers::new(&runtime, &input, tls.clone(), memory.clone()));
        let started_at = runtime.now();
        let started_wall = runtime.wall_clock();
        let log_clock = Clock::new(started_at, started_wall.0);
        let clock = runtime.clone();
        Ok(Self {
            runtime,
            mesh,
            input,
            identity,
            tls,
            running,
            callers,
            auditing,
            peers,
            clock: Cell::new(log_clock),
            gossiping: Gossiping::new(),
            counters: Rc::default(),
            metrics: CoreMetrics::new(move || clock.now()),
            serving: RefCell::new(None),
            early_memory: RefCell::default(),
            meta_state: RefCell::default(),
            dirty: RefCell::default(),
            round: Notify::new(),
            tickets: RefCell::default(),
            incoming: RefCell::default(),
            outgoing: Outgoing::default(),
            move_pace: MovePace::default(),
            reading: Budget::new(READING_BYTES_MAX),
            connections: Cell::new(0),
            memory,
            log_throttle: LogThrottle::default(),
            orders_waiting: Cell::new(0),
            changing: RefCell::default(),
            is_noting: Cell::new(false),
            http: OnceCell::new(),
            scan_shares: ScanShares::default(),
            lock_shares: LockShares::default(),
            promises: Promises::default(),
            driving: Driving::default(),
            views: Rc::new(Views::new()),
            reads_fall_back: Cell::new(false),
            fell_back_at: Cell::new(None),
            forming_status: RefCell::new(("starting".to_owned(), Vec::new())),
            removal: RefCell::default(),
            first: First::default(),
            started_at,
            started_wall,
            failure: RefCell::new(None),
            ended: Cell::new(false),
            end: Notify::new(),
        })
    }

    /// The cluster's feature version, as far as this core knows.
    pub(crate) fn feature(&self) -> u32 {
        self.meta_state.borrow().as_ref().map_or(FEATURE_MIN, |state| state.feature().0)
    }

    /// Ends the node because it cannot go on safely.
    pub(crate) fn fail(&self, reason: String) {
        self.note_failure(reason);
        self.finish();
    }

    /// The same, but all cores first hand over their leaderships.
    pub(crate) fn give_up(&self, reason: String) {
        self.note_failure(reason);
        self.input.stop.stop_after_failure();
    }

    fn note_failure(&self, reason: String) {
        if self.failure.borrow().is_none() {
            tracing::error!(reason, "fatal error, shutting down");
            *self.failure.borrow_mut() = Some(NodeFailure(reason));
        }
    }

    /// Whether this core ends because of a failure.
    pub(crate) fn has_failed(&self) -> bool {
        self.failure.borrow().is_some()
    }

    /// Ends the core.
    pub(crate) fn finish(&self) {
        self.ended.set(true);
        self.end.notify();
    }

    pub(crate) fn is_ending(&self) -> bool {
        self.ended.get()
    }

    /// Completes when the core ends, with the reason if it failed.
    pub(crate) async fn end(&self) -> Result<(), NodeFailure> {
        self.end.notified().await;
        match self.failure.borrow().clone() {
            Some(failure) => Err(failure),
            None => Ok(()),
        }
    }

    /// The time for the log, in milliseconds since 1970.
    pub(crate) fn clock_ms(&self) -> u64 {
        self.clock.get().tell(self.runtime.now())
    }

    /// Whether this is core 0, which forms the cluster and speaks for the node.
    pub(crate) fn is_first(&self) -> bool {
        self.runtime.core() == CoreId(0)
    }

    /// Why a request cannot be served yet.
    pub(crate) fn not_serving(&self) -> Failure {
        Failure::not_ready(format!("this node is not ready: {}", self.forming_status.borrow().0))
    }

    /// Notes that a replica may have output, for `emit`.
    pub(crate) fn touch(&self, replica: &mut Replica<R>) {
        if !replica.is_dirty {
            replica.is_dirty = true;
            self.dirty.borrow_mut().push(replica.shard);
            self.round.notify();
        }
    }

    /// Looks at a replica of this core, if it is here.
    pub(crate) fn look_at<T>(&self, shard: u32, look: impl FnOnce(&Replica<R>) -> T) -> Option<T> {
        self.serving.borrow().as_ref()?.replicas.get(shard).map(look)
    }

    /// Runs `change` on a replica of this core, if it is here, and notes that it may have output.
    pub(crate) fn with_replica<T>(&self, shard: u32, change: impl FnOnce(&mut Replica<R>) -> T) -> Option<T> {
        let mut guard = self.serving.borrow_mut();
        let replica = guard.as_mut()?.replicas.get_mut(shard)?;
        let result = change(replica);
        self.touch(replica);
        Some(result)
    }

    /// Queues a message for a core; one that must not be lost waits in a task until there is room.
    pub(crate) fn send_to_core(self: &Rc<Self>, to: CoreId, message: CoreMessage<R::Handoff>) {
        if let Err(MeshFull(message)) = self.mesh.send(to, message) {
            let core = self.clone();
            self.runtime.spawn(TaskClass::Foreground, "mesh-retry", async move {
                let mut message = message;
                while let Err(MeshFull(back)) = core.mesh.send(to, message) {
                    message = back;
                    core.runtime.sleep(Duration::from_millis(1)).await;
                    if core.is_ending() {
                        return;
                    }
                }
            });
        }
    }

    pub(crate) fn publish_forming(self: &Rc<Self>, state: String, problems: Vec<String>) {
        for core in (1..self.mesh.cores()).map(CoreId) {
            self.send_to_core(
                core,
                CoreMessage::FormingStatus { state: state.clone(), problems: problems.clone() },
            );
        }
        *self.forming_status.borrow_mut() = (state, problems);
    }

    pub(crate) fn stop_before_serving(self: &Rc<Self>) {
        for core in (1..self.mesh.cores()).map(CoreId) {
            self.send_to_core(core, CoreMessage::Finish);
        }
        self.finish();
    }

    /// This node's identity without a cluster.
    pub(crate) fn bare_identity(&self) -> v1::NodeIdentity {
        v1::NodeIdentity {
            node_id: self.identity.node_id.clone(),
            node_uuid: self.identity.node_uuid.to_bytes(),
            cluster_id: Bytes::new(),
            node_number: 0,
            advertised_address: self.input.config.advertised_address.clone(),
            boot_id: self.input.boot_id,
        }
    }

    /// Whether the number belongs to a member. Numbers are never reused.
    pub(crate) fn is_member(&self, number: u32) -> bool {
        let guard = self.serving.borrow();
        guard.as_ref().is_some_and(|serving| serving.cluster.has_member(number))
    }

    /// The number of a node, if it is a member with the data directory that the cluster knows.
    pub(crate) fn number_of(&self, node: &v1::NodeIdentity) -> Option<u32> {
        let uuid = NodeUuid::from_bytes(&node.node_uuid)?;
        let guard = self.serving.borrow();
        guard.as_ref()?.cluster.number_of(uuid)
    }
}

/// Requests that wait for other cores, by number.
#[derive(Default)]
pub(crate) struct Tickets {
    next: u64,
    open: BTreeMap<u64, Responder>,
}

impl Tickets {
    /// Returns a number for the request. `None`: too many are open; the request was refused.
    pub(crate) fn issue(&mut self, responder: Responder) -> Option<u64> {
        if self.open.len() >= TICKETS_MAX {
            responder.fail(&Failure::overloaded("too many requests are waiting for other cores"));
            return None;
        }
        self.next += 1;
        self.open.insert(self.next, responder);
        Some(self.next)
    }

    /// Takes the responder of a number.
    pub(crate) fn redeem(&mut self, ticket: u64) -> Option<Responder> {
        self.open.remove(&ticket)
    }
}
