// The highest version that any node has reported to a client. Its writes commit above it, so that watches and restores
// order them after everything that the client has seen. They also wait for the start of the client's earlier watches.

import type { Call } from './call.js';
import { DeadlineExceeded } from './errors.js';
import type { HttpResponse } from './transport.js';

const HEADER = 'krita-version-floor';

/** @internal */
export class VersionFloor {
  /** None of these rejects. */
  readonly startingWatches = new Set<Promise<unknown>>();
  #version = 0;

  /** Delays a write until no earlier watch would miss it. */
  async awaitWatches(call: Call, { method, path }: { method: string; path: string }): Promise<void> {
    // A lock that is held must not expire while a watch waits for another shard.
    if (method === 'GET' || (method === 'PUT' && path.startsWith('/v1/leases/'))) return;
    const expired = () => new DeadlineExceeded('cannot send the request: an earlier watch has not started');
    await call.race(Promise.all(this.startingWatches), { ms: call.remainingMs, expired });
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
