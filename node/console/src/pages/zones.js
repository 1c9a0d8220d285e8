// The round trips between nodes, and the zones that should lead.

/** @import { Zones } from '../lib/wire.js' */

import { call } from '../lib/api.js';
import { h, patch } from '../lib/dom.js';
import { Poll } from '../lib/poll.js';
import { facts, muted, section } from '../widgets/basics.js';

const INTERVAL_MS = 5000;

/** All pairs of up to seven nodes. */
const PAIRS_MAX = 21;

/** Shows nothing without a quorum, which the page already reports. @param {AbortSignal} signal */
export function zonesSection(signal) {
  const element = h('div', {});
  /** @type {Poll<Zones>} */
  const poll = new Poll(signal, INTERVAL_MS, (stop) => call('GET', '/v1/cluster/zones', { signal: stop }));
  poll.subscribe(signal, () => patch(element, poll.data && !poll.isStale && render(poll.data)));
  return element;
}

/** @param {Zones} zones */
function render({ leader_zones: zones, round_trips: pairs }) {
  if (pairs.length === 0) return false;
  const shown = pairs.slice(0, PAIRS_MAX);
  return section(
    pairs.length > PAIRS_MAX ? 'Longest round trips' : 'Round trips',
    zones.length > 0 && muted(`Leader zones: ${zones.join(', ')}`),
    h(
      'div',
      { class: 'panel' },
      facts(shown.map((it) => [`${it.from} to ${it.to}`, `${(it.round_trip_us / 1000).toFixed(1)} ms`])),
    ),
  );
}
