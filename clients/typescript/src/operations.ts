// The operations on one key and their options: validation, and their form in a batch.

import { type Data, checked, checkedKey, inBody, milliseconds, natural } from './data.js';
import { type Entry, entryOfResult } from './entry.js';
import { KritaError, RequestError } from './errors.js';
import { stringifyJson } from './json.js';
import { Changes, type PatchOptions, requiresKey } from './patch.js';
import type { Wire } from './transport.js';

/** The condition of a write. Pass at most one. */
export interface Condition {
  /** Write only if the key has this version. 0 means that it must not exist. */
  ifVersion?: number;
  /** Write only if the key has this value. */
  ifValue?: Data;
}

/** The deadline that a put sets. Pass at most one; with none, the put removes the key's deadline. */
export interface Expiry {
  /** The key expires after this many seconds. */
  ttl?: number | undefined;
  /** The key keeps its deadline. */
  keepTtl?: boolean | undefined;
  /** The key expires at this time. It is converted to a TTL by this machine's clock. */
  expiresAt?: Date | undefined;
}

export interface AddOptions {
  /** Fail with `OutOfBounds` if the sum is less than this. */
  atLeast?: number | bigint;
  /** Fail with `OutOfBounds` if the sum is greater than this. */
  atMost?: number | bigint;
  /** The key's TTL in seconds, if this add creates it. */
  ttl?: number | undefined;
}

export interface AddSpreadOptions {
  /** The counter's TTL in seconds, if this add creates it. All cells expire together. */
  ttl?: number | undefined;
}

/** One operation of a batch. Each works like the client's method of the same name. */
export type Operation =
  | { op: 'get'; key: Data }
  | ({ op: 'put'; key: Data; value: Data } & Condition & Expiry)
  | ({ op: 'putJson'; key: Data; value: unknown } & Condition & Expiry)
  | ({ op: 'patch'; key: Data; patch: object } & Condition & PatchOptions)
  | ({ op: 'delete'; key: Data } & Condition)
  | ({ op: 'add'; key: Data; delta: number | bigint } & AddOptions)
  | ({ op: 'addSpread'; key: Data; delta: number | bigint } & AddSpreadOptions)
  | { op: 'touch'; key: Data; ttl: number }
  | { op: 'persist'; key: Data }
  | ({ op: 'check'; key: Data } & Condition);

/** What an operation has returned. The writes of an atomic batch return nothing. */
export interface Success {
  ok: true;
  /** Of a get, if the key exists. */
  entry?: Entry;
  /** Of a write other than a delete. */
  version?: number;
  /** Of a delete, a touch or a persist. */
  existed?: boolean;
  /** Of an add. */
  sum?: bigint;
}

/** @internal A validated operation. */
export interface Encoded {
  key: Data;
  isWrite: boolean;
  /** The operation checks a range that starts at `key`. */
  isRange?: boolean;
  /** The length of a put's value. */
  size?: number;
  /** The kind of an add. An increment is positive and has no bounds. */
  add?: 'increment' | 'other';
  /** `key` is the name of a spread counter, so it is on no particular shard. */
  isSpread?: boolean;
  /** The fields of an operation on a job that determine its partition. */
  job?: { queue: string; receipt?: string; handle?: string; group?: string; deduplication_id?: string };
  /** The operation depends on a job that was read by its ID, so its failure is a conflict. */
  isOnReadJob?: boolean;
  /** The operation ends or extends the claim on a job, so its commit is urgent. */
  isOnClaim?: boolean;
  json: string;
  /** Receives the operation's result when its transaction has committed. */
  onCommit?: (result: Wire['Result']) => void;
  /** Called for each atomic batch that contains this write. */
  onSend?: (response: Promise<unknown>) => void;
}

/** @internal */
export type ExpiryFields = { ttl?: string; keep_ttl?: boolean };

/** @internal */
export interface Addition {
  delta: bigint;
  atLeast?: bigint;
  atMost?: bigint;
  ttl?: string;
}

/** @internal */
export function encode(operation: Operation, atomic = false): Encoded {
  const key = checkedKey(operation.key);
  switch (operation.op) {
    case 'get':
      return encodeGet(key);
    case 'put':
      return encodePut(key, checked(operation.value, 'a value'), conditionOf(operation), expiryOf(operation));
    case 'putJson':
      return encodePut(key, stringifyJson(operation.value), conditionOf(operation), expiryOf(operation));
    case 'patch':
      return encodePatch(key, new Changes(operation.patch), operation);
    case 'delete':
    case 'check':
      return encodeConditional(operation.op, key, conditionOf(operation));
    case 'add':
      return encodeAdd(key, additionOf(operation.delta, operation), !atomic);
    case 'addSpread':
      return encodeAddSpread(key, additionOf(operation.delta, operation));
    case 'touch':
      return encoded(key, true, { touch: { ...inBody('key', key), ttl: ttlOf(operation.ttl) } });
    case 'persist':
      return encoded(key, true, { touch: { ...inBody('key', key), persist: true } });
    default:
      throw new TypeError(`unknown operation ${String((operation as { op: unknown }).op)}`);
  }
}

/** @internal */
export function encodeGet(key: Data): Encoded {
  return encoded(key, false, { get: inBody('key', key) });
}

/** @internal */
export function encodePut(key: Data, value: Data, condition: Condition, expiry: ExpiryFields): Encoded {
  const put = Object.assign(inBody('key', key), inBody('value', value), conditionFields(condition), expiry);
  return { ...encoded(key, true, { put }), size: value.length };
}

/** @internal */
export function encodePatch(key: Data, changes: Changes, options: Condition & PatchOptions): Encoded {
  const { ttl } = options;
  const fields = { ...inBody('key', key), ...conditionFields(conditionOf(options)) };
  // A node of release 0.4.0 creates the key unless it is told not to.
  const existence = isConditional(options) ? {} : requiresKey(options) ? { if_exists: true } : { create: true };
  const others = { ...existence, ttl: ttl === undefined ? undefined : ttlOf(ttl) };
  return { key, isWrite: true, json: stringifyJson({ patch: { ...fields, ...others, ...changes.toWire() } }) };
}

/** @internal */
export function encodeConditional(op: 'delete' | 'check', key: Data, condition: Condition): Encoded {
  const fields = { ...inBody('key', key), ...conditionFields(condition) };
  return op === 'delete' ? encoded(key, true, { delete: fields }) : encoded(key, false, { check: fields });
}

/** @internal */
export function encodeAdd(key: Data, { delta, atLeast, atMost, ttl }: Addition, returnsSum: boolean): Encoded {
  const add = { ...inBody('key', key), delta, at_least: atLeast, at_most: atMost, ttl, return_value: returnsSum };
  const isIncrement = delta > 0 && atLeast === undefined && atMost === undefined;
  return { key, isWrite: true, add: isIncrement ? 'increment' : 'other', json: stringifyJson({ add }) };
}

/** @internal The put with the largest value, unless one of the operations checks a range. */
export function largestPut(operations: Encoded[]): Encoded | undefined {
  if (operations.some(({ isRange }) => isRange)) return undefined;
  return operations.reduce<Encoded | undefined>((a, b) => ((b.size ?? 0) > (a?.size ?? 0) ? b : a), undefined);
}

/** @internal */
export function encodeAddSpread(key: Data, { delta, ttl }: Addition): Encoded {
  const json = stringifyJson({ add_spread: { ...inBody('key', key), delta, ttl } });
  return { key, isWrite: true, isSpread: true, json };
}

/** @internal Returns the body of `/v1/batch`. */
export function batchBody(operations: { json: string }[], fields: Omit<Wire['BatchBody'], 'operations'> = {}): string {
  const others = JSON.stringify(fields).slice(1, -1);
  return `{"operations":[${operations.map(({ json }) => json).join(',')}]${others && `,${others}`}}`;
}

/** @internal */
export function successOf(key: Data, result: Wire['Result']): Success {
  if ('found' in result) return { ok: true, entry: entryOfResult(key, result) };
  return {
    ok: true,
    ...('version' in result && { version: result.version }),
    ...('existed' in result && { existed: result.existed }),
    ...('sum' in result && { sum: BigInt(result.sum_text ?? result.sum) }),
  };
}

/** @internal */
export function resultOf(key: Data, outcome: Wire['Result'] | KritaError): Success | KritaError {
  return outcome instanceof KritaError ? outcome : successOf(key, outcome);
}

/** @internal */
export function conditionOf({ ifVersion, ifValue }: Condition): Condition {
  if (ifVersion === undefined) return ifValue === undefined ? {} : { ifValue: checked(ifValue, 'ifValue') };
  if (ifValue !== undefined) throw new RequestError('pass at most one of ifVersion and ifValue');
  return { ifVersion: natural(ifVersion, 'ifVersion') };
}

/** @internal */
export function isConditional({ ifVersion, ifValue }: Condition): boolean {
  return ifVersion !== undefined || ifValue !== undefined;
}

/** @internal */
export function expiryOf({ ttl, keepTtl, expiresAt }: Expiry): ExpiryFields {
  if (Number(ttl !== undefined) + Number(Boolean(keepTtl)) + Number(expiresAt !== undefined) > 1) {
    throw new RequestError('pass at most one of ttl, keepTtl and expiresAt');
  }
  if (expiresAt !== undefined) return { ttl: ttlOf(Math.max(1, expiresAt.getTime() - Date.now()) / 1000) };
  if (ttl !== undefined) return { ttl: ttlOf(ttl) };
  return keepTtl ? { keep_ttl: true } : {};
}

/** @internal */
export function ttlOf(seconds: number): string {
  const ms = milliseconds(seconds, 'ttl');
  if (ms === 0 || !Number.isSafeInteger(ms)) throw new RequestError('ttl must be more than 0 and at most 30 years');
  return `${ms}ms`;
}

/** @internal */
export function additionOf(delta: number | bigint, { atLeast, atMost, ttl }: AddOptions): Addition {
  return {
    delta: integer(delta, 'delta'),
    atLeast: atLeast === undefined ? undefined : integer(atLeast, 'atLeast'),
    atMost: atMost === undefined ? undefined : integer(atMost, 'atMost'),
    ttl: ttl === undefined ? undefined : ttlOf(ttl),
  };
}

/** @internal The most jobs in one request. */
export const JOBS_MAX = 1000;

/** @internal */
export function checkJobCount(count: number): void {
  if (count > JOBS_MAX) throw new RequestError(`a request must send or update at most ${JOBS_MAX} jobs`);
}

/** @internal */
export function fits64Bits(value: bigint): boolean {
  return BigInt.asIntN(64, value) === value;
}

function integer(value: number | bigint, what: string): bigint {
  if (typeof value === 'bigint' ? fits64Bits(value) : Number.isSafeInteger(value)) return BigInt(value);
  throw new RequestError(`${what} must be a safe integer or a bigint of 64 bits, not ${String(value)}`);
}

function conditionFields({ ifVersion, ifValue }: Condition) {
  return ifVersion === undefined ? inBody('if_value', ifValue) : { if_version: ifVersion };
}

function encoded(key: Data, isWrite: boolean, operation: Wire['Operation']): Encoded {
  return { key, isWrite, json: JSON.stringify(operation) };
}
