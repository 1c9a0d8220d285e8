// Compiles one TypeScript program and a private copy of the client into build/NAME, and prints the program's path.
// Tests use it, because other tests rewrite dist/ at the same time. `npm run check` checks the types.

import { createHash } from 'node:crypto';
import { copyFileSync, existsSync, mkdirSync, readFileSync, readdirSync } from 'node:fs';
import { renameSync, rmSync, writeFileSync } from 'node:fs';
import { basename, dirname, join } from 'node:path';
import { fileURLToPath } from 'node:url';

import ts from 'typescript';

const compilerOptions = { target: 'es2022', module: 'es2022', verbatimModuleSyntax: true };

/** Every program needs the same client, so the results are cached by content. */
function compile(source, output) {
  const text = readFileSync(source, 'utf8');
  const input = JSON.stringify([ts.version, compilerOptions, text]);
  const cached = join(root, 'build/cache', createHash('sha256').update(input).digest('hex'));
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

rmSync(stage, { recursive: true, force: true });
for (const file of readdirSync(join(root, 'src'), { recursive: true })) {
  if (file.endsWith('.ts')) compile(join(root, 'src', file), join(client, 'dist', file.replace(/ts$/, 'js')));
}
copyFileSync(join(root, 'package.json'), join(client, 'package.json'));
writeFileSync(join(stage, 'package.json'), '{ "type": "module" }\n');
compile(program, join(stage, 'main.js'));
console.log(join(stage, 'main.js'));
