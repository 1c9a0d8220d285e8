// A program for what the TypeScript client gained in release 59a6f54. Do not edit it. It needs an empty cluster.

import assert from 'node:assert/strict';
import { mkdtempSync, rmSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';

import { AccessError, AlreadyApplied, type IdempotencyKey, Increment, type Job, Krita } from 'kritaclient';

async function idempotencyKeys(db: Krita): Promise<void> {
  assert.equal(await db.wasApplied('refund-1'), false);
  await db.transact((t) => t.add('refunded', 30), { idempotencyKey: 'refund-1' });
  await assert.rejects(
    db.transact((t) => t.add('refunded', 30), { idempotencyKey: 'refund-1' }),
    AlreadyApplied,
  );
  assert.equal((await db.get('refunded'))?.number(), 30);
  assert.ok(await db.get('~idempotency/refund-1'));

  const idempotencyKey: IdempotencyKey = { key: 'refund-2', prefix: 'once/', ttl: 3_600 };
  await db.put('refund/2', 'paid', { idempotencyKey });
  await assert.rejects(db.put('refund/2', 'paid', { idempotencyKey }), AlreadyApplied);
  assert.deepEqual([await db.wasApplied(idempotencyKey), await db.wasApplied('refund-2')], [true, false]);
}

async function unvalidatedReads(db: Krita): Promise<void> {
  await db.put('rate/tax', '7');
  const rate = await db.transact(async (t) => {
    assert.deepEqual(await t.getManyUnvalidated(['rate/none']), [undefined]);
    const entry = await t.getUnvalidated('rate/tax');
    await db.put('rate/tax', '8'); // This write does not make the transaction run again.
    t.put('taxed', 'yes');
    return entry?.number();
  });
  assert.equal(rate, 7);
}

async function batch(db: Krita): Promise<void> {
  await db.putMany({ '{cafe}/next': '1', '{cafe}/tea': '{"left": 9}' });
  const [absent, locked, orders] = await db.transact((t) =>
    Promise.all([
      t.getUnvalidated('{cafe}/none'),
      t.get('{cafe}/next', { forUpdate: true }),
      t.scan('{cafe}/order/', { keysOnly: true }),
      t.patch('{cafe}/tea', { left: new Increment(-1, { atLeast: 0 }) }),
    ]),
  );
  assert.deepEqual([absent, locked?.number(), orders], [undefined, 1, []]);
  assert.deepEqual((await db.get('{cafe}/tea'))?.json(), { left: 8 });
}

async function worker(db: Krita): Promise<void> {
  await db.queue<string>('parcels').send('lamp');
  const lost: boolean[] = [];
  await db.work({ parcels: (job: Job<string>) => void lost.push(job.signal.aborted) }, { wait: 0 });
  assert.deepEqual(lost, [false]);
}

async function tokens(db: Krita): Promise<void> {
  const jwt = { issuer: 'https://issuer.example', claims: { sub: 'payments' }, manageTokens: false };
  assert.equal(await db.admin.createToken('payments', { monitor: true, jwt }), '');
  await db.admin.createToken('journal', { create: ['journal/'], lifetime: 60 });
  const secret = await db.admin.rotateToken('journal', { lifetime: 3_600 });
  await using withCallback = new Krita({ tokenCallback: () => secret, timeout: 60 });
  await withCallback.put('journal/1', 'opened', { ifVersion: 0 });

  const directory = mkdtempSync(join(tmpdir(), 'krita-'));
  const tokenFile = join(directory, 'token');
  writeFileSync(tokenFile, secret);
  await using withFile = new Krita({ tokenFile, timeout: 60 });
  await assert.rejects(
    withFile.put('journal/1', 'changed'),
    (error) => error instanceof AccessError && !error.readOnly && !error.partlyApplied,
  );
  rmSync(directory, { recursive: true });
}

await using shared = new Krita({ timeout: 60, strict: true });
for (const part of [idempotencyKeys, unvalidatedReads, batch, worker, tokens]) await part(shared);
console.log('finished');
