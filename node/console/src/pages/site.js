// The site's role in a pair of primary and standby.

/** @import { Session } from '../lib/session.js' */

import { h } from '../lib/dom.js';
import { label } from '../lib/format.js';
import { notice } from '../widgets/basics.js';

/** @param {Session} session */
export function roleBadge(session) {
  const role = (session.heartbeat.data ?? session.identity).site_role;
  if (!role) return null;
  if (role === 'primary') return h('span', { class: 'site-role' }, label(role));
  return h('span', { class: 'site-role read-only' }, label(role), h('span', {}, ' · read-only'));
}

/** Explains why a page offers no changes. */
export const mirroredNotice = () =>
  notice(
    'info',
    'This site is read-only, so make changes on the primary. ',
    'Use kritactl for the roles and tokens of this site alone, whose names start with "standby-".',
  );
