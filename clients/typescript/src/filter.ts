// Filters on JSON values. Names and constants stay data, so they never become part of an expression.

import { checked } from './data.js';
import { RequestError } from './errors.js';
import { type Decimal, parseJson, stringifyJson } from './json.js';
import type { Numeric } from './numbers.js';
import {
  type ElementOf,
  type FieldName,
  type MemberOf,
  type Path,
  type ValueAt,
  fieldOf,
  pathText,
  stepsOf,
} from './paths.js';

/** A constant in a filter. A `Date` compares by instant with strings in RFC 3339 form, such as `putJson` stores. */
export type Scalar = string | number | bigint | boolean | null | Decimal | Date;

/** The constants with which a field of type `V` can be compared. */
export type Constant<V> = unknown extends V
  ? Scalar
  : V extends bigint | Decimal
    ? Numeric
    : number extends V
      ? Numeric
      : string extends V
        ? string | Date
        : Extract<V, Scalar>;

/** Names the fields of `T`, and checks their constants at compile time. */
export interface Fields<T> {
  <P extends Path<T>>(path: P): Field<ValueAt<T, P & string>>;
  (names: readonly string[]): Field;
}

/** A filter, a function that builds one from the fields of `T`, or the text form. */
export type Where<T = unknown> = Filter | ((field: Fields<T>) => Filter) | string;

/** @internal */
export const SYMBOLS = { eq: '=', ne: '!=', lt: '<', le: '<=', gt: '>', ge: '>=' };

type Predicate = keyof typeof SYMBOLS | 'in' | 'starts_with' | 'exists';

/** @internal The tree of a filter. */
export type Condition =
  | { operator: 'and' | 'or' | 'not'; operands: Condition[] }
  | { operator: Predicate; field: string | string[]; constants: unknown[] };

/** @internal A time constant, in its wire form. */
export class Time {
  constructor(readonly time: string) {}
}

/** A condition on a JSON value. */
export class Filter {
  /** @internal */
  readonly condition: Condition;

  /** @internal */
  constructor(condition: Condition) {
    this.condition = condition;
  }

  and(...others: Filter[]): Filter {
    return this.#join('and', others);
  }

  or(...others: Filter[]): Filter {
    return this.#join('or', others);
  }

  not(): Filter {
    return new Filter({ operator: 'not', operands: [this.condition] });
  }

  /** Returns the structured form of the REST API. */
  toJSON(): object {
    return structured(this.condition);
  }

  /** Returns the text form, with every name and constant quoted. */
  toString(): string {
    return printed(this.condition);
  }

  #join(operator: 'and' | 'or', others: Filter[]): Filter {
    // A long chain stays flat, so it does not reach the limit on nesting.
    const operands = [this, ...others].flatMap((filter: Filter) => {
      if (!(filter instanceof Filter)) throw new TypeError(`${operator} takes filters, such as field('a').eq(1)`);
      const { condition } = filter;
      return 'operands' in condition && condition.operator === operator ? condition.operands : [condition];
    });
    return new Filter({ operator, operands });
  }
}

/** A field of a JSON value. No comparison holds for a missing field. If the types differ, only `ne` holds. */
export class Field<V = unknown> {
  readonly #field: string | string[];

  /** @internal */
  constructor(name: FieldName) {
    this.#field = fieldOf(name);
  }

  eq(constant: Constant<V>): Filter {
    return this.#test('eq', [constant]);
  }

  ne(constant: Constant<V>): Filter {
    return this.#test('ne', [constant]);
  }

  lt(constant: Constant<V>): Filter {
    return this.#test('lt', [constant]);
  }

  le(constant: Constant<V>): Filter {
    return this.#test('le', [constant]);
  }

  gt(constant: Constant<V>): Filter {
    return this.#test('gt', [constant]);
  }

  ge(constant: Constant<V>): Filter {
    return this.#test('ge', [constant]);
  }

  /** The field equals one of the constants. */
  in(constants: readonly Constant<V>[] | ReadonlySet<Constant<V>>): Filter {
    if (typeof constants === 'string') throw new TypeError('in takes a list of constants, not one string');
    return this.#test('in', [...constants]);
  }

  /** The field is a string that starts with `prefix`. */
  startsWith(prefix: string): Filter {
    return this.#test('starts_with', [checked(prefix, 'a prefix')]);
  }

  /** The field exists. It may be null. */
  exists(): Filter {
    return this.#test('exists', []);
  }

  /** The field is an array with an element that equals the constant. It does not search in strings. */
  contains(constant: Constant<ElementOf<V>>): Filter {
    return this.elements().eq(constant);
  }

  /** Any element of this array. Two conditions on it may hold for different elements. */
  elements(): Field<ElementOf<V>> {
    return new Field(pathText([...stepsOf(this.#field), null]));
  }

  /** The member of this field with exactly this name. */
  member<K extends (unknown extends V ? string : keyof NonNullable<V> & string)>(name: K): Field<MemberOf<V, K>> {
    return new Field(pathText([...stepsOf(this.#field), ...fieldOf([name])]));
  }

  #test(operator: Predicate, constants: unknown[]): Filter {
    return new Filter({ operator, field: this.#field, constants: constants.map(constantOf) });
  }
}

/** Names a field of a value of any type: `field('status').eq('open').and(field('amount').ge(100))`. */
export function field(name: FieldName): Field {
  return new Field(name);
}

/** @internal Returns the `where` of a request. */
export function whereOf<T>(where: Where<T> | undefined): Filter | string | undefined {
  if (where === undefined || typeof where === 'string') return where;
  const filter = typeof where === 'function' ? where(field as Fields<T>) : where;
  if (filter instanceof Filter) return filter;
  throw new TypeError("where must be a filter such as field('status').eq('open'), or its text form");
}

function constantOf(constant: unknown): unknown {
  const isObject = typeof constant === 'object' && constant !== null;
  if (Object.prototype.toString.call(constant) === '[object Date]') {
    if (Number.isNaN(Number(constant))) throw new RequestError('cannot compare with an invalid Date');
    return new Time((constant as Date).toISOString());
  }
  const text = constant === undefined ? '{}' : stringifyJson(constant);
  // An object with toJSON stands for what `putJson` stores for it.
  if (!/^[[{]/.test(text)) return isObject ? parseJson(text, { decimals: true }) : constant;
  throw new TypeError('a constant must be a string, a number, a bigint, a boolean, null, a Decimal or a Date');
}

function structured(condition: Condition): object {
  if ('operands' in condition) {
    const operands = condition.operands.map(structured);
    return { [condition.operator]: condition.operator === 'not' ? operands[0] : operands };
  }
  const { operator, field, constants } = condition;
  if (operator === 'in') return { in: { field, values: constants } };
  return { [operator]: { field, [operator === 'starts_with' ? 'prefix' : 'value']: constants[0] } };
}

function printed(condition: Condition): string {
  if ('operands' in condition) {
    const operands = condition.operands.map((it) => ('operands' in it ? `(${printed(it)})` : printed(it)));
    return condition.operator === 'not' ? `not ${operands.join()}` : operands.join(` ${condition.operator} `);
  }
  const { operator, field, constants } = condition;
  const path = pathText(stepsOf(field));
  const list = constants.map((it) => (it instanceof Time ? `time "${it.time}"` : stringifyJson(it))).join(', ');
  if (operator === 'exists') return `exists ${path}`;
  if (operator === 'in') return `${path} in (${list})`;
  return `${path} ${operator === 'starts_with' ? operator : SYMBOLS[operator]} ${list}`;
}
