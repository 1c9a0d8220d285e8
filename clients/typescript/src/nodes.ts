// The addresses of the cluster, and the choice among them. All requests go to one node until it fails.

import { ConfigurationError } from './errors.js';

const DEFAULT_PORT = 8080;

/** How long a node that did not respond is skipped. */
const DOWN_MS = 5000;

/** @internal Returns the base URL of a URL, a `host:port` or a host. */
export function baseUrl(address: string, insecure = false, port = DEFAULT_PORT): string {
  let text = address;
  if (!address.includes('://')) {
    const host = /^[^[]*:.*:/.test(address) ? `[${address}]` : address;
    text = `${insecure ? 'http' : 'https'}://${/:\d+$/.test(host) ? host : `${host}:${port}`}`;
  }
  try {
    const url = new URL(text);
    if (/^https?:$/.test(url.protocol)) return url.origin + url.pathname.replace(/\/$/, '');
  } catch {
    // The error below says more.
  }
  throw new ConfigurationError(`a node must be host:port or an HTTP URL, not ${JSON.stringify(address)}`);
}

/** @internal */
export class Nodes {
  readonly #seeds: string[];
  readonly #downUntil = new Map<string, number>();
  #all: string[];
  #current: string;

  constructor(seeds: string[]) {
    // A random start spreads many clients over the nodes.
    const first = seeds[Math.floor(Math.random() * seeds.length)];
    if (first === undefined) throw new ConfigurationError('nodes must name at least one node');
    this.#seeds = this.#all = [...new Set(seeds)];
    this.#current = first;
  }

  get current(): string {
    return this.#current;
  }

  /** Replaces the discovered nodes. The seeds always stay. */
  learn(addresses: string[]): void {
    const insecure = this.#current.startsWith('http:');
    this.#all = [...new Set([...this.#seeds, ...addresses.map((address) => baseUrl(address, insecure))])];
  }

  /** Moves on from a node that could not serve a request, unless another request has already done so. */
  leave(node: string): void {
    if (node !== this.#current) return;
    const after = this.#all.indexOf(node) + 1;
    const order = [...this.#all.slice(after), ...this.#all.slice(0, after)];
    const now = performance.now();
    this.#current = order.find((other) => (this.#downUntil.get(other) ?? 0) <= now) ?? order[0] ?? node;
  }

  /** Moves on from a node that did not respond. */
  markDown(node: string): void {
    this.#downUntil.set(node, performance.now() + DOWN_MS);
    this.leave(node);
  }
}
