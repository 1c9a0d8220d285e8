//! What REST and gRPC handlers, and the services that plan their requests, use of their core: the [`Chain`] with its
//! backend, and the state that these requests share. Each core has one gateway.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use krita_net::Lane;
use krita_node_failure::Failure;
use krita_node_limits::shares::{ScanMemory, ScanShares, ScanSlot};
use krita_node_request::access::{Caller, Idempotency};
use krita_node_request::header::Request;
use krita_node_request::message::Message;
use krita_node_request::metrics::table::Id;
use krita_node_request::metrics::{Limit, ReadBy, RequestMeter};
use krita_node_request::topology::cluster::Cluster;
use krita_node_request::{LocalNode, MetaView};
use krita_proto::error::ErrorCode;
use krita_proto::frame::{FrameKind, RequestMessage};
use krita_proto::marks::Marks;
use krita_proto::ring::HashRange;
use krita_proto::routing::PAGE_BYTES_MAX;
use krita_proto::sharding::ShardRing;
use krita_proto::v1;
use krita_runtime::Runtime;
use prost::Message as _;

use crate::backend::{Backend, Management, MemberReply, decode_reply};
use crate::chain::{Chain, RETRY_INTERVAL, Scope};
use crate::deadline::Deadline;
use crate::monitoring::probes::Probes;
use crate::version_floors::Floors;
use crate::watch_memory::WatchMemory;
use crate::{attempts, idempotency, patches};

pub struct Gateway {
    chain: Rc<Chain>,
    /// No accessor returns it, so that every request passes the chain.
    backend: Box<dyn Backend>,
    management: Box<dyn Management>,
    watch_memory: WatchMemory,
    /// Each token's share of the scans in progress.
    scan_shares: ScanShares,
    probes: Rc<Probes>,
    floors: Rc<Floors>,
    marks: RefCell<Marks>,
}

impl Gateway {
    pub fn new(chain: Rc<Chain>, backend: impl Backend + Management + Clone + 'static) -> Self {
        Self {
            watch_memory: WatchMemory::new(chain.memory.clone()),
            scan_shares: ScanShares::default(),
            probes: Rc::new(Probes::new(chain.runtime.clone())),
            floors: Floors::new(chain.runtime.clone(), chain.node.clone(), backend.clone()),
            marks: RefCell::default(),
            backend: Box::new(backend.clone()),
            management: Box::new(backend),
            chain,
        }
    }

    /// Passes a client's request through the chain, and counts it.
    pub async fn execute<M: RequestMessage + Clone + Into<Message>>(
        &self,
        caller: &Caller,
        request: &M,
    ) -> Result<M::Reply, Failure> {
        self.execute_within(caller, request, None).await
    }

    /// Executes a client's request like [`Self::execute`], but waits no longer than `limit`.
    pub async fn execute_within<M: RequestMessage + Clone + Into<Message>>(
        &self,
        caller: &Caller,
        request: &M,
        limit: Option<Duration>,
    ) -> Result<M::Reply, Failure> {
        decode_reply(self.execute_encoded(caller, request.clone().into(), limit).await?)
    }

    /// Executes a client's request like [`Self::execute_within`], but returns the encoded reply.
    pub async fn execute_encoded(
        &self,
        caller: &Caller,
        message: Message,
        limit: Option<Duration>,
    ) -> Result<Bytes, Failure> {
        let mut meter = self.chain.metrics.meter_message(&message);
        meter.attribute_to(caller);
        meter.observe(self.execute_in_scope(caller, message, limit, Scope::Whole(&meter)).await)
    }

    /// Starts to measure a request that takes several calls of [`Self::execute_part`]. The request is counted as one
    /// message of this kind. `keys` are its keys, or the start of its range.
    pub fn meter<'a>(
        &self,
        caller: &Caller,
        kind: FrameKind,
        keys: impl IntoIterator<Item = &'a Bytes>,
    ) -> RequestMeter {
        let mut meter = self.chain.metrics.meter(kind, keys.into_iter());
        meter.attribute_to(caller);
        meter
    }

    /// Authorizes and executes a part of a client's request, without counting it.
    pub async fn execute_part<M: RequestMessage + Clone + Into<Message>>(
        &self,
        caller: &Caller,
        request: &M,
        limit: Option<Duration>,
        scope: Scope<'_>,
    ) -> Result<M::Reply, Failure> {
        decode_reply(self.execute_in_scope(caller, request.clone().into(), limit, scope).await?)
    }

    async fn execute_in_scope(
        &self,
        caller: &Caller,
        message: Message,
        limit: Option<Duration>,
        scope: Scope<'_>,
    ) -> Result<Bytes, Failure> {
        let (kind, mut request) = (message.kind(), Request::new(caller.clone(), message));
        request.header.limit = limit;
        patches::require_keys(&mut request);
        let reply = self.chain.execute(&*self.backend, request, scope).await?;
        // The part that ends last gives the hint. It has most likely been forwarded.
        if let Some(slot) = caller.leader_slot() {
            let earlier = slot.get().filter(|_| !matches!(scope, Scope::Whole(_)));
            slot.set(leader_in(kind, reply.clone()).or(earlier));
        }
        Ok(reply)
    }

    /// Binds the caller's idempotency key for an authorized, non-atomic batch, unless its scope waives that. Returns
    /// the caller with the fingerprint attached, for executing the batch's parts.
    pub async fn bind_batch(
        &self,
        caller: &Caller,
        operations: &[v1::Operation],
        request_id: Option<v1::RequestId>,
        deadline: Deadline,
    ) -> Result<Caller, Failure> {
        let identity = idempotency::identify_batch(self.meta(), caller, operations, request_id)?;
        let Some((fingerprint, needs_binding)) = identity else { return Ok(caller.clone()) };
        if needs_binding {
            self.chain.bind(&*self.backend, fingerprint, deadline).await?;
        }
        Ok(caller.with_idempotency(Idempotency::Bound(fingerprint)))
    }

    /// Executes a request once, with the node's own permissions. The handler must have authorized its client.
    pub(crate) async fn execute_as_node<M: RequestMessage + Clone + Into<Message>>(
        &self,
        request: &M,
    ) -> Result<M::Reply, Failure> {
        self.chain.ask(&*self.backend, request).await
    }

    /// The members and the shard map, with the leaders that this node knows. Every client may see them.
    pub async fn cluster_status(&self) -> Result<v1::ClusterStatusReply, Failure> {
        self.execute_as_node(&v1::ClusterStatus {}).await
    }

    /// The index up to which the cluster's metadata is applied, as the leader of shard 0 reports it.
    pub async fn metadata_index(&self, timeout_ms: u32) -> Option<u64> {
        let read = v1::ClusterRead { without_shards: true, timeout_ms, ..Default::default() };
        Some(self.execute_as_node(&read).await.ok()?.state?.applied_index)
    }

    /// See [`Backend::member_command`].
    pub(crate) fn member_command(
        &self,
        node_number: u32,
        command: v1::NodeOrder,
        limit: Duration,
    ) -> MemberReply<'_, v1::NodeOrder> {
        self.backend.member_command(node_number, command, limit)
    }

    /// The reply to the change with this ID, if it has been applied. The retry of a removal needs it, because it no
    /// longer finds what it would remove.
    pub async fn recall_change(
        &self,
        id: Option<v1::ChangeId>,
    ) -> Result<Option<v1::ClusterChangeReply>, Failure> {
        if id.is_none() {
            return Ok(None);
        }
        // No job has the number 0, so only a recorded ID lets this dry run succeed.
        let trial = v1::ClusterTrial { change: Some(v1::cluster_trial::Change::CancelJob(0)) };
        let request =
            v1::ClusterChange { change: Some(v1::cluster_change::Change::Trial(trial)), timeout_ms: 0, id };
        match self.execute_as_node(&request).await {
            Err(failure) if failure.code == ErrorCode::InvalidArgument => Ok(None),
            reply => reply.map(Some),
        }
    }

    /// Which shard owns which hash range, or an error if the core does not serve yet.
    pub fn ring(&self) -> Result<Arc<ShardRing>, Failure> {
        self.backend.ring().ok_or_else(|| self.backend.not_serving())
    }

    /// Waits briefly after a `RANGE_MOVED` failure, and returns the ring with which to plan the request again.
    ///
    /// # Errors
    /// Returns `failure` if it is not `RANGE_MOVED`, and `UNAVAILABLE` if the deadline is near. HTTP clients never get
    /// `RANGE_MOVED`, because they have no shard map.
    pub(super) async fn ring_after(
        &self,
        failure: Failure,
        deadline: Deadline,
    ) -> Result<Arc<ShardRing>, Failure> {
        if failure.code != ErrorCode::RangeMoved {
            return Err(failure);
        }
        if !deadline.left(self.runtime()).is_ok_and(|left| left > 2 * RETRY_INTERVAL) {
            return Err(Failure::unavailable(
                "a hash range is moving to another shard; this attempt was not applied: retry",
            ));
        }
        self.runtime().sleep(RETRY_INTERVAL).await;
        self.ring()
    }

    /// The number of slices, or an error if the core does not serve yet.
    pub(super) fn slice_count(&self) -> Result<u32, Failure> {
        self.ring().map(|ring| ring.slice_count())
    }

    /// The deadline of a request that starts now. `timeout_ms` is the request's own timeout (0 for the default), and
    /// `limit` that of its transport.
    pub fn deadline(&self, timeout_ms: u32, limit: Option<Duration>) -> Deadline {
        self.chain.deadline(timeout_ms, limit)
    }

    /// Whether the caller's share of the memory budget has capacity for another page of a scan.
    pub(super) fn scan_memory(&self, caller: &Caller) -> ScanMemory {
        match self.chain.memory.for_owner(caller.memory_owner()).has_capacity(Lane::Scans, PAGE_BYTES_MAX) {
            true => ScanMemory::Available,
            false => ScanMemory::Exhausted,
        }
    }

    /// Counts a scan against its token's share, until the result is dropped.
    pub(super) fn admit_scan(&self, caller: &Caller, memory: ScanMemory) -> Result<ScanSlot, Failure> {
        self.scan_shares.admit(caller.tenant(), memory).ok_or_else(|| {
            self.chain.metrics.count_limit(Limit::ScansPerToken);
            Failure::shed(
                "cannot start the scan: this token has too many scans in progress; finish some and retry",
            )
        })
    }

    /// Counts a read that was sent to any replica, instead of the leader, because no leader was found in time.
    pub(super) fn count_fallback_read(&self) {
        self.chain.metrics.add(Id::ReadsFallenBack, 1);
    }

    pub(super) fn count_read(&self, by: ReadBy) {
        self.chain.metrics.queries.count_read(by);
    }

    /// Rejects an attempt that is past its deadline; 0 = none. Otherwise returns the time that is left.
    pub fn time_left(&self, deadline_ms: u64) -> Result<Option<Duration>, Failure> {
        attempts::time_left(&*self.backend, deadline_ms)
    }

    /// The members and the shard map, or an error if the core does not serve yet.
    pub fn cluster(&self) -> Result<Arc<Cluster>, Failure> {
        self.management.cluster().ok_or_else(|| self.backend.not_serving())
    }

    /// See [`Backend::reads_fall_back`].
    pub(super) fn reads_fall_back(&self) -> bool {
        self.backend.reads_fall_back()
    }

    /// See [`Backend::close_snapshot`].
    pub(super) fn close_snapshot(&self, snapshot: &v1::MomentReply) {
        self.backend.close_snapshot(snapshot);
    }

    /// See [`Backend::release_locks`].
    pub(super) fn release_locks(&self, owner: v1::LockOwner, part: HashRange) {
        self.backend.release_locks(owner, part);
    }

    /// Whether the node is shutting down.
    pub fn is_stopping(&self) -> bool {
        self.chain.lifecycle.is_stopping() || self.chain.lifecycle.is_ending()
    }

    pub fn chain(&self) -> &Rc<Chain> {
        &self.chain
    }

    pub fn runtime(&self) -> &Runtime {
        &self.chain.runtime
    }

    pub fn node(&self) -> &LocalNode {
        &self.chain.node
    }

    pub fn meta(&self) -> &MetaView {
        &self.chain.meta
    }

    pub(super) fn watch_memory(&self) -> &WatchMemory {
        &self.watch_memory
    }

    /// What this core's batches of gets have learned about the shards.
    pub(super) fn marks(&self) -> &RefCell<Marks> {
        &self.marks
    }

    pub fn floors(&self) -> &Rc<Floors> {
        &self.floors
    }

    pub(super) fn probes(&self) -> &Rc<Probes> {
        &self.probes
    }

    pub fn management(&self) -> &dyn Management {
        &*self.management
    }
}

/// The leader that a reply names. `kind` is that of the request. Any replica may serve a stale read, so it names none.
fn leader_in(kind: FrameKind, reply: Bytes) -> Option<v1::ServedBy> {
    match kind {
        FrameKind::Get => v1::GetReply::decode(reply).ok().filter(|reply| !reply.stale)?.served_by,
        FrameKind::Put | FrameKind::Delete => v1::WriteReply::decode(reply).ok()?.served_by,
        FrameKind::Batch => v1::BatchReply::decode(reply).ok().filter(|reply| !reply.stale)?.served_by,
        FrameKind::Transact => v1::TransactReply::decode(reply).ok()?.served_by,
        FrameKind::Scan => v1::ScanReply::decode(reply).ok().filter(|reply| !reply.stale)?.served_by,
        FrameKind::Acquire => v1::AcquireReply::decode(reply).ok()?.served_by,
        _ => None,
    }
}
