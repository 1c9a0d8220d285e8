// The aggregates of the query page: counts, sums, extremes and averages of the matches, by group.

/** @import { AggregateGroup, Aggregates, QueryPage } from '../lib/wire.js' */
/** @import { AggregatePart } from '../lib/queries.js' */
/** @import { PageContext } from '../lib/session.js' */
/** @import { Column } from '../widgets/table.js' */
/** @import { Selection } from './query_parts.js' */

import { call } from '../lib/api.js';
import { keyCommand } from '../lib/command.js';
import { h } from '../lib/dom.js';
import { count, plural } from '../lib/format.js';
import { ONCE, Poll } from '../lib/poll.js';
import { AGGREGATE_NAMES, AGGREGATE_PARTS, fieldsOf, splitFields, valuesOf } from '../lib/queries.js';
import { button, code, commandLine, empty, muted, notice } from '../widgets/basics.js';
import { form, submitButton, textField } from '../widgets/forms.js';
import { liveView } from '../widgets/live.js';
import { table, tableFooter } from '../widgets/table.js';
import { READ_OPTIONS, staleReadNotice } from './data_parts.js';
import { examinedText, explanation, selectionBody, selectionOptions } from './query_parts.js';

/** A result can have 10,000 groups, which would take seconds to draw. */
const GROUPS_PER_STEP = 200;

const ROUNDED = 'An average with ≈ has no finite decimal form, and is rounded to 34 significant digits.';

/** @param {URLSearchParams} parameters @param {AggregatePart} part */
const listOf = (parameters, part) => parameters.get(part)?.trim() ?? '';

/**
 * Returns the form, and a function that reads it as parameters of the URL.
 * @param {URLSearchParams} parameters @param {() => void} submit
 */
export function aggregateForm(parameters, submit) {
  const fields = AGGREGATE_NAMES.map((part) => ({
    part,
    ...textField(AGGREGATE_PARTS[part], { id: part, value: listOf(parameters, part) }),
  }));
  const hint = 'Each box takes a list of fields, such as status, address.city. Every group also has its count.';
  const element = h(
    'details',
    { open: parameters.get('run') === 'aggregate' },
    h('summary', {}, 'Aggregates'),
    form(
      'stack',
      submit,
      h(
        'div',
        { class: 'field-grid' },
        fields.map((field) => field.element),
      ),
      tableFooter(hint, submitButton('Aggregate')),
    ),
  );
  return { element, read: () => Object.fromEntries(fields.map(({ part, input }) => [part, input.value])) };
}

/** @param {PageContext} context @param {Selection} selection */
export function aggregateView({ session, parameters, signal }, selection) {
  const parts = AGGREGATE_NAMES.filter((part) => splitFields(listOf(parameters, part)).length > 0);
  const lists = Object.fromEntries(parts.map((part) => [part, splitFields(listOf(parameters, part))]));
  const poll = new Poll(signal, ONCE, async () => {
    // As JSON numbers, the results would be rounded when the reply is parsed.
    const json = { ...selectionBody(selection), ...lists, as_text: true };
    // One request reads the whole range, so only the node's limit for aggregates applies.
    const query = { consistency: READ_OPTIONS.consistency };
    /** @type {Aggregates} */
    const reply = await call('POST', '/v1/aggregate', { json, query, signal, timeoutMs: null });
    if (reply.explain.index !== null && !hasMatches(reply)) {
      reply.explain.type_mismatch ??= await typeMismatch(selection, signal);
    }
    return { ...reply, readMs: Date.now() };
  });
  const line = keyCommand('query', selection.prefix, [
    ...selectionOptions(selection),
    ...Object.entries(lists).map(
      ([part, list]) => /** @type {[string, string]} */ ([part.replace('_', '-'), list.join(',')]),
    ),
    parts.length === 0 && ['count'],
  ]);
  let shownMax = GROUPS_PER_STEP;
  function showMore() {
    shownMax += GROUPS_PER_STEP;
    view.redraw();
  }
  const view = liveView(signal, poll, (result) => {
    const { groups, explain, stale } = result;
    const rows = groups.slice(0, shownMax);
    const isCut = rows.length < groups.length;
    const summary = `${isCut ? `${count(rows.length)} of ` : ''}${plural(groups.length, 'group')}`;
    return [
      stale && staleReadNotice(),
      rows[0] ? groupsTable(rows, rows[0], parameters) : empty('No matches', 'There are no groups.'),
      hasMatches(result) && explain.type_mismatch !== undefined && notice('warning', explain.type_mismatch),
      rows.some((group) => group.rounded?.length) && muted(ROUNDED),
      tableFooter(`${summary} · ${examinedText(result)}`, isCut && button('Show more', showMore)),
      explanation(session, explain, { hasMatches: hasMatches(result) }),
      commandLine(line),
    ];
  });
  return view.element;
}

/** @param {Aggregates} result */
const hasMatches = ({ groups }) => groups.some((group) => group.count > 0);

/**
 * Through an index, only a query can see a type mismatch.
 * @param {Selection} selection @param {AbortSignal} signal
 */
async function typeMismatch(selection, signal) {
  const json = { ...selectionBody(selection), count: true, check_types: true };
  /** @type {QueryPage} */
  const page = await call('POST', '/v1/query', { json, query: READ_OPTIONS, signal });
  return page.explain.type_mismatch;
}

/** @param {AggregateGroup[]} rows @param {AggregateGroup} first @param {URLSearchParams} parameters */
function groupsTable(rows, first, parameters) {
  /** @param {AggregatePart} part @returns {Column<AggregateGroup>[]} */
  const columnsOf = (part) =>
    fieldsOf(first, part, listOf(parameters, part)).map((field) => ({
      title: part === 'group_by' ? field : `${part}(${field})`,
      kind: part === 'group_by' ? 'key' : 'number',
      cell(group) {
        const mark = part === 'avg' && group.rounded?.includes(field) ? '≈' : '';
        return h('span', { class: 'result' }, code(mark + valuesOf(group, part)[field]));
      },
    }));
  const [keys = [], ...measures] = AGGREGATE_NAMES.map(columnsOf);
  return table({
    name: 'Groups',
    rows,
    key: (group) => JSON.stringify(group.key),
    columns: [...keys, { title: 'Count', kind: 'number', cell: (group) => count(group.count) }, ...measures.flat()],
  });
}
