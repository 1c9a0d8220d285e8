//! Routes requests that concern the node, not a shard, to the core and the component that serve them.

use std::rc::Rc;
use std::time::Duration;

use krita_node_cluster::host::CoreRequests;
use krita_node_failure::Failure;
use krita_node_request::core_messages::{CoreMessage, NodeRequest};
use krita_node_request::responder::Responder;
use krita_proto::frame::FrameKind;
use krita_proto::io_status::IoStatus;
use krita_proto::lease_status::LeaseStatus;
use krita_proto::v1;
use krita_runtime::{CoreId, TaskClass};
use prost::Message;

use crate::event_loop::{Core, CoreHost};
use crate::routing::router::MeshSink;

/// How long a core has to respond to another core.
const CORE_TIMEOUT: Duration = Duration::from_secs(1);

impl Core {
    /// Serves a request from another core.
    pub(crate) fn on_node_request_from_core(
        self: &Rc<Self>,
        from: CoreId,
        ticket: u64,
        request: NodeRequest,
    ) {
        let sink = Rc::new(MeshSink { core: self.clone(), to: from, ticket });
        serve(self, request, Responder::new(sink, ticket, false));
    }

    /// Starts or polls a manual compaction, which any core can serve.
    pub(crate) fn answer_compaction(self: &Rc<Self>, request: v1::NodeCompact, responder: Responder) {
        let core = self.clone();
        self.runtime.spawn(TaskClass::Foreground, "compact", async move {
            responder
                .result(core.cluster.compactor.on_node(&core.host(), request).await.map(compaction_reply));
        });
    }
}

impl CoreRequests for CoreHost {
    async fn query_core<M: Message + Default>(&self, core: CoreId, request: NodeRequest) -> Option<M> {
        self.router.ask_core(core, request, CORE_TIMEOUT).await.ok()
    }
}

/// Sends a request to a core, which may be this one.
pub(super) fn send(core: &Rc<Core>, to: CoreId, request: NodeRequest, responder: Responder) {
    let from = core.runtime.core();
    if to == from {
        serve(core, request, responder);
    } else if let Some(ticket) = core.mesh.issue_ticket(responder) {
        core.mesh.send(to, CoreMessage::NodeRequest { from, ticket, request: Box::new(request) });
    }
}

fn serve(core: &Rc<Core>, request: NodeRequest, responder: Responder) {
    let cluster = &core.cluster;
    match request {
        NodeRequest::Identify => responder.result(cluster.bootstrap.identify()),
        NodeRequest::Form { from, form } => cluster.bootstrap.answer_form(*from, *form, responder),
        NodeRequest::Join { from, join } => cluster.join_service.answer(core.host(), &from, *join, responder),
        NodeRequest::Order(order) => {
            if let Some(v1::node_order::Order::Erasure(step)) = &order.order {
                return answer_erasure(core, step.clone(), responder);
            }
            let executed = cluster.bootstrap.execute(*order, core.host());
            responder.result(executed.map(|()| v1::NodeOrderReply::default()));
        }
        NodeRequest::NodeStatus { request, .. } if request.metrics_of_node != 0 => {
            let own = || cluster.recent_metrics.since(request.metrics_since_ms);
            responder.message(&cluster.metrics_copies.reply(&request, own));
        }
        NodeRequest::NodeStatus { request, sees_keys } => {
            let task = core.clone();
            core.runtime.spawn(TaskClass::Foreground, "node-status", async move {
                let mut status = task.cluster.status.node_status(&task.host(), request.shards).await;
                if request.metrics_since_ms != 0 {
                    status.metrics = task.cluster.recent_metrics.since(request.metrics_since_ms);
                }
                if request.shards || request.metrics_since_ms != 0 {
                    task.cluster.recent_metrics.insights(request.metrics_since_ms).add_to(&mut status);
                }
                if let Some(after) = request.events_after {
                    status.events = task.meta.state().as_ref().map(|state| state.events_after(after));
                }
                if let Some(v1::DiagnosticsRequest { keys }) = request.diagnostics {
                    let metrics = task.cluster.scraper.render(&task.host(), true).await;
                    status.diagnostics = Some(task.cluster.status.diagnostics(metrics, keys && sees_keys));
                }
                if request.shards || request.diagnostics.is_some() {
                    if let Some(io) = task.runtime.io_choice() {
                        IoStatus { backend: io.backend.name(), reason: &io.reason.to_string() }
                            .add_to(&mut status);
                    }
                    let lease = task.running.config().leader_lease;
                    LeaseStatus { is_on: lease.is_on(), reason: lease.reason() }.add_to(&mut status);
                }
                let (input, diagnostics) = (task.node.input(), status.diagnostics.get_or_insert_default());
                input.safeguards.missing().add_to(diagnostics);
                if let Some(encryption) = input.encryption.status() {
                    encryption.add_to(diagnostics);
                    input.encryption.keys().add_to(diagnostics);
                }
                if !sees_keys {
                    status
                        .events
                        .iter_mut()
                        .flat_map(|list| &mut list.events)
                        .for_each(|event| event.prefix = None);
                    status.hot_keys.clear();
                    v1::Insights::withhold_keys(&mut status);
                    krita_proto::lost_range::withhold(&mut status);
                    status.oversized_tags.iter_mut().for_each(|tag| tag.key_prefix.clear());
                    status.slow_requests.iter_mut().for_each(|slow| slow.key.clear());
                }
                responder.message(&status);
            });
        }
        NodeRequest::Scrub => {
            let task = core.clone();
            core.runtime.spawn(TaskClass::Foreground, "scrub", async move {
                responder.result(scrub_all_cores(&task).await);
            });
        }
        NodeRequest::CoreStatus { shards } => responder.message(&cluster.status.core_status(shards)),
        NodeRequest::ReadHistory(read) => core.history.service.on_request(*read, responder),
        NodeRequest::QueryShards(query, parsed) => core.query_service.on_request(*query, parsed, responder),
        NodeRequest::CutShards(cut) => core.cut_service.on_request(*cut, responder),
        NodeRequest::CoreLeaders => responder.message(&cluster.status.core_leaders()),
        NodeRequest::CoreMetrics { shards } => {
            respond_to_core(responder, &cluster.scraper.core_sample(shards));
        }
        NodeRequest::EndMetricsInterval => respond_to_core(responder, &cluster.recent_metrics.end_interval()),
        NodeRequest::CoreReadiness => respond_to_core(responder, &cluster.readiness.core_report()),
        NodeRequest::CoreCompact(request) => {
            responder.result(cluster.compactor.on_core(&core.host(), &request).map(compaction_reply));
        }
        NodeRequest::CoreErasure(step) => match cluster.eraser.on_core(&core.host(), *step) {
            Ok(status) => respond_to_core(responder, &status),
            Err(failure) => responder.fail(&failure),
        },
        NodeRequest::CoreScrub if !core.replicas.is_serving() => responder.fail(&core.replicas.not_serving()),
        NodeRequest::CoreScrub => {
            core.repair.scrubber.request_pass();
            responder.message(&v1::ScrubReply {});
        }
    }
}

/// Responds with a message that is not part of the protocol. Between cores, any frame kind other than an error works.
fn respond_to_core(responder: Responder, message: &impl Message) {
    responder.body(FrameKind::NodeStatusReply, message.encode_to_vec().into());
}

fn answer_erasure(core: &Rc<Core>, step: v1::ErasureStep, responder: Responder) {
    let task = core.clone();
    core.runtime.spawn(TaskClass::Foreground, "erase", async move {
        let status = task.cluster.eraser.on_node(&task.host(), step).await;
        responder.result(status.map(|status| v1::NodeOrderReply { compaction: None, erasure: Some(status) }));
    });
}

fn compaction_reply(status: v1::CompactionStatus) -> v1::NodeOrderReply {
    v1::NodeOrderReply { compaction: Some(status), erasure: None }
}

/// Starts a scrub on every core. Fails if any core did not start one.
async fn scrub_all_cores(core: &Rc<Core>) -> Result<v1::ScrubReply, Failure> {
    let mut result = Ok(v1::ScrubReply {});
    for id in (0..core.mesh.cores()).map(CoreId) {
        if core.host().query_core::<v1::ScrubReply>(id, NodeRequest::CoreScrub).await.is_none() {
            let message = format!("cannot scrub {id}: it has not opened its logs, or did not respond");
            result = Err(Failure::not_ready(message));
        }
    }
    result
}
