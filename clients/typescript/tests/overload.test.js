// The client against a mock node that cannot keep up, with a mock clock.

import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { test } from 'node:test';
import { setImmediate as nextTurn } from 'node:timers/promises';

import { CLUSTER, PACKAGE, range, wireError } from './support.js';

const { Call, isShed } = await import(`${PACKAGE}dist/call.js`);
const { clock } = await import(`${PACKAGE}dist/clock.js`);
const { Cluster } = await import(`${PACKAGE}dist/cluster.js`);
const { Coalescer } = await import(`${PACKAGE}dist/coalescing.js`);
const { errorOf } = await import(`${PACKAGE}dist/errors.js`);
const { Source } = await import(`${PACKAGE}dist/source.js`);
const { Limit } = await import(`${PACKAGE}dist/throttle.js`);
const { Transactor } = await import(`${PACKAGE}dist/transactor.js`);
const { Writer } = await import(`${PACKAGE}dist/writer.js`);

const TICK_MS = 10;
const SHED = { error: wireError('OVERLOADED', { cause: 'capacity', retry_after_ms: 200 }) };

/** Returns the function that advances the clock by one tick. */
function mockClock(t) {
  const real = { ...clock };
  t.after(() => Object.assign(clock, real));
  let tick = 0;
  const timers = [];
  clock.now = () => tick * TICK_MS;
  clock.clearTimeout = (timer) => timer && (timer.task = undefined);
  clock.setTimeout = (task, ms) => {
    const timer = { task };
    (timers[tick + Math.max(1, Math.ceil(ms / TICK_MS))] ??= []).push(timer);
    return timer;
  };
  return () => timers[++tick]?.forEach((timer) => timer.task?.());
}

/** Connects to a node that serves 200 operations a second, and sheds those that have waited 200 ms. */
async function connect(t, isShared) {
  const advance = mockClock(t);
  let jitter = 0;
  t.mock.method(Math, 'random', () => (jitter = (jitter + 0.618) % 1));
  const node = { attempts: 0, hosts: new Set(), queue: [] };
  const reply = (status, body) => ({ status, header() {}, bytes: async () => Buffer.from(JSON.stringify(body)) });
  const execute = () => new Promise((end) => (node.attempts++, node.queue.push({ at: clock.now(), end })));
  async function respond({ hostname, pathname }, body) {
    if (pathname === '/readyz') return reply(200, {});
    if (pathname === '/v1/cluster') return reply(200, { ...CLUSTER, members: [{ address: 'b' }] });
    node.hosts.add(hostname);
    if (pathname === '/v1/batch')
      return reply(200, { results: await Promise.all(JSON.parse(body).operations.map(execute)) });
    const result = await execute();
    return reply(result.error ? 429 : 200, result);
  }
  const send = (url, { body }) => ({ response: respond(new URL(url), body), mayBeSent: () => true, cancel() {} });
  const transport = { send, close() {}, defer: (task) => clock.setTimeout(task, 0) };
  const cluster = new Cluster({ nodes: ['http://a:8080'], transport, discover: true });
  await cluster.run({}, (call) => cluster.ready(call));
  const writer = new Writer(cluster);
  const coalescer = new Coalescer(cluster, writer);
  let keys = 0;
  async function put(call) {
    const [key, began] = [`${keys++}`, clock.now()];
    const shared = isShared && (await coalescer.submit(call, { key, isWrite: true, json: '{}' }));
    if (!shared) await writer.send(call, { method: 'PUT', path: `/v1/kv/${key}` }, key);
    return clock.now() - began;
  }

  /** Starts puts at a fixed rate. The result receives the latency or the error code of each. */
  async function offer(perTick, ticks, start = (body) => cluster.run({ timeout: 5 }, body)) {
    const ended = [];
    for (let tick = 0; tick < ticks; tick++) {
      range(perTick).forEach(() =>
        start(put).then(
          (ms) => ended.push(ms),
          ({ code }) => ended.push(code),
        ),
      );
      await nextTurn();
      advance();
      for (const { end } of node.queue.splice(0, 2)) end({ version: 1 });
      while (clock.now() - node.queue[0]?.at > 200) node.queue.shift().end(SHED);
    }
    return ended;
  }
  return { cluster, node, offer };
}

for (const [name, isShared] of Object.entries({ single: false, shared: true })) {
  test(`a spike of ${name} puts is not amplified, and its backlog yields to new calls`, async (t) => {
    const { node, offer } = await connect(t, isShared);
    const spike = await offer(8, 400);
    assert.ok(node.attempts <= 2 * 800, `${node.attempts} attempts`);
    await offer(1, 200);
    const recovered = await offer(1, 100);
    await offer(0, 300);
    assert.equal(recovered.filter((ms) => ms <= 150).length, 100);
    assert.ok(spike.filter((ms) => ms < 1000).length >= 0.7 * 800);
    assert.equal(spike.filter((it) => it >= 0 || it === 'OVERLOADED' || it === 'DEADLINE_EXCEEDED').length, 3200);
    assert.deepEqual([...node.hosts], ['a']);
  });

  test(`a burst of ${name} puts that can wait completes at capacity`, async (t) => {
    const { cluster, node, offer } = await connect(t, isShared);
    const burst = await offer(2000, 1, (body) => cluster.run({ timeout: 60 }, body));
    await offer(0, 1250);
    assert.equal(burst.filter((ms) => ms >= 0).length, 2000);
    assert.ok(node.attempts <= 2000 * (isShared ? 2.3 : 1.3), `${node.attempts} attempts`);
  });
}

test('the limit follows the rule of all clients', () => {
  const limit = new Limit();
  for (const step of JSON.parse(readFileSync(new URL('shared/limit_rule.json', import.meta.url), 'utf8'))) {
    range(step.times).forEach(() => limit.adapt(step.load, step.in_flight, step.at_ms));
    assert.equal(Math.floor(Math.min(limit.at(step.at_ms), 128)), step.limit, step.rule);
  }
});

test('the declared cause decides how to retry, and the delay does not', () => {
  const error = (name, cause, retry_after_ms) => errorOf(wireError(name, { cause, retry_after_ms }));
  const shed = (cause, delayMs) => isShed(error('OVERLOADED', cause, delayMs));
  assert.ok(shed('capacity', 10) && shed('limit', 10) && shed('newer', 10) && !shed('conflict', 200));
  const retries = (cause, delayMs) => new Call(10_000, []).mayRetry(error('UNAVAILABLE', cause, delayMs));
  assert.ok(retries(undefined, 50) && retries(undefined, 1000) && !retries('lost_shard', 50));
});

test('a release passes waiting calls, and canceled ones are never sent', async (t) => {
  const { cluster, node, offer } = await connect(t, false);
  const controller = new AbortController();
  await offer(1000, 1, (body) => cluster.run({ signal: controller.signal }, body));
  const release = await offer(1, 1, (body) => cluster.cleanUp(body));
  await nextTurn();
  assert.equal(node.attempts, 128 + 4 + 1, 'the slots, the puts that were served, and the release');
  controller.abort();
  await offer(0, 100);
  assert.ok(release[0] < 1000 && node.attempts <= 134);
});

test('a query does not wait behind writes', async (t) => {
  const { cluster, node, offer } = await connect(t, false);
  await offer(1000, 1);
  await nextTurn();
  const before = node.attempts;
  void cluster.run({}, (call) => new Source(cluster).query(call, 'query', {}));
  await nextTurn();
  assert.equal(node.attempts, before + 1);
});

test('the shed gets of a batch wait for the backoff and the budget', async (t) => {
  const { cluster, node, offer } = await connect(t, false);
  void cluster.run({}, (call) =>
    new Source(cluster, { consistency: 'per_key' }).getMany(() => call, range(100).map(String)),
  );
  await nextTurn();
  for (const { end } of node.queue.splice(0)) end(SHED);
  await offer(0, 19);
  assert.equal(node.attempts, 100);
  await offer(0, 20);
  assert.ok(node.attempts > 100);
});

test('urgency ends with the locks of an attempt', async (t) => {
  const { cluster } = await connect(t, false);
  const isUrgent = [];
  t.mock.method(cluster, 'attempt', async (call, { path }) => {
    if (path === '/v1/locks') isUrgent.push(call.isUrgent);
    if (path === '/v1/batch' && isUrgent.length === 1) throw errorOf(wireError('CONDITION_FAILED', { operation: 0 }));
    return { json: () => ({ lock_token: 't', results: [{ found: false }] }) };
  });
  const body = async (transaction) => transaction.put('k', `${await transaction.get('k', { forUpdate: true })}`);
  await cluster.run({}, (call) => new Transactor(cluster, new Writer(cluster)).run(call, body));
  assert.deepEqual(isUrgent, [false, false]);
});
