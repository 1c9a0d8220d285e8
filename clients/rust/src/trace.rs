//! Latency traces: the time that each node reports, and the round-trip time seen by the client.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use krita_proto::frame::FrameKind;
use krita_proto::v1;
use tokio::time::Instant;

/// The trace of one call. `Display` prints a multi-line timeline.
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
pub struct Trace {
    /// The request type, such as `Put` or `Get`.
    pub operation: &'static str,
    /// The total duration of the call.
    pub took: Duration,
    /// The attempts, in order.
    pub attempts: Vec<TraceAttempt>,
}

/// One attempt of a call.
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
pub struct TraceAttempt {
    /// The number of the node that the request was sent to.
    pub node_number: u32,
    /// The start of the attempt, relative to the start of the call.
    pub began: Duration,
    /// The time until the response arrived or the attempt timed out.
    pub took: Duration,
    /// Why the attempt failed, if it did.
    pub failure: Option<String>,
    /// The timings of each core that handled the request. The core that received it from the client comes last.
    pub steps: Vec<v1::TraceStep>,
}

impl fmt::Display for Trace {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}: {}", self.operation, Milliseconds(self.took))?;
        for attempt in &self.attempts {
            let (began, took) = (Milliseconds(attempt.began), Milliseconds(attempt.took));
            write!(out, "\n  after {began} to node {}, for {took}", attempt.node_number)?;
            if let Some(failure) = &attempt.failure {
                write!(out, ": {failure}")?;
            }
            for step in attempt.steps.iter().rev() {
                let v1::TraceStep { node_number, core, took_us, stages } = *step;
                let took = Duration::from_micros(took_us);
                write!(out, "\n    node {node_number}, core {core}: {}", Milliseconds(took))?;
                for (position, (name, time)) in stages.unwrap_or_default().passed().into_iter().enumerate() {
                    let before = if position == 0 { ": " } else { ", " };
                    write!(out, "{before}{name} {}", Milliseconds(Duration::from_micros(u64::from(time))))?;
                }
            }
        }
        Ok(())
    }
}

struct Milliseconds(Duration);

impl fmt::Display for Milliseconds {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{:.2} ms", self.0.as_secs_f64() * 1e3)
    }
}

/// The callback that receives traces. See [`Options::trace`](crate::Options::trace).
#[derive(Clone)]
pub(crate) struct Tracer(pub(crate) Arc<dyn Fn(Trace) + Send + Sync>);

impl fmt::Debug for Tracer {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("Tracer")
    }
}

/// The trace of a running call. It is passed to the callback on drop, so canceled calls are reported too.
pub(crate) struct Tracing {
    tracer: Tracer,
    began: Instant,
    trace: Trace,
}

impl Tracing {
    pub(crate) fn begin(tracer: &Tracer, kind: FrameKind) -> Self {
        let trace = Trace { operation: kind.name(), took: Duration::ZERO, attempts: Vec::new() };
        Self { tracer: tracer.clone(), began: Instant::now(), trace }
    }

    /// Records an attempt that started at `began` and has just ended.
    pub(crate) fn attempted(
        &mut self,
        node_number: u32,
        began: Instant,
        steps: &[v1::TraceStep],
        failure: Option<String>,
    ) {
        self.trace.attempts.push(TraceAttempt {
            node_number,
            began: began.duration_since(self.began),
            took: began.elapsed(),
            failure,
            steps: steps.to_vec(),
        });
    }
}

impl Drop for Tracing {
    fn drop(&mut self) {
        self.trace.took = self.began.elapsed();
        (self.tracer.0)(self.trace.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trace_displays_attempts_and_stages() {
        let step = v1::TraceStep { node_number: 2, core: 1, took_us: 900, ..Default::default() };
        let stages = v1::Stages {
            queue_us: 10,
            append_us: 100,
            flush_us: 400,
            replicate_us: 300,
            ..Default::default()
        };
        let proposed = v1::TraceStep { node_number: 3, stages: Some(stages), ..step };
        let attempt = |node_number, steps, failure| TraceAttempt {
            node_number,
            began: Duration::from_micros(20),
            took: Duration::from_micros(1_000),
            failure,
            steps,
        };
        let trace = Trace {
            operation: "Put",
            took: Duration::from_micros(2_100),
            attempts: vec![
                attempt(1, Vec::new(), Some("the request timed out".to_owned())),
                attempt(2, vec![proposed, step], None),
            ],
        };
        let expected = "\
Put: 2.10 ms
  after 0.02 ms to node 1, for 1.00 ms: the request timed out
  after 0.02 ms to node 2, for 1.00 ms
    node 2, core 1: 0.90 ms
    node 3, core 1: 0.90 ms: queue 0.01 ms, append 0.10 ms, flush 0.40 ms, replicate 0.30 ms, apply 0.00 ms";
        assert_eq!(trace.to_string(), expected);
    }
}
