//! The replicas and logs of one core, and the list of replicas that have output for the current round.
//!
//! A task that changes a replica marks it dirty. At the end of the round, `core::emit` collects the output of
//! all dirty replicas into one log write and one burst of messages per peer.

use std::cell::{Ref, RefCell, RefMut};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_channel::oneshot;
use krita_node_failure::Failure;
use krita_node_limits::by_shard::ByShard;
use krita_node_metadata::identity::NodeUuid;
use krita_node_request::header::Request;
use krita_node_request::topology::cluster::Cluster;
use krita_node_request::topology::replica_registry::ReplicaRegistry;
use krita_node_request::validated::ShardRequest;
use krita_proto::placement::KeyPlacement;
use krita_proto::sharding::{ShardNumber, ShardRing};
use krita_proto::v1;
use krita_runtime::{FailingTask, Instant, Notify, TaskFailures};

use crate::handles::flow_control::FlowControl;
use crate::handles::log_writer::LogWriter;
use crate::replica::Replica;
use crate::replica::reads::{AsOf, PendingRead, Read};

/// Gives access to a core's replicas once it serves. Until then, reports why it does not serve.
pub struct ReplicaSet {
    /// `None` until the cluster is formed and this core's logs are open.
    serving: RefCell<Option<Serving>>,
    /// The shards whose replicas may have output, each at most once.
    dirty: RefCell<Vec<ShardNumber>>,
    round: Notify,
    flow: RefCell<FlowControl>,
    task_failures: TaskFailures,
    status: RefCell<ServingStatus>,
}

/// The state of a core that serves.
pub struct Serving {
    pub cluster: Arc<Cluster>,
    pub logs: Vec<LogWriter>,
    pub replicas: ByShard<Replica>,
    /// Removed replicas whose data is retained for open snapshots. They only serve pinned views and take checkpoints.
    pub retained: ByShard<Replica>,
    /// Which replicas of this core's shards exist here, and which were removed permanently.
    pub notes: ReplicaRegistry,
    /// For each shard whose local replica was removed, the nodes that had the other replicas at that time.
    pub departed: BTreeMap<ShardNumber, Vec<u32>>,
    /// The shards whose replica was created while the core was serving, and not found on disk.
    pub created: BTreeSet<ShardNumber>,
}

/// The state of the node as operators and clients see it.
pub struct ServingStatus {
    /// A one-line summary.
    pub state: String,
    /// Which peers the node cannot reach while it bootstraps, and why.
    pub problems: Vec<String>,
    /// The cluster has removed this node.
    pub is_removed: bool,
}

impl Serving {
    /// The replica whose data this core stores for a shard, even if it has been removed.
    pub fn stored(&self, shard: ShardNumber) -> Option<&Replica> {
        self.replicas.get(shard).or_else(|| self.retained.get(shard))
    }
}

impl Default for ReplicaSet {
    /// Creates an empty set. The core does not serve yet.
    fn default() -> Self {
        Self {
            serving: RefCell::new(None),
            dirty: RefCell::default(),
            round: Notify::new(),
            flow: RefCell::default(),
            task_failures: TaskFailures::default(),
            status: RefCell::new(ServingStatus {
                state: "starting".to_owned(),
                problems: Vec::new(),
                is_removed: false,
            }),
        }
    }
}

impl ReplicaSet {
    /// Installs the opened logs and replicas.
    pub fn start_serving(&self, serving: Serving) {
        *self.serving.borrow_mut() = Some(serving);
    }

    pub fn is_serving(&self) -> bool {
        self.serving.borrow().is_some()
    }

    /// Borrows the logs and replicas, if the core serves.
    pub fn serving(&self) -> Ref<'_, Option<Serving>> {
        self.serving.borrow()
    }

    /// Borrows the logs and replicas mutably. The caller must [`Self::mark_dirty`] each replica that it changes.
    pub fn serving_mut(&self) -> RefMut<'_, Option<Serving>> {
        self.serving.borrow_mut()
    }

    /// Borrows the accounts of the replicas' entries.
    #[inline]
    pub fn flow(&self) -> RefMut<'_, FlowControl> {
        self.flow.borrow_mut()
    }

    /// Trims the cache of entries, and lets the replicas continue that have waited for memory.
    pub fn advance_flow(&self, serving: &mut Serving, now: Instant) {
        let mut flow = self.flow();
        if flow.is_settled(now) {
            return;
        }
        flow.sweep(now, |shard| serving.replicas.get(shard).is_some_and(|it| it.lifecycle().may_emit()));
        while let Some(shard) = flow.shard_to_evict()
            && let Some(replica) = serving.replicas.get_mut(shard)
        {
            let applied = replica.applied();
            if !flow.evict(shard, replica.raft_mut(), applied) {
                break;
            }
        }
        for shard in flow.advance(now) {
            if let Some(replica) = serving.replicas.get_mut(shard).filter(|it| it.lifecycle().may_emit()) {
                self.mark_dirty(replica);
            }
        }
    }

    /// Where the core's background tasks record the results of their attempts.
    pub fn task_failures(&self) -> &TaskFailures {
        &self.task_failures
    }

    /// The background tasks of the core and of its logs that keep failing.
    pub fn failing_tasks(&self, now: Instant) -> Vec<FailingTask> {
        let mut failing = self.task_failures.failing(now);
        for log in self.serving().iter().flat_map(|serving| &serving.logs) {
            failing.extend(log.store.failing_tasks());
        }
        failing
    }

    /// The cluster as this core knows it, if the core serves.
    pub fn cluster(&self) -> Option<Arc<Cluster>> {
        self.serving.borrow().as_ref().map(|serving| serving.cluster.clone())
    }

    /// The ring as this core knows it, for a request that was accepted while the core served.
    pub fn serving_ring(&self) -> Arc<ShardRing> {
        self.serving.borrow().as_ref().expect("a core that serves continues to").cluster.ring().clone()
    }

    /// Reads the replica of a shard, if this core has one.
    pub fn inspect<T>(&self, shard: ShardNumber, read: impl FnOnce(&Replica) -> T) -> Option<T> {
        self.serving.borrow().as_ref()?.replicas.get(shard).map(read)
    }

    /// How the shard's replica on this core derives positions from keys. Without a replica, the result means nothing,
    /// and every use of the shard fails.
    pub fn placement(&self, shard: ShardNumber) -> KeyPlacement {
        self.inspect(shard, |replica| replica.machine().placement()).unwrap_or(KeyPlacement::HashTag)
    }

    /// Like [`Self::inspect`], but also finds a removed replica whose data is retained.
    pub fn inspect_stored<T>(&self, shard: ShardNumber, read: impl FnOnce(&Replica) -> T) -> Option<T> {
        self.serving.borrow().as_ref()?.stored(shard).map(read)
    }

    /// Changes the replica of a shard, if this core has one, and marks it dirty.
    pub fn with_replica<T>(&self, shard: ShardNumber, change: impl FnOnce(&mut Replica) -> T) -> Option<T> {
        let mut guard = self.serving.borrow_mut();
        let replica = guard.as_mut()?.replicas.get_mut(shard)?;
        let result = change(replica);
        self.mark_dirty(replica);
        Some(result)
    }

    /// Waits until the shard has confirmed and applied everything that was acknowledged before `now`.
    pub async fn barrier(
        &self,
        shard: ShardNumber,
        now: Instant,
        deadline: Instant,
    ) -> Result<AsOf, Failure> {
        let (sender, receiver) = oneshot::channel();
        let read = PendingRead { read: Read::Barrier(sender), deadline };
        self.with_replica(shard, |replica| replica.reads().read(now, read))
            .ok_or_else(|| Failure::not_ready("the shard is not open on this node"))?;
        receiver.await.unwrap_or_else(|_| Err(Failure::unavailable("the shard was closed")))
    }

    /// Waits until a new leader has applied its predecessors' entries. Until then, it does not know all locks and
    /// outcomes, nor its hash range.
    pub async fn await_current(
        &self,
        shard: ShardNumber,
        now: Instant,
        deadline: Instant,
    ) -> Result<(), Failure> {
        match self.inspect(shard, Replica::is_current) {
            Some(true) => Ok(()),
            Some(false) | None => self.barrier(shard, now, deadline).await.map(drop),
        }
    }

    /// Waits until every entry that is in the shard's log now has been applied. This does not confirm leadership.
    pub async fn await_proposals(&self, shard: ShardNumber, deadline: Instant) -> Result<(), Failure> {
        let (sender, applied) = oneshot::channel();
        let read = PendingRead { read: Read::Barrier(sender), deadline };
        self.with_replica(shard, |replica| replica.reads().read_after_proposals(read));
        applied.await.unwrap_or_else(|_| Err(Failure::unavailable("the shard was closed"))).map(drop)
    }

    /// Whether the node number belongs to a member. Numbers are never reused.
    pub fn is_member(&self, number: u32) -> bool {
        self.serving.borrow().as_ref().is_some_and(|serving| serving.cluster.has_member(number))
    }

    /// The number of a node, if it is a member with the data directory that the cluster knows.
    pub fn number_of(&self, node: &v1::NodeIdentity) -> Option<u32> {
        let uuid = NodeUuid::from_bytes(&node.node_uuid)?;
        self.serving.borrow().as_ref()?.cluster.number_of(uuid)
    }

    /// Records that a replica may have output, and requests a round.
    pub fn mark_dirty(&self, replica: &mut Replica) {
        if !std::mem::replace(&mut replica.is_dirty, true) {
            self.dirty.borrow_mut().push(replica.shard());
            self.round.notify();
        }
    }

    /// Requests a round although no replica is dirty.
    pub fn request_round(&self) {
        self.round.notify();
    }

    /// Completes when a round has been requested. Only one task may wait.
    pub fn round_requested(&self) -> impl Future<Output = ()> {
        self.round.notified()
    }

    pub fn has_dirty(&self) -> bool {
        !self.dirty.borrow().is_empty()
    }

    /// Takes the dirty shards for one round. The caller clears each replica's dirty flag.
    pub fn take_dirty(&self) -> Vec<ShardNumber> {
        self.dirty.take()
    }

    /// Keeps the allocation of a drained list from [`Self::take_dirty`] for reuse, unless the next round has begun.
    pub fn recycle_dirty(&self, drained: Vec<ShardNumber>) {
        let mut next = self.dirty.borrow_mut();
        if next.is_empty() {
            *next = drained;
        }
    }

    pub fn status(&self) -> Ref<'_, ServingStatus> {
        self.status.borrow()
    }

    pub fn set_status(&self, state: String, problems: Vec<String>) {
        let status = &mut *self.status.borrow_mut();
        (status.state, status.problems) = (state, problems);
    }

    pub(crate) fn mark_node_removed(&self) {
        self.status.borrow_mut().is_removed = true;
    }

    /// The error for a request that arrives while the core does not serve.
    pub fn not_serving(&self) -> Failure {
        Failure::not_ready(format!("this node is not ready: {}", self.status().state))
    }

    /// Calls [`ShardRequest::validate`] with this core's ring. Fails if the core does not serve.
    #[inline]
    pub fn validate(
        &self,
        request: &Request,
        timeout_default: Duration,
    ) -> Option<Result<ShardRequest, Failure>> {
        match self.serving().as_ref() {
            Some(serving) => ShardRequest::validate(request, serving.cluster.ring(), timeout_default),
            None => ShardRequest::has_kind(request.message.kind()).then(|| Err(self.not_serving())),
        }
    }
}
