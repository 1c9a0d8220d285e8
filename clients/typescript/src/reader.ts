// The read methods that a client and a snapshot have in common.

import { Aggregation, type Group, type Measures } from './aggregate.js';
import type { Call, CallOptions } from './call.js';
import type { Cluster } from './cluster.js';
import { type Data, type KeyRange, checkedKey, checkedKeys, checkedRange, natural, rangeInUrl } from './data.js';
import { type Entry, entryOfItem } from './entry.js';
import { allOrThrow } from './errors.js';
import type { JsonOptions } from './json.js';
import { checkArgument, checkOptions } from './options.js';
import { type Loop, type PageRequest, type PagingOptions, Query, Results, type Scan } from './paging.js';
import { type ItemOptions, type MatchOptions, selectionOf, shapeOf } from './selection.js';
import { type Consistency, Source, closeSnapshot, countPages, restarting } from './source.js';
import type { Wire } from './transport.js';

export interface ReadOptions extends CallOptions {
  /** Default: `linearizable`. */
  consistency?: Consistency | undefined;
}

/** `timeout` applies to each page. */
export interface ScanOptions extends ReadOptions, PagingOptions {
  /** Do not fetch the values. */
  keysOnly?: boolean | undefined;
  /** Iterate in descending order. */
  reverse?: boolean | undefined;
}

export type QueryOptions<T = unknown> = ReadOptions & PagingOptions & MatchOptions<T> & ItemOptions<T>;

/** `timeout` covers the whole range. */
export type AggregateOptions<T = unknown> = ReadOptions & MatchOptions<T> & Measures<T>;

/** Reads keys and ranges. A range is a prefix, or an object with `start` and `end`. */
export abstract class Reader {
  readonly #cluster: Cluster;
  readonly #snapshot: { token: string; ended: AbortSignal } | undefined;

  /** @internal */
  constructor(cluster: Cluster, snapshot?: { token: string; ended: AbortSignal }) {
    this.#cluster = cluster;
    this.#snapshot = snapshot;
  }

  /** Returns a key's entry, or `undefined` if the key does not exist. */
  async get(key: Data, options: ReadOptions = {}): Promise<Entry | undefined> {
    checkOptions('get', options);
    const valid = checkedKey(key);
    return (await this.#run(options, (call, source) => source.get(call, valid))).entry;
  }

  /** Returns a key's value parsed as JSON, or `undefined` if the key does not exist. `T` is not checked. */
  async getJson<T = unknown>(key: Data, options: ReadOptions & JsonOptions = {}): Promise<T | undefined> {
    return (await this.get(key, options))?.json<T>(options);
  }

  /**
   * Reads any number of keys at one point in time. `timeout` applies to each chunk of keys.
   * @throws ManyFailed if some of the reads failed.
   */
  async getMany(keys: Iterable<Data>, options: ReadOptions = {}): Promise<(Entry | undefined)[]> {
    checkOptions('get', options);
    const valid = checkedKeys(keys);
    return allOrThrow(await this.#run(options, (call, source) => source.getMany(() => call.renewed(), valid)));
  }

  /** Iterates over a range in key order, at one point in time and in bounded memory. */
  scan<T = unknown>(range: KeyRange = '', options: ScanOptions = {}): Scan<T> {
    checkOptions('scan', options);
    checkArgument(arguments, 0, 'a range');
    const bounds = checkedRange(range);
    const flags = { keys_only: options.keysOnly, reverse: options.reverse };
    const read = async ({ isLast, snapshot, ...position }: PageRequest) => {
      const request = { ...flags, ...position };
      const page = await this.#run(options, (call, source) => source.scan(call, bounds, request, isLast), snapshot);
      return {
        opened: page.snapshot,
        items: page.items.map((item) => entryOfItem<T>(item, page.stale ?? false)),
        cursor: page.cursor ?? undefined,
        versions: page.versions.map(({ shard, applied_index, newer, stale }) => ({
          slice: shard,
          appliedIndex: applied_index,
          newer,
          stale,
        })),
      };
    };
    return new Results(read, this.#loop(options));
  }

  /** Iterates over the keys of a range as text. For binary keys, use `scan` with `keysOnly`. */
  keys(range: KeyRange = '', options: Omit<ScanOptions, 'keysOnly'> = {}): Results<string> {
    checkOptions('keys', options);
    checkArgument(arguments, 0, 'a range');
    const bounds = checkedRange(range);
    const read = async ({ isLast, snapshot, ...position }: PageRequest) => {
      const request = { keys_only: true, reverse: options.reverse, ...position };
      const page = await this.#run(options, (call, source) => source.scan(call, bounds, request, isLast), snapshot);
      const items = page.items.map((item) => entryOfItem(item, false).key);
      return { opened: page.snapshot, items, cursor: page.cursor ?? undefined };
    };
    return new Results(read, this.#loop(options));
  }

  /** Filters the JSON values of a range on the servers. `T` types the fields of the filter and `json()`. */
  query<T = unknown>(range: KeyRange = '', options: QueryOptions<T> = {}): Query<T> {
    checkOptions('query', options);
    checkArgument(arguments, 0, 'a range');
    const body = { ...selectionOf(checkedRange(range), options), ...shapeOf(options) };
    const reader = (checkTypes: boolean) => async (request: PageRequest) => {
      const { isLast, snapshot, ...position } = request;
      const json = { ...body, ...position, check_types: checkTypes || undefined };
      const send = (call: Call, source: Source) => source.query<Wire['QueryPage']>(call, 'query', json, isLast);
      const page = await this.#run(options, send, snapshot);
      const { explain, stale } = page;
      return {
        opened: page.snapshot,
        items: page.items.map((item) => entryOfItem<T>(item, stale)),
        cursor: page.cursor ?? undefined,
        explanation: {
          index: explain.index ?? undefined,
          examined: explain.examined,
          shardsScanned: explain.shards_scanned,
          stale,
          plan: explain.plan ?? undefined,
          suggestedIndex: explain.suggested_index ?? undefined,
          typeMismatch: explain.type_mismatch ?? undefined,
        },
      };
    };
    return new Query(reader, this.#loop(options));
  }

  /** Counts the keys of a range, or those that match `where`. `timeout` applies to each of its requests. */
  async count<T = unknown>(range: KeyRange = '', options: ReadOptions & MatchOptions<T> = {}): Promise<number> {
    checkOptions('count', options);
    checkArgument(arguments, 0, 'a range');
    const bounds = checkedRange(range);
    const selection = selectionOf(bounds, options);
    const isPlain = selection.where === undefined && selection.index === undefined;
    const read = (cursor?: string) =>
      this.#run(options, async (call, source) => {
        if (!isPlain) return source.query<Wire['Count']>(call, 'query', { ...selection, count: true, cursor });
        const query = { ...source.parameters, ...rangeInUrl(bounds), cursor };
        return (await this.#cluster.send(call, { method: 'GET', path: '/v1/count', query })).json<Wire['Count']>();
      });
    return this.#restarting(options, () => countPages(read));
  }

  /** Computes exact counts, sums, minimums, maximums and averages. Without `groupBy`, there is exactly one group. */
  async aggregate<T = unknown>(range: KeyRange = '', options: AggregateOptions<T> = {}): Promise<Group[]> {
    checkOptions('aggregate', options);
    checkArgument(arguments, 0, 'a range');
    const aggregation = new Aggregation(options);
    const body = { ...selectionOf(checkedRange(range), options), ...aggregation.toWire() };
    const result = await this.#run(options, (call, source) =>
      source.query<Wire['Aggregates']>(call, 'aggregate', body),
    );
    return aggregation.fromWire(result.groups);
  }

  #loop(options: ReadOptions & PagingOptions): Loop {
    const { limit, pageItems, cursor } = options;
    return {
      limit: limit === undefined ? undefined : natural(limit, 'limit'),
      pageItems: pageItems === undefined ? undefined : natural(pageItems, 'pageItems'),
      cursor,
      release: (snapshot) => this.#cluster.inBackground((call) => closeSnapshot(this.#cluster, call, snapshot)),
      restarting: (read) => this.#restarting(options, read),
    };
  }

  #restarting<T>(options: ReadOptions, read: () => Promise<T>): Promise<T> {
    return this.#snapshot ? read() : this.#run(options, (call) => restarting(() => call.renewed(), read));
  }

  /** `automatic` is the snapshot of a loop, which an explicit one replaces. */
  async #run<T>(
    options: ReadOptions,
    body: (call: Call, source: Source) => Promise<T>,
    automatic?: string,
  ): Promise<T> {
    const snapshot = this.#snapshot;
    snapshot?.ended.throwIfAborted();
    const source = new Source(
      this.#cluster,
      snapshot ? { snapshot: snapshot.token } : { consistency: options.consistency, snapshot: automatic },
    );
    return this.#cluster.run(options, (call) => body(call, source), ...(snapshot ? [snapshot.ended] : []));
  }
}
