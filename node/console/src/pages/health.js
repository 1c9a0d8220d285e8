// The cluster's health: the sentence, what is wrong, and what to do.

/** @import { Health, Overview } from '../lib/wire.js' */

import { h } from '../lib/dom.js';
import { duration, label, plural } from '../lib/format.js';
import { copyable, notice, status } from '../widgets/basics.js';
import { icon } from '../widgets/icons.js';

const TONES = /** @type {const} */ ({ healthy: 'good', warning: 'warning', degraded: 'warning', unavailable: 'bad' });

const FINDINGS_SHOWN_MAX = 5;

/** @param {Health} health */
export const healthStatus = (health) => status(TONES[health], label(health));

/** @param {Overview['health']} health */
export function healthPanel({ status: health, summary, findings }) {
  const items = findings.slice(0, FINDINGS_SHOWN_MAX).map(({ message, advice, command }, index) =>
    h(
      'li',
      {},
      // The summary already states the first finding.
      h('p', {}, index > 0 && h('strong', {}, message, ' '), advice),
      command && findings.findIndex((finding) => finding.command === command) === index && copyable(command, 'command'),
    ),
  );
  const more = findings.length - items.length;
  return h(
    'div',
    { class: `health notice ${TONES[health]}` },
    icon(TONES[health]),
    h(
      'div',
      {},
      h('p', { class: 'summary', role: 'status' }, summary),
      items.length > 0 && h('ul', {}, items, more > 0 && h('li', {}, `And ${plural(more, 'more finding')}.`)),
    ),
  );
}

/** Says how old the list of members and jobs is, if it is not current. @param {Overview} overview */
export function metadataAge({ metadata, node_id: node }) {
  if (metadata.current) return null;
  const age = metadata.age_ms === null ? 'before it restarted' : `${duration(metadata.age_ms)} ago`;
  return notice('busy', `Membership, placement and jobs are shown as ${node} knew them ${age}. Changes need a quorum.`);
}
