//! Connects the front ends to this core's router, and lets the node send requests of its own along the same path.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use krita_node_failure::Failure;
use krita_node_features::hosts::router_handle::Router;
use krita_node_limits::tenant::Tenant;
use krita_node_request::core_messages::NodeRequest;
use krita_node_request::header::Request;
use krita_node_request::metrics::TracedCore;
use krita_node_request::responder::Responder;
use krita_node_request::validated::long_poll::LongPoll;
use krita_node_request::validated::{ShardOperation, ShardRequest};
use krita_node_service::backend::{Backend, MemberReply};
use krita_node_service::range_request::RangeRequest;
use krita_proto::ring::HashRange;
use krita_proto::sharding::{ShardNumber, ShardRing};
use krita_proto::v1;
use krita_proto::v1::node_order::Order;
use krita_runtime::{CoreId, TaskClass};

use crate::event_loop::{Core, CoreHost};
use crate::routing::admission::{self, Arrival};

impl Router for Core {
    fn send_to_shard(self: Rc<Self>, request: ShardRequest, responder: Responder) {
        // A long poll is not admitted as a whole, so each of its rounds is.
        match matches!(request.operation, ShardOperation::Round(_)) || admission::is_client_write(&request) {
            true => admission::admit(&self, Arrival::FrontEnd, request, responder),
            false => self.dispatch(request, responder),
        }
    }

    fn send_to_core(self: Rc<Self>, core: CoreId, request: NodeRequest, responder: Responder) {
        super::node_requests::send(&self, core, request, responder);
    }

    fn backend(self: Rc<Self>) -> Box<dyn Backend> {
        Box::new(self.host())
    }
}

impl Backend for CoreHost {
    fn now_ms(&self) -> u64 {
        self.clock.now_ms()
    }

    fn is_lost(&self, shard: ShardNumber) -> bool {
        let (view, now) = (self.meta.gossip_view(), self.runtime.now());
        self.replicas.cluster().is_some_and(|cluster| super::failover::is_lost(&cluster, &view, shard, now))
    }

    fn ring(&self) -> Option<Arc<ShardRing>> {
        self.replicas.serving().as_ref().map(|serving| serving.cluster.ring().clone())
    }

    #[inline]
    fn validate(
        &self,
        request: &Request,
        timeout_default: Duration,
    ) -> Option<Result<ShardRequest, Failure>> {
        self.replicas.validate(request, timeout_default)
    }

    fn boxed(&self) -> Box<dyn Backend> {
        Box::new(self.clone())
    }

    fn not_serving(&self) -> Failure {
        self.replicas.not_serving()
    }

    #[inline]
    fn execute(&self, request: ShardRequest, responder: Responder) {
        admission::admit(self, Arrival::FrontEnd, request, responder);
    }

    fn execute_long_poll(&self, poll: LongPoll, tenant: Tenant, responder: Responder) {
        if let Err(held) = self.meta.check_released() {
            return responder.fail(&held);
        }
        match poll {
            LongPoll::Watch(watch, record_delivery) => {
                super::watches::serve(self, watch, record_delivery, responder)
            }
            LongPoll::Receive(request, _) => admission::admit_receive(self, request, tenant, responder),
            LongPoll::Wait(wait) => {
                let serve = self.waiters.relay.clone().wait(wait, tenant, responder);
                self.runtime.spawn(TaskClass::Foreground, "wait", serve);
            }
            LongPoll::Acquire(acquire, fingerprint) => {
                let serve = self.waiters.relay.clone().acquire(acquire, fingerprint, tenant, responder);
                self.runtime.spawn(TaskClass::Foreground, "acquire", serve);
            }
        }
    }

    fn execute_on_range(&self, request: RangeRequest, timeout: Duration, responder: Responder) {
        if let Err(held) = self.meta.check_released() {
            return responder.fail(&held);
        }
        admission::admit_range(self, request, timeout, responder);
    }

    fn execute_on_node(&self, request: NodeRequest, responder: Responder) {
        if let NodeRequest::Order(order) = &request
            && matches!(order.order, Some(Order::Compact(_) | Order::Erasure(_)))
            && let Err(held) = self.meta.check_released()
        {
            return responder.fail(&held);
        }
        // Any core can run a compaction, whereas other admin commands go to core 0.
        if let NodeRequest::Order(order) = &request
            && let v1::NodeOrder { order: Some(Order::Compact(compact)) } = **order
        {
            return self.answer_compaction(compact, responder);
        }
        super::node_requests::send(self, CoreId(0), request, responder);
    }

    fn cluster_status(&self, responder: Responder) {
        let core = self.clone();
        self.runtime.spawn(TaskClass::Foreground, "cluster-status", async move {
            responder.result(core.cluster.status.cluster_status(&core).await);
        });
    }

    fn trace_place(&self) -> Option<TracedCore> {
        trace_place(self)
    }

    fn member_command(
        &self,
        node_number: u32,
        command: v1::NodeOrder,
        limit: Duration,
    ) -> MemberReply<'_, v1::NodeOrder> {
        Box::pin(async move { self.peers.request_any_core(node_number, &command, limit).await })
    }

    fn close_snapshot(&self, snapshot: &v1::MomentReply) {
        krita_node_features::transaction::close_snapshot(&self.transactions.host, snapshot);
    }

    fn release_locks(&self, owner: v1::LockOwner, part: HashRange) {
        crate::event_loop::lock_relay::release(&self.transactions.host, owner, part);
    }

    fn reads_fall_back(&self) -> bool {
        self.replication.metadata.reads_fall_back()
    }
}

/// The node and core that a request's trace records. `None` if the core does not serve yet.
pub(super) fn trace_place(core: &Core) -> Option<TracedCore> {
    let node_number = core.replicas.serving().as_ref()?.cluster.node_number;
    Some(TracedCore { node_number, core: core.runtime.core().0 })
}
