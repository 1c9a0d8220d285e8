// The highest version that any node has reported to a client. Its writes commit above it, so that watches and restores
// order them after everything that the client has seen. They also wait for the start of the client's earlier watches.

import type { Call } from './call.js';
import { type Bounds, type Data, bytesOf, compare } from './data.js';
import { DeadlineExceeded } from './errors.js';
import type { HttpResponse } from './transport.js';

const HEADER = 'krita-version-floor';

/** @internal */
export class VersionFloor {
  /** The range of each watch that is starting. None of the promises rejects. */
  readonly startingWatches = new Map<Promise<unknown>, Bounds>();
  #version = 0;

  /** Returns the starts of the watches that would miss a write to any of these keys or ranges. */
  watchesOf(written: (Data | Bounds)[]): Promise<unknown>[] {
    const watches = [...this.startingWatches].filter(([, range]) => written.some((it) => overlaps(range, it)));
    return watches.map(([start]) => start);
  }

  /** Delays a write until no earlier watch would miss it. */
  async awaitWatches(call: Call, written: (Data | Bounds)[]): Promise<void> {
    const expired = () => new DeadlineExceeded('cannot send the write: an earlier watch of its key has not started');
    const starts = this.watchesOf(written);
    if (starts.length > 0) await call.race(Promise.all(starts), { ms: call.remainingMs, expired });
  }

  observe(version: number): void {
    if (version > this.#version) this.#version = version;
  }

  /** Adds the floor to a request, and returns it. A read sends 0, which only asks for the node's report. */
  attach(method: string, headers: Record<string, string>): number {
    const sent = method === 'GET' ? 0 : this.#version;
    headers[HEADER] = String(sent);
    return sent;
  }

  /** Records the report in a response. A proxy's response has none. */
  learn(response: HttpResponse, sent: number): void {
    const reported = Number(response.header(HEADER));
    if (!Number.isSafeInteger(reported) || reported <= 0) return;
    // A lower report refutes the floor: it stems from another cluster, and would hide all real versions.
    if (sent === this.#version) this.#version = reported;
    else this.observe(reported);
  }
}

function overlaps(range: Bounds, other: Data | Bounds): boolean {
  if (typeof other === 'string' || other instanceof Uint8Array) {
    const { prefix = '', start = '', end = '' } = range;
    const hasPrefix = compare(bytesOf(other).subarray(0, bytesOf(prefix).length), prefix) === 0;
    return hasPrefix && compare(other, start) >= 0 && (end.length === 0 || compare(other, end) < 0);
  }
  // The first key that two ranges share is one of their lower bounds.
  const bounds = [range.prefix, range.start, other.prefix, other.start];
  return bounds.some((key = '') => overlaps(range, key) && overlaps(other, key));
}
