// Applies a call once for each idempotency key of the application. The call's transaction also creates a marker, which
// is an ordinary key with a TTL. All clients write the same markers; the Rust client's `transaction/idempotency.rs`
// explains the design.

import type { Call } from './call.js';
import type { Cluster } from './cluster.js';
import { type Description, describeWrite, digestOf } from './digest.js';
import type { Entry } from './entry.js';
import { AlreadyApplied, KeyReused, OutcomeUnknown, RequestError, UnavailableError } from './errors.js';
import { parseJson, stringifyJson } from './json.js';
import { type Encoded, type Operation, encode } from './operations.js';
import { checkOptions } from './options.js';
import { Source } from './source.js';
import type { Transaction } from './transaction.js';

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
const RESULT_BYTES_MAX = 64 << 10;
/** The marker of release 0.4.0 and earlier, which matches every request. */
const NO_DIGEST = '1';

/** @internal */
export class Marker {
  readonly #cluster: Cluster;
  readonly #key: string;
  readonly #ttl: number;
  readonly #request: Description[];
  #digest: Promise<string> | undefined;
  #storesResult = false;
  #found: Entry | undefined;

  constructor(cluster: Cluster, given: string | IdempotencyKey, request: Description[] = []) {
    const options: IdempotencyKey = typeof given === 'object' ? given : { key: given };
    checkOptions('an idempotency key', options);
    const { key, prefix = '~idempotency/', ttl = 24 * 3600 } = options;
    if (typeof key !== 'string') throw new TypeError('an idempotency key must be a string');
    if (key === '' || !prefix || new TextEncoder().encode(key).length > KEY_BYTES_MAX) {
      throw new RequestError(`an idempotency key must have 1 to ${KEY_BYTES_MAX} bytes, and a prefix`);
    }
    this.#cluster = cluster;
    this.#key = prefix + key;
    this.#ttl = ttl;
    this.#request = request;
  }

  /** Returns the marker of these writes. A deadline is left out, because it becomes another TTL in each call. */
  static of(cluster: Cluster, { idempotencyKey }: Idempotent, writes: (Operation | Encoded)[]): Marker | undefined {
    if (idempotencyKey === undefined) return undefined;
    const encoded = writes.map((it) => ('op' in it ? encode({ ...it, expiresAt: undefined } as Operation) : it));
    return new Marker(cluster, idempotencyKey, encoded.filter(({ isWrite }) => isWrite).map(describeWrite));
  }

  /** Returns the marker of a transaction, which stores the result if the call names its request. */
  static ofRequest(cluster: Cluster, { idempotencyKey }: Idempotent, request: unknown): Marker | undefined {
    if (idempotencyKey === undefined) {
      if (request === undefined) return undefined;
      throw new TypeError('request of transact requires an idempotencyKey');
    }
    const text = request === undefined ? '' : stringifyJson(request);
    const marker = new Marker(cluster, idempotencyKey, [['transact', '', '', text]]);
    marker.#storesResult = request !== undefined;
    return marker;
  }

  /** Unlike a plain read, an atomic one never falls back to a stale replica. */
  async read(call: Call): Promise<Entry | undefined> {
    return (await new Source(this.#cluster).getAtomically(call, [this.#key]))[0];
  }

  /** Buffers the marker. If it exists, throws an error for `recover`. */
  async mark(transaction: Transaction): Promise<void> {
    if ((this.#found = await transaction.get(this.#key))) throw new AlreadyApplied('the marker exists');
    transaction.put(this.#key, await this.#digested(), { ttl: this.#ttl });
  }

  /** Adds the result to the marker. The first call returns it decoded too, so that a repeat cannot differ. */
  async store<T>(transaction: Transaction, result: T): Promise<T> {
    if (!this.#storesResult) return result;
    const json = stringifyJson(result ?? null);
    if (new TextEncoder().encode(json).length > RESULT_BYTES_MAX) {
      throw new RequestError('the result of a request must have at most 64 KiB as JSON');
    }
    transaction.put(this.#key, `${await this.#digested()} ${json}`, { ttl: this.#ttl });
    return parseJson(json) as T;
  }

  /** The write that creates the marker in an atomic batch, and fails if it exists. */
  async operation(): Promise<Encoded> {
    return encode({ op: 'put', key: this.#key, value: await this.#digested(), ifVersion: 0, ttl: this.#ttl });
  }

  /** The version of the commit, which all its writes share, or 0 if it cannot be read. */
  async version(call: Call): Promise<number> {
    return (await this.read(call).catch(() => undefined))?.version ?? 0;
  }

  /**
   * Throws `error`, unless another call with the key has committed, because that call may be its cause. It returns only
   * a stored result, and only a transaction with a request can have one.
   */
  async recover<T>(call: Call, error: unknown): Promise<T> {
    const isUndecided = error instanceof OutcomeUnknown || error instanceof UnavailableError || call.isCanceled;
    const found = (this.#found ??= isUndecided ? undefined : await this.read(call.renewed()));
    if (!found) {
      if (!(error instanceof AlreadyApplied)) throw error;
      // The caller would take the transaction for done.
      const message = 'cannot commit: the function must handle AlreadyApplied of an inner call';
      throw new RequestError(message, { cause: error });
    }
    const [record, digest, key] = [found.text(), await this.#digested(), this.#key];
    if (record.startsWith(`${digest} `)) return parseJson(record.slice(digest.length)) as T;
    if (record !== digest && record !== NO_DIGEST) {
      throw new KeyReused('the idempotency key was used for a different request', { key });
    }
    const action = 'treat the operation as done';
    throw new AlreadyApplied('a call with this idempotency key has already committed', { key, action });
  }

  #digested(): Promise<string> {
    return (this.#digest ??= digestOf(this.#request));
  }
}
