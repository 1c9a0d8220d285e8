// The choice of a node by hints and by turns, and of a transaction's coordinator.

import assert from 'node:assert/strict';
import { test } from 'node:test';
import { setImmediate as nextTurn } from 'node:timers/promises';

import { PACKAGE, range } from './support.js';

const { clock } = await import(`${PACKAGE}dist/clock.js`);
const { coordinatorKey } = await import(`${PACKAGE}dist/coordinator.js`);
const { Routes } = await import(`${PACKAGE}dist/routes.js`);

const hash = () => '0123456789abcde5';

test('requests spread again after a rolling restart', async (t) => {
  let now = 0;
  t.mock.method(clock, 'now', () => now);
  const routes = new Routes(
    async () => hash,
    async (node) => node !== 'hidden',
  );
  const choices = async () => (
    await nextTurn(),
    range(6)
      .map(() => routes.next())
      .sort()
      .join('')
  );
  routes.learnMembers(['a', 'b', 'c', 'hidden']);
  for (const node of 'abc') {
    assert.equal(await choices(), 'aabbcc');
    routes.drop(node);
    assert.ok(!(await choices()).includes(node));
    now += 5000;
    await choices();
  }
  assert.equal(await choices(), 'aabbcc');
});

test('a job is coordinated at its partition, unless it can follow another write', () => {
  const job = (fields) => ({ key: 'q/', job: { queue: 'q', ...fields } });
  for (const [operations, expected] of [
    [[job({ group: 'g' })], 'q/{01234567.5}/'],
    [[job({ receipt: '3-0a-7' })], 'q/{01234567.3}/'],
    [[job({ receipt: '3-0a-20000000000007' })], 'q/{~3}'],
    [[job({}), { key: 'order' }], 'order'],
  ]) {
    assert.equal(coordinatorKey(operations, hash), expected);
  }
});
