// A program for what the TypeScript client gained in release 0ab8f97. Do not edit it. It needs an empty cluster.

import assert from 'node:assert/strict';

import { type Job, Krita, UniqueViolation } from 'kritaclient';

async function uniquePerTag(db: Krita): Promise<void> {
  await db.indexes.create('by_name', { prefix: 'card/', field: 'name', unique: true, perTag: true });
  await db.indexes.wait('by_name', { timeout: 60 });
  assert.equal((await db.indexes.get('by_name'))?.perTag, true);
  await db.putJson('card/{ann}/1', { name: 'work' });
  await db.putJson('card/{bob}/1', { name: 'work' });
  await assert.rejects(db.putJson('card/{ann}/2', { name: 'work' }), UniqueViolation);
}

async function scheduledJobs(db: Krita): Promise<void> {
  const reminders = db.queue<{ order: number }>('reminders');
  const id = await reminders.send({ order: 7 }, { at: new Date(Date.now() + 3_600_000) });
  assert.equal(await reminders.reschedule(id, { delay: 7_200 }), true);
  assert.equal((await reminders.get(id))?.state, 'delayed');
  assert.equal(await db.transact((t) => reminders.within(t).cancel(id)), true);
  assert.deepEqual([await reminders.get(id), await reminders.cancel(id)], [undefined, false]);
}

async function worker(db: Krita): Promise<void> {
  await db.queue<{ order: number }>('invoices').send({ order: 7 });
  const invoices = async (job: Job<{ order: number }>): Promise<void> => {
    await db.add('invoiced', job.json().order);
  };
  await db.work({ invoices }, { concurrency: 2, wait: 0 });
  assert.equal((await db.get('invoiced'))?.number(), 7);
}

await using shared = new Krita({ timeout: 60, strict: true });
for (const part of [uniquePerTag, scheduledJobs, worker]) await part(shared);
console.log('finished');
