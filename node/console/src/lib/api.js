// The client of the REST API. Every request of the console passes through here, and only this module sees the token.

import { ApiError, ConnectionError, InputError } from './errors.js';

/**
 * @typedef {object} RequestOptions
 * @property {Record<string, string | number | boolean | null | undefined>} [query] Null and undefined are omitted.
 * @property {unknown} [json] The body, to be encoded as JSON.
 * @property {import('./bytes.js').Bytes} [bytes] The body, as it is.
 * @property {Record<string, string>} [headers]
 * @property {AbortSignal} [signal]
 * @property {number | null} [timeoutMs] Includes reading the body. Null is no limit.
 */

/** Longer than the node's own timeout, whose error is more useful. */
const TIMEOUT_MS = 15_000;

/** In `sessionStorage`, the token survives a reload and ends with the tab. */
const TOKEN_ITEM = 'krita.token';

export const hasToken = () => sessionStorage.getItem(TOKEN_ITEM) !== null;

/** @param {string | null} token */
export function setToken(token) {
  if (token === null) sessionStorage.removeItem(TOKEN_ITEM);
  else sessionStorage.setItem(TOKEN_ITEM, token);
}

/**
 * A template tag that encodes each inserted name as one path segment.
 * @param {TemplateStringsArray} parts
 * @param {...(string | number)} names
 */
export const path = (parts, ...names) => String.raw(parts, ...names.map(encodeURIComponent));

/**
 * Sends a request, and returns the response if it reports success. Throws an `ApiError` or a `ConnectionError`.
 * @param {string} method @param {string} target @param {RequestOptions} [options]
 */
export async function send(method, target, options = {}) {
  const { query = {}, json, bytes, signal, timeoutMs = TIMEOUT_MS } = options;
  const url = new URL(target, location.origin);
  // A browser resolves the segments `.` and `..`, so the request would go to another route.
  if (url.pathname !== target) throw new InputError('A browser cannot send this name. Use the command instead.');
  for (const [name, value] of Object.entries(query)) {
    if (value !== null && value !== undefined) url.searchParams.set(name, String(value));
  }
  const headers = new Headers(options.headers);
  const token = sessionStorage.getItem(TOKEN_ITEM);
  if (token !== null) headers.set('Authorization', `Bearer ${token}`);
  if (json !== undefined) headers.set('Content-Type', 'application/json');
  const signals = [signal, timeoutMs === null ? undefined : AbortSignal.timeout(timeoutMs)];
  const response = await transfer(
    fetch(url, {
      method,
      headers,
      body: json === undefined ? bytes : JSON.stringify(json),
      // Keys and values must not reach the browser's disk cache.
      cache: 'no-store',
      redirect: 'error',
      signal: AbortSignal.any(signals.filter((each) => each !== undefined)),
    }),
  );
  if (response.ok) return response;
  // A gateway status, or a body of another form, comes from a proxy that cannot reach the node.
  const body = await transfer(response.json());
  throw body?.error?.name && response.status !== 502 ? new ApiError(body.error) : new ConnectionError();
}

/**
 * Like `send`, but returns the JSON body. `wire.ts` names the bodies.
 * @template T @param {string} method @param {string} target @param {RequestOptions} [options] @returns {Promise<T>}
 */
export async function call(method, target, options) {
  return transfer((await send(method, target, options)).json());
}

/** Reports the failure of a network operation as a `ConnectionError`. @template T @param {Promise<T>} operation */
export async function transfer(operation) {
  try {
    return await operation;
  } catch {
    throw new ConnectionError();
  }
}

/**
 * Reads server-sent events until the stream ends. `EventSource` cannot be used, because it cannot send the token in a
 * header.
 * @param {Response} response @returns {AsyncGenerator<{event: string, id: string | undefined, data: string}>}
 */
export async function* events(response) {
  if (!response.body) return;
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = '';
  for (;;) {
    const { done, value } = await transfer(reader.read());
    if (done) return;
    const blocks = (rest + value).split('\n\n');
    rest = blocks.pop() ?? '';
    for (const block of blocks) {
      const lines = block.split('\n');
      const field = (/** @type {string} */ name) => lines.find((line) => line.startsWith(name))?.slice(name.length);
      const [event, data] = [field('event: '), field('data: ')];
      if (event && data) yield { event, id: field('id: '), data };
    }
  }
}
