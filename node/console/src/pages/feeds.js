// Feeds: prefixes whose changes are always recorded, and retained longer.

/** @import { Feed } from '../lib/wire.js' */
/** @import { Bytes } from '../lib/bytes.js' */
/** @import { PageContext, Session } from '../lib/session.js' */

import { fromBase64, showKey, toBase64, toBase64Url } from '../lib/bytes.js';
import { command, parsePrefix, prefixWord } from '../lib/command.js';
import { h } from '../lib/dom.js';
import { InputError } from '../lib/errors.js';
import { exactDuration, parseDuration } from '../lib/format.js';
import { link } from '../lib/router.js';
import { openAction } from '../widgets/action.js';
import { changeButton, empty, pageHeader } from '../widgets/basics.js';
import { textField } from '../widgets/forms.js';
import { live } from '../widgets/live.js';
import { table } from '../widgets/table.js';
import { prefixText, requiredPrefixField, widestPrefix } from './data_parts.js';
import { performing, pollList, removeButton } from './lists.js';

/** @param {PageContext} context */
export function feedsPage({ session, signal }) {
  /** @type {import('../lib/poll.js').Poll<{feeds: Feed[]}>} */
  const poll = pollList(signal, '/v1/feeds');
  const done = () => poll.refresh();
  /** @param {Feed} feed */
  function buttons(feed) {
    const prefix = fromBase64(feed.prefix_base64);
    return [
      h('a', { class: 'button quiet', href: link('/tail', { prefix: showKey(prefix), run: 1 }) }, 'Tail'),
      changeButton('Edit', () => editFeed(feed, done), { kind: 'quiet', about: nameOf(prefix) }),
      deleteButton(prefix, done),
    ];
  }
  const list = (/** @type {Feed[]} */ rows) =>
    table({
      name: 'Feeds',
      rows,
      key: (feed) => feed.prefix_base64,
      columns: [
        { title: 'Prefix', kind: 'key', cell: (feed) => prefixText(feed.prefix_base64) },
        { title: 'Retention', kind: 'wide', cell: (feed) => exactDuration(feed.retain_ms) },
        { title: 'Actions', kind: 'actions', cell: buttons },
      ],
    });
  const create = changeButton('New feed', () => createFeed(session, poll.data?.feeds ?? [], done), { kind: 'primary' });
  return [
    pageHeader('Feeds', 'Prefixes whose changes are always recorded, so that watches can catch up.', create),
    live(signal, poll, ({ feeds }) =>
      feeds.length > 0
        ? list(feeds)
        : empty('No feeds', 'Without one, changes are recorded only while they are watched.'),
    ),
  ];
}

/** @param {Bytes} prefix */
const nameOf = (prefix) => showKey(prefix) || 'all keys';

/** @param {Bytes} prefix */
const queryOf = (prefix) =>
  prefix.length === 0 ? { all: true } : { prefix: toBase64Url(prefix), key_encoding: 'base64url' };

/** @param {string} value */
const retentionField = (value) =>
  textField('Retain changes for', { value, hint: 'From 1m to 365d, if disk space allows. Older changes are deleted.' });

/** @param {'create' | 'update'} verb @param {Bytes} prefix @param {string} retention */
function save(verb, prefix, retention) {
  const json = { retain_ms: parseDuration(retention, 'The retention') };
  return {
    command: command(`kritactl feed ${verb}`, [prefixWord(prefix)], [['retain', exactDuration(json.retain_ms)]]),
    perform: performing('Saved the feed.', 'PUT', '/v1/feeds', { query: queryOf(prefix), json }),
  };
}

/** @param {Session} session @param {Feed[]} existing @param {() => unknown} done */
function createFeed(session, existing, done) {
  const [range, retention] = [requiredPrefixField(showKey(widestPrefix(session, 'admin'))), retentionField('7d')];
  function prepare() {
    const prefix = parsePrefix(range.input.value);
    // The request would change that feed's retention.
    if (existing.some((feed) => feed.prefix_base64 === toBase64(prefix))) {
      throw new InputError('This prefix already has a feed.');
    }
    return save('create', prefix, retention.input.value);
  }
  openAction({ title: 'New feed', verb: 'Create', fields: [range.element, retention.element], prepare, done });
}

/** @param {Feed} feed @param {() => unknown} done */
function editFeed(feed, done) {
  const prefix = fromBase64(feed.prefix_base64);
  const retention = retentionField(exactDuration(feed.retain_ms));
  const prepare = () => save('update', prefix, retention.input.value);
  openAction({ title: `Edit the feed of ${nameOf(prefix)}`, verb: 'Save', fields: retention.element, prepare, done });
}

/** @param {Bytes} prefix @param {() => unknown} done */
function deleteButton(prefix, done) {
  const description = 'Its history then has the default retention, so a watch that is behind may miss changes.';
  const perform = performing('Deleted the feed.', 'DELETE', '/v1/feeds', { query: queryOf(prefix) });
  const line = command('kritactl feed delete', [prefixWord(prefix)]);
  return removeButton(
    { verb: 'Delete', kind: 'feed', name: nameOf(prefix), description, done },
    { command: line, perform },
  );
}
