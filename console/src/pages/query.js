// Runs a query on the JSON values of a prefix, or counts its matches.

/** @import { QueryPage } from '../../api.js' */
/** @import { Bytes } from '../lib/bytes.js' */
/** @import { PageContext } from '../lib/session.js' */

import { call } from '../lib/api.js';
import { toBase64 } from '../lib/bytes.js';
import { keyCommand } from '../lib/command.js';
import { h } from '../lib/dom.js';
import { count, plural } from '../lib/format.js';
import { ONCE, Poll } from '../lib/poll.js';
import { link, navigate } from '../lib/router.js';
import { button, code, commandLine, empty, pageHeader } from '../widgets/basics.js';
import { checkbox, form, submitButton, textField } from '../widgets/forms.js';
import { live } from '../widgets/live.js';
import { tableFooter } from '../widgets/table.js';
import * as parts from './data_parts.js';

/** @typedef {{prefix: Bytes, where: string, select: string, orderBy: string, reverse: boolean}} Query */
/** @typedef {QueryPage & {readMs: number}} Result */

/** The node bounds the work for one reply. The console asks for more until a page is full, or for this long. */
const SEARCH_MS_MAX = 5000;

/** A field in a list: anything up to a comma that is not inside quotes. */
const LISTED_FIELD = /(?:"(?:[^"\\]|\\.)*"|[^,])+/g;

/** @param {PageContext} context */
export function queryPage(context) {
  const { session, parameters, signal } = context;
  const text = (/** @type {string} */ name) => parameters.get(name)?.trim() ?? '';
  /** @type {Query} */
  const query = {
    prefix: parts.chosenPrefix(context),
    where: text('where'),
    select: text('select'),
    orderBy: text('order_by'),
    reverse: parameters.has('reverse'),
  };
  const cursor = parameters.get('cursor');
  let result;
  if (text('run') === 'count') result = live(signal, ...counter(query, signal));
  else if (text('run')) {
    const poll = new Poll(signal, ONCE, () => search(query, cursor, signal));
    result = live(signal, poll, (page) => results(query, cursor, page));
  } else {
    const example = code('status = "open" and amount >= 100');
    result = empty('Filter JSON values by their fields', 'For example: ', example);
  }
  return [pageHeader('Query'), queryForm(query), parts.readablePrefixes(session, '/query'), result];
}

/** @param {Query} query */
function queryForm(query) {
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
  const reverse = checkbox('Descending', { checked: query.reverse });
  const open = (/** @type {'items' | 'count'} */ run) => () => {
    const texts = { where: where.input.value, select: select.input.value, order_by: orderBy.input.value };
    navigate(link('/query', { prefix: prefix.input.value, ...texts, reverse: reverse.input.checked ? 1 : null, run }));
  };
  where.element.classList.add('grow');
  return form(
    'panel stack',
    open('items'),
    h('div', { class: 'toolbar' }, prefix.element, where.element),
    h(
      'div',
      { class: 'toolbar' },
      [select.element, orderBy.element, reverse.element],
      h('div', { class: 'actions' }, button('Count', open('count')), submitButton('Run query', 'primary')),
    ),
  );
}

/** @param {Query} query @param {object} more @param {AbortSignal} signal @returns {Promise<QueryPage>} */
function request({ prefix, where }, more, signal) {
  const json = { prefix_base64: toBase64(prefix), where: where || null, ...more };
  return call('POST', '/v1/query', { json, query: parts.READ_OPTIONS, signal });
}

/** Adds a reply to those before it. @param {QueryPage | null} sum @param {QueryPage} reply @returns {Result} */
function add(sum, reply) {
  return {
    items: [...(sum?.items ?? []), ...(reply.items ?? [])],
    cursor: reply.cursor,
    count: (sum?.count ?? 0) + reply.count,
    explain: {
      index: reply.explain.index ?? sum?.explain.index ?? null,
      examined: (sum?.explain.examined ?? 0) + reply.explain.examined,
    },
    stale: reply.stale || (sum?.stale ?? false),
    readMs: Date.now(),
  };
}

/** @param {Query} query @param {string | null} cursor @param {AbortSignal} signal */
async function search(query, cursor, signal) {
  const shape = {
    select: query.select.match(LISTED_FIELD)?.map((field) => field.trim()),
    order_by: query.orderBy || null,
    reverse: query.reverse,
    // As JSON, large numbers would be rounded when the reply is parsed.
    value_format: 'bytes',
  };
  const untilMs = performance.now() + SEARCH_MS_MAX;
  let page = add(null, await request(query, { ...shape, cursor, limit: parts.PAGE_ITEMS }, signal));
  while (page.cursor && page.items.length < parts.PAGE_ITEMS && performance.now() < untilMs) {
    const rest = { cursor: page.cursor, limit: parts.PAGE_ITEMS - page.items.length };
    page = add(page, await request(query, { ...shape, ...rest }, signal));
  }
  return page;
}

/**
 * Counts reply by reply, and shows the sum so far.
 * @param {Query} query
 * @param {AbortSignal} signal
 * @returns {[Poll<Result>, (sum: Result) => import('../lib/dom.js').Child]}
 */
function counter(query, signal) {
  /** @type {Result | null} */
  let sum = null;
  /** @type {Poll<Result>} */
  const poll = new Poll(signal, ONCE, async () => {
    sum = add(sum, await request(query, { count: true, cursor: sum?.cursor }, signal));
    if (sum.cursor) void poll.refresh();
    return sum;
  });
  const render = (/** @type {Result} */ total) => [
    total.stale && parts.staleReadNotice(),
    empty(`${plural(total.count, 'matching key')}${total.cursor ? ' so far…' : ''}`, explanation(total)),
    commandLine(keyCommand('query', query.prefix, [query.where !== '' && ['where', query.where], ['count']])),
  ];
  return [poll, render];
}

/** @param {Result} result */
function explanation({ explain: { index, examined }, readMs }) {
  return `${count(examined)} examined ${index ? `with the index ${index}` : 'without an index'} · ${parts.readAt(readMs)}`;
}

/** @param {Query} query @param {string | null} cursor @param {Result} page */
function results({ prefix, where, select, orderBy, reverse }, cursor, page) {
  const nothing = page.cursor
    ? empty('No matches so far', 'Choose Next to continue the search. An index makes it faster.')
    : empty(cursor ? 'No more matches' : 'No matches', 'Only values that are JSON can match a filter.');
  const line = keyCommand('query', prefix, [
    where !== '' && ['where', where],
    select !== '' && ['select', select],
    orderBy !== '' && ['order-by', orderBy],
    reverse && ['reverse'],
  ]);
  return [
    page.stale && parts.staleReadNotice(),
    page.items.length > 0 ? parts.itemsTable('Results', page.items) : nothing,
    tableFooter(`${plural(page.items.length, 'key')} · ${explanation(page)}`, parts.pagingButtons(cursor, page.cursor)),
    commandLine(line),
  ];
}
