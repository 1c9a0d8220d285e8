// Runs a query on the JSON values of a prefix, or counts or aggregates its matches.

/** @import { QueryPage } from '../lib/wire.js' */
/** @import { PageContext, Session } from '../lib/session.js' */

import { call, send } from '../lib/api.js';
import { keyCommand } from '../lib/command.js';
import { h } from '../lib/dom.js';
import { hasCode } from '../lib/errors.js';
import { plural } from '../lib/format.js';
import { ONCE, Poll } from '../lib/poll.js';
import { addExplanations, splitFields } from '../lib/queries.js';
import { link, navigate } from '../lib/router.js';
import { button, code, commandLine, empty, pageHeader } from '../widgets/basics.js';
import { checkbox, form, submitButton, textField } from '../widgets/forms.js';
import { live } from '../widgets/live.js';
import { tableFooter } from '../widgets/table.js';
import { aggregateForm, aggregateView } from './aggregates.js';
import * as parts from './data_parts.js';
import { examinedText, explanation, filterHelp, selectionBody, selectionOptions } from './query_parts.js';

/** @typedef {import('./query_parts.js').Selection & {select: string, orderBy: string, reverse: boolean}} Query */
/** @typedef {QueryPage & {readMs: number}} Result */

/** The node bounds the work for one reply. The console asks for more until a page is full, or for this long. */
const SEARCH_MS_MAX = 5000;

/** @param {PageContext} context */
export function queryPage(context) {
  const { session, parameters, signal } = context;
  const text = (/** @type {string} */ name) => parameters.get(name)?.trim() ?? '';
  /** @type {Query} */
  const query = {
    prefix: parts.chosenPrefix(context),
    where: text('where'),
    index: text('index'),
    select: text('select'),
    orderBy: text('order_by'),
    reverse: parameters.has('reverse'),
  };
  const cursor = parameters.get('cursor');
  let result;
  if (text('run') === 'count') result = live(signal, ...counter(session, query, signal));
  else if (text('run') === 'aggregate') result = aggregateView(context, query);
  else if (text('run')) {
    const poll = new Poll(signal, ONCE, () => search(query, cursor, signal));
    result = live(signal, poll, (page) => results(session, query, cursor, page));
  } else {
    const example = code('status = "open" and amount >= 100');
    result = empty('Filter JSON values by their fields', 'For example: ', example);
  }
  return [pageHeader('Query'), queryForm(query, parameters), parts.readablePrefixes(session, '/query'), result];
}

/** @param {Query} query @param {URLSearchParams} parameters */
function queryForm(query, parameters) {
  const prefix = parts.prefixField(query.prefix);
  const where = textField('Filter', { id: 'where', value: query.where, placeholder: 'All values' });
  const select = textField('Fields', {
    id: 'select',
    value: query.select,
    placeholder: 'All, or a list such as a, b.c',
  });
  const orderBy = textField('Order by', {
    id: 'order-by',
    value: query.orderBy,
    placeholder: 'Key, or an indexed field',
  });
  const index = textField('Index', { id: 'index', value: query.index, placeholder: 'The cheapest, or a name' });
  const reverse = checkbox('Descending', { checked: query.reverse });
  const open = (/** @type {'items' | 'count' | 'aggregate'} */ run) => () => {
    const texts = { where: where.input.value, select: select.input.value, order_by: orderBy.input.value };
    const more = { index: index.input.value, reverse: reverse.input.checked ? 1 : null, ...aggregates.read() };
    navigate(link('/query', { prefix: prefix.input.value, ...texts, ...more, run }));
  };
  const aggregates = aggregateForm(parameters, open('aggregate'));
  where.element.classList.add('grow');
  const main = form(
    'stack',
    open('items'),
    h('div', { class: 'toolbar' }, prefix.element, where.element),
    h(
      'div',
      { class: 'toolbar' },
      [select.element, orderBy.element, index.element, reverse.element],
      h('div', { class: 'actions' }, button('Count', open('count')), submitButton('Run query', 'primary')),
    ),
  );
  return h(
    'div',
    { class: 'panel stack' },
    main,
    h('div', { class: 'stack notices' }, filterHelp(), aggregates.element),
  );
}

/**
 * @param {Query} query @param {object} more @param {AbortSignal} signal @param {string} [snapshot]
 * @returns {Promise<QueryPage>}
 */
function request(query, more, signal, snapshot) {
  // Without `check_types`, a query that uses an index cannot see a type mismatch.
  const json = { ...selectionBody(query), check_types: true, ...more };
  const headers = { Prefer: 'last-page' };
  return call('POST', '/v1/query', { json, query: { ...parts.READ_OPTIONS, snapshot }, headers, signal });
}

/** Adds a reply to those before it. @param {QueryPage | null} sum @param {QueryPage} reply @returns {Result} */
function add(sum, reply) {
  return {
    items: [...(sum?.items ?? []), ...(reply.items ?? [])],
    cursor: reply.cursor,
    count: (sum?.count ?? 0) + reply.count,
    explain: addExplanations(sum?.explain, reply.explain),
    stale: reply.stale || (sum?.stale ?? false),
    readMs: Date.now(),
  };
}

/**
 * Fills one page, whose replies all read one point in time. Its cursor keeps no snapshot.
 * @param {Query} query @param {string | null} cursor @param {AbortSignal} signal
 */
async function search(query, cursor, signal) {
  const select = splitFields(query.select);
  const shape = {
    select: select.length > 0 ? select : null,
    order_by: query.orderBy || null,
    reverse: query.reverse,
    // As JSON, large numbers would be rounded when the reply is parsed.
    value_format: 'bytes',
  };
  const untilMs = performance.now() + SEARCH_MS_MAX;
  const isOpen = (/** @type {Result} */ sum) => sum.cursor !== null && sum.items.length < parts.PAGE_ITEMS;
  const first = await request(query, { ...shape, cursor, limit: parts.PAGE_ITEMS }, signal, 'auto');
  let [page, snapshot] = [add(null, first), first.snapshot];
  try {
    while (isOpen(page) && performance.now() < untilMs) {
      const rest = { cursor: page.cursor, limit: parts.PAGE_ITEMS - page.items.length };
      const reply = await request(query, { ...shape, ...rest }, signal, snapshot ?? 'auto');
      [page, snapshot] = [add(page, reply), snapshot ?? reply.snapshot];
    }
    return page;
  } finally {
    // If this fails, the snapshot expires by itself.
    if (snapshot && isOpen(page)) void send('DELETE', '/v1/snapshots', { query: { snapshot } }).catch(() => null);
  }
}

/**
 * Counts reply by reply, and shows the sum so far. The cursor keeps all replies on one snapshot.
 * @param {Session} session
 * @param {Query} query
 * @param {AbortSignal} signal
 * @returns {[Poll<Result>, (sum: Result) => import('../lib/dom.js').Child]}
 */
function counter(session, query, signal) {
  /** @type {Result | null} */
  let sum = null;
  /** @type {Poll<Result>} */
  const poll = new Poll(signal, ONCE, async () => {
    const next = () => request(query, { count: true, cursor: sum?.cursor }, signal);
    const reply = await next().catch((/** @type {unknown} */ error) => {
      if (!hasCode(error, 'SNAPSHOT_ENDED')) throw error;
      sum = null;
      return next();
    });
    sum = add(sum, reply);
    if (sum.cursor) void poll.refresh();
    return sum;
  });
  const render = (/** @type {Result} */ total) => [
    total.stale && parts.staleReadNotice(),
    empty(`${plural(total.count, 'matching key')}${total.cursor ? ' so far…' : ''}`, examinedText(total)),
    !total.cursor && explanation(session, total.explain, { hasMatches: total.count > 0 }),
    commandLine(keyCommand('query', query.prefix, [...selectionOptions(query), ['count']])),
  ];
  return [poll, render];
}

/** @param {Session} session @param {Query} query @param {string | null} cursor @param {Result} page */
function results(session, query, cursor, page) {
  const { prefix, select, orderBy, reverse } = query;
  const nothing = page.cursor
    ? empty('No matches so far', 'Choose Next to continue the search. An index makes it faster.')
    : empty(cursor ? 'No more matches' : 'No matches', 'Only values that are JSON can match a filter.');
  const line = keyCommand('query', prefix, [
    ...selectionOptions(query),
    select !== '' && ['select', select],
    orderBy !== '' && ['order-by', orderBy],
    reverse && ['reverse'],
  ]);
  return [
    page.stale && parts.staleReadNotice(),
    page.items.length > 0 ? parts.itemsTable('Results', page.items) : nothing,
    tableFooter(
      `${plural(page.items.length, 'key')} · ${examinedText(page)}`,
      parts.pagingButtons(cursor, page.cursor),
    ),
    // An earlier page may have had matches.
    explanation(session, page.explain, { hasMatches: page.items.length > 0 || cursor !== null }),
    commandLine(line),
  ];
}
