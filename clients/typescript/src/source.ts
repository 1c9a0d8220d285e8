// The requests that read keys, from the current state or from a snapshot. Readers and transactions share them.

import { type Call, isTransient } from './call.js';
import { type Cluster, type Reply, firstShed } from './cluster.js';
import { type Bounds, type Data, bytesOf, compare, identity, inUrl, rangeInUrl, textOf } from './data.js';
import { Entry, entryOfResult } from './entry.js';
import { KritaError, RequestError, SnapshotEnded, UnavailableError, errorOf } from './errors.js';
import { stringifyJson } from './json.js';
import { batchBody, encodeGet } from './operations.js';
import { hashTag } from './routes.js';
import type { Wire } from './transport.js';

/**
 * `linearizable` sees every write that completed before the call, and all keys at one point in time. `per_key` sees
 * those writes too, but may read each key at another time, so its loops never expire. `any` reads from any replica and
 * may be stale. `available` is linearizable if possible, and falls back to `any`.
 */
export type Consistency = 'linearizable' | 'per_key' | 'available' | 'any';

/** The result of `read`. */
export interface Read {
  entry: Entry | undefined;
  /** No quorum confirmed the read. */
  stale: boolean;
}

const KEYS_PER_REQUEST = 1000;

/** Up to this many keys are read from their leaders directly. A larger read gains little from one hop less. */
const ROUTED_KEYS_MAX = 32;

/** A node waits 3 s for an unavailable shard before it omits that shard from a snapshot. */
const OPEN_MS = 5000;
const RESTART_PAUSE_MS = 100;

/** A node then opens no automatic snapshot for a full page, or closes the one that the page reads. */
const LAST_PAGE = { prefer: 'last-page' };

type Found = Entry | undefined | KritaError;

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
  async getMany(callOf: () => Call, keys: Data[]): Promise<Found[]> {
    const [unique, { consistency = 'linearizable', snapshot }] = [distinct(keys), this.parameters];
    const needsInstant = unique.length > 1 && !snapshot && ['linearizable', 'available'].includes(consistency);
    const results = await (needsInstant ? this.#getAtOneInstant(callOf, unique) : this.#getEach(callOf, unique));
    const found = new Map(unique.map((key, index) => [identity(key), results[index]]));
    return keys.map((key) => found.get(identity(key)));
  }

  /** Reads distinct keys in a transaction of one request. */
  async getAtomically(call: Call, keys: Data[]): Promise<(Entry | undefined)[]> {
    return entriesOf(keys, keys.length === 0 ? [] : await this.#batch(call, keys, { atomic: true }));
  }

  async #getAtOneInstant(callOf: () => Call, keys: Data[]): Promise<Found[]> {
    try {
      return await this.#getInOneBatch(callOf(), keys);
    } catch (error) {
      // The keys may not fit in one request, or the values in one response.
      if (!(error instanceof RequestError)) throw error;
    }
    const sorted = keys.toSorted(compare);
    const span = { start: sorted[0], end: Uint8Array.of(...bytesOf(sorted.at(-1) as Data), 0) };
    const read = restarting(callOf, async () => {
      const { snapshot } = await openSnapshot(this.cluster, callOf(), span, { for_keys: true });
      try {
        const found = await new Source(this.cluster, { snapshot }).#getEach(callOf, keys);
        const ended = found.find((result) => result instanceof SnapshotEnded);
        if (ended) throw ended;
        return found;
      } finally {
        this.cluster.inBackground((call) => closeSnapshot(this.cluster, call, snapshot));
      }
    });
    return read.catch((error: unknown) => {
      const isOutage = error instanceof UnavailableError || error instanceof SnapshotEnded;
      if (!isOutage || this.parameters.consistency !== 'available') throw error;
      // The chunks show different points in time, so their entries must be marked as stale.
      return new Source(this.cluster, { consistency: 'any' }).#getEach(callOf, keys);
    });
  }

  /** A retry reads all keys again, because the results of two attempts show two points in time. */
  async #getInOneBatch(call: Call, keys: Data[]): Promise<Found[]> {
    let found: Found[] | undefined;
    try {
      for (;;) {
        found = foundOf(keys, await this.#batch(call, keys, {}));
        const error = found.find((result) => result instanceof RequestError) ?? found.find(isTransient);
        if (!error) return found;
        await call.backOff(error);
      }
    } catch (error) {
      // An unavailable shard fails only its own keys.
      if (found && isTransient(error)) return found;
      throw error;
    }
  }

  /** Reads distinct keys in chunks, and retries each key alone. */
  async #getEach(callOf: () => Call, unique: Data[]): Promise<Found[]> {
    const found: Found[] = [];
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
        if (result && 'found' in result) return entryOfResult(key, result);
        try {
          if (backoff) await backoff;
          return (await this.get(call, key)).entry;
        } catch (error) {
          if (call.isCanceled || !(error instanceof KritaError)) throw error;
          return error;
        }
      });
      found.push(...(await Promise.all(reads)));
    }
    return found;
  }

  async scan(
    call: Call,
    bounds: Bounds,
    options: { limit: number; cursor?: string; keys_only?: boolean; reverse?: boolean },
    isLast = false,
  ) {
    const query = { ...this.parameters, ...rangeInUrl(bounds), ...options };
    // Outside a hash tag, a range needs all shards.
    const start = bounds.prefix ?? bounds.start;
    const routingKey = this.#needsLeader && start && hashTag(bytesOf(start)) ? start : undefined;
    const request = { path: '/v1/scan', query, headers: isLast ? LAST_PAGE : undefined, routingKey };
    return (await this.cluster.send(call, { method: 'GET', ...request })).json<Wire['Page']>();
  }

  /** Sends a query for one page, or an aggregation. */
  async query<R>(call: Call, route: 'query' | 'aggregate', body: object, isLast = false): Promise<R> {
    // One request aggregates the whole range, and another attempt would start from the beginning.
    const attemptMs = route === 'aggregate' ? Infinity : undefined;
    const request = { path: `/v1/${route}`, query: this.parameters, json: stringifyJson(body), attemptMs };
    const headers = isLast ? LAST_PAGE : undefined;
    return (await this.cluster.send(call, { method: 'POST', headers, ...request })).json<R>();
  }

  get #needsLeader(): boolean {
    const { consistency = 'linearizable', snapshot = 'auto' } = this.parameters;
    return ['linearizable', 'per_key'].includes(consistency) && snapshot === 'auto';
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
  const found = foundOf(keys, results);
  const error = found.find((result) => result instanceof KritaError);
  if (error) throw error;
  return found as (Entry | undefined)[];
}

function foundOf(keys: Data[], results: Wire['Result'][]): Found[] {
  return keys.map((key, index) => {
    const result = results[index];
    if (!result) throw new KritaError('the response has too few results');
    return 'error' in result ? errorOf(result.error, textOf(key)) : entryOfResult(key, result);
  });
}

/** @internal Repeats a read whose own snapshot has ended, for one timeout after the first loss. */
export async function restarting<T>(callOf: () => Call, read: () => Promise<T>): Promise<T> {
  let sinceLoss: Call | undefined;
  for (;;) {
    try {
      return await read();
    } catch (error) {
      if (!(error instanceof SnapshotEnded) || (sinceLoss ??= callOf()).remainingMs < RESTART_PAUSE_MS) throw error;
      await sinceLoss.sleep(RESTART_PAUSE_MS);
    }
  }
}

/** @internal */
export async function openSnapshot(
  cluster: Cluster,
  call: Call,
  bounds: Bounds,
  flags?: { complete?: boolean; for_keys?: boolean },
) {
  const query = { ...rangeInUrl(bounds), ...flags };
  const reply = await cluster.send(call, { method: 'POST', path: '/v1/snapshots', query, attemptMs: OPEN_MS });
  return reply.json<Wire['OpenedSnapshot']>();
}

/** @internal */
export function closeSnapshot(cluster: Cluster, call: Call, snapshot: string): Promise<unknown> {
  return cluster.send(call, { method: 'DELETE', path: '/v1/snapshots', query: { snapshot } });
}

/** @internal Adds up the pages of a count. */
export async function countPages(read: (cursor?: string) => Promise<Wire['Count']>): Promise<number> {
  let [total, cursor]: [number, string?] = [0];
  do {
    const page: Wire['Count'] = await read(cursor);
    total += page.count;
    cursor = page.cursor ?? undefined;
  } while (cursor !== undefined);
  return total;
}

/** @internal */
export function distinct(keys: Data[]): Data[] {
  return [...new Map(keys.map((key) => [identity(key), key])).values()];
}
