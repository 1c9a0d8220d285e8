// Compiles the TypeScript examples of the manual with strict types, and runs them in order on one node.

import assert from 'node:assert/strict';
import { mkdirSync, readFileSync, readdirSync, rmSync, writeFileSync } from 'node:fs';
import { test } from 'node:test';

import { CLEAN_ENVIRONMENT, MANUAL, PACKAGE, announced, blocks, run, startNode } from './support.js';

test("the guide's examples print the documented output", async () => {
  const pages = readdirSync(`${MANUAL}/docs/develop`)
    .sort()
    .map((name) => `${MANUAL}/docs/develop/${name}`)
    .filter((path) => readFileSync(path, 'utf8').includes('```ts\n'));
  assert.ok(pages.length > 0, 'the manual has no TypeScript example');
  const examples = [...pages, `${MANUAL}/tests/examples.md`].flatMap((path) => blocks(path, 'ts'));
  const folder = `${PACKAGE}/build/guide`;
  rmSync(folder, { recursive: true, force: true });
  mkdirSync(folder, { recursive: true });
  examples.forEach((code, index) => writeFileSync(`${folder}/${index}.ts`, code));
  // The package's declarations are checked too, and must not need the types of Node.js.
  const compilerOptions = {
    strict: true,
    exactOptionalPropertyTypes: true,
    target: 'es2022',
    module: 'nodenext',
    types: [],
    skipDefaultLibCheck: true,
    rootDir: '.',
  };
  writeFileSync(`${folder}/tsconfig.json`, JSON.stringify({ compilerOptions }));
  await run(`${PACKAGE}/node_modules/.bin/tsc`, ['-p', folder]).catch(({ stdout }) => assert.fail(stdout));

  const env = { ...CLEAN_ENVIRONMENT, ...(await startNode()).environment };
  const imports = examples.map((_, index) => `await import('./${index}.js'); console.log('--- ${index}');\n`);
  writeFileSync(`${folder}/all.js`, imports.join(''));
  const { stdout } = await run(process.execPath, [`${folder}/all.js`], { env, timeout: 60_000 });
  assert.equal(stdout, examples.map((code, index) => `${announced(code)}--- ${index}\n`).join(''));
});
