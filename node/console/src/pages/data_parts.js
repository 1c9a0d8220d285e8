// What the pages for browsing, querying and tailing share: the prefix field, the table of items, and paging.

/** @import { Item, Permission } from '../lib/wire.js' */
/** @import { Bytes } from '../lib/bytes.js' */
/** @import { PageContext, Session } from '../lib/session.js' */

import { fromBase64, parseKey, showKey, showKeyBase64, toHex, toText } from '../lib/bytes.js';
import { ALL_KEYS } from '../lib/command.js';
import { h } from '../lib/dom.js';
import { UNKNOWN, bytes, clock, duration } from '../lib/format.js';
import { linkWith, link, navigate } from '../lib/router.js';
import { button, code, muted, notice } from '../widgets/basics.js';
import { textField } from '../widgets/forms.js';
import { table } from '../widgets/table.js';

export const PAGE_ITEMS = 50;

/** Reads fall back to a stale replica, so that data stays visible without a quorum. */
export const READ_OPTIONS = { consistency: 'available', timeout_ms: 4000 };

export const KEY_HINT = 'Write a binary byte as \\xNN.';

const PREVIEW_BASE64_MAX = 400;
const CURSORS_KEPT_MAX = 1000;

/** The cursor of the page before each visited page. @type {Map<string, string>} */
const previousCursors = new Map();

/** @param {string} base64 */
export function keyLink(base64) {
  const key = showKeyBase64(base64);
  return h('a', { class: 'mono', href: link('/key', { key }) }, key);
}

/** @param {string} base64 */
export const prefixText = (base64) => (base64 === '' ? 'all keys' : code(showKeyBase64(base64)));

/** The URL's prefix. Without one, it is the widest that the token may read. @param {PageContext} context */
export function chosenPrefix({ session, parameters }) {
  const named = parameters.get('prefix');
  return named ? parseKey(named) : widestPrefix(session, 'read');
}

/** @param {Session} session @param {Permission} permission @returns {Bytes} */
export const widestPrefix = (session, permission) =>
  session.prefixes(permission).sort((a, b) => a.length - b.length)[0] ?? new Uint8Array();

/** @param {Bytes} prefix */
export const prefixField = (prefix) =>
  textField('Prefix', { id: 'prefix', value: showKey(prefix), placeholder: 'All keys' });

/** The field for `parsePrefix`. @param {string} value */
export const requiredPrefixField = (value) => textField('Prefix', { value, placeholder: `A prefix, or ${ALL_KEYS}` });

/** Links to the prefixes of a token that may not read all keys. @param {Session} session @param {string} path */
export function readablePrefixes(session, path) {
  if (session.may('read', new Uint8Array())) return null;
  const prefixes = session.prefixes('read').map(showKey);
  const links = prefixes.map((prefix) => h('a', { class: 'mono', href: link(path, { prefix }) }, prefix));
  return h('p', { class: 'inline' }, muted('This token may read'), links);
}

export const staleReadNotice = () =>
  notice('warning', 'No quorum confirmed this read. It comes from a replica, and may be out of date.');

export const LOCK_WARNING = 'This key is a lock. It cannot be saved, and deleting it takes the lock from its holder.';

/** The start of a value, on one line. @param {string} base64 */
export function preview(base64) {
  const value = fromBase64(base64.slice(0, PREVIEW_BASE64_MAX));
  if (value.length === 0) return 'empty';
  // The cut may split a character of up to four bytes.
  const cuts = base64.length > PREVIEW_BASE64_MAX ? [0, 1, 2, 3] : [0];
  const text = cuts.map((cut) => toText(value.subarray(0, value.length - cut))).find((each) => each !== null) ?? null;
  const isBinary = text === null || text.includes('\0');
  return isBinary ? `binary: ${toHex(value.subarray(0, 16))}` : text + (cuts.length > 1 ? '…' : '');
}

/** @param {string} name @param {Item[]} items */
export function itemsTable(name, items) {
  const size = (/** @type {string} */ base64) => Math.floor((base64.replace(/=+$/, '').length * 3) / 4);
  return table({
    name,
    rows: items,
    key: (item) => item.key_base64,
    columns: [
      { title: 'Key', kind: 'key', cell: (item) => keyLink(item.key_base64) },
      {
        title: 'Value',
        kind: 'wide',
        cell: (item) => h('div', { class: 'preview' }, preview(item.value_base64 ?? '')),
      },
      { title: 'Size', kind: 'number', cell: (item) => bytes(size(item.value_base64 ?? '')) },
      {
        title: 'TTL',
        kind: 'number',
        cell: ({ deadline }) =>
          deadline ? [deadline.lease && muted('Lock, '), duration(deadline.remaining_ms)] : UNKNOWN,
      },
      { title: 'Version', kind: 'number', cell: (item) => muted(item.version) },
    ],
  });
}

/** Says when data that is not refreshed was read. @param {number} unixMs */
export const readAt = (unixMs) => `read at ${clock(unixMs)}`;

/** @param {string | null} cursor The cursor of this page. @param {string | null} next */
export function pagingButtons(cursor, next) {
  const open = (/** @type {string} */ target) => () => navigate(linkWith({ cursor: target }));
  if (previousCursors.size >= CURSORS_KEPT_MAX) previousCursors.clear();
  if (next) previousCursors.set(next, cursor ?? '');
  const previous = cursor ? previousCursors.get(cursor) : undefined;
  return [
    cursor && previous !== '' && button('First', open('')),
    previous !== undefined && button('Previous', open(previous)),
    next && button('Next', open(next)),
  ];
}
