//! Exchanges what this node's clients have used of their tokens' rates with the leader of shard 0. Runs on core 0.
//! `krita_node_limits::rates` has the algorithm.

use std::rc::Rc;
use std::time::Duration;

use krita_node_limits::rates::REPORT_INTERVAL;
use krita_node_request::{Lifecycle, LocalNode};
use krita_node_shard::handles::{Handles, ReplicaSet};
use krita_proto::v1;
use krita_proto::v1::cluster_change::Change;
use krita_runtime::Runtime;

use crate::host::ShardRequests;

/// How often a node that has no limiter checks for one.
const IDLE_INTERVAL: Duration = Duration::from_millis(500);

/// The nodes together report at most one token in this time, so that the leader's work is bounded.
const TIME_PER_TOKEN: Duration = Duration::from_micros(20);

const TIMEOUT_MS: u32 = 1_000;

pub struct RateReporter<H> {
    runtime: Runtime,
    node: Rc<LocalNode>,
    lifecycle: Rc<Lifecycle>,
    replicas: Rc<ReplicaSet>,
    shards: H,
}

impl<H: ShardRequests> RateReporter<H> {
    pub fn new(handles: &Handles<'_>, shards: H) -> Self {
        Self {
            runtime: handles.runtime.clone(),
            node: handles.node.clone(),
            lifecycle: handles.lifecycle.clone(),
            replicas: handles.replicas.clone(),
            shards,
        }
    }

    /// Reports until the core ends.
    pub async fn run(self) {
        while !self.lifecycle.is_ending() {
            let pause = if self.node.input().rates.is_empty() { IDLE_INTERVAL } else { self.report().await };
            self.runtime.sleep(pause).await;
        }
    }

    /// Sends one report if any token is in use, and returns the pause before the next.
    async fn report(&self) -> Duration {
        let Some(cluster) = self.replicas.cluster() else { return IDLE_INTERVAL };
        let (rates, nodes) = (&self.node.input().rates, cluster.state.members().count());
        let tokens = rates.take_reports(|token| cluster.state.rate_of(token), nodes, self.runtime.now());
        let pause = REPORT_INTERVAL.max(TIME_PER_TOKEN * (tokens.len() * nodes) as u32);
        let record = |error: Option<&str>| {
            self.replicas.task_failures().record(self.runtime.now(), "share rate limits", None, error);
        };
        if tokens.is_empty() {
            record(None);
            return pause;
        }
        let report = v1::RateReport { node_number: cluster.node_number, tokens };
        let change =
            v1::ClusterChange { change: Some(Change::ReportRates(report)), timeout_ms: TIMEOUT_MS, id: None };
        match self.shards.send_request(&change).await {
            Ok(reply) => {
                record(None);
                rates.on_grants(&reply.rate_grants, self.runtime.now());
            }
            Err(failure) => {
                tracing::debug!(reason = failure.message, "cannot report the use of tokens' rates");
                record(Some(failure.logged()));
                rates.on_failed_report();
            }
        }
        pause
    }
}
