// The lint rules of the client, its scripts and its tests.

import js from '@eslint/js';
import globals from 'globals';
import typescript from 'typescript-eslint';

/** Tests replace these globals, so the client uses src/clock.ts. */
const FAKEABLE = ['setTimeout', 'clearTimeout', 'setInterval', 'queueMicrotask', 'performance'];

export default typescript.config(
  { ignores: ['dist', 'build'] },
  js.configs.recommended,
  { rules: { eqeqeq: 'error', 'no-var': 'error', 'prefer-const': 'error', 'max-lines': ['error', 600] } },
  { files: ['**/*.js'], languageOptions: { globals: globals.node } },
  { files: ['src/**/*.ts'], extends: [typescript.configs.recommended], rules: { 'no-console': 'error' } },
  {
    files: ['src/**/*.ts'],
    extends: [typescript.configs.recommendedTypeCheckedOnly],
    languageOptions: { parserOptions: { project: 'tsconfig.json', tsconfigRootDir: import.meta.dirname } },
    rules: {
      // Only `arguments` tells an `undefined` that the caller has passed from an omitted argument.
      'prefer-rest-params': 'off',
      // The reason of an AbortSignal can be any value, and is passed on as it is.
      '@typescript-eslint/prefer-promise-reject-errors': 'off',
      '@typescript-eslint/switch-exhaustiveness-check': ['error', { considerDefaultExhaustiveForUnions: true }],
    },
  },
  {
    // These modules also run in browsers.
    files: ['src/*.ts'],
    rules: {
      'no-restricted-imports': ['error', { patterns: [{ regex: '^(?!\\./[a-z]+\\.js$)' }] }],
      'no-restricted-globals': ['error', 'Buffer', 'process', 'setImmediate', 'require', ...FAKEABLE],
    },
  },
  { files: ['src/clock.ts'], rules: { 'no-restricted-globals': 'off' } },
  {
    files: ['tests/*.ts', 'examples/**/*.ts'],
    extends: [typescript.configs.recommendedTypeChecked],
    languageOptions: { parserOptions: { project: 'tsconfig.programs.json', tsconfigRootDir: import.meta.dirname } },
  },
  { files: ['src/wire.ts'], rules: { 'max-lines': 'off' } },
);
