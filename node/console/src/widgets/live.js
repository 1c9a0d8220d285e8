// Shows polled data, with its loading and error states. Data that is no longer current turns grey and shows its age.

/** @import { Child } from '../lib/dom.js' */
/** @import { Poll } from '../lib/poll.js' */

import { h, patch } from '../lib/dom.js';
import { ConnectionError, isTransient } from '../lib/errors.js';
import { duration, sentence } from '../lib/format.js';
import { errorNotice, loading, status } from './basics.js';

/**
 * Returns the element, and a function that draws it again after the page's own state has changed.
 * @template T @param {AbortSignal} signal @param {Poll<T>} poll @param {(data: T) => Child} render
 */
export function liveView(signal, poll, render) {
  const age = h('div', { class: 'age' });
  const body = h('div', { class: 'stack' });
  const element = h('div', { class: 'live' }, age, body);
  /** @type {T | undefined} */
  let drawn;

  function redraw() {
    drawn = poll.data;
    if (drawn !== undefined) patch(body, render(drawn));
    else patch(body, poll.error ? errorNotice(poll.error, isTransient(poll.error) && ' Retrying…') : loading());
  }

  poll.subscribe(signal, () => {
    const isStale = poll.data !== undefined && poll.isStale;
    const reason = poll.error && !(poll.error instanceof ConnectionError) ? ` ${sentence(poll.error.message)}` : '';
    body.classList.toggle('stale', isStale);
    patch(age, isStale && status('busy', `Not current: last updated ${duration(poll.ageMs)} ago.${reason}`));
    if (poll.data === undefined || poll.data !== drawn) redraw();
  });
  return { element, redraw };
}

/**
 * `liveView` for a view without state of its own.
 * @template T
 * @param {AbortSignal} signal
 * @param {Poll<T>} poll
 * @param {(data: T) => Child} render
 */
export const live = (signal, poll, render) => liveView(signal, poll, render).element;
