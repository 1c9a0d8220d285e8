// JSON without rounding. JSON.parse and JSON.stringify do the work; a number that they cannot represent passes
// through them as a marked string.

import { RequestError } from './errors.js';

const NUMBER = /^(-?)(0|[1-9]\d*)(?:\.(\d+))?(?:[eE]([+-]?\d+))?$/;

/** A prefix that no stored string has, because it is random and never leaves this module. */
const MARK = `n${crypto.getRandomValues(new Uint32Array(4)).join('_')}:`;
const MARKED = new RegExp(`"${MARK}([^"]*)"`, 'g');

/** A number with at most 15 digits and no exponent survives a conversion to a double. */
const MAY_BE_INEXACT = /[\d.]{16}|\d[eE][+-]?\d{3}|\d[eE]\+?\d/;

/** The objects whose contents JSON.stringify drops. */
const OPAQUE = /^\[object (\w*(Map|Set|ArrayBuffer|Generator| Iterator)|Promise|Blob|File|RegExp|Error)]$/;

/** A JSON number as exact text, such as `new Decimal('19.90')`. It has no arithmetic. */
export class Decimal {
  readonly text: string;

  constructor(text: string) {
    if (typeof text !== 'string' || !NUMBER.test(text)) {
      throw new RequestError(`a Decimal must be the text of a JSON number, not ${String(text)}`);
    }
    this.text = text;
  }

  /** Returns the nearest `number`. */
  toNumber(): number {
    return Number(this.text);
  }

  toString(): string {
    return this.text;
  }

  /** Other serializers get a string, which they cannot round. */
  toJSON(): string {
    return this.text;
  }

  [Symbol.toPrimitive](hint: string): string {
    if (hint !== 'string') throw new TypeError(`cannot compute with the Decimal ${this.text}: use text or toNumber()`);
    return this.text;
  }
}

export interface JsonOptions {
  /** Return every number that has a fraction or an exponent as a `Decimal`, which also keeps trailing zeros. */
  decimals?: boolean | undefined;
}

/**
 * Like `JSON.parse`, but an integer beyond 2^53 - 1 becomes a `bigint`, and any other number that a `number` would
 * change becomes a `Decimal`.
 */
export function parseJson(text: string, { decimals = false }: JsonOptions = {}): unknown {
  // This also validates the text, on which the loop relies.
  const plain: unknown = JSON.parse(text);
  if (!decimals && !MAY_BE_INEXACT.test(text)) return plain;
  const tokens = /"|-?\d[\d.eE+-]*/g;
  let marked = '';
  let copied = 0;
  for (let token; (token = tokens.exec(text));) {
    if (token[0] === '"') tokens.lastIndex = endOfString(text, token.index);
    else if (typeof numberOf(token[0], decimals) !== 'number') {
      marked += `${text.slice(copied, token.index)}"${MARK}${token[0]}"`;
      copied = tokens.lastIndex;
    }
  }
  if (copied === 0) return plain;
  return JSON.parse(marked + text.slice(copied), (_, value: unknown) =>
    typeof value === 'string' && value.startsWith(MARK) ? numberOf(value.slice(MARK.length), decimals) : value,
  );
}

/** Like `JSON.stringify`, but writes a `bigint` and a `Decimal` as numbers, and rejects what JSON would lose. */
export function stringifyJson(value: unknown): string {
  const text = JSON.stringify(value, function (this: Record<string, unknown>, name, converted: unknown) {
    const original = this[name];
    if (original instanceof Decimal || typeof original === 'bigint') return MARK + original.toString();
    if (typeof converted === 'number' && !Number.isFinite(converted)) {
      throw new RequestError(`cannot store ${converted} as JSON`);
    }
    if (original instanceof Date && converted === null) throw new RequestError('cannot store an invalid Date as JSON');
    if (Array.isArray(this) && ['undefined', 'function', 'symbol'].includes(typeof converted)) {
      throw new RequestError(`cannot store an array element of type ${typeof converted} as JSON: use null`);
    }
    const isOpaque = typeof converted === 'object' && OPAQUE.test(Object.prototype.toString.call(converted));
    if (isOpaque || ArrayBuffer.isView(original)) {
      throw new RequestError(`cannot store this ${(original as object).constructor.name} as JSON: convert it first`);
    }
    return converted;
  }) as string | undefined;
  if (text === undefined) throw new RequestError(`cannot store a value of type ${typeof value} as JSON`);
  return text.replace(MARKED, '$1');
}

/** @internal Applies a JSON merge patch (RFC 7396) to parsed values. */
export function mergePatch(target: unknown, patch: unknown): unknown {
  if (!isObject(patch)) return patch;
  const members = new Map(isObject(target) ? Object.entries(target) : []);
  for (const [name, value] of Object.entries(patch)) {
    if (value === null) members.delete(name);
    else members.set(name, mergePatch(members.get(name), value));
  }
  return Object.fromEntries(members);
}

/** @internal */
export function isObject(value: unknown): value is Record<string, unknown> {
  return typeof value === 'object' && value !== null && !Array.isArray(value) && !(value instanceof Decimal);
}

/** Returns the position after the string that starts at `start`. */
function endOfString(text: string, start: number): number {
  let at = start + 1;
  while (text[at] !== '"') at += text[at] === '\\' ? 2 : 1;
  return at + 1;
}

function numberOf(text: string, decimals: boolean): number | bigint | Decimal {
  const number = Number(text);
  if (!/[.eE]/.test(text)) return Number.isSafeInteger(number) ? number : BigInt(text);
  if (decimals || !Number.isFinite(number)) return new Decimal(text);
  const [written, parsed] = [significand(text), significand(String(number))];
  return written.digits === parsed.digits && written.exponent === parsed.exponent ? number : new Decimal(text);
}

/** @internal Splits the text of a JSON number, whose magnitude is `0.digits` times ten to the power of `exponent`. */
export function significand(text: string): { sign: number; digits: string; exponent: number } {
  const [, minus, whole = '', fraction = '', exponent = '0'] = NUMBER.exec(text) ?? [];
  const digits = (whole + fraction).replace(/^0+/, '');
  let end = digits.length;
  while (digits[end - 1] === '0') end--;
  if (end === 0) return { sign: 0, digits: '', exponent: 0 };
  return {
    sign: minus ? -1 : 1,
    digits: digits.slice(0, end),
    exponent: Number(exponent) - fraction.length + digits.length,
  };
}
