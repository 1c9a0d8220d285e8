// What the cluster is waiting for, for how long, and what the operator can do.

/** @import { Wait } from '../lib/wire.js' */

import { h } from '../lib/dom.js';
import { duration, plural } from '../lib/format.js';
import { copyable, detail, section } from '../widgets/basics.js';
import { icon } from '../widgets/icons.js';

const WAITS_SHOWN_MAX = 5;

/** @param {Wait} wait */
function times({ kind, waited_ms: waitedMs, remaining_ms: remainingMs }) {
  if (kind === 'overload') return `Overloaded for ${duration(waitedMs)}`;
  return `Waiting for ${duration(waitedMs)}${remainingMs === null ? '' : ` · ${duration(remainingMs)} left`}`;
}

/** @param {Wait} wait */
export const waitDetails = (wait) => [
  h('p', {}, h('strong', {}, wait.message), ' ', wait.advice),
  wait.command && copyable(wait.command, 'command'),
  detail(times(wait)),
];

/** @param {Wait[]} waits Most urgent first. */
export function waitsSection(waits) {
  const items = waits
    .slice(0, WAITS_SHOWN_MAX)
    .map((wait) => h('li', { class: 'busy' }, icon('busy'), h('div', { class: 'wait' }, waitDetails(wait))));
  const more = waits.length - items.length;
  const rest = more > 0 && h('span', { class: 'muted' }, `And ${plural(more, 'more wait')}`);
  return items.length > 0 && section('Waiting', rest, h('ul', { class: 'panel waits' }, items));
}
