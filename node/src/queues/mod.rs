//! Queues. Jobs are ordinary keys, which transactions send and acknowledge; this component does everything in between.
//! `docs/internals/queues.md` describes the design and its invariants.
//!
//! ```text
//! transaction ─▶ the shard's log ── applied changes ──▶ Mailbox ─▶ worker ─▶ Partition ─▶ Step::Queue
//!                                                          ▲
//! client ─▶ Receivers, Administrator ─▶ (router) ─▶ QueueService
//! ```
//!
//! | Module | Runs on | Job |
//! |---|---|---|
//! | `receivers` | The core with the client's connection | Serves `ReceiveJobs` from the partitions that have jobs |
//! | `admin` | Any core | Lists, inspects and changes whole queues, and enforces their maximum depth |
//! | `service` | The core of a shard's leader | Starts one worker for each partition in use, and passes it requests |
//! | `mailbox` | The same | Collects what arrives for a partition while its worker is busy |
//! | `worker` | The same | Decides when a partition takes a step, and answers the requests |
//! | `partition`, `plan`, `maintenance` | The same | The life cycle of jobs: what a step changes |
//! | `claims` | The same | The claims in flight, and which request gets which job |
//! | `by_id` | The same | The index of ids: finds, cancels and reschedules jobs |
//! | `store` | The same | Reads and commits the keys of one partition |

use std::rc::Rc;
use std::sync::Arc;

use krita_node_base::failure::Failure;
use krita_node_replica::admission::Admission;
use krita_node_replica::context::Handles;
use krita_proto::frame::RequestMessage;
use krita_proto::sharding::ShardRing;
use krita_runtime::Runtime;

mod admin;
mod by_id;
mod claims;
mod mailbox;
mod maintenance;
mod partition;
mod plan;
mod receivers;
mod service;
mod store;
#[cfg(test)]
mod tests;
mod worker;

use admin::Administrator;
use receivers::Receivers;
use service::QueueService;

/// How the components reach the shards.
pub(crate) trait Requests: 'static {
    /// Which shard owns which hash range, as far as this core knows.
    fn ring(&self) -> Result<Arc<ShardRing>, Failure>;

    /// Executes a request once, with the node's own permissions.
    async fn execute<M: RequestMessage>(&self, request: M) -> Result<M::Reply, Failure>;
}

/// The queue components of one core.
pub(crate) struct Queues<R: Runtime, Q> {
    pub(crate) receivers: Rc<Receivers<R, Q>>,
    pub(crate) admin: Rc<Administrator<R, Q>>,
    pub(crate) service: Rc<QueueService<R, Q>>,
}

impl<R: Runtime, Q: Requests> Queues<R, Q> {
    pub(crate) fn new(handles: &Handles<'_, R>, admission: Rc<Admission<R>>, requests: Q) -> Self {
        let admin = Rc::new(Administrator::new(handles, requests));
        let receivers = Rc::new(Receivers::new(handles.runtime.clone(), admin.clone()));
        Self { receivers, service: Rc::new(QueueService::new(handles, admission, admin.clone())), admin }
    }
}
