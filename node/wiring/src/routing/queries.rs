//! Connects this core's queries to the front ends, the other cores, the snapshots, and the fallback of reads.

use std::cell::Cell;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use krita_node_failure::Failure;
use krita_node_features::hosts::transaction_host::TransactionHost;
use krita_node_features::query::{Call, Host, Prepared, QueryService, Snapshots};
use krita_node_features::snapshots::Job;
use krita_node_features::transaction::{Snapshot, close_snapshot};
use krita_node_limits::governor::Ending;
use krita_node_limits::tenant::Tenant;
use krita_node_machine::command::step::KeyRange;
use krita_node_metadata::indexes::NamedIndex;
use krita_node_request::access::Caller;
use krita_node_request::core_messages::NodeRequest;
use krita_node_request::operation::{KeyAccess, OperationKind};
use krita_node_request::range::query::ClientQuery;
use krita_node_request::responder::Responder;
use krita_node_request::validated::SnapshotRequest;
use krita_node_shard::handles::fan_out::Destination;
use krita_proto::ring::HashRange;
use krita_proto::sharding::{ShardNumber, ShardRing};
use krita_proto::v1::{self, Consistency};
use krita_runtime::{Instant, TaskClass};
use prost::Message as _;

use crate::event_loop::Core;
use crate::event_loop::shard_cores::ShardCores;

/// Serves one page in a task of its own.
pub(super) fn serve(core: &Rc<Core>, query: Rc<ClientQuery>, timeout: Duration, responder: Responder) {
    if let Some(removed) = core.replication.node_removal.failure() {
        return responder.fail(&removed);
    }
    let deadline = core.runtime.now() + timeout;
    let (owned, mut responder) = (core.clone(), responder.until(deadline));
    core.runtime.spawn(TaskClass::Foreground, "query", async move {
        // A page that waits for a shard or for its client uses no CPU, so it must not hold other pages back.
        let permit = Cell::new(responder.take_permit());
        let stages = responder.explain(&owned.runtime);
        let finish = |ending: Ending| {
            if let Some(permit) = permit.take() {
                permit.finish(ending);
            }
        };
        let on_wait = || permit.set(None);
        let reserve = async |page: &v1::QueryReply| {
            finish(Ending::Served);
            stages.enter("reply");
            responder.reserve_space(&owned.runtime, page.encoded_len() as u64).await
        };
        let page = async {
            let call = Call { deadline, stages: &stages, on_wait: &on_wait };
            owned.query_reader.page(&query, call, reserve).await.inspect_err(|_| finish(Ending::Failed))
        };
        // A read of a shard that must wait has another task, which stops when the page is dropped.
        let page = responder.interest().bound(&owned.runtime, pin!(page)).await;
        responder.result(page);
    });
}

/// Serves another node's request for this node's shards, in a task of its own.
pub(crate) fn serve_node(core: &Rc<Core>, request: v1::QueryNode, responder: Responder) {
    let Some(cluster) = core.replicas.cluster() else { return responder.fail(&core.replicas.not_serving()) };
    let owned = core.clone();
    core.runtime.spawn(TaskClass::Foreground, "query-node", async move {
        let read = pin!(owned.node_reader.read_for_peer(cluster.node_number, request));
        let reply = responder.interest().bound(&owned.runtime, read).await;
        responder.result(reply);
    });
}

impl Host for ShardCores {
    fn ring(&self) -> Arc<ShardRing> {
        self.replicas.serving_ring()
    }

    fn local_service(&self, to: Destination) -> Option<Rc<QueryService>> {
        if !self.is_local(to.node) || self.replicas.inspect(to.shard, |_| ()).is_none() {
            return None;
        }
        Some(self.core().ok()?.query_service.clone())
    }

    async fn send(
        &self,
        to: Destination,
        request: v1::QueryShards,
        prepared: &Prepared,
        limit: Duration,
    ) -> Result<v1::QueryShardsReply, Failure> {
        match self.local_service(to) {
            Some(service) => service.serve_local(request, Some(prepared.clone()), limit).await,
            None => {
                let local = |request| NodeRequest::QueryShards(request, Some(prepared.query.clone()));
                Box::pin(self.request(to, request, local, limit)).await
            }
        }
    }

    async fn send_to_node(
        &self,
        node: u32,
        request: v1::QueryNode,
        prepared: Option<Prepared>,
        limit: Duration,
    ) -> Result<v1::QueryNodeReply, Failure> {
        match self.is_local(node) {
            true => {
                let core = self.core()?;
                // Boxed, because it is large and most requests go to other nodes.
                Box::pin(core.node_reader.read(node, request, prepared)).await
            }
            false => self.request_core(node, None, &request, limit).await,
        }
    }

    async fn current_indexes(&self, limit: Duration) -> Result<Vec<NamedIndex>, Failure> {
        let read = v1::ClusterRead {
            without_shards: true,
            timeout_ms: (limit.as_millis() as u32).max(1),
            ..Default::default()
        };
        let reply = self.core()?.router.ask(&read).await.map_err(|failure| {
            failure.retryable(format!("cannot look up the query's index: {}", failure.message))
        })?;
        reply.state.unwrap_or_default().indexes.into_iter().map(NamedIndex::from_wire).collect()
    }

    fn leader_search_max(&self, consistency: Consistency) -> Option<Duration> {
        let core = self.core().ok()?;
        core.may_fall_back(consistency).then(|| core.leader_search_max())
    }

    fn record_fallback(&self, shard: ShardNumber, failure: &Failure) {
        if let Ok(core) = self.core() {
            core.record_fallback(shard, failure);
        }
    }
}

impl Snapshots for ShardCores {
    type Share = Rc<Snapshot<TransactionHost>>;

    async fn share(
        &self,
        positions: HashRange,
        deadline: Instant,
    ) -> Result<(v1::MomentReply, Self::Share), Failure> {
        let core = self.core()?;
        let snapshot = core.transactions.snapshot_reads.share(&[positions], deadline).await?;
        Ok((snapshot.reply().clone(), snapshot))
    }

    async fn open(
        &self,
        range: KeyRange,
        tenant: Tenant,
        deadline: Instant,
    ) -> Result<v1::MomentReply, Failure> {
        let (core, request) =
            (self.core()?, SnapshotRequest { range, coverage: v1::SnapshotCoverage::Range });
        core.snapshot_coordinator.open(&Job { request, tenant, deadline }).await
    }

    fn close(&self, snapshot: &v1::MomentReply) {
        if let Ok(core) = self.core() {
            close_snapshot(&core.transactions.host, snapshot);
        }
    }

    fn check_visible(&self, KeyRange { start, end }: &KeyRange) -> Result<(), Failure> {
        self.core()?
            .authorizer
            .authorize_access(&Caller::Node, KeyAccess::range(OperationKind::Query, start, end))
    }
}
