// Formats numbers, sizes and times for display, and parses sizes and durations.

import { InputError } from './errors.js';

/** Stands for a number that is not known. */
export const UNKNOWN = '–';

const UNITS_MS = /** @type {const} */ ({ d: 86_400_000, h: 3_600_000, m: 60_000, s: 1000, ms: 1 });

const whole = new Intl.NumberFormat('en-US', { maximumFractionDigits: 0 });
const threeDigits = new Intl.NumberFormat('en-US', { maximumSignificantDigits: 3 });
const compact = new Intl.NumberFormat('en-US', { notation: 'compact', maximumSignificantDigits: 3 });

/** Orders names so that `node2` comes before `node10`. */
export const byName = new Intl.Collator('en-US', { numeric: true }).compare;

/** @param {number} number */
export const count = (number) => whole.format(number);

/** Returns "1 shard" or "2 shards". @param {number} number @param {string} noun */
export const plural = (number, noun) => `${count(number)} ${noun}${number === 1 ? '' : 's'}`;

const SHARDS_NAMED_MAX = 8;

/** Returns "shard 3", or "shards 1, 2, … and 4 more". @param {number[]} shards */
export function shardList(shards) {
  const more = shards.length - SHARDS_NAMED_MAX;
  const named = `${shards.length === 1 ? 'shard' : 'shards'} ${shards.slice(0, SHARDS_NAMED_MAX).join(', ')}`;
  return more > 0 ? `${named} and ${count(more)} more` : named;
}

/** @param {number} perSecond */
export const rate = (perSecond) => `${compact.format(Math.round(perSecond * 100) / 100)}/s`;

/** @param {number} fraction */
export const percent = (fraction) => `${threeDigits.format(Math.round(fraction * 1000) / 10)}%`;

/** @param {number} size */
export function bytes(size) {
  const units = ['B', 'KiB', 'MiB', 'GiB', 'TiB', 'PiB'];
  const power = Math.min(units.length - 1, Math.floor(Math.log2(Math.max(size, 1)) / 10));
  return `${threeDigits.format(size / 1024 ** power)} ${units[power]}`;
}

const UNITS_BYTES = /** @type {const} */ ({ TiB: 2 ** 40, GiB: 2 ** 30, MiB: 2 ** 20, KiB: 2 ** 10, B: 1 });

/** Returns the form that the command line accepts, such as "16MiB". @param {number} size */
export function exactBytes(size) {
  const [name, unit] = Object.entries(UNITS_BYTES).find(([, it]) => size >= it && size % it === 0) ?? ['', 1];
  return `${size / unit}${name}`;
}

/** Parses "16MiB" or a plain number into bytes. Returns NaN for anything else. @param {string} text */
export function parseBytes(text) {
  const [, amount, unit = 'B'] = /^(\d+) *([KMGT]iB|B)?$/.exec(text) ?? [];
  return Number(amount) * UNITS_BYTES[/** @type {keyof typeof UNITS_BYTES} */ (unit)];
}

/** @param {number} us */
export function latency(us) {
  if (us < 1000) return `${whole.format(us)} µs`;
  return us < 1e6 ? `${threeDigits.format(us / 1000)} ms` : `${threeDigits.format(us / 1e6)} s`;
}

/** Rounds down to one or two units, such as "5 min" or "2 h 10 min". @param {number} ms */
export function duration(ms) {
  const { d, h, m, s } = UNITS_MS;
  const of = (/** @type {number} */ unit, within = Infinity) => Math.floor((Math.max(ms, 0) % within) / unit);
  if (ms < m) return `${of(s)} s`;
  if (ms < h) return `${of(m)} min`;
  if (ms < d) return of(m, h) ? `${of(h)} h ${of(m, h)} min` : `${of(h)} h`;
  if (ms < 730 * d) return ms < 10 * d && of(h, d) ? `${of(d)} d ${of(h, d)} h` : `${of(d)} d`;
  return `${of(365.25 * d)} years`;
}

/** Like `duration`, but precise for short times, such as "40 ms" or "2.3 s". @param {number} ms */
export function elapsed(ms) {
  if (ms < 1000) return `${whole.format(Math.max(ms, 0))} ms`;
  return ms < 10_000 ? `${(Math.floor(ms / 100) / 10).toFixed(1)} s` : duration(ms);
}

/** Returns the form that the command line accepts, such as "90d". @param {number} ms */
export function exactDuration(ms) {
  const [name, unit] = Object.entries(UNITS_MS).find(([, size]) => ms >= size && ms % size === 0) ?? ['s', 1000];
  return `${ms / unit}${name}`;
}

/** Parses "1h30m" into milliseconds. @param {string} text @param {string} what The field, for the error message. */
export function parseDuration(text, what) {
  const joined = text.replace(/\s/g, '');
  let total = /^(\d+(ms|[smhd]))+$/.test(joined) ? 0 : NaN;
  for (const [, amount, unit] of joined.matchAll(/(\d+)(ms|[smhd])/g)) {
    total += Number(amount) * UNITS_MS[/** @type {keyof typeof UNITS_MS} */ (unit)];
  }
  if (!Number.isSafeInteger(total) || total === 0) {
    throw new InputError(`${what} must be a positive duration, such as 30s, 1h30m or 7d.`);
  }
  return total;
}

const two = (/** @type {number} */ number) => String(number).padStart(2, '0');

/** The local time of day, with seconds. @param {number} unixMs */
export function clock(unixMs) {
  const time = new Date(unixMs);
  return [time.getHours(), time.getMinutes(), time.getSeconds()].map(two).join(':');
}

/** The local date. @param {number} unixMs */
export function date(unixMs) {
  const time = new Date(unixMs);
  return `${time.getFullYear()}-${two(time.getMonth() + 1)}-${two(time.getDate())}`;
}

/** @param {number} unixMs */
export const dateTime = (unixMs) => `${date(unixMs)} ${clock(unixMs)}`;

/** Turns an identifier such as `not_started` into a label. @param {string} name */
export const label = (name) => capitalize(name.replaceAll('_', ' '));

/** @param {string} text */
export const capitalize = (text) => text.charAt(0).toUpperCase() + text.slice(1);

/**
 * Turns a message of the server into a sentence. A leading name, such as `node1`, keeps its case.
 * @param {string} text
 */
export function sentence(text) {
  const opened = /^[a-z]+[ ,:]/.test(text) ? capitalize(text) : text;
  return /[.!?]$/.test(opened) ? opened : `${opened}.`;
}
