// The nearest node, for stale reads. Probes run in the background, and only while the client makes such reads.

import { clock } from './clock.js';

const MEASURE_INTERVAL_MS = 30_000;

/** The fastest of these counts, because any may meet a queue. */
const PROBES = 3;

/** Nodes whose latencies differ by no more than this are equally near. */
const JITTER_MS_MAX = 2;

/** @internal */
export class Nearest {
  readonly #isReady: (node: string) => Promise<boolean>;
  readonly #isMember: (node: string) => Promise<boolean>;
  readonly #latenciesMs = new Map<string, number>();
  #measuredAt = -Infinity;
  /** Spreads clients over equally near nodes. */
  readonly #preference = Math.random();

  constructor(isReady: (node: string) => Promise<boolean>, isMember: (node: string) => Promise<boolean>) {
    this.#isReady = isReady;
    this.#isMember = isMember;
  }

  /** Returns `current`, unless another of `nodes` is clearly nearer. */
  choose(nodes: readonly string[], current: string): string {
    if (nodes.length > 1 && clock.now() - this.#measuredAt >= MEASURE_INTERVAL_MS) {
      this.#measuredAt = clock.now();
      for (const node of this.#latenciesMs.keys()) if (!nodes.includes(node)) this.drop(node);
      for (const node of nodes) this.#measure(node).catch(() => this.drop(node));
    }
    const limitMs = 1.5 * Math.min(...this.#latenciesMs.values()) + JITTER_MS_MAX;
    if ((this.#latenciesMs.get(current) ?? 0) <= limitMs) return current;
    const near = nodes.filter((node) => (this.#latenciesMs.get(node) ?? Infinity) <= limitMs);
    return near[Math.floor(this.#preference * near.length)] ?? current;
  }

  /** Stops choosing a node until it has been measured again. */
  drop(node: string): void {
    this.#latenciesMs.delete(node);
  }

  async #measure(node: string): Promise<void> {
    if (!(await this.#isMember(node))) return this.drop(node);
    let fastestMs = Infinity;
    for (let probe = 0; probe < PROBES; probe++) {
      const sentAt = clock.now();
      if (!(await this.#isReady(node))) return this.drop(node);
      fastestMs = Math.min(fastestMs, clock.now() - sentAt);
    }
    this.#latenciesMs.set(node, fastestMs);
  }
}
