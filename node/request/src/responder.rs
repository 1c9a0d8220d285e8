//! Delivers exactly one response for each request, whether it came from a connection of this core or from another core.

use std::rc::Rc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use krita_net::memory::{UNMETERED_BYTES, WAIT_MAX};
use krita_net::{Lane, MemoryBudget, Reservation};
use krita_node_failure::Failure;
use krita_node_limits::budget::{Budget, Share};
use krita_node_limits::governor::{Ending, Permit};
use krita_proto::error::ErrorCode;
use krita_proto::frame::{FrameKind, FrameMessage};
use krita_proto::v1;
use krita_runtime::{Instant, Notify, Runtime, timeout};
use prost::Message as _;

use crate::metrics::{Measured, Milestones, TracedCore};
use crate::timeline::Timeline;
use crate::tracer::StageRecorder;

mod interest;

pub use interest::{Interest, check_time_to_commit};

/// How long a response waits for buffer space if the request has no deadline.
const SPACE_WAIT_MAX: Duration = Duration::from_secs(60);

/// A response up to this size is never rejected for lack of memory.
const SMALL_RESPONSE_BYTES: usize = 1 << 10;

/// If a request may have changed data, its response is never rejected for lack of memory unless it exceeds this size.
/// The results of the largest batch of writes fit within it.
const SMALL_WRITE_RESPONSE_BYTES: usize = 256 << 10;

const NO_MEMORY: &str = "cannot send the response: the node's memory for responses in flight is full";

/// The destination of responses: a connection's outgoing queue, or the mesh to the core that has the connection.
pub trait ReplySink {
    /// Queues one response. Never blocks; drops the response if its reader is gone.
    fn reply(&self, ticket: u64, kind: FrameKind, body: Bytes);

    /// The sink that this one wraps. It serves each of the methods below that this sink does not implement.
    fn inner(&self) -> Option<&dyn ReplySink> {
        None
    }

    /// Receives the stage durations of an attempt or a traced request, just before its response.
    fn record_stages(&self, stages: v1::Stages) {
        if let Some(inner) = self.inner() {
            inner.record_stages(stages);
        }
    }

    /// Returns the recorder of the span that ends with the response, if the request is traced.
    fn stage_recorder(&self) -> StageRecorder {
        self.inner().map(|inner| inner.stage_recorder()).unwrap_or_default()
    }

    /// Whether a response can still be delivered.
    fn is_open(&self) -> bool {
        self.inner().is_none_or(|inner| inner.is_open())
    }

    /// Whether the node that sent this request has canceled it.
    fn is_canceled(&self, ticket: u64) -> bool {
        self.inner().is_some_and(|inner| inner.is_canceled(ticket))
    }

    /// Returns a signal that is notified after [`Self::is_open`] has become false. `None` if the sink has no such
    /// signal.
    fn abandonment(&self) -> Option<&Notify> {
        self.inner()?.abandonment()
    }

    /// Returns the connection's and the core's memory budgets for large responses. `None` if responses cannot
    /// accumulate in this sink.
    fn budgets(&self) -> Option<(&Rc<Budget>, &MemoryBudget)> {
        self.inner()?.budgets()
    }

    /// Holds a response's share of the connection's and the core's budgets until the response has been sent.
    fn hold(&self, ticket: u64, share: Share, reservation: Option<Reservation>) {
        if let Some(inner) = self.inner() {
            inner.hold(ticket, share, reservation);
        }
    }

    /// Reserves memory for a response of `bytes` that is about to be sent. Returns false if it does not fit.
    fn admit(&self, ticket: u64, bytes: usize) -> bool {
        self.inner().is_none_or(|inner| inner.admit(ticket, bytes))
    }
}

/// The obligation to respond to one request. If it is dropped, it sends an error: an unknown outcome for a write, and
/// `Unavailable` for any other request.
pub struct Responder {
    sink: Option<Rc<dyn ReplySink>>,
    ticket: u64,
    /// True if the request is one that can change data.
    changes_data: bool,
    /// When the caller stops waiting.
    deadline: Option<Instant>,
    /// Counts the response, if this core measures the request.
    measured: Option<Measured>,
    /// The most bytes of values that the caller accepts; 0 = no limit.
    value_bytes_max: u32,
    permit: Option<Permit>,
    timeline: Option<Rc<Timeline>>,
    /// The end of the message of a `Corruption` error. It names keys, so only a caller that may see all keys has it.
    pub(crate) lost_range: Option<Rc<String>>,
}

impl Responder {
    /// Creates a responder for `ticket`, which is the frame's correlation id or a number that the sink chose.
    pub fn new(sink: Rc<dyn ReplySink>, ticket: u64, changes_data: bool) -> Self {
        Self {
            sink: Some(sink),
            ticket,
            changes_data,
            deadline: None,
            measured: None,
            value_bytes_max: 0,
            permit: None,
            timeline: None,
            lost_range: None,
        }
    }

    /// Holds the request's permit until the response is sent.
    #[inline]
    pub fn hold(&mut self, permit: Permit) {
        self.permit = Some(permit);
    }

    /// Whether the request holds a permit.
    pub fn has_permit(&self) -> bool {
        self.permit.is_some()
    }

    /// Frees the permit of a request that waits in a queue with its own limits, so that it holds no other one back.
    pub fn release_permit(&mut self) {
        self.permit = None;
    }

    /// Takes the permit of a request whose work may end before its response is sent.
    pub fn take_permit(&mut self) -> Option<Permit> {
        self.permit.take()
    }

    /// Sets the deadline, after which the caller no longer waits for the response.
    #[inline]
    #[must_use]
    pub fn until(mut self, deadline: Instant) -> Self {
        self.deadline = Some(deadline);
        self
    }

    /// Makes a `Corruption` error name this lost range. The caller must be allowed to see all keys.
    pub fn name_lost_range(&mut self, range: &v1::SpaceRange) {
        self.lost_range = Some(Rc::new(format!("; {}", krita_proto::lost_range::problem(range))));
    }

    /// Limits the bytes of values in the response; 0 = no limit. [`Self::reserve_space`] enforces the limit.
    #[must_use]
    pub fn with_value_bytes_max(mut self, bytes: u32) -> Self {
        self.value_bytes_max = bytes;
        self
    }

    /// The most bytes of values that the caller accepts.
    pub fn value_bytes_max(&self) -> usize {
        if self.value_bytes_max == 0 { usize::MAX } else { self.value_bytes_max as usize }
    }

    /// When the caller stops waiting for the response, if that is known.
    pub fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    /// Sets the request's measurement, which ends when the response is sent.
    #[inline]
    #[must_use]
    pub fn measured(mut self, measured: Option<Measured>) -> Self {
        self.measured = measured;
        if let Some(measured) = &mut self.measured {
            measured.only_reads = !self.changes_data;
        }
        self
    }

    /// Makes the response include a trace step for this core, if the request is measured here.
    #[inline]
    #[must_use]
    pub fn traced(mut self, core: Option<TracedCore>) -> Self {
        if let (Some(measured), Some(core)) = (&mut self.measured, core) {
            measured.trace(core);
        }
        self
    }

    /// Makes the sink receive the request's stages, and returns when the first began. `measure` is called if this core
    /// does not measure the request yet.
    pub(crate) fn report_stages(&mut self, measure: impl FnOnce() -> Option<Measured>) -> Option<Instant> {
        self.measured = self.measured.take().or_else(measure);
        self.measured.as_mut().map(Measured::report_stages)
    }

    /// Returns the recorder for the stages of a transaction, a query or a long poll.
    pub fn stage_recorder(&self) -> StageRecorder {
        let mut recorder = self.sink.as_ref().map(|sink| sink.stage_recorder()).unwrap_or_default();
        recorder.timeline.clone_from(&self.timeline);
        recorder
    }

    /// Like [`Self::stage_recorder`], and makes a slow response explain itself.
    pub fn explain(&mut self, runtime: &Runtime) -> StageRecorder {
        let began = self.measured.as_ref().map_or_else(|| runtime.now(), Measured::began);
        self.timeline = Some(Rc::new(Timeline::new(runtime, began)));
        self.stage_recorder()
    }

    /// Replaces the sink with one that wraps it.
    pub(crate) fn wrap_sink(&mut self, wrap: impl FnOnce(Rc<dyn ReplySink>) -> Rc<dyn ReplySink>) {
        self.sink = self.sink.take().map(wrap);
    }

    /// Records the stages of a write that has just been applied.
    pub fn applied(&mut self, passed: Milestones) {
        if let Some(measured) = &mut self.measured {
            measured.applied(passed);
        }
    }

    /// Records that the read was confirmed at the time `at`, which defaults to now. Only the first call has an effect.
    pub fn confirmed(&mut self, at: Option<Instant>) {
        if let Some(measured) = &mut self.measured {
            measured.confirmed(at);
        }
    }

    /// Whether the response can still be delivered. If not, the work can be abandoned.
    pub fn is_wanted(&self) -> bool {
        self.sink.as_ref().is_some_and(|sink| sink.is_open() && !sink.is_canceled(self.ticket))
    }

    /// Returns a handle that answers [`Self::is_wanted`] for the tasks and waits of this request.
    pub fn interest(&self) -> Interest {
        Interest { sink: self.sink.as_ref().map(Rc::downgrade), ticket: self.ticket }
    }

    /// Completes once the response to a long poll is no longer wanted. Only one task may wait.
    pub async fn abandoned(&self) {
        while self.is_wanted() {
            match self.sink.as_ref().and_then(|sink| sink.abandonment()) {
                Some(abandonment) => abandonment.notified().await,
                None => std::future::pending().await,
            }
        }
    }

    /// Reserves buffer space for a response of `bytes`. Waits while unread responses fill the budgets, but not beyond
    /// the request's deadline.
    pub async fn reserve_space(&self, runtime: &Runtime, bytes: u64) -> Result<(), Failure> {
        if bytes > self.value_bytes_max() as u64 {
            return Err(Failure::invalid(
                "the values read by the batch exceed its value_bytes_max: get fewer keys",
            ));
        }
        if let Some((sink, (budget, memory))) =
            self.sink.as_ref().and_then(|sink| Some((sink, sink.budgets()?)))
        {
            let left = || self.deadline.map_or(SPACE_WAIT_MAX, |deadline| deadline.since(runtime.now()));
            let share =
                timeout(runtime, left(), budget.take(bytes)).await.map_err(|_| Failure::deadline())?;
            let mut reservation = None;
            if bytes as usize > UNMETERED_BYTES {
                let bytes = bytes as usize + SMALL_RESPONSE_BYTES;
                let reserved =
                    memory.reserve(runtime, Lane::of_response(bytes), bytes, left().min(WAIT_MAX)).await;
                reservation = Some(reserved.ok_or_else(|| Failure::shed(NO_MEMORY))?);
            }
            sink.hold(self.ticket, share, reservation);
        }
        Ok(())
    }

    /// Responds with a message.
    pub fn message<M: FrameMessage>(self, message: &M) {
        self.try_message(message);
    }

    /// Like [`Self::message`]. Returns false if the caller gets an error instead, because memory is short.
    pub fn try_message<M: FrameMessage>(mut self, message: &M) -> bool {
        self.respond(M::KIND, Bytes::from(message.encode_to_vec())) == M::KIND
    }

    /// Responds with an encoded message.
    pub fn body(mut self, kind: FrameKind, body: Bytes) {
        self.respond(kind, body);
    }

    /// Returns the error to send instead of a response, if the response has values and does not fit into the memory
    /// budget.
    #[cold]
    fn rejection(&self, kind: FrameKind, bytes: usize) -> Option<Failure> {
        use FrameKind::{BatchReply, GetReply, QueryReply, ScanReply, TransactReply, WatchReply};
        let has_values = matches!(
            kind,
            GetReply
                | ScanReply
                | QueryReply
                | BatchReply
                | TransactReply
                | WatchReply
                | FrameKind::ReceiveJobsReply
                | FrameKind::PeekJobsReply
                | FrameKind::GetJobReply
        ) && (!self.changes_data || bytes > SMALL_WRITE_RESPONSE_BYTES);
        if !has_values || self.sink.as_ref()?.admit(self.ticket, bytes) {
            return None;
        }
        Some(if self.changes_data { Failure::unknown_outcome(NO_MEMORY) } else { Failure::shed(NO_MEMORY) })
    }

    /// Returns the kind of the response that was sent.
    fn respond(&mut self, mut kind: FrameKind, mut body: Bytes) -> FrameKind {
        if body.len() > SMALL_RESPONSE_BYTES
            && let Some(failure) = self.rejection(kind, body.len())
        {
            (kind, body) = (FrameKind::Error, failure.to_wire().encode_to_vec().into());
        }
        if let Some(timeline) = self.timeline.take() {
            body = timeline.append_to(body);
        }
        if let Some(stages) = self.measured.as_ref().and_then(Measured::reported_stages)
            && let Some(sink) = &self.sink
        {
            sink.record_stages(stages);
        }
        if let Some(step) = self.measured.take().and_then(|measured| measured.end(kind, &body)) {
            body = with_step(&body, step);
        }
        if let Some(permit) = self.permit.take() {
            permit.finish(if kind == FrameKind::Error { Ending::Failed } else { Ending::Served });
        }
        if let Some(sink) = self.sink.take() {
            sink.reply(self.ticket, kind, body);
        }
        kind
    }

    /// Responds with a message or a failure.
    pub fn result<M: FrameMessage>(self, result: Result<M, Failure>) {
        match result {
            Ok(message) => self.message(&message),
            Err(failure) => self.fail(&failure),
        }
    }

    /// Responds with a failure.
    pub fn fail(self, failure: &Failure) {
        let mut error = failure.to_wire();
        if let Some(range) = self.lost_range.as_ref().filter(|_| failure.code == ErrorCode::Corruption) {
            error.message.push_str(range);
        }
        self.message(&error);
    }
}

/// Appends a trace step to an encoded response. Protobuf allows fields in any order, and concatenates repeated ones.
/// Every response that can be traced has `trace` under the same field number.
fn with_step(body: &Bytes, step: v1::TraceStep) -> Bytes {
    let step = v1::WriteReply { trace: vec![step], ..Default::default() };
    let mut longer = BytesMut::with_capacity(body.len() + step.encoded_len());
    longer.extend_from_slice(body);
    step.encode_raw(&mut longer);
    longer.freeze()
}

impl Drop for Responder {
    fn drop(&mut self) {
        if self.sink.is_some() {
            let failure = match self.changes_data {
                true => {
                    Failure::unknown_outcome("the node abandoned the request before its outcome was known")
                }
                false => Failure::unavailable("the node abandoned the request"),
            };
            let body = Bytes::from(failure.to_wire().encode_to_vec());
            self.respond(FrameKind::Error, body);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sender_learns_that_its_message_was_replaced_by_an_error() {
        struct Full;
        impl ReplySink for Full {
            fn reply(&self, _: u64, _: FrameKind, _: Bytes) {}
            fn admit(&self, _: u64, _: usize) -> bool {
                false
            }
        }
        let is_sent = |bytes| {
            let reply = v1::GetReply { value: vec![0; bytes].into(), ..Default::default() };
            Responder::new(Rc::new(Full), 0, false).try_message(&reply)
        };
        assert_eq!([1, SMALL_RESPONSE_BYTES].map(is_sent), [true, false]);
    }
}
