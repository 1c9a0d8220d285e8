// Indexes, aggregates, patches and watch filters. What a transaction evaluates in the client is compared with a server.

import assert from 'node:assert/strict';
import { test } from 'node:test';

import * as krita from 'kritaclient';
import { Decimal, Increment, RequestError, field } from 'kritaclient';

import { intercepted, isWrite, loseResponse, range, rejection } from '../support.js';
import { db, node } from './node.js';

const INDEXES = {
  email: { prefix: 'user/', field: 'email', unique: true },
  by_v: { prefix: 'doc/', field: 'v' },
  by_tag: { prefix: 'post/', fields: ['tags[]', 'at'] },
};
for (const [name, definition] of Object.entries(INDEXES)) await db.indexes.create(name, definition);
await Promise.all(Object.keys(INDEXES).map((name) => db.indexes.wait(name)));

const keysOf = (entries) => entries.map(({ key }) => key);

test('a compound index serves elements and times, and a query explains itself', async () => {
  await db.putJson('post/1', { tags: ['a', 'b'], at: '2026-01-01T12:30:00+01:00' });
  await db.putJson('post/2', { tags: ['a'], at: new Date('2026-01-01T12:00:00Z') });
  const where = field('tags')
    .contains('a')
    .and(field('at').lt(new Date('2026-01-01T11:45:00Z')));
  const query = db.query('post/', { where, index: 'by_tag' });
  assert.deepEqual(keysOf(await query.toArray()), ['post/1']);
  const { index, plan, typeMismatch } = await query.explain();
  assert.deepEqual([index, typeof plan, typeMismatch], ['by_tag', 'string', undefined]);
  assert.match((await db.query('post/', { where: field('tags').contains(1) }).explain()).typeMismatch, /tags/);
  assert.deepEqual((await db.indexes.get('by_tag')).fields, ['tags[]', 'at']);
  await rejection(db.count('post/', { where, index: 'none' }), krita.RequestError);
});

test('a unique index rejects every kind of write, and reports a failed build', async () => {
  const taken = { email: 'taken' };
  await db.putJson('user/owner', taken);
  let writes = 0;
  const flaky = intercepted(node, (_, init, send) => (isWrite(init) && ++writes % 2 ? loseResponse(send) : send()));
  for (const write of [
    () => flaky.putJson('user/late', taken),
    () => flaky.patch('user/late', taken, { create: true }),
    () => flaky.transact((t) => (t.put('other', ''), t.putJson('user/late', taken))),
  ]) {
    const { index, key } = await rejection(write(), krita.UniqueViolation);
    assert.deepEqual([index, key], ['email', 'user/late']);
  }
  await db.putMany({ 'twin/1': '{"n":1}', 'twin/2': '{"n":1.0}' });
  await rejection(db.indexes.create('twins', { prefix: 'twin/', field: 'n', unique: true }), krita.IndexBuildFailed);
  const { duplicates } = await rejection(db.indexes.wait('twins'), krita.IndexBuildFailed);
  assert.deepEqual(duplicates[0].sort(), ['twin/1', 'twin/2']);
});

test('a violation fails only its own put, whether puts share a request or not', async () => {
  // The hash tag puts all keys into one group of the batch.
  const pairsOf = (tag) =>
    range(8).map((n) => [`user/{${tag}}${n}`, JSON.stringify({ email: n === 2 ? 'held' : tag + Math.min(n, 6) })]);
  await db.putJson('user/holder', { email: 'held' });
  let batches = 0;
  const flaky = intercepted(node, (url, _, send) =>
    url.includes('/batch') && ++batches === 1 ? loseResponse(send) : send(),
  );
  await flaky.connect();
  const shared = await Promise.all(pairsOf('s').map((pair) => flaky.put(...pair).catch((error) => error)));
  const { results } = await rejection(db.putMany(pairsOf('m')), krita.ManyFailed);
  assert.ok(batches >= 2);
  for (const [tag, outcomes] of Object.entries({ s: shared, m: results })) {
    const pairs = pairsOf(tag);
    const failed = range(8).filter((n) => typeof outcomes[n] !== 'number');
    assert.match(failed.join(), /^2,[67]$/);
    for (const n of failed) assert.deepEqual([outcomes[n].name, outcomes[n].key], ['UniqueViolation', pairs[n][0]]);
    assert.equal(await db.count(`user/{${tag}}`), 6);
  }
});

test('puts that share a request do not swap unique values', async () => {
  const [ann, bob] = ['user/{swap}ann', 'user/{swap}bob'];
  await Promise.all([ann, bob].map((key) => db.putJson(key, { email: key })));
  const swaps = [db.putJson(ann, { email: bob }), db.putJson(bob, { email: ann })];
  await Promise.all(swaps.map((put) => rejection(put, krita.UniqueViolation)));
});

test('aggregates are exact', async () => {
  await db.putMany({ 'sum/1': '{"in":9007199254740993,"p":0.10}', 'sum/2': '{"in":2,"p":0.2}', 'sum/3': '{"p":1}' });
  const [all] = await db.aggregate('sum/', { sum: ['in', 'p'], avg: [['p']], max: 'none', countOf: 'in' });
  assert.deepEqual(all, {
    key: {},
    count: 3,
    sum: { in: 9007199254740995n, p: 1.3 },
    min: {},
    max: { none: null },
    avg: { p: new Decimal(`0.4${'3'.repeat(33)}`) },
    countOf: { in: 2 },
    rounded: ['p'],
  });
  const snapshot = await db.snapshot('sum/');
  await db.deleteRange('sum/');
  assert.equal((await snapshot.aggregate('sum/', { sum: 'p', decimals: true }))[0].sum.p.text, '1.30');
  await snapshot.close();
});

test("a transaction's queries see its writes as a server would", async () => {
  const values = [
    ...['null', 'true', 'false', '0', '-1.50', '1', '10e-1', '9007199254740993', '1e45', '""', '"a"', '"ab"', '"😀"'],
    ...['"\\uffff"', '"2026-01-01T01:00:00+01:00"', '"2026-01-01 00:00:00.0z"', '"2025-12-31T23:59:60.5Z"'],
    ...['"2026-02-30T00:00:00Z"', '[1,"a",[2]]', '[]', '{"not":1,"a.b":2}'],
  ];
  const documents = values.map((v, n) => `{"v":${v},"g":${n % 3},"l":[{"s":${n % 2},"n":${n}.5},{"n":${-n}}]}`);
  const pairs = [...documents, '{}', '7', 'not JSON'].map((value, n) => [`doc/${n}`, value]);
  const [v, midnight] = [field('v'), new Date('2026-01-01T00:00:00Z')];
  const built = [
    ...[v.eq(1), v.ne(1), v.lt(true), v.gt(2n ** 53n), v.le(new Decimal('-1.5')), v.gt('\uffff'), v.ge(null)],
    ...[v.eq(midnight), v.ne(midnight), v.lt(midnight), v.in([null, 'a', 0]), v.in([]), v.startsWith('a')],
    ...[v.contains('a'), v.elements().contains(2), v.member('a.b').exists(), field('v.not').eq(1).not()],
    field('l[].n').gt(9).and(field('g').eq(0).or(v.exists().not())),
  ];
  const written = [
    'true',
    'NOT v not in (1,TRUE)or exists(v[])and v not contains "a"',
    'v>=TIME"2026-01-01T00:00:00Z"',
  ];
  const measured = ['g', 'l[].n'];
  const measures = { sum: measured, min: measured, max: measured, avg: measured, countOf: 'v', decimals: true };
  const shapes = [{ limit: 3 }, { orderBy: 'v', select: ['g', 'v.not'] }, { orderBy: 'v', reverse: true, limit: 12 }];
  const readAll = async (reader, query) => {
    const read = (options) => query('doc/', options).then((items) => items.map((item) => `${item.key} ${item}`));
    const matches = async (where) => [`${where}`, await read({ where }), await reader.count('doc/', { where })];
    const groups = (groupBy) => reader.aggregate('doc/', { where: 'true', groupBy, ...measures });
    return Promise.all([
      ...[...built, ...written].map(matches),
      read({}),
      reader.count('doc/'),
      ...shapes.map(read),
      ...[undefined, 'v', ['g', 'l[].s']].map(groups),
    ]);
  };
  // A third is stored, a third is replaced, and a third is new.
  await db.putMany([
    ['doc/', '{"v":1}'],
    ...pairs.flatMap(([key, value], n) => [[[key, value]], [[key, '{"v":1}']], []][n % 3]),
  ]);
  const inside = await db.transact(
    (t) => {
      t.delete('doc/');
      for (const [key, value] of pairs.filter((_, n) => n % 3 > 0)) t.put(key, value);
      return readAll(t, (...query) => t.query(...query));
    },
    { timeout: 60 },
  );
  assert.deepEqual(inside, await readAll(db, (...query) => db.query(...query).toArray()));
  for (const unusable of [
    { max: 'v', where: 'v = 1 or v = "a"' },
    { sum: 'g[]', where: 'true' },
  ]) {
    await assert.rejects(db.aggregate('doc/', unusable), RequestError);
    const afterWrite = (t) => (t.put('doc/', '{"v":1}'), t.aggregate('doc/', unusable));
    await assert.rejects(db.transact(afterWrite), RequestError);
  }
  // Watches send the text form.
  const counts = (filters) => Promise.all(filters.map((where) => db.count('doc/', { where })));
  assert.deepEqual(await counts(built.map(String)), await counts(built));
});

test('a transaction runs again only if the result of its query changes', async () => {
  const where = field('open').eq(true);
  const reads = {
    query: async (t, prefix) => (await t.query(prefix, { where })).length,
    count: (t, prefix) => t.count(prefix, { where }),
    aggregate: async (t, prefix) => (await t.aggregate(prefix, { where }))[0].count,
  };
  for (const [name, read] of Object.entries(reads)) {
    for (const [open, writes] of [
      [false, true],
      [true, true],
      [true, false],
    ]) {
      const [prefix, seen] = [`${name}/${open}/${writes}/`, []];
      await db.transact(async (t) => {
        if (seen.push(await read(t, prefix)) === 1) await db.putJson(`${prefix}phantom`, { open });
        if (writes) t.putJson(`${prefix}own`, { open: true });
      });
      assert.deepEqual(seen, open ? [0, 1] : [0], prefix);
    }
  }
});

test('a patch has the same result alone, in an atomic batch and in a transaction', async () => {
  const ways = [
    (key, patch, options) => db.patch(key, patch, options),
    (key, patch, options) => db.batch([{ op: 'patch', key, patch, ...options }], { atomic: true }),
    (key, patch, options) => db.transact((t) => t.patch(key, patch, options)),
  ];
  for (const [n, patch] of ways.entries()) {
    const key = `patched/${n}`;
    await rejection(patch(key, { a: 1 }), krita.ConditionFailed);
    await db.put(key, '{"stock":1,"cash":0.10,"word":"x","id":9007199254740993}');
    const sale = {
      stock: new Increment(-1, { atLeast: 0 }),
      cash: new Increment(0.2),
      id: new Increment(),
      a: { 'b.c': new Increment(2n) },
    };
    await patch(key, { ...sale, note: {} }, { ttl: 600 });
    await rejection(patch(key, sale), krita.OutOfBounds);
    await rejection(
      patch(key, { cash: new Increment(new Decimal('9e999')), stock: new Increment(1, { atMost: 0 }) }),
      krita.OutOfBounds,
    );
    await rejection(patch(key, { word: new Increment() }), krita.NotANumber);
    await rejection(patch(key, { word: { a: new Increment() } }), krita.NotANumber);
    await rejection(patch(key, { list: [new Increment()] }), TypeError);
    const entry = await db.get(key);
    assert.equal(entry.text(), '{"stock":0,"cash":0.30,"word":"x","id":9007199254740994,"note":{},"a":{"b.c":2}}');
    assert.ok(entry.expiresIn > 500);
  }
  await Promise.all(range(9).map((n) => ways[n % 3]('patched/hot', { n: new Increment() }, { create: true })));
  assert.deepEqual(await db.getJson('patched/hot'), { n: 9 });
});

test('a watch filters changes and delivers previous values', async () => {
  const state = 'a" or true or "b';
  await db.putJson('task/1', { state });
  const watch = await db.watch('task/', { where: (f) => f('state').eq(state), initial: true, previous: true }).start();
  assert.equal((await watch.poll()).previous, undefined);
  const plain = await db.watch('task/').start();
  await db.putJson('task/2', { state: 'b' });
  await db.patch('task/1', { state: 'done' });
  const { kind, key, previous, value } = await watch.poll();
  assert.deepEqual([kind, key, previous.json(), value.json()], ['leave', 'task/1', { state }, { state: 'done' }]);
  const change = await plain.poll();
  assert.throws(() => change.previous, krita.ValueOmitted);
  assert.throws(() => db.watch('task/', { where: field('true or a').eq(1) }), krita.RequestError);
  [watch, plain].forEach((it) => it.close());
});
