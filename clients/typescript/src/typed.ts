// A view of the JSON values under a prefix, with one type.

import type { Group, Measures } from './aggregate.js';
import type { CallOptions } from './call.js';
import type { Client } from './client.js';
import { describe } from './data.js';
import type { Entry } from './entry.js';
import { RequestError } from './errors.js';
import type { Idempotent } from './idempotency.js';
import { type Decimal, type JsonOptions, isObject, parseJson, stringifyJson } from './json.js';
import type { Condition, Expiry } from './operations.js';
import { checkOptions } from './options.js';
import type { Increment, PatchOptions, Validate } from './patch.js';
import type { AggregateOptions, QueryOptions, ReadOptions, ScanOptions } from './reader.js';
import type { MatchOptions } from './selection.js';
import type { GetForUpdate, Transaction, TransactionQueryOptions } from './transaction.js';

/** The `parse` functions that have dropped a stored member. Only their puts read the stored value first. */
const outdated = new WeakSet<object>();

/** For each key that was read or deleted: a member that `parse` has dropped, if any. */
type Dropped = Map<string, string | undefined>;
const droppedIn = new WeakMap<Transaction, Dropped>();

export interface TypedOptions<T> extends JsonOptions {
  /**
   * Validates or converts each value that is read, like the `parse` of a schema library. A put or a patch throws
   * `RequestError` instead of storing a value that it rejects. Default: no check.
   */
  parse?: (json: unknown) => T;
}

/** A patch of `T`: nested objects are merged, `null` removes a field, and an `Increment` adds to a number. */
export type Patch<T> = T extends number | bigint | Decimal
  ? T | Increment
  : T extends Date | readonly unknown[]
    ? T
    : T extends object
      ? { [K in keyof T]?: Patch<T[K]> | null }
      : T;

/** A value of a typed view. */
export interface TypedEntry<T> {
  /** The key without the view's prefix. */
  id: string;
  value: T;
  version: number;
  expiresAt: Date | undefined;
}

/** The JSON values whose keys are a prefix followed by an ID. The methods work like those of the client. */
export class Typed<T> {
  readonly prefix: string;
  readonly #client: Client;
  readonly #options: TypedOptions<T>;

  /** @internal */
  constructor(client: Client, prefix: string, options: TypedOptions<T>) {
    this.prefix = prefix;
    this.#client = client;
    this.#options = options;
  }

  async get(id: string, options?: ReadOptions): Promise<T | undefined> {
    return (await this.getEntry(id, options))?.value;
  }

  /** Like `get`, but also returns the version and the deadline. */
  async getEntry(id: string, options?: ReadOptions): Promise<TypedEntry<T> | undefined> {
    const entry = await this.#client.get(this.#key(id), options);
    return entry && this.#convert(entry);
  }

  async getMany(ids: readonly string[], options?: ReadOptions): Promise<(T | undefined)[]> {
    const entries = await this.#client.getMany(
      ids.map((id) => this.#key(id)),
      options,
    );
    return entries.map((entry) => entry && this.#convert(entry).value);
  }

  async put(id: string, value: T, options?: Condition & Expiry & Idempotent & CallOptions): Promise<number> {
    const text = stringifyJson(value);
    const validation = this.#validator(id)?.(text);
    if (validation) await validation;
    if (this.#isOutdated()) await this.#checkStored(id, options);
    return this.#client.put(this.#key(id), text, options);
  }

  async patch(
    id: string,
    patch: Patch<T> & object,
    options?: Condition & PatchOptions & Idempotent & CallOptions,
  ): Promise<number> {
    const validate = this.#validator(id);
    if (validate) return this.#client.patchValidated(this.#key(id), patch, validate, options);
    return this.#client.patch(this.#key(id), patch, options);
  }

  async delete(id: string, options?: Condition & Idempotent & CallOptions): Promise<boolean> {
    return this.#client.delete(this.#key(id), options);
  }

  /** It is a query, because the nodes know which keys belong to queues, and skip them. */
  scan(options: Omit<ScanOptions, 'keysOnly' | 'cursor'> = {}): AsyncGenerator<TypedEntry<T>, void> {
    checkOptions('scan', options);
    return this.query(options);
  }

  async *query(options: Omit<QueryOptions<T>, 'keysOnly' | 'select'>): AsyncGenerator<TypedEntry<T>, void> {
    for await (const entry of this.#client.query(this.prefix, options)) yield this.#convert(entry);
  }

  aggregate(options?: AggregateOptions<T>): Promise<Group[]> {
    return this.#client.aggregate(this.prefix, options);
  }

  count(options?: ReadOptions & MatchOptions<T>): Promise<number> {
    return this.#client.count(this.prefix, options);
  }

  /** Returns the same view inside a transaction. */
  within(transaction: Transaction): TypedTransaction<T> & { getUnvalidated(id: string): Promise<T | undefined> } {
    const dropped = droppedIn.get(transaction) ?? new Map<string, string | undefined>();
    droppedIn.set(transaction, dropped);
    return {
      get: (id, options) =>
        transaction.wrapRead(async () => {
          const entry = await transaction.get(this.#key(id), options);
          return entry && this.#convert(entry, dropped).value;
        }),
      getUnvalidated: (id) =>
        transaction.wrapRead(async () => {
          const entry = await transaction.getUnvalidated(this.#key(id));
          return entry && this.#convert(entry, dropped).value;
        }),
      put: (id, value, options) => {
        this.#checkReplaceable(id, dropped);
        const text = stringifyJson(value);
        transaction.require(this.#validator(id)?.(text));
        transaction.put(this.#key(id), text, options);
        if (this.#isOutdated() && !dropped.has(this.#key(id))) transaction.require(this.#checkStored(id));
      },
      query: (options) =>
        transaction.wrapRead(async () =>
          (await transaction.query(this.prefix, options)).map((entry) => this.#convert(entry, dropped)),
        ),
      count: (options) => transaction.count(this.prefix, options),
      aggregate: (options) => transaction.aggregate(this.prefix, options),
      patch: (id, patch, options) => transaction.patchValidated(this.#key(id), patch, this.#validator(id), options),
      delete: (id, options) => {
        transaction.delete(this.#key(id), options);
        dropped.set(this.#key(id), undefined);
      },
    };
  }

  #key(id: string): string {
    if (typeof id !== 'string') throw new TypeError(`an ID must be a string, not ${typeof id}`);
    return this.prefix + id;
  }

  /** It checks the stored text, not the caller's object, because JSON changes some values, such as a Date. */
  #validator(id: string): Validate | undefined {
    if (!this.#options.parse) return undefined;
    const reject = (cause: unknown) => {
      const message = `cannot write ${describe(this.#key(id))}, because it could not be read back: ${String(cause)}`;
      throw new RequestError(message, { cause });
    };
    return (text) => {
      try {
        const value = this.#options.parse?.(parseJson(text, this.#options));
        return value instanceof Promise ? value.catch(reject) : undefined;
      } catch (cause) {
        return reject(cause);
      }
    };
  }

  #isOutdated(): boolean {
    return this.#options.parse !== undefined && outdated.has(this.#options.parse);
  }

  async #checkStored(id: string, options?: CallOptions): Promise<void> {
    const dropped: Dropped = new Map();
    const entry = await this.#client.get(this.#key(id), { timeout: options?.timeout, signal: options?.signal });
    // A put may replace a value that cannot be read.
    await Promise.resolve()
      .then(() => entry && this.#convert(entry, dropped).value)
      .catch(() => undefined);
    this.#checkReplaceable(id, dropped);
  }

  #checkReplaceable(id: string, dropped: Dropped): void {
    const member = dropped.get(this.#key(id));
    if (member === undefined) return;
    const loss = `it would lose the stored value${member}, which parse drops`;
    throw new RequestError(`cannot write ${describe(this.#key(id))}: ${loss}; declare that field, or use patch`);
  }

  #convert(entry: Entry, dropped?: Dropped): TypedEntry<T> {
    const { parse } = this.#options;
    const json = entry.json(this.#options);
    const record = (parsed: unknown) => {
      const member = droppedMember(json, parsed);
      if (parse && member !== undefined) outdated.add(parse);
      dropped?.set(entry.key, member ?? dropped.get(entry.key));
    };
    const value = parse ? parse(json) : (json as T);
    // The caller awaits the promise too, and gets its error.
    if (value instanceof Promise) value.then(record, () => undefined);
    else record(value);
    return { id: entry.key.slice(this.prefix.length), value, version: entry.version, expiresAt: entry.expiresAt };
  }
}

/** Returns the path of a member of parsed JSON that the value which was made of it lacks. */
function droppedMember(json: unknown, value: unknown): string | undefined {
  const areAlike = Array.isArray(json) ? Array.isArray(value) : isObject(json) && isObject(value);
  if (json === value || !areAlike || value instanceof Map) return undefined;
  for (const [name, member] of Object.entries(json as object)) {
    const rest = name in (value as object) ? droppedMember(member, Reflect.get(value as object, name)) : '';
    if (rest !== undefined) return `.${name}${rest}`;
  }
  return undefined;
}

/** A typed view inside a transaction. */
export interface TypedTransaction<T> {
  get(id: string, options?: GetForUpdate): Promise<T | undefined>;
  put(id: string, value: T, options?: Condition & Expiry): void;
  query(options?: Omit<TransactionQueryOptions<T>, 'keysOnly' | 'select'>): Promise<TypedEntry<T>[]>;
  count(options?: MatchOptions<T>): Promise<number>;
  aggregate(options?: MatchOptions<T> & Measures<T>): Promise<Group[]>;
  patch(id: string, patch: Patch<T> & object, options?: PatchOptions): Promise<void>;
  delete(id: string, options?: Condition): void;
}
