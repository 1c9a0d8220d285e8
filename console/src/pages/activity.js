// Slow requests with the time of each stage, and hot keys.

/** @import { Activity, SlowRequest } from '../../api.js' */

import { call } from '../lib/api.js';
import { showKeyBase64 } from '../lib/bytes.js';
import { h, svg } from '../lib/dom.js';
import { UNKNOWN, duration, latency, rate } from '../lib/format.js';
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
      section('Hot keys', null, hotKeys(activity.hot_keys)),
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
      {
        title: 'Key',
        kind: 'wide',
        // A key without a shard was truncated.
        cell: (key) => (key.shard === null ? code(`${showKeyBase64(key.key_base64)}…`) : keyLink(key.key_base64)),
      },
      {
        title: 'Shard',
        kind: 'number',
        cell: ({ shard }) => (shard === null ? UNKNOWN : h('a', { href: link('/shards', { shard }) }, shard)),
      },
      { title: 'Requests', cell: (key) => progress(key.per_second / highest, rate(key.per_second)) },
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
      { title: 'Key', kind: 'key', cell: ({ key_base64: key }) => (key ? code(showKeyBase64(key)) : UNKNOWN) },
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
