// How the transport of Node.js opens connections, with a plain HTTP server.

import assert from 'node:assert/strict';
import { once } from 'node:events';
import { createServer } from 'node:http';
import { test } from 'node:test';

import { PACKAGE, range } from './support.js';

const { nodeTransport } = await import(`${PACKAGE}dist/node/transport.js`);

async function serve(t, handle) {
  const seen = { connections: 0, paths: [] };
  const server = createServer((request, response) => {
    seen.paths.push(request.url);
    handle(response);
  });
  server.on('connection', () => seen.connections++);
  await once(server.listen(0, '127.0.0.1'), 'listening');
  const transport = nodeTransport(undefined);
  t.after(() => {
    transport.close();
    server.close();
  });
  const send = (path, headers = {}) =>
    transport.send(`http://127.0.0.1:${server.address().port}/${path}`, { method: 'GET', headers });
  return { seen, send };
}

const finish = (exchanges) => Promise.all(exchanges.map(async (exchange) => (await exchange.response).bytes()));

test('a burst reuses connections instead of opening one for each request', async (t) => {
  const { seen, send } = await serve(t, (response) => response.end());
  await finish(range(256).map((number) => send(number)));
  assert.equal(new Set(seen.paths).size, 256);
  assert.ok(seen.connections < 128, `${seen.connections} connections`);
});

test('long polls do not wait for each other', async (t) => {
  const held = [];
  const { seen, send } = await serve(t, (response) => {
    if (held.push(response) === 50) for (const poll of held) poll.end();
  });
  await finish(range(50).map((number) => send(number)));
  assert.equal(seen.connections, 50);
});

test('a waiting request that is canceled or invalid is never sent, and does not block later ones', async (t) => {
  const { seen, send } = await serve(t, (response) => response.end());
  const earlier = range(10).map(() => send('valid'));
  const [canceled, invalid] = [send('canceled'), send('invalid', { name: '\n' })];
  const later = send('valid');
  canceled.cancel();
  await assert.rejects(invalid.response, { code: 'ERR_INVALID_CHAR' });
  await finish([...earlier, later]);
  assert.deepEqual(seen.paths, Array(11).fill('/valid'));
  assert.deepEqual([canceled.mayBeSent(), invalid.mayBeSent(), later.mayBeSent()], [false, false, true]);
});
