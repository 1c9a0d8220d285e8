// Finds the W3C trace context of a call, so that the nodes' spans join the caller's distributed trace.

/** The keys under which every copy of `@opentelemetry/api` 1.x finds the context manager, and a context's span. */
const API = Symbol.for('opentelemetry.js.api.1');
const SPAN = Symbol.for('OpenTelemetry Context Key SPAN');

interface Span {
  spanContext(): { traceId: string; spanId: string; traceFlags: number; traceState?: { serialize(): string } };
}

interface Globals {
  [API]?: { context?: { active(): { getValue(key: symbol): Span | undefined } } };
}

const SAMPLED = /^[0-9a-f]{2}-[0-9a-f]{32}-[0-9a-f]{16}-[0-9a-f][13579bdf](-[!-~]*)?$/;

/** @internal The headers of a traced call. */
export interface TraceHeaders {
  traceparent: string;
  tracestate?: string;
}

/** @internal The options that replace OpenTelemetry's active span. */
export interface TraceSource {
  traceparent?: () => string | undefined;
  tracestate?: () => string | undefined;
}

/** The context of the active span, if the program has set up OpenTelemetry. */
function activeSource(): TraceSource | undefined {
  const span = (globalThis as Globals)[API]?.context?.active().getValue(SPAN)?.spanContext();
  if (!span) return undefined;
  const traceparent = () => `00-${span.traceId}-${span.spanId}-0${span.traceFlags & 1}`;
  return { traceparent, tracestate: () => span.traceState?.serialize() };
}

/** @internal Returns the headers for a call if its `traceparent` is well-formed and its trace is sampled. */
export function traceHeaders(options: TraceSource): TraceHeaders | undefined {
  try {
    const source = options.traceparent ? options : activeSource();
    const traceparent = source?.traceparent?.();
    if (!traceparent || !SAMPLED.test(traceparent)) return undefined;
    const tracestate = source?.tracestate?.();
    return tracestate && /^[ -~]{1,4096}$/.test(tracestate) ? { traceparent, tracestate } : { traceparent };
  } catch {
    // A fault of the tracing library must not fail a call, or prevent the release of a lock.
    return undefined;
  }
}
