// The choice of a node by hints and by turns, and of a transaction's coordinator.

import assert from 'node:assert/strict';
import { test } from 'node:test';
import { setImmediate as nextTurn } from 'node:timers/promises';

import { CLUSTER, PACKAGE, range } from './support.js';

const { clock } = await import(`${PACKAGE}dist/clock.js`);
const { coordinatorKey } = await import(`${PACKAGE}dist/coordinator.js`);
const { Cluster } = await import(`${PACKAGE}dist/cluster.js`);
const { Routes } = await import(`${PACKAGE}dist/routes.js`);

const hash = () => '0123456789abcde5';

test('requests spread again after a rolling restart', async (t) => {
  let now = 0;
  t.mock.method(clock, 'now', () => now);
  const routes = new Routes(
    async () => hash,
    async (node) => node !== 'hidden',
  );
  const choices = async () => (
    await nextTurn(),
    range(6)
      .map(() => routes.next())
      .sort()
      .join('')
  );
  routes.learnMembers(['a', 'b', 'c', 'hidden']);
  for (const node of 'abc') {
    assert.equal(await choices(), 'aabbcc');
    routes.drop(node);
    assert.ok(!(await choices()).includes(node));
    now += 5000;
    await choices();
  }
  assert.equal(await choices(), 'aabbcc');
});

test('a job is coordinated at its partition, unless it can follow another write', () => {
  const job = (fields) => ({ key: 'q/', job: { queue: 'q', ...fields } });
  for (const [operations, expected] of [
    [[job({ group: 'g' })], 'q/{01234567.5}/'],
    [[job({ receipt: '3-0a-7' })], 'q/{01234567.3}/'],
    [[job({ receipt: '3-0a-20000000000007' })], 'q/{~3}'],
    [[job({}), { key: 'order' }], 'order'],
  ]) {
    assert.equal(coordinatorKey(operations, hash), expected);
  }
});

test('over plain HTTP, members are contacted only if the seed is one, or on loopback', async () => {
  const members = ['a.invalid:1', 'b.invalid:1', '127.0.0.1:2'];
  const body = { ...CLUSTER, members: members.map((address) => ({ address })) };
  const head = { status: 200, header: () => undefined, bytes: async () => Buffer.from(JSON.stringify(body)) };
  for (const [seed, expected] of [
    ['http://localhost:1', ['127.0.0.1:2', 'localhost:1']],
    ['http://a.invalid:1', members],
    ['https://localhost:1', [...members, 'localhost:1']],
  ]) {
    const hosts = new Set();
    const send = (url) => (hosts.add(new URL(url).host), { response: Promise.resolve(head), cancel() {} });
    const transport = { send, close() {} };
    const cluster = new Cluster({ nodes: [seed], transport, token: 't', discover: true, loadHash: async () => hash });
    await cluster.run({}, (call) => cluster.ready(call));
    await nextTurn();
    await cluster.close();
    assert.deepEqual(hosts, new Set(expected));
  }
});
