// The timeline of what has happened to the cluster, newest first.

/** @import { ClusterEvent, Events } from '../lib/wire.js' */
/** @import { PageContext } from '../lib/session.js' */

import { call } from '../lib/api.js';
import { h } from '../lib/dom.js';
import { clock, date, elapsed, plural, sentence } from '../lib/format.js';
import { Poll } from '../lib/poll.js';
import { link, linkWith, navigate } from '../lib/router.js';
import { empty, muted, notice, pageHeader, section } from '../widgets/basics.js';
import { checkbox, form, selectField, submitButton, textField } from '../widgets/forms.js';
import { icon } from '../widgets/icons.js';
import { live } from '../widgets/live.js';
import { tableFooter } from '../widgets/table.js';
import { pagingButtons, prefixText } from './data_parts.js';

const INTERVAL_MS = 2000;
const PAGE_EVENTS = 100;
const NODE_EVENTS = 5;

/** @type {Record<string, {title: string, icon: import('../widgets/icons.js').IconName}>} */
const CATEGORIES = {
  health: { title: 'Nodes lost and back', icon: 'activity' },
  membership: { title: 'Membership', icon: 'nodes' },
  sharding: { title: 'Splits and merges', icon: 'shards' },
  move: { title: 'Replica moves', icon: 'jobs' },
  setting: { title: 'Settings and quotas', icon: 'settings' },
  schema: { title: 'Indexes and feeds', icon: 'indexes' },
  backup: { title: 'Backups and restores', icon: 'backups' },
  upgrade: { title: 'Upgrades', icon: 'upgrades' },
  leadership: { title: 'Pinned leaders', icon: 'shards' },
  data: { title: 'Range deletes', icon: 'keys' },
};

/**
 * @param {AbortSignal} signal @param {import('../lib/api.js').RequestOptions['query']} query
 * @returns {Poll<Events>}
 */
const pollEvents = (signal, query) =>
  new Poll(signal, INTERVAL_MS, () => call('GET', '/v1/cluster/events', { query, signal }));

/** @param {PageContext} context */
export function eventsPage({ session, parameters, signal }) {
  const filter = Object.fromEntries(
    ['kind', 'node', 'shard', 'job', 'warnings'].map((name) => [name, parameters.get(name)]),
  );
  const [cursor, untilMs] = [parameters.get('cursor'), parameters.get('until_ms')];
  const poll = pollEvents(signal, { ...filter, until_ms: untilMs, before: cursor, limit: PAGE_EVENTS });
  const isFiltered = untilMs !== null || Object.values(filter).some((value) => value !== null);
  return [
    pageHeader('Events', 'What has happened to the cluster, newest first. Times are in your time zone.'),
    filterForm(parameters),
    live(signal, poll, ({ events, more, dropped, recording }) => {
      const oldest = more ? String(events[0]?.id) : null;
      const gone = !more && dropped > 0 ? `. The cluster has dropped ${plural(dropped, 'older event')}.` : '';
      return [
        !recording && notice('info', 'The cluster records events once all of its nodes have been upgraded.'),
        !session.hasQuorum &&
          notice('busy', 'The cluster cannot record events without a quorum, so the latest ones are missing.'),
        events.length > 0
          ? timeline(events)
          : empty(
              isFiltered ? 'No events match' : 'No events yet',
              'Lost nodes, splits, moves, settings, backups and upgrades appear here.',
            ),
        events.length > 0 && tableFooter(plural(events.length, 'event') + gone, pagingButtons(cursor, oldest)),
      ];
    }),
  ];
}

/** The latest events of one node. @param {AbortSignal} signal @param {string} node */
export function nodeEvents(signal, node) {
  const all = () => h('a', { href: link('/events', { node }) }, 'All events');
  return live(signal, pollEvents(signal, { node, limit: NODE_EVENTS }), ({ events }) =>
    events.length > 0 ? section('Latest events', all(), timeline(events)) : null,
  );
}

/** @param {URLSearchParams} parameters */
function filterForm(parameters) {
  const value = (/** @type {string} */ name) => parameters.get(name) ?? '';
  /** @type {[string, string][]} */
  const kinds = Object.entries(CATEGORIES).map(([name, { title }]) => [name, title]);
  const kind = selectField('Kind', [['', 'All'], ...kinds], { id: 'kind', value: value('kind') });
  const node = textField('Node', { id: 'node', value: value('node'), placeholder: 'All' });
  const untilMs = Number(value('until_ms'));
  const local = untilMs > 0 ? `${date(untilMs)}T${clock(untilMs).slice(0, 5)}` : '';
  const until = textField('Until', { id: 'until', type: 'datetime-local', value: local });
  const warnings = checkbox('Only warnings', { checked: parameters.has('warnings') });
  function apply() {
    const changes = {
      kind: kind.input.value,
      node: node.input.value.trim(),
      // The chosen minute is included.
      until_ms: until.input.value && new Date(until.input.value).getTime() + 59_999,
      warnings: warnings.input.checked ? 'true' : null,
    };
    navigate(linkWith({ ...changes, cursor: null }));
  }
  const scopes = ['job', 'shard']
    .filter((name) => parameters.has(name))
    .map((name) => {
      const widen = h('a', { href: linkWith({ [name]: null, cursor: null }) }, `Show all ${name}s`);
      return h('p', { class: 'inline' }, muted(`Only the events of ${name} ${value(name)}.`), widen);
    });
  const fields = [kind.element, node.element, until.element, warnings.element];
  return [form('toolbar', apply, fields, submitButton('Filter')), scopes];
}

/** @param {ClusterEvent[]} events Oldest first. */
function timeline(events) {
  const newestFirst = events.toReversed();
  const rows = newestFirst.map((event, index) => {
    const previous = newestFirst[index - 1];
    const day = date(event.at_ms);
    return [(!previous || date(previous.at_ms) !== day) && h('li', { class: 'caption' }, day), entry(event)];
  });
  return h('ol', { class: 'panel timeline', 'aria-label': 'Events' }, rows);
}

/** @param {ClusterEvent} event */
function entry({ id, at_ms: atMs, category, severity, message, reason, nodes, shards, job, ...event }) {
  const isWarning = severity === 'warning';
  const about = [
    reason && h('span', {}, sentence(`reason: ${reason}`)),
    event.duration_ms !== null && h('span', {}, `Duration: ${elapsed(event.duration_ms)}.`),
    typeof event.prefix_base64 === 'string' && h('span', {}, 'Prefix: ', prefixText(event.prefix_base64)),
  ];
  const links = [
    nodes.map((name) => h('a', { href: link('/node', { name }) }, name)),
    shards.map((shard) => h('a', { href: link('/events', { shard }) }, `shard ${shard}`)),
    job !== null && h('a', { href: link('/events', { job }) }, `job ${job}`),
  ];
  return h(
    'li',
    { class: isWarning ? 'warning' : 'neutral', 'data-key': id },
    h('time', { class: 'muted', datetime: new Date(atMs).toISOString() }, clock(atMs)),
    icon(isWarning ? 'warning' : (CATEGORIES[category]?.icon ?? 'info')),
    h(
      'div',
      {},
      h('p', {}, isWarning && h('span', { class: 'visually-hidden' }, 'Warning: '), sentence(message)),
      h('div', { class: 'detail inline' }, about),
    ),
    h('div', { class: 'detail inline subjects' }, links),
  );
}
