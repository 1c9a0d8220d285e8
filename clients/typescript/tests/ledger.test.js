// Compiles the program of the ledger guide with strict types, and runs it with the guide's token on a new node.

import assert from 'node:assert/strict';
import { mkdirSync, rmSync, writeFileSync } from 'node:fs';
import { dirname } from 'node:path';
import { test } from 'node:test';

import { CLEAN_ENVIRONMENT, MANUAL, PACKAGE, blocks, fetchOf, run, startNode } from './support.js';

const guide = (mark) => blocks(`${MANUAL}/docs/develop/ledger.md`, mark).join('');

/** Follows the guide's main program, which has paid 700 of Ann's 1,000. */
const REPEATS = `
for (const account of ['{cy}/cash', '{ann}/jar']) await db.putJson('ledger/account/' + account, true);
const pay = (id: string, amount: number) => transfer({ id, source: '{ann}/cash', target: '{cy}/cash', amount });
console.log(...new Set(await Promise.all([1, 2, 3, 4, 5, 6].map(() => pay('a', 200)))));
await transfer({ id: 'more', source: '{ann}/external', target: '{ann}/cash', amount: 100_000 });
console.log(await transfer({ id: 't3', ...toBob, amount: 700 }), (await statement('{cy}/cash')).length);
const malformed = [
  ...['', 'a/b', 'n'.repeat(65), undefined!].map((id) => ({ id })),
  ...['{cy}/cash/external', '{cy/x}/external'].map((source) => ({ source })),
  ...['fees', '{di}/cash/x', '{dé}/cash', '{di}/cash\\n'].map((target) => ({ target })),
];
console.log(...new Set(await Promise.all(malformed.map((it) => transfer({ id: 'n', ...toBob, amount: 5, ...it })))));
`;

const IN_A_TAG = `
for (let id = 0; id < 200; id++) await transfer({ id: \`\${id}\`, source: '{ann}/cash', target: '{ann}/jar', amount: 100 });
`;

test("the guide's ledger pays once, with one log entry inside a tag", async () => {
  const folder = `${PACKAGE}/build/ledger`;
  rmSync(folder, { recursive: true, force: true });
  mkdirSync(folder, { recursive: true });
  const program = guide('ts ledger');
  writeFileSync(`${folder}/ledger.mts`, program + REPEATS);
  writeFileSync(`${folder}/tag.mts`, program.slice(0, program.indexOf('function deliver')) + IN_A_TAG);
  const compilerOptions = { strict: true, target: 'es2022', module: 'nodenext', types: [], rootDir: '.' };
  writeFileSync(`${folder}/tsconfig.json`, JSON.stringify({ compilerOptions }));
  await run(`${PACKAGE}/node_modules/.bin/tsc`, ['-p', folder]).catch(({ stdout }) => assert.fail(stdout));

  const node = await startNode();
  const { KRITAD, PATH } = process.env;
  const env = { ...CLEAN_ENVIRONMENT, ...node.environment, PATH: KRITAD ? `${dirname(KRITAD)}:${PATH}` : PATH };
  const token = await run('sh', ['-ec', `${guide('sh')}printenv KRITA_TOKEN`], { env, cwd: folder });
  env.KRITA_TOKEN = token.stdout.trim();
  const execute = (name) => run(process.execPath, [`${folder}/${name}`], { env, timeout: 120_000 });

  // The webhooks arrive in either order.
  const { stdout } = await execute('ledger.mjs');
  assert.deepEqual(stdout.split('\n').sort(), `${guide('text')}paid\ndeclined 1\ninvalid\n`.split('\n').sort());

  const { KRITA_HOST, KRITA_PORT, KRITA_TOKEN } = node.environment;
  async function entries() {
    const headers = { authorization: `Bearer ${KRITA_TOKEN}` };
    const metrics = await (await fetchOf(node)(`https://${KRITA_HOST}:${KRITA_PORT}/metrics`, { headers })).text();
    const series = [...metrics.matchAll(/krita_core_work_total\{.*kind="entry".* (\d+)/g)];
    return series.reduce((sum, [, count]) => sum + Number(count), 0);
  }
  const before = await entries();
  await execute('tag.mjs');
  const used = (await entries()) - before;
  // The margin covers the node's own entries.
  assert.ok(used >= 200 && used <= 240, `200 transfers took ${used} log entries`);
});
