//! A node's metrics, and their exposition at `/metrics`.
//!
//! - [`table`]: every metric with its type, labels and help. No other metric may be exposed.
//! - [`CoreMetrics`]: one core's counters, in plain cells, so that recording needs no lock and no allocation. Latencies
//!   go into fine-grained histograms, which are reduced to the table's fixed buckets when they are read.
//! - [`RequestMeter`]: counts a REST or gRPC request once.
//! - `noteworthy` and `hot_keys`: recent slow requests, and the most requested keys.
//! - `costs`: the keys with waits and conflicts, and the queries that examine many keys.
//! - [`sample`]: one core's values as they cross the mesh, and their sum. The node's scrape collects them from all
//!   cores, and adds the plain counters of the engine, Raft and the runtime.
//! - [`interval`]: the few metrics of which a node retains the last hour.
//! - [`text`]: the exposition format.
//!
//! Labels are bounded: kinds of requests, front ends, error codes, cores, members, and shards only on request.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use hdrhistogram::Histogram;
use krita_node_limits::tenant::Tenant;
use krita_proto::error::{ERRORS, ErrorCode};
use krita_proto::frame::FrameKind;
use krita_proto::stages;
use krita_proto::v1;
use krita_runtime::Instant;
use prost::Message as _;

use self::hot_keys::RequestSampler;
use self::noteworthy::{Noteworthy, RequestKeys, Slow};
use self::sample::CoreSample;
use self::table::{BUCKETS_US, Id};
use crate::message::Message;
use crate::operation::{Audit, OperationKind};
use crate::timeline::explanation_in;

mod costs;
pub mod history;
mod hot_keys;
pub mod idempotency;
pub mod interval;
pub mod last_samples;
mod long_polls;
pub(crate) mod maintenance;
mod noteworthy;
mod plain;
mod queries;
pub mod queues;
#[cfg(test)]
mod reference_tests;
#[cfg(test)]
mod released_tests;
mod request_meter;
pub mod sample;
pub mod table;
pub mod text;
pub mod transactions;

pub use noteworthy::KEY_BYTES_KEPT;
pub(crate) use noteworthy::{SLOW, truncated};
pub use queries::ReadBy;
pub use request_meter::RequestMeter;
pub use text::CONTENT_TYPE;

/// The longest latency that a histogram distinguishes, in microseconds. Longer ones are recorded as this.
const SLOWEST_US: u64 = 60_000_000;

/// The front end that received a request: the metric label `door`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FrontEnd {
    /// The native protocol.
    Native,
    /// gRPC and REST.
    Http,
    /// Another node, which forwarded its client's request.
    Peer,
}

impl FrontEnd {
    const ALL: [Self; 3] = [Self::Native, Self::Http, Self::Peer];

    fn name(self) -> &'static str {
        match self {
            Self::Native => "native",
            Self::Http => "http",
            Self::Peer => "peer",
        }
    }
}

/// The resource limits that can cause a client's connection or request to be rejected or delayed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Limit {
    /// The total number of connections.
    Connections,
    /// The connections from one address.
    ConnectionsPerAddress,
    /// The new connections per second from one address.
    Handshakes,
    /// The invalid tokens from one address.
    WrongTokens,
    /// The memory budget, reached by a native request.
    Memory,
    /// The number of REST and gRPC scans that one token may have in progress.
    ScansPerToken,
    /// The number of views that one token may pin.
    SnapshotsPerToken,
    /// Never reached, because the governor shares range transactions and snapshots. Its series was released.
    LocksPerToken,
    /// The number of open long polls on one core.
    LongPolls,
    /// The number of open long polls of one token.
    LongPollsPerToken,
    /// The number of queries that one token may have in progress.
    QueriesPerToken,
}

impl Limit {
    const ALL: [Self; 11] = [
        Self::Connections,
        Self::ConnectionsPerAddress,
        Self::Handshakes,
        Self::WrongTokens,
        Self::Memory,
        Self::ScansPerToken,
        Self::SnapshotsPerToken,
        Self::LocksPerToken,
        Self::LongPolls,
        Self::LongPollsPerToken,
        Self::QueriesPerToken,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Self::Connections => "connections",
            Self::ConnectionsPerAddress => "connections_per_address",
            Self::Handshakes => "handshakes_per_address",
            Self::WrongTokens => "wrong_tokens",
            Self::Memory => "memory",
            Self::ScansPerToken => "scans_per_token",
            Self::SnapshotsPerToken => "snapshots_per_token",
            Self::LocksPerToken => "locks_per_token",
            Self::LongPolls => "long_polls",
            Self::LongPollsPerToken => "long_polls_per_token",
            Self::QueriesPerToken => "queries_per_token",
        }
    }
}

/// How many operations are measured.
const OPERATIONS: usize = OperationKind::MEASURED.len();

/// The operation of a request, if requests of its kind are measured.
#[inline]
fn measured_operation(kind: FrameKind) -> Option<OperationKind> {
    OperationKind::of_frame(kind).filter(|operation| (*operation as usize) < OPERATIONS)
}

fn operation_label(operation: OperationKind) -> &'static str {
    operation.metric_label().expect("only operations with a label are measured")
}

/// The number of counters per operation: index 0 for success, then one for each error code.
const CODES: usize = ERRORS.len() + 1;

/// A latency histogram, and the sum of its values.
pub(crate) struct Times {
    histogram: RefCell<Histogram<u64>>,
    sum_us: Cell<u64>,
}

impl Times {
    fn new() -> Self {
        // Two significant digits keep each value within one percent.
        let histogram = Histogram::new_with_bounds(1, SLOWEST_US, 2).expect("the bounds are in order");
        Self { histogram: RefCell::new(histogram), sum_us: Cell::new(0) }
    }

    fn record(&self, time: Duration) {
        let microseconds = u64::try_from(time.as_micros()).unwrap_or(SLOWEST_US).clamp(1, SLOWEST_US);
        self.histogram.borrow_mut().saturating_record(microseconds);
        self.sum_us.set(self.sum_us.get() + microseconds);
    }

    /// Adds the recorded latencies to `buckets`, a histogram in the format of [`interval`].
    fn add_to(&self, buckets: &mut Vec<u32>) {
        for recorded in self.histogram.borrow().iter_recorded() {
            interval::record(buckets, recorded.value_iterated_to(), recorded.count_at_value());
        }
    }

    /// Returns the count in each latency bucket of the metrics table, followed by the count above the highest bucket.
    fn buckets(&self) -> Vec<u64> {
        let histogram = self.histogram.borrow();
        let mut buckets = vec![0; BUCKETS_US.len() + 1];
        for recorded in histogram.iter_recorded() {
            let time = recorded.value_iterated_to();
            // A histogram slot reports its highest value, which can be just above a bucket bound although no recorded
            // time was. So use the slot's lowest value.
            let lowest = histogram.lowest_equivalent(time);
            let bucket = BUCKETS_US.partition_point(|bound| *bound < lowest);
            buckets[bucket] += recorded.count_at_value();
        }
        buckets
    }
}

/// One core's counters and histograms.
pub struct CoreMetrics {
    now: Box<dyn Fn() -> Instant>,
    /// The number of requests, by operation, front end and result code.
    requests: [[[Cell<u64>; CODES]; FrontEnd::ALL.len()]; OPERATIONS],
    times: [Times; OPERATIONS],
    /// The batches and transactions among `times` that only read, and how many of those were served.
    reading_batches: (Times, Cell<u64>),
    write_stages: [Times; stages::OF_WRITES.len()],
    read_stages: [Times; stages::OF_READS.len()],
    noteworthy: RefCell<Noteworthy>,
    sampler: RequestSampler,
    in_flight: Cell<u64>,
    log_writes: Times,
    pub connections_open: Cell<u32>,
    pub connections_accepted: Cell<u64>,
    pub connections_refused: Cell<u64>,
    limits: [Cell<u64>; Limit::ALL.len()],
    failed_handshakes: RefCell<BTreeMap<&'static str, u64>>,
    pub raft_messages_sent: Cell<u64>,
    pub raft_messages_received: Cell<u64>,
    /// Indexed by [`Id`]; see [`Self::cell`].
    plain: Vec<Cell<u64>>,
    /// For how long the handovers of hash ranges have paused writes.
    pub transfers_paused: Cell<Duration>,
    pub transactions: transactions::TransactionMetrics,
    pub costs: costs::Costs,
    /// How far the expiry of keys is behind.
    pub expiry_lag: Cell<Duration>,
    pub maintenance: maintenance::MaintenanceMetrics,
    pub queues: queues::QueueMetrics,
    pub idempotency: idempotency::IdempotencyMetrics,
    pub long_polls: long_polls::LongPollMetrics,
    pub queries: queries::QueryMetrics,
}

/// Increments a counter.
pub fn count(cell: &Cell<u64>) {
    cell.set(cell.get() + 1);
}

impl CoreMetrics {
    /// Creates metrics with all counts at 0. `now` reads the core's clock.
    pub fn new(now: impl Fn() -> Instant + 'static) -> Rc<Self> {
        Rc::new(Self {
            now: Box::new(now),
            requests: Default::default(),
            times: std::array::from_fn(|_| Times::new()),
            reading_batches: (Times::new(), Cell::new(0)),
            write_stages: std::array::from_fn(|_| Times::new()),
            read_stages: std::array::from_fn(|_| Times::new()),
            noteworthy: RefCell::default(),
            sampler: RequestSampler::default(),
            in_flight: Cell::new(0),
            log_writes: Times::new(),
            connections_open: Cell::new(0),
            connections_accepted: Cell::new(0),
            connections_refused: Cell::new(0),
            limits: Default::default(),
            failed_handshakes: RefCell::default(),
            raft_messages_sent: Cell::new(0),
            raft_messages_received: Cell::new(0),
            plain: vec![Cell::new(0); Id::ALL.len()],
            transfers_paused: Cell::default(),
            transactions: Default::default(),
            costs: Default::default(),
            expiry_lag: Cell::default(),
            maintenance: Default::default(),
            queues: Default::default(),
            idempotency: Default::default(),
            long_polls: Default::default(),
            queries: Default::default(),
        })
    }

    /// Starts to measure a request. `None` if requests of its kind are not counted.
    pub fn begin(self: &Rc<Self>, front_end: FrontEnd, message: &Message) -> Option<Measured> {
        let operation = measured_operation(message.kind())?;
        Some(self.begin_request(front_end, operation, |is_sampled| RequestKeys::new(message, is_sampled)))
    }

    /// Like [`Self::begin`], for a frame that is malformed, or is rejected before it is decoded.
    pub fn begin_undecoded(self: &Rc<Self>, front_end: FrontEnd, kind: FrameKind) -> Option<Measured> {
        Some(self.begin_request(front_end, measured_operation(kind)?, |_| RequestKeys::Key(None)))
    }

    /// Starts to measure a request. `request_keys` is called with true if the request is sampled for hot keys.
    #[inline]
    fn begin_request(
        self: &Rc<Self>,
        front_end: FrontEnd,
        operation: OperationKind,
        request_keys: impl FnOnce(bool) -> RequestKeys,
    ) -> Measured {
        count(&self.in_flight);
        let is_sampled =
            front_end != FrontEnd::Peer && operation.has_single_keys() && self.sampler.sample_next();
        let mut measured =
            Measured::new(self.clone(), Role::Request(front_end), operation, request_keys(is_sampled));
        measured.is_sampled = is_sampled;
        measured
    }

    /// Starts to measure one attempt, and records only its stages. The attempt belongs to a request that a
    /// [`RequestMeter`] counts, or to a request of the node itself.
    pub fn attempt(self: &Rc<Self>, kind: FrameKind) -> Option<Measured> {
        Some(Measured::new(self.clone(), Role::Attempt, measured_operation(kind)?, RequestKeys::Key(None)))
    }

    /// Starts to time a request that another core of this node has forwarded. That core counts the request.
    pub fn follow(self: &Rc<Self>, kind: FrameKind) -> Option<Measured> {
        Some(Measured::new(self.clone(), Role::Trace, measured_operation(kind)?, RequestKeys::Key(None)))
    }

    /// Counts that a client has reached a limit.
    pub fn count_limit(&self, limit: Limit) {
        count(&self.limits[limit as usize]);
    }

    /// Counts a connection that was rejected before its first request.
    pub fn count_failed_handshake(&self, cause: &'static str) {
        *self.failed_handshakes.borrow_mut().entry(cause).or_default() += 1;
    }

    /// Returns the most recent slow requests, and the hot keys.
    pub fn noteworthy(&self) -> (Vec<v1::SlowRequest>, Vec<v1::HotKey>) {
        self.noteworthy.borrow().to_wire((self.now)())
    }

    /// Returns the explanations of those slow requests, and the costliest keys and queries.
    pub fn insights(&self, token_name: impl Fn(Tenant) -> String) -> v1::Insights {
        let explanations = self.noteworthy.borrow().explanations(token_name);
        v1::Insights { explanations, costs: self.costs.report((self.now)()), ..Default::default() }
    }

    /// Records the latency of a log batch that has just been written and flushed.
    pub fn log_written(&self, began: Instant) {
        self.log_writes.record((self.now)().since(began));
    }

    /// Returns the running totals of this core's client requests and log writes. Reads and writes count only if they
    /// were served, so retries during an outage do not appear as throughput.
    pub fn totals(&self) -> v1::MetricsInterval {
        let mut totals = v1::MetricsInterval::default();
        for &operation in OperationKind::MEASURED {
            let (requests, times) = match operation.audit() {
                Audit::Read => (&mut totals.reads, &mut totals.read_times),
                Audit::Write | Audit::Admin => (&mut totals.writes, &mut totals.write_times),
            };
            self.times[operation as usize].add_to(times);
            for front_end in [FrontEnd::Native, FrontEnd::Http] {
                let by_code = &self.requests[operation as usize][front_end as usize];
                *requests += by_code[0].get();
                for (row, cell) in ERRORS.iter().zip(&by_code[1..]) {
                    if is_served(row.code) {
                        *requests += cell.get();
                    } else if front_end == FrontEnd::Http || !is_redirect(row.code) {
                        totals.errors += cell.get();
                    }
                }
            }
        }
        // They were counted as writes, by their kind.
        let (mut times, served) = (Vec::new(), self.reading_batches.1.get());
        self.reading_batches.0.add_to(&mut times);
        self.reading_batches.0.add_to(&mut totals.read_times);
        totals.write_times.iter_mut().zip(times).for_each(|(all, reads)| *all = all.wrapping_sub(reads));
        (totals.reads, totals.writes) = (totals.reads + served, totals.writes - served);
        self.log_writes.add_to(&mut totals.flush_times);
        totals
    }

    /// Adds this core's series to `sample`.
    pub fn sample(&self, sample: &mut CoreSample) {
        for &operation in OperationKind::MEASURED {
            for front_end in FrontEnd::ALL {
                for (code, cell) in self.requests[operation as usize][front_end as usize].iter().enumerate() {
                    // The series for success always exists. The series for an error code appears when that error first
                    // occurs.
                    if cell.get() > 0 || code == 0 {
                        let labels = [operation_label(operation), front_end.name(), code_name(code)];
                        sample.add(Id::Requests, &labels, cell.get());
                    }
                }
            }
            sample.add_times(
                Id::RequestTimes,
                &[operation_label(operation)],
                &self.times[operation as usize],
            );
        }
        for (stage, times) in stages::OF_WRITES.iter().zip(&self.write_stages) {
            sample.add_times(Id::WriteStageTimes, &[stage], times);
        }
        for (stage, times) in stages::OF_READS.iter().zip(&self.read_stages) {
            sample.add_times(Id::ReadStageTimes, &[stage], times);
        }
        sample.add(Id::RequestsInFlight, &[], self.in_flight.get());
        self.long_polls.sample(sample);
        sample.add_times(Id::LogWriteTimes, &[], &self.log_writes);
        sample.add(Id::ConnectionsAccepted, &[], self.connections_accepted.get());
        sample.add(Id::ConnectionsRefused, &[], self.connections_refused.get());
        for limit in Limit::ALL {
            sample.add(Id::ClientLimits, &[limit.name()], self.limits[limit as usize].get());
        }
        for (cause, count) in self.failed_handshakes.borrow().iter() {
            sample.add(Id::HandshakesFailed, &[cause], *count);
        }
        self.queries.sample(sample);
        for &id in plain::PLAIN {
            sample.add(id, &[], self.cell(id).get());
        }
        sample.add_fraction(Id::TransferPaused, &[], self.transfers_paused.get().as_secs_f64());
        sample.add(Id::RaftMessages, &["sent"], self.raft_messages_sent.get());
        sample.add(Id::RaftMessages, &["received"], self.raft_messages_received.get());
    }
}

/// Returns the name of the result code that has this counter index; see [`CODES`].
fn code_name(index: usize) -> &'static str {
    match index.checked_sub(1) {
        None => "OK",
        Some(row) => ERRORS[row].name,
    }
}

/// Whether a request that ends with this error still counts as served, as it does after a failed condition. Other
/// errors mean that the cluster could not serve the request, or redirected it.
pub fn is_served(code: ErrorCode) -> bool {
    (code.row().http < 500 && !matches!(code, ErrorCode::Overloaded | ErrorCode::RateLimited))
        || code == ErrorCode::QuotaExceeded
}

/// Whether the error is a redirect, which native clients follow routinely.
pub(crate) fn is_redirect(code: ErrorCode) -> bool {
    matches!(code, ErrorCode::NotLeader | ErrorCode::RangeMoved)
}

fn counter_index(code: ErrorCode) -> usize {
    ERRORS.iter().position(|row| row.code == code).map_or(0, |row| row + 1)
}

/// When a write reached each stage before it was applied.
#[derive(Clone, Copy, Debug)]
pub struct Milestones {
    pub proposed: Instant,
    /// When the log began to write the entry.
    pub appended: Instant,
    /// When the entry became durable on this node.
    pub flushed: Instant,
    /// When the entry became durable on a quorum.
    pub replicated: Instant,
}

/// A request in progress. It is counted when its response is sent.
pub struct Measured {
    metrics: Rc<CoreMetrics>,
    role: Role,
    operation: OperationKind,
    request_keys: RequestKeys,
    /// True if the request's keys count towards the hot keys, provided that the request is served.
    is_sampled: bool,
    /// True if the sink of the response receives the stages.
    reports_stages: bool,
    /// True if the request is known to change nothing.
    pub(crate) only_reads: bool,
    tenant: Tenant,
    began: Instant,
    stages: v1::Stages,
    /// Set when the request enters its last stage, which is sending the response.
    responding: Option<Responding>,
    /// The identity of this core. It is set if the response must include a trace.
    traced_at: Option<TracedCore>,
}

/// What a [`Measured`] records.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Role {
    /// Counts the request, and records the durations of its stages.
    Request(FrontEnd),
    /// Records only the durations of the stages, for one attempt of a request.
    Attempt,
    /// Records only the trace step for the response, because another core counts the request.
    Trace,
}

/// Whether the request that is sending its response is a read or a write, and when that last stage began.
#[derive(Clone, Copy, Debug)]
enum Responding {
    Write(Instant),
    Read(Instant),
}

/// Identifies a core in the cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TracedCore {
    pub node_number: u32,
    pub core: u16,
}

impl Measured {
    fn new(
        metrics: Rc<CoreMetrics>,
        role: Role,
        operation: OperationKind,
        request_keys: RequestKeys,
    ) -> Self {
        let (began, stages) = ((metrics.now)(), v1::Stages::default());
        Self {
            metrics,
            role,
            operation,
            request_keys,
            is_sampled: false,
            reports_stages: role == Role::Attempt,
            only_reads: false,
            tenant: Tenant::default(),
            began,
            stages,
            responding: None,
            traced_at: None,
        }
    }

    /// Names the caller, for the list of slow requests.
    #[inline]
    #[must_use]
    pub fn by(self, tenant: Tenant) -> Self {
        Self { tenant, ..self }
    }

    pub(crate) fn began(&self) -> Instant {
        self.began
    }

    /// Returns the stage durations so far, or `None` unless this measures a single attempt or a span.
    #[inline]
    pub(crate) fn reported_stages(&self) -> Option<v1::Stages> {
        self.reports_stages.then_some(self.stages)
    }

    /// Makes [`Self::reported_stages`] return the stages. Returns when the first stage began.
    pub(crate) fn report_stages(&mut self) -> Instant {
        self.reports_stages = true;
        self.began
    }

    /// Records the stages of a write that has just been applied.
    pub fn applied(&mut self, passed: Milestones) {
        let now = (self.metrics.now)();
        let Milestones { proposed, appended, flushed, replicated } = passed;
        let mut from = self.began;
        let took = [proposed, appended, flushed, replicated, now].map(|until| {
            let took = until.since(from);
            from = until;
            took
        });
        if self.role != Role::Trace {
            self.metrics.write_stages.iter().zip(took).for_each(|(times, took)| times.record(took));
        }
        let [queue_us, append_us, flush_us, replicate_us, apply_us] = took.map(stage_us);
        self.stages =
            v1::Stages { queue_us, append_us, flush_us, replicate_us, apply_us, ..Default::default() };
        self.responding = Some(Responding::Write(now));
    }

    /// Records that a read was confirmed at the time `at`, which defaults to now. Only the first call has an effect.
    pub fn confirmed(&mut self, at: Option<Instant>) {
        if self.responding.is_some() {
            return;
        }
        let now = at.unwrap_or_else(&self.metrics.now);
        let took = now.since(self.began);
        if self.role != Role::Trace {
            self.metrics.read_stages[0].record(took);
        }
        self.stages.confirm_us = stage_us(took);
        self.responding = Some(Responding::Read(now));
    }

    /// Enables tracing, so that [`Self::end`] returns a step for this core.
    pub fn trace(&mut self, core: TracedCore) {
        self.traced_at = Some(core);
    }

    /// Records the response, whose encoded message is `body`. Returns this core's trace step if the request is traced.
    pub fn end(self, kind: FrameKind, body: &Bytes) -> Option<v1::TraceStep> {
        let now = (self.metrics.now)();
        let took = now.since(self.began);
        let step = self.traced_at.map(|core| v1::TraceStep {
            node_number: core.node_number,
            core: u32::from(core.core),
            took_us: u64::try_from(took.as_micros()).unwrap_or(u64::MAX),
            stages: Some(self.stages),
        });
        if self.role != Role::Trace {
            match self.responding {
                Some(Responding::Write(since)) => {
                    self.metrics.write_stages[stages::OF_WRITES.len() - 1].record(now.since(since));
                }
                Some(Responding::Read(since)) => {
                    self.metrics.read_stages[stages::OF_READS.len() - 1].record(now.since(since));
                }
                None => {}
            }
        }
        if let Role::Request(front_end) = self.role {
            // Errors are rare, so decoding their body for the code costs little.
            let error = (kind == FrameKind::Error)
                .then(|| v1::Error::decode(&body[..]).unwrap_or_default().error_code());
            self.count(front_end, took, error, || explanation_in(body));
        }
        step
    }

    fn count(
        self,
        front_end: FrontEnd,
        took: Duration,
        error: Option<ErrorCode>,
        explain: impl FnOnce() -> v1::Explanation,
    ) {
        let metrics = &self.metrics;
        count(&metrics.requests[self.operation as usize][front_end as usize][error.map_or(0, counter_index)]);
        metrics.in_flight.set(metrics.in_flight.get().saturating_sub(1));
        // Skip forwarded requests: the forwarding node records them, with the latency that its client saw.
        if front_end != FrontEnd::Peer {
            metrics.times[self.operation as usize].record(took);
            if self.only_reads && matches!(self.operation, OperationKind::Batch | OperationKind::Transact) {
                metrics.reading_batches.0.record(took);
                metrics.reading_batches.1.update(|served| served + u64::from(error.is_none_or(is_served)));
            }
            // Requests that are rejected as overloaded count too, so that a key that overloads its shard is reported as
            // hot.
            let is_load = |code| is_served(code) || code == ErrorCode::Overloaded;
            let is_sampled = self.is_sampled && error.is_none_or(is_load);
            let (at, error) = (self.began + took, error.map_or(0, |code| code as u32));
            let slow =
                Slow { operation: self.operation, took, at, error, stages: self.stages, tenant: self.tenant };
            metrics.noteworthy.borrow_mut().ended(slow, self.request_keys, is_sampled, explain);
        }
    }
}

pub(crate) fn stage_us(time: Duration) -> u32 {
    u32::try_from(time.as_micros()).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latencies_are_counted_in_the_correct_histogram_buckets() {
        let times = Times::new();
        let (first, last) = (BUCKETS_US[0], BUCKETS_US[BUCKETS_US.len() - 1]);
        for microseconds in [1, first, first + first / 10, last, last * 2] {
            times.record(Duration::from_micros(microseconds));
        }
        let buckets = times.buckets();
        assert_eq!((buckets[0], buckets[1]), (2, 1));
        assert_eq!((buckets[BUCKETS_US.len() - 1], buckets[BUCKETS_US.len()]), (1, 1));
        assert_eq!(buckets.iter().sum::<u64>(), 5);
        for bound in BUCKETS_US {
            let times = Times::new();
            times.record(Duration::from_micros(bound));
            let bucket = times.buckets().iter().position(|count| *count == 1).unwrap();
            assert_eq!(BUCKETS_US[bucket], bound, "a bucket includes its bound");
        }
    }

    #[test]
    fn counts_are_exact_for_a_million_requests() {
        let now = Cell::new(0);
        let metrics = CoreMetrics::new(move || {
            now.set(now.get() + 100_000);
            Instant::from_nanoseconds(now.get())
        });
        for _ in 0..1_000_000 {
            let measured = metrics.begin_undecoded(FrontEnd::Native, FrameKind::Get);
            measured.unwrap().end(FrameKind::GetReply, &Bytes::new());
        }
        let mut sample = CoreSample::default();
        metrics.sample(&mut sample);
        assert_eq!(sample.value(Id::Requests, &["get", "native", "OK"]), Some(1e6));
        assert_eq!(metrics.times[OperationKind::Get as usize].buckets()[1], 1_000_000);
    }

    #[test]
    fn throughput_omits_forwarded_failed_and_redirected_requests() {
        let metrics = CoreMetrics::new(Instant::default);
        for (front_end, kind, code) in [
            (FrontEnd::Native, FrameKind::Get, ErrorCode::Unavailable),
            (FrontEnd::Peer, FrameKind::Get, ErrorCode::Unavailable),
            (FrontEnd::Http, FrameKind::Put, ErrorCode::ConditionFailed),
            (FrontEnd::Native, FrameKind::Put, ErrorCode::NotLeader),
            (FrontEnd::Native, FrameKind::Batch, ErrorCode::RangeMoved),
            (FrontEnd::Native, FrameKind::Transact, ErrorCode::UnknownOutcome),
        ] {
            let error = v1::Error { code: code as u32, ..Default::default() }.encode_to_vec();
            metrics.begin_undecoded(front_end, kind).unwrap().end(FrameKind::Error, &error.into());
        }
        let totals = metrics.totals();
        assert_eq!((totals.reads, totals.writes, totals.errors), (0, 1, 2));
        assert_eq!(
            totals.read_times.iter().sum::<u32>(),
            1,
            "the first node has the time of a forwarded request"
        );
    }

    #[test]
    fn only_served_requests_make_a_key_hot() {
        let metrics = CoreMetrics::new(Instant::default);
        let get = Message::from(v1::Get { key: "a".into(), ..Default::default() });
        let error = v1::Error { code: ErrorCode::Unavailable as u32, ..Default::default() }.encode_to_vec();
        for (kind, body, hot) in [(FrameKind::Error, error.into(), 0), (FrameKind::GetReply, Bytes::new(), 1)]
        {
            for _ in 0..1_000 {
                metrics.begin(FrontEnd::Native, &get).unwrap().end(kind, &body);
            }
            assert_eq!(metrics.noteworthy().1.len(), hot);
        }
    }

    #[test]
    fn request_is_counted_once_when_its_response_is_sent() {
        let now = Rc::new(Cell::new(1_000));
        let clock = now.clone();
        let metrics = CoreMetrics::new(move || Instant::from_nanoseconds(clock.get()));
        let put = || metrics.begin_undecoded(FrontEnd::Native, FrameKind::Put);
        let good = put().unwrap();
        let bad = put().unwrap();
        assert!(metrics.begin_undecoded(FrontEnd::Native, FrameKind::ClusterStatus).is_none());
        assert_eq!(metrics.in_flight.get(), 2);
        now.set(now.get() + 3_000_000);
        good.end(FrameKind::WriteReply, &Bytes::new());
        let error = v1::Error { code: ErrorCode::Overloaded as u32, ..Default::default() };
        bad.end(FrameKind::Error, &error.encode_to_vec().into());
        let mut sample = CoreSample::default();
        metrics.sample(&mut sample);
        assert_eq!(sample.value(Id::Requests, &["put", "native", "OK"]), Some(1.0));
        assert_eq!(sample.value(Id::Requests, &["put", "native", "OVERLOADED"]), Some(1.0));
        assert_eq!(sample.value(Id::Requests, &["get", "native", "OK"]), Some(0.0));
        assert_eq!(sample.value(Id::RequestsInFlight, &[]), Some(0.0));
        assert_eq!(metrics.times[OperationKind::Put as usize].sum_us.get(), 6_000);
    }
}
