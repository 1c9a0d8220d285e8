//! Connects the transaction components to this core's replicas and its request router.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use krita_engine::StateNow;
use krita_net::Reservation;
use krita_node_failure::Failure;
use krita_node_machine::command::step::{KeyRange, Step, TransactionId};
use krita_node_machine::command::unique::Clearance;
use krita_node_machine::expiry::Queue;
use krita_node_machine::unique::{Claim, Demands};
use krita_node_machine::{Machine, Outcome, command};
use krita_node_metadata::{ShardNumber, node_of};
use krita_node_request::access::Caller;
use krita_node_request::core_messages::{CoreMessage, NodeRequest};
use krita_node_request::header::Request;
use krita_node_request::metrics::CoreMetrics;
use krita_node_request::queue::layout::Layout;
use krita_node_request::queue::placement::Destination;
use krita_node_request::validated::transaction::{ScannedRange, Transaction};
use krita_node_request::validated::{ClientRequest, KeyOperation, KeyOperationExt as _, ShardRequest};
use krita_node_request::{CoreMesh, Lifecycle, MetaView};
use krita_node_shard::handles::leader_table::Reported;
use krita_node_shard::handles::{Handles, LeaderHandle, LogClock, ReplicaSet};
use krita_node_shard::peers::{PeerCore, Peers};
use krita_node_shard::replica::Replica;
use krita_node_shard::replica::expiry::Basis;
use krita_node_shard::replica::pages::range_digest;
use krita_node_shard::replica::proposer::Admitted;
use krita_node_shard::replica::reads::AsOf;
use krita_node_shard::replica::transfer::NewLocks;
use krita_node_shard::write_rules::{Operations, Origin};
use krita_proto::frame::FrameKind;
use krita_proto::ring::HashRange;
use krita_proto::routing::RangeDigest;
use krita_proto::sharding::ShardRing;
use krita_proto::v1;
use krita_runtime::{Instant, Runtime};
use prost::Message as _;

use crate::hosts::leader_links::{Envelope, LeaderLinks, Start};
use crate::hosts::router_handle::RouterHandle;
use crate::queues::QueueService;
use crate::transaction::claimant::Claiming;
use crate::transaction::{
    Address, CoordinatorHost, Environment, LocalShards, ParticipantHost, Proposal, RangeReads, RequestSender,
    ResolverHost, Shard, ShardReader, StepTransport, UniqueChecks, body_of, part_moved, shard_left,
};
use crate::writes::Stages;
use crate::writes::conditions::{self, Mismatch};
use crate::writes::deduplicator::Registration;

/// The timeout of a request that sets none. The transaction components always set one.
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(2);

/// What the transaction components see of a real core. Cheap to clone.
#[derive(Clone)]
pub struct TransactionHost {
    runtime: Runtime,
    lifecycle: Rc<Lifecycle>,
    replicas: Rc<ReplicaSet>,
    clock: Rc<LogClock>,
    leader: LeaderHandle,
    meta: Rc<MetaView>,
    metrics: Rc<CoreMetrics>,
    reader: Rc<ShardReader>,
    stages: Rc<Stages>,
    router: Rc<RouterHandle>,
    links: Rc<LeaderLinks>,
    mesh: Rc<CoreMesh>,
    peers: Rc<Peers>,
    queues: Option<Rc<QueueService<Rc<RouterHandle>>>>,
}

impl TransactionHost {
    pub fn new(
        handles: &Handles<'_>,
        stages: Rc<Stages>,
        router: Rc<RouterHandle>,
        links: Rc<LeaderLinks>,
        queues: Option<Rc<QueueService<Rc<RouterHandle>>>>,
    ) -> Self {
        Self {
            runtime: handles.runtime.clone(),
            lifecycle: handles.lifecycle.clone(),
            replicas: handles.replicas.clone(),
            clock: handles.clock.clone(),
            leader: LeaderHandle::new(handles),
            meta: handles.meta.clone(),
            metrics: handles.metrics.clone(),
            reader: Rc::new(ShardReader::new(handles.runtime.clone(), handles.replicas.clone())),
            stages,
            router,
            mesh: handles.mesh.clone(),
            peers: handles.peers.clone(),
            links,
            queues,
        }
    }

    async fn execute(&self, request: Request, fans_out: bool) -> Result<Bytes, Failure> {
        let valid =
            self.replicas.validate(&request, TIMEOUT_DEFAULT).expect("it is a request for a shard")?;
        drop(request);
        body_of(self.router.answer_to(ShardRequest { fans_out, ..valid }).await?)
    }

    fn check_owns_keys(&self, shard: ShardNumber, operations: &[KeyOperation]) -> Result<(), Failure> {
        let owns = self.inspect(shard, |shard| {
            operations.iter().all(|operation| shard.machine().ownership().owns_key(&operation.key))
        });
        if owns == Some(true) { Ok(()) } else { Err(part_moved()) }
    }
}

impl Environment for TransactionHost {
    fn runtime(&self) -> &Runtime {
        &self.runtime
    }

    fn metrics(&self) -> &CoreMetrics {
        &self.metrics
    }

    fn feature(&self) -> u32 {
        self.meta.feature()
    }

    fn ring(&self) -> Result<Arc<ShardRing>, Failure> {
        let ring = self.replicas.serving().as_ref().map(|serving| serving.cluster.ring().clone());
        ring.ok_or_else(|| self.replicas.not_serving())
    }

    fn is_removed(&self, shard: ShardNumber) -> bool {
        let serving = self.replicas.serving();
        serving.as_ref().is_some_and(|serving| serving.cluster.state.map().is_removed(shard))
    }

    fn clock_ms(&self) -> u64 {
        self.clock.now_ms()
    }
}

impl LocalShards for TransactionHost {
    fn inspect<T>(&self, shard: ShardNumber, inspect: impl FnOnce(&dyn Shard) -> T) -> Option<T> {
        self.replicas.inspect(shard, |replica| DataShard::of(replica).map(|shard| inspect(&shard))).flatten()
    }

    fn propose(
        &self,
        shard: ShardNumber,
        request: ClientRequest,
        operations: Vec<command::Operation>,
        step: Step,
        deadline: Instant,
    ) -> Option<Proposal> {
        let spans_shards = matches!(step, Step::Prepare(_) | Step::Finish { .. })
            || matches!(&step, Step::Decide { others, .. } if !others.is_empty());
        match spans_shards {
            true => self.leader.propose_batched(shard, request, operations, step, deadline),
            false => self.leader.propose(shard, request, operations, step, deadline),
        }
    }

    async fn await_proposals(&self, shard: ShardNumber, deadline: Instant) -> Result<(), Failure> {
        self.replicas.await_proposals(shard, deadline).await
    }

    async fn barrier(&self, shard: ShardNumber, deadline: Instant) -> Result<(), Failure> {
        self.replicas.barrier(shard, self.runtime.now(), deadline).await.map(drop)
    }
}

impl RequestSender for TransactionHost {
    fn send(&self, request: Request) -> impl Future<Output = Result<Bytes, Failure>> {
        self.execute(request, false)
    }

    fn fan_out(&self, request: Request) -> impl Future<Output = Result<Bytes, Failure>> {
        self.execute(request, true)
    }

    async fn get(&self, batch: &v1::Batch) -> Result<v1::BatchReply, Failure> {
        self.router.ask(batch).await
    }

    async fn query(&self, query: &v1::Query) -> Result<v1::QueryReply, Failure> {
        self.router.ask(query).await
    }
}

impl StepTransport for TransactionHost {
    async fn send_step(&self, step: v1::TransactionStep, timeout: Duration) -> Result<Bytes, Failure> {
        let (shard, kind) = (ShardNumber(step.shard), FrameKind::TransactionStep);
        // The router would also get there, but this way needs neither a validated request nor a task.
        if let Some(node) = self.links.remote_leader(shard) {
            let envelope = Envelope { shard, kind, timeout, changes_data: false };
            let reply =
                self.links.forward(Start::Leader(node), envelope, |_| step.encode_to_vec().into()).await?;
            return body_of((reply.kind, reply.body));
        }
        // Boxed, so that it does not enlarge the future of the common case.
        Box::pin(self.send(Request::new(Caller::Node, step))).await
    }

    fn leader_address(&self, shard: ShardNumber, hint: Option<u32>) -> Option<Address> {
        let guard = self.replicas.serving();
        let serving = guard.as_ref()?;
        let owner = serving.cluster.core_of(shard)?;
        let reported = match serving.replicas.get(shard).filter(|it| !it.lifecycle().is_removing()) {
            Some(replica) => replica.group().leader_node().map_or(Reported::Unknown, Reported::Leader),
            None if owner == self.runtime.core() => Reported::NoReplica,
            None => self.links.table.get(owner, shard),
        };
        let node_number = match reported {
            Reported::Leader(node) => node,
            Reported::NoReplica => {
                let preferred = || serving.cluster.preferred_leader(shard).map(|replica| node_of(replica).0);
                hint.filter(|node| self.peers.is_connected(*node)).or_else(preferred)?
            }
            Reported::Unknown => return None,
        };
        if node_number == serving.cluster.node_number {
            return Some(if owner == self.runtime.core() { Address::Here } else { Address::Core(owner) });
        }
        let is_usable = self.peers.is_connected(node_number) && !self.peers.is_unlikely_to_lead(node_number);
        let core = self.peers.core_of_shard(node_number, shard).filter(|_| is_usable)?;
        Some(Address::Peer(PeerCore { node_number, core }))
    }

    fn send_batch(&self, to: Address, batch: v1::StepBatch) -> Result<(), Vec<v1::NumberedStep>> {
        let addressed = |core: u16| v1::StepBatch {
            from_core: self.runtime.core().0.into(),
            to_core: core.into(),
            ..batch
        };
        let core = match to {
            Address::Peer(peer) => return self.peers.send_steps(peer, addressed(peer.core)),
            Address::Core(core) => core,
            Address::Here => self.runtime.core(),
        };
        self.mesh.send(core, CoreMessage::Steps { node_number: None, batch: Box::new(addressed(core.0)) });
        Ok(())
    }

    fn request_round(&self) {
        self.replicas.request_round();
    }
}

impl RangeReads for TransactionHost {
    fn reader(&self) -> Option<&ShardReader> {
        Some(&*self.reader)
    }

    async fn query_here(&self, request: v1::QueryShards) -> Result<v1::QueryShardsReply, Failure> {
        let request = NodeRequest::QueryShards(Box::new(request), None);
        self.router.ask_core(self.runtime.core(), request, TIMEOUT_DEFAULT).await
    }

    async fn digest_ranges(
        &self,
        shard: ShardNumber,
        transaction: &TransactionId,
        part: HashRange,
        ranges: &[ScannedRange],
    ) -> Result<Vec<RangeDigest>, Failure> {
        let moved = || Failure::unavailable("the shard has moved; retry");
        let source = self.replicas.inspect(shard, |replica| replica.source().clone()).ok_or_else(moved)?;
        let (as_of, basis) = (AsOf::now(&source), Basis::Lock(transaction.number));
        let mut digests = Vec::with_capacity(ranges.len());
        for scanned @ ScannedRange { range, seen, .. } in ranges {
            if scanned.is_query() {
                digests.push(RangeDigest::default());
                continue;
            }
            let time = self
                .replicas
                .inspect(shard, |replica| replica.state().time_of_range(basis, range))
                .ok_or_else(moved)?;
            let filter =
                self.inspect(shard, |shard| shard.machine().ownership().filter(part)).ok_or_else(moved)?;
            digests.push(range_digest(&source, as_of, &time, range, filter, seen.keys).await?);
        }
        Ok(digests)
    }
}

impl UniqueChecks for TransactionHost {
    async fn check_per_tag(
        &self,
        shard: ShardNumber,
        operations: &[KeyOperation],
        claiming: Claiming,
    ) -> Result<(Clearance, Demands), Failure> {
        self.stages.unique.check_per_tag(shard, operations, claiming).await
    }

    async fn rivals(
        &self,
        shard: ShardNumber,
        demands: &Demands,
        version: u64,
    ) -> Result<Vec<Claim>, Failure> {
        self.stages.unique.rivals(shard, demands, version).await
    }
}

impl ResolverHost for TransactionHost {
    fn is_ending(&self) -> bool {
        self.lifecycle.is_ending()
    }

    fn for_each_shard(&self, mut inspect: impl FnMut(&dyn Shard)) {
        let serving = self.replicas.serving();
        let replicas = serving.iter().flat_map(|serving| serving.replicas.values());
        replicas.filter_map(DataShard::of).for_each(|shard| inspect(&shard));
    }
}

impl ParticipantHost for TransactionHost {
    fn check<'a>(
        &self,
        shard: ShardNumber,
        origin: Origin<'_>,
        operations: impl Operations<'a>,
    ) -> Result<(), Failure> {
        let check = |replica: &Replica| self.stages.write_rules.check(replica, origin, operations);
        self.replicas.inspect(shard, check).ok_or_else(shard_left)?
    }

    fn admit(
        &self,
        shard: ShardNumber,
        origin: Origin<'_>,
        operations: &[KeyOperation],
    ) -> Result<Admitted, Failure> {
        let admit = |replica: &Replica| self.stages.write_rules.admit(replica, origin, operations.iter());
        self.replicas.inspect(shard, admit).ok_or_else(shard_left)?
    }

    async fn resolve_conditions(
        &self,
        shard: ShardNumber,
        mut operations: Vec<KeyOperation>,
        deadline: Instant,
    ) -> Result<Vec<KeyOperation>, Failure> {
        if !operations.iter().any(KeyOperation::has_value_condition) {
            return Ok(operations);
        }
        // The coordinator records a failed condition. Each read checks that the shard owns its key.
        match conditions::resolve(&self.replicas, shard, &mut operations, Mismatch::Fail, deadline).await {
            Err(failure)
                if failure.is_redirect() && self.inspect(shard, |it| it.is_leader()) == Some(true) =>
            {
                Err(part_moved())
            }
            resolved => self.check_owns_keys(shard, &operations).and(resolved).map(|()| operations),
        }
    }
}

impl CoordinatorHost for TransactionHost {
    type Registration = Option<Registration>;

    fn register(&self, shard: ShardNumber, transaction: &Transaction) -> Option<Registration> {
        self.stages.deduplicator.register(shard, transaction.request.identity(transaction.position))
    }

    async fn outcome(
        &self,
        shard: ShardNumber,
        transaction: &Transaction,
        deadline: Instant,
    ) -> Result<Option<Outcome>, Failure> {
        self.replicas.await_current(shard, self.runtime.now(), deadline).await?;
        self.stages.deduplicator.outcome(shard, transaction.request, transaction.position).await
    }

    async fn refuse(
        &self,
        shard: ShardNumber,
        transaction: &Transaction,
        failure: Failure,
        deadline: Instant,
    ) -> Result<Outcome, Failure> {
        self.stages
            .deduplicator
            .refuse(shard, transaction.request, transaction.position, failure, deadline)
            .await
    }

    fn try_reserve_patched(&self, bytes: usize) -> Option<Reservation> {
        self.stages.patcher.try_reserve(bytes)
    }

    fn job_destination(&self, attempt: &TransactionId, fixed: &Layout, jobs: usize) -> Option<Destination> {
        self.queues.as_ref()?.destination(attempt, fixed, jobs)
    }
}

/// The replica of any shard but shard 0.
struct DataShard<'a> {
    replica: &'a Replica,
    machine: &'a Machine,
}

impl<'a> DataShard<'a> {
    fn of(replica: &'a Replica) -> Option<Self> {
        Some(Self { replica, machine: replica.machine().data()? })
    }
}

impl Shard for DataShard<'_> {
    fn served_by(&self) -> v1::ServedBy {
        self.replica.group().served_by()
    }

    fn is_leader(&self) -> bool {
        self.replica.is_leader()
    }

    fn is_current(&self) -> bool {
        self.replica.is_current()
    }

    fn cached_version(&self, key: &[u8]) -> Option<u64> {
        if self.machine.transactions().locks().writer(key).is_some_and(|writer| self.is_finishing(&writer)) {
            return None;
        }
        match self.replica.store().state_now(self.replica.engine_shard(), key) {
            // Report no version for a key with a TTL, because the key may have expired.
            StateNow::Known(Some(state)) if Queue::of(state.deadline) == Some(Queue::Ttls) => None,
            StateNow::Known(state) => Some(state.map_or(0, |state| state.version.0)),
            StateNow::Unknown => None,
        }
    }

    fn is_finishing(&self, transaction: &TransactionId) -> bool {
        self.replica.is_finishing(transaction)
    }

    fn releases_early(&self, key: &[u8]) -> bool {
        self.replica.releases_early(key)
    }

    fn has_proposed_write(&self, is_wanted: &dyn Fn(&[u8]) -> bool) -> bool {
        self.replica.has_proposed_write(is_wanted)
    }

    fn machine(&self) -> &Machine {
        self.machine
    }

    fn next_log_time_ms(&self, now: Instant, clock_ms: u64) -> u64 {
        self.replica.state().log_time_at(now, clock_ms)
    }

    fn has_steady_log_time_since(&self, then: Instant) -> bool {
        self.replica.state().has_even_time_since(then)
    }

    fn has_waiters(&self) -> bool {
        !self.replica.blocked().is_empty()
    }

    fn has_waiter_for(&self, key: &[u8], now: Instant) -> bool {
        self.replica.blocked().is_waiting_for(key, now)
    }

    fn has_starving_scan(&self, operations: &[KeyOperation], now: Instant) -> bool {
        self.replica.blocked().has_starving_scan(operations, now)
    }

    fn refuses_locks(&self, operations: &[KeyOperation], ranges: &[KeyRange], now: Instant) -> bool {
        let locks = if ranges.is_empty() { NewLocks::Keys(operations) } else { NewLocks::Span };
        self.replica.state().deadlines().has_ending_lease(operations, ranges, now)
            || self.replica.transfer.is_draining(locks, now)
    }
}
