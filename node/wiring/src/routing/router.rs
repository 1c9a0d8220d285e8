//! Routes a shard request to the replica on this core, through the mesh to the core that owns the shard, or to the node
//! that leads it. A request that another node has forwarded is never forwarded again.

use std::pin::{Pin, pin};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_net::Lane;
use krita_net::memory::UNMETERED_BYTES;
use krita_node_cluster::hold;
use krita_node_cluster::host::is_archived;
use krita_node_failure::Failure;
use krita_node_features::hosts::leader_links::{Envelope, RESPONSE_TIME, Start};
use krita_node_features::snapshots::Job;
use krita_node_features::transaction::settle_write;
use krita_node_features::transaction::snapshot_views::Hop;
use krita_node_limits::governor::Resource;
use krita_node_limits::tenant::Tenant;
use krita_node_metadata::ShardNumber;
use krita_node_request::core_messages::{CoreMessage, RequestFromCore};
use krita_node_request::responder::{Interest, ReplySink, Responder};
use krita_node_request::topology::cluster::Cluster;
use krita_node_request::topology::view::View;
use krita_node_request::validated::backup::BackupRequest;
use krita_node_request::validated::{ShardOperation, ShardRequest, Write};
use krita_node_shard::replica::Replica;
use krita_node_shard::replica::reads::{self, PendingRead, Read};
use krita_node_shard::replica::unconfirmed::Unconfirmed;
use krita_node_shard::write_rules::check_cancel;
use krita_proto::error::ErrorCode;
use krita_proto::frame::FrameKind;
use krita_proto::sharding::SliceNumber;
use krita_proto::v1;
use krita_runtime::{CoreId, Instant, Runtime, TaskClass};

use crate::event_loop::Core;
use crate::routing::admission::{self, Arrival};
use crate::routing::shortcuts;

/// Returns a response through the mesh to the core that sent the request.
pub(crate) struct MeshSink {
    pub(crate) core: Rc<Core>,
    pub(crate) to: CoreId,
    pub(crate) ticket: u64,
}

impl ReplySink for MeshSink {
    fn reply(&self, ticket: u64, kind: FrameKind, body: Bytes) {
        self.core.mesh.send_in_round(self.to, CoreMessage::Reply { ticket, kind, body });
    }

    fn is_open(&self) -> bool {
        !self.core.mesh.is_abandoned(self.to, self.ticket)
    }
}

impl Core {
    /// Routes a client's request that the governor has admitted. The responder always receives a response.
    pub(super) fn route(self: &Rc<Self>, request: ShardRequest, responder: Responder) {
        // A leader on this core checks the connection of a lock's waiter itself.
        if matches!(&request.operation, ShardOperation::Lock(lock) if !lock.is_release)
            && self.replicas.inspect(request.shard, Replica::is_leader) != Some(true)
        {
            return self.lock_relay.send(request, responder);
        }
        match request.is_read() && self.falls_back(&request) {
            true => self.read_or_fall_back(request, responder),
            false => self.dispatch(request, responder),
        }
    }

    /// Whether the read may fall back to any replica when no leader confirms it.
    fn falls_back(&self, request: &ShardRequest) -> bool {
        self.may_fall_back(request.consistency) && !request.forwarded && !request.is_release()
    }

    /// Passes the request to the core that owns its shard, or to another node.
    pub(crate) fn dispatch(self: &Rc<Self>, request: ShardRequest, responder: Responder) {
        if let Some(removed) = self.replication.node_removal.failure() {
            return responder.fail(&removed);
        }
        if let Err(held) = hold::admit(&self.meta, &request) {
            return responder.fail(&held);
        }
        if request.fans_out {
            return super::fan_out::dispatch(self, request, responder);
        }
        if let Some(holder) = request.view_holder() {
            return self.take_hop(self.view_finder.first_hop(holder, &request), request, responder);
        }
        if matches!(request.operation, ShardOperation::Snapshot(_)) {
            return super::snapshots::serve_here(self, request, responder);
        }
        let owner = match self.replicas.serving().as_ref() {
            Some(serving) => serving.cluster.core_of(request.shard),
            None => return responder.fail(&self.replicas.not_serving()),
        };
        match owner {
            Some(core) if core == self.runtime.core() => self.submit(request, responder),
            Some(core) => shortcuts::dispatch(self, core, request, responder),
            None => self.pass_to_holder(request, responder),
        }
    }

    /// Routes a request for a snapshot's view as `hop` directs.
    #[cold]
    fn take_hop(self: &Rc<Self>, hop: Hop, request: ShardRequest, responder: Responder) {
        match hop {
            Hop::Core(core) if core == self.runtime.core() => self.submit(request, responder),
            Hop::Core(core) => self.pass_to_core(core, request, responder),
            Hop::Node(node) => self.forward(Start::Only(node), request, responder),
            Hop::AnyReplica => self.pass_to_holder(request, responder),
            Hop::Released => responder.message(&v1::ScanReply::default()),
            Hop::Fail(failure) => responder.fail(&failure),
        }
    }

    /// Handles a request from another core of this node.
    pub(crate) fn on_request_from_core(self: &Rc<Self>, message: RequestFromCore) {
        let RequestFromCore { from, ticket, request } = message;
        let sink = Rc::new(MeshSink { core: self.clone(), to: from, ticket });
        let mut responder = Responder::new(sink, ticket, request.changes_data());
        if request.is_traced {
            let place = super::backend::trace_place(self);
            responder = responder.measured(self.metrics.follow(request.kind())).traced(place);
        }
        admission::admit(self, Arrival::OtherCore, request, responder);
    }

    /// Submits the request to this core's replica, or forwards it to the node that leads the shard.
    pub(super) fn submit(self: &Rc<Self>, mut request: ShardRequest, mut responder: Responder) {
        // The exits are ordered by what they need: a view, any replica, and last the leader. A snapshot's view stays
        // where it was pinned, even after its shard has moved.
        if request.view_holder().is_some()
            && let Some(hop) = self.view_finder.search(&mut request)
        {
            return self.take_hop(hop, request, responder);
        }
        if let Some(parts) = &request.parts {
            responder = responder.with_value_bytes_max(parts.value_bytes_max());
        }
        let now = self.runtime.now();
        let deadline = now + request.timeout;
        let responder = responder.until(deadline);
        let mut guard = self.replicas.serving_mut();
        let Some(serving) = guard.as_mut() else {
            return responder.fail(&self.replicas.not_serving());
        };
        let here =
            serving.replicas.get_mut(request.shard).filter(|replica| !replica.lifecycle().is_removing());
        let Some(replica) = here else {
            drop(guard);
            return self.submit_without_replica(request, responder);
        };
        // A stale read, a page of a snapshot and a forced recovery must work while the shard has no leader.
        let may_skip_quorum = request.consistency == v1::Consistency::Any
            || matches!(request.operation, ShardOperation::Scan(_));
        let request = match may_skip_quorum && request.is_read() {
            true => match replica.unconfirmed_reads().classify(request) {
                Unconfirmed::No(request) => request,
                Unconfirmed::Pinned(scan) => {
                    return replica.unconfirmed_reads().serve_pinned(scan, responder);
                }
                Unconfirmed::Released => return responder.message(&v1::ScanReply::default()),
                Unconfirmed::Ended => return responder.fail(&reads::snapshot_ended()),
                Unconfirmed::Any(operation) => {
                    return replica.unconfirmed_reads().serve_stale(operation, responder);
                }
            },
            false => request,
        };
        if let ShardOperation::Recover(recovery) = &request.operation
            && recovery.replica == replica.id()
        {
            let (core, shard, recovery) = (self.clone(), replica.shard(), recovery.clone());
            let recover = async move {
                responder
                    .result(core.cluster.recovery.recover(&core.host(), shard, &recovery, deadline).await);
            };
            self.runtime.spawn(TaskClass::Foreground, "recover-shard", recover);
            return;
        }
        if !replica.is_leader() {
            if super::failover::should_wait(replica, now, deadline) {
                return super::failover::wait(self.clone(), replica, request, deadline, responder);
            }
            // Forwarding only once prevents a loop between two nodes that each take the other for the leader.
            let leader = replica.group().leader_node();
            let is_member = replica.raft().configuration().is_member(replica.id());
            let failure = replica.group().not_leader();
            drop(guard);
            return match leader {
                Some(node) if !request.forwarded => self.forward(Start::Leader(node), request, responder),
                // The group sends nothing to a replica that it has removed, or has yet to add.
                None if !is_member => self.pass_to_holder(request, responder),
                Some(_) | None => responder.fail(&failure),
            };
        }
        self.serve_as_leader(replica, request, now, responder);
    }

    /// The replica may have been deposed without knowing it. That is safe, because a read is confirmed by a lease or a
    /// quorum, and a write by its commit. The replicas are borrowed, so any other work must go to a task.
    #[inline]
    fn serve_as_leader(
        self: &Rc<Self>,
        replica: &mut Replica,
        mut request: ShardRequest,
        now: Instant,
        mut responder: Responder,
    ) {
        let (shard, deadline) = (request.shard, now + request.timeout);
        assert!(replica.shard() == shard, "the request has reached its own shard");
        debug_assert!(
            responder.has_permit() || !admission::is_client_write(&request),
            "no write of a client skips the governor"
        );
        if replica.health().needs_lost_block()
            && let Some(range) = replica.health().lost_ranges().next()
            && self.authorizer.tenant_sees_all_keys(request.tenant)
        {
            responder.name_lost_range(&range);
        }
        if request.has_span {
            self.tracer.begin_execution(&self.metrics, &mut request, &mut responder);
        }
        if request.spans_shards && (request.parts.is_none() || request.proves) {
            return super::writes::serve_divided(self.clone(), replica, request, deadline, responder);
        }
        let binding = request.binding();
        match request.operation {
            ShardOperation::Get { key } if self.transactions.snapshot_reads.is_hot(replica, &key) => {
                super::snapshots::serve_hot_get(self.clone(), replica, key, deadline, responder);
            }
            ShardOperation::Get { key } => {
                self.read(replica, now, PendingRead { read: Read::Get { key, responder }, deadline });
            }
            ShardOperation::Scan(scan) if request.proves => {
                super::proofs::serve_scan(self.clone(), replica, scan, deadline, responder);
            }
            ShardOperation::Write(gets) if request.proves => {
                super::proofs::serve_gets(self.clone(), replica, gets.operations, deadline, responder);
            }
            ShardOperation::Scan(scan) if super::snapshots::meets_adds(replica, &scan) => {
                super::snapshots::serve_hot_scan(self.clone(), replica, scan, deadline, responder);
            }
            ShardOperation::Scan(scan) => {
                self.read(replica, now, PendingRead { read: Read::Scan { scan, responder }, deadline });
            }
            ShardOperation::Write(batch) if request.parts.is_some() || !batch.changes_data() => {
                self.part_executor.spawn(replica, batch, request.parts, deadline, responder);
            }
            ShardOperation::Write(mut write) => {
                // A delayed release is routed again without its header, which says whether its key is bound.
                if !replica.subscriptions().is_empty() && write.fingerprint.is_none() {
                    match self.waiters.parking.intercept_release(shard, write, request.timeout, responder) {
                        Some(returned) => (write, responder) = returned,
                        None => return,
                    }
                }
                self.pipeline.submit(replica, write, binding, deadline, responder);
            }
            ShardOperation::Round(_) => {
                super::writes::serve_round(self.clone(), replica, request, deadline, responder)
            }
            ShardOperation::QuotaUsage => responder.result(replica.report_usage()),
            ShardOperation::Settle(settle) => {
                match settle
                    .fingerprint
                    .map_or(Ok(()), |fingerprint| check_cancel(replica, fingerprint.token, &self.meta))
                {
                    Ok(()) => self.begin_task(
                        request.tenant,
                        shard,
                        ShardOperation::Settle(settle),
                        deadline,
                        responder,
                    ),
                    Err(failure) => responder.fail(&failure),
                }
            }
            other => self.begin_task(request.tenant, replica.shard(), other, deadline, responder),
        }
    }

    /// Serves a snapshot's view from a removed replica, and forwards any other request.
    #[cold]
    fn submit_without_replica(self: &Rc<Self>, request: ShardRequest, responder: Responder) {
        let guard = self.replicas.serving();
        let removed = guard.as_ref().and_then(|serving| serving.stored(request.shard));
        let request = match removed.filter(|_| request.view_holder().is_some()) {
            None => request,
            Some(replica) => match replica.unconfirmed_reads().classify(request) {
                Unconfirmed::No(request) => request,
                Unconfirmed::Pinned(scan) => {
                    return replica.unconfirmed_reads().serve_pinned(scan, responder);
                }
                Unconfirmed::Released => return responder.message(&v1::ScanReply::default()),
                Unconfirmed::Ended | Unconfirmed::Any(_) => return responder.fail(&reads::snapshot_ended()),
            },
        };
        drop(guard);
        self.pass_to_holder(request, responder);
    }

    /// Spawns a task for any operation other than a get, a scan, a write or a round.
    #[inline(never)]
    fn begin_task(
        self: &Rc<Self>,
        tenant: Tenant,
        shard: ShardNumber,
        operation: ShardOperation,
        deadline: Instant,
        responder: Responder,
    ) {
        let core = self.clone();
        match operation {
            ShardOperation::Verify => {
                let verify = self.repair.divergence.clone().verify(shard, deadline, responder);
                self.runtime.spawn(TaskClass::Foreground, "verify", verify);
            }
            ShardOperation::Index(request) => {
                let serve = self.indexer.clone().serve(shard, *request, deadline, responder);
                self.runtime.spawn(TaskClass::Foreground, "inspect-index", serve);
            }
            ShardOperation::UniqueClaims(request) => {
                self.runtime.spawn(TaskClass::Foreground, "claim-step", async move {
                    let locks = &core.transactions.locks;
                    let hold =
                        async |write: &Write, until| locks.acquire_for_write(shard, write, until).await;
                    responder.result(core.unique.service.serve(shard, *request, deadline, hold).await);
                });
            }
            ShardOperation::Transfer(request) => {
                let serve = self.transfers.clone().serve(shard, *request, deadline, responder);
                self.runtime.spawn(TaskClass::Foreground, "transfer-step", serve);
            }
            ShardOperation::Order(krita_node_metadata::order::Order::DropLost(digest)) => {
                let execute = self.repair.ranges.clone().drop_lost(shard, digest, responder);
                self.runtime.spawn(TaskClass::Foreground, "drop-lost", execute);
            }
            ShardOperation::Order(order) => {
                let execute =
                    self.replication.admin_commands.clone().execute(shard, order, deadline, responder);
                self.runtime.spawn(TaskClass::Foreground, "order", execute);
            }
            ShardOperation::MetaRead { read } => {
                let read = async move {
                    responder.result(core.cluster.metadata.read(&core.host(), *read, deadline).await)
                };
                self.runtime.spawn(TaskClass::Foreground, "meta-read", read);
            }
            ShardOperation::MetaChange(change) => {
                let changed = async move {
                    responder.result(core.cluster.metadata.change(&core.host(), *change).await)
                };
                self.runtime.spawn(TaskClass::Foreground, "meta-change", changed);
            }
            ShardOperation::Backup(request) => {
                self.runtime.spawn(TaskClass::Foreground, "backup-step", async move {
                    responder.result(match *request {
                        BackupRequest::State(change) => {
                            core.cluster.metadata.backup_state(&core.host(), change, deadline).await
                        }
                        BackupRequest::Shard(start, step) => {
                            core.backup.serve(shard, start, step, deadline, is_archived(&core.host())).await
                        }
                    });
                });
            }
            ShardOperation::Transact(transaction) => {
                let transact =
                    self.transactions.coordinator.clone().transact(shard, *transaction, deadline, responder);
                self.runtime.spawn(TaskClass::Foreground, "transact", transact);
            }
            ShardOperation::Settle(settle) => {
                let settled =
                    settle_write(self.transactions.host.clone(), shard, settle, deadline, responder);
                self.runtime.spawn(TaskClass::Foreground, "settle", settled);
            }
            ShardOperation::Snapshot(request) => {
                super::snapshots::serve(self, Job { request: *request, tenant, deadline }, responder);
            }
            ShardOperation::Lock(request) => {
                let report = move || core.governor.record_rejection(Resource::Locks, tenant);
                let serve = self
                    .transactions
                    .read_for_update
                    .clone()
                    .serve(shard, *request, deadline, responder, report);
                self.runtime.spawn(TaskClass::Foreground, "read-for-update", serve);
            }
            ShardOperation::Queue(request) => {
                let serve = self.queues.service.clone().serve(shard, *request, deadline);
                let respond = async move { responder.result(serve.await) };
                self.runtime.spawn(TaskClass::Foreground, "queue-partition-request", respond);
            }
            ShardOperation::Binding(fingerprints) => {
                let binding = async move {
                    responder.result(core.stages.deduplicator.bind(shard, &fingerprints, deadline).await);
                };
                self.runtime.spawn(TaskClass::Foreground, "bind", binding);
            }
            ShardOperation::Step(step) => {
                let take = self.transactions.participant.clone().execute(shard, *step, deadline, responder);
                self.runtime.spawn(TaskClass::Foreground, "transaction-step", take);
            }
            ShardOperation::Recover(_) => {
                responder.fail(&Failure::invalid("the shard has a leader and does not need recovery"));
            }
            ShardOperation::Get { .. }
            | ShardOperation::Scan(_)
            | ShardOperation::Write(_)
            | ShardOperation::Round(_)
            | ShardOperation::QuotaUsage => {
                unreachable!("`serve_as_leader` serves these itself")
            }
        }
    }

    pub(super) fn read(&self, replica: &mut Replica, now: Instant, read: PendingRead) {
        if let Some(read) = replica.reads().read_at_once(now, read) {
            replica.reads().read(now, read);
            self.replicas.mark_dirty(replica);
        }
    }

    pub(super) fn pass_to_core(self: &Rc<Self>, to: CoreId, request: ShardRequest, responder: Responder) {
        let Some(ticket) = self.mesh.issue_ticket(responder) else { return };
        let message =
            CoreMessage::Request(Box::new(RequestFromCore { from: self.runtime.core(), ticket, request }));
        self.mesh.send_in_round(to, message);
    }

    /// Forwards a request for a shard of which this node has no replica. The nodes that have one know its leader.
    pub(super) fn pass_to_holder(self: &Rc<Self>, request: ShardRequest, responder: Responder) {
        let own_number = self.replicas.serving().as_ref().map(|serving| serving.cluster.node_number);
        if let ShardOperation::Scan(scan) = &request.operation
            && Some(scan.held_by) == own_number
            && !scan.release
        {
            // The scan's view was deleted with the replica.
            return responder.fail(&reads::snapshot_ended());
        }
        if request.forwarded {
            let failure = Failure::new(ErrorCode::NotLeader, "this node has no replica of the shard");
            return responder.fail(&failure);
        }
        let Some(cluster) = self.replicas.cluster() else {
            return responder.fail(&self.replicas.not_serving());
        };
        let map = cluster.state.map();
        if map.shard(request.shard).is_none() {
            let is_behind = has_stale_map(&cluster, &self.meta.gossip_view());
            return responder.fail(&no_such_shard(&request, map.next_number(), is_behind));
        }
        self.forward(Start::Voters, request, responder);
    }

    /// Encodes a request for another node. A large copy is charged to the budget, but never rejected, because its
    /// request has been admitted.
    pub(super) fn encode(&self, request: &ShardRequest) -> Bytes {
        let body = request.encode();
        if body.len() <= UNMETERED_BYTES {
            return body;
        }
        self.memory.charge(Lane::of_request(body.len()), body.len()).attach(body)
    }

    /// Forwards the request to the node that leads the shard.
    pub(super) fn forward(self: &Rc<Self>, start: Start, mut request: ShardRequest, responder: Responder) {
        let core = self.clone();
        self.runtime.spawn(TaskClass::Foreground, "forward", async move {
            let _slot = match core.waiters.relay.admit_forwarded(&request) {
                Ok(slot) => slot,
                Err(failure) => return responder.fail(&failure),
            };
            let (shard, kind, timeout) = (request.shard, request.kind(), request.timeout);
            let (changes_data, deadline) = (request.changes_data(), core.runtime.now() + timeout);
            let patience = Patience::of(&request, &responder);
            let response = {
                let body = |timeout| {
                    request.timeout = timeout;
                    core.encode(&request)
                };
                let sent =
                    core.leader_links.forward(start, Envelope { shard, kind, timeout, changes_data }, body);
                patience.bound(&core.runtime, pin!(sent)).await
            };
            match response.flatten() {
                Ok(frame) => responder.body(frame.kind, frame.body),
                // This node has become the leader. The mark keeps the request from leaving it again.
                Err(failure)
                    if failure.hint.is_some_and(|hint| core.shard_cores.is_local(hint.node_number)) =>
                {
                    let timeout = deadline.since(core.runtime.now());
                    core.dispatch(ShardRequest { timeout, forwarded: true, ..request }, responder);
                }
                Err(failure) => responder.fail(&failure),
            }
        });
    }
}

/// How often a forwarded request checks whether its client still waits.
const CLIENT_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Ends the wait for another node's response once the client has gone.
pub(super) struct Patience {
    /// `None` if the response is needed in any case.
    interest: Option<Interest>,
    changes_data: bool,
}

impl Patience {
    pub(super) fn of(request: &ShardRequest, responder: &Responder) -> Self {
        // Locks and long polls need the response, to release what it grants.
        let is_for_keys = matches!(
            request.operation,
            ShardOperation::Get { .. }
                | ShardOperation::Scan(_)
                | ShardOperation::Write(_)
                | ShardOperation::Transact(_)
        );
        let may_stop = is_for_keys && request.tenant != Tenant::default() && !request.is_release();
        Self { interest: may_stop.then(|| responder.interest()), changes_data: request.changes_data() }
    }

    /// Awaits the response, or fails. Dropping `sent` then cancels the request on the other node.
    pub(super) async fn bound<F: Future>(
        self,
        runtime: &Runtime,
        mut sent: Pin<&mut F>,
    ) -> Result<F::Output, Failure> {
        let Some(interest) = self.interest else { return Ok(sent.await) };
        loop {
            if let Ok(response) = krita_runtime::timeout(runtime, CLIENT_CHECK_INTERVAL, sent.as_mut()).await
            {
                return Ok(response);
            }
            if interest.check().is_err() {
                let failure = if self.changes_data { Failure::unknown_outcome } else { Failure::unavailable };
                return Err(failure("the client has stopped waiting"));
            }
        }
    }
}

/// The time limit for a forwarded request: its own timeout, plus time for the response to arrive.
pub(super) fn limit(request: &ShardRequest) -> Duration {
    request.timeout + RESPONSE_TIME
}

/// Whether a live node has a newer shard map. A node with a stalled disk applies no change of the map.
fn has_stale_map(cluster: &Cluster, view: &View) -> bool {
    let mut live = view
        .nodes()
        .filter(|(uuid, it)| cluster.number_of(*uuid).is_some() && it.standing.down_since().is_none());
    live.any(|(_, node)| node.vitals.shard_map_epoch > cluster.epoch())
}

/// The failure for a shard that is not in this core's map. Shards with a number below `next` have been removed.
fn no_such_shard(request: &ShardRequest, next: ShardNumber, is_behind: bool) -> Failure {
    let shard = request.shard;
    match (shard < next, request.is_between_nodes()) {
        (true, true) => Failure::new(ErrorCode::RangeMoved, format!("shard {shard} has been removed")),
        (false, is_internal) if is_internal || is_behind => {
            Failure::unavailable(format!("this node does not know shard {shard} yet"))
        }
        // The client did not name this shard. The request was routed before a merge, or by a core that learned of a
        // split first, so it is valid and must be routed again.
        _ if request.slice != SliceNumber::NONE => Failure::not_owner(),
        (true, _) => Failure::invalid(format!("there is no shard {shard}: it has been removed")),
        (false, _) => {
            Failure::invalid(format!("there is no shard {shard}: shards are numbered 1 to {}", next.0 - 1))
        }
    }
}

#[cfg(test)]
mod tests {
    use krita_node_request::access::testing::shard_request;
    use krita_node_request::testing::{LeavingCaller, run};

    use super::*;

    #[test]
    fn forwarded_write_ends_early_only_if_its_client_has_gone() {
        run(async |context| {
            let second = Duration::from_secs(1);
            let mut request = shard_request(&v1::Put { key: "a".into(), ..Default::default() });
            for (tenant, has_left, ends) in
                [(Tenant::ADMIN, true, true), (Tenant::ADMIN, false, false), (Tenant::default(), true, false)]
            {
                request.tenant = tenant;
                let responder = Responder::new(Rc::new(LeavingCaller { has_left: has_left.into() }), 0, true);
                let sent = pin!(std::future::pending::<()>());
                let response = Patience::of(&request, &responder).bound(&context.runtime, sent);
                let response = krita_runtime::timeout(&context.runtime, second, response).await;
                assert_eq!(matches!(response, Ok(Err(it)) if it.code == ErrorCode::UnknownOutcome), ends);
            }
        });
    }

    #[test]
    fn missing_shard_is_invalid_only_if_the_client_has_named_it() {
        let put = shard_request(&v1::Put { key: "a".into(), ..Default::default() });
        let verify = shard_request(&v1::Verify { shard: 1, ..Default::default() });
        // Shard 1 is not known yet, or has been removed.
        for next in [1, 2].map(ShardNumber) {
            assert!(no_such_shard(&put, next, false).is_transient());
            assert_eq!(no_such_shard(&verify, next, false).code, ErrorCode::InvalidArgument);
        }
        assert_eq!(no_such_shard(&verify, ShardNumber(1), true).code, ErrorCode::Unavailable);
    }
}
