// What queries, counts, aggregates and tails share: the selection of values, its help, and the explanation.

/** @import { Explanation } from '../lib/wire.js' */
/** @import { Bytes } from '../lib/bytes.js' */
/** @import { Session } from '../lib/session.js' */

import { toBase64 } from '../lib/bytes.js';
import { h } from '../lib/dom.js';
import { count, sentence } from '../lib/format.js';
import { parseSuggestion } from '../lib/queries.js';
import { link, navigate } from '../lib/router.js';
import { button, code, copyable, muted, notice } from '../widgets/basics.js';
import { readAt } from './data_parts.js';
import { createIndex } from './indexes.js';

/** An empty `index` lets the shards choose. @typedef {{prefix: Bytes, where: string, index: string}} Selection */

const EXAMPLES = [
  ['status = "open" and amount >= 100', 'Compare with =, !=, <, <=, > or >=. Combine with and, or and not.'],
  ['address.city in ("Oslo", "Bern")', 'A nested field has one of these values.'],
  ['name starts_with "A" or not exists name', 'A string has a prefix, or a field is missing.'],
  ['tags contains "gift"', 'An array has this element.'],
  ['lines[].quantity > 1', 'Any element matches. Two conditions may be met by different elements.'],
  ['created >= time "2026-01-31T12:00:00Z"', 'Compare RFC 3339 times as instants. Without time, they compare as text.'],
];

export const filterHelp = () =>
  h(
    'details',
    {},
    h('summary', {}, 'Filter syntax'),
    h(
      'dl',
      { class: 'examples' },
      EXAMPLES.map(([filter, meaning]) => [h('dt', {}, code(filter)), h('dd', { class: 'muted' }, meaning)]),
    ),
  );

/** @param {Selection} selection */
export const selectionBody = ({ prefix, where, index }) => ({
  prefix_base64: toBase64(prefix),
  where: where || undefined,
  index: index || null,
});

/** @param {Selection} selection @returns {import('../lib/command.js').Option[]} */
export const selectionOptions = ({ where, index }) => [
  where !== '' && ['where', where],
  index !== '' && ['index', index],
];

/** @param {{explain: Explanation, readMs: number}} result */
export function examinedText({ explain: { index, examined }, readMs }) {
  return `${count(examined)} examined ${index ? `with the index ${index}` : 'without an index'} · ${readAt(readMs)}`;
}

/**
 * Shows what the shards chose, and what would help. A type mismatch matters only if nothing has matched.
 * @param {Session} session @param {Explanation} explain @param {{hasMatches: boolean}} result
 */
export function explanation(session, { plan, suggested_index: suggested, type_mismatch: mismatch }, { hasMatches }) {
  return [
    typeof mismatch === 'string' &&
      !hasMatches &&
      notice('warning', h('strong', {}, 'Type mismatch. '), sentence(mismatch)),
    typeof plan === 'string' &&
      h('div', {}, h('div', { class: 'caption' }, 'Plan'), h('p', { class: 'prose' }, sentence(plan))),
    typeof suggested === 'string' && suggestion(session, suggested),
  ];
}

/** @param {Session} session @param {string} line */
function suggestion(session, line) {
  const draft = parseSuggestion(line);
  const showBuild = () => navigate(link('/indexes'));
  const action =
    draft && !session.isReadOnly && session.may('admin', draft.prefix)
      ? button('Create this index', () => createIndex(session, showBuild, draft))
      : muted(`An administrator of the prefix can create it${session.isReadOnly ? ' on the primary' : ''}.`);
  const title = h('div', { class: 'table-footer' }, 'With this index, the query would examine fewer keys.', action);
  return notice('info', h('div', { class: 'stack notices' }, title, copyable(line, 'suggested command')));
}
