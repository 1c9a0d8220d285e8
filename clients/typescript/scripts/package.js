// Completes the compiler's output in dist/: bundles the YAML parser, and adds a CommonJS copy in dist/cjs.
//
// The copy is for loaders that cannot require an ES module, such as Jest's. package.json gives the ES modules to all
// others, so that a program has one set of error classes however it loads the package.

import { copyFileSync, readFileSync, readdirSync, rmSync, writeFileSync } from 'node:fs';
import { fileURLToPath } from 'node:url';

import { build } from 'esbuild';

const PACKAGE = fileURLToPath(new URL('..', import.meta.url));
const DIST = `${PACKAGE}dist`;

await build({
  absWorkingDir: PACKAGE,
  entryPoints: ['src/node/yaml.ts'],
  outfile: `${DIST}/node/yaml.js`,
  bundle: true,
  platform: 'neutral',
  banner: { js: `/*! yaml\n${readFileSync(`${PACKAGE}node_modules/yaml/LICENSE`, 'utf8')}*/` },
});

rmSync(`${DIST}/cjs`, { recursive: true, force: true });
const files = readdirSync(DIST, { recursive: true });
await build({
  entryPoints: files.filter((file) => file.endsWith('.js')).map((file) => `${DIST}/${file}`),
  outdir: `${DIST}/cjs`,
  format: 'cjs',
  supported: { 'dynamic-import': false },
});
for (const file of files) if (file.endsWith('.d.ts')) copyFileSync(`${DIST}/${file}`, `${DIST}/cjs/${file}`);
writeFileSync(`${DIST}/cjs/package.json`, '{ "type": "commonjs" }\n');
