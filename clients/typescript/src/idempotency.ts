// Applies a call once for each idempotency key of the application. The call's commit includes the operation `once`,
// with which the node stores a marker and recognizes a repeat.

import type { Call } from './call.js';
import type { Cluster } from './cluster.js';
import { inBody } from './data.js';
import type { Entry } from './entry.js';
import { AlreadyApplied, OutcomeUnknown, RequestError, UnavailableError } from './errors.js';
import { parseJson, stringifyJson } from './json.js';
import { type Encoded, type Operation, encode, ttlOf } from './operations.js';
import { checkOptions } from './options.js';
import { Source } from './source.js';
import type { Transactor } from './transactor.js';

/** An idempotency key with options. A plain string has the defaults. */
export interface IdempotencyKey {
  /** The application's name for one operation, such as a payment's ID: 1 to 255 bytes. */
  key: string;
  /** Where the key is stored. The token must be allowed to read and write this prefix. Default: `~idempotency/`. */
  prefix?: string | undefined;
  /** For how many seconds after the commit the key is remembered. Default: 24 hours. */
  ttl?: number | undefined;
}

export interface Idempotent {
  /**
   * Commit at most once for this key, in whichever process. A repeat throws `AlreadyApplied`, and a different request
   * `KeyReused`. After a crash or an unknown outcome, repeat the call. A failed call leaves the key unused.
   */
  idempotencyKey?: string | IdempotencyKey | undefined;
}

const KEY_BYTES_MAX = 255;

/** @internal */
export class Marker {
  readonly #cluster: Cluster;
  readonly #key: string;
  /** The members of the operation, as JSON. */
  readonly #members: string[];
  #result: 'omitted' | 'stored' | 'returned' = 'omitted';

  constructor(cluster: Cluster, given: string | IdempotencyKey) {
    const options: IdempotencyKey = typeof given === 'object' ? given : { key: given };
    checkOptions('an idempotency key', options);
    const { key, prefix = '~idempotency/', ttl = 24 * 3600 } = options;
    if (typeof key !== 'string') throw new TypeError('an idempotency key must be a string');
    if (key === '' || !prefix || new TextEncoder().encode(key).length > KEY_BYTES_MAX) {
      throw new RequestError(`an idempotency key must have 1 to ${KEY_BYTES_MAX} bytes, and a prefix`);
    }
    this.#cluster = cluster;
    this.#key = prefix + key;
    this.#members = [JSON.stringify({ ...inBody('key', this.#key), ttl: ttlOf(ttl) }).slice(1, -1)];
  }

  /** Returns the marker of an atomic batch. A deadline is left out, because it becomes another TTL in each call. */
  static of(cluster: Cluster, { idempotencyKey }: Idempotent, operations: Operation[] = []): Marker | undefined {
    if (idempotencyKey === undefined) return undefined;
    if (!operations.some((it) => 'expiresAt' in it)) return new Marker(cluster, idempotencyKey);
    // The writes of `once` cannot have a spread add.
    const stable = operations.map((it) => ({ ...it, op: it.op === 'addSpread' ? 'add' : it.op, expiresAt: undefined }));
    return Marker.standingFor(cluster, { idempotencyKey }, stable as Operation[]);
  }

  /** Returns the marker of a call that stands for `writes`, but commits other operations. */
  static standingFor(cluster: Cluster, { idempotencyKey }: Idempotent, writes: Operation[]): Marker | undefined {
    if (idempotencyKey === undefined) return undefined;
    const marker = new Marker(cluster, idempotencyKey);
    marker.#members.push(`"writes":[${writes.map((it) => encode(it, true).json).join(',')}]`);
    marker.#result = 'stored';
    return marker;
  }

  /** Returns the marker of a transaction, which stores the result if the call names its request. */
  static ofRequest(cluster: Cluster, { idempotencyKey }: Idempotent, request: unknown): Marker | undefined {
    if (idempotencyKey === undefined) {
      if (request === undefined) return undefined;
      throw new TypeError('request of transact requires an idempotencyKey');
    }
    const marker = new Marker(cluster, idempotencyKey);
    marker.#members.push(`"request":${request === undefined ? '{}' : stringifyJson(request)}`);
    if (request !== undefined) marker.#result = 'returned';
    return marker;
  }

  /** Unlike a plain read, an atomic one never falls back to a stale replica. */
  async read(call: Call): Promise<Entry | undefined> {
    return (await new Source(this.#cluster).getAtomically(call, [this.#key]))[0];
  }

  /** The version of the commit, which all its writes share, or 0 if it cannot be read. */
  async version(call: Call): Promise<number> {
    return (await this.read(call).catch(() => undefined))?.version ?? 0;
  }

  operation(...members: string[]): Encoded {
    return { key: this.#key, isWrite: true, json: `{"once":{${[...this.#members, ...members].join(',')}}}` };
  }

  /** Adds the marker to a commit. The first call returns the result decoded too, so that a repeat cannot differ. */
  store<T>(operations: Encoded[], result: T): T {
    const json = this.#result === 'omitted' ? undefined : stringifyJson(result ?? null);
    operations.push(json === undefined ? this.operation() : this.operation(`"result":${json}`));
    return json !== undefined && this.#result === 'returned' ? (parseJson(json) as T) : result;
  }

  /** Returns the result of the same request, or nothing if the key is unused. Otherwise it throws. */
  async find<T>(call: Call, transactor: Transactor): Promise<{ result: T } | undefined> {
    try {
      await transactor.commit(call, [{ ...this.operation('"check_only":true'), isWrite: false }]);
      return undefined;
    } catch (error) {
      const json = error instanceof AlreadyApplied && this.#result === 'returned' ? error.resultJson : undefined;
      if (json === undefined) throw error;
      return { result: parseJson(json) as T };
    }
  }

  /** Throws `error`, unless another call with the key has committed, because that call may be its cause. */
  async recover<T>(call: Call, transactor: Transactor, error: unknown): Promise<T> {
    const isUndecided = error instanceof OutcomeUnknown || error instanceof UnavailableError || call.isCanceled;
    const found = isUndecided ? undefined : await this.find<T>(call.renewed(), transactor);
    if (found) return found.result;
    if (!(error instanceof AlreadyApplied)) throw error;
    // The caller would take the transaction for done.
    throw new RequestError('cannot commit: the function must handle AlreadyApplied of an inner call', { cause: error });
  }
}
