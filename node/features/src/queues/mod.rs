//! Queues. Jobs are ordinary keys, which transactions send and acknowledge; this component does everything in between.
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
//! | `cache` | The same | Keeps those workers within the memory limit |
//! | `mailbox` | The same | Collects what arrives for a partition while its worker is busy |
//! | `worker` | The same | Decides when a partition takes a step, and answers the requests |
//! | `partition`, `plan`, `maintenance` | The same | The life cycle of jobs: what a step changes |
//! | `line` | The same | The plain jobs that wait where they were sent: their order and their number |
//! | `leases` | The same | The plain jobs that are in flight there |
//! | `claims` | The same | The claims in flight, and which request gets which job |
//! | `gate` | The same | Opens a local partition while its shard sends jobs, and closes it afterwards |
//! | `members` | The same | The directory of local partitions that a fixed one keeps |
//! | `by_id` | The same | The index of ids: finds, cancels and reschedules jobs |
//! | `deduplication`, `alias_sweep` | The same | Drops duplicates, and maps their ids to the jobs that were kept |
//! | `store` | The same | Reads and commits the keys of one partition |
//!
//! # Partitions
//!
//! A group or a deduplication id selects one of the fixed partitions. Any other job is stored on the shard that
//! coordinates its transaction: in a fixed partition if the shard has one, and otherwise in its local partition, once
//! that is open. So a busy queue has a partition on every shard that sends to it, and an idle one only the fixed ones.
//!
//! # Plain jobs
//!
//! A job without a group, a deduplication id or a delay costs two writes: the put of its send and the delete of its
//! ack. Its coordinator gives it an ascending name, and one *lease* claims all such jobs that a step delivers. The
//! leader moves it like any other job only if that first attempt fails, or if a lookup needs it in the index of ids. A
//! plain job that cannot be stored on its coordinator's shard is moved too.
//!
//! # Invariants
//!
//! 1. Only a committed claim is delivered, and the claim counts the attempt. Its visibility timeout is a TTL, so a late
//!    ack fails even if no leader has noticed the timeout.
//! 2. At most one job of a group is ready, delayed or claimed. The step that ends it releases the next. A scheduled job
//!    joins its group only when it is due, after the jobs that were sent until then.
//! 3. A group is ordered by commit. The worker moves new jobs by version and id, and a send locks its group, because
//!    the clocks of two coordinators could otherwise invert their versions.
//! 4. A receive reports that there is no job only after a linearizable read of every partition that can have one.
//! 5. A local partition accepts jobs only while its fixed partition lists it as active, and is listed while it has any.
//!
//! # Trade-offs
//!
//! Reporting the start of a prefetched job would cost the round trip that prefetching saves. Its timeout therefore
//! returns the attempt and *isolates* the job: it is then delivered alone, so its later attempts count. Repeated
//! timeouts isolate a job too. The maximum depth is approximate, because an exact limit would make every send update
//! one counter.
//!
//! A leader registers a partition just after its first send. If it fails in between, lists and metrics lack the queue
//! until the next request for it. If a client writes a key that only the leader should write, the worker recounts the
//! jobs and repairs the groups, but a new leader does not know of that write.

use std::rc::Rc;
use std::sync::Arc;

use krita_node_config::CoreCounts;
use krita_node_failure::Failure;
use krita_node_request::message::Message;
use krita_node_shard::handles::Handles;
use krita_node_shard::write_rules::WriteRules;
use krita_proto::frame::RequestMessage;
use krita_proto::sharding::ShardRing;

mod admin;
mod alias_sweep;
mod by_id;
mod cache;
mod claims;
mod deduplication;
mod gate;
mod leases;
mod line;
mod mailbox;
mod maintenance;
mod members;
mod partition;
mod plan;
mod receivers;
mod service;
mod settings_cursor;
mod store;
#[cfg(test)]
mod tests;
mod worker;

use admin::Administrator;
use receivers::Receivers;
pub(crate) use service::QueueService;

/// How the components reach the shards.
pub trait Requests: 'static {
    /// Which shard owns which hash range, as far as this core knows.
    fn ring(&self) -> Result<Arc<ShardRing>, Failure>;

    /// Executes a request once, with the node's own permissions.
    async fn execute<M: RequestMessage + Clone + Into<Message>>(
        &self,
        request: M,
    ) -> Result<M::Reply, Failure>;
}

/// The queue components of one core.
pub struct Queues<Q> {
    pub receivers: Rc<Receivers<Q>>,
    pub admin: Rc<Administrator<Q>>,
    pub service: Rc<QueueService<Q>>,
}

impl<Q: Requests> Queues<Q> {
    pub fn new(handles: &Handles<'_>, write_rules: Rc<WriteRules>, requests: Q) -> Self {
        let admin = Rc::new(Administrator::new(handles, requests));
        let receivers = Rc::new(Receivers::new(handles, admin.clone()));
        Self { receivers, service: Rc::new(QueueService::new(handles, write_rules, admin.clone())), admin }
    }

    /// Applies a new memory limit.
    pub fn set_counts(&self, counts: CoreCounts) {
        self.receivers.queues_max.set(counts.received_queues);
        self.service.cache.set_counts(counts);
    }
}
