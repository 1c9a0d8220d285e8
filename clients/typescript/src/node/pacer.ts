// Paces the new connections to one node.
//
// A TLS handshake costs Node.js about ten times the CPU time of a request. If a burst opened all its connections at
// once, a process with little CPU would finish none of them in time, and its retries would repeat that indefinitely.
// So each turn of the event loop opens only a few, and the other requests take connections as they become idle. Turns
// are short while the CPU is free, so neither a distant node nor a long poll delays new connections.

import { setImmediate } from './clock.js';

const CONNECTIONS_PER_TURN = 2;

/** @internal */
export class Pacer {
  readonly #hasIdleConnection: () => boolean;
  readonly #waiting = new Set<() => void>();
  #openedInTurn = 0;

  constructor(hasIdleConnection: () => boolean) {
    this.#hasIdleConnection = hasIdleConnection;
  }

  /** Whether a request may start now. If so, the caller must take or open its connection synchronously. */
  tryStart(): boolean {
    return this.#waiting.size === 0 && this.#admit();
  }

  /** Calls `start` in a later turn, in the order of arrival. Use it only after `tryStart` has failed. */
  enqueue(start: () => void): void {
    this.#waiting.add(start);
  }

  remove(start: () => void): void {
    this.#waiting.delete(start);
  }

  #admit(): boolean {
    if (this.#hasIdleConnection()) return true;
    if (this.#openedInTurn === CONNECTIONS_PER_TURN) return false;
    // A request waits only if this turn has opened a connection, so the next turn is always scheduled for it.
    if (this.#openedInTurn++ === 0) setImmediate(() => this.#nextTurn());
    return true;
  }

  #nextTurn(): void {
    this.#openedInTurn = 0;
    for (const start of this.#waiting) {
      if (!this.#admit()) return;
      this.#waiting.delete(start);
      start();
    }
  }
}
