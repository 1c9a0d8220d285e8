// The methods of the client, on a real node.

import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { test } from 'node:test';

import * as krita from 'kritaclient';

import { WIRE_FILE, wireTypes } from '../../scripts/generate.js';
import { LONG, range, rejection, until } from '../support.js';
import { db, node } from './node.js';

const { Decimal, field } = krita;

test('the wire types match the OpenAPI document', async () => {
  const isCurrent = readFileSync(WIRE_FILE, 'utf8') === (await wireTypes(node.environment));
  assert.ok(isCurrent, 'src/wire.ts is outdated: run `KRITAD=PATH_OF_KRITAD npm run generate` in clients/typescript');
});

test('any key and value survives every route', async () => {
  const texts = ['.', '..', 'a/../b', '%2e%', 'a?b#c', 'a b+c', '\ufeffbom', '😀', '\0', 'k'.repeat(4096)];
  const keys = [...texts.map((text) => new TextEncoder().encode(text)), Uint8Array.of(0xff, 0, 0xfe)];
  for (const [index, key] of keys.entries()) {
    const version = await db.put(texts[index] ?? key, key);
    const [alone, [together], [scanned]] = [
      await db.get(key),
      await db.getTogether([key]),
      await db.scan({ start: key }, { limit: 1 }).toArray(),
    ];
    for (const entry of [alone, together, scanned]) {
      assert.deepEqual([entry.keyBytes, entry.bytes(), entry.version], [key, key, version]);
      if (index < texts.length) assert.deepEqual([entry.key, entry.text()], [texts[index], texts[index]]);
      else assert.throws(() => entry.key, TypeError);
    }
    assert.equal(await db.delete(key, { ifValue: key }), true);
  }
  await db.put('empty', '');
  assert.equal((await db.get('empty')).text(), '');
});

test('bad input is rejected', async () => {
  const invalid = [
    () => db.put('\ud83d', 'a'),
    () => db.put('a', '\ud83d'),
    () => db.get(''),
    () => db.get('é'.repeat(2049)),
    () => db.put('a', 'b', { ttl: 0 }),
    () => db.put('a', 'b', { ttl: 1, keepTtl: true }),
    () => db.add('a', 2 ** 53),
    () => db.add('a', 0.5),
    () => db.get('a', { timeout: NaN }),
    () => db.deleteRange(''),
    () =>
      db.putMany([
        ['a', ''],
        [Uint8Array.of(97), ''],
      ]),
    () => db.indexes.drop('..'),
  ];
  for (const call of invalid) await rejection(call(), krita.RequestError);
  for (const call of [
    () => db.put('a', 1),
    () => db.put('a', 'b', { ifVersion: null }),
    () => db.getMany('ab'),
    () => db.count({ where: 'a = 1' }),
    () => db.patch('a', []),
  ]) {
    await rejection(call(), TypeError);
  }
});

test('conditions', async () => {
  const version = await db.put('seat', 'ann', { ifVersion: 0 });
  for (const condition of [{ ifVersion: 0 }, { ifVersion: version + 1 }, { ifValue: 'bob' }]) {
    assert.equal((await rejection(db.put('seat', 'x', condition), krita.ConditionFailed)).currentVersion, version);
    await rejection(db.delete('seat', condition), krita.ConditionFailed);
  }
  await db.put('seat', 'bob', { ifVersion: version });
  await db.put('seat', 'cy', { ifValue: 'bob' });
  assert.deepEqual([await db.delete('seat'), await db.delete('seat'), await db.get('seat')], [true, false, undefined]);
});

test('a value of 64 bits is a bigint, and text cannot be patched', async () => {
  await db.add('count', 2n ** 63n - 1n);
  const entry = await db.get('count');
  assert.equal(entry.bigint(), 2n ** 63n - 1n);
  assert.throws(() => entry.number(), RangeError);
  await db.put('word', 'x');
  await rejection(db.patch('word', { a: 1 }), krita.NotJson);
});

test('many concurrent adds to one key are applied once each', LONG, async () => {
  const sums = await Promise.all(range(1100).map(() => db.add('busy', 1, { timeout: 60 })));
  assert.equal(new Set(sums).size, 1100);
});

test('expiry', async () => {
  const expiresIn = async () => Math.round((await db.get('code')).expiresIn / 100);
  await db.put('code', 'a', { ttl: 600 });
  await db.put('code', 'b', { keepTtl: true });
  assert.equal(await expiresIn(), 6);
  assert.deepEqual([await db.touch('code', 900), await db.touch('no code', 1), await expiresIn()], [true, false, 9]);
  await db.put('code', 'c', { expiresAt: new Date(Date.now() + 300_000) });
  assert.equal(await expiresIn(), 3);
  await db.persist('code');
  assert.equal((await db.get('code')).expiresAt, undefined);
  await db.touch('code', 0.01);
  await until(async () => !(await db.get('code')));
});

test('many keys, large values, scans and ranges', async () => {
  const keys = range(2100).map((index) => `many/${String(index).padStart(4, '0')}`);
  const large = new Uint8Array(9 << 20).fill(200);
  assert.equal((await db.putMany(keys.map((key, index) => [key, index === 7 ? large : key]))).length, 2100);
  const entries = await db.getMany([...keys, 'many/none', keys[0]]);
  assert.deepEqual(entries[7].bytes(), large);
  assert.deepEqual(
    entries.slice(-3).map((entry) => entry?.text()),
    [keys[2099], undefined, keys[0]],
  );
  assert.deepEqual(await db.keys('many/').toArray(), keys);
  const first = await db.keys('many/', { reverse: true, limit: 3, pageItems: 2 }).toPage();
  assert.deepEqual(first.items, keys.slice(-3).reverse());
  assert.deepEqual(await db.keys('many/', { reverse: true, limit: 1, cursor: first.cursor }).toArray(), [keys[2096]]);
  assert.equal(await db.deleteRange({ start: 'many/', end: keys[100] }), 100);
  assert.equal(await db.count('many/'), 2000);
});

test('batches', async () => {
  const results = await db.batch([
    { op: 'putJson', key: 'b/json', value: { a: 1 } },
    { op: 'add', key: 'b/sum', delta: 2 },
    { op: 'get', key: 'b/none' },
  ]);
  assert.deepEqual(
    [results.map(({ ok }) => ok), results[1].sum, results[2].entry],
    [[true, true, true], 2n, undefined],
  );
  const refused = { op: 'delete', key: 'b/sum', ifVersion: 1 };
  const rows = Array.from({ length: 200 }, (_, row) => ({ op: 'put', key: `b/row/${row}`, value: '' }));
  const [failed, ...stored] = (await rejection(db.batch([refused, ...rows]), krita.ManyFailed)).results;
  assert.ok(failed instanceof krita.ConditionFailed && stored.every(({ ok }) => ok));
  await rejection(db.batch([{ op: 'put', key: 'b/new', value: '' }, refused], { atomic: true }), krita.ConditionFailed);
  const read = await db.batch(
    [
      { op: 'get', key: 'b/new' },
      { op: 'get', key: 'b/sum' },
    ],
    { atomic: true },
  );
  assert.deepEqual(
    read.map(({ entry }) => entry?.text()),
    [undefined, '2'],
  );
});

test('patches, queries and indexes keep numbers exact', async () => {
  const [id, price] = [2n ** 60n + 1n, new Decimal('0.10000000000000000001')];
  await db.putJson('sale/1', { id, total: 1, note: 'x', 'a.b': '\ud83d' });
  await db.putJson('sale/2', { id: id + 1n, total: 5 });
  await db.patch('sale/1', { price, note: null });
  assert.deepEqual(await db.getJson('sale/1'), { id, total: 1, 'a.b': '\ud83d', price });
  const keysOf = async (options) => (await db.query('sale/', options).toArray()).map(({ key }) => key);
  for (const where of [field('id').eq(id), field('price').in([price]), (f) => f(['a.b']).eq('\ud83d'), 'total < 2']) {
    assert.deepEqual(await keysOf({ where }), ['sale/1']);
  }
  const chain = range(40).reduce((filter) => filter.and(field('total').ge(0)), field('price').exists().not());
  assert.equal(await db.count('sale/', { where: chain.or(field('note').startsWith('x')) }), 1);
  const [selected] = await db.query('sale/', { select: ['id'], limit: 1 }).toArray();
  assert.deepEqual(selected.json(), { id });

  await db.indexes.create('by_total', { prefix: 'sale/', field: 'total' });
  assert.equal((await db.indexes.wait('by_total')).ready, true);
  assert.deepEqual(await keysOf({ orderBy: 'total', reverse: true, pageItems: 1 }), ['sale/2', 'sale/1']);
  assert.equal((await db.query('sale/', { where: 'total = 5' }).explain()).index, 'by_total');
  await db.indexes.drop('by_total');
  assert.equal(await db.indexes.get('by_total'), undefined);
});

test('a snapshot keeps its state until it is closed', async () => {
  await db.putMany({ 'crate/a': '1', 'crate/b': '2' });
  const snapshot = await db.snapshot('crate/');
  assert.ok((await db.put('crate/c', '3')) > snapshot.version);
  assert.deepEqual(
    (await snapshot.getMany(['crate/a', 'crate/c'])).map((entry) => entry?.text()),
    ['1', undefined],
  );
  assert.deepEqual([await snapshot.count(), await snapshot.keys().toArray()], [2, ['crate/a', 'crate/b']]);
  await snapshot[Symbol.asyncDispose]();
  await rejection(snapshot.get('crate/a'), krita.SnapshotEnded);
});

test('tokens and the status', async () => {
  const token = await db.admin.createToken('reader', { read: ['open/'] });
  const reader = node.client({ token });
  assert.equal(await reader.get('open/a'), undefined);
  await rejection(reader.put('open/a', ''), krita.AccessError);
  await db.put('open/large', 'x'.repeat(200_000));
  await db.admin.setTokenRate('reader', 1);
  const reads = async () => {
    for (let count = 0; count < 100; count++) await reader.get('open/large');
  };
  assert.ok((await rejection(reads(), krita.RateLimited)).retryAfter > 10);
  await assert.rejects(db.admin.setTokenRate('reader', null), /rate must/);
  await db.admin.removeTokenRate('reader');
  assert.notEqual(await db.admin.rotateToken('reader'), token);
  await db.admin.revokeToken('reader');
  assert.deepEqual(
    (await db.admin.health()).map(({ reachable }) => reachable),
    [true],
  );
  assert.ok((await db.admin.shards()).length > 0 && Array.isArray((await db.admin.listLocks()).locks));
});

test('a wrong configuration fails without retries', async () => {
  await rejection(node.client({ clusterName: 'other' }).get('a'), krita.ConfigurationError);
  await rejection(node.client({ token: 'wrong' }).connect(), krita.AccessError);
  const otherCa = (await import('node:tls')).rootCertificates[0];
  await rejection(node.client({ ca: otherCa }).put('a', ''), krita.ConfigurationError);
  assert.throws(() => node.client({ ca: '/nonexistent' }), krita.ConfigurationError);
  assert.throws(() => node.client({ nodes: 'a b:1' }), krita.ConfigurationError);
});
