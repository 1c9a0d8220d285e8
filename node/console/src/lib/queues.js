// The names and settings of queues, and the requests that take several replies to complete.

/** @import { QueueChange, QueueSettings } from './wire.js' */

import { fromText, parseKey, showKey, toText } from './bytes.js';
import { InputError } from './errors.js';
import { exactDuration, parseDuration } from './format.js';

/** @typedef {keyof QueueSettings} SettingName */

/** `zero` says what the value 0 means. */
export const SETTINGS = {
  max_attempts: { title: 'Maximum attempts', zero: 'No limit' },
  backoff_ms: { title: 'First backoff', zero: 'None' },
  max_backoff_ms: { title: 'Maximum backoff', zero: 'None' },
  max_depth: { title: 'Maximum depth', zero: 'No limit' },
  deduplication_window_ms: { title: 'Deduplication window', zero: 'Off' },
};

export const SETTING_NAMES = /** @type {SettingName[]} */ (Object.keys(SETTINGS));

/** The most requests for one page, and for one redrive or purge. */
const REQUESTS_MAX = 16;

/** The prefix whose permissions apply to a queue. @param {string} name */
export const queuePrefix = (name) => fromText(`${name}/`);

/** Like a key, a name is shown with `\xNN` for invisible characters. @param {string} name */
export const showName = (name) => showKey(fromText(name));

/** @param {string} shown */
export function parseName(shown) {
  const name = toText(parseKey(shown));
  if (name === null) throw new InputError('The name of a queue must be text.');
  return name;
}

/** Returns the form that `parseSetting` and the command line accept. @param {SettingName} name @param {number} value */
export const settingText = (name, value) => (name.endsWith('_ms') ? exactDuration(value) : String(value));

/** @param {SettingName} name @param {string} text */
export function parseSetting(name, text) {
  const what = `The ${SETTINGS[name].title.toLowerCase()}`;
  if (name.endsWith('_ms')) return /^0(ms|[smhd])?$/.test(text) ? 0 : parseDuration(text, what);
  if (!/^\d+$/.test(text) || !Number.isSafeInteger(Number(text)))
    throw new InputError(`${what} must be a whole number.`);
  return Number(text);
}

/**
 * Fills a page from replies that may be short or empty although more follows.
 * @template Row
 * @param {number} size @param {string | null} start
 * @param {(query: {cursor: string | null, limit: number}) => Promise<[Row[], string | null]>} read
 */
export async function fillPage(size, start, read) {
  const page = { rows: /** @type {Row[]} */ ([]), cursor: start };
  for (let request = 0; request < REQUESTS_MAX && page.rows.length < size; request++) {
    const [rows, cursor] = await read({ cursor: page.cursor, limit: size - page.rows.length });
    page.rows.push(...rows);
    page.cursor = cursor;
    if (!cursor) break;
  }
  return page;
}

/**
 * Repeats a redrive or a purge while it has more to do. The cursor keeps later jobs out of it.
 * @param {(cursor: string) => Promise<QueueChange>} change @returns {Promise<QueueChange>}
 */
export async function repeatChange(change) {
  let total = { jobs: 0, more: true };
  for (let request = 0, next = 'start'; request < REQUESTS_MAX && total.more; request++) {
    const { jobs, more, cursor } = await change(next);
    next = cursor ?? next;
    total = { jobs: total.jobs + jobs, more };
  }
  return total;
}
