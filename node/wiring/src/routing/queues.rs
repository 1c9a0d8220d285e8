//! Passes the requests for queues to this core's queue components, each in a task of its own.

use std::rc::Rc;
use std::time::Duration;

use krita_node_failure::Failure;
use krita_node_limits::tenant::Tenant;
use krita_node_request::queue::request::QueueRequest;
use krita_node_request::queue::require_hash_tags;
use krita_node_request::responder::Responder;
use krita_proto::v1;
use krita_runtime::TaskClass;

use crate::event_loop::Core;

pub(super) fn receive(core: &Core, request: v1::ReceiveJobs, tenant: Tenant, responder: Responder) {
    let writable = core.meta.state().as_ref().map_or(Ok(()), |state| state.standby.admit(0, 0));
    if let Err(failure) = check_support(core).and(writable) {
        return responder.fail(&failure);
    }
    let receive = core.queues.receivers.clone().receive(request, tenant, responder);
    core.runtime.spawn(TaskClass::Foreground, "receive-jobs", receive);
}

pub(super) fn serve(core: &Core, request: Rc<QueueRequest>, timeout: Duration, responder: Responder) {
    if let Err(failure) = check_support(core) {
        return responder.fail(&failure);
    }
    let admin = core.queues.admin.clone();
    core.runtime.spawn(TaskClass::Foreground, "queue-request", async move {
        admin.serve(&request.command, timeout, responder).await;
    });
}

fn check_support(core: &Core) -> Result<(), Failure> {
    let cluster = core.replicas.cluster().ok_or_else(|| core.replicas.not_serving())?;
    require_hash_tags(cluster.ring().placement())
}
