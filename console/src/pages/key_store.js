// Reads and writes one key. Every write names the version that the user has seen.

/** @import { Bytes } from '../lib/bytes.js' */

import { call, send, transfer } from '../lib/api.js';
import { toBase64Url } from '../lib/bytes.js';
import { hasCode } from '../lib/errors.js';
import { READ_OPTIONS } from './data_parts.js';

/** @typedef {{value: Bytes, version: number, ttlMs: number | null, isStale: boolean, readMs: number}} Stored */
/** A TTL in milliseconds, or what to do without one. @typedef {number | 'keep' | 'none'} Ttl */

/** The version of a key that does not exist. */
export const ABSENT = 0;

/** Browsers would remove `.` and `..` from a path that is only percent-encoded. */
const ENCODING = { key_encoding: 'base64url' };

/** @param {Bytes} key */
const target = (key) => `/v1/kv/${toBase64Url(key)}`;

/** @param {number} version @returns {Record<string, string>} */
const condition = (version) => (version === ABSENT ? { 'If-None-Match': '*' } : { 'If-Match': `"${version}"` });

/** @param {Bytes} key @param {AbortSignal} [signal] @returns {Promise<Stored | null>} */
export async function readKey(key, signal) {
  let response;
  try {
    response = await send('GET', target(key), { query: { ...ENCODING, ...READ_OPTIONS }, signal });
  } catch (error) {
    if (hasCode(error, 'NOT_FOUND')) return null;
    throw error;
  }
  const ttlMs = response.headers.get('Krita-Expires-In-Ms');
  return {
    value: new Uint8Array(await transfer(response.arrayBuffer())),
    version: Number(response.headers.get('ETag')?.replace(/\D/g, '')),
    ttlMs: ttlMs === null ? null : Number(ttlMs),
    isStale: response.headers.has('Krita-Stale'),
    readMs: Date.now(),
  };
}

/** @param {Bytes} key @param {Bytes} value @param {{version: number, ttl: Ttl}} options */
export async function writeKey(key, value, { version, ttl }) {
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
