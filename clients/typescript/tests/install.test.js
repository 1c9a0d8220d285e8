// Installs the package outside the checkout, and runs the transfer of its README.

import assert from 'node:assert/strict';
import { cpSync, mkdirSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { test } from 'node:test';

import { CLEAN_ENVIRONMENT, LONG, PACKAGE, announced, blocks, run, startNode } from './support.js';

const README = `${PACKAGE}/README.md`;

/** Runs a script in a new project, and then the README's example. */
async function installAndTransfer(t, script) {
  const root = mkdtempSync(`${tmpdir()}/krita-typescript-`);
  t.after(() => rmSync(root, { recursive: true, force: true }));
  const cwd = `${root}/project`;
  mkdirSync(cwd);
  writeFileSync(`${cwd}/package.json`, '{}');
  const env = { ...CLEAN_ENVIRONMENT, npm_config_audit: 'false', npm_config_prefer_offline: 'true' };
  await run('bash', ['-ec', script(root)], { cwd, env });
  const node = await startNode();
  const [example] = blocks(README, 'js');
  writeFileSync(`${cwd}/transfer.mjs`, example);
  const { stdout } = await run(process.execPath, ['transfer.mjs'], { cwd, env: { ...env, ...node.environment } });
  assert.equal(stdout, announced(example));
}

test("the repository's manifest mirrors the package's", () => {
  const own = JSON.parse(readFileSync(`${PACKAGE}/package.json`, 'utf8'));
  const root = JSON.parse(readFileSync(`${PACKAGE}/../../package.json`, 'utf8').replaceAll('clients/typescript/', ''));
  // The order of export conditions matters, so compare them as text.
  for (const field of ['name', 'version', 'engines', 'exports', 'types', 'dependencies'])
    assert.equal(JSON.stringify(root[field]), JSON.stringify(own[field]), field);
});

// The package is already built, and other tests are reading it.
test('from the tarball', LONG, (t) =>
  installAndTransfer(t, () => `npm install "./$(npm pack --silent --ignore-scripts '${PACKAGE}')"`),
);

test("from a git URL, by the README's instructions", LONG, (t) =>
  installAndTransfer(t, (root) => {
    const filter = (path) => !/^\/?(node_modules|dist|build)$/.test(path.slice(PACKAGE.length));
    cpSync(PACKAGE, `${root}/origin/clients/typescript`, { recursive: true, filter });
    cpSync(`${PACKAGE}/../../package.json`, `${root}/origin/package.json`);
    const commit = 'git init -q && git add . && git -c user.name=test -c user.email=test@localhost commit -qm test';
    return `(cd ../origin && ${commit})\n${blocks(README, 'sh')[0].replace('URL', `file://${root}/origin`)}`;
  }),
);
