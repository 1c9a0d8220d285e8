//! Connects the queue components to this core's request router.

use std::rc::{Rc, Weak};
use std::sync::Arc;

use krita_node_api::access::Caller;
use krita_node_base::failure::Failure;
use krita_proto::frame::RequestMessage;
use krita_proto::sharding::ShardRing;
use krita_runtime::Runtime;

use crate::core::Core;
use crate::queues::Requests;

/// The [`Requests`] of a real core. The reference is weak, because the core owns the components that hold this.
pub(crate) struct QueueHost<R: Runtime>(pub(super) Weak<Core<R>>);

impl<R: Runtime> QueueHost<R> {
    fn core(&self) -> Result<Rc<Core<R>>, Failure> {
        self.0.upgrade().ok_or_else(|| Failure::not_ready("the node is shutting down"))
    }
}

impl<R: Runtime> Requests for QueueHost<R> {
    fn ring(&self) -> Result<Arc<ShardRing>, Failure> {
        let core = self.core()?;
        let cluster = core.replicas.cluster().ok_or_else(|| core.replicas.not_serving())?;
        Ok(cluster.ring().clone())
    }

    async fn execute<M: RequestMessage>(&self, request: M) -> Result<M::Reply, Failure> {
        self.core()?.ask(&Caller::Node, &request).await
    }
}
