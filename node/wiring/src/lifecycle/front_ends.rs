//! Builds the front ends of a core, and gives their management routes access to the node's state.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use krita_node_protocols::listener::Listener;
use krita_node_request::readiness::Readiness;
use krita_node_request::topology::cluster::Cluster;
use krita_node_service::backend::{Management, MemberReply};
use krita_node_service::chain::Submitter;
use krita_node_service::gateway::Gateway;
use krita_node_service::handles::Handles;
use krita_proto::v1;
use krita_runtime::TaskClass;

use crate::event_loop::{Core, CoreHost};

/// The file descriptors that one core needs regardless of its data: for its I/O backend, its manifests, and the
/// files being written.
const DESCRIPTORS_PER_CORE: u64 = 16;

/// The front ends with a core as their backend.
pub(super) type FrontEnds = Rc<Listener<CoreHost, CoreHost>>;

/// Builds the front ends, and starts the task that reserves file descriptors so that clients cannot use them up.
pub(super) fn start(core: &Rc<Core>) -> FrontEnds {
    let handles = Handles {
        runtime: &core.runtime,
        node: &core.node,
        lifecycle: &core.lifecycle,
        running: &core.running,
        meta: &core.meta,
        mesh: &core.mesh,
        chain: &core.chain,
        metrics: &core.metrics,
        governor: &core.governor,
        memory: &core.memory,
        tls: core.tls.as_ref(),
    };
    let gateway = Gateway::new(core.chain.clone(), core.host());
    let front_ends =
        Listener::new(&handles, gateway, Submitter::new(core.chain.clone(), core.host()), core.host());
    core.http.replace(Rc::downgrade(front_ends.http()));
    let counted = core.clone();
    let reserve = front_ends.clone().reserve_descriptors(move || descriptors_needed(&counted));
    core.runtime.spawn(TaskClass::Background, "descriptors", reserve);
    front_ends
}

/// How many file descriptors the core's storage and peer connections need.
fn descriptors_needed(core: &Core) -> u64 {
    let guard = core.replicas.serving();
    let Some(serving) = guard.as_ref() else { return DESCRIPTORS_PER_CORE };
    let statistics = serving.logs.iter().map(|log| log.store.statistics());
    let files: u64 = statistics.map(|statistics| statistics.segments + statistics.run_files).sum();
    DESCRIPTORS_PER_CORE + files + core.peers.descriptors_needed()
}

impl Management for CoreHost {
    fn cluster(&self) -> Option<Arc<Cluster>> {
        self.replicas.serving().as_ref().map(|serving| serving.cluster.clone())
    }

    fn log_time_ms(&self) -> u64 {
        self.clock.now_ms()
    }

    fn trusted_time_ms(&self) -> u64 {
        self.clock.shared().get().for_log_ms(self.clock.now_ms())
    }

    fn sightings(&self) -> Vec<v1::NodeSighting> {
        Management::cluster(self).map(|cluster| self.cluster.status.sightings(&cluster)).unwrap_or_default()
    }

    fn readiness(&self) -> LocalBoxFuture<'_, Readiness> {
        async move { self.cluster.readiness.check(&self.host()).await }.boxed_local()
    }

    fn caught_up_readiness(&self) -> LocalBoxFuture<'_, Readiness> {
        async move { self.cluster.readiness.check_caught_up(&self.host()).await }.boxed_local()
    }

    fn metrics_text(&self, per_shard: bool) -> LocalBoxFuture<'_, String> {
        async move { self.cluster.scraper.render(&self.host(), per_shard).await }.boxed_local()
    }

    fn member_cluster_status(&self, node_number: u32, limit: Duration) -> MemberReply<'_, v1::ClusterStatus> {
        async move { self.peers.request_any_core(node_number, &v1::ClusterStatus {}, limit).await }
            .boxed_local()
    }

    fn learn_version(&self, node_number: u32, limit: Duration) -> LocalBoxFuture<'_, ()> {
        Box::pin(async move {
            if !self.peers.has_stopped_responding(node_number) {
                // Every response carries the version, and this request is among the cheapest.
                let _ = self.peers.request_any_core(node_number, &v1::Identify {}, limit).await;
            }
        })
    }

    fn member_status(
        &self,
        node_number: u32,
        request: v1::NodeStatus,
        limit: Duration,
    ) -> MemberReply<'_, v1::NodeStatus> {
        async move { self.peers.request_any_core(node_number, &request, limit).await }.boxed_local()
    }
}
