// Scans and queries as async iterables, and changes in pages. Each page is a call of its own. The first page of a loop
// opens a snapshot if others follow, and the last closes it. Cursors are stateless.

import type { CallOptions } from './call.js';
import { clock } from './clock.js';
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

/** @internal */
export interface PageRequest {
  cursor: string | undefined;
  limit: number;
  /** The caller stops after a page that has `limit` items. */
  isLast: boolean;
  /** The token of the loop's snapshot, or `auto`. */
  snapshot: string;
}

/** @internal Returns a page, and the token of the snapshot that it has opened. */
export type ReadPage<P> = (request: PageRequest) => Promise<P & { opened: string | undefined }>;

/** @internal What a loop needs from its reader. */
export interface Loop extends PagingOptions {
  release(snapshot: string): void;
  /** Repeats `read` if its snapshot ends. */
  restarting<T>(read: () => Promise<T>): Promise<T>;
}

/** A loop that spends longer on the items of one page reads its snapshot, so that it does not expire. */
const TOUCH_MS = 1000;
const PAGE_ITEMS_DEFAULT = 1000;
const PAGE_ITEMS_MAX = 10_000;

/**
 * The items of a scan or a query. Pages are fetched on demand, and each iteration starts from the beginning. By default
 * an iteration reads one point in time, or throws `SnapshotEnded`. `toArray` and `toPage` then start again.
 */
export class Results<T, P extends Page<T> = Page<T>> implements AsyncIterable<T> {
  readonly #read: ReadPage<P>;
  readonly #loop: Loop;

  /** @internal */
  constructor(read: ReadPage<P>, loop: Loop) {
    this.#read = read;
    this.#loop = loop;
  }

  async *[Symbol.asyncIterator](): AsyncGenerator<T, void> {
    for await (const { page, touch } of this.#pages()) {
      let readAt = clock.now();
      for (const item of page.items) {
        if (touch && clock.now() - readAt > TOUCH_MS) readAt = await touch().then(() => clock.now());
        yield item;
      }
    }
  }

  /** Iterates over the pages as the cluster returns them. */
  async *pages(): AsyncGenerator<P, void> {
    for await (const { page } of this.#pages()) yield page;
  }

  async *#pages(): AsyncGenerator<{ page: P; touch: (() => Promise<unknown>) | undefined }, void> {
    const pageItems = Math.min(this.#loop.pageItems || PAGE_ITEMS_DEFAULT, PAGE_ITEMS_MAX);
    let { limit: remaining = Infinity, cursor } = this.#loop;
    let held: string | undefined;
    const read = (limit: number, isLast: boolean) => this.#read({ cursor, limit, isLast, snapshot: held ?? 'auto' });
    try {
      while (remaining > 0) {
        const { opened, ...rest } = await read(Math.min(remaining, pageItems), remaining <= pageItems);
        const page = rest as unknown as P;
        remaining = page.cursor === undefined ? 0 : remaining - page.items.length;
        held = remaining > 0 ? (opened ?? held) : undefined;
        // A touch reads this page's first item again. More items follow it, so that never closes the snapshot.
        yield { page, touch: held ? () => read(1, false) : undefined };
        cursor = page.cursor;
      }
    } finally {
      if (held) this.#loop.release(held);
    }
  }

  /** Reads all items, up to `limit`. */
  async toArray(): Promise<T[]> {
    return (await this.toPage()).items;
  }

  /** Reads all items up to `limit`, and the cursor that continues after them. */
  toPage(): Promise<Page<T>> {
    return this.#loop.restarting(async () => {
      const all: Page<T> = { items: [], cursor: this.#loop.cursor };
      for await (const { items, cursor } of this.pages()) {
        all.items.push(...items);
        all.cursor = cursor;
      }
      return all;
    });
  }
}

export interface ScanPage<T = unknown> extends Page<Entry<T>> {
  /** One entry for all shards. With `newer`, earlier pages may show an earlier point in time. */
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
  constructor(reader: (checkTypes: boolean) => ReadPage<QueryPage<T>>, loop: Loop) {
    super(reader(false), loop);
    this.#explained = new Results(reader(true), loop);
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
