// The list of queues, and one queue's page with its jobs, dead letters and settings.

/** @import { JobState, Queue, QueueJob } from '../lib/wire.js' */
/** @import { Child } from '../lib/dom.js' */
/** @import { PageContext } from '../lib/session.js' */

import { call, path } from '../lib/api.js';
import { fromBase64 } from '../lib/bytes.js';
import { h, replace } from '../lib/dom.js';
import { UNKNOWN, count, dateTime, duration, plural } from '../lib/format.js';
import { ONCE, Poll } from '../lib/poll.js';
import { SETTINGS, SETTING_NAMES, fillPage, queuePrefix, settingText, showName } from '../lib/queues.js';
import { link, linkWith, navigate } from '../lib/router.js';
import {
  button,
  code,
  detail,
  empty,
  facts,
  notice,
  oneOf,
  pageHeader,
  section,
  segmented,
  status,
} from '../widgets/basics.js';
import { live } from '../widgets/live.js';
import { table, tableFooter } from '../widgets/table.js';
import { PAGE_ITEMS, pagingButtons, preview, readAt } from './data_parts.js';
import { configureQueue, deleteQueue, purgeQueue, redriveQueue, sendJob } from './queue_actions.js';
import { valueViewer } from './value.js';

/** A listing asks every partition of every queue. */
const LIST_INTERVAL_MS = 5000;
const QUEUE_INTERVAL_MS = 2000;

const STATES = { ready: 'Ready', in_flight: 'In flight', delayed: 'Delayed', blocked: 'Blocked', dead: 'Dead letters' };
const STATE_NAMES = /** @type {JobState[]} */ (Object.keys(STATES));

const MEANINGS = {
  ready: 'A ready job waits for a worker.',
  in_flight: 'A job is in flight while a worker has it.',
  delayed: 'A delayed job waits for its delay or its backoff.',
  blocked: 'A blocked job waits for an earlier job of its group.',
  dead: 'A job becomes a dead letter when its last attempt fails.',
};

/** @param {string} name */
const queueLink = (name) => link('/queue', { name });

/** @param {Queue} queue */
const oldestAge = (queue) => (queue.counts.ready > 0 ? duration(queue.oldest_ready_age_ms) : UNKNOWN);

/** @param {Queue} queue */
const problems = ({ full, unavailable_partitions: silent }) =>
  [full && 'Full: sends fail', silent > 0 && `Incomplete: no response from ${plural(silent, 'partition')}`].filter(
    (text) => text !== false,
  );

/** @param {PageContext} context */
export function queuesPage({ session, parameters, signal }) {
  const cursor = parameters.get('cursor');
  const poll = new Poll(signal, LIST_INTERVAL_MS, () =>
    fillPage(PAGE_ITEMS, cursor, async (query) => {
      /** @type {{queues: Queue[], cursor: string | null}} */
      const reply = await call('GET', '/v1/queues', { query, signal });
      return [reply.queues, reply.cursor];
    }),
  );
  const send = button('Send a job', () => sendJob(null, (name) => navigate(queueLink(name))), { kind: 'primary' });
  // The list fails if the cluster cannot have queues yet, and so would a send.
  poll.subscribe(signal, () => (send.disabled = poll.data === undefined));
  return [
    pageHeader('Queues', 'The depth counts all jobs except dead letters.', session.may('write') && send),
    live(signal, poll, ({ rows, cursor: next }) => [
      rows.length > 0 && queuesTable(rows),
      rows.length === 0 &&
        empty(next ? 'No queues so far' : 'No queues', 'The first job that is sent to a queue creates it.'),
      (cursor || next) && tableFooter(plural(rows.length, 'queue'), pagingButtons(cursor, next)),
    ]),
  ];
}

/** @param {Queue[]} rows */
function queuesTable(rows) {
  /** @param {JobState} state @returns {import('../widgets/table.js').Column<Queue>} */
  const stateColumn = (state) => ({
    title: STATES[state],
    kind: 'number',
    cell: ({ name, counts }) =>
      counts[state] > 0 ? h('a', { href: link('/queue', { name, state }) }, count(counts[state])) : '0',
  });
  const title = (/** @type {Queue} */ queue) => [
    h('a', { class: 'mono', href: queueLink(queue.name) }, showName(queue.name)),
    problems(queue).map((text) => detail(status('warning', text))),
  ];
  return table({
    name: 'Queues',
    rows,
    key: (queue) => queue.name,
    columns: [
      { title: 'Queue', kind: 'wide', cell: title },
      { title: 'Depth', kind: 'number', cell: (queue) => h('strong', {}, count(queue.depth)) },
      ...STATE_NAMES.map(stateColumn),
      { title: 'Oldest ready job', kind: 'number', cell: oldestAge },
    ],
  });
}

/** @param {PageContext} context */
export function queuePage(context) {
  const { session, parameters, signal } = context;
  const name = parameters.get('name') ?? '';
  const title = [
    h('a', { href: link('/queues') }, 'Queues'),
    h('span', { class: 'muted' }, ' / '),
    h('span', { class: 'mono' }, showName(name)),
  ];
  if (name === '') return [pageHeader('Queue'), empty('The link names no queue')];
  if (!session.may('read', queuePrefix(name))) return [pageHeader(title), empty('This token may not read this queue')];
  const mayChange = session.may('write', queuePrefix(name));
  /** @type {Poll<Queue>} */
  const poll = new Poll(signal, QUEUE_INTERVAL_MS, () => call('GET', path`/v1/queues/${name}`, { signal }));
  const reload = () => navigate(linkWith({ cursor: null }));
  const actions = h(
    'div',
    { class: 'actions' },
    button('Delete', () => deleteQueue(name, () => navigate(link('/queues')))),
    button('Settings', () => poll.data && configureQueue(poll.data, () => poll.refresh())),
    button('Send a job', () => sendJob(name, reload), { kind: 'primary' }),
  );
  const jobs = jobsSection(context, { name, mayChange, reload });
  poll.subscribe(signal, () => (actions.hidden = jobs.hidden = poll.data === undefined));
  return [pageHeader(title, null, mayChange && actions), live(signal, poll, summary), jobs];
}

/** @param {Queue} queue */
function summary(queue) {
  const counts = STATE_NAMES.map(
    (state) => /** @type {[string, string]} */ ([STATES[state], count(queue.counts[state])]),
  );
  const settings = SETTING_NAMES.map((name) => {
    const [{ title, zero }, value] = [SETTINGS[name], queue.settings[name]];
    const text = value === 0 ? zero : name.endsWith('_ms') ? settingText(name, value) : count(value);
    return /** @type {[string, string]} */ ([title, text]);
  });
  return [
    problems(queue).map((text) => notice('warning', `${text}.`)),
    h(
      'div',
      { class: 'panel queue-counts' },
      facts([['Depth', count(queue.depth)], ...counts, ['Oldest ready job', oldestAge(queue)]]),
    ),
    h('div', { class: 'panel' }, facts(settings)),
  ];
}

/**
 * The jobs are read once, so that a row does not move away from under the pointer.
 * @param {PageContext} context @param {{name: string, mayChange: boolean, reload: () => void}} queue
 */
function jobsSection({ parameters, signal }, { name, mayChange, reload }) {
  const state = oneOf(STATES, parameters.get('state'), 'ready');
  const cursor = parameters.get('cursor');
  const isDead = state === 'dead';
  const poll = new Poll(signal, ONCE, async () => {
    const page = await fillPage(PAGE_ITEMS, cursor, async (query) => {
      /** @type {{jobs: QueueJob[], cursor: string | null}} */
      const reply = await call('GET', path`/v1/queues/${name}/jobs`, { query: { state, ...query }, signal });
      return [reply.jobs, reply.cursor];
    });
    return { ...page, readMs: Date.now() };
  });
  const opened = h('div', { tabindex: -1, class: 'opened-job' });
  /** @param {QueueJob} job */
  function open(job) {
    replace(opened, jobDetails(job));
    opened.focus();
  }
  const buttons = (/** @type {QueueJob} */ job) => [
    button('View', () => open(job), { kind: 'quiet', about: job.id }),
    mayChange &&
      isDead &&
      button('Redrive', () => redriveQueue(name, job.id, reload), { kind: 'quiet', about: job.id }),
  ];
  const controls = h(
    'div',
    { class: 'actions' },
    mayChange && isDead && button('Redrive all', () => redriveQueue(name, null, reload)),
    mayChange &&
      button(isDead ? 'Purge dead letters' : 'Purge jobs', () =>
        purgeQueue(name, isDead ? 'dead letters' : 'jobs', reload),
      ),
    button('Refresh', () => poll.refresh()),
  );
  const choice = segmented('State', STATES, state, (next) => navigate(linkWith({ state: next, cursor: null })));
  const list = live(signal, poll, ({ rows, cursor: next, readMs }) => [
    rows.length > 0 ? jobsTable(rows, state, buttons) : empty(next ? 'None so far' : 'None', MEANINGS[state]),
    tableFooter(`${plural(rows.length, 'job')} · ${readAt(readMs)}`, pagingButtons(cursor, next)),
  ]);
  return section('Jobs', null, h('div', { class: 'table-footer' }, choice, controls), list, opened);
}

/** @param {QueueJob[]} rows @param {JobState} state @param {(job: QueueJob) => Child} buttons */
function jobsTable(rows, state, buttons) {
  const payload = (/** @type {QueueJob} */ job) => [
    h('div', { class: 'preview' }, preview(job.value_base64)),
    job.last_error !== null && h('div', { class: 'preview muted' }, `Last error: ${job.last_error}`),
  ];
  return table({
    name: STATES[state],
    rows,
    key: (job) => job.id,
    columns: [
      state !== 'delayed' && state !== 'dead' && { title: 'Sent', cell: (job) => dateTime(job.sent_at_ms) },
      state === 'delayed' && { title: 'Ready at', cell: (job) => dateTime(job.ready_at_ms) },
      state === 'dead' && { title: 'Failed', cell: (job) => dateTime(job.ready_at_ms) },
      { title: 'Payload', kind: 'wide', cell: payload },
      rows.some((job) => job.group !== null) && { title: 'Group', kind: 'key', cell: (job) => label(job.group) },
      { title: 'Attempts', kind: 'number', cell: (job) => count(job.attempts) },
      { title: 'Actions', kind: 'actions', cell: buttons },
    ],
  });
}

/** @param {string | null} text */
const label = (text) => (text === null ? UNKNOWN : code(showName(text)));

/** @param {QueueJob} job */
const jobDetails = (job) =>
  section(
    `Job ${job.id}`,
    null,
    facts([
      ['Sent', dateTime(job.sent_at_ms)],
      ['Attempts', count(job.attempts)],
      ['Group', label(job.group)],
      ['Deduplication ID', label(job.deduplication_id)],
    ]),
    job.last_error !== null && notice('warning', 'Last error: ', code(job.last_error)),
    valueViewer(fromBase64(job.value_base64), { name: 'Payload' }),
  );
