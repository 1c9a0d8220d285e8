// A program for the TypeScript client of release c25210a. Do not edit it. It needs an empty cluster.

import assert from 'node:assert/strict';

import { Increment, JobLost, Krita, NotApplied, OutOfBounds, type Transaction, UniqueViolation } from 'kritaclient';

interface Sale {
  number: number;
  cents: number;
}

async function singleKeys(db: Krita): Promise<void> {
  const version = await db.put('city', 'Zürich', { ifVersion: 0, ttl: 600 });
  const city = await db.get('city', { signal: AbortSignal.timeout(60_000) });
  assert.deepEqual([city?.text(), city?.version, city?.expiresAt instanceof Date], ['Zürich', version, true]);
  await assert.rejects(db.put('city', 'Rome', { ifValue: 'Lima' }), NotApplied);
  assert.equal(await db.persist('city'), true);
  await db.put(Uint8Array.of(0, 255), Uint8Array.of(1, 254));
  await db.delete('city');
  const [binary, deleted] = await db.getMany([Uint8Array.of(0, 255), 'city']);
  assert.deepEqual([binary?.bytes().join(), deleted], ['1,254', undefined]);
  await db.putJson('large', { id: 2n ** 60n + 1n });
  assert.deepEqual(await db.getJson('large'), { id: 2n ** 60n + 1n });
}

async function ranges(db: Krita): Promise<void> {
  await db.putMany({ 'fruit/apple': '7', 'fruit/fig': '3' });
  const [result] = await db.batch([{ op: 'put', key: 'fruit/pear', value: '4' }], { atomic: true });
  assert.equal(result?.ok, true);
  await using snapshot = await db.snapshot('fruit/');
  assert.equal(await db.deleteRange('fruit/'), 3);
  let total = 0;
  for await (const entry of snapshot.scan()) total += entry.number();
  const { cursor } = await snapshot.keys('fruit/', { limit: 2 }).toPage();
  assert.deepEqual([total, await snapshot.keys('fruit/', { cursor }).toArray()], [14, ['fruit/pear']]);
}

async function transactions(db: Krita): Promise<void> {
  const pay = async (t: Transaction): Promise<number> => {
    const balance = ((await t.get('bob', { forUpdate: true }))?.number() ?? 0) + 5;
    t.add('ann', -5, { atLeast: 0 });
    t.put('bob', String(balance));
    return balance;
  };
  assert.equal(await db.add('ann', 7), 7n);
  const lock = await db.lock('billing', { ttl: 60 });
  assert.equal(await db.transact(pay, { fence: lock }), 5);
  await assert.rejects(db.transact(pay), OutOfBounds);
  assert.deepEqual([await lock.release(), lock.held, lock.signal.aborted], [true, false, true]);
  const [ann, bob] = await db.getTogether(['ann', 'bob']);
  assert.deepEqual([ann?.bigint(), bob?.number()], [2n, 5]);
}

async function documents(db: Krita): Promise<void> {
  await db.indexes.create<Sale>('by_number', { prefix: 'sale/', field: 'number', unique: true });
  await db.indexes.wait('by_number', { timeout: 60 });
  const sales = db.typed<Sale>('sale/');
  await sales.put('a', { number: 1, cents: 10 });
  await db.transact((t) => sales.within(t).put('b', { number: 2, cents: 20 }));
  await assert.rejects(sales.put('c', { number: 1, cents: 0 }), UniqueViolation);
  await db.patch('sale/b', { cents: new Increment(5, { atLeast: 0 }) }, { ifExists: true });
  const query = db.query<Sale>('sale/', { where: (f) => f('cents').ge(10), orderBy: 'number', reverse: true });
  const cents: number[] = (await query.toArray()).map((entry) => entry.json().cents);
  assert.deepEqual(cents, [25, 10]);
  assert.equal(await sales.count({ where: 'cents < 20' }), 1);
  const [total] = await sales.aggregate({ sum: 'cents' });
  assert.deepEqual([total?.count, total?.sum.cents], [2, 35]);
  await db.indexes.drop('by_number');
}

async function watches(db: Krita): Promise<void> {
  await using watch = db.watch('flag/', { previous: true });
  await watch.start();
  await db.put('flag/dark', 'on');
  await db.delete('flag/dark');
  const [put, deleted] = [await watch.poll({ timeout: 60 }), await watch.poll({ timeout: 60 })];
  assert.deepEqual([put?.key, deleted?.kind, deleted?.previous?.text()], ['flag/dark', 'delete', 'on']);
}

async function queues(db: Krita): Promise<void> {
  const emails = db.queue<{ order: number }>('emails');
  await db.transact((t) => emails.within(t).send({ order: 7 }, { group: 'ann' }));
  for await (const job of emails.receive({ visibility: 60, wait: 60 })) {
    assert.deepEqual([job.json().order, job.attempts], [7, 1]);
    await db.transact((t) => job.within(t).ack());
    return assert.rejects(job.extend(60), JobLost);
  }
  assert.fail('no job arrived');
}

await using shared = new Krita({ timeout: 60 });
await shared.connect();
for (const part of [singleKeys, ranges, transactions, documents, watches, queues]) await part(shared);
console.log('finished');
