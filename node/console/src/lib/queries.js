// Interprets what queries and indexes exchange with the node: lists of fields, explanations and aggregates.

/** @import { AggregateGroup, Explanation } from './wire.js' */
/** @import { Bytes } from './bytes.js' */

import { fromText } from './bytes.js';
import { ALL_KEYS } from './command.js';

/** @typedef {{name: string, prefix: Bytes, fields: string}} IndexDraft */
/** @typedef {keyof typeof AGGREGATE_PARTS} AggregatePart */

/** The lists of fields in an aggregation, by their names in the API and in the order of their columns. */
export const AGGREGATE_PARTS = {
  group_by: 'Group by',
  sum: 'Sum',
  min: 'Minimum',
  max: 'Maximum',
  avg: 'Average',
  count_of: 'Count of',
};

export const AGGREGATE_NAMES = /** @type {AggregatePart[]} */ (Object.keys(AGGREGATE_PARTS));

/** A field in a list: anything up to a comma that is not inside quotes. */
const LISTED_FIELD = /(?:"(?:[^"\\]|\\.)*"|[^,])+/g;

/** A word for a POSIX shell, as the node quotes it. */
const SHELL_WORD = /(?:'[^']*'|\\.|[^\s'\\])+/g;

/** Splits a list such as `a, "b,c".d`. @param {string} list */
export const splitFields = (list) => (list.match(LISTED_FIELD) ?? []).map((field) => field.trim()).filter(Boolean);

/**
 * Reads the command in `suggested_index`. Returns null if it has another form.
 * @param {string} line @returns {IndexDraft | null}
 */
export function parseSuggestion(line) {
  const words = (line.match(SHELL_WORD) ?? []).map((word) => word.replace(/'([^']*)'|\\(.)/g, '$1$2'));
  const [name = '', prefixFlag, prefix = '', fieldsFlag = '', fields = ''] = words.slice(3);
  const isKnown =
    line.startsWith('kritactl index create ') && prefixFlag === '--prefix' && /^--fields?$/.test(fieldsFlag);
  return isKnown && words.length === 8 ? { name, prefix: fromText(prefix === ALL_KEYS ? '' : prefix), fields } : null;
}

/**
 * Explains several replies as one. The first text of each kind is kept, because the last reply is often short.
 * @param {Explanation | undefined} earlier @param {Explanation} later @returns {Explanation}
 */
export const addExplanations = (earlier, later) => ({
  index: earlier?.index ?? later.index,
  examined: (earlier?.examined ?? 0) + later.examined,
  plan: earlier?.plan ?? later.plan,
  suggested_index: earlier?.suggested_index ?? later.suggested_index,
  type_mismatch: earlier?.type_mismatch ?? later.type_mismatch,
});

/**
 * The fields of one part of a group, in the order of `list`. The node sorts them by name, and may respell them.
 * @param {AggregateGroup} group @param {AggregatePart} part @param {string} list
 */
export function fieldsOf(group, part, list) {
  const requested = splitFields(list);
  const rank = (/** @type {string} */ field) =>
    requested.includes(field) ? requested.indexOf(field) : requested.length;
  return Object.keys(valuesOf(group, part)).sort((a, b) => rank(a) - rank(b));
}

/** @param {AggregateGroup} group @param {AggregatePart} part */
export const valuesOf = (group, part) => (part === 'group_by' ? group.key : (group[part] ?? {}));
