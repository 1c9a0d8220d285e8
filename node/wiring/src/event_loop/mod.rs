//! `Core` builds the components of one core, connects them, and drives its replicas.
//!
//! `routing` adds the router to it, and `lifecycle` adds startup and shutdown. New state belongs in a component.
//!
//! ```text
//! front ends ──▶ router ─▶ replica (raft + machine) ─▶ store
//!     ▲             │          │      ▲ durable          │
//!     └─ responses  ▼          ▼      │                  ▼
//!               mesh to     peers   emit: one log write, one burst to each peer
//!              other cores
//! ```
//!
//! All tasks of a core run on one thread, so its state is in `RefCell`s, which are never borrowed across an await. A
//! task that changes a replica marks it dirty; `emit` does the rest at the end of the round.

use std::cell::{Cell, RefCell};
use std::ops::Deref;
use std::rc::{Rc, Weak};
use std::sync::Arc;

use krita_net::{MemoryBudget, TlsConfig};
use krita_node_cluster::backup::BackupService;
use krita_node_cluster::hash_tags::HashTags;
use krita_node_cluster::transfer::{TransferDriver, Transfers};
use krita_node_config::input::NodeInput;
use krita_node_failure::NodeFailure;
use krita_node_features::changes::waiters::Waiters;
use krita_node_features::expiry::Sweeper;
use krita_node_features::hosts::leader_links::LeaderLinks;
use krita_node_features::hosts::router_handle::RouterHandle;
use krita_node_features::hosts::transaction_host::TransactionHost;
use krita_node_features::indexing::Indexer;
use krita_node_features::query::{ConsistentReader, NodeReader, QueryService};
use krita_node_features::queues::Queues;
use krita_node_features::snapshots::{CutService, SnapshotCoordinator};
use krita_node_features::transaction::TransactionService;
use krita_node_features::transaction::snapshot_views::ViewFinder;
use krita_node_features::unique::Unique;
use krita_node_features::writes::Stages;
use krita_node_features::writes::batch_parts::PartExecutor;
use krita_node_features::writes::divided_batches::DividedBatches;
use krita_node_features::writes::pipeline::Pipeline;
use krita_node_features::writes::range_delete::RangeDeleter;
use krita_node_limits::governor::Governor;
use krita_node_metadata::identity::Identity;
use krita_node_protocols::http::HttpFrontEnd;
use krita_node_request::access::{Auditor, Authorizer};
use krita_node_request::core_messages::CoreMessage;
use krita_node_request::metrics::CoreMetrics;
use krita_node_request::tracer::Tracer;
use krita_node_request::{CoreMesh, Lifecycle, LocalNode, MetaView, RunningConfig};
use krita_node_service::chain::{Chain, Dependencies};
use krita_node_shard::handles::bundler::Bundler;
use krita_node_shard::handles::fan_out::LeaderCache;
use krita_node_shard::handles::{Handles, LogClock, ReplicaSet};
use krita_node_shard::peers::Peers;
use krita_node_shard::repair::Repair;
use krita_node_shard::replica::source::Counters;
use krita_node_shard::replica::views::Views;
use krita_node_shard::replication::Replication;
use krita_node_shard::storage::open::ReplicaOpener;
use krita_runtime::{Mesh, Runtime};

use crate::event_loop::cluster::ClusterServices;
use crate::event_loop::history::HistoryComponents;
use crate::event_loop::lock_relay::LockRelay;
use crate::event_loop::maintenance::MaintenanceController;
use crate::event_loop::shard_cores::ShardCores;
use crate::event_loop::waiter_host::WaiterHost;

mod cluster;
mod emit;
pub(crate) mod history;
pub(crate) mod lock_relay;
mod maintenance;
mod metadata;
pub(crate) mod shard_cores;
mod step;
mod tick;
mod waiter_host;

/// The admission queue holds one request for each this many bytes of the budget for requests in flight. It must fill
/// first, because a connection without memory is no longer read, and its requests then wait unseen.
const BYTES_PER_WAITING_REQUEST: usize = 4 << 10;

/// The handles and components of one core.
pub(crate) struct Core {
    pub(crate) runtime: Runtime,
    pub(crate) node: Rc<LocalNode>,
    pub(crate) lifecycle: Rc<Lifecycle>,
    pub(crate) replicas: Rc<ReplicaSet>,
    pub(crate) clock: Rc<LogClock>,
    pub(crate) router: Rc<RouterHandle>,
    pub(crate) governor: Rc<Governor>,
    pub(crate) mesh: Rc<CoreMesh>,
    pub(crate) meta: Rc<MetaView>,
    pub(crate) running: Rc<RunningConfig>,
    pub(crate) replication: Replication,
    pub(crate) repair: Repair,
    pub(crate) history: HistoryComponents,
    pub(crate) shard_cores: ShardCores,
    pub(crate) bundler: Rc<Bundler<ShardCores>>,
    /// Where the requests of a fan-out go first.
    pub(crate) shard_leaders: LeaderCache,
    pub(crate) leader_links: Rc<LeaderLinks>,
    pub(crate) lock_relay: Rc<LockRelay>,
    pub(crate) node_reader: NodeReader<ShardCores>,
    pub(crate) query_reader: ConsistentReader<ShardCores>,
    pub(crate) query_service: Rc<QueryService>,
    pub(crate) snapshot_coordinator: Rc<SnapshotCoordinator<ShardCores>>,
    pub(crate) cut_service: Rc<CutService>,
    pub(crate) range_deleter: RangeDeleter,
    pub(crate) sweeper: Rc<Sweeper>,
    pub(crate) queues: Queues<Rc<RouterHandle>>,
    pub(crate) stages: Rc<Stages>,
    pub(crate) pipeline: Rc<Pipeline<TransactionHost>>,
    pub(crate) divided_batches: DividedBatches,
    pub(crate) part_executor: Rc<PartExecutor<TransactionHost>>,
    pub(crate) view_finder: ViewFinder,
    pub(crate) indexer: Rc<Indexer>,
    pub(crate) backup: BackupService,
    pub(crate) unique: Unique,
    pub(crate) transfers: Rc<Transfers>,
    transfer_driver: Rc<TransferDriver>,
    maintenance: MaintenanceController,
    hash_tags: Rc<HashTags>,
    pub(crate) tls: Option<TlsConfig>,
    pub(crate) authorizer: Rc<Authorizer>,
    pub(crate) auditor: Rc<Auditor>,
    pub(crate) tracer: Rc<Tracer>,
    pub(crate) chain: Rc<Chain>,
    pub(crate) peers: Rc<Peers>,
    pub(crate) cluster: ClusterServices,
    counters: Rc<Counters>,
    pub(crate) metrics: Rc<CoreMetrics>,
    pub(crate) opener: Rc<ReplicaOpener>,
    /// Bounds the messages in flight and the working memory.
    pub(crate) memory: MemoryBudget,
    /// The HTTP front end, which the shutdown needs. The reference is weak because the front ends own this core as
    /// their backend.
    pub(crate) http: RefCell<Weak<HttpFrontEnd>>,
    pub(crate) transactions: TransactionService<TransactionHost>,
    pub(crate) waiters: Waiters<WaiterHost>,
    /// Views of this core's shards that scans read from.
    pub(crate) views: Rc<Views>,
    /// When a read without a quorum was last logged.
    pub(crate) fell_back_at: Cell<Option<krita_runtime::Instant>>,
}

/// A core as its front ends, its features and its cluster components see it. It implements their traits.
#[derive(Clone)]
pub(crate) struct CoreHost(Rc<Core>);

impl Deref for CoreHost {
    type Target = Rc<Core>;

    #[inline]
    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl Core {
    pub(crate) fn host(self: &Rc<Self>) -> CoreHost {
        CoreHost(self.clone())
    }

    pub(crate) fn new(
        runtime: Runtime,
        mesh: Mesh<CoreMessage>,
        input: Arc<NodeInput>,
        identity: Identity,
    ) -> Result<Rc<Self>, NodeFailure> {
        let tls = match &input.certificates {
            None => None,
            Some(set) => Some(
                TlsConfig::from_pem(&set.ca, &set.certificate, &set.key)
                    .map_err(|error| NodeFailure(format!("cannot use the certificates: {error}")))?,
            ),
        };
        Ok(Rc::new_cyclic(|core| Self::assemble(core, runtime, mesh, input, identity, tls)))
    }

    /// Builds the components. They may keep `core`, but cannot upgrade it yet.
    fn assemble(
        core: &Weak<Self>,
        runtime: Runtime,
        mesh: Mesh<CoreMessage>,
        input: Arc<NodeInput>,
        identity: Identity,
        tls: Option<TlsConfig>,
    ) -> Self {
        let running = Rc::new(RunningConfig::new(&input, mesh.cores()));
        let limits = input.config.core_memory(mesh.cores());
        let memory = MemoryBudget::new(limits.in_flight);
        memory.set_pool_limit(limits.pools);
        let governor =
            Governor::new(runtime.clone(), memory.statistics().limit_bytes / BYTES_PER_WAITING_REQUEST);
        let peers = Rc::new(Peers::new(&runtime, &input, tls.clone(), memory.clone()));
        let node = Rc::new(LocalNode::new(&runtime, input.clone(), identity));
        let lifecycle = Rc::new(Lifecycle::new(input.stop.clone()));
        let (counters, views) = (Rc::new(Counters::default()), Rc::new(Views::new(&memory)));
        let clock = Rc::new(LogClock::new(runtime.clone(), &node));
        let opener = Rc::new(ReplicaOpener::new(
            runtime.clone(),
            node.clone(),
            running.clone(),
            peers.clone(),
            counters.clone(),
            views.clone(),
            clock.clone(),
        ));
        let (replicas, meta) = (Rc::new(ReplicaSet::default()), Rc::<MetaView>::default());
        let (log_clock, wall_clock, monotonic_clock) = (clock.clone(), runtime.clone(), runtime.clone());
        let metrics = CoreMetrics::new(move || monotonic_clock.now());
        let tracer = Tracer::new(&runtime, &input.spans);
        let authorizer = Rc::new(Authorizer::new(input.config.token_digest, move || log_clock.now_ms()));
        authorizer.accept_jwts(input.jwts.clone());
        let auditor = Rc::new(Auditor::new(
            input.audit.clone(),
            &input.config.audit,
            authorizer.clone(),
            meta.clone(),
            move || wall_clock.wall_clock(),
        ));
        let chain = Chain::new(&Dependencies {
            runtime: &runtime,
            node: &node,
            lifecycle: &lifecycle,
            running: &running,
            meta: &meta,
            authorizer: &authorizer,
            auditor: &auditor,
            metrics: &metrics,
            memory: &memory,
        });
        let mesh = Rc::new(CoreMesh::new(runtime.clone(), mesh, lifecycle.clone()));
        let handles = Handles {
            runtime: &runtime,
            node: &node,
            lifecycle: &lifecycle,
            running: &running,
            replicas: &replicas,
            mesh: &mesh,
            meta: &meta,
            peers: &peers,
            metrics: &metrics,
            governor: &governor,
            views: &views,
            clock: &clock,
            counters: &counters,
            memory: &memory,
        };
        let router = RouterHandle::new(&handles, chain.clone());
        let replication = Replication::new(&handles, opener.clone());
        let repair = Repair::new(&handles, &replication);
        let sweeper = Rc::new(Sweeper::new(&handles));
        let leader_links = LeaderLinks::new(&handles, replication.node_removal.clone());
        let stages = Stages::new(&handles, replication.disk_space.clone());
        let queues = Queues::new(&handles, stages.write_rules.clone(), router.clone());
        let jobs = Some(queues.service.clone());
        let host = TransactionHost::new(&handles, stages.clone(), router.clone(), leader_links.clone(), jobs);
        let lock_relay = LockRelay::new(host.clone(), router.clone());
        let transactions = TransactionService::new(host, handles.memory);
        let unique = Unique::new(&handles, replication.disk_space.clone(), &stages.unique);
        let pipeline =
            Pipeline::new(&handles, stages.clone(), transactions.host.clone(), transactions.locks.clone());
        let snapshot_reads = transactions.snapshot_reads.clone();
        let shard_cores = ShardCores::new(&handles, core.clone());
        // The fields that borrow the handles come before those that take them.
        Self {
            part_executor: PartExecutor::new(
                &handles,
                memory.clone(),
                stages.clone(),
                pipeline.clone(),
                snapshot_reads,
            ),
            divided_batches: DividedBatches::new(&handles, stages.clone()),
            view_finder: ViewFinder::new(&handles),
            backup: BackupService::new(&handles, stages.write_rules.clone()),
            indexer: Rc::new(Indexer::new(&handles, replication.disk_space.clone())),
            transfers: Rc::new(Transfers::new(&handles, &replication)),
            transfer_driver: Rc::new(TransferDriver::new(&handles)),
            maintenance: MaintenanceController::new(&handles),
            hash_tags: Rc::new(HashTags::new(&handles)),
            cluster: ClusterServices::new(&handles, memory.clone()),
            history: HistoryComponents::new(&handles, Rc::new(shard_cores.clone())),
            query_service: Rc::new(QueryService::new(&handles)),
            cut_service: Rc::new(CutService::new(&handles)),
            bundler: Rc::new(Bundler::new(runtime.clone(), shard_cores.clone())),
            node_reader: NodeReader::new(runtime.clone(), shard_cores.clone(), memory.clone()),
            query_reader: ConsistentReader::new(&handles, memory.clone(), shard_cores.clone()),
            snapshot_coordinator: SnapshotCoordinator::new(&handles, shard_cores.clone()),
            range_deleter: RangeDeleter::new(runtime.clone(), metrics.clone()),
            shard_cores,
            shard_leaders: LeaderCache::default(),
            leader_links,
            lock_relay,
            queues,
            transactions,
            waiters: Waiters::new(WaiterHost {
                runtime: runtime.clone(),
                running: running.clone(),
                replicas: replicas.clone(),
                clock: clock.clone(),
                metrics: metrics.clone(),
                router: router.clone(),
                stages: stages.clone(),
            }),
            replicas,
            clock,
            router,
            mesh,
            meta,
            replication,
            repair,
            sweeper,
            stages,
            pipeline,
            unique,
            runtime,
            node,
            lifecycle,
            tls,
            running,
            authorizer,
            auditor,
            tracer,
            chain,
            peers,
            counters,
            metrics,
            governor,
            opener,
            memory,
            http: RefCell::default(),
            views,
            fell_back_at: Cell::new(None),
        }
    }

    /// Returns the handles for constructing the components that run as tasks.
    pub(crate) fn handles(&self) -> Handles<'_> {
        Handles {
            runtime: &self.runtime,
            node: &self.node,
            lifecycle: &self.lifecycle,
            replicas: &self.replicas,
            clock: &self.clock,
            mesh: &self.mesh,
            meta: &self.meta,
            running: &self.running,
            peers: &self.peers,
            counters: &self.counters,
            views: &self.views,
            metrics: &self.metrics,
            governor: &self.governor,
            memory: &self.memory,
        }
    }
}
