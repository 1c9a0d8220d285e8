// The requests that read keys, from the current state or from a snapshot. Readers and transactions share them.

import type { Call } from './call.js';
import { type Cluster, type Reply, firstShed } from './cluster.js';
import { type Bounds, type Data, bytesOf, identity, inUrl, rangeInUrl, textOf } from './data.js';
import { Entry, entryOfResult } from './entry.js';
import { KritaError, RequestError, errorOf } from './errors.js';
import { stringifyJson } from './json.js';
import { batchBody, encodeGet } from './operations.js';
import { hashTag } from './routes.js';
import type { Wire } from './transport.js';

/**
 * `linearizable` sees every write that completed before the call. `any` reads from any replica and may be stale.
 * `available` is linearizable if possible, and falls back to `any`.
 */
export type Consistency = 'linearizable' | 'available' | 'any';

/** The result of `read`. */
export interface Read {
  entry: Entry | undefined;
  /** No quorum confirmed the read. */
  stale: boolean;
}

const KEYS_PER_REQUEST = 1000;

/** Up to this many keys are read from their leaders directly. A larger read gains little from one hop less. */
const ROUTED_KEYS_MAX = 32;

/** The node that served each scan's last page. A stale scan stays there, because that replica pins its view. */
const scanNodes = new WeakMap<Bounds, string>();

/** @internal */
export class Source {
  constructor(
    readonly cluster: Cluster,
    readonly parameters: { consistency?: Consistency; snapshot?: string } = {},
  ) {}

  async get(call: Call, key: Data): Promise<Read> {
    const query = { ...this.parameters, key_encoding: 'base64url' };
    const path = `/v1/kv/${inUrl(key)}`;
    const routingKey = this.#needsLeader ? key : undefined;
    return readOf(key, await this.cluster.send(call, { method: 'GET', path, query, routingKey, accept: [404] }));
  }

  /** Returns an entry or an error for each key. `callOf` supplies the call for each chunk of keys. */
  async getMany(callOf: () => Call, keys: Data[]): Promise<(Entry | undefined | KritaError)[]> {
    const found = new Map<string, Entry | undefined | KritaError>();
    const unique = distinct(keys);
    for (let at = 0; at < unique.length; at += KEYS_PER_REQUEST) {
      const [call, chunk] = [callOf(), unique.slice(at, at + KEYS_PER_REQUEST)];
      const results =
        chunk.length === 1
          ? []
          : await this.#batchPerLeader(call, chunk).catch((error: unknown) => {
              // The values may be too large for one response.
              if (error instanceof RequestError) return [];
              throw error;
            });
      // A key that has failed is read alone, which retries it. After overload, that needs a backoff and the budget.
      const shed = firstShed(results);
      const backoff = shed && call.backOff(shed);
      const reads = chunk.map(async (key, index) => {
        const result = results[index];
        if (result && 'found' in result) return found.set(identity(key), entryOfResult(key, result));
        try {
          if (backoff) await backoff;
          return found.set(identity(key), (await this.get(call, key)).entry);
        } catch (error) {
          if (call.isCanceled || !(error instanceof KritaError)) throw error;
          return found.set(identity(key), error);
        }
      });
      await Promise.all(reads);
    }
    return keys.map((key) => found.get(identity(key)));
  }

  /** Reads keys atomically. */
  async getTogether(call: Call, keys: Data[]): Promise<(Entry | undefined)[]> {
    const unique = distinct(keys);
    const results = unique.length === 0 ? [] : await this.#batch(call, unique, { atomic: true });
    const entries = entriesOf(unique, results);
    const found = new Map(unique.map((key, index) => [identity(key), entries[index]]));
    return keys.map((key) => found.get(identity(key)));
  }

  async scan(
    call: Call,
    bounds: Bounds,
    options: { limit: number; cursor?: string; keys_only?: boolean; reverse?: boolean },
    isLast = false,
  ) {
    const query = { ...this.parameters, ...rangeInUrl(bounds), ...options };
    const staleNode = scanNodes.get(bounds);
    // Outside a hash tag, a range needs all shards.
    const start = bounds.prefix ?? bounds.start;
    const routingKey = this.#needsLeader && start && hashTag(bytesOf(start)) ? start : undefined;
    // The shards then keep no view for another page.
    const headers = isLast ? { prefer: 'last-page' } : undefined;
    const request = { path: '/v1/scan', query, headers, staleNode, routingKey };
    const reply = await this.cluster.send(call, { method: 'GET', ...request });
    scanNodes.set(bounds, reply.node);
    return reply.json<Wire['Page']>();
  }

  /** Sends a query for one page, or an aggregation. */
  async query<R>(call: Call, route: 'query' | 'aggregate', body: object): Promise<R> {
    // One request aggregates the whole range, and another attempt would start from the beginning.
    const attemptMs = route === 'aggregate' ? Infinity : undefined;
    const request = { path: `/v1/${route}`, query: this.parameters, json: stringifyJson(body), attemptMs };
    return (await this.cluster.send(call, { method: 'POST', ...request })).json<R>();
  }

  get #needsLeader(): boolean {
    return (this.parameters.consistency ?? 'linearizable') === 'linearizable' && !this.parameters.snapshot;
  }

  async #batchPerLeader(call: Call, keys: Data[]): Promise<(Wire['Result'] | undefined)[]> {
    if (!this.#needsLeader || keys.length > ROUTED_KEYS_MAX) return this.#batch(call, keys, {});
    const leaders = keys.map((key) => this.cluster.leaderOf(key));
    const batches = [...new Set(leaders)].map(async (leader) => {
      const led = keys.filter((_, index) => leaders[index] === leader);
      return [leader, await this.#batch(call, led, {})] as const;
    });
    const results = new Map(await Promise.all(batches));
    return leaders.map((leader) => results.get(leader)?.shift());
  }

  async #batch(call: Call, keys: Data[], fields: { atomic?: boolean }): Promise<Wire['Result'][]> {
    const json = batchBody(keys.map(encodeGet), fields);
    const request = { query: this.parameters, json, routingKey: this.#needsLeader ? keys[0] : undefined };
    const reply = await this.cluster.send(call, { method: 'POST', path: '/v1/batch', ...request });
    return reply.json<Wire['BatchResults']>().results;
  }
}

/** @internal Converts the response to a get or a wait. */
export function readOf(key: Data, reply: Reply): Read {
  const { head, body } = reply;
  const stale = head.header('krita-stale') === 'true';
  if (head.status === 404) {
    const { error } = reply.json<Wire['Error']>();
    if (error.name !== 'NOT_FOUND') throw errorOf(error);
    return { entry: undefined, stale };
  }
  const number = (name: string) => {
    const digits = head.header(name)?.match(/\d+/);
    return digits ? Number(digits[0]) : undefined;
  };
  const version = number('etag');
  if (version === undefined) throw new RequestError(`the response of ${reply.node} has no ETag: check the proxy`);
  const deadline = { at_ms: number('krita-expires-at-ms'), remaining_ms: number('krita-expires-in-ms') };
  return { entry: new Entry(key, body, version, deadline, stale), stale };
}

/** @internal Converts the results of gets, and throws the first error among them. */
export function entriesOf(keys: Data[], results: Wire['Result'][]): (Entry | undefined)[] {
  for (const [index, result] of results.entries()) {
    if ('error' in result) throw errorOf(result.error, textOf(keys[index] ?? ''));
  }
  return keys.map((key, index) => {
    const result = results[index];
    if (!result) throw new KritaError('the response has too few results');
    return entryOfResult(key, result);
  });
}

/** @internal */
export function distinct(keys: Data[]): Data[] {
  return [...new Map(keys.map((key) => [identity(key), key])).values()];
}
