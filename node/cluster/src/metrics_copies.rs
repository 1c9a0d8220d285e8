//! Keeps copies of two other members' [recent metrics](super::recent_metrics), so that the console can chart what led
//! up to a node's failure or restart. Runs on core 0.
//!
//! The keeper requests the intervals that it lacks, so its own restart or a lost message needs no special handling.
//! That costs each node two small requests per interval, at any cluster size. The replies also carry the start
//! times of the cluster's waits, which thus reach every member; see
//! [`krita_node_metadata::planner::explain::WaitBoard`].

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use krita_node_metadata::NodeNumber;
use krita_node_request::metrics::history::{HISTORY_MS, History, keepers};
use krita_node_request::metrics::interval::INTERVAL_MS;
use krita_node_request::{Lifecycle, MetaView};
use krita_node_shard::handles::{Handles, LogClock, ReplicaSet};
use krita_node_shard::peers::Peers;
use krita_proto::v1;
use krita_runtime::{Runtime, join_all};

/// The time that a node gets to collect an interval before its keepers request it.
const DELAY_MS: u64 = 700;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

pub struct MetricsCopies {
    runtime: Runtime,
    lifecycle: Rc<Lifecycle>,
    clock: Rc<LogClock>,
    replicas: Rc<ReplicaSet>,
    peers: Rc<Peers>,
    meta: Rc<MetaView>,
    /// By node number. It contains only members whose keeper this node is, or was.
    copies: RefCell<BTreeMap<u32, History>>,
}

impl MetricsCopies {
    pub fn new(handles: &Handles<'_>) -> Self {
        Self {
            runtime: handles.runtime.clone(),
            lifecycle: handles.lifecycle.clone(),
            clock: handles.clock.clone(),
            replicas: handles.replicas.clone(),
            peers: handles.peers.clone(),
            meta: handles.meta.clone(),
            copies: RefCell::default(),
        }
    }

    /// Updates the copies after each interval, until the core ends.
    pub async fn run(self: Rc<Self>) {
        while !self.lifecycle.is_ending() {
            let pause_ms = INTERVAL_MS - self.clock.now_ms() % INTERVAL_MS + DELAY_MS;
            self.runtime.sleep(Duration::from_millis(pause_ms)).await;
            self.copies.borrow_mut().retain(|node, copy| self.is_needed(*node, copy));
            let connected = self.sources().into_iter().filter(|node| self.peers.is_connected(*node));
            join_all(connected.map(|node| self.update(node))).await;
        }
    }

    /// Answers a status request for the metrics of one member. `own` returns those of this node.
    pub fn reply(
        &self,
        request: &v1::NodeStatus,
        own: impl FnOnce() -> Vec<v1::MetricsInterval>,
    ) -> v1::NodeStatusReply {
        let mut reply = v1::NodeStatusReply::default();
        if let Some(copy) = self.copies.borrow().get(&request.metrics_of_node) {
            reply.copied_metrics = copy.since(request.metrics_since_ms);
        } else if self
            .replicas
            .cluster()
            .is_some_and(|cluster| cluster.node_number == request.metrics_of_node)
        {
            reply.metrics = own();
            reply.wait_starts = self.meta.waits().starts();
        }
        reply
    }

    /// Whether a copy can still be charted. It outlasts this node's time as a keeper, because a member that joins
    /// cannot fetch the metrics of a node that is down or has restarted.
    fn is_needed(&self, node: u32, copy: &History) -> bool {
        let Some(cluster) = self.replicas.cluster() else { return false };
        let last_ms = copy.last_until(u64::MAX).map_or(0, |interval| interval.at_ms);
        let is_recent = self.clock.now_ms().saturating_sub(last_ms) < HISTORY_MS;
        cluster.state.member(NodeNumber(node)).is_some_and(|member| is_recent || member.is_down())
    }

    /// The members whose keeper this node is.
    fn sources(&self) -> Vec<u32> {
        let Some(cluster) = self.replicas.cluster() else { return Vec::new() };
        let members: Vec<u32> = cluster.members().map(|member| member.number).collect();
        let is_source = |node: &u32| keepers(&members, *node).any(|keeper| keeper == cluster.node_number);
        members.iter().copied().filter(is_source).collect()
    }

    async fn update(&self, node: u32) {
        // An interval in the future was recorded with a wrong clock, and must not hide the current ones.
        let now_ms = self.clock.now_ms();
        let last_ms = self.copies.borrow().get(&node).and_then(|copy| Some(copy.last_until(now_ms)?.at_ms));
        let request = v1::NodeStatus {
            metrics_since_ms: last_ms.unwrap_or(1),
            metrics_of_node: node,
            ..Default::default()
        };
        // After a failure, the next request fetches these intervals too.
        if let Ok(reply) = self.peers.request_any_core(node, &request, REQUEST_TIMEOUT).await {
            if let Some(starts) = reply.wait_starts {
                self.meta.waits().receive(starts, self.clock.now_ms());
            }
            let mut copies = self.copies.borrow_mut();
            let copy = copies.entry(node).or_default();
            reply.metrics.into_iter().for_each(|interval| copy.push(interval));
        }
    }
}
