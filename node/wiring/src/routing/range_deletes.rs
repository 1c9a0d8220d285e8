//! Connects this core's range deleter to the front ends, and lets it list and delete keys through the router.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use krita_node_failure::Failure;
use krita_node_features::transaction::fan_out_to_part;
use krita_node_features::writes::range_delete::Requests;
use krita_node_request::message::Message;
use krita_node_request::range::delete::{RangeDelete, VersionBound};
use krita_node_request::responder::Responder;
use krita_proto::events::format_time_ms;
use krita_proto::frame::RequestMessage;
use krita_proto::ring::HashRange;
use krita_proto::sharding::{ShardNumber, ShardRing};
use krita_proto::v1;
use krita_runtime::{Instant, TaskClass};

use crate::event_loop::{Core, CoreHost};

/// Deletes one page in a task of its own. Once it has listed the page, it continues if the client disconnects.
pub(super) fn serve(core: &Rc<Core>, request: Rc<RangeDelete>, timeout: Duration, responder: Responder) {
    if !core.replicas.is_serving() {
        return responder.fail(&core.replicas.not_serving());
    }
    let owned = core.host();
    core.runtime.spawn(TaskClass::Foreground, "delete-range", async move {
        let began_ms = owned.clock.now_ms();
        let may_delete = request.bound != VersionBound::Wanted;
        let result = owned.range_deleter.delete_page(&owned, &request, timeout, &responder.interest()).await;
        let deletion = may_delete.then(|| owned.range_deleter.events().of_page(&request, &result, began_ms));
        // The reply comes first, so that deletes do not depend on shard 0.
        responder.result(result);
        if let Some(deletion) = deletion.flatten() {
            record(&owned, deletion).await;
        }
    });
}

/// Records a range delete as an event, or else in this node's log.
async fn record(core: &Core, deletion: v1::MetaRangeDeletion) {
    let change = Some(v1::cluster_change::Change::RangeDeleted(deletion.clone()));
    let change = v1::ClusterChange { change, timeout_ms: 0, id: None };
    if core.router.ask(&change).await.is_err() {
        let v1::MetaRangeDeletion { caller, start, deleted, complete, before_ms, .. } = deletion;
        let (key, restore_at) = (start.escape_ascii(), format_time_ms(before_ms));
        tracing::info!(caller, %key, deleted, complete, %restore_at, "a range was deleted");
    }
}

impl Requests for CoreHost {
    fn ring(&self) -> Arc<ShardRing> {
        self.replicas.serving_ring()
    }

    fn feature(&self) -> u32 {
        self.meta.feature()
    }

    fn latest_version(&self) -> u64 {
        self.node.input().versions.latest()
    }

    async fn pass_version(
        &self,
        part: (ShardNumber, HashRange),
        version: u64,
        timeout: Duration,
    ) -> Result<(), Failure> {
        let step = v1::transaction_step::Step::PassVersion(version);
        fan_out_to_part(&self.transactions.host, part, step, timeout).await
    }

    async fn ask<M: RequestMessage + Clone + Into<Message>>(&self, request: &M) -> Result<M::Reply, Failure> {
        self.router.ask(request).await
    }

    async fn delete_queue(
        &self,
        queue: &str,
        bound: u64,
        deadline: Instant,
    ) -> Result<v1::ChangeQueueReply, Failure> {
        self.queues.admin.delete_up_to(queue, bound, deadline).await
    }
}
