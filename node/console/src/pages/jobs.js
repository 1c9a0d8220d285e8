// Background jobs: replica moves, splits, merges, drains and decommissions.

/** @import { Job } from '../lib/wire.js' */
/** @import { PageContext, Session } from '../lib/session.js' */

import { h } from '../lib/dom.js';
import { UNKNOWN, bytes, clock, count, date, elapsed, label, sentence } from '../lib/format.js';
import { link } from '../lib/router.js';
import { detail, empty, muted, pageHeader, progress, section, status } from '../widgets/basics.js';
import { live } from '../widgets/live.js';
import { table } from '../widgets/table.js';
import { cancelButton, rebalanceButton } from './cluster_actions.js';
import { metadataAge } from './health.js';
import { waitDetails } from './waits.js';

const TONES = /** @type {const} */ ({
  running: 'busy',
  cancelling: 'warning',
  done: 'good',
  cancelled: 'neutral',
  failed: 'bad',
  unknown: 'neutral',
});

const FINISHED_SHOWN_MAX = 50;

/** @param {Job} job */
export const isActive = (job) => job.state === 'running' || job.state === 'cancelling';

/** @param {PageContext} context */
export function jobsPage({ session, signal }) {
  return [
    pageHeader('Jobs', 'Changes that move data run in the background.', rebalanceButton(session)),
    live(signal, session.overview, (overview) => {
      const active = overview.jobs.filter(isActive);
      const finished = overview.jobs.filter((job) => !isActive(job)).sort((a, b) => b.job - a.job);
      const shown = finished.slice(0, FINISHED_SHOWN_MAX);
      const note = shown.length < finished.length && muted(`The latest ${shown.length} of ${count(finished.length)}`);
      return [
        metadataAge(overview),
        active.length > 0
          ? jobsTable(session, 'Running jobs', active)
          : empty('No jobs are running', 'Draining a node, rebalancing, splits, merges and repairs start jobs.'),
        shown.length > 0 && section('Finished', note, jobsTable(session, 'Finished jobs', shown)),
      ];
    }),
  ];
}

/** @param {Session} session @param {string} name @param {Job[]} jobs */
function jobsTable(session, name, jobs) {
  return table({
    name,
    rows: jobs,
    key: (job) => job.job,
    columns: [
      { title: 'Job', cell: (job) => h('a', { href: link('/events', { job: job.job }) }, `#${job.job}`) },
      {
        title: 'Task',
        kind: 'wide',
        cell: (job) => [
          task(job),
          explanation(job),
          job.waits?.map((wait) => h('div', { class: 'wait' }, waitDetails(wait))),
        ],
      },
      { title: 'State', cell: state },
      { title: 'Started', cell: (job) => time(job.started_ms) },
      !jobs.some(isActive) && { title: 'Ended', cell: (job) => time(job.ended_ms) },
      {
        title: 'Duration',
        kind: 'number',
        cell: (job) => (job.started_ms === null ? UNKNOWN : elapsed((job.ended_ms ?? session.nowMs) - job.started_ms)),
      },
      jobs.some(isActive) && {
        title: 'Progress',
        cell({ done, total, transfer }) {
          // The total of a transfer is only raised to the bytes copied, unless the job started with an estimate.
          if (transfer && done > 0 && done === total) return `${bytes(done)} copied`;
          const format = transfer ? bytes : count;
          return total > 0 ? progress(done / total, `${format(done)} of ${format(total)}`) : UNKNOWN;
        },
      },
      session.identity.may_administer &&
        jobs.some(isActive) && {
          title: 'Actions',
          kind: 'actions',
          cell: (job) => job.state === 'running' && session.hasQuorum && cancelButton(session, job),
        },
    ],
  });
}

/** @param {number | null} unixMs */
const time = (unixMs) => (unixMs === null ? UNKNOWN : [clock(unixMs), detail(date(unixMs))]);

/** @param {Job} job */
function state(job) {
  if (job.state === 'running' && job.waits?.length) return status('warning', 'Waiting');
  return status(TONES[job.state], label((job.state === 'running' && job.transfer?.phase) || job.state));
}

/** @param {Job} job */
function explanation(job) {
  const reason = job.transfer?.reason ?? job.reason;
  return (job.failure || reason) && detail(sentence(job.failure || `reason: ${reason}`));
}

/** @param {import('../lib/wire.js').Transfer} transfer */
function transferTask({ kind, source, target }) {
  if (kind === 'split') return `Split shard ${source} into shards ${source} and ${target}`;
  return kind === 'merge' ? `Merge shard ${source} into ${target}` : `Shift part of shard ${source} to ${target}`;
}

/** @param {Job} job */
function task({ kind, node, shard, from, to, transfer }) {
  if (transfer) return transferTask(transfer);
  if (kind !== 'move') return `${label(kind)} ${node ?? 'job'}`;
  if (from && to) return `Move shard ${shard} from ${from} to ${to}`;
  return to ? `Add a replica of shard ${shard} on ${to}` : `Remove the replica of shard ${shard} from ${from}`;
}
