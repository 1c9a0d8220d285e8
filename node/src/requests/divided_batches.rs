//! Connects this core's executor of divided batches to the router.

use std::rc::Rc;

use bytes::Bytes;
use krita_proto::frame::FrameKind;
use krita_runtime::{Instant, Runtime, TaskClass};

use crate::access::Caller;
use crate::base::failure::Failure;
use crate::core::Core;
use crate::divided_batches::Router;
use crate::replica::request::ShardRequest;
use crate::replica::responder::Responder;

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
        self.executor.execute_encoded(self, &Caller::Node, FrameKind::Transact, body).await.map(drop)
    }

    fn redispatch(&self, request: ShardRequest, responder: Responder) {
        self.dispatch(request, responder);
    }
}
