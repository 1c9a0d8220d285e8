// Keys and values are bytes. This module converts them to and from the forms that the page and the API use.

import { InputError } from './errors.js';

/** @typedef {Uint8Array<ArrayBuffer>} Bytes */

const encoder = new TextEncoder();
const decoder = new TextDecoder('utf-8', { fatal: true, ignoreBOM: true });

/** Characters that are invisible or reorder text, and a backslash that would be read as an escape. */
const AMBIGUOUS = /(?! )[\p{C}\p{Z}]|^ | $|\\(?=x[0-9a-fA-F]{2})/gu;

/** @param {string} text @returns {Bytes} */
export const fromText = (text) => encoder.encode(text);

/** Returns null if the bytes are not UTF-8. @param {Bytes} bytes */
export function toText(bytes) {
  try {
    return decoder.decode(bytes);
  } catch {
    return null;
  }
}

/** @param {string} base64 @returns {Bytes} */
export const fromBase64 = (base64) => Uint8Array.fromBase64(base64);

/** @param {Bytes} bytes */
export const toBase64 = (bytes) => bytes.toBase64();

/** @param {Bytes} bytes */
export const toBase64Url = (bytes) => bytes.toBase64({ alphabet: 'base64url', omitPadding: true });

/** @param {number} byte */
export const hexByte = (byte) => byte.toString(16).padStart(2, '0');

/** Returns pairs of hexadecimal digits, 16 to a line. @param {Bytes} bytes */
export function toHex(bytes) {
  return Array.from(bytes, (byte, index) => hexByte(byte) + (index % 16 === 15 ? '\n' : ' '))
    .join('')
    .trimEnd();
}

/** Ignores white space. @param {string} text @returns {Bytes} */
export function fromHex(text) {
  const digits = text.replace(/\s/g, '');
  if (/[^0-9a-f]/i.test(digits) || digits.length % 2 !== 0) {
    throw new InputError('The value must be pairs of hexadecimal digits, such as 00 ff.');
  }
  return Uint8Array.from(digits.match(/../g) ?? [], (pair) => parseInt(pair, 16));
}

/**
 * Returns the form in which keys are shown, typed and linked: text, with `\xNN` for each byte that is not UTF-8 or
 * would be invisible. `parseKey` is its exact inverse.
 * @param {Bytes} bytes
 */
export function showKey(bytes) {
  const escape = (/** @type {number} */ byte) => `\\x${hexByte(byte)}`;
  const text = toText(bytes);
  if (text !== null) return text.replace(AMBIGUOUS, (found) => Array.from(fromText(found), escape).join(''));
  const isPlain = (/** @type {number} */ byte) => byte > 0x20 && byte < 0x7f && byte !== 0x5c;
  return Array.from(bytes, (byte) => (isPlain(byte) ? String.fromCharCode(byte) : escape(byte))).join('');
}

/** `showKey` for a field of an API response. @param {string} base64 */
export const showKeyBase64 = (base64) => showKey(fromBase64(base64));

/** @param {string} shown @returns {Bytes} */
export function parseKey(shown) {
  const parts = shown.split(/\\x([0-9a-fA-F]{2})/);
  return Uint8Array.from(parts.flatMap((part, index) => (index % 2 ? [parseInt(part, 16)] : [...fromText(part)])));
}

/** @param {Bytes} bytes @param {Bytes} prefix */
export const startsWith = (bytes, prefix) => prefix.every((byte, index) => bytes[index] === byte);

/** Returns the text if a text area can hold it unchanged and shows all of it, or else null. @param {Bytes} bytes */
export function toEditableText(bytes) {
  const text = toText(bytes);
  return text === null || /(?![\t\n])\p{Cc}/u.test(text) ? null : text;
}

/** Whether the key is a spread counter's cell, and the value no integer. @param {Bytes} key @param {Bytes} value */
export const breaksCounter = (key, value) =>
  /[^/]\{~(\d+\})?$/.test(toText(key) ?? '') && !/^(0|-?[1-9]\d*)$/.test(toText(value) ?? '');
