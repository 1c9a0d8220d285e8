//! Connects this core's range deleter to the front ends, and lets it list and delete keys through the router.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use krita_node_api::range::delete::RangeDelete;
use krita_node_api::responder::Responder;
use krita_node_base::failure::Failure;
use krita_proto::feature::Feature;
use krita_proto::sharding::ShardRing;
use krita_proto::v1;
use krita_runtime::{Runtime, TaskClass};

use crate::core::Core;
use crate::writes::range_delete::Requests;

/// Deletes one page in a task of its own, which continues if the client disconnects.
pub(super) fn serve<R: Runtime>(
    core: &Rc<Core<R>>,
    request: Rc<RangeDelete>,
    timeout: Duration,
    responder: Responder,
) {
    if !core.replicas.is_serving() {
        return responder.fail(&core.replicas.not_serving());
    }
    if core.meta.feature() < Feature::Queries.version() {
        return responder.fail(&Failure::needs_upgrade("range deletes"));
    }
    let owned = core.clone();
    core.runtime.spawn(TaskClass::Foreground, "delete-range", async move {
        responder.result(owned.range_deleter.delete_page(&owned, &request, timeout).await);
    });
}

impl<R: Runtime> Requests for Rc<Core<R>> {
    fn ring(&self) -> Arc<ShardRing> {
        self.replicas.serving_ring()
    }

    fn feature(&self) -> u32 {
        self.meta.feature()
    }

    async fn query(&self, request: v1::Query) -> Result<v1::QueryReply, Failure> {
        self.router.ask(&request).await
    }

    async fn scan(&self, request: v1::Scan) -> Result<v1::ScanReply, Failure> {
        self.router.ask(&request).await
    }

    async fn batch(&self, request: v1::Batch) -> Result<v1::BatchReply, Failure> {
        self.router.ask(&request).await
    }
}
