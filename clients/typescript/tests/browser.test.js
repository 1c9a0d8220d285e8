// The package in Chromium, as plain ES modules on a page of another origin.

import assert from 'node:assert/strict';
import { spawnSync } from 'node:child_process';
import { once } from 'node:events';
import { appendFileSync, readFileSync } from 'node:fs';
import { createServer } from 'node:http';
import { basename } from 'node:path';
import { test } from 'node:test';

import { chromium } from 'playwright-core';

import { PACKAGE, intercepted, startNode, until } from './support.js';

const executablePath = spawnSync('sh', ['-c', 'command -v chromium']).stdout.toString().trim();

/** Runs in the page. */
async function scenario({ nodes, token }) {
  const { Krita, LockTimeout } = await import('/index.js');
  const db = new Krita({ nodes, token });
  const watch = await db.watch('acct/').start();
  await Promise.all([db.put('acct/ann', '100'), db.put('acct/bob', '100'), db.put('..', Uint8Array.of(255))]);
  const lock = await db.lock('tab', { ttl: 30 });
  const isExclusive = await db.lock('tab', { ttl: 30, timeout: 0 }).catch((error) => error instanceof LockTimeout);
  await db.transact(async (t) => (t.add('acct/ann', -5, { atLeast: 0 }), t.add('acct/bob', 5)), { fence: lock });
  const balances = {};
  for (let count = 0; count < 4; count++) await watch.poll().then(({ key, value }) => (balances[key] = value.number()));
  await db.putJson('big', { id: 2n ** 60n + 1n }, { ttl: 600 });
  const [big, dots] = [await db.get('big'), await db.get('..')];
  const unchanged = await db.wait('big', { afterVersion: big.version, timeout: 0 });
  await db.close();
  return [balances, isExclusive, `${unchanged.json().id}`, big.expiresIn > 500, [...dots.bytes()], lock.held];
}

test('the client works in Chromium', { skip: !executablePath && 'SKIP: chromium is not on PATH' }, async (t) => {
  // Only the top level of dist is served, so an import of a module for Node.js fails.
  const server = createServer(({ url }, response) => {
    if (!url.endsWith('.js')) return response.setHeader('content-type', 'text/html').end();
    response.setHeader('content-type', 'text/javascript').end(readFileSync(`${PACKAGE}/dist/${basename(url)}`));
  }).listen(0, '127.0.0.1');
  t.after(() => server.close());
  await once(server, 'listening');
  const origin = `http://127.0.0.1:${server.address().port}`;

  const node = await startNode();
  appendFileSync(`${node.environment.KRITA_PROFILE}/node1/krita.yaml`, `cors_origins: ["${origin}"]\n`);
  const asPage = intercepted(node, (_, init, send) => ((init.headers.origin = origin), send()));
  await until(() => asPage.put('allowed', '').catch(() => false));

  const browser = await chromium.launch({ executablePath, args: ['--disable-gpu', '--disable-quic'] });
  t.after(() => browser.close());
  // The browser does not know the cluster's CA.
  const page = await browser.newPage({ ignoreHTTPSErrors: true });
  await page.goto(origin);
  assert.deepEqual(await page.evaluate(scenario, { nodes: node.address, token: node.environment.KRITA_TOKEN }), [
    { 'acct/ann': 95, 'acct/bob': 105 },
    true,
    '1152921504606846977',
    true,
    [255],
    false,
  ]);
});
