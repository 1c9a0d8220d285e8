// Connections by host name while DNS is slow or absent.

import assert from 'node:assert/strict';
import dns from 'node:dns';
import { once } from 'node:events';
import http from 'node:http';
import { test } from 'node:test';

import { PACKAGE } from './support.js';

const { nodeTransport } = await import(`${PACKAGE}/dist/node/transport.js`);

test('the last answer serves while lookups hang or fail', async (t) => {
  const server = http.createServer((_, response) => response.setHeader('connection', 'close').end());
  await once(server.listen(0, '127.0.0.1'), 'listening');
  t.after(() => server.close());
  const { mock } = t.mock.method(dns, 'lookup', () => undefined);
  const answer = (error, address) => mock.calls.at(-1).arguments[2](error, [{ address, family: 4 }]);
  const transport = nodeTransport(undefined);
  const send = () => transport.send(`http://node.test:${server.address().port}/`, { method: 'GET', headers: {} });

  const first = send();
  answer(null, '127.0.0.1');
  for (const { response } of [first, send(), send()]) assert.equal((await response).status, 200);
  assert.equal(mock.callCount(), 2, 'connections share a hanging lookup');

  answer(new Error('no name server'));
  assert.equal((await send().response).status, 200);

  answer(null, '127.0.0.2');
  await assert.rejects(send().response, { address: '127.0.0.2' });
  transport.close();
});
