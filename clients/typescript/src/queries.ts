// Queries, counts and aggregations in a transaction. The servers read the stored keys, and repeat each request at the
// commit. They cannot see buffered writes, so the client corrects the result for the keys that the attempt has written.

import type { Aggregation, Group } from './aggregate.js';
import type { Attempt } from './attempt.js';
import { compare, identity } from './data.js';
import { type Entry, entryOfItem } from './entry.js';
import { NotJson, RequestError } from './errors.js';
import { stringifyJson } from './json.js';
import { compareFields, isScalar, matcherOf } from './matching.js';
import { type Step, stepsOf, valuesAt } from './paths.js';
import type { Span } from './readlocks.js';
import { type Selection, shapeOf } from './selection.js';
import { countPages } from './source.js';
import type { Wire } from './transport.js';

type Shape = ReturnType<typeof shapeOf>;

const PAGE_ITEMS_MAX = 10_000;
const MATCHES_MAX = 100_000;

/** @internal The reads of one range and filter. */
export class RangeQuery {
  readonly #attempt: Attempt;
  readonly #span: Span;
  readonly #selection: Selection;
  /** The keys of the range that the attempt had written when the query started. */
  readonly #written: ReturnType<Attempt['writtenIn']>;

  constructor(attempt: Attempt, span: Span, selection: Selection) {
    this.#attempt = attempt;
    this.#span = span;
    this.#selection = selection;
    this.#written = attempt.writtenIn(span);
  }

  async items(shape: Shape, limit: number): Promise<Entry[]> {
    if (limit === 0) return [];
    if (this.#written.length === 0) return this.#stored(shape, limit);
    const orderBy = shape.order_by === undefined ? undefined : stepsOf(shape.order_by);
    const select = shape.select?.map((name) => stepsOf(name));
    // The merge may need a field that the caller has not selected.
    const whole = orderBy ? { ...shape, select: undefined, keys_only: false } : shape;
    // Each of the attempt's writes may hide one stored match.
    const stored = await this.#stored(whole, limit + this.#written.length);
    const own = this.#matches(await this.#attempt.get(this.#written, false), Boolean(select));

    const hidden = new Set(this.#written.map(identity));
    // Values without a scalar in the field come last in either direction.
    const compareTerms = (a: unknown, b: unknown) =>
      isScalar(a) && isScalar(b)
        ? compareFields(a, b)
        : (Number(isScalar(b)) - Number(isScalar(a))) * (shape.reverse ? -1 : 1);
    const ranked = [...stored.filter((entry) => !hidden.has(identity(entry.keyData))), ...own]
      .map((entry) => ({ entry, term: orderBy ? valuesAt(jsonOf(entry), orderBy)[0] : null }))
      .sort((a, b) => compareTerms(a.term, b.term) || compare(a.entry.keyData, b.entry.keyData));
    return (shape.reverse ? ranked.reverse() : ranked).slice(0, limit).map(({ entry }) => {
      if (shape.keys_only) return entry.withValue(undefined);
      return select ? entry.withValue(projection(jsonOf(entry), select)) : entry;
    });
  }

  async count(): Promise<number> {
    const total = await countPages((cursor) => this.#send<Wire['QueryPage']>('query', { count: true, cursor }));
    if (this.#written.length === 0) return total;
    const { before, after } = await this.#changes();
    return total - before.length + after.length;
  }

  async aggregate<T>(aggregation: Aggregation<T>): Promise<Group[]> {
    // The server validates the aggregation, even if its result is then of no use.
    const { groups } = await this.#send<Wire['Aggregates']>('aggregate', aggregation.toWire());
    const { before, after } = await this.#changes();
    if (before.length + after.length === 0) return aggregation.fromWire(groups);
    // A value cannot be subtracted from a minimum or a maximum, so the client needs all matches.
    const matches = await this.items(shapeOf({}), Infinity);
    return aggregation.evaluate(matches.map((entry) => aggregation.checked(String(entry.keyData), jsonOf(entry))));
  }

  /** Returns the written keys that match as they are stored, and those that match after the writes. */
  async #changes(): Promise<{ before: Entry[]; after: Entry[] }> {
    await this.#attempt.fetch(this.#written);
    const stored = this.#written.map((key) => this.#attempt.reads.get(identity(key))?.entry);
    const current = this.#written.map((key) => this.#attempt.current(key));
    return { before: this.#matches(stored, false), after: this.#matches(current, false) };
  }

  #matches(entries: (Entry | undefined)[], needsJson: boolean): Entry[] {
    const { where } = this.#selection;
    const existing = entries.filter((entry) => entry !== undefined);
    if (existing.length === 0 || (where === undefined && !needsJson)) return existing;
    const isMatch = matcherOf(where);
    return existing.filter((entry) => {
      const json = jsonOf(entry);
      return json !== undefined && isMatch(json);
    });
  }

  async #stored(shape: Shape, wanted: number): Promise<Entry[]> {
    const entries: Entry[] = [];
    let cursor: string | undefined;
    do {
      const limit = Math.min(PAGE_ITEMS_MAX, wanted - entries.length);
      const page: Wire['QueryPage'] = await this.#send('query', { ...shape, limit, cursor });
      if (entries.push(...page.items.map((item) => entryOfItem(item, false))) > MATCHES_MAX) {
        throw new RequestError(`a query in a transaction must have at most ${MATCHES_MAX} matches: use a snapshot`);
      }
      cursor = page.cursor ?? undefined;
    } while (cursor !== undefined && entries.length < wanted);
    return entries;
  }

  #send<R extends { check_range?: Wire['CheckedRange'] }>(route: 'query' | 'aggregate', fields: object): Promise<R> {
    return this.#attempt.query(this.#span, route, { ...this.#selection, ...fields });
  }
}

/** Returns `undefined` if the value is not JSON. */
function jsonOf(entry: Entry): unknown {
  try {
    return entry.json({ decimals: true });
  } catch (error) {
    if (error instanceof NotJson) return undefined;
    throw error;
  }
}

/** Returns the JSON text of an object with only these fields. */
function projection(json: unknown, paths: Step[][]): string {
  const insert = (target: unknown, [name, ...rest]: Step[], field: unknown): unknown => {
    if (typeof name !== 'string') return field;
    return { ...(target as object), [name]: insert(valuesAt(target, [name])[0], rest, field) };
  };
  const add = (target: unknown, steps: Step[]) =>
    valuesAt(json, steps).reduce((result, field) => insert(result, steps, field), target);
  return stringifyJson(paths.reduce(add, {}));
}
