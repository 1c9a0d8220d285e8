// Evaluates filters and orders values in the client, for the buffered writes of a transaction, which the servers cannot
// see. docs/reference/filters.md defines the rules, and tests/shared/queries.js compares the results with a server's.

import { compare } from './data.js';
import { RequestError } from './errors.js';
import { type Condition, type Filter, SYMBOLS, Time } from './filter.js';
import { parseJson } from './json.js';
import { type Numeric, compareNumbers, isNumeric } from './numbers.js';
import { PATH, stepsOf, valuesAt } from './paths.js';

const TIME = /^(\d{4}-\d\d-\d\d)[Tt ](\d\d:\d\d):([0-5]\d|60)(?:\.(\d+))?(?:[Zz]|([+-])([01]\d|2[0-3]):([0-5]\d))$/;
const TOKEN = new RegExp(String.raw`${PATH}|-?\d[\d.eE+-]*|[!<>]=|\S`, 'gu');

const COMPARISONS = {
  eq: (order: number) => order === 0,
  ne: (order: number) => order !== 0,
  lt: (order: number) => order < 0,
  le: (order: number) => order <= 0,
  gt: (order: number) => order > 0,
  ge: (order: number) => order >= 0,
};

/** @internal Returns the test of parsed values. A text must be one that a server has accepted. */
export function matcherOf(where: Filter | string | undefined): (json: unknown) => boolean {
  const condition = typeof where === 'string' ? new Parser(where).filter() : where?.condition;
  return (json) => !condition || holds(condition, json);
}

/** @internal Whether an index can list this field. */
export function isScalar(value: unknown): boolean {
  return rankOf(value) < 4;
}

/** @internal Compares fields as `orderBy` does. Arrays and objects come last, and are equal. */
export function compareFields(left: unknown, right: unknown): number {
  const [a, b] = [instantOf(left) ?? left, instantOf(right) ?? right];
  return rankOf(a) - rankOf(b) || (isScalar(a) ? compareAlike(a, b) : 0);
}

function holds(condition: Condition, json: unknown): boolean {
  if ('operands' in condition) {
    const results = condition.operands.map((operand) => holds(operand, json));
    if (condition.operator === 'and') return !results.includes(false);
    return results.includes(true) === (condition.operator === 'or');
  }
  const { operator, field, constants } = condition;
  return valuesAt(json, stepsOf(field)).some((value) => {
    if (operator === 'exists') return true;
    if (operator === 'starts_with') return typeof value === 'string' && value.startsWith(constants[0] as string);
    return constants.some((constant) => COMPARISONS[operator === 'in' ? 'eq' : operator](order(value, constant)));
  });
}

/** Returns NaN if the types differ. */
function order(value: unknown, constant: unknown): number {
  const [a, b] = constant instanceof Time ? [instantOf(value), instantOf(constant.time)] : [value, constant];
  return isScalar(a) && rankOf(a) === rankOf(b) ? compareAlike(a, b) : NaN;
}

function rankOf(value: unknown): number {
  return [value === null, typeof value === 'boolean', isNumeric(value), typeof value === 'string', true].indexOf(true);
}

function compareAlike(a: unknown, b: unknown): number {
  if (isNumeric(a)) return compareNumbers(a, b as Numeric);
  // UTF-8 cannot tell unpaired surrogates apart.
  if (typeof a === 'string') return a === b ? 0 : compare(a, b as string) || (a < (b as string) ? -1 : 1);
  return Number(a) - Number(b);
}

/** Returns the spelling of an RFC 3339 time that sorts by instant, or `undefined` for any other value. */
function instantOf(value: unknown): string | undefined {
  const parts = typeof value === 'string' && TIME.exec(value);
  if (!parts) return undefined;
  const [, day, minute, second, fraction = '', sign = '+', hours = '0', minutes = '0'] = parts;
  const local = new Date(`${day}T${minute}Z`);
  if (!(local.toJSON() ?? '').startsWith(`${day}T${minute}`)) return undefined;
  const offsetMs = Number(`${sign}1`) * (Number(hours) * 60 + Number(minutes)) * 60_000;
  const utc = new Date(local.getTime() - offsetMs).toISOString().slice(0, -':00.000Z'.length);
  const date = utc.replace('-000001-12-31', '0000-01-00').replace('+010000-01-01', '9999-12-32');
  return `${date}:${second}${`.${fraction}`.replace(/\.?0*$/, '')}+00:00`;
}

/** Parses the text form of a filter; json/src/filter/syntax.rs has its grammar. */
class Parser {
  /** The remaining tokens, last first. */
  readonly #tokens: string[];

  constructor(text: string) {
    this.#tokens = [...(text.match(TOKEN) ?? [])].reverse();
  }

  filter(): Condition {
    return this.#list('or', () => this.#list('and', () => this.#operand()));
  }

  #list(operator: 'and' | 'or', operand: () => Condition): Condition {
    const operands = [operand()];
    while (this.#take(operator)) operands.push(operand());
    return { operator, operands };
  }

  #operand(): Condition {
    if (this.#take('(')) return this.#closed(this.filter());
    if (this.#take('not')) return { operator: 'not', operands: [this.#operand()] };
    if (this.#take('true')) return { operator: 'and', operands: [] };
    if (this.#take('false')) return { operator: 'or', operands: [] };
    if (this.#take('exists')) {
      return { operator: 'exists', field: this.#take('(') ? this.#closed(this.#next()) : this.#next(), constants: [] };
    }
    const field = this.#next();
    return this.#take('not') ? { operator: 'not', operands: [this.#predicate(field)] } : this.#predicate(field);
  }

  #predicate(field: string): Condition {
    if (this.#take('contains')) return { operator: 'eq', field: `${field}[]`, constants: [this.#constant()] };
    if (this.#take('starts_with')) return { operator: 'starts_with', field, constants: [this.#constant()] };
    for (const operator of Object.keys(SYMBOLS) as (keyof typeof SYMBOLS)[]) {
      if (this.#take(SYMBOLS[operator])) return { operator, field, constants: [this.#constant()] };
    }
    if (!this.#take('in') || !this.#take('(')) throw malformed();
    const constants = [];
    for (; !this.#take(')'); this.#take(',')) constants.push(this.#constant());
    return { operator: 'in', field, constants };
  }

  #constant(): unknown {
    if (this.#take('time')) return new Time(parseJson(this.#next()) as string);
    const token = this.#next();
    return parseJson(token.startsWith('"') ? token : token.toLowerCase());
  }

  #closed<T>(inner: T): T {
    if (!this.#take(')')) throw malformed();
    return inner;
  }

  #take(token: string): boolean {
    return this.#tokens.at(-1)?.toLowerCase() === token && Boolean(this.#tokens.pop());
  }

  #next(): string {
    const token = this.#tokens.pop();
    if (token === undefined) throw malformed();
    return token;
  }
}

function malformed(): RequestError {
  return new RequestError('cannot evaluate this filter on the writes of a transaction: build it with field()');
}
