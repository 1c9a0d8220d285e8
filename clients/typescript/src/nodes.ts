// The addresses of the cluster, and the choice among them. All requests go to one node until it fails, or is slow
// and not ready. Latency alone moves nothing: only the cluster can tell an impaired node from a distant or busy one.

import { clock } from './clock.js';
import { ConfigurationError } from './errors.js';

const DEFAULT_PORT = 8080;

/** A response that takes this long is a reason to probe its node. */
const SLOW_MS = 50;

/** The shortest time between two probes of the current node, or of an avoided one. */
const PROBE_INTERVAL_MS = 2000;

/** The URLs whose requests leave this host without TLS. */
const EXPOSED = /^http:\/\/(?!(localhost|127(\.\d+){3}|\[::1\])(:\d+)?$)/;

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
  readonly #isReady: (node: string) => Promise<boolean>;
  /** The nodes that did not respond or were not ready. Only a probe clears one, so that no call waits to find out. */
  readonly #avoided = new Set<string>();
  readonly #probedAt = new Map<string, number>();
  /** Whether a probed address has ever responded. Behind a load balancer, the members' own addresses do not. */
  readonly #hasResponded = new Map<string, boolean>();
  #all: string[];
  #current: string;
  /** A seed is itself a member, so the client shares a network with the members. */
  #isDirect = false;

  /** `isReady` probes a node, and never rejects. */
  constructor(seeds: string[], isReady: (node: string) => Promise<boolean>) {
    // A random start spreads many clients over the nodes.
    const first = seeds[Math.floor(Math.random() * seeds.length)];
    if (first === undefined) throw new ConfigurationError('nodes must name at least one node');
    this.#seeds = this.#all = [...new Set(seeds)];
    this.#current = first;
    this.#isReady = isReady;
  }

  get all(): readonly string[] {
    return this.#all;
  }

  get current(): string {
    return this.#current;
  }

  /** The addresses that may get the token. */
  get known(): string[] {
    return this.#all.filter((node) => !this.isDoubtful(node) || this.#hasResponded.get(node));
  }

  /** The seeds, and the members that have ever responded. */
  get used(): string[] {
    return this.#all.filter((node) => this.#seeds.includes(node) || this.#hasResponded.get(node));
  }

  /** Drops what is known about the previous cluster's nodes. The next cluster has responded at `seed`. */
  forgetAllBut(seed: string): void {
    this.#current = seed;
    this.#avoided.delete(seed);
    this.#hasResponded.clear();
  }

  /** Replaces the discovered nodes. The seeds always stay. */
  learn(addresses: string[]): void {
    const insecure = this.#current.startsWith('http:');
    const members = addresses.map((address) => baseUrl(address, insecure));
    this.#all = [...new Set([...this.#seeds, ...members])];
    this.#isDirect = members.some((member) => this.#seeds.includes(member));
    for (const node of this.#hasResponded.keys()) if (!this.#all.includes(node)) this.#hasResponded.delete(node);
  }

  /** Whether an address may belong to a stranger, who would see the token. That is the case behind a tunnel. */
  isDoubtful(node: string): boolean {
    return !this.#isDirect && !this.#seeds.includes(node) && EXPOSED.test(node);
  }

  recordProbe(node: string, hasResponded: boolean): void {
    if (!this.#hasResponded.get(node)) this.#hasResponded.set(node, hasResponded);
  }

  /** Moves on from a node that could not serve a request, unless another request has already done so. */
  leave(node: string): void {
    if (node !== this.#current) return;
    this.#current = this.#next();
    this.#probeAvoided();
    // No other node is ready. If this one is not either, a slow one may still serve.
    if (this.#current === node && this.#mayProbe(node)) void this.#probe(node);
  }

  /** Moves on from a node that did not respond. */
  markDown(node: string): void {
    this.#avoided.add(node);
    this.#probedAt.set(node, clock.now());
    this.leave(node);
    if (!this.#seeds.every((seed) => this.#avoided.has(seed))) return;
    // Doubtful members are the last resort. This probe has no token, and no call waits for an address that is hidden.
    for (const member of this.#all.filter((it) => this.isDoubtful(it) && this.#mayProbe(it))) {
      void this.#probe(member).then((isReady) => this.recordProbe(member, isReady));
    }
  }

  /** Records how long a node took to respond. */
  observe(node: string, latencyMs: number): void {
    if (latencyMs >= SLOW_MS && node === this.#current && this.#mayProbe(node)) void this.#leaveIfNotReady(node);
  }

  async #leaveIfNotReady(node: string): Promise<void> {
    if ((await this.#probe(node)) || node !== this.#current) return;
    this.#probeAvoided();
    // A slow node is better than an address that this client cannot reach.
    const next = this.#next();
    if (!this.#avoided.has(next) && (await this.#probe(next)) && node === this.#current) this.#current = next;
  }

  /** The next node in turn. It is an avoided one only if all are, and never a member that this client cannot reach. */
  #next(): string {
    const after = this.#all.indexOf(this.#current) + 1;
    const isReachable = (node: string) =>
      this.#seeds.includes(node) || (this.#hasResponded.get(node) ?? !this.isDoubtful(node));
    const order = [...this.#all.slice(after), ...this.#all.slice(0, after)].filter(isReachable);
    return order.find((node) => !this.#avoided.has(node)) ?? order[0] ?? this.#current;
  }

  #probeAvoided(): void {
    for (const node of this.#all) if (this.#avoided.has(node) && this.#mayProbe(node)) void this.#probe(node);
  }

  #mayProbe(node: string): boolean {
    return this.#all.length > 1 && clock.now() - (this.#probedAt.get(node) ?? -Infinity) >= PROBE_INTERVAL_MS;
  }

  async #probe(node: string): Promise<boolean> {
    this.#probedAt.set(node, clock.now());
    const isReady = await this.#isReady(node);
    if (isReady) this.#avoided.delete(node);
    else this.#avoided.add(node);
    return isReady;
  }
}
