//! The finished spans of traced requests, on their way from the cores to the program's exporter thread.
//!
//! All cores share one [`SpanQueue`]. It is bounded, and is never locked during I/O, so a core never waits for the
//! collector.

use std::borrow::Cow;
use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use krita_node_limits::tenant::Tenant;
use krita_proto::trace_context::TraceContext;
use krita_proto::v1;
use krita_runtime::Instant;

/// The most records that wait for the exporter.
const RECORDS_MAX: usize = 8192;

/// A token may have this many times the traced requests that are left in a second. One token thus gets three quarters.
const SHARE_FACTOR: u32 = 3;

/// The most stages of a span. As a mask, it selects the bits of a span's id that number them.
pub const STAGES_MAX: u64 = 31;

/// A finished span, with its stages. It contains no value and no error message, which may quote a key.
#[derive(Clone, Debug)]
pub struct SpanRecord {
    /// The trace, and the span's own id. The bits of [`STAGES_MAX`] in that id are 0.
    pub context: TraceContext,
    /// The id of the parent span.
    pub parent_id: [u8; 8],
    /// The operation.
    pub name: Cow<'static, str>,
    /// What the span covers.
    pub subject: Subject,
    /// The core that recorded the span.
    pub core: u16,
    /// When the span began.
    pub began: Instant,
    /// When the span ended.
    pub ended: Instant,
    /// The name of the error code, unless the request succeeded.
    pub error: Option<&'static str>,
    /// True if the error is the cluster's fault, unlike a failed condition or a redirect.
    pub has_failed: bool,
    /// The durations of the stages of a read or a write, which follow each other from `began`.
    pub stages: v1::Stages,
    /// The stages of any other request, and when each began. Each lasts until the next, or until the span ends.
    pub entered: Vec<(&'static str, Instant)>,
}

/// What a span covers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Subject {
    /// A request, from its arrival at this node until its response.
    Request {
        /// `native`, `rest`, `grpc`, or `peer` for a forwarded request.
        front_end: &'static str,
    },
    /// The execution of one page or poll of a REST or gRPC request, by the core that has received it.
    Part,
    /// The execution of a request by a shard's leader.
    Shard {
        /// The shard's number.
        number: u32,
        /// The start of the request's only key, if spans may name keys.
        key: Option<String>,
    },
}

impl SpanRecord {
    /// Begins a stage, unless it is the current one. The last that fits is named `other`, and covers all later ones.
    pub fn enter(&mut self, stage: &'static str, now: Instant) {
        let count = self.entered.len() as u64;
        if count < STAGES_MAX && self.entered.last().is_none_or(|(current, _)| *current != stage) {
            self.entered.push((if count + 1 == STAGES_MAX { "other" } else { stage }, now));
        }
    }

    /// The spans of the stages, in order: name, start and end.
    pub fn stage_spans(&self) -> Vec<(&'static str, Instant, Instant)> {
        if !self.entered.is_empty() {
            let ends = self.entered[1..].iter().map(|(_, start)| *start).chain([self.ended]);
            return self.entered.iter().zip(ends).map(|((name, start), end)| (*name, *start, end)).collect();
        }
        let mut stages = self.stages.passed();
        if !stages.is_empty() {
            stages.push(("reply", u32::MAX));
        }
        let mut end = self.began;
        let span = |(name, took_us): (_, u32)| {
            let start = end;
            end = self.ended.min(start + std::time::Duration::from_micros(took_us.into()));
            (name, start, end)
        };
        stages.into_iter().map(span).collect()
    }

    /// The number of spans, including those of the stages.
    pub fn span_count(&self) -> u64 {
        1 + self.stage_spans().len() as u64
    }
}

/// A node's queue of spans, and the settings that its cores read. By default, tracing is off.
#[derive(Clone, Default, Debug)]
pub struct SpanQueue(Arc<Shared>);

#[derive(Default, Debug)]
struct Shared {
    /// 0 = tracing is off.
    requests_per_second_max: AtomicU32,
    names_keys: AtomicBool,
    window: Mutex<Window>,
    records: Mutex<VecDeque<SpanRecord>>,
    exported: AtomicU64,
    dropped: AtomicU64,
    skipped: AtomicU64,
}

/// The requests that were traced in the current second.
#[derive(Default, Debug)]
struct Window {
    second: u64,
    total: u32,
    /// By [`Tenant::owner`]. It has no entry for 0, and no count is 0.
    by_owner: BTreeMap<u64, u32>,
}

/// Totals since the node started.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SpanCounts {
    /// The spans that the collector has accepted.
    pub exported: u64,
    /// The spans that did not fit into the queue, or that the collector has not accepted.
    pub dropped: u64,
    /// The requests that were not traced because of the rate limit.
    pub skipped: u64,
}

impl SpanQueue {
    /// Changes the settings. A rate of 0 turns tracing off.
    pub fn configure(&self, requests_per_second_max: u32, names_keys: bool) {
        self.0.names_keys.store(names_keys, Relaxed);
        self.0.requests_per_second_max.store(requests_per_second_max, Relaxed);
    }

    /// Whether tracing is on.
    #[inline]
    pub fn is_enabled(&self) -> bool {
        self.0.requests_per_second_max.load(Relaxed) != 0
    }

    /// Whether spans may name keys.
    pub fn names_keys(&self) -> bool {
        self.0.names_keys.load(Relaxed)
    }

    /// Counts a request against the rate limit and its tenant's share, and returns whether it may be traced.
    pub fn admit(&self, tenant: Tenant, now: Instant) -> bool {
        let (second, limit) = (now.since_origin().as_secs(), self.0.requests_per_second_max.load(Relaxed));
        let mut window = self.0.window.lock().unwrap_or_else(PoisonError::into_inner);
        // Another core may have begun the next second already.
        if second > window.second {
            *window = Window { second, ..Window::default() };
        }
        let own = window.by_owner.get(&tenant.owner()).copied().unwrap_or(0);
        if own >= limit.saturating_sub(window.total).saturating_mul(SHARE_FACTOR) {
            self.0.skipped.fetch_add(1, Relaxed);
            return false;
        }
        window.total += 1;
        if tenant.owner() != 0 {
            window.by_owner.insert(tenant.owner(), own + 1);
        }
        true
    }

    /// Queues a record, or drops it if the queue is full.
    pub fn push(&self, record: SpanRecord) {
        let mut records = self.records();
        if records.len() < RECORDS_MAX {
            return records.push_back(record);
        }
        drop(records);
        self.count_export(0, record.span_count());
    }

    /// Removes the oldest records, at most `limit`.
    pub fn take(&self, limit: usize) -> Vec<SpanRecord> {
        let mut records = self.records();
        let count = limit.min(records.len());
        records.drain(..count).collect()
    }

    /// Counts the spans that were exported, and those that were dropped.
    pub fn count_export(&self, exported: u64, dropped: u64) {
        self.0.exported.fetch_add(exported, Relaxed);
        self.0.dropped.fetch_add(dropped, Relaxed);
    }

    /// The totals, for the metrics.
    pub fn counts(&self) -> SpanCounts {
        let [exported, dropped, skipped] =
            [&self.0.exported, &self.0.dropped, &self.0.skipped].map(|count| count.load(Relaxed));
        SpanCounts { exported, dropped, skipped }
    }

    fn records(&self) -> MutexGuard<'_, VecDeque<SpanRecord>> {
        self.0.records.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at_us(microseconds: u64) -> Instant {
        Instant::from_nanoseconds(microseconds * 1000)
    }

    /// A span from 10 to 20 microseconds, of a read that waited `confirm_us`.
    fn read(confirm_us: u32) -> SpanRecord {
        SpanRecord {
            context: TraceContext { trace_id: [1; 16], span_id: [8; 8], state: None },
            parent_id: [2; 8],
            name: "execute".into(),
            subject: Subject::Shard { number: 1, key: None },
            core: 0,
            began: at_us(10),
            ended: at_us(20),
            error: None,
            has_failed: false,
            stages: v1::Stages { confirm_us, ..Default::default() },
            entered: Vec::new(),
        }
    }

    #[test]
    fn stages_fill_their_span_and_never_exceed_it() {
        for (confirm_us, confirmed) in [(3, at_us(13)), (99, at_us(20))] {
            let expected = [("confirm", at_us(10), confirmed), ("reply", confirmed, at_us(20))];
            assert_eq!(read(confirm_us).stage_spans(), expected);
        }
        assert_eq!(read(0).stage_spans(), []);
    }

    #[test]
    fn entered_stages_are_bounded_and_fill_their_span() {
        let mut record = read(0);
        for (stage, at) in [("read", 11), ("read", 12), ("wait", 13)] {
            record.enter(stage, at_us(at));
        }
        assert_eq!(record.stage_spans(), [("read", at_us(11), at_us(13)), ("wait", at_us(13), at_us(20))]);
        for stage in ["read", "wait"].repeat(100) {
            record.enter(stage, at_us(14));
        }
        assert_eq!(record.span_count(), 1 + STAGES_MAX);
        assert_eq!(record.stage_spans().pop(), Some(("other", at_us(14), at_us(20))));
    }

    #[test]
    fn full_queue_drops_spans_and_counts_them() {
        let queue = SpanQueue::default();
        (0..RECORDS_MAX + 2).for_each(|_| queue.push(read(3)));
        assert_eq!(queue.counts().dropped, 2 * 3);
        assert_eq!([5, usize::MAX, 1].map(|limit| queue.take(limit).len()), [5, RECORDS_MAX - 5, 0]);
    }

    #[test]
    fn one_token_leaves_traces_for_the_others() {
        let queue = SpanQueue::default();
        queue.configure(1_000, false);
        let flood = |tenant| (0..2_000).filter(|_| queue.admit(tenant, at_us(0))).count();
        assert_eq!([Tenant::from_wire(7), Tenant::from_wire(8), Tenant::ADMIN].map(flood), [750, 188, 62]);
    }

    #[test]
    fn traced_requests_are_limited_in_each_second() {
        let queue = SpanQueue::default();
        queue.configure(2, false);
        let admitted =
            [0, 1, 999, 1000, 999, 1001].map(|at_ms| queue.admit(Tenant::ADMIN, at_us(at_ms * 1000)));
        assert_eq!((admitted, queue.counts().skipped), ([true, true, false, true, true, false], 2));
    }
}
