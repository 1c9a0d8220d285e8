// Filters on JSON values. They travel as structured data, so a constant never becomes part of an expression.

import { checked } from './data.js';
import { type Decimal, stringifyJson } from './json.js';

/** A constant in a filter. A `Date` is compared as the text that `putJson` stores for it. */
export type Scalar = string | number | bigint | boolean | null | Decimal | Date;

type Leaf = Scalar | undefined | readonly unknown[];

/** The dotted paths of the fields of `T`, up to six levels deep. Any string if `T` is unknown. */
export type Path<T, Depth extends unknown[] = []> = unknown extends T
  ? string
  : Depth['length'] extends 6
    ? never
    : T extends Leaf
      ? never
      : { [K in keyof T & string]: K | `${K}.${Path<T[K], [...Depth, 0]>}` }[keyof T & string];

/** The type of the field of `T` at path `P`. */
export type ValueAt<T, P extends string> = unknown extends T
  ? unknown
  : T extends object
    ? P extends keyof T
      ? T[P]
      : P extends `${infer K extends keyof T & string}.${infer Rest}`
        ? ValueAt<T[K], Rest>
        : never
    : never;

/** The constants with which a field of type `V` can be compared. */
export type Constant<V> = unknown extends V
  ? Scalar
  : V extends bigint | Decimal
    ? number | bigint | Decimal
    : number extends V
      ? number | bigint | Decimal
      : string extends V
        ? string | Date
        : Extract<V, Scalar>;

/** A field of `T`: a dotted path, or a list of member names, which may contain any character. */
export type FieldName<T = unknown> = Path<T> | readonly string[];

/** Names the fields of `T`, and checks their constants at compile time. */
export interface Fields<T> {
  <P extends Path<T>>(path: P): Field<ValueAt<T, P & string>>;
  (names: readonly string[]): Field;
}

/** A filter, a function that builds one from the fields of `T`, or the text form. */
export type Where<T = unknown> = Filter | ((field: Fields<T>) => Filter) | string;

/** A condition on a JSON value. */
export class Filter {
  readonly #operator: string;
  readonly #operand: unknown;

  /** @internal */
  constructor(operator: string, operand: unknown) {
    this.#operator = operator;
    this.#operand = operand;
  }

  and(...others: Filter[]): Filter {
    return this.#join('and', others);
  }

  or(...others: Filter[]): Filter {
    return this.#join('or', others);
  }

  not(): Filter {
    return new Filter('not', this);
  }

  /** Returns the structured form of the REST API. */
  toJSON(): object {
    return { [this.#operator]: this.#operand };
  }

  #join(operator: string, others: Filter[]): Filter {
    // A long chain stays flat, so it does not reach the limit on nesting.
    const operands = [this, ...others].flatMap((filter: Filter) => {
      if (!(filter instanceof Filter)) throw new TypeError(`${operator} takes filters, such as field('a').eq(1)`);
      return filter.#operator === operator ? (filter.#operand as Filter[]) : [filter];
    });
    return new Filter(operator, operands);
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
    return this.#compare('eq', constant);
  }

  ne(constant: Constant<V>): Filter {
    return this.#compare('ne', constant);
  }

  lt(constant: Constant<V>): Filter {
    return this.#compare('lt', constant);
  }

  le(constant: Constant<V>): Filter {
    return this.#compare('le', constant);
  }

  gt(constant: Constant<V>): Filter {
    return this.#compare('gt', constant);
  }

  ge(constant: Constant<V>): Filter {
    return this.#compare('ge', constant);
  }

  /** The field equals one of the constants. */
  in(constants: readonly Constant<V>[] | ReadonlySet<Constant<V>>): Filter {
    if (typeof constants === 'string') throw new TypeError('in takes a list of constants, not one string');
    return new Filter('in', { field: this.#field, values: Array.from(constants, scalar) });
  }

  /** The field is a string that starts with `prefix`. */
  startsWith(prefix: string): Filter {
    return new Filter('starts_with', { field: this.#field, prefix: checked(prefix, 'a prefix') });
  }

  /** The field exists. It may be null. */
  exists(): Filter {
    return new Filter('exists', { field: this.#field });
  }

  #compare(operator: string, constant: unknown): Filter {
    return new Filter(operator, { field: this.#field, value: scalar(constant) });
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

/** @internal Returns a field in a request. */
export function fieldOf(name: string | readonly string[]): string | string[] {
  if (typeof name === 'string') return checked(name, 'a field') as string;
  return name.map((part) => checked(part, 'a field') as string);
}

function scalar(constant: unknown): unknown {
  if (constant !== undefined && !/^[[{]/.test(stringifyJson(constant))) return constant;
  throw new TypeError('a constant must be a string, a number, a bigint, a boolean, null, a Decimal or a Date');
}
