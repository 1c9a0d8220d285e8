// Patches: a merge patch with increments, its wire form, and its evaluation in a transaction.

import { type Data, describe, textOf } from './data.js';
import { NotANumber, OutOfBounds, RequestError } from './errors.js';
import { isObject, mergePatch, parseJson, stringifyJson } from './json.js';
import { type Numeric, add, compareNumbers, isNumeric } from './numbers.js';
import { checkArgument, checkOptions } from './options.js';
import { pathText } from './paths.js';

export interface PatchOptions {
  /** Create a missing or expired key, instead of failing with `ConditionFailed`. */
  create?: boolean;
  /** States the default, that the key must exist. */
  ifExists?: boolean;
  /** The key's new TTL in seconds. Default: the key keeps its deadline. */
  ttl?: number | undefined;
}

/** @internal Throws if this JSON text must not be stored. It returns a promise if the check is asynchronous. */
export type Validate = (text: string) => Promise<unknown> | undefined;

/** @internal */
export function requiresKey({ create, ifExists }: PatchOptions): boolean {
  return Boolean(ifExists) || !create;
}

const INCREMENTS_MAX = 64;

/** In a patch, adds to a number exactly instead of replacing it. A missing field counts as 0. */
export class Increment {
  readonly delta: Numeric;
  readonly atLeast: Numeric | undefined;
  readonly atMost: Numeric | undefined;

  /** The patch fails with `OutOfBounds` if the sum is less than `atLeast` or greater than `atMost`. */
  constructor(delta: Numeric = 1, bounds: { atLeast?: Numeric; atMost?: Numeric } = {}) {
    checkOptions('Increment', bounds);
    checkArgument(arguments, 0, 'delta');
    const { atLeast, atMost } = bounds;
    for (const number of [delta, atLeast === undefined ? 0 : atLeast, atMost === undefined ? 0 : atMost]) {
      if (!isNumeric(number)) throw new TypeError('an Increment takes numbers, bigints and Decimals');
      stringifyJson(number);
    }
    if (atLeast !== undefined && atMost !== undefined && compareNumbers(atLeast, atMost) > 0) {
      throw new RequestError('atLeast must not be greater than atMost');
    }
    [this.delta, this.atLeast, this.atMost] = [delta, atLeast, atMost];
  }

  /** Prevents it from being stored as an object. */
  toJSON(): never {
    throw new TypeError('an Increment must be a member of a patch, and not inside an array');
  }
}

/** @internal A validated patch. */
export class Changes {
  readonly #merge: unknown;
  readonly #increments: { names: string[]; increment: Increment }[] = [];

  constructor(patch: object) {
    const text = stringifyJson(this.#extract(patch, []) ?? (isObject(patch) ? {} : null));
    // A patch that is not an object would replace the whole value.
    if (!text.startsWith('{') || patch instanceof Increment) {
      throw new TypeError('a patch must be an object; to replace the value, use putJson');
    }
    if (this.#increments.length > INCREMENTS_MAX) {
      throw new RequestError(`a patch must have at most ${INCREMENTS_MAX} increments`);
    }
    this.#merge = parseJson(text, { decimals: true });
  }

  get hasIncrements(): boolean {
    return this.#increments.length > 0;
  }

  /** Returns the fields of a batch's operation. */
  toWire(): object {
    const increment = this.#increments.map(({ names, increment: { delta, atLeast, atMost } }) => ({
      field: pathText(names),
      delta,
      at_least: atLeast,
      at_most: atMost,
    }));
    return { json: this.#merge, increment: this.hasIncrements ? increment : undefined };
  }

  /** Returns the JSON text of the patched value. */
  apply(key: Data, json: unknown): string {
    let value = mergePatch(json, this.#merge);
    for (const { names, increment } of this.#increments) {
      const sum = sumOf(key, value, names, increment);
      value = mergePatch(
        value,
        names.reduceRight<unknown>((inner, name) => ({ [name]: inner }), sum),
      );
    }
    return stringifyJson(value);
  }

  /** Returns the value without its increments, or `undefined` if nothing else remains. */
  #extract(value: unknown, names: string[]): unknown {
    if (value instanceof Increment) return void this.#increments.push({ names, increment: value });
    if (Object.prototype.toString.call(value) !== '[object Object]' || !isObject(value)) return value;
    if (typeof value.toJSON === 'function') return value;
    const before = this.#increments.length;
    const members = Object.entries(value)
      .map(([name, member]) => [name, this.#extract(member, [...names, name])])
      .filter(([, member]) => member !== undefined);
    return members.length === 0 && this.#increments.length > before ? undefined : Object.fromEntries(members);
  }
}

function sumOf(key: Data, json: unknown, names: string[], { delta, atLeast, atMost }: Increment): Numeric {
  const [subject, details] = [`the field ${pathText(names, 'needed')} of ${describe(key)}`, { key: textOf(key) }];
  let field = json;
  for (const name of names) {
    if (field === undefined) break;
    field = isObject(field) ? (Object.hasOwn(field, name) ? field[name] : undefined) : null;
  }
  if (field !== undefined && !isNumeric(field)) throw new NotANumber(`${subject} is not a number`, details);
  let sum;
  try {
    sum = add(field ?? 0, delta);
  } catch (cause) {
    throw new OutOfBounds(`${subject} would have too many digits`, { ...details, cause });
  }
  if (compareNumbers(sum, atLeast ?? sum) >= 0 && compareNumbers(sum, atMost ?? sum) <= 0) return sum;
  throw new OutOfBounds(`${subject} would violate a bound`, details);
}
