// Reads and writes one key. Every write names the version that the user has seen.

/** @import { Bytes } from '../lib/bytes.js' */

import { call, send, transfer } from '../lib/api.js';
import { breaksCounter, toBase64Url } from '../lib/bytes.js';
import { ApiError, InputError } from '../lib/errors.js';
import { READ_OPTIONS } from './data_parts.js';

/**
 * @typedef {object} Stored
 * @property {Bytes} value
 * @property {number} version
 * @property {number | null} ttlMs
 * @property {boolean} isLock
 * @property {number} readMs
 */
/** A stale read was not confirmed by a quorum. @typedef {{stored: Stored | null, isStale: boolean}} Read */
/** A TTL in milliseconds, or what to do without one. @typedef {number | 'keep' | 'none'} Ttl */

/** The version of a key that does not exist. */
export const ABSENT = 0;

/** The API's limit for the value of a lock. */
const LOCK_VALUE_BYTES_MAX = 512;

/** Browsers would remove `.` and `..` from a path that is only percent-encoded. */
const ENCODING = { key_encoding: 'base64url' };

/** @param {Bytes} key */
const target = (key) => `/v1/kv/${toBase64Url(key)}`;

/** @param {number} version @returns {Record<string, string>} */
const condition = (version) => (version === ABSENT ? { 'If-None-Match': '*' } : { 'If-Match': `"${version}"` });

/** @param {Bytes} key @param {AbortSignal} [signal] @returns {Promise<Read>} */
export async function readKey(key, signal) {
  const options = { query: { ...ENCODING, ...READ_OPTIONS }, signal };
  try {
    const response = await send('GET', target(key), options);
    const readMs = Date.now();
    const value = new Uint8Array(await transfer(response.arrayBuffer()));
    const version = Number(response.headers.get('ETag')?.replace(/\D/g, ''));
    const ttl = response.headers.get('Krita-Expires-In-Ms');
    const isLock = ttl !== null && value.length <= LOCK_VALUE_BYTES_MAX && (await holdsLock(key, options));
    const stored = { value, version, ttlMs: ttl === null ? null : Number(ttl), isLock, readMs };
    return { stored, isStale: response.headers.has('Krita-Stale') };
  } catch (error) {
    if (error instanceof ApiError && error.code === 'NOT_FOUND') return { stored: null, isStale: error.isStale };
    throw error;
  }
}

/**
 * Only the JSON form of a key distinguishes a lock from a key with a TTL.
 * @param {Bytes} key @param {import('../lib/api.js').RequestOptions} options
 */
async function holdsLock(key, options) {
  /** @type {import('../lib/wire.js').Item} */
  const item = await call('GET', target(key), { ...options, headers: { Accept: 'application/json' } });
  return item.deadline?.lease ?? false;
}

/** @param {Bytes} key @param {Bytes} value @param {{version: number, ttl: Ttl}} options */
export async function writeKey(key, value, { version, ttl }) {
  if (breaksCounter(key, value)) throw new InputError('The cell of a spread counter must be an integer.');
  await call('PUT', target(key), {
    query: { ...ENCODING, keep_ttl: ttl === 'keep' || null, ttl: typeof ttl === 'number' ? `${ttl}ms` : null },
    headers: { ...condition(version), 'Content-Type': 'application/octet-stream' },
    bytes: value,
  });
}

/** @param {Bytes} key @param {number} version */
export async function deleteKey(key, version) {
  await call('DELETE', target(key), { query: ENCODING, headers: condition(version) });
}
