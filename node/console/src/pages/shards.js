// The shards: their picture, and a table that can be filtered and sorted.

/** @import { Member, Shard, Shards } from '../lib/wire.js' */
/** @import { PageContext } from '../lib/session.js' */

import { call } from '../lib/api.js';
import { h, observeWidth, patch } from '../lib/dom.js';
import { UNKNOWN, byName, bytes, count, percent, plural, rate } from '../lib/format.js';
import { Poll } from '../lib/poll.js';
import { currentRoute, remember } from '../lib/router.js';
import {
  button,
  empty,
  missingNodes,
  muted,
  notice,
  oneOf,
  pageHeader,
  section,
  segmented,
  status,
} from '../widgets/basics.js';
import { liveView } from '../widgets/live.js';
import { table, tableFooter } from '../widgets/table.js';
import { rebalanceButton, shardButtons } from './cluster_actions.js';
import { metadataAge } from './health.js';
import { shardMap } from './shard_map.js';

/**
 * Changes the view's state, which is kept in the URL.
 * @typedef {(changes: import('../lib/router.js').Parameters) => void} Change
 */

const INTERVAL_MS = 5000;
const PAGE_ROWS = 25;
const LEADERLESS_NAMED_MAX = 12;

/** The padding and border of `.panel`. */
const PANEL_INSET = 34;

/** @param {Shard} shard */
const load = (shard) => (shard.reads_per_second ?? 0) + (shard.writes_per_second ?? 0);

const MEASURES = {
  size: { of: (/** @type {Shard} */ shard) => shard.bytes ?? 0, format: bytes },
  load: { of: load, format: rate },
};

/** Higher values come first. @satisfies {Record<string, (shard: Shard) => number>} */
const ORDERS = {
  shard: (shard) => -shard.shard,
  share: (shard) => shard.hash_range?.share ?? 0,
  keys: (shard) => shard.keys ?? 0,
  size: MEASURES.size.of,
  reads: (shard) => shard.reads_per_second ?? 0,
  writes: (shard) => shard.writes_per_second ?? 0,
};

/** @param {PageContext} context */
export function shardsPage({ session, signal }) {
  /** @type {Poll<Shards>} */
  const poll = new Poll(signal, INTERVAL_MS, () => call('GET', '/v1/cluster/shards', { signal }));
  const tooltip = h('div', { class: 'tooltip', 'aria-hidden': 'true' });
  let width = 0;

  /** @type {Change} */
  function change(changes) {
    remember(changes);
    view.redraw();
  }
  const view = liveView(signal, poll, ({ shards, missing_nodes: missing }) => {
    const overview = session.overview.data;
    const members = overview?.members ?? [];
    const names = nodeNames(members);
    const { parameters } = currentRoute();
    const by = oneOf(MEASURES, parameters.get('by'), 'size');
    const selected = shards.find((shard) => String(shard.shard) === parameters.get('shard'));
    const map = shardMap({
      shards,
      members,
      width: Math.max(width - PANEL_INSET, 0),
      measure: MEASURES[by],
      selected: selected?.shard ?? null,
      point: (shard) => patch(tooltip, shard && describe(shard, names)),
      select: ({ shard }) => change({ shard: shard === selected?.shard ? null : shard }),
    });
    const measures = segmented('Shade by', { size: 'Size', load: 'Load' }, by, (chosen) => change({ by: chosen }));
    const clear = button('Clear', () => change({ shard: null }), { kind: 'quiet', about: 'the selection' });
    const selection = selected
      ? h('div', { class: 'selection' }, describe(selected, names), shardButtons(session, selected), clear)
      : h('div', { class: 'selection muted' }, 'Select a shard to find its replicas and its hash range.');
    return [
      h(
        'div',
        { class: 'stack notices' },
        overview && metadataAge(overview),
        leaderless(shards),
        missingNodes(missing),
      ),
      section('Placement', measures, h('div', { class: 'panel' }, selection, map)),
      shardsTable(shards, names, parameters, change),
    ];
  });

  observeWidth(view.element, signal, (measured) => {
    width = measured;
    view.redraw();
  });
  // The rows need the members, which may arrive after the shards.
  let membersKey = '';
  session.overview.subscribe(signal, () => {
    const key = JSON.stringify(session.overview.data?.members.map((member) => [member.liveness, member.membership]));
    if (key !== membersKey) view.redraw();
    membersKey = key;
  });
  view.element.addEventListener('pointermove', ({ clientX, clientY }) => {
    tooltip.style.left = `${Math.max(8, Math.min(clientX + 12, innerWidth - tooltip.offsetWidth - 24))}px`;
    tooltip.style.top = `${clientY + 16}px`;
  });
  return [
    pageHeader('Shards', 'Which node holds and leads each shard.', rebalanceButton(session)),
    view.element,
    tooltip,
  ];
}

/** In a large map, a few crosses are easy to miss. @param {Shard[]} shards */
function leaderless(shards) {
  const numbers = shards.filter((shard) => shard.leader_node === null).map(({ shard }) => shard);
  const named =
    numbers.slice(0, LEADERLESS_NAMED_MAX).join(', ') + (numbers.length > LEADERLESS_NAMED_MAX ? ', …' : '');
  return numbers.length > 0 && notice('bad', `${plural(numbers.length, 'shard')} without a leader: ${named}`);
}

/** @param {Member[]} members @returns {(node: number) => string} */
function nodeNames(members) {
  const names = new Map(members.map((member) => [member.node_number, member.node_id]));
  return (node) => names.get(node) ?? `node ${node}`;
}

/** @param {Shard} shard */
const isUnderReplicated = (shard) => (shard.copies ?? 0) < (shard.copies_wanted ?? 0);

/** @param {Shard} shard */
function shardStatus(shard) {
  if (shard.leader_node === null) return status('bad', 'No leader');
  if (isUnderReplicated(shard)) return status('warning', `${shard.copies} of ${shard.copies_wanted} replicas`);
  return status('good', 'Healthy');
}

/** @param {Shard} shard @param {(node: number) => string} nameOf */
function describe(shard, nameOf) {
  const nodes = shard.nodes.map((node) => (node === shard.leader_node ? `${nameOf(node)} (leader)` : nameOf(node)));
  return [
    h('strong', {}, `Shard ${shard.shard}`),
    shardStatus(shard),
    h('span', {}, nodes.join(', ')),
    muted(shard.hash_range ? `${shard.hash_range.first}-${shard.hash_range.last}` : 'No hash range'),
    muted(`${shard.bytes === null ? UNKNOWN : bytes(shard.bytes)} · ${rate(load(shard))}`),
  ];
}

/**
 * @param {Shard[]} shards
 * @param {(node: number) => string} nameOf
 * @param {URLSearchParams} parameters
 * @param {Change} change
 */
function shardsTable(shards, nameOf, parameters, change) {
  const order = oneOf(ORDERS, parameters.get('sort'), 'shard');
  const filters = { all: 'All', problems: 'With problems' };
  const filter = oneOf(filters, parameters.get('show'), 'all');
  const node = Number(parameters.get('node'));
  const matching = shards
    .filter((shard) => filter === 'all' || shard.leader_node === null || isUnderReplicated(shard))
    .filter((shard) => !node || shard.nodes.includes(node))
    .sort((a, b) => ORDERS[order](b) - ORDERS[order](a));
  const pages = Math.ceil(matching.length / PAGE_ROWS);
  const page = Math.max(1, Math.min(pages, Math.floor(Number(parameters.get('page'))) || 1));

  /** @param {keyof typeof ORDERS} name */
  const sort = (name) => ({
    active: name === order,
    order: name === 'shard' ? /** @type {const} */ ('ascending') : /** @type {const} */ ('descending'),
    choose: () => change({ sort: name, page: null }),
  });
  /** @type {(value: number | null, format: (value: number) => string) => string} */
  const known = (value, format) => (value === null ? UNKNOWN : format(value));
  /** @param {Shard} shard */
  function selectButton({ shard }) {
    const attributes = { type: 'button', class: 'link', 'aria-label': `Select shard ${shard}` };
    const click = () => {
      change({ shard });
      scrollTo(0, 0);
    };
    return h('button', { ...attributes, on: { click } }, shard);
  }
  const list = table({
    name: 'Shards',
    rows: matching.slice((page - 1) * PAGE_ROWS, page * PAGE_ROWS),
    key: (shard) => shard.shard,
    columns: [
      { title: 'Shard', sort: sort('shard'), cell: selectButton },
      { title: 'State', cell: shardStatus },
      { title: 'Leader', cell: (shard) => known(shard.leader_node, nameOf) },
      { title: 'Replicas', cell: (shard) => shard.nodes.map(nameOf).sort(byName).join(', ') },
      { title: 'Ring share', kind: 'number', sort: sort('share'), cell: (shard) => percent(ORDERS.share(shard)) },
      { title: 'Keys', kind: 'number', sort: sort('keys'), cell: (shard) => known(shard.keys, count) },
      { title: 'Size', kind: 'number', sort: sort('size'), cell: (shard) => known(shard.bytes, bytes) },
      { title: 'Reads', kind: 'number', sort: sort('reads'), cell: (shard) => known(shard.reads_per_second, rate) },
      { title: 'Writes', kind: 'number', sort: sort('writes'), cell: (shard) => known(shard.writes_per_second, rate) },
    ],
  });
  const footer = tableFooter(
    `Page ${page} of ${count(pages)} · ${plural(matching.length, 'shard')} · keys and sizes are estimates`,
    page > 1 && button('Previous', () => change({ page: page - 1 })),
    page < pages && button('Next', () => change({ page: page + 1 })),
  );
  const controls = h(
    'div',
    { class: 'actions' },
    node > 0 && button('Show all nodes', () => change({ node: null, page: null }), { kind: 'quiet' }),
    segmented('Filter', filters, filter, (show) => change({ show, page: null })),
  );
  const title = node > 0 ? `Shards on ${nameOf(node)}` : 'All shards';
  return section(title, controls, matching.length > 0 ? [list, footer] : empty('No shard matches the filter'));
}
