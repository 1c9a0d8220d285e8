// What the shared table of mistakes cannot express: timing, warnings, and the correct calls that must keep working.

import assert from 'node:assert/strict';
import { test } from 'node:test';

import { ConditionFailed, Increment, RequestError } from 'kritaclient';

import { range, rejection } from '../support.js';
import { db, node } from './node.js';

test('a helper that is not awaited commits all or nothing, whenever the function returns', async () => {
  for (const turns of range(30)) {
    const keys = [`half/${turns}/a`, `half/${turns}/b`];
    const helper = async (t) => t.putJson(keys[1], await db.typed('').within(t).get(keys[0]));
    const body = async (t) => {
      t.put(keys[0], '1');
      helper(t).catch(() => {});
      for (let turn = 0; turn < turns; turn++) await null;
    };
    await db.transact(body).catch((error) => assert.match(error.message, /nothing was written/));
    assert.notEqual(await db.count(`half/${turns}/`), 1);
  }
});

test('reads that outlast the function and that nothing waits for do not prevent the commit', async () => {
  const queue = db.queue('unused-reads');
  const id = await queue.send('job');
  const view = db.typed('unused/view/');
  const reads = [
    (t) => t.get('unused/b'),
    (t) => t.scan('unused/c').catch(() => []),
    (t) => queue.within(t).get(id),
    (t) => view.within(t).get('d'),
    (t) => view.within(t).query(),
  ];
  const uses = [
    () => {},
    (t) => t.get('unused/a'),
    (t, late) => Promise.race([late, t.get('unused/a')]),
    (t, late) => Promise.any([late, t.get('unused/a').catch(() => {})]),
    (t, late) => Promise.all([late, t.getJson('unused/a')]).catch(() => {}),
  ];
  for (const read of reads) {
    for (const use of uses) {
      await db.transact(async (t) => {
        // A read of this key needs no request, so it finishes first.
        t.put('unused/a', 'not JSON');
        await use(t, read(t));
        t.add('unused/commits');
      });
    }
  }
  assert.equal(await db.getJson('unused/commits'), reads.length * uses.length);
});

test('a forgotten helper that waits for a read and then for another service prevents the commit', async () => {
  const service = new Promise(() => {});
  for (const read of [
    (t) => t.get('slow/bob'),
    async (t) => t.get('slow/bob'),
    (t) => t.get('slow/bob').then(() => {}),
    (t) => t.get('slow/bob').catch(() => {}),
    (t) => t.get('slow/bob').finally(() => {}),
    (t) => db.typed('slow/').within(t).get('bob'),
    (t) => Promise.all([t.get('slow/ann'), t.get('slow/bob'), service]),
    (t) => Promise.allSettled([t.get('slow/ann'), t.get('slow/bob')]),
    (t) => Promise.race([t.get('slow/bob'), t.get('slow/eve')]),
    (t, loser = t.get('slow/bob')) => (Promise.race([loser, t.get('slow/ann')]), loser),
  ]) {
    const credit = async (t) => {
      await read(t);
      await service;
      t.add('slow/bob', 5);
    };
    const body = async (t) => {
      t.put('slow/ann', '-5');
      credit(t);
      await t.get('slow/ann');
    };
    assert.match((await rejection(db.transact(body), TypeError)).message, /nothing was written/);
  }
  assert.equal(await db.count('slow/'), 0);
});

test('a forgotten helper that cancels a job, never ends or cannot read prevents the commit', async () => {
  const queue = db.queue('late-cancel');
  const id = await queue.send('job');
  const poll = async (t) => {
    for (let polls = 0; polls < 20_000; polls++) await t.get('forgotten/flag');
  };
  for (const [helper, expected] of [
    [(t) => queue.within(t).cancel(id), TypeError],
    [poll, TypeError],
    [(t) => queue.within(t).get('no ID'), RequestError],
  ]) {
    const body = (t) => {
      t.put('forgotten/a', '1');
      helper(t).catch(() => {});
    };
    await rejection(db.transact(body, { timeout: 60 }), expected);
  }
  assert.deepEqual([await db.count('forgotten/'), (await queue.info()).depth], [0, 1]);
});

test('a failed call aborts its transaction unless the function handles it', async () => {
  const body = (handle) => async (t) => {
    t.put('unnoticed/a', '1');
    t.delete('unnoticed/b');
    handle(t.patch('unnoticed/b', {}, { ifExists: true }));
    await t.get('unnoticed/c');
  };
  await rejection(db.transact(body(() => {})), ConditionFailed);
  assert.equal(await db.count('unnoticed/'), 0);
  await db.transact(body((call) => call.catch(() => {})));
  assert.equal(await db.count('unnoticed/'), 1);
});

test('validated patches all apply under contention, and keep their conditions', async () => {
  const views = [db, node.client()].map((client) => client.typed('validated/', { parse: (json) => json }));
  const patch = (index) => views[index % 2].patch('a', { n: new Increment() }, { create: true, timeout: 60 });
  const version = Math.max(...(await Promise.all(range(40).map(patch))));
  for (const condition of [{ ifVersion: 0 }, { ifValue: '{}' }]) {
    assert.equal((await rejection(views[0].patch('a', {}, condition), ConditionFailed)).currentVersion, version);
  }
  await rejection(views[0].patch('b', {}), ConditionFailed);
  await views[0].patch('a', {}, { ifValue: '{"n":40}', ttl: 60 });
  assert.ok((await views[0].getEntry('a')).expiresAt);
});

test('an update loses no member that parse drops', async () => {
  const view = db.typed('outdated/', { parse: async ({ n }) => ({ n }) });
  await db.putJson('outdated/a', { n: 1, added: 2 });
  const update = async (it) => it.put('a', await it.get('a'));
  await assert.rejects(update(view), /value.added/);
  await assert.rejects(
    db.transact((t) => update(view.within(t))),
    /value.added/,
  );
  const putUnread = (id) => db.transact((t) => view.within(t).put(id, { n: 2 }));
  await assert.rejects(putUnread('a'), /value.added/);
  await putUnread('new');
  await assert.rejects(db.putJson('outdated/a', [undefined]), RequestError);
  assert.deepEqual(await db.getJson('outdated/a'), { n: 1, added: 2 });
  assert.ok(await view.put('b', { n: 1 }));
});

test('an asynchronous parse function also rejects writes', async () => {
  const view = db.typed('unreadable/', { parse: () => Promise.reject(new Error('invalid')) });
  for (const write of [(it) => it.put('a', {}), (it) => it.patch('a', {}, { create: true })]) {
    await rejection(write(view), RequestError);
    await rejection(
      db.transact((t) => write(view.within(t))),
      RequestError,
    );
  }
  assert.equal(await view.count(), 0);
});

test('a transaction that is used after its commit throws and warns', async (t) => {
  const warn = t.mock.method(console, 'warn', () => {});
  const ended = await db.transact((transaction) => transaction);
  assert.throws(() => ended.put('late', '1'), TypeError);
  assert.match(warn.mock.calls[0].arguments[0], /may have committed/);
});

test('jobs are not documents, and a range delete spares or names their queue', async (t) => {
  const warn = t.mock.method(console, 'warn', () => {});
  const [view, queue, ids] = [db.typed('beside/'), db.queue('beside'), ['a', '~b', '~c.kq', '~d']];
  await Promise.all([queue.send({}), ...ids.map((id) => view.put(id, {}))]);
  for (const [options, expected] of [
    [{ limit: 3 }, ids.slice(0, 3)],
    [{ reverse: true }, ids.toReversed()],
  ]) {
    const found = [];
    for await (const { id } of view.scan(options)) found.push(id);
    assert.deepEqual(found, expected);
  }
  assert.deepEqual([await view.count(), await db.transact((it) => it.count('beside/'))], [4, 4]);
  assert.equal(await db.deleteRange('beside/', { keepQueues: true }), 4);
  assert.equal((await queue.info()).depth, 1);
  await db.deleteRange('beside/');
  assert.match(warn.mock.calls[0].arguments[0], /the queue "beside"/);
  assert.equal(await db.deleteRange('beside/', { deleteQueues: true }), 1);
});

test('an own write of another type fails an aggregate', async () => {
  const result = db.transact((transaction) => {
    transaction.putJson('fees/4', { fee: [] });
    return transaction.aggregate('fees/', { max: 'fee' });
  });
  await assert.rejects(result, /cannot aggregate "fees\/4"/);
});
