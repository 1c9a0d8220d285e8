// The list of members, and the page of one member.

/** @import { Member, Overview } from '../lib/wire.js' */
/** @import { PageContext } from '../lib/session.js' */

import { h, patch } from '../lib/dom.js';
import { UNKNOWN, bytes, count, date, duration, label, sentence } from '../lib/format.js';
import { link } from '../lib/router.js';
import { button, detail, empty, facts, muted, notice, pageHeader, progress, status } from '../widgets/basics.js';
import { live } from '../widgets/live.js';
import { table } from '../widgets/table.js';
import { chartsSection } from './charts.js';
import { nodeButtons, rebalanceButton } from './cluster_actions.js';
import { nodeEvents } from './events.js';
import { metadataAge } from './health.js';
import { mayStopCheck } from './may_stop.js';
import { waitsSection } from './waits.js';
import { zonesSection } from './zones.js';

const CERTIFICATE_WARNING_MS = 30 * 86_400_000;

/** A member's report is marked with its age from here on. */
const REPORT_AGE_MS_MAX = 5000;

/** @param {string} name */
export const nodeLink = (name) => h('a', { href: link('/node', { name }) }, name);

/** @param {PageContext} context */
export function nodesPage({ session, signal }) {
  const description = session.identity.may_administer && 'Open a node to check whether it may stop, or to drain it.';
  return [
    pageHeader('Nodes', description, rebalanceButton(session)),
    live(signal, session.overview, (overview) => [metadataAge(overview), membersTable(overview)]),
    zonesSection(signal),
  ];
}

/** @param {PageContext} context */
export function nodePage(context) {
  const { session, parameters, signal } = context;
  const name = parameters.get('name') ?? '';
  // A node that returns with a new disk has the name of a retired member.
  const find = (/** @type {Overview | undefined} */ overview) =>
    overview?.members.findLast((member) => member.node_id === name);
  const buttons = h('div', { class: 'actions' });
  const check = mayStopCheck(name, signal);
  session.overview.subscribe(signal, () => {
    const member = find(session.overview.data);
    patch(
      buttons,
      member?.liveness === 'up' && button('May it stop?', check.run),
      member && nodeButtons(session, member),
    );
  });
  const charts = h('div');
  const details = live(signal, session.overview, (overview) => {
    const member = find(overview);
    if (!member) return empty('There is no such node', 'It may have been removed from the cluster.');
    if (!charts.firstChild && member.membership !== 'retired') charts.append(chartsSection(context, name));
    const waits = overview.waits.filter((wait) => wait.nodes.includes(name));
    return [metadataAge(overview), memberDetails(member, overview.time_ms), waitsSection(waits)];
  });
  const title = [h('a', { href: link('/nodes') }, 'Nodes'), muted(' / '), name];
  return [pageHeader(title, null, buttons), check.element, details, charts, nodeEvents(signal, name)];
}

/** @param {Overview} overview */
function membersTable({ members, time_ms: nowMs }) {
  return table({
    name: 'Nodes',
    rows: members,
    key: (member) => member.node_number,
    rowClass: (member) => isOld(member) && 'old',
    columns: [
      { title: 'Node', cell: (member) => [nodeLink(member.node_id), detail(member.address)] },
      { title: 'State', cell: (member) => [memberStatus(member), stateDetail(member)] },
      { title: 'Zone', cell: (member) => member.zone || UNKNOWN },
      { title: 'Version', cell: (member) => member.version ?? UNKNOWN },
      { title: 'Leaders', kind: 'number', cell: leaders },
      { title: 'Replicas', kind: 'number', cell: (member) => count(member.replicas) },
      { title: 'Disk', cell: disk },
      { title: 'Certificate', cell: (member) => certificate(member, nowMs) },
      { title: 'Configuration', cell: configuration },
    ],
  });
}

/** @param {Member} member @param {number} nowMs */
function memberDetails(member, nowMs) {
  const report = member.status;
  const config = report?.config;
  const keys = config?.restart_keys ?? [];
  const explain = (/** @type {string} */ problem) =>
    member.liveness === 'unreachable' ? `The request for its status failed: ${problem}` : problem;
  return [
    member.problems.map((problem) => notice('warning', sentence(explain(problem)))),
    config?.error && notice('bad', `The node rejected its changed configuration: ${config.error}`),
    keys.length > 0 && notice('warning', `Restart the node to apply ${keys.join(', ')}.`),
    h(
      'div',
      { class: `panel ${isOld(member) ? 'old' : ''}` },
      facts([
        ['State', [memberStatus(member), stateDetail(member)]],
        ['Address', member.address],
        ['Zone', member.zone || UNKNOWN],
        ['Version', member.version ?? UNKNOWN],
        ['Cores', report ? count(report.cores) : UNKNOWN],
        ['Leaders', leaders(member)],
        ['Replicas', h('a', { href: link('/shards', { node: member.node_number }) }, count(member.replicas))],
        ['Disk', disk(member)],
        ['Encryption at rest', encryption(member, nowMs)],
        ['Certificate', certificate(member, nowMs)],
        ['Configuration', configuration(member)],
      ]),
    ),
  ];
}

/** @param {Member} member */
const isOld = (member) => member.liveness !== 'up' || (member.status?.age_ms ?? 0) > REPORT_AGE_MS_MAX;

/** @param {Member} member */
export function memberStatus({ membership, liveness, healthy, status: report }) {
  if (membership === 'retired') return status('neutral', 'Retired');
  if (liveness === 'unreachable') return status('bad', 'Unreachable');
  if (liveness === 'unknown') return status('neutral', 'Unknown');
  if (report && report.state !== 'serving') return status('warning', label(report.state));
  if (membership !== 'active') return status('busy', label(membership));
  return healthy ? status('good', 'Up') : status('warning', 'Has problems');
}

/** @param {Member} member */
function stateDetail(member) {
  if (!member.status) return member.down_for_ms !== null && detail(`for ${duration(member.down_for_ms)}`);
  const { age_ms: ageMs, uptime_ms: uptimeMs } = member.status;
  return detail(isOld(member) ? `last report ${duration(ageMs)} ago` : `started ${duration(uptimeMs)} ago`);
}

/** @param {Member} member */
const leaders = (member) => (member.liveness === 'up' && member.status ? count(member.status.shards_led) : UNKNOWN);

/** @param {Member} member */
function disk({ status: report }) {
  if (!report) return UNKNOWN;
  const { stored_bytes: stored, free_bytes: free } = report;
  if (free === null) return bytes(stored);
  const use = report.disk_full ? status('bad', 'Full') : progress(stored / (stored + free || 1), bytes(stored));
  return [use, detail(`${bytes(free)} free`)];
}

/** @param {Member} member @param {number} nowMs */
function encryption({ status: report }, nowMs) {
  if (!report?.encryption) return report ? muted('Off') : UNKNOWN;
  const { data_key: dataKey, plaintext_bytes: plaintext, old_key_bytes: old, keys } = report.encryption;
  const state = plaintext > 0 ? status('warning', `${bytes(plaintext)} not encrypted yet`) : 'On';
  const named = keys.map((key) => detail(`${key.name}: ${key.fingerprint}, for ${duration(nowMs - key.since_ms)}`));
  const older = old > 0 && detail(`${bytes(old)} with older keys`);
  return [state, ...(named.length > 0 ? named : [detail(`data key ${dataKey}`)]), older];
}

/** @param {Member} member @param {number} nowMs */
function certificate({ status: report }, nowMs) {
  const expiresMs = report?.certificate_expires_ms ?? null;
  if (expiresMs === null) return report ? muted('No TLS') : UNKNOWN;
  const leftMs = expiresMs - nowMs;
  const left = `${duration(leftMs)} left`;
  const state = leftMs <= 0 ? status('bad', 'Expired') : leftMs < CERTIFICATE_WARNING_MS && status('warning', left);
  return [state || left, detail(date(expiresMs))];
}

/** @param {Member} member */
function configuration({ status: report }) {
  switch (report?.config?.state) {
    case 'current':
      return 'Loaded';
    case 'restart_needed':
      return status('warning', 'Needs a restart');
    case 'rejected':
      return status('bad', 'Rejected');
    case undefined:
      return UNKNOWN;
  }
}
