// Once a call has succeeded, an attempt that it has abandoned changes nothing.

import assert from 'node:assert/strict';
import { test } from 'node:test';

import { fetchOf, intercepted, startNode } from './support.js';

const node = await startNode();
const other = node.client();

/** Runs a call whose first request that `matches` is held back. Returns a function that delivers that request. */
async function holdBack(matches, call) {
  let late;
  const db = intercepted(node, (url, init, send) => {
    if (late || !matches(url, init)) return send();
    late = () => fetchOf(node)(url, { ...init, signal: undefined });
    throw new TypeError('the connection was reset');
  });
  await call(db);
  await db.close();
  return late;
}

test('a late drop spares an index that was created again', async () => {
  const create = () => other.indexes.create('late', { prefix: 'late/', field: 'a' });
  await create();
  const late = await holdBack(
    (_, init) => init.method === 'DELETE',
    (db) => db.indexes.drop('late'),
  );
  await create();
  assert.equal((await late()).status, 200);
  assert.ok(await other.indexes.get('late'));
});

test('a late change of settings spares later ones', async () => {
  const late = await holdBack(
    (url, init) => init.method === 'PATCH' && !url.includes('cursor=start'),
    (db) => db.queue('settings').configure({ maxAttempts: 3 }),
  );
  await other.queue('settings').configure({ maxAttempts: 4 });
  assert.equal((await late()).status, 200);
  assert.equal((await other.queue('settings').configure({})).maxAttempts, 4);
});

test('a late receive claims no job', async () => {
  const late = await holdBack(
    (url) => url.includes('/receive'),
    (db) => db.queue('jobs').receiveBatch(1, { wait: 0 }),
  );
  await other.queue('jobs').send(1);
  await late();
  assert.equal((await other.queue('jobs').receiveBatch(1, { wait: 5 })).length, 1);
});
