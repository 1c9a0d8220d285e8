// The paths of fields in JSON values: their types, their text form, and the fields that they name.

import { checked } from './data.js';
import { RequestError } from './errors.js';
import { type Decimal, isObject } from './json.js';

type Leaf = string | number | bigint | boolean | null | undefined | Decimal | Date;

/** What can follow the path of a field of type `V`. */
type Below<V, Depth extends unknown[] = []> = unknown extends V
  ? `.${string}` | `[]${string}`
  : Depth['length'] extends 6
    ? never
    : V extends Leaf
      ? never
      : V extends readonly (infer Element)[]
        ? `[]${'' | Below<Element, [...Depth, 0]>}`
        : { [K in keyof V & string]: `.${K}${'' | Below<V[K], [...Depth, 0]>}` }[keyof V & string];

type WithoutDot<S> = S extends `.${infer Rest}` ? Rest : never;

/** The paths of the fields of `T`, such as `address.city` or `lines[].sku`, up to six levels deep. */
export type Path<T> = unknown extends T ? string : WithoutDot<Below<T>>;

/** The type of the elements of an array. */
export type ElementOf<V> = unknown extends V ? unknown : V extends readonly (infer Element)[] ? Element : never;

/** The type of the member `K` of `V`. */
export type MemberOf<V, K> = unknown extends V ? unknown : V extends object ? V[K & keyof V] : never;

/** The type of the field of `T` at path `P`. */
export type ValueAt<T, P extends string> = P extends `${infer Head}.${infer Rest}`
  ? ValueAt<StepOf<T, Head>, Rest>
  : StepOf<T, P>;

/** The type that a name, followed by any number of `[]`, leads to. */
type StepOf<T, S extends string> = S extends `${infer List}[]` ? ElementOf<StepOf<T, List>> : MemberOf<T, S>;

/** A field of `T`: a path, or a list of member names, which may contain any character. */
export type FieldName<T = unknown> = Path<T> | readonly string[];

/** @internal A member's name, or `null` for any element of an array. */
export type Step = string | null;

const WORD = String.raw`[\p{Alphabetic}_][\p{Alphabetic}\p{N}_-]*`;
const NAME = String.raw`(?:${WORD}|"(?:[^"\\]|\\.)*")`;

/** @internal The pattern of a path's text, which also matches a keyword and a string. */
export const PATH = String.raw`${NAME}(?:\[\]|\.${NAME})*`;

const [WHOLE_PATH, STEP] = [new RegExp(`^${PATH}$`, 'u'), new RegExp(String.raw`\[\]|${NAME}`, 'gu')];
const WHOLE_WORD = new RegExp(`^${WORD}$`, 'u');

/** @internal Returns a field in a request. */
export function fieldOf(name: string | readonly string[]): string | string[] {
  if (typeof name === 'string') return checked(name, 'a field') as string;
  return name.map((part) => checked(part, 'a field') as string);
}

/** @internal Like `fieldOf`, for an option in which a list would look like several fields. */
export function singleField(path: string, option: string): string {
  if (!Array.isArray(path)) return checked(path, option) as string;
  throw new TypeError(
    `${option} must be one field, not a list: write a nested field as 'a.b', and pass the fields of a compound ` +
      'index as fields',
  );
}

/** @internal */
export function stepsOf(name: string | readonly string[]): Step[] {
  if (typeof name !== 'string') return [...name];
  try {
    const steps = WHOLE_PATH.test(name.trim()) && name.match(STEP);
    if (steps) return steps.map((step) => (step === '[]' ? null : step[0] === '"' ? String(JSON.parse(step)) : step));
  } catch {
    // A quoted name is not a JSON string.
  }
  throw new RequestError(
    `a field must be a path such as address.city, or a list of names, not ${JSON.stringify(name)}`,
  );
}

/** @internal In a filter, every name must be quoted, because it could be a keyword. */
export function pathText(steps: readonly Step[], quoting: 'all' | 'needed' = 'all'): string {
  const nameOf = (name: string) => (quoting === 'needed' && WHOLE_WORD.test(name) ? name : JSON.stringify(name));
  return steps.map((step, index) => (step === null ? '[]' : `${index > 0 ? '.' : ''}${nameOf(step)}`)).join('');
}

/** @internal Returns the fields of a parsed value that a path names. */
export function valuesAt(json: unknown, steps: readonly Step[]): unknown[] {
  const below = (value: unknown, step: Step): unknown[] => {
    if (step === null) return Array.isArray(value) ? value : [];
    return isObject(value) && Object.hasOwn(value, step) ? [value[step]] : [];
  };
  return steps.reduce((values, step) => values.flatMap((value) => below(value, step)), [json]);
}
