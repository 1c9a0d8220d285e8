//! Keeps the last hour of a node's main metrics in memory, so that the console can chart them without Prometheus.
//!
//! At the end of each interval, core 0 collects what every core has counted since the previous one and stores the sum.
//! Status requests, which core 0 serves, return the stored intervals. Nothing is persisted, but two other
//! members keep [copies](super::metrics_copies).

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use krita_node_api::context::Lifecycle;
use krita_node_api::context::messages::NodeRequest;
use krita_node_api::metrics::history::History;
use krita_node_api::metrics::interval::{INTERVAL_MS, UNKNOWN_BYTES};
use krita_node_api::metrics::{CoreMetrics, interval};
use krita_node_replica::context::{Handles, LogClock, ReplicaSet};
use krita_proto::v1::MetricsInterval;
use krita_runtime::{CoreId, Instant, Runtime, join_all};

use crate::cluster::host::CoreRequests;
use crate::cluster::status::StatusReporter;

/// The tolerance for an interval's end. The log clock may be adjusted during a sleep, so the task can wake early. An
/// interval that ends within this time counts as already recorded.
const EARLY_MS_MAX: u64 = 500;

pub(crate) struct RecentMetrics {
    runtime: Runtime,
    cores: u16,
    lifecycle: Rc<Lifecycle>,
    clock: Rc<LogClock>,
    replicas: Rc<ReplicaSet>,
    metrics: Rc<CoreMetrics>,
    status: Rc<StatusReporter>,
    /// This core's running totals at the end of the previous interval.
    totals: RefCell<MetricsInterval>,
    /// When the previous interval ended.
    ended_at: Cell<Option<Instant>>,
    /// Used only on core 0.
    history: RefCell<History>,
}

impl RecentMetrics {
    pub(crate) fn new(handles: &Handles<'_>, status: Rc<StatusReporter>) -> Self {
        Self {
            runtime: handles.runtime.clone(),
            cores: handles.mesh.cores(),
            lifecycle: handles.lifecycle.clone(),
            clock: handles.clock.clone(),
            replicas: handles.replicas.clone(),
            metrics: handles.metrics.clone(),
            status,
            totals: RefCell::default(),
            ended_at: Cell::new(None),
            history: RefCell::default(),
        }
    }

    /// Records intervals until the core ends. Runs on core 0.
    pub(crate) async fn run(self: Rc<Self>, cores: impl CoreRequests) {
        while !self.lifecycle.is_ending() {
            let now_ms = self.clock.now_ms();
            let end_ms = (now_ms + EARLY_MS_MAX).next_multiple_of(INTERVAL_MS);
            self.runtime.sleep(Duration::from_millis(end_ms - now_ms)).await;
            // The interval ends later than planned if the process was paused, or the clock has jumped.
            let at_ms = end_ms.max(self.clock.now_ms() / INTERVAL_MS * INTERVAL_MS);
            let interval = self.collect(&cores, at_ms).await;
            self.history.borrow_mut().push(interval);
        }
    }

    /// Ends the interval on this core, and returns what the core has counted in it.
    pub(crate) fn end_interval(&self) -> MetricsInterval {
        let now = self.runtime.now();
        let period_ms = self.ended_at.get().map_or(INTERVAL_MS, |at| now.since(at).as_millis() as u64);
        // After a stall, this core finds several requests in its queue. Report nothing for the extra ones, because
        // rates over such a short time would be noise.
        if period_ms < EARLY_MS_MAX {
            return MetricsInterval::default();
        }
        self.ended_at.set(Some(now));
        for replica in self.replicas.serving().iter().flat_map(|serving| serving.replicas.values()) {
            replica.source().load.sample(now, replica.applied());
        }
        let busy_us = self.runtime.core_statistics().busy.as_micros() as u64;
        let earlier = self.totals.replace(MetricsInterval { busy_us, ..self.metrics.totals() });
        let mut counted = interval::difference(&self.totals.borrow(), &earlier);
        // Core 0 has stalled, and has not ended the intervals in between.
        if period_ms > INTERVAL_MS + EARLY_MS_MAX {
            interval::shorten(&mut counted, period_ms);
        }
        counted
    }

    /// The intervals that ended after a log time, oldest first.
    pub(crate) fn since(&self, since_ms: u64) -> Vec<MetricsInterval> {
        self.history.borrow().since(since_ms)
    }

    async fn collect(&self, cores: &impl CoreRequests, at_ms: u64) -> MetricsInterval {
        let memory_bytes = self.runtime.resident_bytes().unwrap_or(0);
        let mut sum = MetricsInterval { at_ms, memory_bytes, ..MetricsInterval::default() };
        let query = |core| cores.query_core(CoreId(core), NodeRequest::EndMetricsInterval);
        let parts: Vec<Option<MetricsInterval>> = join_all((0..self.cores).map(query)).await;
        parts.iter().flatten().for_each(|part| interval::add(&mut sum, part));
        if parts.contains(&None)
            && let Some(last) = self.history.borrow().last_until(at_ms)
        {
            // Repeat the last sizes, because the status would lack the logs of the unresponsive core.
            return MetricsInterval { stored_bytes: last.stored_bytes, free_bytes: last.free_bytes, ..sum };
        }
        let storage = self.status.node_status(cores, false).await.storage;
        sum.stored_bytes = storage.map_or(0, |storage| storage.stored_bytes);
        sum.free_bytes = storage.map_or(UNKNOWN_BYTES, |storage| storage.free_bytes);
        sum
    }
}
