// Writes carry the highest version that the client has seen.

import assert from 'node:assert/strict';
import { test } from 'node:test';

import { intercepted, isWrite, startNode } from './support.js';

const HEADER = 'krita-version-floor';
const node = await startNode();
const other = node.client();

test('a write carries the version of a read, a delete or a watched change', async () => {
  let floor;
  const db = intercepted(node, (_, init, send) => {
    if (isWrite(init)) floor = Number(init.headers[HEADER]);
    return send();
  });
  const watch = await db.watch('cause').start();
  for (const see of [() => watch.poll(), () => db.get('cause'), () => db.delete('cause')]) {
    const cause = await other.put('cause', '');
    await see();
    await db.put('effect', '');
    assert.ok(floor >= cause);
  }
  await db.close();
});

test('a version from another cluster is dropped after one write', async () => {
  const [foreign, floors] = [2 ** 52, []];
  const db = intercepted(node, async (_, init, send) => {
    if (isWrite(init)) floors.push(Number(init.headers[HEADER]));
    const response = await send();
    if (floors.length > 0) return response;
    const headers = { ...Object.fromEntries(response.headers), [HEADER]: String(foreign) };
    return new Response(response.body, { status: response.status, headers });
  });
  const first = await db.put('a', '');
  await db.put('b', '');
  assert.ok(floors[0] === foreign && first <= floors[1] && floors[1] < foreign);
});
