// What the pages for roles, tokens, indexes and feeds share.

import { call } from '../lib/api.js';
import { Poll } from '../lib/poll.js';
import { openAction } from '../widgets/action.js';
import { changeButton } from '../widgets/basics.js';

const INTERVAL_MS = 5000;

/** @template T @param {AbortSignal} signal @param {string} target @returns {Poll<T>} */
export const pollList = (signal, target) => new Poll(signal, INTERVAL_MS, () => call('GET', target, { signal }));

/**
 * The `perform` of an action that is one request.
 * @param {string} message @param {Parameters<typeof call>} request
 */
export const performing =
  (message, ...request) =>
  async () => {
    await call(...request);
    return message;
  };

/**
 * The button in a table row that removes the row's object, after the user has typed its name.
 * @param {{verb: string, kind: string, name: string, description: string, done: () => unknown}} removal
 * @param {import('../widgets/action.js').Prepared} prepared
 */
export function removeButton({ verb, kind, name, description, done }, prepared) {
  const action = { title: `${verb} the ${kind}`, verb, description, confirmName: name, prepare: () => prepared, done };
  return changeButton(verb, () => openAction(action), { kind: 'quiet', about: name });
}
