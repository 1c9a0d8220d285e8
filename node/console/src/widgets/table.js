// Tables. On a narrow screen, the style sheet turns each row into a block of labelled cells.

/** @import { Child } from '../lib/dom.js' */

import { h } from '../lib/dom.js';

/**
 * @template Row
 * @typedef {object} Column
 * @property {string} title
 * @property {(row: Row) => Child} cell
 * @property {'number' | 'actions' | 'wide' | 'key'} [kind] A wide column takes the remaining space.
 * @property {{active: boolean, order: 'ascending' | 'descending', choose: () => unknown}} [sort]
 */

/**
 * @template Row
 * @param {object} options
 * @param {string} options.name For screen readers.
 * @param {Row[]} options.rows
 * @param {(row: Row) => string | number} options.key Identifies a row between updates.
 * @param {(Column<Row> | false)[]} options.columns
 * @param {(row: Row) => string | false} [options.rowClass]
 */
export function table({ name, rows, key, columns, rowClass }) {
  const shown = columns.filter((column) => column !== false);
  const body = rows.map((row) => {
    const cells = shown.map(({ title, kind, cell }) => h('td', { class: kind, 'data-label': title }, cell(row)));
    return h('tr', { 'data-key': key(row), class: rowClass?.(row) }, cells);
  });
  return h(
    'div',
    { class: 'table', role: 'group', 'aria-label': name, tabindex: 0 },
    h('table', { 'aria-label': name }, h('thead', {}, h('tr', {}, shown.map(heading))), h('tbody', {}, body)),
  );
}

/** @template Row @param {Column<Row>} column */
function heading({ title, kind, sort }) {
  const attributes = { scope: 'col', class: kind, 'aria-sort': sort?.active && sort.order };
  if (sort) return h('th', attributes, h('button', { type: 'button', on: { click: sort.choose } }, title));
  return h('th', attributes, kind === 'actions' ? h('span', { class: 'visually-hidden' }, title) : title);
}

/** The line below a table. @param {Child} summary @param {...Child} controls */
export const tableFooter = (summary, ...controls) =>
  h(
    'div',
    { class: 'table-footer' },
    h('span', { class: 'muted' }, summary),
    h('div', { class: 'actions' }, ...controls),
  );
