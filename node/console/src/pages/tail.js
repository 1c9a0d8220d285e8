// Shows the changes to a prefix as they happen. After a pause or a lost connection, it continues without a gap.

/** @import { Change } from '../lib/wire.js' */
/** @import { Bytes } from '../lib/bytes.js' */

import { events, send } from '../lib/api.js';
import { toBase64Url } from '../lib/bytes.js';
import { keyCommand } from '../lib/command.js';
import { h, patch } from '../lib/dom.js';
import { ApiError, expected, hasCode, isTransient } from '../lib/errors.js';
import { clock, count, plural } from '../lib/format.js';
import { link, navigate } from '../lib/router.js';
import { button, commandLine, empty, errorNotice, muted, notice, pageHeader, status } from '../widgets/basics.js';
import { checkbox, form, submitButton, textField } from '../widgets/forms.js';
import { table, tableFooter } from '../widgets/table.js';
import * as parts from './data_parts.js';
import { filterHelp } from './query_parts.js';

/** @typedef {{prefix: Bytes, where: string, previous: boolean}} Watch */
/**
 * @typedef {object} Row
 * @property {number} number @property {number} receivedMs @property {string} kind @property {string} key
 * @property {string} value @property {string} previous @property {number} version
 */

const ROWS_MAX = 200;
const DRAW_INTERVAL_MS = 200;
const PROGRESS_MS = 1000;
/** A stream that sends no progress for this long is dead. */
const SILENCE_MS_MAX = 5000;
const RETRY_MS = 1000;

const STATES = /** @type {const} */ ({
  connecting: ['busy', 'Connecting…'],
  live: ['good', 'Live'],
  waiting: ['warning', 'Waiting for unavailable shards'],
  paused: ['neutral', 'Paused'],
  failed: ['bad', 'Stopped'],
});

/** @param {import('../lib/session.js').PageContext} context */
export function tailPage(context) {
  const { session, parameters, signal } = context;
  const prefix = parts.chosenPrefix(context);
  const field = parts.prefixField(prefix);
  const watch = { prefix, where: parameters.get('where')?.trim() ?? '', previous: parameters.has('previous') };
  const where = textField('Filter', { id: 'where', value: watch.where, placeholder: 'All changes' });
  const previous = checkbox('Previous values', { checked: watch.previous });
  function start() {
    const options = { where: where.input.value, previous: previous.input.checked ? 1 : null };
    navigate(link('/tail', { prefix: field.input.value, ...options, run: 1 }));
  }
  const view = h('div', { class: 'stack' });
  if (parameters.has('run')) {
    const tail = new Tail(watch, signal);
    let drawn = -1;
    const draw = () => {
      if (drawn !== tail.revision && !document.hidden) patch(view, tailView(tail, watch));
      if (!document.hidden) drawn = tail.revision;
    };
    const timer = setInterval(draw, DRAW_INTERVAL_MS);
    signal.addEventListener('abort', () => clearInterval(timer));
    draw();
  } else patch(view, empty('Watch changes as they happen', 'Choose a prefix, and start the tail.'));
  return [
    pageHeader('Live tail'),
    form('toolbar', start, field.element, where.element, previous.element, submitButton('Start', 'primary')),
    filterHelp(),
    parts.readablePrefixes(session, '/tail'),
    view,
  ];
}

/** @param {Tail} tail @param {Watch} watch */
function tailView(tail, { prefix, where, previous }) {
  const { state, rows, total, error, hasGap } = tail;
  const [tone, text] = STATES[state];
  const isStopped = state === 'paused' || state === 'failed';
  const toggle = button(isStopped ? 'Resume' : 'Pause', () => (isStopped ? tail.resume() : tail.pause()));
  toggle.dataset['key'] = 'toggle';
  const list = table({
    name: 'Changes',
    rows: rows.toReversed(),
    key: (row) => row.number,
    columns: [
      { title: 'Received', cell: (row) => muted(clock(row.receivedMs)) },
      { title: 'Change', cell: (row) => h('span', { class: 'tag' }, row.kind) },
      { title: 'Key', kind: 'key', cell: (row) => parts.keyLink(row.key) },
      {
        title: 'Value',
        kind: 'wide',
        cell: (row) => [
          h('div', { class: 'preview' }, row.value),
          previous && h('div', { class: 'preview muted' }, `Before: ${row.previous}`),
        ],
      },
      { title: 'Version', kind: 'number', cell: (row) => muted(row.version) },
    ],
  });
  const summary = `${plural(total, 'change')}${total > rows.length ? `, showing the latest ${count(rows.length)}` : ''}`;
  return [
    tableFooter(
      h('span', { class: 'inline' }, h('span', { role: 'status' }, status(tone, text)), `· ${summary}`),
      toggle,
    ),
    error && errorNotice(error),
    hasGap && notice('warning', 'Some changes were missed, because the cluster no longer stores them.'),
    rows.length > 0 ? list : empty('No changes yet', 'Puts, deletes and expirations appear here, newest first.'),
    where !== '' && muted('A value that stops matching the filter has the change "leave".'),
    commandLine(keyCommand('watch', prefix, [where !== '' && ['where', where], previous && ['previous']])),
  ];
}

/** A watch, and the latest changes that it has delivered. */
class Tail {
  /** @type {keyof typeof STATES} */
  state = 'paused';
  /** Oldest first. @type {Row[]} */
  rows = [];
  total = 0;
  hasGap = false;
  /** Why the tail has failed, or cannot start yet. @type {Error | null} */
  error = null;
  /** Grows whenever one of the fields above changes. */
  revision = 0;

  #watch;
  #signal;
  #running = new AbortController();
  /** @type {string | undefined} */
  #cursor;

  /** @param {Watch} watch @param {AbortSignal} signal */
  constructor(watch, signal) {
    this.#watch = watch;
    this.#signal = signal;
    this.resume();
  }

  pause() {
    this.#running.abort();
    this.#enter('paused');
  }

  resume() {
    this.#running.abort();
    this.#running = new AbortController();
    this.error = null;
    void this.#run(AbortSignal.any([this.#signal, this.#running.signal]));
  }

  /** @param {keyof typeof STATES} state */
  #enter(state) {
    if (state !== this.state) this.revision += 1;
    this.state = state;
  }

  /** @param {Error | null} error */
  #report(error) {
    if (error !== this.error) this.revision += 1;
    this.error = error;
  }

  /** @param {AbortSignal} signal */
  async #run(signal) {
    while (!signal.aborted) {
      this.#enter('connecting');
      const error = await this.#stream(signal).catch(expected);
      if (signal.aborted) return;
      if (hasCode(error, 'HISTORY_GONE')) {
        this.#cursor = undefined;
        this.hasGap = true;
      } else if (error && !isTransient(error)) {
        this.error = error;
        return this.#enter('failed');
      }
      // A filter must wait for the end of an upgrade, which can take long.
      this.#report(error && hasCode(error, 'NOT_READY') ? error : null);
      this.#enter('connecting');
      await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
    }
  }

  /** @param {AbortSignal} signal */
  async #stream(signal) {
    const silence = new AbortController();
    let timer = setTimeout(() => silence.abort(), SILENCE_MS_MAX);
    const { prefix, where, previous } = this.#watch;
    const selection = { prefix: toBase64Url(prefix), where: where || null, previous: previous || null };
    const response = await send('GET', '/v1/watch', {
      query: { ...selection, key_encoding: 'base64url', progress_ms: PROGRESS_MS },
      headers: this.#cursor ? { 'Last-Event-ID': this.#cursor } : {},
      signal: AbortSignal.any([signal, silence.signal]),
      timeoutMs: null,
    });
    for await (const { event, id, data } of events(response)) {
      if (signal.aborted) return;
      clearTimeout(timer);
      timer = setTimeout(() => silence.abort(), SILENCE_MS_MAX);
      if (event === 'error') throw new ApiError(JSON.parse(data).error);
      if (event === 'change') this.#record(JSON.parse(data));
      this.#report(null);
      this.#cursor = id ?? this.#cursor;
      this.#enter(event === 'paused' ? 'waiting' : 'live');
    }
  }

  /** @param {Change} change */
  #record({ kind, key_base64: key, value_base64: stored, value_omitted: isOmitted, previous: old, version }) {
    const value = stored !== undefined ? parts.preview(stored) : isOmitted ? 'large value, overwritten since' : '';
    const previous = !old ? 'unknown' : old.existed ? parts.preview(old.value_base64 ?? '') : 'did not exist';
    this.rows.push({ number: ++this.total, receivedMs: Date.now(), kind, key, value, previous, version });
    if (this.rows.length > ROWS_MAX) this.rows.shift();
    this.revision += 1;
  }
}
