// Runs calls from tests/tests/processes/mistakes.yaml, and prints their error messages as a JSON array.

import { runInNewContext } from 'node:vm';

import { Increment, Krita, type Transaction } from 'kritaclient';

function parse(json: unknown): unknown {
  if (Number.isInteger((json as { n: unknown }).n)) return json;
  throw new Error('n must be an integer');
}

async function helper(t: Transaction): Promise<void> {
  t.put('copy', String(await t.get('doc/1')));
}

/** Returns a transaction function that writes, and does not await `call`. */
const forgetting = (call: (t: Transaction) => Promise<unknown>) => (t: Transaction) => {
  t.put('count', '0');
  call(t).catch(() => undefined);
};

await using db = new Krita();
const scope = { db, view: db.typed('doc/', { parse }), Increment, helper, forgetting };
const errors = [];
for (const call of process.argv.slice(2)) {
  try {
    await runInNewContext(call, scope);
    errors.push('');
  } catch (error) {
    errors.push(String(error));
  }
}
console.log(JSON.stringify(errors));
