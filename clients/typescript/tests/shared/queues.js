// Queues: delivery, transactions, lost responses, and receivers that are slow, canceled or closed.

import assert from 'node:assert/strict';
import { test } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';

import * as krita from 'kritaclient';

import { intercepted, isCancel, isWrite, loseResponse, range, rejection, until } from '../support.js';
import { db, node } from './node.js';

const bodies = (count) => range(count).map((body) => ({ body }));
const one = async (queue, options) => (await queue.receiveBatch(1, { wait: 10, ...options }))[0];

test('a job keeps its body and its labels', async () => {
  const queue = db.queue('a/{b}%é');
  const sent = [{ id: 2n ** 60n + 1n }, 'text', Uint8Array.of(255), null];
  const ids = await queue.sendMany(sent.map((body) => ({ body, group: 'ann' })));
  for (const body of ['first', 'duplicate']) await queue.send(body, { group: 'ann', deduplicationId: 'x' });
  await queue.send('later', { delay: 600 });
  const jobs = [];
  for await (const job of queue.receive()) {
    await job.ack();
    if (jobs.push(job) === 5) break;
  }
  assert.deepEqual([jobs[0].json(), jobs[1].text(), jobs[2].bytes(), jobs[3].json()], sent);
  assert.deepEqual([jobs[0].id, jobs[0].attempts, jobs[0].group, jobs[4].deduplicationId], [ids[0], 1, 'ann', 'x']);
  assert.throws(() => jobs[1].json(), krita.NotJson);
  assert.deepEqual(await queue.receiveBatch(9, { wait: 0 }), []);
  assert.equal((await queue.peek('delayed'))[0].text(), 'later');
  assert.equal((await db.listQueues()).find(({ name }) => name === queue.name).depth, 1);
  assert.equal(await queue.purge(), 1);
});

test('bad arguments fail at once', async () => {
  const queue = db.queue('bad');
  for (const call of [
    () => queue.send('x'.repeat(256 * 1024 + 1)),
    () => queue.send(undefined),
    () => queue.send(new ArrayBuffer(1)),
    () => queue.send('', { delay: 1e9 }),
    () => queue.send('', { at: new Date(60) }),
    () => queue.send('', { at: new Date(), delay: 1 }),
    () => queue.cancel('7'),
    () => queue.send('', { group: '' }),
    () => queue.sendMany(bodies(1001)),
    () => queue.receiveBatch(1001),
    () => queue.receiveBatch(1, { visibility: 0 }),
    () => queue.configure({ backoff: Infinity }),
    () => db.queue('a{b').send(''),
  ]) {
    await rejection(call(), krita.RequestError);
  }
  await rejection(queue.sendMany(['body']), TypeError);
  await rejection(queue.redrive(['id']), TypeError);
  assert.throws(() => queue.within(db), TypeError);
  assert.deepEqual([await queue.sendMany([]), await queue.ackMany([]), await queue.redrive({ ids: [] })], [[], [], 0]);
});

test('failed jobs become dead letters, and a full queue rejects sends', async () => {
  const queue = db.queue('failing');
  const settings = await queue.configure({ maxAttempts: 2, backoff: 0.01 });
  assert.deepEqual([settings.backoff, settings.deduplicationWindow], [0.01, 300]);
  const id = await queue.send('x');
  await (await one(queue)).release();
  await (await one(queue)).nack(`\ud83d${'€'.repeat(2000)}`);
  await (await one(queue)).nack(new RangeError('no'));
  const [dead] = await until(() => queue.peek('dead').then((jobs) => jobs.length > 0 && jobs));
  assert.deepEqual([dead.attempts, dead.lastError], [2, 'RangeError: no']);
  assert.equal(await queue.redrive({ ids: [id] }), 1);
  await (await one(queue)).deadLetter({ status: 410 });
  await until(async () => (await queue.peek('dead'))[0]?.lastError === '{"status":410}');
  assert.equal(await queue.purge({ dead: true }), 1);

  await queue.configure({ maxDepth: 1 });
  await queue.send('fills');
  await until(() =>
    queue.send('').then(
      () => false,
      (error) => error instanceof krita.QueueFull || Promise.reject(error),
    ),
  );
  assert.ok((await queue.delete()) >= 1);
});

test('a transaction sends and acknowledges if and only if it commits', async () => {
  const queue = db.queue('orders');
  const sent = [];
  await db.transact(async (t) => {
    await t.get('order/1');
    if (sent.push(queue.within(t).send(1)) === 1) await db.put('order/1', 'conflict');
  });
  await rejection(
    db.transact((t) => (queue.within(t).send(2), t.add('order/stock', -1, { atLeast: 0 }))),
    krita.OutOfBounds,
  );
  const [job, ...others] = await queue.receiveBatch(9, { visibility: 0.05 });
  assert.deepEqual([sent.map(({ id }) => id), others], [[undefined, job.id], []]);

  const again = await one(queue);
  let runs = 0;
  const work = (delivery) => db.transact((t) => (runs++, t.add('done'), delivery.within(t).ack()));
  await rejection(work(job), krita.JobLost);
  await again.extend();
  await work(again);
  await rejection(again.ack(), krita.JobLost);
  assert.deepEqual([runs, again.attempts, await db.add('done', 0)], [2, 2, 1n]);
});

test('sends and acks whose responses are lost happen once', async () => {
  let writes = 0;
  const flaky = intercepted(node, (_, init, send) => (isWrite(init) && ++writes % 2 ? loseResponse(send) : send()));
  const queue = flaky.queue('flaky');
  const ids = await queue.sendMany(bodies(4));
  const jobs = await queue.receiveBatch(9);
  assert.deepEqual(
    jobs.map(({ id }) => id),
    ids,
  );
  await jobs[1].ack();
  assert.deepEqual(await queue.ackMany(jobs), [jobs[1]]);
  await until(async () => (await queue.info()).depth === 0);
});

test("an unknown send is resolved with only the queue's permissions", async () => {
  const token = await db.admin.createToken('sender', { write: ['unknown/'] });
  for (const arrives of [true, false]) {
    const controller = new AbortController();
    const intercept = async (url, init, send) => {
      if (!url.includes('/batch') || isCancel(init)) return send();
      if (arrives) await (await send()).arrayBuffer();
      throw controller.abort();
    };
    const client = intercepted(node, intercept, { token });
    const error = await rejection(client.queue('unknown').send('', controller), krita.OutcomeUnknown);
    assert.equal(await client.resolve(error), arrives);
  }
  assert.equal((await db.queue('unknown').receiveBatch(9)).length, 1);
});

test('prefetched jobs are released when the loop, the signal or the client ends', async () => {
  const endings = {
    loop: () => true,
    signal: (_, controller) => controller.abort(new RangeError()),
    client: (client) => client.close(),
  };
  for (const [name, end] of Object.entries(endings)) {
    const [client, controller, seen] = [node.client(), new AbortController(), []];
    await db.queue(name).sendMany(bodies(3));
    try {
      for await (const job of client.queue(name).receive({ prefetch: 3, visibility: 600, signal: controller.signal })) {
        seen.push(job);
        if (await end(client, controller)) break;
      }
    } catch (error) {
      assert.equal(error, controller.signal.reason);
    }
    const rest = await db.queue(name).receiveBatch(9, { wait: 10 });
    assert.deepEqual([seen.length, rest.map(({ attempts }) => attempts)], [1, [1, 1]]);
  }
});

test('a slow worker gets no job whose visibility timeout is half over', async () => {
  const queue = db.queue('slow worker');
  await queue.sendMany(bodies(2));
  const jobs = queue.receive({ prefetch: 2, visibility: 1 })[Symbol.asyncIterator]();
  await (await jobs.next()).value.ack();
  const [held] = await queue.peek('inFlight');
  await sleep(550);
  const { value } = await jobs.next();
  await sleep(500);
  await value.ack();
  assert.equal(value.id, held.id);
  await jobs.return();
});

test('a job that arrives for a canceled receive is released', async () => {
  const controller = new AbortController();
  const client = intercepted(node, async (url, _, send) => {
    const response = await send();
    if (url.includes('/receive')) controller.abort(new RangeError());
    return response;
  });
  await db.queue('canceled').send('');
  await rejection(client.queue('canceled').receiveBatch(1, { visibility: 600, signal: controller.signal }), RangeError);
  assert.equal((await one(db.queue('canceled'))).attempts, 1);
});

test('a waiting receiver survives an outage, and ends when it is closed', async () => {
  let polls = 0;
  const client = intercepted(node, (url, _, send) =>
    url.includes('/receive') && ++polls < 3 ? Promise.reject(new Error('down')) : send(),
  );
  const receiver = client.queue('idle').receive({ visibility: 600 });
  const jobs = receiver[Symbol.asyncIterator]();
  const [{ value }] = await Promise.all([jobs.next(), until(() => polls === 3).then(() => db.queue('idle').send(1))]);
  const [ended, batch] = [jobs.next(), rejection(client.queue('idle').receiveBatch(1), krita.ClientClosed)];
  await until(() => polls === 5);
  await receiver.close();
  assert.equal((await ended).done, true);
  await value.ack();
  await Promise.all([client.close(), batch]);
  // The polls of the closed client must not keep the next job.
  await db.queue('idle').send(2);
  assert.equal((await one(db.queue('idle'))).attempts, 1);
});

const states = (queue, ids) =>
  Promise.all(ids.map((id) => queue.get(id).then((job) => job && `${job.state} ${job.attempts}`)));

test('closing the client releases the jobs of a response that it cuts off', async () => {
  let closed;
  const client = intercepted(node, async (url, _, send) => {
    if (!url.includes('/receive')) return send();
    return loseResponse(() => send().finally(() => void (closed = client.close())));
  });
  const id = await db.queue('cut off').send('');
  await rejection(client.queue('cut off').receiveBatch(1, { visibility: 600 }), krita.ClientClosed);
  await closed;
  assert.deepEqual(await states(db.queue('cut off'), [id]), ['ready 0']);
});

test('a prefetched job is not charged for its timeout', async () => {
  const queue = db.queue('stalled');
  await queue.sendMany(bodies(2));
  const stalled = queue.receive({ prefetch: 2, visibility: 0.05 })[Symbol.asyncIterator]();
  await stalled.next();
  assert.deepEqual([(await one(queue)).attempts, (await one(queue)).attempts], [2, 1]);
  await stalled.return();
});

test('a retried purge keeps the jobs that were sent after it began', async () => {
  let requests = 0;
  const client = intercepted(node, (_, init, send) =>
    init.method === 'DELETE' && ++requests === 2
      ? db
          .queue('purged')
          .send('new')
          .then(() => loseResponse(send))
      : send(),
  );
  await db.queue('purged').send('old');
  await client.queue('purged').purge();
  assert.deepEqual(
    (await db.queue('purged').peek()).map((job) => job.text()),
    ['new'],
  );
});

test('a job is scheduled, read, rescheduled and canceled, also in a transaction', async () => {
  const [queue, at] = [db.queue('scheduled'), new Date('2100-01-01')];
  const [later, first] = await queue.sendMany([
    { body: 1, group: 'g', at },
    { body: 2, group: 'g' },
  ]);
  assert.deepEqual((await db.transact((t) => queue.within(t).get(later))).readyAt, at);
  await rejection(
    db.transact((t) => void queue.within(t).cancel(first)),
    TypeError,
  );
  const seen = [];
  await db.transact(async (t) => {
    t.add('cancellations');
    seen.push(await queue.within(t).cancel(first), (await queue.within(t).get(first))?.state);
    if (seen.length === 2) await one(queue);
  });
  assert.deepEqual(seen, [true, undefined, false, 'inFlight']);
  assert.equal(await queue.reschedule(later, { delay: 0 }), true);
  assert.deepEqual(await states(queue, [later]), ['blocked 0']);
  assert.deepEqual([await queue.cancel(later), await queue.cancel(later)], [true, false]);
  for (const schedule of [undefined, at, { at: 60 }, { runAt: at }])
    await rejection(queue.reschedule(later, schedule), TypeError);
});

test('a worker extends and finishes its jobs after its signal', async () => {
  const [queue, stop, errors] = [db.queue('worked'), new AbortController(), []];
  await queue.configure({ maxAttempts: 1 });
  const ids = await queue.sendMany(bodies(3));
  const worked = async (job) => {
    stop.abort();
    await sleep(1200);
    if (job.json() === 1) throw new RangeError('no');
  };
  const onError = (error) => errors.push(error.message);
  await db.work({ worked, unused: worked }, { concurrency: 2, visibility: 0.9, signal: stop.signal, onError });
  assert.deepEqual(await states(queue, ids), [undefined, 'dead 1', 'ready 0']);
  await db.work({ worked: (job) => job.ack() }, { concurrency: 2, wait: 0, onError });
  assert.deepEqual([errors, (await queue.info()).depth], [['no'], 0]);
  await rejection(db.work({ worked, 'a{b': worked }), krita.RequestError);
});

test('every call on a queue checks its options', async () => {
  const typo = { timeuot: 1 };
  const queue = db.queue('checked');
  const [id, job] = [await queue.send(''), await one(queue)];
  for (const call of [
    () => job.ack(typo),
    () => job.deadLetter('', typo),
    () => job.extend(1, typo),
    () => queue.ackMany([job], typo),
    () => queue.info(typo),
    () => queue.configure({}, typo),
    () => queue.get(id, typo),
    () => queue.cancel(id, typo),
    () => queue.reschedule(id, { delay: 0, ...typo }),
    () => db.listQueues(typo),
    () => db.work({ checked: () => 0 }, typo),
  ]) {
    assert.match((await rejection(call(), TypeError)).message, /no option timeuot/);
  }
});

test('the IDs of duplicates stand for one job, also within a transaction', async () => {
  const queue = db.queue('aliases');
  const ids = await queue.sendMany(range(3).map((body) => ({ body, deduplicationId: 'x' })));
  assert.equal((await queue.get(ids[2])).id, ids[0]);
  const canceled = await db.transact((t) => Promise.all(ids.map((id) => queue.within(t).cancel(id))));
  assert.deepEqual(canceled.toSorted(), [false, false, true]);
  assert.equal((await queue.info()).depth, 0);
});

test('a worker repeats its ack and its nack during an outage', async () => {
  let downUntil = 0;
  const intercept = (_, __, send) => (Date.now() < downUntil ? Promise.reject(new Error('down')) : send());
  const queue = db.queue('outage');
  await queue.configure({ maxAttempts: 1 });
  const ids = await queue.sendMany(bodies(2));
  const stop = new AbortController();
  const outage = (job) => {
    downUntil = Date.now() + 2500;
    stop.abort();
    assert.equal(job.json(), 0);
  };
  const options = { concurrency: 2, signal: stop.signal, onError: () => {} };
  await intercepted(node, intercept, { timeout: 1 }).work({ outage }, options);
  assert.deepEqual(await states(queue, ids), [undefined, 'dead 1']);
});

test('a lost job aborts its signal, and its group waits for its handler', async () => {
  const queue = db.queue('lost');
  const events = [];
  await queue.send('first', { group: 'g' });
  const lost = async (job) => {
    if (job.text() === 'first') {
      await queue.purge();
      await queue.send('second', { group: 'g' });
      await until(async () => job.signal.aborted && (await queue.info()).inFlight === 1);
    }
    events.push([job.text(), job.signal.reason instanceof krita.JobLost]);
  };
  await db.work({ lost }, { concurrency: 2, visibility: 3, wait: 0, onError: () => {} });
  assert.deepEqual(events.flat(), ['first', true, 'second', false]);
});

test('a worker with a wait serves all its queues until it resolves', async () => {
  const done = [];
  await db.queue('steps').send('');
  const steps = async () => {
    await db.queue('followups').send('during');
    await until(() => done.length === 1);
    await db.queue('followups').send('after');
  };
  await db.work({ steps, followups: (job) => done.push(job.text()) }, { wait: 0 });
  assert.deepEqual(done, ['during', 'after']);
});

test('a handler that has ended its claim can wait for the next job of its group', async () => {
  const queue = db.queue('handover');
  for (const end of [
    (job) => job.ack(),
    (job) => job.deadLetter(),
    (job) => queue.ackMany([job]),
    (job) => db.transact((t) => job.within(t).ack()),
  ]) {
    const ended = [];
    await queue.sendMany(['first', 'second'].map((body) => ({ body, group: 'g' })));
    const handover = async (job) => {
      if (job.text() === 'first') {
        await end(job);
        await until(() => ended.length === 1);
      }
      ended.push(job.text());
    };
    await db.work({ handover }, { concurrency: 2, wait: 0 });
    assert.deepEqual(ended, ['second', 'first']);
  }
});

test('an ack that did not commit does not hide the loss of its job', async () => {
  const queue = db.queue('uncommitted');
  let reason;
  await queue.send('job');
  const uncommitted = async (job) => {
    for (const fail of [() => assert.fail(), (t) => t.add('uncommitted-balance', -1, { atLeast: 0 })]) {
      await assert.rejects(db.transact((t) => (job.within(t).ack(), fail(t))));
    }
    await queue.purge();
    await until(() => job.signal.aborted);
    reason = job.signal.reason;
  };
  await db.work({ uncommitted }, { visibility: 3, wait: 0, onError: () => {} });
  assert.ok(reason instanceof krita.JobLost);
});
