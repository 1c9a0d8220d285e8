// What the tests share: nodes, a fetch that can lose requests and responses, and the code blocks of documents.

import assert from 'node:assert/strict';
import { execFile } from 'node:child_process';
import { readFileSync } from 'node:fs';
import { request } from 'node:https';
import { Readable } from 'node:stream';
import { after } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import { fileURLToPath } from 'node:url';
import { promisify } from 'node:util';

import { temporaryNode } from 'kritaclient/testing';

export const PACKAGE = fileURLToPath(new URL('..', import.meta.url));

/** The options of a test that runs only with KRITA_LONG=1. */
export const LONG = { skip: !process.env.KRITA_LONG && 'set KRITA_LONG=1' };

/** The source tree whose manual is tested. */
export const MANUAL = process.env.KRITA_MANUAL ?? `${PACKAGE}/../..`;

export const run = promisify(execFile);

/** This process's variables, without those that name a cluster or make a child act as a test. */
export const CLEAN_ENVIRONMENT = Object.fromEntries(
  Object.entries(process.env).filter(
    ([name]) => !/^(KRITA_|NODE_TEST_|npm_(?!config_registry|config_cache))/.test(name),
  ),
);

/** Starts a cluster that stops after the file's tests. */
export async function startNode(options) {
  const node = await temporaryNode(options);
  after(() => node.stop());
  return node;
}

/** Returns a `fetch` that trusts the node's CA. */
export function fetchOf(node) {
  const ca = readFileSync(`${node.environment.KRITA_TLS_CERT_PATH}/ca.crt`);
  return (url, { body, ...init }) =>
    new Promise((resolve, reject) => {
      const respond = (message) => {
        const isEmpty = [204, 304].includes(message.statusCode);
        if (isEmpty) message.resume();
        resolve(
          new Response(isEmpty ? null : Readable.toWeb(message), {
            status: message.statusCode,
            headers: message.headers,
          }),
        );
      };
      request(url, { ...init, ca }, respond)
        .on('error', reject)
        .end(body);
    });
}

/** Returns a client whose requests pass through `intercept(url, init, send)`. */
export function intercepted(node, intercept, options) {
  const send = fetchOf(node);
  return node.client({
    fetch: (url, init) => intercept(url, init, (changes) => send(url, { ...init, ...changes })),
    ...options,
  });
}

/** What a mock node reports about its cluster, without the members. */
export const CLUSTER = { cluster_name: 'mock', feature_version: 23, log_time_ms: 1 };

/** The rule that a node sends with each error. */
export const RULES = JSON.parse(readFileSync(`${PACKAGE}tests/shared/error_rules.json`, 'utf8'));

/** Returns an error as a node sends it. */
export function wireError(name, fields) {
  const { error, retry, outcome } = RULES.findLast((rule) => rule.error.name === name);
  return { ...error, message: '', retry, outcome, ...fields };
}

export const isWrite = (init) => 'idempotency-key' in init.headers;
export const isCancel = (init) => 'krita-idempotency-cancel' in init.headers;

/** Sends a request, and then fails as if its response were lost. */
export async function loseResponse(send) {
  await (await send()).arrayBuffer();
  throw new Error('the response was lost');
}

/** Returns the reason of a promise that must reject with an instance of `type`. */
export async function rejection(promise, type) {
  const error = await promise.then(
    () => assert.fail(`expected ${type.name}`),
    (reason) => reason,
  );
  if (!(error instanceof type)) throw error;
  return error;
}

/** Polls until `condition` returns a truthy value. */
export async function until(condition) {
  for (const end = Date.now() + 20_000; Date.now() < end; await sleep(20)) {
    const value = await condition();
    if (value) return value;
  }
  assert.fail(`never true: ${condition}`);
}

export const range = (count) => Array.from({ length: count }, (_, index) => index);

/** Returns the code blocks with this info string in a document. */
export function blocks(path, mark) {
  const text = readFileSync(path, 'utf8');
  const found = [...text.matchAll(/^```(.*)\n([^]*?)^```$/gm)].flatMap(([, info, code]) => (info === mark ? code : []));
  assert.ok(found.length > 0, `${path} has no ${mark} block`);
  return found;
}

/** Returns the output that an example announces with `// prints`. */
export function announced(code) {
  const lines = [...code.matchAll(/\/\/ prints (.*)/g)].map(([, line]) => `${line}\n`);
  assert.ok(lines.length > 0, `an example must show its output:\n${code}`);
  return lines.join('');
}
