// Watches, waits and locks, and how closing a client ends them.

import assert from 'node:assert/strict';
import { once } from 'node:events';
import { test } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';

import * as krita from 'kritaclient';

import { CLEAN_ENVIRONMENT, LONG, PACKAGE, intercepted, isWrite, range, rejection, run, until } from '../support.js';
import { db, node } from './node.js';

test('a watch delivers the initial state, then each transaction', async () => {
  await db.putMany({ 'flag/a': '1', 'flag/b': '2' });
  const watch = db.watch('flag/', { initial: true });
  const transactions = watch.transactions();
  const next = async () =>
    (await transactions.next()).value.map(({ kind, key, value }) => `${kind} ${key} ${value}`).sort();
  assert.deepEqual(await next(), ['put flag/a 1', 'put flag/b 2']);
  await db.transact((t) => (t.delete('flag/a'), t.put('flag/c', '3')));
  await db.put('flag/d', '4', { ttl: 0.05 });
  assert.deepEqual(await next(), ['delete flag/a undefined', 'put flag/c 3']);
  const resumed = db.watch('flag/', { after: watch.cursor });
  assert.deepEqual([(await resumed.poll()).key, (await resumed.poll()).kind], ['flag/d', 'expire']);
  assert.equal(await resumed.poll({ timeout: 0.05 }), undefined);
  await db.put('flag/e', '');
  assert.equal((await resumed.poll()).key, 'flag/e');
  await transactions.return();
  resumed.close();
});

test('a watch resumes without gaps or repeats when its stream breaks inside an event', async () => {
  let connections = 0;
  const flaky = intercepted(node, async (url, _, send) => {
    const response = await send();
    if (!url.includes('/watch')) return response;
    connections++;
    let left = 3000;
    const transform = (chunk, output) => {
      output.enqueue(chunk.subarray(0, left));
      if ((left -= chunk.length) <= 0) output.terminate();
    };
    return new Response(response.body.pipeThrough(new TransformStream({ transform })));
  });
  const keys = range(40).map((index) => `cut/é${index}`);
  await db.putMany(keys.slice(0, 20).map((key) => [key, '']));
  const seen = [];
  for await (const change of flaky.watch('cut/', { initial: true })) {
    if (seen.push(change.key) === 20) await db.putMany(keys.slice(20).map((key) => [key, '']));
    if (seen.length === 40) break;
  }
  assert.deepEqual(seen.sort(), keys.sort());
  assert.ok(connections > 2);
});

test('a consumer that pauses for longer than the node waits loses nothing', LONG, async () => {
  const watch = await db.watch('slow/').start();
  await db.putMany(range(1000).map((index) => [`slow/${index}`, 'x'.repeat(30_000)]));
  const seen = new Set([(await watch.poll()).key]);
  await sleep(65_000);
  for (let count = 1; count < 1000; count++) seen.add((await watch.poll()).key);
  assert.equal(seen.size, 1000);
  watch.close();
});

test('a watch ends with its signal, and reports a bad start', async () => {
  const controller = new AbortController();
  const watch = await db.watch({ key: Uint8Array.of(0xff) }, controller).start();
  await db.put(Uint8Array.of(0xff), Uint8Array.of(0xfe));
  assert.deepEqual((await watch.poll()).value.bytes(), Uint8Array.of(0xfe));
  const pending = watch.poll();
  controller.abort(new RangeError());
  await rejection(pending, RangeError);
  await rejection(db.watch('never watched/', { afterVersion: 1 }).start(), krita.HistoryGone);
});

test('wait returns a change, or the unchanged key after its timeout', async () => {
  assert.equal(await db.wait('config', { timeout: 0 }), undefined);
  const [created, version] = await Promise.all([db.wait('config'), db.put('config', 'a')]);
  assert.equal(created.version, version);
  assert.equal((await db.wait('config', { afterVersion: version, timeout: 0.05 })).text(), 'a');
  assert.deepEqual(await Promise.all([db.wait('config', { afterVersion: version }), db.delete('config')]), [
    undefined,
    true,
  ]);
});

test('a lock is renewed, excludes others, and passes on', async () => {
  const first = await db.lock('leader', { ttl: 2, value: 'host-1' });
  await rejection(db.lock('leader', { ttl: 1, timeout: 0 }), krita.LockTimeout);
  await rejection(db.lock('leader', { ttl: 1, timeout: 2.1 }), krita.LockTimeout);
  assert.deepEqual([first.held, (await db.get('leader')).text()], [true, 'host-1']);
  const [second, released] = await Promise.all([db.lock('leader', { ttl: 600 }), first.release()]);
  assert.ok(released && !first.held && second.fencingNumber > first.fencingNumber);
  await db.transact((t) => t.delete('leader'), { fence: second });
  assert.deepEqual([second.held, await second.release()], [false, true]);
});

test('a lost lock is signalled', async () => {
  const deleted = await db.lock('deleted', { ttl: 1 });
  await Promise.all([once(deleted.signal, 'abort'), db.delete('deleted', { ifVersion: deleted.fencingNumber })]);
  const cutOff = intercepted(node, (_, init, send) => (init.method === 'PUT' ? new Promise(() => {}) : send()));
  const stranded = await cutOff.lock('stranded', { ttl: 2 });
  const successor = await db.lock('stranded', { ttl: 600 });
  assert.ok(stranded.signal.reason instanceof krita.LockLost && deleted.signal.reason instanceof krita.LockLost);
  await successor.release();
});

test('a lock that is granted to a canceled call is released', async () => {
  const controller = new AbortController();
  const client = intercepted(node, async (_, init, send) => {
    const response = await send();
    if (isWrite(init)) controller.abort(new RangeError());
    return response;
  });
  await rejection(client.lock('orphan', { ttl: 600, signal: controller.signal }), RangeError);
  await until(async () => !(await db.get('orphan')));
});

test('closing ends everything that the client holds', async () => {
  const client = node.client();
  const [lock, snapshot, watch] = await Promise.all([
    client.lock('held', { ttl: 600 }),
    client.snapshot(),
    client.watch('quiet/').start(),
  ]);
  const waits = [client.wait('quiet/a'), client.lock('held', { ttl: 600 })].map((call) =>
    rejection(call, krita.ClientClosed),
  );
  const [polled, put] = [watch.poll(), client.put('in flight', '')];
  const block = client.withLock('scoped', { ttl: 600 }, async (scoped) => {
    await client.close();
    assert.ok(!scoped.held && (await db.get('scoped')));
  });
  await rejection(block, krita.LockLost);
  await Promise.all([...waits, put]);
  assert.deepEqual(
    [await polled, lock.held, await db.getMany(['held', 'scoped'])],
    [undefined, false, [undefined, undefined]],
  );
  await rejection(snapshot.get('a'), krita.SnapshotEnded);
  await rejection(client.get('a'), krita.ClientClosed);
});

test('a process finds the profile, and exits by itself without warnings', async () => {
  const held =
    "await db.lock('exit', { ttl: 600 }); await db.watch('a').start(); await db.snapshot(); await db.close();";
  const shared = `const { signal } = new AbortController();
    await Promise.all([...'abcdefghijklmnop'].map((key) => db.add('exit/' + key, 1, { signal })));`;
  for (const body of [held, shared]) {
    const script = `import { Krita } from '${PACKAGE}/dist/node/index.js'; const db = new Krita(); ${body}`;
    const options = { cwd: node.environment.KRITA_PROFILE, env: CLEAN_ENVIRONMENT, timeout: 20_000 };
    assert.equal((await run(process.execPath, ['--input-type=module', '-e', script], options)).stderr, '');
  }
});
