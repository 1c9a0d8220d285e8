// Sends changes of the cluster's metadata. All attempts of a change have one ID, so that none of them can undo a later
// change.

import type { CallOptions } from './call.js';
import type { Cluster, Request } from './cluster.js';
import { Inconclusive, OutcomeUnknown, SessionRejected } from './errors.js';

/** @internal With `once`, the request is repeated only while it is certainly not applied. */
export function sendChange<T>(cluster: Cluster, options: CallOptions, request: Request, once = false): Promise<T> {
  return cluster.run(options, async (call) => {
    await cluster.ready(call);
    const [random = 0n] = crypto.getRandomValues(new BigUint64Array(1));
    let timeMs = cluster.logTimeMs;
    let isUncertain = false;
    const stamp = () => ({ 'krita-change-id': `${timeMs}-${random.toString(16)}`, prefer: 'respond-async' });
    for (;;) {
      try {
        return (await cluster.attempt(call, { ...request, untimed: true }, stamp)).json<T>();
      } catch (cause) {
        const isRejected = cause instanceof SessionRejected;
        isUncertain ||= cause instanceof Inconclusive;
        // Under a new ID, an earlier attempt could be applied too.
        if ((once && cause instanceof Inconclusive) || (isUncertain && isRejected)) {
          throw new OutcomeUnknown(`the change may have been applied: ${(cause as Error).message}`, { cause });
        }
        if (isRejected) timeMs = cause.logTimeMs;
        await call.backOff(cause);
      }
    }
  });
}
