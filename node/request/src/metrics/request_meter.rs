//! Counts a REST or gRPC request once, however many attempts and shards it takes, with the latency and the outcome that
//! its client sees. A native request is one frame, which its responder counts.

use std::cell::Cell;
use std::rc::Rc;

use bytes::Bytes;
use krita_node_failure::Failure;
use krita_proto::error::ErrorCode;
use krita_proto::frame::FrameKind;
use krita_proto::v1;

use super::noteworthy::RequestKeys;
use super::{CoreMetrics, FrontEnd, Measured, SLOW, measured_operation};
use crate::access::Caller;
use crate::message::Message;
use crate::operation::{Audit, OperationKind};
use crate::timeline::explanation_in;
use crate::tracer::Span;

/// A request in progress. It is counted on drop, so it is counted even if its client disconnects or cancels.
pub struct RequestMeter {
    /// `None`: requests of this kind are not measured.
    measured: Option<Measured>,
    /// The error code to record if the request is dropped now. `None` means success.
    error: Cell<Option<ErrorCode>>,
    stages: Cell<v1::Stages>,
    explanation: Cell<Option<Box<v1::Explanation>>>,
    /// The span that receives the outcome, if the request is traced.
    span: Option<Rc<Span>>,
}

impl CoreMetrics {
    /// Starts to measure a request that is one message of the native protocol.
    #[inline]
    pub fn meter_message(self: &Rc<Self>, message: &Message) -> RequestMeter {
        RequestMeter::new(self.begin(FrontEnd::Http, message))
    }

    /// Starts to measure a request that is executed in parts. `keys` are its keys, or the start of its range.
    pub fn meter<'a>(
        self: &Rc<Self>,
        kind: FrameKind,
        keys: impl Iterator<Item = &'a Bytes>,
    ) -> RequestMeter {
        let begin = |operation| self.begin_request(FrontEnd::Http, operation, |_| RequestKeys::of_keys(keys));
        RequestMeter::new(measured_operation(kind).map(begin))
    }
}

impl RequestMeter {
    #[inline]
    fn new(measured: Option<Measured>) -> Self {
        let meter = Self {
            measured,
            error: Cell::new(None),
            stages: Cell::default(),
            explanation: Cell::new(None),
            span: None,
        };
        meter.resume();
        meter
    }

    /// Names the caller, and also reports the outcome to the caller's span, if it has one.
    #[inline]
    pub fn attribute_to(&mut self, caller: &Caller) {
        self.span = caller.span().cloned();
        if let Some(measured) = &mut self.measured {
            measured.tenant = caller.tenant();
        }
    }

    /// Counts a batch or a transaction as a read.
    pub fn set_only_reads(&mut self, only_reads: bool) {
        if let Some(measured) = &mut self.measured {
            measured.only_reads = only_reads;
        }
    }

    /// Marks the request as waiting for the cluster. If it is dropped in this state, it is counted as abandoned by its
    /// client.
    #[inline]
    pub fn resume(&self) {
        let operation = self.measured.as_ref().map(|measured| measured.operation);
        let is_read = operation.map(OperationKind::audit) == Some(Audit::Read);
        self.error.set(Some(if is_read { ErrorCode::DeadlineExceeded } else { ErrorCode::UnknownOutcome }));
    }

    /// Sets the request's outcome from `result`, and returns `result` unchanged.
    #[inline]
    pub fn observe<T>(&self, result: Result<T, Failure>) -> Result<T, Failure> {
        self.set_error(result.as_ref().err().map(|failure| failure.code));
        result
    }

    /// Sets the outcome; `None` is a success.
    #[inline]
    pub fn set_error(&self, error: Option<ErrorCode>) {
        self.error.set(error);
    }

    /// Takes the stages and the explanation of the latest attempt or part, for the list of slow requests.
    #[inline]
    pub fn explain(&self, stages: v1::Stages, response: &[u8]) {
        self.stages.set(stages);
        if self.measured.as_ref().is_some_and(|it| (it.metrics.now)().since(it.began) >= SLOW / 2)
            && let explanation = explanation_in(response)
            && !explanation.stages.is_empty()
        {
            self.explanation.set(Some(Box::new(explanation)));
        }
    }
}

impl Drop for RequestMeter {
    fn drop(&mut self) {
        if let Some(span) = &self.span {
            span.set_error(self.error.get());
        }
        if let Some(mut measured) = self.measured.take() {
            measured.stages = self.stages.get();
            let took = (measured.metrics.now)().since(measured.began);
            measured.count(FrontEnd::Http, took, self.error.get(), || {
                *self.explanation.take().unwrap_or_default()
            });
        }
    }
}
