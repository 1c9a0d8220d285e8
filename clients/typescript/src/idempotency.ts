// Applies a call once for each idempotency key of the application. The call's transaction also creates a marker, which
// is an ordinary key with a TTL. All clients write the same markers; the Rust client's `transaction/idempotency.rs`
// explains the design.

import type { Call } from './call.js';
import type { Cluster } from './cluster.js';
import type { Entry } from './entry.js';
import { AlreadyApplied, OutcomeUnknown, RequestError, UnavailableError } from './errors.js';
import { type Encoded, encode } from './operations.js';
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
   * Commit at most once for this key, in whichever process. Later calls throw `AlreadyApplied`. After a crash or an
   * unknown outcome, repeat the call with the same key. A call that is not applied leaves the key unused.
   */
  idempotencyKey?: string | IdempotencyKey | undefined;
}

const KEY_BYTES_MAX = 255;

/** @internal */
export class Marker {
  readonly #cluster: Cluster;
  readonly #key: string;
  readonly #ttl: number;

  constructor(cluster: Cluster, given: string | IdempotencyKey) {
    const options: IdempotencyKey = typeof given === 'object' ? given : { key: given };
    checkOptions('an idempotency key', options);
    const { key, prefix = '~idempotency/', ttl = 24 * 3600 } = options;
    if (typeof key !== 'string') throw new TypeError('an idempotency key must be a string');
    if (key === '' || new TextEncoder().encode(key).length > KEY_BYTES_MAX) {
      throw new RequestError(`an idempotency key must have 1 to ${KEY_BYTES_MAX} bytes`);
    }
    this.#cluster = cluster;
    this.#key = prefix + key;
    this.#ttl = ttl;
  }

  static of(cluster: Cluster, { idempotencyKey }: Idempotent): Marker | undefined {
    return idempotencyKey === undefined ? undefined : new Marker(cluster, idempotencyKey);
  }

  /** Unlike a plain read, an atomic one never falls back to a stale replica. */
  async read(call: Call): Promise<Entry | undefined> {
    return (await new Source(this.#cluster).getTogether(call, [this.#key]))[0];
  }

  /** Buffers the marker, or throws if it exists. */
  async mark(transaction: Transaction): Promise<void> {
    if (await transaction.get(this.#key)) throw this.#alreadyApplied();
    transaction.put(this.#key, '1', { ttl: this.#ttl });
  }

  /** The write that creates the marker in an atomic batch, and fails if it exists. */
  operation(): Encoded {
    return encode({ op: 'put', key: this.#key, value: '1', ifVersion: 0, ttl: this.#ttl });
  }

  /** The version of the commit, which all its writes share, or 0 if it cannot be read. */
  async version(call: Call): Promise<number> {
    return (await this.read(call).catch(() => undefined))?.version ?? 0;
  }

  /** Throws `error`, unless another call with the key has committed, because that call may be its cause. */
  async rethrow(call: Call, error: unknown): Promise<never> {
    const isOwn = error instanceof AlreadyApplied && error.key === this.#key;
    if (isOwn || error instanceof OutcomeUnknown || error instanceof UnavailableError) throw error;
    if (!call.isCanceled && (await this.read(call.renewed()))) throw this.#alreadyApplied();
    if (!(error instanceof AlreadyApplied)) throw error;
    // The caller would take the transaction for done.
    throw new RequestError('cannot commit: the function must handle AlreadyApplied of an inner call', { cause: error });
  }

  #alreadyApplied(): AlreadyApplied {
    const action = 'treat the operation as done';
    return new AlreadyApplied('a call with this idempotency key has already committed', { key: this.#key, action });
  }
}
