//! Connects this core's snapshot coordinators to the router and to the other cores.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use krita_node_failure::Failure;
use krita_node_features::snapshots::{Host, Job};
use krita_node_features::transaction;
use krita_node_limits::tenant::Tenant;
use krita_node_request::core_messages::NodeRequest;
use krita_node_request::responder::Responder;
use krita_node_request::validated::{Action, KeyOperation, Scan, ShardOperation, ShardRequest};
use krita_node_shard::handles::fan_out::Destination;
use krita_node_shard::replica::Replica;
use krita_node_shard::replica::pages::page_of_cut;
use krita_node_shard::replica::reads::{PendingRead, Read};
use krita_proto::sharding::ShardRing;
use krita_proto::v1;
use krita_runtime::{Instant, TaskClass};

use crate::event_loop::Core;
use crate::event_loop::shard_cores::ShardCores;

/// Coordinates a snapshot on the core that has received its request.
#[cold]
pub(super) fn serve_here(core: &Rc<Core>, request: ShardRequest, responder: Responder) {
    let ShardRequest { operation: ShardOperation::Snapshot(snapshot), tenant, timeout, .. } = request else {
        unreachable!("the router passes only requests for snapshots")
    };
    let now = core.runtime.now();
    let job = Job { request: *snapshot, tenant, deadline: now + timeout };
    serve(core, job, responder.until(now + timeout));
}

/// Takes a snapshot in a task of its own.
pub(super) fn serve(core: &Rc<Core>, job: Job, responder: Responder) {
    let owned = core.clone();
    core.runtime.spawn(TaskClass::Foreground, "snapshot", async move {
        responder.result(owned.snapshot_coordinator.open(&job).await);
    });
}

/// Serves a get of a hot counter from a snapshot, or else like any other get.
#[cold]
pub(super) fn serve_hot_get(
    core: Rc<Core>,
    replica: &Replica,
    key: Bytes,
    deadline: Instant,
    responder: Responder,
) {
    let shard = replica.shard();
    let served_by = Some(replica.group().served_by());
    core.runtime.clone().spawn(TaskClass::Foreground, "hot-get", async move {
        let gets = [KeyOperation { key: key.clone(), action: Action::Get, condition: None }];
        let results = core.transactions.snapshot_reads.get(&gets, deadline).await;
        if let Some(result) = results.and_then(|mut results| results.pop()) {
            let v1::OperationResult { existed: found, value, version, deadline } = result;
            return responder.message(&v1::GetReply {
                found,
                value,
                version,
                deadline,
                served_by,
                ..Default::default()
            });
        }
        let read = PendingRead { read: Read::Get { key, responder }, deadline };
        core.replicas.with_replica(shard, |replica| replica.reads().read(core.runtime.now(), read));
    });
}

/// Whether the page needs a new view, of a range with adds in escrow.
pub(super) fn meets_adds(replica: &Replica, scan: &Scan) -> bool {
    replica.machine().has_locks()
        && (!scan.of_moment || scan.applied_index == 0)
        && replica.led_machine().is_some_and(|it| it.escrow().adds_within(&scan.range()).next().is_some())
        && !replica.source().views.has(replica.shard(), scan)
}

/// Like [`serve_hot_get`], for a page that [`meets_adds`].
#[cold]
pub(super) fn serve_hot_scan(
    core: Rc<Core>,
    replica: &Replica,
    scan: Box<Scan>,
    deadline: Instant,
    responder: Responder,
) {
    let shard = replica.shard();
    let served_by = Some(replica.group().served_by());
    let source = replica.source().clone();
    core.runtime.clone().spawn(TaskClass::Foreground, "hot-scan", async move {
        let snapshots = &core.transactions.snapshot_reads;
        let view = snapshots.view(&core.replicas, (shard, scan.part), &scan.range(), deadline).await;
        if let Some(view) = view {
            let page = page_of_cut(&source, &scan, view, &responder).await;
            return responder.result(page.map(|page| v1::ScanReply { served_by, ..page }));
        }
        let read = PendingRead { read: Read::Scan { scan, responder }, deadline };
        core.replicas.with_replica(shard, |replica| core.read(replica, core.runtime.now(), read));
    });
}

impl Host for ShardCores {
    fn ring(&self) -> Arc<ShardRing> {
        self.replicas.serving_ring()
    }

    async fn send(
        &self,
        to: Destination,
        request: v1::CutShards,
        limit: Duration,
    ) -> Result<v1::CutShardsReply, Failure> {
        self.request(to, request, NodeRequest::CutShards, limit).await
    }

    async fn scan(&self, scan: v1::Scan, tenant: Tenant) -> Result<v1::ScanReply, Failure> {
        let core = self.core()?;
        transaction::send(&core.transactions.host, scan, tenant).await
    }
}
