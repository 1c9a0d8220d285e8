//! Connects this core's watch hub to the front ends, and lets it scan the shards through the router.

use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;

use futures_util::future::{Either, select};
use krita_node_failure::Failure;
use krita_node_features::changes::watch::{ClusterInfo, ShardScanner};
use krita_node_request::responder::Responder;
use krita_node_request::validated::long_poll::RecordDelivery;
use krita_proto::frame::FrameKind;
use krita_proto::ring::HashRange;
use krita_proto::sharding::ShardRing;
use krita_proto::v1;
use krita_runtime::TaskClass;

use crate::event_loop::{Core, CoreHost};

/// Serves an authorized request in a task of its own, until the front end abandons it.
pub(super) fn serve(
    core: &Rc<Core>,
    request: v1::Watch,
    record_delivery: RecordDelivery,
    responder: Responder,
) {
    let Some(cluster) = core.replicas.cluster() else { return responder.fail(&core.replicas.not_serving()) };
    let cursor_key = match core.authorizer.cursor_key() {
        Ok(key) => key,
        Err(failure) => return responder.fail(&failure),
    };
    let cluster = ClusterInfo {
        id: cluster.record.cluster_id,
        log_time_ms: core.clock.now_ms(),
        tags_since_ms: cluster.state.tag_switch.since_ms,
        cursor_key,
    };
    let owned = core.host();
    core.runtime.spawn(TaskClass::Foreground, "watch", async move {
        let stages = responder.stage_recorder();
        let result = match select(
            pin!(owned.history.hub.poll(&owned, cluster, request, record_delivery, &stages)),
            pin!(responder.abandoned()),
        )
        .await
        {
            Either::Left((result, _)) => result,
            Either::Right(_) => return,
        };
        match result {
            Ok(reply) => responder.body(FrameKind::WatchReply, reply),
            Err(failure) => responder.fail(&failure),
        }
    });
}

impl ShardScanner for CoreHost {
    fn ring(&self) -> Arc<ShardRing> {
        self.replicas.serving_ring()
    }

    async fn scan(&self, request: v1::Scan) -> Result<v1::ScanReply, Failure> {
        // One key or one tag has nothing to fan out, and a local replica knows its leader better than the cache.
        let part = request.hash_range.as_ref().and_then(HashRange::from_wire);
        match part.is_some_and(|part| part.first() == part.last()) {
            true => self.router.ask(&request).await,
            false => self.chain.fan_out(self, request).await,
        }
    }
}
