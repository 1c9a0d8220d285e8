//! Builds the components of `krita_node_cluster` for one core, and implements the traits through which they reach the
//! rest of the node.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use krita_engine::{LogError, ShardId, Store};
use krita_net::MemoryBudget;
use krita_node_cluster::bootstrap::Bootstrap;
use krita_node_cluster::compaction::Compactor;
use krita_node_cluster::duplicates::DuplicateDetector;
use krita_node_cluster::erasure::{Eraser, ErasureHost};
use krita_node_cluster::events;
use krita_node_cluster::gossip::GossipService;
use krita_node_cluster::host::{
    AuditTrail, Checkpoints, MembershipFollower, MetaGroup, ShardRequests, Splits,
};
use krita_node_cluster::join_service::JoinService;
use krita_node_cluster::meta_service::MetaService;
use krita_node_cluster::metrics_copies::MetricsCopies;
use krita_node_cluster::promise::Promises;
use krita_node_cluster::readiness::ReadinessCheck;
use krita_node_cluster::recent_metrics::RecentMetrics;
use krita_node_cluster::recovery::ShardRecovery;
use krita_node_cluster::scrape::Scraper;
use krita_node_cluster::status::StatusReporter;
use krita_node_failure::Failure;
use krita_node_features::transaction::fan_out_to_part;
use krita_node_metadata::{Command, META_SHARD, MetaState, Outcome};
use krita_node_request::message::Message;
use krita_node_security::audit::AuditEvent;
use krita_node_shard::handles::Handles;
use krita_node_shard::handles::leader_handle::LeaderTerm;
use krita_node_shard::replica::Replica;
use krita_proto::frame::RequestMessage;
use krita_proto::ring::HashRange;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_raft::Term;
use krita_runtime::Instant;

use crate::event_loop::CoreHost;

/// How long a metadata command may take from its proposal until it is applied.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The cluster components that serve requests. The others are owned by their tasks.
pub(crate) struct ClusterServices {
    pub(crate) bootstrap: Rc<Bootstrap>,
    pub(crate) duplicates: Rc<DuplicateDetector>,
    pub(crate) join_service: Rc<JoinService>,
    pub(crate) gossip: Rc<GossipService>,
    pub(crate) promises: Rc<Promises>,
    pub(crate) metadata: Rc<MetaService>,
    pub(crate) recovery: ShardRecovery,
    pub(crate) readiness: Rc<ReadinessCheck>,
    pub(crate) status: Rc<StatusReporter>,
    pub(crate) scraper: Scraper,
    pub(crate) recent_metrics: Rc<RecentMetrics>,
    pub(crate) metrics_copies: Rc<MetricsCopies>,
    pub(crate) compactor: Rc<Compactor>,
    pub(crate) eraser: Rc<Eraser>,
}

impl ClusterServices {
    pub(super) fn new(handles: &Handles<'_>, memory: MemoryBudget) -> Self {
        let duplicates = Rc::new(DuplicateDetector::new(handles));
        let gossip = Rc::new(GossipService::new(handles));
        let promises = Rc::new(Promises::new(handles));
        let metadata = Rc::new(MetaService::new(handles));
        let readiness = Rc::new(ReadinessCheck::new(handles));
        let status = Rc::new(StatusReporter::new(handles, readiness.clone()));
        Self {
            bootstrap: Rc::new(Bootstrap::new(handles, duplicates.clone(), gossip.clone(), promises.clone())),
            join_service: Rc::new(JoinService::new(handles)),
            recovery: ShardRecovery::new(handles, metadata.clone()),
            recent_metrics: Rc::new(RecentMetrics::new(handles, status.clone())),
            metrics_copies: Rc::new(MetricsCopies::new(handles)),
            scraper: Scraper::new(handles, memory, status.clone()),
            compactor: Rc::new(Compactor::new(handles)),
            eraser: Rc::new(Eraser::new(handles)),
            duplicates,
            gossip,
            promises,
            metadata,
            readiness,
            status,
        }
    }
}

impl MetaGroup for CoreHost {
    fn leader_state(&self) -> Option<(Term, Arc<MetaState>)> {
        self.replication.metadata.leader_state()
    }

    fn least_free_bytes(&self, state: &MetaState) -> Option<u64> {
        krita_node_metadata::planner::preconditions::least_free_bytes(state, &self.meta.observed().free_bytes)
    }

    fn local_state(&self) -> Option<(Arc<MetaState>, v1::ServedBy)> {
        let read =
            |replica: &Replica| Some((replica.machine().meta_state()?.clone(), replica.group().served_by()));
        self.replicas.inspect(META_SHARD, read)?
    }

    async fn read_barrier(&self, deadline: Instant) -> Result<(), Failure> {
        self.replicas.barrier(META_SHARD, self.runtime.now(), deadline).await.map(drop)
    }

    fn record_attempt(&self, action: &'static str, shard: ShardNumber, error: Option<&str>) {
        // A task that ends with its leadership has not failed.
        let error = error.filter(|_| self.replication.metadata.leader_state().is_some());
        self.replicas.task_failures().record(self.runtime.now(), action, Some(shard.0), error);
    }

    async fn propose_once(
        &self,
        command: &Command,
        record: Option<v1::MetaChangeRecord>,
    ) -> Result<Outcome, Failure> {
        let now = self.runtime.now();
        let (gossip, now_ms) = (self.meta.gossip_view(), self.clock.now_ms());
        let propose = |replica: &mut Replica| {
            let annotation = events::annotation(replica.machine().meta_state()?, &gossip, command, now_ms);
            let annotation = v1::MetaAnnotation { change: record, ..annotation };
            let outcome = replica.proposer().propose_meta(now, command, &annotation, now + PROPOSE_TIMEOUT);
            Some((outcome, annotation.event))
        };
        let (outcome, event) = (self.replicas.with_replica(META_SHARD, propose).flatten())
            .ok_or_else(|| Failure::not_ready("shard 0 (cluster metadata) is not open on this node"))?;
        let outcome = outcome.await.unwrap_or_else(|_| {
            Err(Failure::unknown_outcome("shard 0 (cluster metadata) was closed on this node"))
        })?;
        if let Some(event) = event {
            events::log(command, &event, &outcome);
        }
        Ok(outcome)
    }
}

impl ShardRequests for CoreHost {
    async fn send_request<M: RequestMessage + Clone + Into<Message>>(
        &self,
        request: &M,
    ) -> Result<M::Reply, Failure> {
        self.router.ask(request).await
    }

    async fn advance_versions(
        &self,
        part: (ShardNumber, HashRange),
        floor: u64,
        timeout: Duration,
    ) -> Result<(), Failure> {
        let step = v1::transaction_step::Step::AdvanceClock(floor);
        fan_out_to_part(&self.transactions.host, part, step, timeout).await
    }
}

impl Splits for CoreHost {
    async fn awaits_seed(&self, state: &MetaState, shard: ShardNumber) -> bool {
        krita_node_cluster::transfer::awaits_seed(self, state, shard).await
    }
}

impl AuditTrail for CoreHost {
    fn audit(&self, event: AuditEvent) {
        self.auditor.record_automatic(event);
    }
}

impl MembershipFollower for CoreHost {
    fn on_new_metadata(&self) {
        self.replication.metadata.reload(&***self);
    }

    fn is_node_removed(&self) -> bool {
        self.replication.node_removal.is_removed()
    }
}

impl ErasureHost for CoreHost {
    async fn purge_claims(
        &self,
        leader: &LeaderTerm,
        check: impl Fn() -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        self.unique.sweeper.sweep_all(&self.transactions.host, leader, check).await
    }
}

impl Checkpoints for CoreHost {
    async fn checkpoint_now(&self, store: &Store, shard: ShardId) -> Result<(), LogError> {
        self.replication.checkpointer.checkpoint_now(store, shard).await
    }
}
