// Transactions: isolation, retries and misuse.

import assert from 'node:assert/strict';
import { test } from 'node:test';

import * as krita from 'kritaclient';

import { RULES, intercepted, isCancel, isWrite, loseResponse, range, rejection, wireError } from '../support.js';
import { db, node } from './node.js';

const texts = async (...keys) => (await db.getTogether(keys)).map((entry) => entry?.text());

test('contended transfers all finish, and readers see a constant total', async () => {
  const accounts = ['acct/a', 'acct/b', 'acct/c'];
  await db.putMany(accounts.map((key) => [key, '100']));
  const transfer = (client, from, to) =>
    client.transact(
      async (t) => {
        const [source, target] = await Promise.all([t.get(from), t.get(to)]);
        t.put(from, `${source.number() - 1}`);
        t.put(to, `${target.number() + 1}`);
      },
      { timeout: 60 },
    );
  const audit = (read) =>
    db.transact(
      async (t) =>
        assert.equal(
          (await read(t)).reduce((sum, entry) => sum + entry.number(), 0),
          300,
        ),
      { timeout: 60 },
    );
  const clients = [db, node.client()];
  await Promise.all([
    ...range(30).map((index) => transfer(clients[index % 2], accounts[index % 3], accounts[(index + 1) % 3])),
    ...range(3).map(() => audit((t) => t.scan('acct/'))),
    ...range(3).map(() => audit(async (t) => [await t.get('acct/a'), await t.get('acct/b'), await t.get('acct/c')])),
  ]);
  assert.deepEqual(await texts(...accounts), ['100', '100', '100']);
});

test('an unvalidated read sees own writes, and causes no conflict', async () => {
  await db.put('unvalidated/price', '5');
  let attempts = 0;
  await db.transact(async (t) => {
    attempts++;
    assert.equal(await db.typed('unvalidated/').within(t).getUnvalidated('price'), 5);
    t.add('unvalidated/price', 1);
    t.put('unvalidated/own', 'x');
    const entries = await t.getManyUnvalidated(['price', 'own', 'absent'].map((id) => `unvalidated/${id}`));
    assert.deepEqual(
      entries.map((entry) => entry?.text()),
      ['6', 'x', undefined],
    );
    await db.put('unvalidated/price', '10');
  });
  assert.deepEqual([attempts, ...(await texts('unvalidated/price'))], [1, '11']);
});

test('concurrent gets, scans and patches take one round trip', async () => {
  await db.put('trip/locked', 'x');
  const locked = [];
  let [trips, isCounting] = [0, false];
  const client = intercepted(node, async (url, init, send) => {
    if (!isCounting || !/\/v1\/(kv|batch|scan|locks)/.test(url)) return send();
    if (url.includes('/locks')) locked.push(JSON.parse(init.body).keys.length);
    const trip = trips + 1;
    const response = await send();
    trips = Math.max(trips, trip);
    return response;
  });
  await client.get('trip/locked');
  await client.transact(async (t) => {
    isCounting = true;
    const results = await Promise.all([
      ...range(4).map((index) => t.patch(`trip/stock/${index % 2}`, { n: new krita.Increment(1) }, { create: true })),
      t.get('trip/locked', { forUpdate: true }),
      t.get('trip/plain'),
      t.getUnvalidated('trip/price'),
      ...range(10).map((index) => t.scan(`trip/${index}/`)),
    ]);
    isCounting = false;
    assert.equal(results[4].text(), 'x');
  });
  assert.deepEqual([trips, locked], [1, [3]]);
  assert.deepEqual(await texts('trip/stock/0', 'trip/stock/1'), ['{"n":2}', '{"n":2}']);
});

test('a scan prevents phantoms', async () => {
  const join = (name) =>
    db.transact(
      async (t) => {
        if ((await t.scan('game/', { limit: 4 })).length === 4) return false;
        t.put(`game/${name}`, '');
        return true;
      },
      { timeout: 60 },
    );
  assert.equal((await Promise.all(range(8).map(join))).filter(Boolean).length, 4);
  assert.equal(await db.count('game/'), 4);
});

test("reads and scans see the transaction's own writes", async () => {
  await db.putMany({ 'own/a': '1', 'own/b': '2', 'own/c': '3', 'own/d': '4', 'own/e': '5', 'own/f': '6' });
  await db.putJson('doc', { id: 2n ** 60n + 1n, a: { b: 1 } }, { ttl: 600 });
  await db.transact(async (t) => {
    t.delete('own/a');
    t.add('own/b', 10);
    t.put('own/g', '7');
    t.add('own/g');
    const scan = async (options) => (await t.scan('own/', options)).map((entry) => entry.text());
    assert.deepEqual(await scan({ limit: 2 }), ['12', '3']);
    assert.deepEqual(await scan({ limit: 2, reverse: true }), ['8', '6']);
    await Promise.all([t.patch('doc', { a: { c: 2 } }, { create: true }), t.patch('doc', { a: { b: null } })]);
    assert.deepEqual([await t.touch('own/c', 600), await t.persist('own/none')], [true, false]);
  });
  assert.deepEqual(await texts('own/a', 'own/b', 'own/g'), [undefined, '12', '8']);
  assert.deepEqual(await db.getJson('doc'), { id: 2n ** 60n + 1n, a: { c: 2 } });
  assert.ok((await db.get('doc')).expiresAt && (await db.get('own/c')).expiresAt);
});

test('every add keeps its bounds, and a failure writes nothing', async () => {
  await db.put('stock', '3');
  const steps = [
    (t) => t.add('stock', -4, { atLeast: 0 }),
    (t) => (t.add('stock', -4, { atLeast: 0 }), t.add('stock', 10)),
    (t) => (t.add('stock', 4, { atMost: 6 }), t.add('stock', -4, { atMost: 100 })),
    (t) => (t.add('stock', -4, { atLeast: 0 }), t.put('stock', '9')),
    async (t) => (await t.get('stock'), t.add('stock', -4, { atLeast: 0 })),
  ];
  for (const step of steps) {
    const error = await rejection(
      db.transact(async (t) => (t.put('sold', ''), step(t))),
      krita.OutOfBounds,
    );
    assert.equal(error.key, 'stock');
  }
  assert.deepEqual(await texts('stock', 'sold'), ['3', undefined]);
});

test('a failed condition is not retried', async () => {
  const version = await db.put('receipt', 'paid');
  for (const reads of [false, true]) {
    let runs = 0;
    const body = async (t) => (runs++, reads && (await t.get('receipt')), t.put('receipt', '', { ifVersion: 0 }));
    const error = await rejection(db.transact(body), krita.WriteConditionFailed);
    assert.deepEqual([error.key, error.currentVersion, runs], ['receipt', version, 1]);
  }
});

test('an error that comes from inconsistent reads never reaches the caller', async () => {
  await db.putMany({ left: '0', right: '0' });
  let runs = 0;
  await db.transact(async (t) => {
    const left = await t.get('left');
    if (runs++ === 0) await db.transact((other) => (other.add('left'), other.add('right')));
    assert.equal((await t.get('right')).text(), left.text());
  });
  assert.equal(runs, 2);
  await rejection(
    db.transact((t) => (t.put('left', 'x'), Promise.reject(new RangeError()))),
    RangeError,
  );
  assert.deepEqual(await texts('left'), ['1']);
});

test('reads for update queue instead of conflicting, and an abort releases them', async () => {
  const increment = async (t) => t.put('hot', `${((await t.get('hot', { forUpdate: true }))?.number() ?? 0) + 1}`);
  await Promise.all(range(10).map(() => db.transact(increment, { timeout: 60 })));
  await rejection(
    db.transact(async (t) => (await increment(t), Promise.reject(new RangeError()))),
    RangeError,
  );
  assert.equal(await db.add('hot', 0), 10n);
});

test('a token that may not lock what it reads still commits', async () => {
  const token = await db.admin.createToken('narrow', { read: ['rate', 'mine'], write: ['mine'] });
  let runs = 0;
  await node.client({ token }).transact(async (t) => {
    await t.getMany(['rate', 'mine']);
    if (runs++ < 2) await db.add('rate');
    t.put('mine', 'done');
  });
  assert.deepEqual([runs, await texts('mine')], [3, ['done']]);
});

test('conflicts until the timeout name the key', async () => {
  const token = await db.admin.createToken('starved', { read: ['moving'], write: ['result'] });
  let [runs, error] = [0];
  const body = async (t) => (runs++, await t.get('moving'), await db.add('moving'), t.put('result', ''));
  // On a busy machine, the first attempt can use up the timeout. Only a second run proves a conflict.
  for (let timeout = 0.5; runs < 2; timeout *= 4) {
    assert.ok(timeout < 60, `no attempt conflicted: ${error}`);
    runs = 0;
    error = await rejection(node.client({ token }).transact(body, { timeout }), krita.KritaError);
  }
  // The timeout can also pass while a commit is in flight.
  if (!(error instanceof krita.OutcomeUnknown)) assert.deepEqual([error.name, error.key], ['Contention', 'moving']);
});

test('misuse writes nothing', async () => {
  const leaked = await db.transact((t) => t);
  assert.throws(() => leaked.put('late', ''), TypeError);
  await rejection(
    db.transact((t) => (t.put('late', ''), void t.patch('doc', {}).catch(() => {}))),
    TypeError,
  );
  const controller = new AbortController();
  const hanging = db.transact(
    (t) => (t.put('late', ''), new Promise(() => controller.abort(new RangeError()))),
    controller,
  );
  await rejection(hanging, RangeError);
  assert.deepEqual(await texts('late'), [undefined]);
});

test('a write with an idempotency key applies once, and a failure leaves the key unused', async () => {
  const debit = () => db.add('keyed/n', -7, { atLeast: 0, idempotencyKey: 'debit' });
  await assert.rejects(debit(), krita.OutOfBounds);
  assert.equal(await db.wasApplied('debit'), false);
  assert.equal(await db.put('keyed/n', '7', { idempotencyKey: 'put' }), (await db.get('keyed/n')).version);
  assert.equal(await debit(), 0n);
  assert.equal((await rejection(debit(), krita.AlreadyApplied)).resultJson, '0');
  const expiring = { expiresAt: new Date(Date.now() + 600_000), idempotencyKey: 'expiring' };
  await db.put('keyed/expiring', '', expiring);
  await assert.rejects(db.put('keyed/expiring', '', expiring), krita.AlreadyApplied);
  assert.equal(await db.delete('keyed/n', { idempotencyKey: { key: 'k', prefix: 'keyed/', ttl: 600 } }), true);
  const stored = await texts('keyed/n', 'keyed/k', '~idempotency/debit');
  const results = stored.map((text) => text?.split(' ')[1]);
  assert.deepEqual(results, [undefined, 'true', '0']);
});

test('patches, atomic batches and sends with an idempotency key apply once', async () => {
  const queue = db.queue('marked/q');
  const typed = db.typed('marked/', { parse: (value) => value });
  const calls = [
    (options) => db.patch('marked/a', { n: new krita.Increment(1) }, { ...options, create: true }),
    (options) => typed.patch('a', { n: new krita.Increment(1) }, options),
    (options) => typed.patch('a', { n: new krita.Increment(1, { atMost: 3 }) }, options),
    (options) => db.batch([{ op: 'add', key: 'marked/n', delta: 1, atMost: 1 }], { atomic: true, ...options }),
    async (options) => queue.get(await queue.send('job', options)),
    (options) => queue.sendMany(Array(1000).fill({ body: 'job' }), options),
  ];
  for (const [number, call] of calls.entries()) {
    const options = { idempotencyKey: `marked/${number}` };
    assert.ok(await call(options));
    await assert.rejects(call(options), krita.AlreadyApplied);
  }
  const another = { n: new krita.Increment(2) };
  await assert.rejects(typed.patch('a', another, { idempotencyKey: 'marked/1' }), krita.KeyReused);
  await assert.rejects(queue.send('another', { idempotencyKey: 'marked/4' }), krita.KeyReused);
  const ignored = { idempotencyKey: 'ignored' };
  await assert.rejects(db.batch([{ op: 'delete', key: 'marked/n' }], ignored), TypeError);
  await assert.rejects(db.persist('marked/n', ignored), TypeError);
  assert.deepEqual([...(await texts('marked/a', 'marked/n')), await queue.purge()], ['{"n":3}', '1', 1001]);
});

test('the loser of a race for an idempotency key learns of the commit despite its own error', async () => {
  const idempotencyKey = 'raced/refuses';
  const pay = async () => {
    await db.transact((t) => t.add(idempotencyKey, 5), { idempotencyKey });
    throw new Error('insufficient funds');
  };
  await assert.rejects(db.transact(pay, { idempotencyKey }), krita.AlreadyApplied);
  assert.deepEqual(await texts(idempotencyKey), ['5']);
});

test("a write follows each error's rule, even if it does not know the code", async () => {
  let script = [];
  const client = intercepted(node, (_, init, send) => {
    if (isCancel(init)) return Response.json({ error: wireError('INTERNAL') }, { status: 500 });
    return isWrite(init) && script.length > 0 ? script.shift()(send) : send();
  });
  for (const { error, retry, outcome } of RULES.filter(({ error }) => error.name !== 'WRONG_CLUSTER')) {
    for (const sent of [error, { code: 999, name: 'FUTURE' }]) {
      const key = `rules/${crypto.randomUUID()}`;
      const body = { error: { message: '', retry, outcome, ...sent } };
      script = [loseResponse, () => Response.json(body, { status: 429 })];
      // A repeat is no NotApplied, because its first call has taken effect.
      const refusal = sent.name === 'ALREADY_APPLIED' ? krita.AlreadyApplied : krita.NotApplied;
      const expected = outcome === 'never_applied' ? refusal : krita.OutcomeUnknown;
      if (retry) assert.equal(await client.add(key), 1n, error.name);
      else await assert.rejects(client.add(key), expected, error.name);
    }
  }
});
