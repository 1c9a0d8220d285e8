// What reads return: a key with its value, version and deadline.

import { type Data, bytesOf, describe, fromBase64, fromBody, textOf } from './data.js';
import { NotAnInteger, NotJson, RequestError } from './errors.js';
import { type JsonOptions, parseJson } from './json.js';
import type { Wire } from './transport.js';

/** A key and its value. `T` is the type that `json()` returns; it is not checked. */
export class Entry<T = unknown> {
  readonly #key: Data;
  readonly #value: Data | undefined;
  /** The version of the key's last write. 0 for a transaction's own write. */
  readonly version: number;
  /** When the key expires, if it does. */
  readonly expiresAt: Date | undefined;
  /** The seconds that were left when the key was read, if it expires. */
  readonly expiresIn: number | undefined;
  /** No quorum confirmed the read, so the value may be outdated. */
  readonly stale: boolean;

  /** @internal `value` is `undefined` if it was not fetched. */
  constructor(
    key: Data,
    value: Data | undefined,
    version: number,
    deadline?: Partial<Wire['Deadline']>,
    stale = false,
  ) {
    this.#key = key;
    this.#value = value;
    this.version = version;
    this.expiresAt = deadline?.at_ms === undefined ? undefined : new Date(deadline.at_ms);
    this.expiresIn = deadline?.remaining_ms === undefined ? undefined : deadline.remaining_ms / 1000;
    this.stale = stale;
  }

  /** The key as text. Throws a TypeError if it is not UTF-8: use `keyBytes` for binary keys. */
  get key(): string {
    return strictText(this.#key, 'keyBytes');
  }

  get keyBytes(): Uint8Array {
    return bytesOf(this.#key).slice();
  }

  /** @internal The key in the form that `checkedKey` returns. */
  get keyData(): Data {
    return this.#key;
  }

  /** @internal Returns the entry with a projection of its value, or with none. */
  withValue(value: Data | undefined): Entry<T> {
    const deadline = { at_ms: this.expiresAt?.getTime(), remaining_ms: this.expiresIn && this.expiresIn * 1000 };
    return new Entry(this.#key, value, this.version, deadline, this.stale);
  }

  /** Returns the value's bytes. */
  bytes(): Uint8Array {
    return bytesOf(this.#fetched()).slice();
  }

  /** Returns the value as text. Throws a TypeError if it is not UTF-8. */
  text(): string {
    return strictText(this.#fetched(), 'bytes()');
  }

  /** Parses the value as JSON. Numbers that a `number` cannot hold become a `bigint` or a `Decimal`. */
  json<U = T>(options?: JsonOptions): U {
    const text = textOf(this.#fetched());
    try {
      return parseJson(text ?? '', options) as U;
    } catch (cause) {
      throw new NotJson(`the value of ${describe(this.#key)} is not JSON`, { key: textOf(this.#key), cause });
    }
  }

  /** Parses the value as an integer in decimal text, such as a counter. */
  bigint(): bigint {
    const text = textOf(this.#fetched()) ?? '';
    if (/^(0|-?[1-9]\d*)$/.test(text)) return BigInt(text);
    throw new NotAnInteger(`the value of ${describe(this.#key)} is not an integer`, { key: textOf(this.#key) });
  }

  /** Parses the value as a number. Throws a RangeError instead of rounding it. */
  number(): number {
    const value = this.json<unknown>();
    if (typeof value === 'number') return value;
    throw new RangeError(`the value of ${describe(this.#key)} is not exactly a number: use bigint() or json()`);
  }

  toString(): string {
    return this.text();
  }

  [Symbol.for('nodejs.util.inspect.custom')](): object {
    const value = this.#value && (textOf(this.#value) ?? this.#value);
    return { key: this.#key, value, version: this.version, ...(this.expiresAt && { expiresAt: this.expiresAt }) };
  }

  #fetched(): Data {
    if (this.#value === undefined) throw new RequestError('cannot read a value that keysOnly has omitted');
    return this.#value;
  }
}

/** @internal Converts an item of a scan or a query. */
export function entryOfItem<T>(item: Wire['Item'], stale: boolean): Entry<T> {
  const key = item.key ?? fromBase64(item.key_base64);
  return new Entry(key, fromBody(item.value, item.value_base64), item.version, item.deadline, stale);
}

/** @internal Converts the result of a get in a batch. */
export function entryOfResult(key: Data, result: Wire['Result']): Entry | undefined {
  if (!('value_base64' in result)) return undefined;
  const value = fromBody(result.value, result.value_base64);
  return new Entry(key, value, result.version, result.deadline, result.stale);
}

/** @internal */
export function strictText(data: Data, instead: string): string {
  const text = textOf(data);
  if (text === undefined) throw new TypeError(`cannot return data that is not UTF-8 as text: use ${instead}`);
  return text;
}
