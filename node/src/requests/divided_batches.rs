//! Connects this core's executor of divided batches to the router.

use std::rc::Rc;

use bytes::Bytes;
use krita_node_api::access::Caller;
use krita_node_api::request::ShardRequest;
use krita_node_api::responder::Responder;
use krita_node_base::failure::Failure;
use krita_proto::frame::FrameKind;
use krita_runtime::{Instant, Runtime, TaskClass};

use crate::core::Core;
use crate::requests::ask::CoreBackend;
use crate::writes::divided_batches::Router;

/// Executes the batch in a task of its own.
#[cold]
pub(super) fn serve<R: Runtime>(
    core: &Rc<Core<R>>,
    request: ShardRequest,
    deadline: Instant,
    responder: Responder,
) {
    let owned = core.clone();
    core.runtime.spawn(TaskClass::Foreground, "divided-batch", async move {
        owned.divided_batches.execute(&owned, request, deadline, responder).await;
    });
}

impl<R: Runtime> Router for Rc<Core<R>> {
    async fn transact(&self, body: Bytes) -> Result<(), Failure> {
        self.executor
            .execute_encoded(&CoreBackend(self.clone()), &Caller::Node, FrameKind::Transact, body)
            .await
            .map(drop)
    }

    fn redispatch(&self, request: ShardRequest, responder: Responder) {
        self.dispatch(request, responder);
    }
}
