// Lists the keys with a prefix, a page at a time.

/** @import { ScanPage } from '../lib/wire.js' */

import { call } from '../lib/api.js';
import { showKey, toBase64Url } from '../lib/bytes.js';
import { h } from '../lib/dom.js';
import { plural } from '../lib/format.js';
import { ONCE, Poll } from '../lib/poll.js';
import { link, navigate } from '../lib/router.js';
import { empty, pageHeader } from '../widgets/basics.js';
import { form, submitButton } from '../widgets/forms.js';
import { live } from '../widgets/live.js';
import { tableFooter } from '../widgets/table.js';
import * as parts from './data_parts.js';

/** @param {import('../lib/session.js').PageContext} context */
export function browsePage(context) {
  const { session, parameters, signal } = context;
  const prefix = parts.chosenPrefix(context);
  const cursor = parameters.get('cursor');
  const field = parts.prefixField(prefix);
  const search = () => navigate(link('/data', { prefix: field.input.value }));

  const poll = new Poll(signal, ONCE, async () => {
    const range = { prefix: toBase64Url(prefix), key_encoding: 'base64url', limit: parts.PAGE_ITEMS, cursor };
    /** @type {ScanPage} */
    const page = await call('GET', '/v1/scan', { query: { ...range, ...parts.READ_OPTIONS }, signal });
    return { ...page, readMs: Date.now() };
  });
  const shown = { prefix: showKey(prefix) };
  return [
    pageHeader(
      'Browse',
      null,
      h('a', { class: 'button', href: link('/query', shown) }, 'Query'),
      h('a', { class: 'button', href: link('/tail', { ...shown, run: 1 }) }, 'Tail'),
      session.may('write') && h('a', { class: 'button primary', href: link('/new', shown) }, 'New key'),
    ),
    form('toolbar', search, field.element, submitButton('List keys')),
    parts.readablePrefixes(session, '/data'),
    live(signal, poll, ({ items, cursor: next, stale, readMs }) => [
      stale && parts.staleReadNotice(),
      items.length > 0
        ? parts.itemsTable('Keys', items)
        : empty(cursor ? 'No more keys' : 'No keys have this prefix', `Prefixes are case-sensitive. ${parts.KEY_HINT}`),
      tableFooter(`${plural(items.length, 'key')} · ${parts.readAt(readMs)}`, parts.pagingButtons(cursor, next)),
    ]),
  ];
}
