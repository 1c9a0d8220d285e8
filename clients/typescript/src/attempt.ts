// One attempt of a transaction: what it has read, its buffered writes, and the operations that commit it.

import { BufferedWrites } from './buffer.js';
import type { Call } from './call.js';
import { clock } from './clock.js';
import type { Cluster } from './cluster.js';
import { SpreadAdds } from './counters.js';
import { type Data, bytesOf, compare, identity } from './data.js';
import { type Entry, entryOfItem } from './entry.js';
import { AccessError, KritaError, RequestError } from './errors.js';
import { type Encoded, encodeConditional } from './operations.js';
import type { KeyLock, Locked, ReadLocks, Span } from './readlocks.js';
import { Source, closeSnapshot, distinct, openSnapshot } from './source.js';
import type { Wire } from './transport.js';

/**
 * A first attempt releases its locks if a get takes longer, because the get's shard may be lost, which a node reports
 * only after its own retries. Later attempts keep their locks, so that a distant client does not starve.
 */
const LOCKED_READ_MS_MAX = 100;

/** @internal How an attempt avoids the conflict of the previous one. */
export type Strategy =
  | { kind: 'optimistic' }
  /** Queue for these locks first, and lock every further read if `locksAll`, but `skipsFilters` exempts queries. */
  | { kind: 'lock'; keys: KeyLock[]; spans: Span[]; locksAll: boolean; skipsFilters?: boolean }
  /** Start with one atomic read of these keys. */
  | { kind: 'together'; keys: Data[] }
  | { kind: 'snapshot' };

export interface TransactionScanOptions {
  keysOnly?: boolean | undefined;
  reverse?: boolean | undefined;
  /** The most items to return. Only the range up to the last of them is protected. */
  limit?: number | undefined;
}

const PAGE_ITEMS_MAX = 10_000;
const SCANNED_KEYS_MAX = 100_000;

/** @internal */
export class Attempt {
  readonly reads = new Map<string, { key: Data; entry: Entry | undefined }>();
  readonly writes = new Map<string, BufferedWrites>();
  readonly spreadAdds = new SpreadAdds((key) => this.bufferOf(key));
  readonly spans: Span[] = [];
  /** Those of the spans that a query with a filter has read. */
  readonly filtered = new Set<Span>();
  /** The operations on jobs, in the order of their calls, and `once`. They have no buffered key. */
  readonly jobs: Encoded[] = [];
  /** The errors of failed reads, which say nothing about the data. */
  readonly readErrors = new Set<unknown>();
  /** The first locks were denied as a whole, or a snapshot was. */
  wasDenied = false;
  readonly #call: Call;
  readonly #locks: ReadLocks;
  readonly #isHot: (key: Data) => boolean;
  readonly #prefetched = new Map<string, Entry | undefined>();
  readonly #rangeChecks: Encoded[] = [];
  #source: Source;
  #strategy: Strategy = { kind: 'optimistic' };
  /** The number of points in time at which the attempt has read, or more. */
  #readTimes = 0;
  #scannedKeys = 0;

  constructor(cluster: Cluster, call: Call, locks: ReadLocks, isHot: (key: Data) => boolean) {
    // The commit validates the reads, so a point in time for each would be wasted work.
    this.#source = new Source(cluster, { consistency: 'per_key' });
    this.#call = call;
    this.#locks = locks;
    this.#isHot = isHot;
  }

  get call(): Call {
    return this.#call;
  }

  /** Reads a job, which is another point in time even if it finds none. */
  readJob<T>(read: (call: Call) => Promise<T>): Promise<T> {
    if (this.#readTimes > 0) this.#readTimes++;
    return read(this.#call);
  }

  /** Whether all reads have seen one state, so that they need no validation. */
  get isConsistent(): boolean {
    return this.#readTimes <= 1 || this.#strategy.kind === 'snapshot';
  }

  /** Whether `checks` covers all reads. The scans of a snapshot cannot be validated. */
  get isCheckable(): boolean {
    return this.#strategy.kind !== 'snapshot' || this.spans.length === 0;
  }

  async begin(strategy: Strategy): Promise<void> {
    const { cluster } = this.#source;
    const prefetch = (keys: Data[], entries: Locked[]) =>
      keys.forEach((key, index) => {
        const entry = entries[index];
        if (!(entry instanceof AccessError)) this.#prefetched.set(identity(key), entry);
      });
    try {
      if (strategy.kind === 'lock' && strategy.keys.length + strategy.spans.length > 0) {
        const entries = await this.#locks.acquire(this.#call, strategy.keys, strategy.spans);
        prefetch(
          strategy.keys.map(({ key }) => key),
          entries,
        );
        this.#readTimes += strategy.keys.length;
      } else if (strategy.kind === 'together') {
        prefetch(strategy.keys, await new Source(cluster).getAtomically(this.#call, strategy.keys));
        this.#readTimes++;
      } else if (strategy.kind === 'snapshot') {
        const { snapshot } = await openSnapshot(cluster, this.#call, {});
        this.#source = new Source(cluster, { snapshot });
      }
      this.#strategy = strategy;
    } catch (error) {
      if (!(error instanceof AccessError)) throw error;
      this.wasDenied = true;
    }
  }

  /** Releases what the attempt holds. `committed` are the keys of a commit that has reached the cluster. */
  end(committed?: Data[]): void {
    const {
      cluster,
      parameters: { snapshot },
    } = this.#source;
    this.#locks.release(committed);
    if (snapshot) cluster.inBackground((call) => closeSnapshot(cluster, call, snapshot));
  }

  bufferOf(key: Data): BufferedWrites {
    const writes = this.writes.get(identity(key)) ?? new BufferedWrites(key);
    this.writes.set(identity(key), writes);
    return writes;
  }

  /** Reads keys, including the attempt's own writes. */
  async get(keys: Data[], forUpdate: boolean): Promise<(Entry | undefined)[]> {
    await this.fetch(
      keys.filter((key) => this.writes.get(identity(key))?.needsStored ?? true),
      forUpdate,
    );
    return keys.map((key) => this.current(key));
  }

  /** Like `get`, but neither locks the keys nor adds them to `reads`. */
  async getUnvalidated(keys: Data[]): Promise<(Entry | undefined)[]> {
    const isKnown = (id: string) => this.reads.has(id) || this.writes.get(id)?.needsStored === false;
    const missing = keys.filter((key) => !isKnown(identity(key)));
    const entries = await this.#getStored(missing);
    const found = new Map(missing.map((key, index) => [identity(key), entries[index]]));
    return keys.map((key) => {
      const id = identity(key);
      if (isKnown(id)) return this.current(key);
      const writes = this.writes.get(id);
      return writes ? writes.read(found.get(id)) : found.get(id);
    });
  }

  /** Returns what a read sees of a key that has been fetched or replaced. */
  current(key: Data): Entry | undefined {
    const [stored, writes] = [this.reads.get(identity(key))?.entry, this.writes.get(identity(key))];
    return writes ? writes.read(stored) : stored;
  }

  /** Adds the stored state of keys to `reads`. The first read of a key stays. */
  async fetch(keys: Data[], forUpdate = false): Promise<void> {
    const record = (some: Data[], entries: Locked[]) =>
      some.forEach((key, index) => {
        const entry = entries[index];
        if (entry instanceof AccessError || this.reads.has(identity(key))) return;
        this.reads.set(identity(key), { key, entry });
      });
    const known = keys.filter((key) => this.#prefetched.has(identity(key)));
    record(
      known,
      known.map((key) => this.#prefetched.get(identity(key))),
    );
    const unread = () => distinct(keys).filter((key) => !this.reads.has(identity(key)));

    const toLock = forUpdate
      ? distinct(keys).filter((key) => !this.#locks.holdsExclusively(key))
      : unread().filter((key) => this.#locksAll() || (this.#mayLock() && this.#isHot(key)));
    if (toLock.length > 0) {
      this.#readTimes += toLock.length;
      const entries = await this.#lock(
        toLock.map((key) => ({ key, shared: false })),
        [],
        forUpdate,
      );
      if (entries) record(toLock, entries);
    }
    const missing = unread();
    this.#readTimes += missing.length;
    record(missing, await this.#getStored(missing));
  }

  async #getStored(keys: Data[]): Promise<(Entry | undefined)[]> {
    const mayYield = this.#strategy.kind === 'optimistic' && this.#locks.token !== undefined;
    const timer = mayYield ? clock.setTimeout(() => this.#locks.release(), LOCKED_READ_MS_MAX) : undefined;
    try {
      return await this.#reading(this.#source.getMany(() => this.#call, keys).then(throwFirst));
    } finally {
      clock.clearTimeout(timer);
    }
  }

  /** Reads a range, including the attempt's own writes. */
  async scan(span: Span, { keysOnly = false, reverse = false, limit = Infinity }: TransactionScanOptions) {
    if (limit === 0 || !contains(span, span.start)) return [];
    const written = this.writtenIn(span);
    // Each of the attempt's writes may hide one stored key.
    const wanted = limit + written.length;
    const stored = await (reverse ? this.#scanLast(span, wanted, keysOnly) : this.#scanFirst(span, wanted, keysOnly));
    const own = (await this.get(written, false)).filter((entry) => entry !== undefined);
    const hidden = new Set(written.map(identity));
    const items = stored.filter((entry) => !hidden.has(identity(entry.keyData))).concat(own);
    if (own.length > 0) items.sort((a, b) => compare(a.keyData, b.keyData));
    return (reverse ? items.reverse() : items).slice(0, limit);
  }

  /** Returns the keys of a range that the attempt has written. */
  writtenIn(span: Span): Data[] {
    return [...this.writes.values()].map(({ key }) => key).filter((key) => contains(span, key));
  }

  /** Sends one request of a query on the stored keys of `span`. The commit repeats it, and compares the results. */
  async query<R extends { check_range?: Wire['CheckedRange'] }>(
    span: Span,
    route: 'query' | 'aggregate',
    body: object,
  ) {
    const { where } = body as Pick<Span, 'where'>;
    if (where !== undefined) this.filtered.add(span);
    if (!this.spans.includes(span)) await this.#protect(span, where);
    const forCheck = this.#strategy.kind !== 'snapshot';
    const reply = await this.#reading(this.#source.query<R>(this.#call, route, { ...body, for_check: forCheck }));
    this.#addCheck(span, reply.check_range);
    return reply;
  }

  /** Returns the operations that validate the reads, except those of the keys in `skipped`. */
  checks(skipped?: ReadonlyMap<string, unknown>): Encoded[] {
    const reads = [...this.reads].flatMap(([id, read]) => (skipped?.has(id) ? [] : read));
    const checks = reads.map(({ key, entry }) => encodeConditional('check', key, { ifVersion: entry?.version ?? 0 }));
    return checks.concat(this.#rangeChecks);
  }

  /** Returns the operations that apply the writes. It first reads the keys whose writes cannot be combined. */
  async writeOperations(): Promise<Encoded[]> {
    const blind = new Map<string, Encoded | undefined>();
    const written = [...this.writes].filter(([id]) => !this.spreadAdds.isOwnCell(id));
    for (const [id, writes] of written) if (!this.reads.has(id)) blind.set(id, writes.withoutReading());
    await this.fetch(written.flatMap(([id, { key }]) => (blind.has(id) && !blind.get(id) ? [key] : [])));
    return written
      .map(([id, writes]) => blind.get(id) ?? writes.after(this.reads.get(id)?.entry))
      .concat(this.jobs, this.spreadAdds.operations());
  }

  /** Reads and protects the first `wanted` keys of a range. */
  async #scanFirst(span: Span, wanted: number, keysOnly: boolean): Promise<Entry[]> {
    const covered = { ...span };
    await this.#protect(covered);
    const entries: Entry[] = [];
    let cursor: string | undefined;
    do {
      const options = { limit: Math.min(PAGE_ITEMS_MAX, wanted - entries.length), cursor, keys_only: keysOnly };
      const page = await this.#reading(this.#source.scan(this.#call, span, options));
      this.#scannedKeys += page.items.length;
      if (this.#scannedKeys > SCANNED_KEYS_MAX) {
        throw new RequestError(`a transaction must scan at most ${SCANNED_KEYS_MAX} keys: use a snapshot`);
      }
      entries.push(...page.items.map((item) => entryOfItem(item, false)));
      this.#addCheck(span, page.check_range);
      cursor = page.cursor ?? undefined;
    } while (cursor !== undefined && entries.length < wanted);
    const last = entries.at(-1);
    if (cursor !== undefined && last) covered.end = Uint8Array.of(...bytesOf(last.keyData), 0);
    return entries;
  }

  /** Reads and protects the last `wanted` keys or more. A reverse page has no check, so it only finds them. */
  async #scanLast(span: Span, wanted: number, keysOnly: boolean): Promise<Entry[]> {
    if (wanted > PAGE_ITEMS_MAX) return this.#scanFirst(span, Infinity, keysOnly);
    const options = { limit: wanted, keys_only: true, reverse: true };
    const { items, cursor } = await this.#reading(this.#source.scan(this.#call, span, options));
    const lowest = items.at(-1);
    if (cursor === null || !lowest) return this.#scanFirst(span, Infinity, keysOnly);
    const start = entryOfItem(lowest, false).keyData;
    const upper = await this.#scanFirst({ start, end: span.end }, Infinity, keysOnly);
    if (upper.length >= wanted || compare(span.start, start) === 0) return upper;
    return (await this.#scanLast({ start: span.start, end: start }, wanted - upper.length, keysOnly)).concat(upper);
  }

  /** Records that the attempt reads a range, and first locks the range if the strategy calls for that. */
  async #protect(span: Span, where?: Span['where']): Promise<void> {
    const isLocked =
      where === undefined &&
      this.#strategy.kind === 'lock' &&
      this.#strategy.spans.some((it) => compare(it.start, span.start) === 0);
    const isSkipped = this.#strategy.kind === 'lock' && this.#strategy.skipsFilters && this.filtered.has(span);
    if (this.#locksAll() && !isLocked && !isSkipped) await this.#lock([], [{ ...span, where }], false);
    this.spans.push(span);
    this.#readTimes += 2;
  }

  #addCheck({ start: key }: Span, check: Wire['CheckedRange'] | undefined): void {
    if (check)
      this.#rangeChecks.push({ key, isWrite: false, isRange: true, json: JSON.stringify({ check_range: check }) });
  }

  #mayLock(): boolean {
    return !this.wasDenied && this.#strategy.kind !== 'snapshot' && this.#strategy.kind !== 'together';
  }

  #locksAll(): boolean {
    return this.#mayLock() && this.#strategy.kind === 'lock' && this.#strategy.locksAll;
  }

  /** Returns `undefined` if the token may take none of the locks, and the caller has not asked for them. */
  async #lock(keys: KeyLock[], spans: Span[], isRequired: boolean) {
    // A locked read sees the current state, which a snapshot does not cover.
    if (this.#strategy.kind === 'snapshot') return undefined;
    try {
      const locked = this.#locks.acquire(this.#call, keys, spans);
      return await this.#reading<Locked[]>(isRequired ? locked.then(throwFirst) : locked);
    } catch (error) {
      if (isRequired || !(error instanceof AccessError)) throw error;
      return undefined;
    }
  }

  async #reading<T>(read: Promise<T>): Promise<T> {
    try {
      return await read;
    } catch (error) {
      this.readErrors.add(error);
      throw error;
    }
  }
}

function contains({ start, end }: Span, key: Data): boolean {
  return compare(key, start) >= 0 && (end.length === 0 || compare(key, end) < 0);
}

function throwFirst<T>(results: (T | KritaError)[]): T[] {
  const error = results.find((result) => result instanceof KritaError);
  if (error) throw error;
  return results as T[];
}
