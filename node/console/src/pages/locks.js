// The locks that transactions hold, and those that applications have acquired.

/** @import { Item, Lock, Locks, ScanPage } from '../lib/wire.js' */
/** @import { PageContext } from '../lib/session.js' */

import { call } from '../lib/api.js';
import { toBase64Url } from '../lib/bytes.js';
import { h } from '../lib/dom.js';
import { UNKNOWN, count, duration, elapsed, label, plural, shardList } from '../lib/format.js';
import { ONCE, Poll } from '../lib/poll.js';
import { link, navigate } from '../lib/router.js';
import { detail, empty, muted, notice, pageHeader, section, status } from '../widgets/basics.js';
import { form, submitButton } from '../widgets/forms.js';
import { live } from '../widgets/live.js';
import { table, tableFooter } from '../widgets/table.js';
import * as parts from './data_parts.js';

/** A listing asks the leader of every shard. */
const INTERVAL_MS = 3000;
const TIMEOUT_MS = 2000;

/** A commit takes milliseconds, so a lock of this age belongs to a transaction that is stuck or slow. */
const OLD_MS = 5000;

const SCANNED_KEYS_MAX = 1000;

/** @param {PageContext} context */
export function locksPage(context) {
  return [
    pageHeader('Locks', 'Which keys are locked, for how long, and how many requests wait for them.'),
    section('Transactions', muted('Oldest first'), transactionLocks(context.signal)),
    context.session.may('read') && section('Applications', null, applicationLocks(context)),
  ];
}

/** @param {AbortSignal} signal */
function transactionLocks(signal) {
  const options = { query: { timeout_ms: TIMEOUT_MS }, signal };
  /** @type {Poll<Locks>} */
  const poll = new Poll(signal, INTERVAL_MS, () => call('GET', '/v1/locks', options));
  return live(signal, poll, ({ locks, unreachable_shards: silent, truncated }) => [
    silent.length > 0 && notice('warning', `No response from ${shardList(silent)}. This list is incomplete.`),
    locks.length > 0 && locksTable(locks),
    locks.length + silent.length === 0 &&
      empty('No transaction holds a lock', 'Most locks last a few milliseconds, so they rarely appear here.'),
    truncated && tableFooter(`Only the oldest ${plural(locks.length, 'lock')} are shown.`),
  ]);
}

/** @param {number} shard */
const shardLink = (shard) => h('a', { href: link('/shards', { shard }) }, shard);

/** @param {Lock[]} rows */
function locksTable(rows) {
  return table({
    name: 'Locks of transactions',
    rows,
    key: (lock) => `${lock.transaction} ${lock.shard} ${lock.kind}`,
    columns: [
      { title: 'Key', kind: 'wide', cell: lockedKeys },
      { title: 'Kind', cell: (lock) => label(lock.kind) },
      { title: 'Age', cell: ({ age_ms: ms }) => (ms < OLD_MS ? elapsed(ms) : status('warning', elapsed(ms))) },
      { title: 'Waiting', kind: 'number', cell: (lock) => count(lock.waiters) },
      { title: 'Shard', kind: 'number', cell: (lock) => shardLink(lock.shard) },
      {
        title: 'Coordinator',
        kind: 'number',
        cell: ({ coordinator_shard: shard }) => (shard === null ? UNKNOWN : shardLink(shard)),
      },
      { title: 'Transaction', cell: (lock) => muted(lock.transaction) },
    ],
  });
}

/** @param {Lock} lock */
function lockedKeys({ kind, key_base64: key, keys, participants }) {
  if (kind === 'committed') return muted(`Committed, and not yet finished on all of ${shardList(participants)}`);
  if (!key) return muted(keys > 0 ? `${plural(keys, 'key')}, hidden from this token` : 'A range of keys');
  return [parts.keyLink(key), keys > 1 && detail(`and ${plural(keys - 1, 'more key')}`)];
}

/** These locks are ordinary keys, so only a scan finds them. @param {PageContext} context */
function applicationLocks(context) {
  const { parameters, signal } = context;
  const [prefix, cursor] = [parts.chosenPrefix(context), parameters.get('cursor')];
  const field = parts.prefixField(prefix);
  const search = () => navigate(link('/locks', { prefix: field.input.value, run: 1 }));
  const toolbar = form('toolbar', search, field.element, submitButton('Find locks'));
  if (!parameters.has('run')) {
    return [toolbar, muted('An application’s lock is a key with a lease. Enter the prefix of its name.')];
  }
  const poll = new Poll(signal, ONCE, async () => {
    const range = { prefix: toBase64Url(prefix), key_encoding: 'base64url', limit: SCANNED_KEYS_MAX, cursor };
    /** @type {ScanPage} */
    const page = await call('GET', '/v1/scan', { query: { ...range, ...parts.READ_OPTIONS }, signal });
    return { ...page, readMs: Date.now() };
  });
  const results = live(signal, poll, ({ items, cursor: next, stale, readMs }) => {
    const held = items.filter((item) => item.deadline?.lease);
    const summary = `${plural(held.length, 'lock')} among ${plural(items.length, 'key')} · ${parts.readAt(readMs)}`;
    return [
      stale && parts.staleReadNotice(),
      held.length > 0 && leasesTable(held),
      tableFooter(summary, parts.pagingButtons(cursor, next)),
    ];
  });
  return [toolbar, results];
}

/** @param {Item[]} rows */
const leasesTable = (rows) =>
  table({
    name: 'Locks of applications',
    rows,
    key: (item) => item.key_base64,
    columns: [
      { title: 'Lock', kind: 'key', cell: (item) => parts.keyLink(item.key_base64) },
      {
        title: 'Holder’s value',
        kind: 'wide',
        cell: (item) => h('div', { class: 'preview' }, parts.preview(item.value_base64 ?? '')),
      },
      { title: 'Expires in', kind: 'number', cell: (item) => duration(item.deadline?.remaining_ms ?? 0) },
      { title: 'Fencing number', kind: 'number', cell: (item) => muted(item.version) },
    ],
  });
