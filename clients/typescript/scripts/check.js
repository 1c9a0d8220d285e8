// Builds dist/, and checks the types, lints and format of the package and of the programs that use it. It is one
// process, so that ESLint uses the compiler's results instead of compiling everything again. package.json turns
// V8's optimizer off, because it costs more than it saves in so short a run.

import { spawnSync } from 'node:child_process';
import { fileURLToPath } from 'node:url';

import { ESLint } from 'eslint';
import ts from 'typescript';

const PACKAGE = fileURLToPath(new URL('..', import.meta.url));
const REPOSITORY = fileURLToPath(new URL('../../..', import.meta.url));

/** The programs outside the package, relative to the repository. */
const PROGRAMS = ['examples/shop/typescript/shop.ts'];

/** The parsed files by name. The projects share the large declarations of the DOM and of Node.js. */
const sources = new Map();

/** Does what `tsc -p` does, and returns the program. */
function compile(project) {
  const onUnRecoverableConfigFileDiagnostic = ({ messageText }) => {
    throw new Error(ts.flattenDiagnosticMessageText(messageText, '\n'));
  };
  const system = { ...ts.sys, onUnRecoverableConfigFileDiagnostic };
  const { options, fileNames, errors } = ts.getParsedCommandLineOfConfigFile(PACKAGE + project, {}, system);
  const host = { ...ts.createCompilerHost(options), jsDocParsingMode: ts.JSDocParsingMode.ParseForTypeErrors };
  const parse = host.getSourceFile;
  host.getSourceFile = (name, ...rest) => sources.get(name) ?? sources.set(name, parse(name, ...rest)).get(name);
  const program = ts.createProgram({ rootNames: fileNames, options, host });
  const problems = [
    ...errors,
    ...program.getOptionsDiagnostics(),
    ...program.getSyntacticDiagnostics(),
    ...program.getGlobalDiagnostics(),
    ...program.getSemanticDiagnostics(),
    ...program.emit().diagnostics,
  ];
  process.stdout.write(ts.formatDiagnostics(problems, host));
  if (problems.length > 0) process.exitCode = 1;
  return program;
}

async function lint(cwd, patterns, programs) {
  const overrideConfig = { files: ['**/*.ts'], languageOptions: { parserOptions: { programs, project: false } } };
  const eslint = new ESLint({ cwd, overrideConfigFile: `${PACKAGE}eslint.config.js`, overrideConfig });
  const results = await eslint.lintFiles(patterns);
  process.stdout.write(await (await eslint.loadFormatter()).format(results));
  if (results.some(({ messages }) => messages.length > 0)) process.exitCode = 1;
}

// The second project reads the declarations that the first one writes.
const programs = [compile('tsconfig.json'), compile('tsconfig.programs.json')];
await import('./package.js');
await lint(PACKAGE, ['.'], programs);
await lint(REPOSITORY, PROGRAMS, programs);

const paths = ['.', ...PROGRAMS.map((path) => REPOSITORY + path)];
const prettier = spawnSync(`${PACKAGE}node_modules/.bin/prettier`, ['--check', '--cache', ...paths], {
  cwd: PACKAGE,
  stdio: 'inherit',
});
if (prettier.status !== 0) process.exitCode = 1;
