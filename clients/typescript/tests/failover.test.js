// A cluster of three nodes that hang and die.

import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { test } from 'node:test';

import * as krita from 'kritaclient';

import { LONG, intercepted, range, rejection, startNode, until } from './support.js';

const cluster = await startNode({ nodes: 3 });
const second = (await cluster.client().admin.health()).find((member) => member.node_id === 'node2');
const signal = (node, name) =>
  process.kill(Number(readFileSync(`${cluster.environment.KRITA_PROFILE}/node${node}/kritad.pid`, 'utf8')), name);

/** Runs transfers, puts, jobs, a watch and a lock through node 1, and calls `fault` in the middle. */
async function survive(prefix, fault) {
  const db = cluster.client({ timeout: 30 });
  const [watch, lock] = await Promise.all([db.watch(`${prefix}sum`).start(), db.lock(`${prefix}lock`, { ttl: 30 })]);
  const queue = db.queue(`${prefix}jobs`);
  const work = async (worker) => {
    for (const round of range(10)) {
      if (worker === 0 && round === 3) fault();
      const transfer = (t) => (t.add(`${prefix}sum`), t.add(`${prefix}debt/${worker}`, -1), queue.within(t).send(''));
      await db.transact(transfer, { fence: lock });
      await Promise.all(range(4).map((index) => db.put(`${prefix}put/${worker}/${round}/${index}`, '')));
    }
  };
  const consume = async () => {
    const done = new Set();
    for await (const job of queue.receive({ visibility: 2 })) {
      const isAcked = await job.ack().then(
        () => true,
        (error) => assert.ok(error instanceof krita.JobLost, error),
      );
      assert.ok(!done.has(job.id));
      if (isAcked && done.add(job.id).size === 40) break;
    }
  };
  await Promise.all([consume(), ...range(4).map(work)]);
  assert.deepEqual(await queue.receiveBatch(1, { wait: 0 }), []);
  assert.deepEqual([await db.add(`${prefix}sum`, 0), await db.count(`${prefix}put/`)], [40n, 160]);
  for (const sum of range(40)) assert.equal((await watch.poll()).value.number(), sum + 1);
  assert.equal(await lock.release(), true);
  await db.close();
}

const KEYS = [...range(20).map((index) => `routed/${index}`), 'a{tag}', '{}{a}', '}{{a}}', 'é'.repeat(300)];

const SINGLE_KEY_CALLS = {
  get: (db, key) => db.get(key),
  put: (db, key) => db.put(key, '1'),
  transact: (db, key) => db.transact((t) => t.put(key, '1')),
};

for (const [name, call] of Object.entries(SINGLE_KEY_CALLS)) {
  test(`${name} follows routing hints until no node forwards it`, async () => {
    let [hints, hosts] = [0, new Set()];
    const db = intercepted(cluster, async (url, init, send) => {
      const response = await send();
      if (init.headers['krita-routing']) hosts.add(new URL(url).port);
      hints += Number(response.headers.has('krita-leader'));
      return response;
    });
    await until(async () => {
      [hints, hosts] = [0, new Set()];
      for (const key of KEYS) await call(db, key);
      return hints === 0 && hosts.size > 1;
    });
  });
}

const BROKEN_LEADERS = {
  'is replaced by another server': () => Promise.resolve(new Response('not found', { status: 404 })),
  'hangs until the caller aborts': (caller) => (queueMicrotask(() => caller.abort()), new Promise(() => {})),
};

for (const [name, respond] of Object.entries(BROKEN_LEADERS)) {
  test(`a route is dropped if its leader ${name}`, async () => {
    const failed = [];
    let caller;
    const db = intercepted(cluster, (url, init, send) => {
      const { port } = new URL(url);
      if (port === cluster.environment.KRITA_PORT) return send();
      // A failed check keeps the client from routing to this node again.
      if (!init.headers['krita-routing']) return failed.includes(port) ? Promise.reject(new Error('down')) : send();
      failed.push(port);
      return respond(caller);
    });
    const readAll = async () => {
      for (const key of KEYS) {
        const { signal } = (caller = new AbortController());
        await db.get(key, { signal }).catch((error) => assert.equal(error, signal.reason));
      }
      return failed.length > 0;
    };
    await until(readAll);
    await readAll();
    assert.deepEqual(failed, [...new Set(failed)]);
  });
}

test('no call goes to a hinted address of another server', async () => {
  const paths = new Set();
  const db = intercepted(cluster, (url, _, send) => {
    const { port, pathname } = new URL(url);
    if (port === cluster.environment.KRITA_PORT) return send();
    if (pathname !== '/readyz') paths.add(pathname);
    return Promise.resolve(new Response('welcome', { status: pathname === '/readyz' ? 503 : 200 }));
  });
  for (const key of [...KEYS, ...KEYS]) await db.get(key);
  assert.deepEqual([...paths], ['/v1/cluster']);
});

test('work continues when its node hangs', LONG, async () => {
  await survive('hung/', () => signal(1, 'SIGSTOP')).finally(() => signal(1, 'SIGCONT'));
  const db = cluster.client();
  await until(async () => (await db.admin.health()).every((member) => member.state === 'serving'));
});

test('work continues when its node is killed', () => survive('killed/', () => signal(1, 'SIGKILL')));

test('every call ends at its time limit in an outage', async () => {
  const hanging = await cluster.client({ nodes: second.address, discover: false }).connect();
  const refused = cluster.client();
  signal(2, 'SIGSTOP');
  try {
    const options = { timeout: 0.3 };
    // The first request uses the open connection, so it reaches the node.
    await rejection(hanging.put('a', '', options), krita.OutcomeUnknown);
    const reads = (db) => [
      db.get('a', options),
      db.wait('a', options),
      db.lock('a', { ttl: 5, ...options }),
      db.watch('a', options).start(),
      db.snapshot('', options),
      db.aggregate('a', options),
      db.queue('a').receiveBatch(1, { wait: 0.1, ...options }),
      db.transact((t) => t.get('a'), options),
    ];
    const calls = [...reads(hanging), ...reads(refused), refused.put('a', '', options)];
    await Promise.all(calls.map((call) => rejection(call, krita.UnavailableError)));
  } finally {
    signal(2, 'SIGCONT');
  }
});
