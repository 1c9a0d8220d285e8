// The start page: the cluster's health, its key metrics and its charts.

/** @import { Overview } from '../lib/wire.js' */

import { h } from '../lib/dom.js';
import { UNKNOWN, bytes, count, dateTime, duration } from '../lib/format.js';
import { link } from '../lib/router.js';
import { pageHeader, status } from '../widgets/basics.js';
import { live } from '../widgets/live.js';
import { chartsSection } from './charts.js';
import { healthPanel, metadataAge } from './health.js';
import { isActive } from './jobs.js';
import { waitsSection } from './waits.js';

/** The health panel or a tile already shows these waits. */
const SHOWN_ELSEWHERE = ['standby', 'standby_loading', 'demoted', 'archiver', 'overload'];

/** @param {import('../lib/session.js').PageContext} context */
export function overviewPage(context) {
  const protectionTile = context.session.siteRole === 'standby' ? standbyTile : backupTile;
  return [
    pageHeader('Overview'),
    live(context.signal, context.session.overview, (overview) => [
      healthPanel(overview.health),
      metadataAge(overview),
      h(
        'div',
        { class: 'tiles' },
        [nodesTile, shardsTile, diskTile, jobsTile, protectionTile].map((it) => it(overview)),
      ),
      waitsSection(overview.waits.filter((wait) => !overview.protection || !SHOWN_ELSEWHERE.includes(wait.kind))),
    ]),
    chartsSection(context),
  ];
}

/** @param {string} href @param {string} title @param {string} metric @param {import('../lib/dom.js').Child} note */
const tile = (href, title, metric, note) =>
  h(
    'a',
    { class: 'tile', href },
    h('span', { class: 'caption' }, title),
    h('span', { class: 'metric' }, metric),
    h('span', { class: 'muted' }, note),
  );

/** @param {Overview} overview */
function nodesTile({ members }) {
  const current = members.filter((member) => member.membership !== 'retired');
  const up = current.filter((member) => member.liveness === 'up').length;
  const down = current.filter((member) => member.liveness === 'unreachable').length;
  const note = down > 0 ? status('bad', `${down} unreachable`) : up < current.length ? 'Checking…' : 'All reachable';
  return tile(link('/nodes'), 'Nodes up', `${up} of ${current.length}`, note);
}

/** @param {Overview} overview */
function shardsTile({ shards: { total, without_leader: leaderless, under_replicated: underReplicated } }) {
  let note = /** @type {import('../lib/dom.js').Child} */ ('Fully replicated');
  if (leaderless > 0) note = status('bad', `${count(leaderless)} without a leader`);
  else if (underReplicated > 0) note = status('warning', `${count(underReplicated)} under-replicated`);
  return tile(link('/shards'), 'Shards available', `${count(total - leaderless)} of ${count(total)}`, note);
}

/** @param {Overview} overview */
function diskTile({ members }) {
  const reports = members.flatMap((member) => (member.liveness === 'up' && member.status) || []);
  const stored = reports.reduce((sum, report) => sum + report.stored_bytes, 0);
  const free = reports.flatMap((report) => report.free_bytes ?? []);
  const note = free.length > 0 ? `${bytes(Math.min(...free))} free on the fullest node` : UNKNOWN;
  const isPartial = members.some((member) => member.liveness !== 'up' && member.membership !== 'retired');
  return tile(link('/nodes'), isPartial ? 'Stored on reachable nodes' : 'Stored', bytes(stored), note);
}

/** @param {Overview} overview */
function jobsTile({ jobs, time_ms: nowMs }) {
  const active = jobs.filter(isActive);
  const waiting = active.filter((job) => job.waits?.length).length;
  const endedMs = Math.max(0, ...jobs.map((job) => job.ended_ms ?? 0));
  const idle = endedMs > 0 ? `Last ended ${duration(nowMs - endedMs)} ago` : 'None in progress';
  const note = waiting > 0 ? status('warning', `${count(waiting)} waiting`) : active.length > 0 ? 'In progress' : idle;
  return tile(link('/jobs'), 'Running jobs', count(active.length), note);
}

/** @param {Overview} overview */
function standbyTile({ protection }) {
  const href = link('/events', { kind: 'backup' });
  if (typeof protection?.lag_ms !== 'number') return tile(href, 'Standby lag', UNKNOWN, null);
  const loss = protection.reason && status('bad', protection.reason === 'standby_loading' ? 'Loading' : 'Behind');
  return tile(href, 'Standby lag', duration(protection.lag_ms), loss || 'Following the primary');
}

/** @param {Overview} overview */
function backupTile(overview) {
  const { continuous_backup: isOn, recovery_point_ms: pointMs, last_backup_ms: backupMs, time_ms: nowMs } = overview;
  const href = link('/events', { kind: 'backup' });
  const age = (/** @type {number | null} */ ms) => (ms ? `${duration(nowMs - ms)} ago` : 'None');
  const loss = overview.protection?.state === 'lost' && status('bad', 'Protection lost');
  if (pointMs || isOn || loss) return tile(href, 'Recovery point', age(pointMs), loss || 'Continuous backup');
  return tile(href, 'Last backup', age(backupMs), backupMs ? dateTime(backupMs) : 'No backup recorded');
}
