// The choice of a node, against a mock cluster with a mock clock.

import assert from 'node:assert/strict';
import { test } from 'node:test';
import { setImmediate as nextTurn } from 'node:timers/promises';

import { CLUSTER, PACKAGE, range, wireError } from './support.js';

const { clock } = await import(`${PACKAGE}dist/clock.js`);
const { Cluster } = await import(`${PACKAGE}dist/cluster.js`);
const { ConfigurationError, Inconclusive } = await import(`${PACKAGE}dist/errors.js`);

const IMPAIRED = { latencyMs: 300, readyz: 503 };

/** Connects to node `a`. A test may change `nodes` at any time. The path `/lost` is unavailable on all of them. */
async function connect(t, nodes) {
  let now = 0;
  t.mock.method(clock, 'now', () => now);
  t.mock.timers.enable({ apis: ['setTimeout'] });
  t.mock.method(clock, 'setTimeout', setTimeout);
  t.mock.method(clock, 'clearTimeout', clearTimeout);
  const [probed, canceled] = [[], []];
  const members = Object.keys(nodes).map((address) => ({ address }));
  const reply = (status, body) => ({ status, header() {}, bytes: async () => Buffer.from(JSON.stringify(body)) });
  async function respond({ hostname, pathname }) {
    const { latencyMs = 1, readyz = 200, isDown } = nodes[hostname];
    if (pathname === '/readyz') probed.push(hostname);
    if (isDown) throw new Error('refused');
    if (pathname === '/readyz') return readyz === 'hangs' ? new Promise(() => {}) : reply(readyz, {});
    if (pathname === '/v1/cluster') return reply(200, { ...CLUSTER, members });
    if (pathname === '/redirected') return reply(302, {});
    await nextTurn();
    now += latencyMs;
    return pathname === '/lost' ? reply(503, { error: wireError('UNAVAILABLE') }) : reply(200, hostname);
  }
  const send = (url) => ({ response: respond(new URL(url)), mayBeSent: () => true, cancel: () => canceled.push(url) });
  const cluster = new Cluster({ nodes: ['http://a:8080'], transport: { send, close() {} }, discover: true });
  await cluster.run({}, (call) => cluster.ready(call));

  /** Makes attempts in sequence, and returns the node that served each, or `-` for a failure. */
  async function attempts(count, request) {
    let served = '';
    while (served.length < count) {
      const attempt = cluster.run({}, (call) => cluster.attempt(call, { method: 'GET', path: '/key', ...request }));
      served += await attempt.then((reply) => reply.json()).catch(() => '-');
      await nextTurn();
    }
    return served;
  }
  const advance = (ms) => ((now += ms), t.mock.timers.tick(ms), nextTurn());
  return { cluster, attempts, advance, probed, canceled };
}

test('the client leaves an impaired node', async (t) => {
  const { attempts } = await connect(t, { a: IMPAIRED, b: {} });
  assert.equal(await attempts(3), 'abb');
});

test('the client leaves a slow node whose probe hangs', async (t) => {
  const { attempts, advance } = await connect(t, { a: { ...IMPAIRED, readyz: 'hangs' }, b: {} });
  assert.equal(await attempts(1), 'a');
  await advance(1500);
  assert.equal(await attempts(1), 'b');
});

for (const readyz of [200, 404]) {
  test(`a distant node whose probe returns ${readyz} is kept, and rarely probed`, async (t) => {
    const { attempts, probed } = await connect(t, { a: { latencyMs: 300, readyz }, b: {} });
    assert.match(await attempts(10), /^a+$/);
    assert.deepEqual(probed, ['a', 'a']);
  });
}

test('quick responses and long polls cause no probe', async (t) => {
  const nodes = { a: {}, b: {} };
  const { attempts, probed } = await connect(t, nodes);
  await attempts(3);
  nodes.a = { latencyMs: 1000 };
  await attempts(3, { waitUntil: Infinity });
  assert.deepEqual(probed, []);
});

test('the only node is not probed', async (t) => {
  const { attempts, probed } = await connect(t, { a: IMPAIRED });
  assert.deepEqual([await attempts(2), probed], ['aa', []]);
});

test('an impaired node is kept until another is ready', async (t) => {
  const nodes = { a: IMPAIRED, b: { isDown: true }, c: IMPAIRED };
  const { attempts } = await connect(t, nodes);
  assert.match(await attempts(20), /^a+$/);
  nodes.c = {};
  assert.match(await attempts(20), /^a+c+$/);
});

test('errors of a lost shard send no calls to a dead node until it is back', async (t) => {
  const nodes = { a: {}, b: { isDown: true } };
  const { attempts, advance } = await connect(t, nodes);
  const afterError = async () => (await advance(6000), await attempts(1, { path: '/lost' }), attempts(1));
  assert.equal(await afterError(), '-');
  for (const round of range(3)) assert.equal(await afterError(), 'a', `round ${round}`);
  nodes.b = {};
  assert.deepEqual([await afterError(), await afterError()], ['a', 'b']);
});

test('nodes are tried in turn once all have failed', async (t) => {
  const nodes = { a: {}, b: { isDown: true } };
  const { attempts } = await connect(t, nodes);
  nodes.a = { isDown: true };
  assert.equal(await attempts(2), '--');
  nodes.b = { readyz: 503 };
  assert.equal(await attempts(3), '-bb');
});

test('a member that has never responded to a probe is skipped', async () => {
  const { Nodes } = await import(`${PACKAGE}dist/nodes.js`);
  const nodes = new Nodes(['http://balancer:1'], async () => false);
  nodes.learn(['hidden:1', 'member:1']);
  nodes.recordProbe('http://hidden:1', false);
  for (const hasResponded of [true, false]) nodes.recordProbe('http://member:1', hasResponded);
  const tried = range(3).map(() => (nodes.markDown(nodes.current), nodes.current));
  assert.deepEqual(tried, ['http://member:1', 'http://balancer:1', 'http://member:1']);
});

test('close cancels a probe, and starts no other', async (t) => {
  const { cluster, attempts, probed, canceled } = await connect(t, { a: { ...IMPAIRED, readyz: 'hangs' }, b: {} });
  await attempts(1);
  await cluster.close();
  await nextTurn();
  assert.deepEqual([probed, canceled], [['a'], ['http://a:8080/readyz']]);
});

test('stale reads move to a clearly nearer node until it fails', async (t) => {
  const { Nearest } = await import(`${PACKAGE}dist/nearest.js`);
  let now = 0;
  t.mock.method(clock, 'now', () => now);
  const latenciesMs = { far: 20, near: 1, similar: 2, foreign: 0 };
  const isReady = async (node) => {
    const due = now + latenciesMs[node];
    while (now < due) await nextTurn();
    return true;
  };
  const nearest = new Nearest(isReady, async (node) => node !== 'foreign');
  const choose = (current) => nearest.choose(Object.keys(latenciesMs), current);
  assert.equal(choose('far'), 'far');
  for (; now < 100; now++) for (let turn = 0; turn < 2; turn++) await nextTurn();
  assert.equal(choose('similar'), 'similar');
  nearest.drop('similar');
  assert.equal(choose('far'), 'near');
  nearest.drop('near');
  assert.equal(choose('far'), 'far');
});

test('a read of a few keys, per key, sends one batch to each leader', async () => {
  const { Source } = await import(`${PACKAGE}dist/source.js`);
  const routed = [];
  async function send(_, { json, routingKey }) {
    routed.push(routingKey);
    const results = JSON.parse(json).operations.map(({ get }) => ({ found: true, value_base64: btoa(get.key) }));
    return { json: () => ({ results }) };
  }
  const entries = await new Source({ send, leaderOf: (key) => key[0] }, { consistency: 'per_key' }).getMany(
    () => ({}),
    ['11', '21', '12'],
  );
  assert.deepEqual(
    [routed, entries.map((entry) => entry.number())],
    [
      ['11', '21'],
      [11, 21, 12],
    ],
  );
});

test('a redirect by a proxy leaves a write inconclusive', async (t) => {
  const { cluster } = await connect(t, { a: {} });
  const attempt = (method) => cluster.run({}, (call) => cluster.attempt(call, { method, path: '/redirected' }));
  await assert.rejects(attempt('POST'), Inconclusive);
  await assert.rejects(attempt('GET'), ConfigurationError);
});

test('a doubtful member is used only after the seed has failed, and after it has passed a probe', async () => {
  const { Nodes } = await import(`${PACKAGE}dist/nodes.js`);
  const nodes = new Nodes(['http://balancer:1'], async (node) => node === 'http://b:1');
  nodes.learn(['a:1', 'b:1']);
  nodes.leave(nodes.current);
  await nextTurn();
  nodes.markDown(nodes.current);
  assert.equal(nodes.current, 'http://balancer:1');
  await nextTurn();
  nodes.markDown(nodes.current);
  assert.equal(nodes.current, 'http://b:1');
});
