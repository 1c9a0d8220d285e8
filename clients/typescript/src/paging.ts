// Scans and queries as async iterables, and changes in pages. A cursor is all their state, so each page is a call of its own.

import type { CallOptions } from './call.js';
import type { Cluster, Request } from './cluster.js';
import type { Entry } from './entry.js';

/** Consecutive items. There may be none, because the work for one page is bounded. */
export interface Page<T> {
  items: T[];
  /** Pass it to the same scan or query as `cursor` to continue after this page. `undefined` at the end. */
  cursor: string | undefined;
}

/** How the cluster has executed a query. */
export interface Explanation {
  /** The index that was used, if any. */
  index: string | undefined;
  /** The number of keys and index entries that the shards examined. */
  examined: number;
  /** The most shards that read a page key by key, without an index. */
  shardsScanned: number;
  /** No quorum confirmed the read of some shard. */
  stale: boolean;
  /** How the shards found the matches, and why that way. The text is for people. */
  plan: string | undefined;
  /** A `kritactl` command that creates an index with which the query would examine fewer keys. */
  suggestedIndex: string | undefined;
  /** Set if nothing matches, and the filter compares a field with a constant of another type than its values. */
  typeMismatch: string | undefined;
}

export interface PagingOptions {
  /** The most items to return. */
  limit?: number | undefined;
  /** The most items in one page. Default: 1,000. */
  pageItems?: number | undefined;
  /** Continue after the page that returned this cursor. */
  cursor?: string | undefined;
}

/** @internal Reads the page after `cursor`. With `isLast`, the caller stops after a page that has `limit` items. */
export type ReadPage<P> = (cursor: string | undefined, limit: number, isLast: boolean) => Promise<P>;

const PAGE_ITEMS_DEFAULT = 1000;
const PAGE_ITEMS_MAX = 10_000;

/** The items of a scan or a query. Pages are fetched on demand, and each iteration starts from the beginning. */
export class Results<T, P extends Page<T> = Page<T>> implements AsyncIterable<T> {
  readonly #read: ReadPage<P>;
  readonly #options: PagingOptions;

  /** @internal */
  constructor(read: ReadPage<P>, options: PagingOptions) {
    this.#read = read;
    this.#options = options;
  }

  async *[Symbol.asyncIterator](): AsyncGenerator<T, void> {
    for await (const page of this.#pages(false)) yield* page.items;
  }

  /** Iterates over the pages as the cluster returns them. */
  pages(): AsyncGenerator<P, void> {
    return this.#pages(true);
  }

  async *#pages(returnsCursor: boolean): AsyncGenerator<P, void> {
    const pageItems = Math.min(this.#options.pageItems || PAGE_ITEMS_DEFAULT, PAGE_ITEMS_MAX);
    let { limit: remaining = Infinity, cursor } = this.#options;
    while (remaining > 0) {
      const page = await this.#read(cursor, Math.min(remaining, pageItems), !returnsCursor && remaining <= pageItems);
      remaining -= page.items.length;
      cursor = page.cursor;
      yield page;
      if (cursor === undefined) return;
    }
  }

  /** Reads all items, up to `limit`. */
  async toArray(): Promise<T[]> {
    const all: T[] = [];
    for await (const { items } of this.#pages(false)) all.push(...items);
    return all;
  }

  /** Reads all items up to `limit`, and the cursor that continues after them. */
  async toPage(): Promise<Page<T>> {
    const all: Page<T> = { items: [], cursor: this.#options.cursor };
    for await (const { items, cursor } of this.pages()) {
      all.items.push(...items);
      all.cursor = cursor;
    }
    return all;
  }
}

export interface ScanPage<T = unknown> extends Page<Entry<T>> {
  /** The state that was read in each part of the hash ring, and whether the scan has switched to a `newer` one. */
  versions: { slice: number; appliedIndex: number; newer: boolean; stale: boolean }[];
}

export interface QueryPage<T = unknown> extends Page<Entry<T>> {
  explanation: Explanation;
}

export type Scan<T = unknown> = Results<Entry<T>, ScanPage<T>>;

/** The matches of a query. */
export class Query<T = unknown> extends Results<Entry<T>, QueryPage<T>> {
  readonly #explained: Results<Entry<T>, QueryPage<T>>;

  /** @internal `reader` returns a function that reads pages, and that also looks for type mismatches if asked to. */
  constructor(reader: (checkTypes: boolean) => ReadPage<QueryPage<T>>, options: PagingOptions) {
    super(reader(false), options);
    this.#explained = new Results(reader(true), options);
  }

  /** Runs the query, and returns its plan, the work that it did, and advice. */
  async explain(): Promise<Explanation> {
    const texts = { index: undefined, plan: undefined, suggestedIndex: undefined, typeMismatch: undefined };
    const total: Explanation = { ...texts, examined: 0, shardsScanned: 0, stale: false };
    let hasMatches = false;
    for await (const { items, explanation } of this.#explained.pages()) {
      for (const name of Object.keys(texts) as (keyof typeof texts)[]) total[name] ??= explanation[name];
      total.examined += explanation.examined;
      total.shardsScanned = Math.max(total.shardsScanned, explanation.shardsScanned);
      total.stale ||= explanation.stale;
      hasMatches ||= items.length > 0;
    }
    return hasMatches ? { ...total, typeMismatch: undefined } : total;
  }
}

/**
 * @internal Sends one request of a range delete, or of a change of a queue. The first, which has no `cursor`, only
 * fixes what the change affects, so that no late attempt includes later writes.
 */
export function fetchChange<T>(cluster: Cluster, options: CallOptions, request: Request, cursor = 'start'): Promise<T> {
  return cluster.fetch<T>(options, { ...request, query: { ...request.query, cursor } });
}
