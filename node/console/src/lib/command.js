// Writes the command line that is equivalent to an action, quoted so that it is safe to paste into a shell.

import { fromText, hexByte, parseKey, toBase64, toText } from './bytes.js';
import { InputError } from './errors.js';

/** @typedef {import('./bytes.js').Bytes} Bytes */
/** @typedef {string | number | Bytes} Word */
/** An option with a value, a switch, or nothing. @typedef {[string, Word] | [string] | null | false} Option */

/** Longer values are read from a file. */
const INLINE_VALUE_BYTES_MAX = 1024;

/** Quotes one word. Invisible characters need the `$'...'` form of bash and zsh. @param {Word} word */
export function quote(word) {
  const bytes = bytesOf(word);
  const text = visibleText(bytes);
  if (text === null) {
    const isPlain = (/** @type {number} */ byte) => /[\w /:.-]/.test(String.fromCharCode(byte));
    return `$'${Array.from(bytes, (byte) => (isPlain(byte) ? String.fromCharCode(byte) : `\\x${hexByte(byte)}`)).join('')}'`;
  }
  return /^[\w@%+:,./-][\w@%+:,./=-]*$/.test(text) ? text : `'${text.replaceAll("'", "'\\''")}'`;
}

/**
 * Returns null if a word is binary: the programs take only UTF-8 without zero bytes.
 * @param {string} program The program and its subcommands. @param {Word[]} operands @param {Option[]} [options]
 */
export function command(program, operands, options = []) {
  const present = options.filter((option) => Array.isArray(option));
  if ([...operands, ...present.flat()].some(isBinary)) return null;
  const flags = present.map(([name, value]) => {
    if (value === undefined) return `--${name}`;
    return `--${name}${looksLikeOption(value) ? '=' : ' '}${quote(value)}`;
  });
  const words = operands.map(quote);
  return [program, ...(operands.some(looksLikeOption) ? [...flags, '--', ...words] : [...words, ...flags])].join(' ');
}

/** How a command line or a form spells the empty prefix. */
export const ALL_KEYS = ':all:';

/** @param {Bytes} prefix @returns {Word} */
export const prefixWord = (prefix) => (prefix.length === 0 ? ALL_KEYS : prefix);

/** Parses the prefix of a form that changes something. A blank field must not mean all keys. @param {string} text */
export function parsePrefix(text) {
  if (text === '') throw new InputError(`Enter a key prefix, or ${ALL_KEYS} for all keys.`);
  return parseKey(text === ALL_KEYS ? '' : text);
}

/**
 * A `kritaclient` command whose first operand is a key or a prefix.
 * @param {string} verb @param {Bytes} key @param {Option[]} [options] @param {Word[]} [operands]
 */
export function keyCommand(verb, key, options = [], operands = []) {
  const program = `kritaclient ${verb}`;
  if (visibleText(key) !== null) return command(program, [prefixWord(key), ...operands], options);
  return command(program, [toBase64(key), ...operands], [['base64'], ...options]);
}

/** @param {Bytes} key @param {Bytes} value @param {Option[]} options */
export function putCommand(key, value, options) {
  if (value.length > INLINE_VALUE_BYTES_MAX) return keyCommand('put', key, [['file', 'VALUE_FILE'], ...options]);
  // The operand `-` stands for standard input.
  if (!isBinary(value) && toText(value) !== '-') return keyCommand('put', key, options, [value]);
  return `echo ${toBase64(value)} | base64 -d | ${keyCommand('put', key, options, ['-'])}`;
}

/** @param {string} queue @param {Bytes} payload @param {Option[]} options */
export function sendCommand(queue, payload, options) {
  const program = 'kritaclient queue send';
  const isInline = payload.length <= INLINE_VALUE_BYTES_MAX && !isBinary(payload) && toText(payload) !== '-';
  if (isInline) return command(program, [queue, payload], options);
  return command(program, [queue], [['file', 'PAYLOAD_FILE'], ...options]);
}

/** @param {Word} word */
const bytesOf = (word) => (word instanceof Uint8Array ? word : fromText(String(word)));

/** @param {Word} word */
const isBinary = (word) => toText(bytesOf(word))?.includes('\0') ?? true;

/** @param {Word} word */
const looksLikeOption = (word) => bytesOf(word)[0] === 0x2d && bytesOf(word).length > 1;

/** @param {Bytes} bytes */
function visibleText(bytes) {
  const text = toText(bytes);
  return text === null || /(?! )[\p{C}\p{Z}]/u.test(text) ? null : text;
}
