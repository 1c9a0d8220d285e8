//! Finds the W3C trace context of a request, so that the nodes' spans join the caller's distributed trace.

use std::fmt;
use std::future::Future;
use std::sync::Arc;

use krita_proto::trace_context::TraceContext;

tokio::task_local! {
    /// The context of the running call. `None` inside a call that is not traced.
    static CURRENT: Option<TraceContext>;
}

/// Runs `future`, and makes its requests children of the span that `traceparent` names. This takes precedence over
/// [`Options::traceparent`](crate::Options::traceparent). If the text is invalid or its trace is not sampled, the
/// requests are not traced. Tasks that `future` spawns do not inherit the context.
pub fn with_traceparent<F: Future>(traceparent: &str, future: F) -> impl Future<Output = F::Output> + use<F> {
    CURRENT.scope(parse(traceparent), future)
}

/// Like [`with_traceparent`], and also passes a W3C `tracestate`, which the nodes copy into their spans.
pub fn with_trace_context<F: Future>(
    traceparent: &str,
    tracestate: &str,
    future: F,
) -> impl Future<Output = F::Output> + use<F> {
    CURRENT.scope(parse(traceparent).map(|context| context.with_state(tracestate)), future)
}

type Callback = Arc<dyn Fn() -> Option<String> + Send + Sync>;

/// The callbacks of [`Options::traceparent`](crate::Options::traceparent) and
/// [`Options::tracestate`](crate::Options::tracestate).
#[derive(Clone, Default)]
pub(crate) struct TraceSource {
    pub(crate) traceparent: Option<Callback>,
    pub(crate) tracestate: Option<Callback>,
}

impl TraceSource {
    /// The context for a request of the running task.
    pub(crate) fn current(&self) -> Option<TraceContext> {
        CURRENT.try_with(Clone::clone).unwrap_or_else(|_| {
            let context = parse(&self.traceparent.as_ref()?()?)?;
            let state = self.tracestate.as_ref().and_then(|callback| callback());
            Some(context.with_state(&state.unwrap_or_default()))
        })
    }

    /// Passes the running task's context to a future that another task will run.
    pub(crate) fn inherit<F: Future>(&self, future: F) -> impl Future<Output = F::Output> + use<F> {
        CURRENT.scope(self.current(), future)
    }
}

impl fmt::Debug for TraceSource {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("TraceSource")
    }
}

fn parse(traceparent: &str) -> Option<TraceContext> {
    TraceContext::parse(traceparent).ok().flatten()
}
