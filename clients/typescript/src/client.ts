// The client's methods. The entry points for Node.js and for browsers add how it connects.

import './dispose.js';

import { Admin } from './admin.js';
import type { Call, CallOptions } from './call.js';
import { clock } from './clock.js';
import { Cluster, type Settings } from './cluster.js';
import { Coalescer, SHARED_VALUE_BYTES_MAX } from './coalescing.js';
import { totalRequest } from './counters.js';
import { type Data, type KeyRange, checked, checkedKey, checkedRange, inUrl, natural, rangeInUrl } from './data.js';
import { type Entry, entryOfResult } from './entry.js';
import { KritaError, ManyFailed, OutcomeUnknown, RequestError, allOrThrow, throwPartial } from './errors.js';
import { type IdempotencyKey, type Idempotent, Marker } from './idempotency.js';
import { Indexes } from './indexes.js';
import { stringifyJson } from './json.js';
import { type Lock, type LockOptions, acquire } from './lock.js';
import {
  type AddOptions,
  type AddSpreadOptions,
  type Condition,
  type Encoded,
  type Expiry,
  type Operation,
  type Success,
  conditionOf,
  encode,
  encodeGet,
  encodePut,
  expiryOf,
  isConditional,
  resultOf,
  successOf,
} from './operations.js';
import { checkArgument, checkOptions, warn } from './options.js';
import { fetchChange } from './paging.js';
import { Changes, type PatchOptions, type Validate } from './patch.js';
import { Patcher } from './patcher.js';
import { Putter, versionOf } from './putter.js';
import { Queue, type QueueInfo, listQueues } from './queue.js';
import { type ReadOptions, Reader } from './reader.js';
import { Snapshot, type SnapshotOptions } from './snapshot.js';
import { type Read, Source, openSnapshot, readOf } from './source.js';
import type { Transaction } from './transaction.js';
import { type TransactOptions, Transactor } from './transactor.js';
import type { Fetch, Wire } from './transport.js';
import { Typed, type TypedOptions } from './typed.js';
import { Watch, type WatchOptions } from './watch.js';
import { type Handler, type WorkOptions, work } from './worker.js';
import { Writer } from './writer.js';

/** How to reach a cluster. On Node.js, the environment and the profile supply what is missing. */
export interface ClientOptions {
  /** Nodes as `host:port` or as URLs. One is enough if the others can be discovered. */
  nodes?: string | readonly string[] | undefined;
  /** One node's host, instead of `nodes`. */
  host?: string | undefined;
  /** The port of a node that has none. Default: 8080. */
  port?: number | undefined;
  token?: string | undefined;
  /** Node.js only: a file with the token, which is read again after a rotation. */
  tokenFile?: string | undefined;
  /** Returns the token, at first and whenever a node rejects it. A failure counts as an outage, and is retried. */
  tokenCallback?: (() => string | PromiseLike<string>) | undefined;
  /** Reject any cluster with another name. */
  clusterName?: string | undefined;
  /** Connect without TLS. */
  insecure?: boolean | undefined;
  /** The time limit of each call in seconds, including retries. Default: 10. */
  timeout?: number | undefined;
  /** Also use the addresses that the nodes advertise. Default: true on Node.js, false in browsers. */
  discover?: boolean | undefined;
  /** Send concurrent gets, and concurrent puts without conditions, in shared requests. Default: true. */
  coalesce?: boolean | undefined;
  /** Has no effect. An unknown or undefined option is always an error. */
  strict?: boolean | undefined;
  /** Returns the W3C `traceparent` for a call. Default: that of the active OpenTelemetry span, if there is one. */
  traceparent?: (() => string | undefined) | undefined;
  /** Returns the W3C `tracestate` that belongs to the result of `traceparent`. */
  tracestate?: (() => string | undefined) | undefined;
  /** Send requests with this function. It must trust the cluster's CA by itself. */
  fetch?: Fetch | undefined;
  /** Node.js only: the path of `ca.crt`, its directory, or PEM text. */
  ca?: string | undefined;
  /** Node.js only: the directory of `kritad demo` or `kritad init`, or a profile's name. Default: the current one. */
  profile?: string | undefined;
}

export type PutOptions = Condition & Expiry & Idempotent & CallOptions;

/**
 * A client of a Krita cluster. Share one in the whole program. It connects on its first call, fails over between nodes,
 * and retries without applying a write twice. All durations are in seconds.
 */
export abstract class Client extends Reader implements AsyncDisposable {
  readonly indexes: Indexes;
  readonly admin: Admin;
  readonly #cluster: Cluster;
  readonly #writer: Writer;
  readonly #transactor: Transactor;
  readonly #patcher: Patcher;
  readonly #putter: Putter;
  readonly #shared: { gets: Coalescer; puts: Coalescer } | undefined;

  /** @internal */
  constructor(settings: Settings) {
    const cluster = new Cluster(settings);
    super(cluster);
    const writer = new Writer(cluster);
    this.#cluster = cluster;
    this.#writer = writer;
    this.#transactor = new Transactor(cluster, writer);
    this.#patcher = new Patcher(cluster, writer);
    this.#putter = new Putter(cluster, writer);
    this.indexes = new Indexes(cluster);
    this.admin = new Admin(cluster);
    if (settings.coalesce ?? true) {
      this.#shared = { gets: new Coalescer(cluster, writer), puts: new Coalescer(cluster, writer) };
    }
  }

  /** Waits until a node responds. It is optional, and reports a wrong configuration early. */
  async connect(options: CallOptions = {}): Promise<this> {
    checkOptions('this call', options);
    await this.#cluster.run(options, (call) => this.#cluster.ready(call));
    return this;
  }

  override async get(key: Data, options: ReadOptions = {}): Promise<Entry | undefined> {
    return (await this.read(key, options)).entry;
  }

  /** Like `get`, but also reports whether the absence of a key may be stale. */
  async read(key: Data, options: ReadOptions = {}): Promise<Read> {
    checkOptions('get', options);
    const [valid, { consistency }] = [checkedKey(key), options];
    return this.#cluster.run(options, async (call) => {
      const shared = consistency === undefined ? await this.#shared?.gets.submit(call, encodeGet(valid)) : undefined;
      if (shared) return { entry: entryOfResult(valid, shared), stale: 'stale' in shared };
      return new Source(this.#cluster, { consistency }).get(call, valid);
    });
  }

  /** Like `getMany`, but throws the error of a failed read instead of `ManyFailed`. */
  getTogether(keys: Iterable<Data>, options?: ReadOptions): Promise<(Entry | undefined)[]> {
    return this.getMany(keys, options).catch((error: unknown) => {
      throw error instanceof ManyFailed ? error.cause : error;
    });
  }

  /**
   * Sets a key's value and returns its new version. On return, the write is durable on a majority of replicas.
   * With an `idempotencyKey`, the version takes another read, and is 0 if that fails.
   * @throws ConditionFailed if the condition did not hold.
   * @throws OutcomeUnknown if the write may have been applied, or may still be; see `resolve`.
   */
  async put(key: Data, value: Data, options: PutOptions = {}): Promise<number> {
    checkOptions('put', options);
    const marker = Marker.of(this.#cluster, options, [{ ...options, op: 'put', key, value }]);
    const [validKey, validValue] = [checkedKey(key), checked(value, 'a value')];
    const [condition, expiry] = [conditionOf(options), expiryOf(options)];
    return this.#cluster.run(options, async (call) => {
      if (marker) return this.#writeOnce(call, encodePut(validKey, validValue, condition, expiry), marker);
      if (!isConditional(condition) && validValue.length <= SHARED_VALUE_BYTES_MAX) {
        const shared = await this.#shared?.puts.submit(call, encodePut(validKey, validValue, condition, expiry));
        if (shared) return versionOf(shared);
      }
      return this.#putter.alone(call, validKey, validValue, condition, expiry);
    });
  }

  /** Like `put`, but stores the value as JSON. A `bigint` and a `Decimal` are stored exactly, as numbers. */
  async putJson(key: Data, value: unknown, options: PutOptions = {}): Promise<number> {
    return this.put(key, stringifyJson(value), options);
  }

  /**
   * Writes many keys in few round trips, not atomically, and returns their versions. Keys must be unique. `timeout`
   * applies to each chunk of keys, and no chunk is sent after one has failed entirely in an outage.
   * @throws ManyFailed if some of the writes failed.
   */
  async putMany(
    pairs: Iterable<readonly [Data, Data]> | Readonly<Record<string, Data>>,
    options: Expiry & CallOptions = {},
  ): Promise<number[]> {
    checkOptions('putMany', options);
    const expiry = expiryOf(options);
    return this.#putter.many(pairs, expiry, options);
  }

  /**
   * Changes some fields of a JSON value atomically, and returns its new version. `patch` is a merge patch (RFC 7396):
   * nested objects are merged, `null` removes a field, and any other value replaces it. An `Increment` adds to
   * a number. A missing key fails with `ConditionFailed`, unless `create` is set.
   */
  async patch(
    key: Data,
    patch: object,
    options: Condition & PatchOptions & Idempotent & CallOptions = {},
  ): Promise<number> {
    checkOptions('patch', options);
    const operation: Operation = { ...options, op: 'patch', key, patch };
    const marker = Marker.of(this.#cluster, options);
    if (!marker) return (await this.#one(operation, options)).version as number;
    const encoded = encode(operation);
    return this.#cluster.run(options, (call) => this.#writeOnce(call, encoded, marker));
  }

  /** @internal Like `patch`, but validates the result before it is stored. */
  async patchValidated(
    key: Data,
    patch: object,
    validate: Validate,
    options: Condition & PatchOptions & Idempotent & CallOptions = {},
  ): Promise<number> {
    checkOptions('patch', options);
    const request = { ...options, key: checkedKey(key), changes: new Changes(patch), validate };
    const marker = Marker.standingFor(this.#cluster, options, [{ ...options, op: 'patch', key, patch }]);
    return this.#cluster.run(options, (call) => {
      const write = marker && ((operation: Encoded) => this.#writeOnce(call, operation, marker));
      const result = this.#patcher.run(call, { ...request, write });
      return marker ? result.catch((error: unknown) => marker.recover<number>(call, this.#transactor, error)) : result;
    });
  }

  /** Deletes a key and returns whether it existed. */
  async delete(key: Data, options: Condition & Idempotent & CallOptions = {}): Promise<boolean> {
    checkOptions('delete', options);
    const { idempotencyKey, timeout, signal, ...write } = options;
    const operation: Operation = { ...write, op: 'delete', key };
    const marker = Marker.standingFor(this.#cluster, { idempotencyKey }, [operation]);
    if (!marker) return (await this.#one(operation, options)).existed as boolean;
    const body = async (t: Transaction) => {
      const entry = await t.get(key);
      t.delete(key, write);
      return entry !== undefined;
    };
    return this.#transact(body, { timeout, signal }, marker);
  }

  /**
   * Adds to a signed 64-bit integer, exactly once, and returns the sum. A missing key counts as 0. Concurrent adds do
   * not conflict, unless they have an `idempotencyKey`.
   * @throws AddFailed if a bound is violated, the sum overflows, or the value is not an integer.
   */
  async add(
    key: Data,
    delta: number | bigint = 1,
    options: AddOptions & Idempotent & CallOptions = {},
  ): Promise<bigint> {
    checkOptions('add', options);
    checkArgument(arguments, 1, 'delta');
    const { idempotencyKey, timeout, signal, ...write } = options;
    const operation: Operation = { ...write, op: 'add', key, delta };
    const marker = Marker.standingFor(this.#cluster, { idempotencyKey }, [operation]);
    if (!marker) return (await this.#one(operation, options)).sum as bigint;
    const body = async (t: Transaction) => {
      t.add(key, delta, write);
      return BigInt(((await t.get(key)) as Entry).text());
    };
    return this.#transact(body, { timeout, signal }, marker);
  }

  /**
   * Adds to a spread counter, exactly once: a total, such as a fee account, that has a cell on each shard. The cells
   * are the ordinary keys `KEY{~NUMBER}`. In a transaction or an atomic batch, the add uses a shard that commits
   * anyway. Only the add that creates a cell involves other shards.
   * @throws AddFailed if the cell is not an integer, or would overflow.
   */
  async addSpread(
    key: Data,
    delta: number | bigint = 1,
    options: AddSpreadOptions & Idempotent & CallOptions = {},
  ): Promise<void> {
    checkOptions('addSpread', options);
    checkArgument(arguments, 1, 'delta');
    const { ttl, ...call } = options;
    await this.batch([{ op: 'addSpread', key, delta, ...(ttl !== undefined && { ttl }) }], { ...call, atomic: true });
  }

  /**
   * Returns the exact total of a spread counter. It needs every shard, unless `key` has a hash tag.
   * @throws AddFailed if a cell is not an integer, or the total overflows.
   */
  async getTotal(key: Data, options: CallOptions = {}): Promise<bigint> {
    checkOptions('getTotal', options);
    const request = totalRequest(checkedKey(key));
    const { total, total_text: text } = await this.#cluster.fetch<Wire['Total']>(options, request);
    return BigInt(text ?? total);
  }

  /**
   * Atomically adds the total of a spread counter to the key `to`, resets the counter, and returns the amount.
   * Concurrent adds wait briefly, and count either in this move or afterwards.
   */
  async moveTotal(key: Data, to: Data, options: CallOptions = {}): Promise<bigint> {
    checkOptions('moveTotal', options);
    const request = totalRequest(checkedKey(key), checkedKey(to));
    const send = (call: Call) => this.#writer.send<Wire['Moved']>(call, request, to, key);
    const { moved, moved_text: text } = await this.#cluster.run(options, send);
    return BigInt(text ?? moved);
  }

  /** Makes a key expire `ttl` seconds from now. Returns `false` if it does not exist. */
  async touch(key: Data, ttl: number, options: CallOptions = {}): Promise<boolean> {
    checkOptions('touch', options);
    return (await this.#one({ op: 'touch', key, ttl }, options)).existed as boolean;
  }

  /** Removes a key's deadline. Returns `false` if it does not exist. */
  async persist(key: Data, options: CallOptions = {}): Promise<boolean> {
    checkOptions('persist', options);
    return (await this.#one({ op: 'persist', key }, options)).existed as boolean;
  }

  /**
   * Deletes the keys of a range, not atomically, and returns their number. It spares the keys that are written after it
   * has returned. It needs a prefix, or both bounds. After an error, call it again. `timeout` applies to each of its
   * requests. It spares queues and held locks, with a warning unless `keepQueues` is set. `deleteQueues` also deletes
   * each queue that lies wholly in the range, and counts its jobs.
   */
  async deleteRange(
    range: KeyRange,
    options: CallOptions & { deleteQueues?: boolean; keepQueues?: boolean } = {},
  ): Promise<number> {
    checkOptions('deleteRange', options);
    if (options.deleteQueues && options.keepQueues) throw new RequestError('pass either deleteQueues or keepQueues');
    const bounds = checkedRange(range);
    const isClosed = bounds.prefix !== undefined || (bounds.start !== undefined && bounds.end !== undefined);
    if (!isClosed || Object.values(bounds).some((bound) => bound.length === 0)) {
      throw new RequestError(
        'deleteRange needs a prefix, or a start and an end, and they must not be empty: to leave a side open, pass ' +
          'FIRST_KEY or END_OF_KEYS',
      );
    }
    const queues = new Set<string>();
    const report = options.keepQueues ? undefined : warn;
    // A node of 0.4.0 spares queues only on request.
    const query = { ...rangeInUrl(bounds), [options.deleteQueues ? 'delete_queues' : 'keep_queues']: 'true' };
    const request = { method: 'DELETE', path: '/v1/range', query } as const;
    const send = (cursor?: string) => fetchChange<Wire['RangeDeleted']>(this.#cluster, options, request, cursor);
    await this.#cluster.run(options, (call) => this.#cluster.floor.awaitWatches(call, [bounds]));
    let total = 0;
    let cursor: string | undefined;
    do {
      const page = await send(cursor).catch((error: unknown) =>
        throwPartial(error, total || undefined, 'keys were deleted'),
      );
      total += page.deleted;
      for (const queue of page.spared_queues?.filter((name) => !queues.has(name)) ?? []) {
        queues.add(queue);
        report?.(`the range delete spared the queue "${queue}"; to delete it, pass deleteQueues: true`);
      }
      if (page.spared_locks) report?.(`the range delete spared held locks: ${page.spared_locks}`);
      cursor = page.cursor ?? undefined;
    } while (cursor !== undefined);
    return total;
  }

  /**
   * Runs operations on different keys in one round trip, and returns one result for each. By default each succeeds
   * or fails alone, and `ManyFailed` reports a failure. With `atomic`, all are applied or the call throws; the batch
   * then has either only gets, or only writes and checks. A batch of only gets reads one point in time.
   */
  batch(operations: Iterable<Operation>, options: Idempotent & CallOptions & { atomic: true }): Promise<Success[]>;
  batch(operations: Iterable<Operation>, options?: CallOptions & { atomic?: boolean }): Promise<Success[]>;
  async batch(
    operations: Iterable<Operation>,
    options: Idempotent & CallOptions & { atomic?: boolean } = {},
  ): Promise<Success[]> {
    checkOptions('batch', options);
    const list = Array.from(operations);
    const encoded = list.map((operation) => {
      const valid = encode(operation, options.atomic);
      checkOptions(`batch ${operation.op}`, operation);
      return valid;
    });
    const canMark = options.atomic && (encoded.length === 0 || encoded.some(({ isWrite }) => isWrite));
    const marker = canMark ? Marker.of(this.#cluster, options, list) : undefined;
    if (!marker && options.idempotencyKey !== undefined) {
      throw new TypeError('idempotencyKey of batch requires atomic, and a write');
    }
    return this.#cluster.run(options, async (call) => {
      // The writer would combine the results of different attempts.
      if (!options.atomic && list.every(({ op }) => op === 'get')) {
        const keys = encoded.map(({ key }) => key);
        const found = await new Source(this.#cluster).getMany(() => call, keys);
        return allOrThrow<Success>(found.map((entry) => (entry instanceof KritaError ? entry : { ok: true, entry })));
      }
      let outcomes;
      if (marker) outcomes = await this.#transactor.commitOnce(call, encoded, marker);
      else if (encoded.length === 0) return [];
      else if (options.atomic) outcomes = (await this.#transactor.commit(call, encoded)).results;
      else outcomes = await this.#writer.batch(call, encoded);
      return allOrThrow(outcomes.map((outcome, index) => resultOf((encoded[index] as Encoded).key, outcome)));
    });
  }

  /**
   * Runs `body` as a strictly serializable transaction, and returns its result after the commit. To abort, throw.
   * After a conflict `body` runs again, so it must have no other effects.
   */
  async transact<T>(body: (transaction: Transaction) => T | PromiseLike<T>, options: TransactOptions = {}): Promise<T> {
    checkOptions('transact', options);
    const marker = Marker.ofRequest(this.#cluster, options, options.request);
    const found = marker && (await this.#cluster.run(options, (call) => marker.find<T>(call, this.#transactor)));
    return found ? found.result : this.#transact(body, options, marker);
  }

  /** Whether a call with this key has committed within its TTL. After `false`, one in flight still can. */
  async wasApplied(idempotencyKey: string | IdempotencyKey, options: CallOptions = {}): Promise<boolean> {
    checkOptions('wasApplied', options);
    const marker = new Marker(this.#cluster, idempotencyKey);
    return (await this.#cluster.run(options, (call) => marker.read(call))) !== undefined;
  }

  /**
   * Returns whether the write of an `OutcomeUnknown` was applied. If it was not, it never will be. Call it within five
   * minutes of the write.
   * @throws OutcomeUnknown if the cluster still cannot tell. Resolve that error to try again.
   */
  async resolve(error: OutcomeUnknown, options: CallOptions = {}): Promise<boolean> {
    checkOptions('this call', options);
    return (await this.#cluster.run(options, (call) => this.#writer.resolve(call, error))) !== undefined;
  }

  /** Takes a consistent, read-only snapshot of a range. Close it, or declare it with `await using`. */
  async snapshot(range: KeyRange = '', options: SnapshotOptions = {}): Promise<Snapshot> {
    checkOptions('snapshot', options);
    checkArgument(arguments, 0, 'a range');
    const [cluster, bounds] = [this.#cluster, checkedRange(range)];
    return cluster.run(
      options,
      async (call) => new Snapshot(cluster, await openSnapshot(cluster, call, bounds, { complete: options.complete })),
    );
  }

  /** Watches a prefix, a range, or one key as `{ key }`. `T` is the type that `json()` of its values returns. */
  watch<T = unknown>(range: KeyRange | { key: Data } = '', options: WatchOptions<T> = {}): Watch<T> {
    checkOptions('watch', options);
    checkArgument(arguments, 0, 'a range');
    return new Watch(this.#cluster, range, options);
  }

  /**
   * Waits until a key's version differs from `afterVersion`, by default until the key exists. Returns the key's entry
   * then, or after `timeout`. Without a `timeout`, it waits through any outage. It may skip versions.
   */
  async wait(key: Data, options: CallOptions & { afterVersion?: number | undefined } = {}): Promise<Entry | undefined> {
    checkOptions('wait', options);
    const [valid, version] = [checkedKey(key), natural(options.afterVersion ?? 0, 'afterVersion')];
    const [path, query] = [`/v1/wait/${inUrl(valid)}`, { key_encoding: 'base64url', after_version: version }];
    return this.#cluster.runWait(options, async (call, waitUntil) => {
      for (;;) {
        const reply = await this.#cluster.send(call, {
          method: 'GET',
          path,
          query,
          waitUntil,
          accept: [304, 404],
          unqueued: true,
        });
        const isOver = clock.now() >= waitUntil;
        if (reply.head.status !== 304) {
          const { entry } = readOf(valid, reply);
          if (entry || version !== 0 || isOver) return entry;
        } else if (isOver) return (await new Source(this.#cluster).get(call, valid)).entry;
      }
    });
  }

  /**
   * Waits for a distributed lock. Release it, or declare it with `await using`.
   * @throws LockTimeout if another client held the lock until `timeout`.
   */
  lock(key: Data, options: LockOptions): Promise<Lock> {
    return acquire(this.#cluster, this.#writer, key, options, false);
  }

  /** Runs `body` while it holds a lock, and then releases the lock. Throws `LockLost` if it was lost meanwhile. */
  async withLock<T>(key: Data, options: LockOptions, body: (lock: Lock) => T | PromiseLike<T>): Promise<T> {
    const lock = await acquire(this.#cluster, this.#writer, key, options, true);
    let result: T;
    try {
      result = await body(lock);
    } catch (error) {
      await lock.release().catch(() => undefined);
      throw error;
    }
    await lock[Symbol.asyncDispose]();
    return result;
  }

  /** Returns the queue with this name. `T` is the type of its jobs' bodies; it is not checked. */
  queue<T = unknown>(name: string): Queue<T> {
    const commit = (operations: Encoded[], options: CallOptions) =>
      this.#cluster.run(options, async (call) =>
        operations.length === 0 ? [] : (await this.#transactor.commit(call, operations)).results,
      );
    return new Queue(this.#cluster, commit, this.#transactor, name);
  }

  /**
   * Calls a handler for each job of the named queues, and extends the job's visibility timeout meanwhile. The job is
   * nacked if the handler throws. Otherwise it is acknowledged, unless the handler has acknowledged or nacked it, for
   * example in a transaction. The worker waits through outages. Stop it with `signal` before closing the client.
   */
  work(handlers: Record<string, Handler>, options: WorkOptions = {}): Promise<void> {
    return work(this.#cluster, (name) => this.queue(name), handlers, options);
  }

  /** Returns the queues that the token may read. */
  listQueues(options: CallOptions = {}): Promise<QueueInfo[]> {
    return listQueues(this.#cluster, options);
  }

  /** Returns a view of the JSON values under a prefix, with the type `T`. */
  typed<T>(prefix: string, options: TypedOptions<T> = {}): Typed<T> {
    checkOptions('typed', options);
    return new Typed(this, checked(prefix, 'a prefix') as string, options);
  }

  /**
   * Ends the client's watches, receivers and waits, and releases its locks, snapshots and prefetched jobs. Other calls
   * in flight get 2 s to finish. Later calls throw `ClientClosed`.
   */
  close(): Promise<void> {
    return this.#cluster.close();
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  #transact<T>(body: (t: Transaction) => T | PromiseLike<T>, options: TransactOptions, marker?: Marker): Promise<T> {
    return this.#cluster.run(options, (call) => {
      const result = this.#transactor.run(call, body, options.fence, marker);
      return marker ? result.catch((error: unknown) => marker.recover<T>(call, this.#transactor, error)) : result;
    });
  }

  async #writeOnce(call: Call, operation: Encoded, marker: Marker): Promise<number> {
    await this.#transactor.commitOnce(call, [operation], marker);
    return marker.version(call);
  }

  async #one(operation: Operation, options: CallOptions): Promise<Success> {
    const encoded = encode(operation);
    return successOf(encoded.key, await this.#cluster.run(options, (call) => this.#writer.one(call, encoded)));
  }
}
