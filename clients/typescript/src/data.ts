// Keys, values and ranges: their validation, and their forms in URLs and JSON bodies.

import { RequestError } from './errors.js';

/** A key or a value. A string is stored as UTF-8. */
export type Data = string | Uint8Array;

/** The keys with a prefix, or those from `start` (inclusive) to `end` (exclusive). A missing bound is open. */
export type KeyRange = Data | { prefix?: Data; start?: Data; end?: Data };

/** @internal A validated range. */
export type Bounds = Exclude<KeyRange, Data>;

const KEY_BYTES_MAX = 4096;

/** The prefix with which a token gets a permission on all keys. */
export const ALL_KEYS: Uint8Array = new Uint8Array();
/** The start of a range delete that has no lower bound. */
export const FIRST_KEY = '\0';
/** The end of a range delete that has no upper bound. It follows the greatest key. */
export const END_OF_KEYS: Uint8Array = new Uint8Array(KEY_BYTES_MAX + 1).fill(0xff);

const LONE_SURROGATE = /\p{Surrogate}/u;
const encoder = new TextEncoder();
const decoder = new TextDecoder('utf-8', { fatal: true, ignoreBOM: true });

/** @internal Validates data from the caller. Bytes are copied, so that the caller may reuse its buffer. */
export function checked(data: Data, what: string): Data {
  if (typeof data === 'string') {
    if (!LONE_SURROGATE.test(data)) return data;
    throw new RequestError(`${what} must not contain an unpaired surrogate, which UTF-8 cannot encode: pass bytes`);
  }
  // Unlike instanceof, this also accepts the arrays of another realm, as under Jest.
  if (Object.prototype.toString.call(data) === '[object Uint8Array]') return new Uint8Array(data);
  throw new TypeError(`${what} must be a string or a Uint8Array, not ${data === null ? 'null' : typeof data}`);
}

/** @internal Validates a key. The result is a string whenever the key is UTF-8, so each key has one form. */
export function checkedKey(data: Data): Data {
  const key = checked(data, 'a key');
  const bytes = key.length * 3 > KEY_BYTES_MAX ? bytesOf(key).length : key.length;
  if (bytes === 0 || bytes > KEY_BYTES_MAX) {
    throw new RequestError(`a key must be 1 to ${KEY_BYTES_MAX} bytes, not ${bytes}`);
  }
  return textOf(key) ?? key;
}

/** @internal */
export function checkedKeys(keys: Iterable<Data>): Data[] {
  if (typeof keys === 'string' || ArrayBuffer.isView(keys)) throw new TypeError('keys must be a list, not one key');
  return Array.from(keys, checkedKey);
}

/** @internal */
export function checkedRange(range: KeyRange): Bounds {
  if (typeof range !== 'object' || range === null || Array.isArray(range) || ArrayBuffer.isView(range)) {
    return { prefix: checked(range as Data, 'a prefix') };
  }
  const bounds: Bounds = {};
  for (const [name, bound] of Object.entries(range)) {
    // Ignoring a misplaced option would widen the range to all keys.
    if (name !== 'prefix' && name !== 'start' && name !== 'end') {
      throw new TypeError(`a range must have only prefix, start and end, not ${name}: pass options separately`);
    }
    bounds[name] = checked(bound, name);
  }
  return bounds;
}

/** @internal Returns a string that identifies a checked key in a Map. No text key starts with a lone surrogate. */
export function identity(key: Data): string {
  return typeof key === 'string' ? key : `\ud800${toBase64(key)}`;
}

/** @internal */
export function bytesOf(data: Data): Uint8Array {
  return typeof data === 'string' ? encoder.encode(data) : data;
}

/** @internal Returns the data as text, or `undefined` if it is not UTF-8. */
export function textOf(data: Data): string | undefined {
  try {
    return typeof data === 'string' ? data : decoder.decode(data);
  } catch {
    return undefined;
  }
}

/** @internal Returns a key's text for a message. */
export function describe(key: Data): string {
  return typeof key === 'string' ? JSON.stringify(key) : `base64:${toBase64(key)}`;
}

/** @internal Compares in the order of keys, which is that of their bytes. */
export function compare(left: Data, right: Data): number {
  const [a, b] = [bytesOf(left), bytesOf(right)];
  const at = a.findIndex((byte, index) => byte !== b[index]);
  return at < 0 ? a.length - b.length : (a[at] ?? 0) - (b[at] ?? -1);
}

/** @internal Expresses a range without a prefix. An empty `end` is open. */
export function withoutPrefix({ prefix = '', start = '', end = '' }: Bounds): { start: Data; end: Data } {
  const bytes = bytesOf(prefix);
  const last = bytes.findLastIndex((byte) => byte !== 0xff);
  const after = bytes.slice(0, last + 1).map((byte, index) => (index === last ? byte + 1 : byte));
  const endsEarlier = after.length > 0 && (end.length === 0 || compare(after, end) < 0);
  return { start: compare(prefix, start) > 0 ? prefix : start, end: endsEarlier ? after : end };
}

/** @internal */
export function toBase64(data: Data): string {
  return bytesOf(data).toBase64();
}

/** @internal */
export function fromBase64(text: string): Uint8Array {
  return Uint8Array.fromBase64(text);
}

/** @internal Keys in URLs are always base64url, because URL parsers and proxies rewrite paths such as `a/../b`. */
export function inUrl(data: Data): string {
  return bytesOf(data).toBase64({ alphabet: 'base64url', omitPadding: true });
}

/** @internal Returns the query parameters of a range. */
export function rangeInUrl(bounds: Bounds): Record<string, string> {
  const named = Object.entries(bounds).filter(([, bound]) => bound.length > 0);
  return { key_encoding: 'base64url', ...Object.fromEntries(named.map(([name, bound]) => [name, inUrl(bound)])) };
}

/** @internal Returns the field `name` or `name_base64` of a JSON body. */
export function inBody<N extends string>(name: N, data: Data | undefined): { [K in N | `${N}_base64`]?: string } {
  const fields: Record<string, string> = {};
  if (typeof data === 'string') fields[name] = data;
  else if (data !== undefined) fields[`${name}_base64`] = toBase64(data);
  return fields as { [K in N | `${N}_base64`]?: string };
}

/** @internal Returns the data of a pair of fields in a response. */
export function fromBody(text: string | null | undefined, base64: string | undefined): Data | undefined {
  return text ?? (base64 === undefined ? undefined : fromBase64(base64));
}

/** @internal Validates a count or a version. */
export function natural(value: number, what: string): number {
  if (Number.isSafeInteger(value) && value >= 0) return value;
  throw new RequestError(`${what} must be an integer that is not negative, not ${String(value)}`);
}

/** @internal Converts seconds to whole milliseconds, rounding up. */
export function milliseconds(seconds: number, what: string): number {
  if (typeof seconds === 'number' && seconds >= 0) return Math.ceil(Number((seconds * 1000).toPrecision(15)));
  throw new RequestError(`${what} must be a number of seconds that is not negative, not ${String(seconds)}`);
}

/** @internal Returns a name as one segment of a path. */
export function segment(name: string): string {
  if (typeof name === 'string' && !/^\.{0,2}$/.test(name)) return encodeURIComponent(checked(name, 'a name') as string);
  throw new RequestError(`a name must be a string other than "", "." and "..", not ${String(name)}`);
}
