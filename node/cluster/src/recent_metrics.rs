//! Keeps the last hour of a node's main metrics in memory, so that the console can chart them without Prometheus.
//!
//! At the end of each interval, core 0 collects what every core has counted since the previous one and stores the sum.
//! Status requests, which core 0 serves, return the stored intervals. Nothing is persisted, but two other
//! members keep [copies](super::metrics_copies), except of the transactions.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use krita_node_request::Lifecycle;
use krita_node_request::core_messages::NodeRequest;
use krita_node_request::metrics::history::{History, INTERVALS_MAX};
use krita_node_request::metrics::interval::{INTERVAL_MS, UNKNOWN_BYTES};
use krita_node_request::metrics::{CoreMetrics, interval};
use krita_node_shard::handles::{Handles, LogClock, ReplicaSet};
use krita_proto::v1::{self, MetricsInterval, TransactionInterval};
use krita_runtime::{CoreId, Instant, Runtime, join_all};

use crate::host::CoreRequests;
use crate::status::StatusReporter;

/// The tolerance for an interval's end. The log clock may be adjusted during a sleep, so the task can wake early. An
/// interval that ends within this time counts as already recorded.
const EARLY_MS_MAX: u64 = 500;

/// What one core has counted in an interval.
#[derive(Clone, PartialEq, prost::Message)]
pub struct CoreInterval {
    #[prost(message, required, tag = "1")]
    pub(super) requests: MetricsInterval,
    #[prost(message, required, tag = "2")]
    pub(super) transactions: TransactionInterval,
}

pub struct RecentMetrics {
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
    transactions: RefCell<VecDeque<TransactionInterval>>,
}

impl RecentMetrics {
    pub fn new(handles: &Handles<'_>, status: Rc<StatusReporter>) -> Self {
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
            transactions: RefCell::default(),
        }
    }

    /// Records intervals until the core ends. Runs on core 0.
    pub async fn run(self: Rc<Self>, cores: impl CoreRequests) {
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
    pub fn end_interval(&self) -> CoreInterval {
        let now = self.runtime.now();
        let period_ms = self.ended_at.get().map_or(INTERVAL_MS, |at| now.since(at).as_millis() as u64);
        // After a stall, this core finds several requests in its queue. Report nothing for the extra ones, because
        // rates over such a short time would be noise.
        if period_ms < EARLY_MS_MAX {
            return CoreInterval::default();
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
        CoreInterval { requests: counted, transactions: self.metrics.transactions.take_interval() }
    }

    /// The intervals that ended after a log time, oldest first.
    pub fn since(&self, since_ms: u64) -> Vec<MetricsInterval> {
        self.history.borrow().since(since_ms)
    }

    /// The node's load in the last two intervals, and its transactions after a log time, unless that is 0.
    pub fn insights(&self, since_ms: u64) -> v1::Insights {
        let recent = self.since(self.clock.now_ms().saturating_sub(2 * INTERVAL_MS));
        let transactions = self.transactions.borrow();
        let intervals =
            transactions.iter().filter(|it| since_ms != 0 && it.at_ms > since_ms).cloned().collect();
        v1::Insights { load: Some(interval::load(&recent)), intervals, ..Default::default() }
    }

    fn push_transactions(&self, interval: TransactionInterval) {
        let mut history = self.transactions.borrow_mut();
        // The clock may have jumped back.
        history.retain(|stored| stored.at_ms < interval.at_ms);
        if history.len() == INTERVALS_MAX {
            history.pop_front();
        }
        history.push_back(interval);
    }

    async fn collect(&self, cores: &impl CoreRequests, at_ms: u64) -> MetricsInterval {
        let memory_bytes = self.runtime.resident_bytes().unwrap_or(0);
        let mut sum = MetricsInterval { at_ms, memory_bytes, ..MetricsInterval::default() };
        let query = |core| cores.query_core(CoreId(core), NodeRequest::EndMetricsInterval);
        let parts: Vec<Option<CoreInterval>> = join_all((0..self.cores).map(query)).await;
        let mut transactions = TransactionInterval { at_ms, ..Default::default() };
        for part in parts.iter().flatten() {
            interval::add(&mut sum, &part.requests);
            interval::add_transactions(&mut transactions, &part.transactions);
        }
        self.push_transactions(transactions);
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
