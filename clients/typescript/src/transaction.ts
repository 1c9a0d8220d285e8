// The object that a transaction's function receives. It validates arguments, and rejects uses that would silently lose
// writes.

import { Aggregation, type Group, type Measures } from './aggregate.js';
import type { Attempt, TransactionScanOptions } from './attempt.js';
import { conditionFailed } from './buffer.js';
import type { Call } from './call.js';
import { cellPrefix, totalOf } from './counters.js';
import {
  type Data,
  type KeyRange,
  checked,
  checkedKey,
  checkedKeys,
  checkedRange,
  natural,
  withoutPrefix,
} from './data.js';
import type { Entry } from './entry.js';
import { type JsonOptions, stringifyJson } from './json.js';
import {
  type AddOptions,
  type AddSpreadOptions,
  type Condition,
  type Encoded,
  type Expiry,
  type ExpiryFields,
  additionOf,
  checkJobCount,
  conditionOf,
  expiryOf,
  ttlOf,
} from './operations.js';
import { checkArgument, checkOptions, warn } from './options.js';
import { Changes, type PatchOptions, type Validate, requiresKey } from './patch.js';
import { PendingCalls, missingAwait } from './pending.js';
import { RangeQuery } from './queries.js';
import { type ItemOptions, type MatchOptions, selectionOf, shapeOf } from './selection.js';

/** With a `limit`, only the first matches are protected. */
export type TransactionQueryOptions<T = unknown> = MatchOptions<T> & ItemOptions<T> & { limit?: number | undefined };

export interface GetForUpdate {
  /** First wait for an exclusive lock, so that other writers queue behind this attempt instead of conflicting. */
  forUpdate?: boolean | undefined;
}

/**
 * `draining` follows the function's return, and only lets reads finish; see `pending.ts`. Once the function is
 * `accepted`, a later use can no longer prevent the commit.
 */
type Phase = 'running' | 'draining' | 'ended' | 'accepted';

/**
 * One attempt of `transact`. Reads see its own writes, which are buffered until the commit. Conditions refer to a key
 * as it was before the transaction. It is valid only while the transaction's function runs.
 */
export class Transaction {
  readonly #attempt: Attempt;
  readonly #calls = new PendingCalls();
  readonly #validations: Promise<unknown>[] = [];
  #phase: Phase = 'running';
  #wasUsedLate = false;
  #hasLateRead = false;
  readonly #lateReadErrors: unknown[] = [];

  /** @internal */
  constructor(attempt: Attempt) {
    this.#attempt = attempt;
  }

  get(key: Data, options: GetForUpdate = {}): Promise<Entry | undefined> {
    return this.#track(async () => {
      checkOptions('t.get', options);
      return (await this.#get([key], options))[0];
    });
  }

  getJson<T = unknown>(key: Data, options: GetForUpdate & JsonOptions = {}): Promise<T | undefined> {
    return this.#track(async () => {
      checkOptions('t.get', options);
      return (await this.#get([key], options))[0]?.json<T>(options);
    });
  }

  /** Reads many keys in few round trips. */
  getMany(keys: Iterable<Data>, options: GetForUpdate = {}): Promise<(Entry | undefined)[]> {
    return this.#track(async () => {
      checkOptions('t.get', options);
      return this.#get(keys, options);
    });
  }

  /**
   * Like `get`, but the commit neither checks nor locks the key, so the transaction commits even if the value has
   * changed. Use it for data such as prices, and never to compute the key's next value.
   */
  getUnvalidated(key: Data): Promise<Entry | undefined>;
  getUnvalidated(key: Data, mistaken?: unknown): Promise<Entry | undefined> {
    return this.#track(async () => (await this.#getUnvalidated([key], mistaken))[0]);
  }

  /** Like `getUnvalidated` for many keys. */
  getManyUnvalidated(keys: Iterable<Data>): Promise<(Entry | undefined)[]>;
  getManyUnvalidated(keys: Iterable<Data>, mistaken?: unknown): Promise<(Entry | undefined)[]> {
    return this.#track(async () => this.#getUnvalidated(keys, mistaken));
  }

  /** Returns a range, of at most 100,000 keys. The transaction runs again if the range changes before the commit. */
  scan<T = unknown>(range: KeyRange, options: TransactionScanOptions = {}): Promise<Entry<T>[]> {
    return this.#track(async () => {
      checkOptions('t.scan', options);
      if (options.limit !== undefined) natural(options.limit, 'limit');
      return this.#read((attempt) => attempt.scan(withoutPrefix(checkedRange(range)), options));
    });
  }

  /** Returns up to 100,000 matches. The transaction runs again if they change before the commit. */
  query<T = unknown>(range: KeyRange, options: TransactionQueryOptions<T> = {}): Promise<Entry<T>[]> {
    return this.#track(async () => {
      checkOptions('t.query', options);
      const limit = options.limit === undefined ? Infinity : natural(options.limit, 'limit');
      return this.#query(range, options, (query) => query.items(shapeOf(options), limit));
    });
  }

  /** Counts the matches. The transaction runs again if their number changes before the commit. */
  count<T = unknown>(range: KeyRange, options: MatchOptions<T> = {}): Promise<number> {
    return this.#track(async () => {
      checkOptions('t.count', options);
      return this.#query(range, options, (query) => query.count());
    });
  }

  /** Aggregates the matches. The transaction runs again if the result changes before the commit. */
  aggregate<T = unknown>(range: KeyRange, options: MatchOptions<T> & Measures<T> = {}): Promise<Group[]> {
    return this.#track(async () => {
      checkOptions('t.aggregate', options);
      return this.#query(range, options, (query) => query.aggregate(new Aggregation(options)));
    });
  }

  put(key: Data, value: Data, options: Condition & Expiry = {}): void {
    checkOptions('t.put', options);
    this.#replace(key, checked(value, 'a value'), expiryOf(options), conditionOf(options));
  }

  putJson(key: Data, value: unknown, options: Condition & Expiry = {}): void {
    this.put(key, stringifyJson(value), options);
  }

  delete(key: Data, options: Condition = {}): void {
    checkOptions('t.delete', options);
    this.#replace(key, undefined, {}, conditionOf(options));
  }

  /** Adds to a counter. Adds do not conflict with each other, unless the transaction also reads the key. */
  add(key: Data, delta: number | bigint = 1, options: AddOptions = {}): void {
    checkOptions('t.add', options);
    checkArgument(arguments, 1, 'delta');
    const addition = additionOf(delta, options);
    this.#use('write').bufferOf(checkedKey(key)).push(addition);
  }

  /** Adds to a spread counter. Adds do not conflict. Scans and queries see the amount in the cell `KEY{~own}`. */
  addSpread(key: Data, delta: number | bigint = 1, options: AddSpreadOptions = {}): void {
    checkOptions('t.addSpread', options);
    checkArgument(arguments, 1, 'delta');
    const addition = additionOf(delta, options);
    this.#use('write').spreadAdds.push(checkedKey(key), addition);
  }

  /** Returns the total of a spread counter. It counts as a `scan` of the cells, so another add causes a retry. */
  getTotal(key: Data): Promise<bigint>;
  getTotal(key: Data, mistaken?: unknown): Promise<bigint> {
    return this.#track(async () => {
      checkOptions('t.getTotal', mistaken);
      const name = checkedKey(key);
      const cells = withoutPrefix({ prefix: cellPrefix(name) });
      return this.#read(async (attempt) => totalOf(name, await attempt.scan(cells, {})));
    });
  }

  /** Reads a key and writes it back with a patch applied. With an `Increment`, it reads the key for update. */
  patch(key: Data, patch: object, options: PatchOptions = {}): Promise<void> {
    return this.patchValidated(key, patch, undefined, options);
  }

  /** @internal Like `patch`, but validates the result before it is buffered. */
  patchValidated(key: Data, patch: object, validate?: Validate, options: PatchOptions = {}): Promise<void> {
    return this.#track(async () => {
      checkOptions('t.patch', options);
      const { ttl } = options;
      const changes = new Changes(patch);
      const expiry = ttl === undefined ? { keep_ttl: true } : { ttl: ttlOf(ttl) };
      await this.#update(key, changes.hasIncrements, (entry, valid) => {
        if (!entry && requiresKey(options)) throw conditionFailed(valid, 0);
        const text = changes.apply(valid, entry?.json({ decimals: true }));
        this.require(validate?.(text));
        this.#replace(valid, text, expiry);
      });
    });
  }

  /** Reads a key and writes it back with a new TTL in seconds. Returns `false` if it does not exist. */
  touch(key: Data, ttl: number): Promise<boolean>;
  touch(key: Data, ttl: number, mistaken?: unknown): Promise<boolean> {
    return this.#track(() => {
      checkOptions('t.touch', mistaken);
      return this.#rewrite(key, { ttl: ttlOf(ttl) });
    });
  }

  /** Like `touch`, but removes the key's deadline. */
  persist(key: Data): Promise<boolean>;
  persist(key: Data, mistaken?: unknown): Promise<boolean> {
    return this.#track(() => {
      checkOptions('t.persist', mistaken);
      return this.#rewrite(key, {});
    });
  }

  /** @internal Adds an operation on a job to the commit. */
  onJob(operation: Encoded): void {
    const { jobs } = this.#use(operation.isWrite ? 'write' : 'read');
    checkJobCount(jobs.length + 1);
    jobs.push(operation);
  }

  /** @internal Replaces an operation that was passed to `onJob`. */
  editJob(operation: Encoded, edit: Encoded): void {
    this.#use('write');
    Object.assign(operation, edit);
  }

  /** @internal Runs a read of a job. `use` gets its result before the commit. */
  readJob<T, R>(read: (call: Call) => Promise<T>, use: (result: T) => R): Promise<R> {
    return this.#track(async () => use(await this.#read((attempt) => attempt.readJob(read))));
  }

  /** @internal Runs a view's wrapper of one read, whose `await` would otherwise look like a forgotten helper. */
  wrapRead<T>(read: () => Promise<T>): Promise<T> {
    return this.#track(read);
  }

  /** @internal Makes the commit wait for an asynchronous validation, and fail with it. */
  require(validation: Promise<unknown> | undefined): void {
    if (!validation) return;
    // `run` throws the error.
    validation.catch(() => undefined);
    this.#validations.push(validation);
  }

  /** @internal Runs the transaction's function. */
  async run<T>(body: (transaction: Transaction) => T | PromiseLike<T>): Promise<T> {
    try {
      const result = await body(this);
      this.#phase = 'draining';
      const [hasWaiter] = await Promise.all([this.#calls.drain(), ...this.#validations]);
      if (this.#wasUsedLate) throw missingAwait();
      // After a successful read, its helper might have written.
      if (this.#lateReadErrors.length > 0) throw this.#lateReadErrors[0];
      if (this.#hasLateRead && hasWaiter) throw missingAwait();
      this.#calls.check();
      if (/Generator]$/.test(Object.prototype.toString.call(result))) {
        throw new TypeError('the function passed to transact() must not be a generator; nothing was written');
      }
      this.#phase = 'accepted';
      return result;
    } catch (error) {
      this.#phase = 'ended';
      throw error;
    }
  }

  /** Runs a call that must finish before the commit. */
  #track<T>(call: () => Promise<T>): Promise<T> {
    // Only a helper that is still running can start a call now.
    if (this.#phase === 'draining') {
      this.#phase = 'ended';
      this.#wasUsedLate = true;
    }
    // After the end, only an unhandled rejection can report a failure.
    return this.#phase === 'running' ? this.#calls.track(call) : call();
  }

  #get(keys: Iterable<Data>, { forUpdate = false }: GetForUpdate): Promise<(Entry | undefined)[]> {
    return this.#read((attempt) => attempt.get(checkedKeys(keys), forUpdate));
  }

  #getUnvalidated(keys: Iterable<Data>, mistaken: unknown): Promise<(Entry | undefined)[]> {
    checkOptions('t.getUnvalidated', mistaken);
    return this.#read((attempt) => attempt.getUnvalidated(checkedKeys(keys)));
  }

  #rewrite(key: Data, expiry: ExpiryFields): Promise<boolean> {
    return this.#update(key, false, (entry, valid) => {
      if (entry) this.#replace(valid, entry.bytes(), expiry);
      return entry !== undefined;
    });
  }

  /** Reads a key and calls `write` without a pause, so that concurrent updates of one key see each other. */
  async #update<T>(key: Data, forUpdate: boolean, write: (entry: Entry | undefined, key: Data) => T): Promise<T> {
    const valid = checkedKey(key);
    await this.#get([valid], { forUpdate });
    return write(this.#use('write').current(valid), valid);
  }

  #replace(key: Data, value: Data | undefined, expiry: ExpiryFields, condition: Condition = {}): void {
    this.#use('write').bufferOf(checkedKey(key)).push({ value, expiry, condition });
  }

  #query<T, R>(range: KeyRange, options: MatchOptions<T>, read: (query: RangeQuery) => Promise<R>): Promise<R> {
    const bounds = checkedRange(range);
    return this.#read((attempt) => read(new RangeQuery(attempt, withoutPrefix(bounds), selectionOf(bounds, options))));
  }

  async #read<T>(read: (attempt: Attempt) => Promise<T>): Promise<T> {
    try {
      const result = await read(this.#use('read'));
      // A read that outlasts the attempt is not validated, so its result must not be used.
      this.#use('read');
      this.#hasLateRead ||= this.#phase === 'draining';
      return result;
    } catch (error) {
      if (this.#phase === 'draining') this.#lateReadErrors.push(error);
      throw error;
    }
  }

  #use(access: 'read' | 'write'): Attempt {
    if (this.#phase === 'running' || (this.#phase === 'draining' && access === 'read')) return this.#attempt;
    if (this.#phase === 'accepted' && !this.#wasUsedLate) {
      // A helper's `catch` could hide the error.
      warn('a transaction was used after its function had returned, and may have committed without this call');
    }
    this.#wasUsedLate = true;
    throw new TypeError('cannot use a transaction after its function has returned: await all its reads inside it');
  }
}
