// The leaders of the shards, as learned from routing hints; see docs/develop/routing.md. A route only saves a hop, so
// any doubt drops it. Requests without a leader take turns on the nodes that have passed a check.

import { clock } from './clock.js';
import { type Data, bytesOf } from './data.js';
import { baseUrl } from './nodes.js';

/** @internal XXH3-64 as 16 hexadecimal digits, which compare like the numbers. */
export type Hash = (bytes: Uint8Array) => string;

/** The shortest time between two checks of an address, and from its failure to the next check. */
const CHECK_INTERVAL_MS = 5000;

/** A response that takes this long is a reason to check its node again. */
const SLOW_MS = 50;

const POSITION = /^[0-9a-f]{16}$/;
const [OPENING_BRACE, CLOSING_BRACE] = [0x7b, 0x7d];

interface Route {
  first: string;
  last: string;
  node: string;
}

/** @internal */
export class Routes {
  readonly #loadHash: () => Promise<Hash>;
  readonly #isMember: (node: string) => Promise<boolean>;
  /** A client behind a load balancer may not reach an advertised address, and no call must wait to find that out. */
  readonly #reachable = new Set<string>();
  readonly #checkedAt = new Map<string, number>();
  /** Ascending, and without overlaps. */
  #routes: Route[] = [];
  #hash: Hash | undefined;
  #usesTags = false;
  #members: string[] = [];
  #turn = Math.floor(Math.random() * 2 ** 16);

  /** `isMember` checks that a node of this cluster is ready at an address. */
  constructor(loadHash: () => Promise<Hash>, isMember: (node: string) => Promise<boolean>) {
    this.#loadHash = loadHash;
    this.#isMember = isMember;
  }

  /** Undefined until a node has passed a check. */
  get hash(): Hash | undefined {
    return this.#hash;
  }

  /** With one member there is nothing to spread over, and a seed may be a proxy. */
  learnMembers(members: string[]): void {
    this.#members = members.length > 1 ? members : [];
    for (const node of this.#members) if (!this.#reachable.has(node)) this.#checkIfDue(node);
  }

  /** Drops what is known about the previous cluster. */
  clear(): void {
    this.#routes = [];
    this.#reachable.clear();
    this.#checkedAt.clear();
  }

  /** Returns the next member in turn. */
  next(): string | undefined {
    for (const node of this.#members) if (!this.#reachable.has(node)) this.#checkIfDue(node);
    const usable = this.#members.filter((node) => this.#reachable.has(node));
    return usable[this.#turn++ % usable.length];
  }

  /** Records how long a node took to respond. */
  observe(node: string, latencyMs: number): void {
    if (latencyMs >= SLOW_MS && this.#reachable.has(node)) this.#checkIfDue(node);
  }

  leaderOf(key: Data): string | undefined {
    if (!this.#hash) return undefined;
    const bytes = bytesOf(key);
    const position = this.#hash((this.#usesTags && hashTag(bytes)) || bytes);
    const route = this.#routes[this.#firstReaching(position)];
    return route && route.first <= position && this.#reachable.has(route.node) ? route.node : undefined;
  }

  /** Stores the `Krita-Leader` header of a response from `sender`. A malformed one is ignored. */
  learn(hint: string, sender: string): void {
    const fields = new Map(hint.split(/,\s*/).map((field) => field.split('=') as [string, string]));
    const [address = '', first = '', last = ''] = ['address', 'first', 'last'].map((name) => fields.get(name));
    const isAddress = !address.includes('/') && URL.canParse(`http://${address}`);
    if (!isAddress || !POSITION.test(first) || !POSITION.test(last) || last < first) return;
    const node = baseUrl(address, sender.startsWith('http:'));
    this.#usesTags = fields.get('hash_tags') === 'true';
    this.#routes = this.#routes.filter((route) => route.last < first || last < route.first);
    this.#routes.splice(this.#firstReaching(first), 0, { first, last, node });
    if (!this.#reachable.has(node)) this.#checkIfDue(node);
  }

  /** Stops routing to a node until it has passed another check. */
  drop(node: string): void {
    if (this.#reachable.delete(node)) this.#checkedAt.set(node, clock.now());
  }

  #checkIfDue(node: string): void {
    if (clock.now() - (this.#checkedAt.get(node) ?? -Infinity) < CHECK_INTERVAL_MS) return;
    this.#checkedAt.set(node, clock.now());
    // If the check fails, for example without WebAssembly, the nodes keep forwarding.
    this.#check(node).catch(() => undefined);
  }

  async #check(node: string): Promise<void> {
    if (!(await this.#isMember(node))) return this.drop(node);
    this.#hash ??= await this.#loadHash();
    this.#reachable.add(node);
  }

  /** The index of the first route that does not end before `position`. */
  #firstReaching(position: string): number {
    let [low, high] = [0, this.#routes.length];
    while (low < high) {
      const middle = (low + high) >> 1;
      if ((this.#routes[middle] as Route).last < position) low = middle + 1;
      else high = middle;
    }
    return low;
  }
}

/** @internal */
export function hashTag(key: Uint8Array): Uint8Array | undefined {
  const start = key.indexOf(OPENING_BRACE) + 1;
  const end = key.indexOf(CLOSING_BRACE, start);
  return start > 0 && end > start ? key.subarray(start, end) : undefined;
}
