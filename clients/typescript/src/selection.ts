// The options that select the matches of a query, a count or an aggregation, and their form in a request.

import { type Bounds, inBody } from './data.js';
import { type Where, whereOf } from './filter.js';
import { type FieldName, type Path, fieldOf, singleField } from './paths.js';

export interface MatchOptions<T = unknown> {
  where?: Where<T>;
  /** Use the index with this name, instead of letting each shard choose. It never changes the results. */
  index?: string | undefined;
  /** `false` examines every key of the range. */
  useIndex?: boolean | undefined;
}

export interface ItemOptions<T = unknown> {
  /** Return only these fields of each value. */
  select?: readonly FieldName<T>[] | undefined;
  /** Sort by this indexed field instead of by key. */
  orderBy?: Path<T> | undefined;
  /** Return the matches in descending order. */
  reverse?: boolean | undefined;
  /** Do not fetch the values. */
  keysOnly?: boolean | undefined;
}

/** @internal */
export type Selection = ReturnType<typeof selectionOf>;

/** @internal Returns the fields of a request that select its values. */
export function selectionOf<T>({ prefix, start, end }: Bounds, { where, index, useIndex }: MatchOptions<T>) {
  const range = { ...inBody('prefix', prefix), ...inBody('start', start), ...inBody('end', end) };
  return { ...range, where: whereOf(where), index, without_index: useIndex === false || undefined };
}

/** @internal Returns the fields of a query that shape and order its items. */
export function shapeOf<T>({ select, orderBy, reverse, keysOnly }: ItemOptions<T>) {
  return {
    select: select?.map((name) => fieldOf(name)),
    order_by: orderBy === undefined ? undefined : singleField(orderBy, 'orderBy'),
    reverse,
    keys_only: keysOnly,
    // Embedded values would be parsed with the response, which rounds their numbers.
    value_format: 'bytes',
  };
}
