// Problems with their remedies, contended and hot keys, costly queries, and slow requests with the time of each stage.

/** @import { Activity, ContendedKey, SlowRequest } from '../lib/wire.js' */

import { call } from '../lib/api.js';
import { showKeyBase64 } from '../lib/bytes.js';
import { h, svg } from '../lib/dom.js';
import { UNKNOWN, count, duration, latency, rate } from '../lib/format.js';
import { Poll } from '../lib/poll.js';
import { link } from '../lib/router.js';
import { code, detail, empty, missingNodes, muted, notice, pageHeader, progress, section } from '../widgets/basics.js';
import { live } from '../widgets/live.js';
import { table } from '../widgets/table.js';
import { keyLink } from './data_parts.js';
import { nodeLink } from './nodes.js';

const INTERVAL_MS = 5000;

/** @param {import('../lib/session.js').PageContext} context */
export function activityPage({ signal }) {
  /** @type {Poll<Activity>} */
  const poll = new Poll(signal, INTERVAL_MS, () => call('GET', '/v1/cluster/activity', { signal }));
  return [
    pageHeader('Activity', 'Where the load goes, and why requests are slow.'),
    live(signal, poll, (activity) => [
      missingNodes(activity.missing_nodes),
      activity.keys_hidden && notice('info', 'Keys that this token may not read are not shown.'),
      activity.findings.map(({ cause, remedy }) =>
        notice('warning', `Problem: ${cause}.`, detail(`Remedy: ${remedy}`)),
      ),
      section('Contended keys', muted('last minute'), contendedKeys(activity.contended_keys)),
      section('Hot keys', null, hotKeys(activity.hot_keys)),
      section('Queries', muted('last minute'), queries(activity.queries)),
      section('Slow requests', muted('100 ms or more, newest first'), slowRequests(activity.slow_requests)),
    ]),
  ];
}

/** @param {Activity['hot_keys']} keys */
function hotKeys(keys) {
  if (keys.length === 0) return empty('No hot keys', 'Keys appear here while they get far more requests than others.');
  const highest = Math.max(...keys.map((key) => key.per_second), 1);
  return table({
    name: 'Hot keys',
    rows: keys,
    key: (key) => key.key_base64,
    columns: [
      { title: 'Key', kind: 'wide', cell: keyCell },
      { title: 'Shard', kind: 'number', cell: shardCell },
      { title: 'Requests', cell: (key) => progress(key.per_second / highest, rate(key.per_second)) },
    ],
  });
}

/** A key without a shard was truncated. @param {{key_base64: string, shard: number | null}} row */
const keyCell = ({ key_base64: key, shard }) => (shard === null ? code(`${showKeyBase64(key)}…`) : keyLink(key));

/** @param {{shard: number | null}} row */
const shardCell = ({ shard }) => (shard === null ? UNKNOWN : h('a', { href: link('/shards', { shard }) }, shard));

/** @param {ContendedKey[]} keys */
function contendedKeys(keys) {
  if (keys.length === 0) return empty('No contended keys', 'Keys appear here after conflicts or long lock waits.');
  return table({
    name: 'Contended keys',
    rows: keys,
    key: (key) => key.key_base64,
    columns: [
      { title: 'Key', kind: 'wide', cell: keyCell },
      { title: 'Shard', kind: 'number', cell: shardCell },
      { title: 'Conflicts', kind: 'number', cell: (key) => count(key.conflicts) },
      { title: 'Waits', kind: 'number', cell: (key) => count(key.waits) },
      { title: 'Waiting time', kind: 'number', cell: (key) => latency(key.waited_us) },
    ],
  });
}

/** @param {NonNullable<Activity['queries']>} rows */
function queries(rows) {
  if (rows.length === 0) return empty('No costly queries', 'Queries appear here if they examine many keys.');
  return table({
    name: 'Queries',
    rows,
    key: (row) => String(rows.indexOf(row)),
    columns: [
      { title: 'Prefix', kind: 'wide', cell: (row) => code(showKeyBase64(row.key_base64)) },
      { title: 'Pages', kind: 'number', cell: (row) => count(row.pages) },
      { title: 'Examined', kind: 'number', cell: (row) => count(row.examined) },
      { title: 'Found', kind: 'number', cell: (row) => count(row.matched) },
    ],
  });
}

/** @param {SlowRequest[]} requests */
function slowRequests(requests) {
  if (requests.length === 0) return empty('No slow requests', 'No recent request took 100 ms or more.');
  return table({
    name: 'Slow requests',
    rows: requests,
    key: (request) => `${request.node_id} ${request.took_us}`,
    columns: [
      { title: 'When', cell: (request) => `${duration(request.ago_ms)} ago` },
      { title: 'Node', cell: (request) => nodeLink(request.node_id) },
      { title: 'Operation', cell: (request) => [request.operation, request.error && detail(request.error)] },
      { title: 'Token', cell: (request) => request.token || UNKNOWN },
      {
        title: 'Key',
        kind: 'key',
        cell: ({ key_base64: key, waited }) => [
          key ? code(showKeyBase64(key)) : UNKNOWN,
          waited && detail('waited for its lock'),
        ],
      },
      { title: 'Shards', cell: (request) => request.shards?.join(', ') || UNKNOWN },
      { title: 'Duration', kind: 'number', cell: (request) => latency(request.took_us) },
      { title: 'Stages', kind: 'wide', cell: stages },
    ],
  });
}

/**
 * A bar of the stages in their order, in which the longest stands out, and their times.
 * @param {SlowRequest} request
 */
function stages({ stages: measured, took_us: totalUs }) {
  if (measured.length === 0) return UNKNOWN;
  const otherUs = measured.reduce((rest, stage) => rest - stage.took_us, totalUs);
  const all = [...measured, { stage: 'other', took_us: otherUs }].filter((stage) => stage.took_us > 0);
  const longestUs = Math.max(...all.map((stage) => stage.took_us));
  const share = (/** @type {number} */ us) => `${(100 * us) / totalUs}%`;
  let startUs = 0;
  const parts = all.map(({ took_us: us }) => {
    startUs += us;
    return svg('rect', { x: share(startUs - us), width: share(us), height: '100%', class: us === longestUs && 'main' });
  });
  const times = all.map(({ stage, took_us: us }) =>
    h(us === longestUs ? 'strong' : 'span', {}, `${stage} ${latency(us)}`),
  );
  return [
    svg('svg', { class: 'stages', 'aria-hidden': 'true' }, parts),
    h('div', { class: 'detail stage-times' }, times),
  ];
}
