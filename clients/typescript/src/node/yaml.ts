// scripts/package.js replaces this module with the library's ES build. Node.js would load its CommonJS build, whose
// `require` calls fail in an ES bundle.

/** @internal */
export { parse } from 'yaml';
