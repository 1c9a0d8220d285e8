// The small, stateless parts from which pages are built.

/** @import { Child } from '../lib/dom.js' */

import { h, replace, svg } from '../lib/dom.js';
import { ApiError, ConnectionError, hasCode, isTransient } from '../lib/errors.js';
import { percent, sentence } from '../lib/format.js';
import { icon } from './icons.js';

/** @typedef {'good' | 'warning' | 'bad' | 'busy' | 'neutral' | 'info'} Tone */

const TOAST_MS = 6000;

const MAYBE_APPLIED = ' The change may have been applied: check before you repeat it.';

/** Announces the results of actions. The shell places it. */
export const toasts = h('div', { class: 'toasts', role: 'status' });

/** @param {string} message @param {Tone} [tone] */
export function toast(message, tone = 'good') {
  const element = h('div', { class: 'toast' }, status(tone, message));
  replace(toasts, element);
  setTimeout(() => element.remove(), TOAST_MS);
}

/** @param {Child} title @param {Child} [description] @param {...Child} actions */
export function pageHeader(title, description, ...actions) {
  return h(
    'header',
    { class: 'page-header' },
    h('div', {}, h('h1', { tabindex: -1 }, title), description && h('p', { class: 'muted' }, description)),
    h('div', { class: 'actions' }, ...actions),
  );
}

/** @param {string} title @param {Child} aside Shown opposite the title. @param {...Child} content */
export const section = (title, aside, ...content) =>
  h('section', { class: 'section' }, h('header', {}, h('h2', {}, title), aside), ...content);

/**
 * @param {string} text @param {(event: MouseEvent) => unknown} click
 * @param {{kind?: 'primary' | 'danger' | 'quiet', about?: string}} [options] `about` names the object of a button in a
 *   table row, for screen readers.
 */
export function button(text, click, { kind, about } = {}) {
  const name = about === undefined ? null : `${text} ${about}`;
  const attributes = { type: 'button', class: `button ${kind ?? ''}`, 'aria-label': name, 'data-key': name ?? text };
  return h('button', { ...attributes, on: { click } }, text);
}

/**
 * A button that changes the cluster's metadata. The shell hides it while there is no quorum, and on a page that a
 * standby mirrors.
 * @param {Parameters<typeof button>} parameters
 */
export function changeButton(...parameters) {
  const element = button(...parameters);
  element.classList.add('needs-quorum');
  return element;
}

/** @param {import('./icons.js').IconName} name @param {string} text @param {(event: MouseEvent) => unknown} click */
export const iconButton = (name, text, click) =>
  h('button', { type: 'button', class: 'icon-button', 'aria-label': text, title: text, on: { click } }, icon(name));

/** A state as an icon and a word. @param {Tone} tone @param {Child} text */
export const status = (tone, text) => h('span', { class: `status ${tone}` }, icon(tone), h('span', {}, text));

/** @param {...Child} text */
export const muted = (...text) => h('span', { class: 'muted' }, ...text);

/** A second, smaller line in a table cell. @param {...Child} text */
export const detail = (...text) => h('div', { class: 'detail' }, ...text);

/** @param {Child} text */
export const code = (text) => h('code', {}, text);

/** @param {Tone} tone @param {...Child} content */
export const notice = (tone, ...content) => h('div', { class: `notice ${tone}` }, icon(tone), h('div', {}, ...content));

/** @param {string} title @param {...Child} text */
export const empty = (title, ...text) =>
  h('div', { class: 'empty' }, h('strong', {}, title), h('p', { class: 'muted' }, ...text));

export const loading = () => h('div', { class: 'empty muted', 'aria-busy': 'true' }, 'Loading…');

/** @param {Error} error @param {...Child} more */
export function errorNotice(error, ...more) {
  // These give their own reason, such as an unfinished upgrade.
  const isOutage = error instanceof ApiError && isTransient(error) && !hasCode(error, 'NOT_READY', 'RATE_LIMITED');
  const advice = hasCode(error, 'UNKNOWN_OUTCOME')
    ? MAYBE_APPLIED
    : isOutage && ' The cluster may have lost its quorum, or be busy.';
  const element = notice('bad', sentence(error.message), advice, ...more);
  element.setAttribute('role', 'alert');
  return element;
}

/** The error of a request that changes something. @param {Error} error */
export const changeErrorNotice = (error) => errorNotice(error, error instanceof ConnectionError && MAYBE_APPLIED);

/** Names the nodes whose numbers are absent. @param {string[]} nodes */
export const missingNodes = (nodes) =>
  nodes.length > 0 && notice('warning', `No response from ${nodes.join(', ')}. These numbers are incomplete.`);

/** A horizontal bar. Show the number next to it. @param {number} fraction */
export function meter(fraction) {
  const width = `${Math.min(100, Math.max(0, fraction * 100))}%`;
  return svg('svg', { class: 'meter', 'aria-hidden': 'true' }, svg('rect', { width, height: '100%' }));
}

/** @param {number} fraction @param {string} [text] */
export const progress = (fraction, text = percent(fraction)) => h('span', { class: 'progress' }, meter(fraction), text);

/** Labelled values in a row. @param {([string, Child] | false)[]} pairs */
export function facts(pairs) {
  const items = pairs.map((pair) => pair && h('div', {}, h('dt', {}, pair[0]), h('dd', {}, pair[1])));
  return h('dl', { class: 'facts' }, items);
}

/**
 * A choice among a few options.
 * @template {string} Option
 * @param {string} name @param {Partial<Record<Option, string>>} labels @param {Option} chosen
 * @param {(option: Option) => unknown} choose
 */
export function segmented(name, labels, chosen, choose) {
  const options = /** @type {Option[]} */ (Object.keys(labels)).map((option) => {
    const attributes = { type: 'button', 'aria-pressed': String(option === chosen) };
    return h('button', { ...attributes, on: { click: () => choose(option) } }, labels[option]);
  });
  return h('div', { class: 'segmented', role: 'group', 'aria-label': name }, options);
}

/**
 * Returns `wanted` if it is one of the options.
 * @template {string} Option
 * @param {Record<Option, unknown>} options
 * @param {string | null} wanted
 * @param {NoInfer<Option>} fallback
 */
export const oneOf = (options, wanted, fallback) =>
  wanted !== null && Object.hasOwn(options, wanted) ? /** @type {Option} */ (wanted) : fallback;

/** Text with a button that copies it. @param {string} text @param {string} what */
export function copyable(text, what) {
  /** @param {MouseEvent} event */
  async function copy({ currentTarget: target }) {
    if (!(target instanceof HTMLElement) || !target.previousElementSibling) return;
    // Without TLS, browsers offer no clipboard. The selection lets the user copy the text by hand.
    getSelection()?.selectAllChildren(target.previousElementSibling);
    const copied = await navigator.clipboard?.writeText(text).then(
      () => true,
      () => false,
    );
    if (copied) replace(target, icon('good'));
  }
  return h('div', { class: 'copyable', 'data-key': text }, code(text), iconButton('copy', `Copy the ${what}`, copy));
}

/** @param {string | null} line From `lib/command.js`. */
export function commandLine(line) {
  const text = line === null ? muted('There is none, because an argument would be binary.') : copyable(line, 'command');
  return h('div', { class: 'command' }, h('div', { class: 'caption' }, 'Equivalent command'), text);
}
