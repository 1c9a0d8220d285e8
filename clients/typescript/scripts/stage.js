// Compiles one TypeScript program and a private copy of the client into build/NAME, and prints the program's path.
// Tests use it, because other tests rewrite dist/ at the same time. `npm run check` checks the types.

import { createHash } from 'node:crypto';
import { copyFileSync, existsSync, mkdirSync, readFileSync, readdirSync } from 'node:fs';
import { renameSync, rmSync, writeFileSync } from 'node:fs';
import { basename, dirname, join } from 'node:path';
import { fileURLToPath } from 'node:url';

import ts from 'typescript';

const compilerOptions = { target: 'es2022', module: 'es2022', verbatimModuleSyntax: true };

function digest(value) {
  return createHash('sha256').update(JSON.stringify(value)).digest('hex');
}

/** Every program needs the same client, so the results are cached by content. */
function compile(source, output) {
  const text = readFileSync(source, 'utf8');
  const cached = join(root, 'build/cache', digest([ts.version, compilerOptions, text]));
  if (!existsSync(cached)) {
    // Another test may read the cache at any time.
    const partial = `${cached}.${process.pid}`;
    mkdirSync(dirname(cached), { recursive: true });
    writeFileSync(partial, ts.transpile(text, compilerOptions));
    renameSync(partial, cached);
  }
  mkdirSync(dirname(output), { recursive: true });
  copyFileSync(cached, output);
}

const program = process.argv[2];
const root = fileURLToPath(new URL('..', import.meta.url));
const stage = join(root, 'build', basename(program, '.ts'));
const client = join(stage, 'node_modules/kritaclient');

const sources = readdirSync(join(root, 'src'), { recursive: true }).filter((file) => file.endsWith('.ts'));
const inputs = [fileURLToPath(import.meta.url), program, join(root, 'package.json')];
const texts = [...inputs, ...sources.map((file) => join(root, 'src', file))].map((file) => readFileSync(file, 'utf8'));
const stamp = join(stage, digest([ts.version, sources, texts]));

// Another test may be running this program, so a current directory must stay as it is. The caller holds a lock.
if (!existsSync(stamp)) {
  rmSync(stage, { recursive: true, force: true });
  for (const file of sources) compile(join(root, 'src', file), join(client, 'dist', file.replace(/ts$/, 'js')));
  copyFileSync(join(root, 'package.json'), join(client, 'package.json'));
  writeFileSync(join(stage, 'package.json'), '{ "type": "module" }\n');
  compile(program, join(stage, 'main.js'));
  writeFileSync(stamp, '');
}
console.log(join(stage, 'main.js'));
