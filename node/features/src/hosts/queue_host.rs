//! Connects the queue components to this core's request router.

use std::rc::Rc;
use std::sync::Arc;

use krita_node_failure::Failure;
use krita_node_request::message::Message;
use krita_node_shard::handles::ReplicaSet;
use krita_proto::frame::RequestMessage;
use krita_proto::sharding::ShardRing;

use crate::hosts::router_handle::RouterHandle;
use crate::queues::Requests;

/// The [`Requests`] of a real core.
pub struct QueueHost {
    pub replicas: Rc<ReplicaSet>,
    pub router: Rc<RouterHandle>,
}

impl Requests for QueueHost {
    fn ring(&self) -> Result<Arc<ShardRing>, Failure> {
        Ok(self.replicas.cluster().ok_or_else(|| self.replicas.not_serving())?.ring().clone())
    }

    async fn execute<M: RequestMessage + Clone + Into<Message>>(
        &self,
        request: M,
    ) -> Result<M::Reply, Failure> {
        self.router.ask(&request).await
    }
}
