// Aggregations: their request and result, and their evaluation in the client for a transaction that has written to
// their range. docs/develop/aggregates.md defines the rules.

import { RequestError } from './errors.js';
import { Decimal, type JsonOptions, parseJson, significand, stringifyJson } from './json.js';
import { compareFields, isScalar } from './matching.js';
import { type Numeric, add, divide, isNumeric } from './numbers.js';
import { type FieldName, type Path, type Step, fieldOf, pathText, stepsOf, valuesAt } from './paths.js';
import type { Wire } from './transport.js';

/** One path, or a list of fields. A single dot is the whole value, such as a counter. */
export type FieldList<T = unknown> = Path<T> | '.' | readonly FieldName<T>[];

/** What to compute. A field with `[]` contributes each of its elements. */
export interface Measures<T = unknown> extends JsonOptions {
  /** Return one group for each combination of these fields. A missing field is in the group of `null`. */
  groupBy?: FieldList<T> | undefined;
  sum?: FieldList<T> | undefined;
  min?: FieldList<T> | undefined;
  max?: FieldList<T> | undefined;
  avg?: FieldList<T> | undefined;
  /** Count how often these fields are present and not `null`. */
  countOf?: FieldList<T> | undefined;
}

/** The results of one group, by the paths of their fields. No number is rounded, except the averages in `rounded`. */
export interface Group {
  key: Record<string, unknown>;
  /** The number of values, or of elements if `groupBy` names elements. */
  count: number;
  sum: Record<string, Numeric>;
  min: Record<string, unknown>;
  max: Record<string, unknown>;
  avg: Record<string, Numeric | null>;
  countOf: Record<string, number>;
  /** The fields whose average has no finite decimal form, and has 34 significant digits. */
  rounded: string[];
}

interface Column {
  /** The name under which the caller finds the result. */
  label: string;
  steps: Step[];
  wire: string | string[];
}

type Role = 'groupBy' | 'sum' | 'min' | 'max' | 'avg' | 'countOf';

/** A value, and the element of it that `groupBy` has made a row. */
interface Row {
  json: unknown;
  element: unknown;
}

/** @internal A validated aggregation. */
export class Aggregation<T> {
  readonly #columns: Record<Role, Column[]>;
  readonly #options: JsonOptions;

  constructor({ groupBy, sum, min, max, avg, countOf, decimals }: Measures<T>) {
    const of = (fields: FieldList<T> | undefined) =>
      (typeof fields === 'string' ? [fields] : ((fields ?? []) as readonly FieldName[])).map(columnOf);
    this.#columns = {
      groupBy: of(groupBy),
      sum: of(sum),
      min: of(min),
      max: of(max),
      avg: of(avg),
      countOf: of(countOf),
    };
    this.#options = { decimals };
  }

  /** Returns its fields of the request. */
  toWire(): Wire['AggregateBody'] {
    const of = (role: Role) => this.#columns[role].map(({ wire }) => wire);
    const measures = { sum: of('sum'), min: of('min'), max: of('max'), avg: of('avg'), count_of: of('countOf') };
    return { group_by: of('groupBy'), ...measures, as_text: true };
  }

  fromWire(groups: Wire['AggregateGroup'][]): Group[] {
    // The server may spell a path differently.
    const spellings = new Map<string, string>();
    const idOf = (path: string) => spellings.get(path) ?? spellings.set(path, pathText(columnOf(path).steps)).get(path);
    return groups.map(({ key, count, sum, min, max, avg, count_of: countOf, rounded = [] }) => {
      const texts = { groupBy: key, sum, min, max, avg, countOf };
      const textOf = (role: Role, { label }: Column) =>
        Object.entries(texts[role] ?? {}).find(([path]) => idOf(path) === idOf(label))?.[1] as string;
      return this.#group(count, textOf, ({ label }) => rounded.some((path) => idOf(path) === idOf(label)));
    });
  }

  /** Aggregates values that were parsed with `decimals`. */
  evaluate(values: unknown[]): Group[] {
    const { groupBy } = this.#columns;
    const elements = groupBy.find(({ steps }) => steps.includes(null))?.steps ?? [];
    const rowSteps = elements.slice(0, elements.lastIndexOf(null) + 1);
    const fieldsOf = ({ json, element }: Row, { steps }: Column) =>
      rowSteps.every((step, index) => step === steps[index])
        ? valuesAt(element, steps.slice(rowSteps.length))
        : valuesAt(json, steps);

    const groups = new Map<string, { key: unknown[]; rows: Row[] }>();
    if (groupBy.length === 0) groups.set('', { key: [], rows: [] });
    for (const row of values.flatMap((json) => valuesAt(json, rowSteps).map((element) => ({ json, element })))) {
      const key = groupBy.map((column) => fieldsOf(row, column)[0] ?? null);
      const id = key.map(keyText).join('\0');
      (groups.get(id) ?? groups.set(id, { key, rows: [] }).get(id))?.rows.push(row);
    }
    const sorted = [...groups].sort(([leftId, left], [rightId, right]) => {
      const orders = left.key.map((field, index) => compareFields(field, right.key[index]));
      return orders.find((order) => order !== 0) ?? (leftId < rightId ? -1 : 1);
    });
    return sorted.map(([, { key, rows }]) => {
      const all = (column: Column) => rows.flatMap((row) => fieldsOf(row, column));
      const textOf = (role: Role, column: Column) =>
        role === 'groupBy' ? keyText(key[groupBy.indexOf(column)]) : stringifyJson(MEASURES[role](all(column)));
      return this.#group(rows.length, textOf, (column) => average(all(column))?.rounded ?? false);
    });
  }

  /** Returns a key's value, or throws if the aggregation cannot use it. `undefined` is a value that is not JSON. */
  checked(key: string, json: unknown): unknown {
    const { groupBy, sum, avg, min, max, countOf } = this.#columns;
    const lacksArray = ({ steps }: Column) =>
      steps.some((step, at) => step === null && !valuesAt(json, steps.slice(0, at)).every(isArrayOrNull));
    const fails = (columns: Column[], isUsable: (field: unknown) => boolean) =>
      columns.find(
        ({ steps }) => json === undefined || valuesAt(json, steps).some((it) => it !== null && !isUsable(it)),
      );
    const column =
      fails([...sum, ...avg], isNumeric) ??
      fails([...min, ...max], isScalar) ??
      fails(groupBy, () => true) ??
      [groupBy, sum, avg, min, max, countOf].flat().find(lacksArray);
    if (column === undefined) return json ?? null;
    const reason = json === undefined ? 'its value is not JSON' : `the field ${column.label} has the wrong type`;
    throw new RequestError(`cannot aggregate "${key}": ${reason}; correct the value, or exclude it with a filter`);
  }

  #group(count: number, textOf: (role: Role, column: Column) => string, isRounded: (of: Column) => boolean): Group {
    const of = <V>(role: Role) =>
      Object.fromEntries(
        this.#columns[role].map((column) => [column.label, parseJson(textOf(role, column), this.#options) as V]),
      );
    return {
      key: of('groupBy'),
      count,
      sum: of('sum'),
      min: of('min'),
      max: of('max'),
      avg: of('avg'),
      countOf: of('countOf'),
      rounded: this.#columns.avg.filter(isRounded).map(({ label }) => label),
    };
  }
}

const MEASURES: Record<Exclude<Role, 'groupBy'>, (fields: unknown[]) => unknown> = {
  sum: (fields) => fields.filter(isNumeric).reduce<Numeric>(add, 0),
  min: (fields) => extreme(fields, 1),
  max: (fields) => extreme(fields, -1),
  avg: (fields) => average(fields)?.value ?? null,
  countOf: (fields) => fields.filter((field) => field !== null).length,
};

const isArrayOrNull = (field: unknown) => field === null || Array.isArray(field);

function columnOf(name: FieldName): Column {
  const [wire, steps] = [fieldOf(name), name === '.' ? [] : stepsOf(name)];
  return { label: typeof name === 'string' ? name : pathText(steps, 'needed'), steps, wire };
}

function average(fields: unknown[]) {
  const numbers = fields.filter(isNumeric);
  return numbers.length === 0 ? undefined : divide(numbers.reduce<Numeric>(add, 0), numbers.length);
}

/** Returns the first field in this direction. Among equal ones, that with the least text. */
function extreme(fields: unknown[], direction: 1 | -1): unknown {
  const precedes = (a: unknown, b: unknown) => {
    const order = compareFields(a, b) * direction;
    return order === 0 ? stringifyJson(a) < stringifyJson(b) : order < 0;
  };
  const comparable = fields.filter((field) => field !== null && isScalar(field));
  if (new Set(comparable.map((field) => (isNumeric(field) ? 'number' : typeof field))).size > 1) {
    throw new RequestError('cannot aggregate: min and max need values of one type; exclude the others with a filter');
  }
  return comparable.reduce((best, field) => (best === null || precedes(field, best) ? field : best), null);
}

/** Returns the JSON text that all equal fields share. */
function keyText(field: unknown): string {
  if (!isNumeric(field)) return stringifyJson(field);
  const { sign, digits, exponent } = significand(String(field));
  if (sign === 0) return '0';
  const scientific = `${sign < 0 ? '-' : ''}${digits.replace(/^(\d)(?=\d)/, '$1.')}e${exponent - 1}`;
  return Math.abs(exponent - 1) < 40 ? add(new Decimal(scientific), 0).text : scientific;
}
