// A program for tests/tests/processes/traces.rs. It makes concurrent puts in traces 1 and 2, and one in the unsampled
// trace 3, with OpenTelemetry's global context. Then it makes a get in trace 4, with the option. The parent is span 7.

import { AsyncLocalStorage } from 'node:async_hooks';

import { Krita } from 'kritaclient';

const traceId = (trace: number) => String(trace).padStart(32, '0');
const spanId = '7'.padStart(16, '0');

// What the OpenTelemetry SDK registers.
const contexts = new AsyncLocalStorage<Map<symbol, unknown>>();
const context = { active: () => ({ getValue: (key: symbol) => contexts.getStore()?.get(key) }) };
Object.assign(globalThis, { [Symbol.for('opentelemetry.js.api.1')]: { context } });

const db = await new Krita().connect();
await Promise.all(
  [1, 2, 3].map((trace) => {
    const [traceFlags, traceState] = [trace === 3 ? 0 : 1, { serialize: () => 'a=1,b=2' }];
    const span = { spanContext: () => ({ traceId: traceId(trace), spanId, traceFlags, traceState }) };
    const active = new Map([[Symbol.for('OpenTelemetry Context Key SPAN'), span]]);
    return contexts.run(active, () => db.put(`key/${trace}`, 'value'));
  }),
);
const explicit = new Krita({ traceparent: () => `00-${traceId(4)}-${spanId}-01`, tracestate: () => 'a=1,b=2' });
await explicit.get('key/1');
await Promise.all([db.close(), explicit.close()]);
