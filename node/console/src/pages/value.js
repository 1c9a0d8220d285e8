// Shows and edits a value as JSON, text or hex. No form changes a byte that the user did not change.

/** @import { Bytes } from '../lib/bytes.js' */

import { fromHex, fromText, hexByte, toEditableText, toHex, toText } from '../lib/bytes.js';
import { h, patch, replace } from '../lib/dom.js';
import { InputError, expected } from '../lib/errors.js';
import { bytes } from '../lib/format.js';
import { compactJson, indentJson, indentedTokens, jsonProblem } from '../lib/json.js';
import { button, errorNotice, muted, notice, oneOf, segmented } from '../widgets/basics.js';
import { PRIVATE_INPUT } from '../widgets/forms.js';

/** @typedef {'json' | 'text' | 'hex'} Format */

const FORMATS = { json: 'JSON', text: 'Text', hex: 'Hex' };

/** Browsers become slow with more. */
const SHOWN_BYTES_MAX = 256 * 1024;
export const EDITED_BYTES_MAX = 1024 * 1024;
const COLORED_TOKENS_MAX = 20_000;

/**
 * @param {Bytes} value
 * @param {{name: string, format?: string | null, chosen?: (format: Format) => void}} options
 */
export function valueViewer(value, { name, format: wanted = null, chosen }) {
  const text = toText(value);
  const isJson = text !== null && value.length <= SHOWN_BYTES_MAX && jsonProblem(text) === null;
  const offered = {
    ...(isJson && { json: FORMATS.json }),
    ...(text !== null && { text: FORMATS.text }),
    hex: FORMATS.hex,
  };
  const best = isJson ? 'json' : text !== null && !text.includes('\0') ? 'text' : 'hex';
  const [controls, content] = [h('header'), h('pre', { tabindex: 0, role: 'group', 'aria-label': name })];

  /** @param {Format} format */
  function show(format) {
    const choice = segmented(`Format of the ${name.toLowerCase()}`, offered, format, (next) => {
      show(next);
      chosen?.(next);
    });
    patch(
      controls,
      choice,
      button('Download', () => download(value), { kind: 'quiet' }),
    );
    content.className = format;
    if (value.length === 0) replace(content, muted('The value is empty.'));
    else if (format === 'hex') replace(content, hexDump(value.subarray(0, SHOWN_BYTES_MAX)));
    else replace(content, format === 'json' ? coloredJson(text ?? '') : text?.slice(0, SHOWN_BYTES_MAX));
  }
  show(oneOf(/** @type {typeof FORMATS} */ (offered), wanted, best));
  const cut = `Only the start of this value of ${bytes(value.length)} is shown. Download it to see the rest.`;
  return [value.length > SHOWN_BYTES_MAX && notice('info', cut), h('div', { class: 'value' }, controls, content)];
}

/** @param {string} text */
function coloredJson(text) {
  const tokens = indentedTokens(text);
  if (tokens.length > COLORED_TOKENS_MAX) return indentJson(text);
  return tokens.map((token) =>
    token.kind === 'punctuation' ? token.text : h('span', { class: token.kind }, token.text),
  );
}

/** @param {Bytes} value */
function hexDump(value) {
  const lines = [];
  for (let offset = 0; offset < value.length; offset += 16) {
    const row = [...value.subarray(offset, offset + 16)];
    const letters = row.map((byte) => (byte >= 0x20 && byte < 0x7f ? String.fromCharCode(byte) : '.'));
    lines.push(
      `${offset.toString(16).padStart(8, '0')}  ${row.map(hexByte).join(' ').padEnd(47)}  ${letters.join('')}`,
    );
  }
  return lines.join('\n');
}

/** @param {Bytes} value */
function download(value) {
  const href = URL.createObjectURL(new Blob([value], { type: 'application/octet-stream' }));
  h('a', { href, download: 'value.bin' }).click();
  URL.revokeObjectURL(href);
}

/** Returns the editor, and a function that returns its value or throws an `InputError`. @param {Bytes} initial */
export function valueEditor(initial) {
  const area = h('textarea', { 'aria-label': 'Value', rows: 14, ...PRIVATE_INPUT });
  const [controls, problem] = [h('header'), h('div')];
  /** @type {Format} */
  let format = 'hex';
  /** JSON without white space is indented for editing, and stored without white space again. */
  let isCompact = false;

  function read() {
    if (format === 'hex') return fromHex(area.value);
    const reason = format === 'json' ? jsonProblem(area.value) : null;
    if (reason !== null)
      throw new InputError(`The value must be valid JSON: ${reason}. To store it anyway, choose Text.`);
    return fromText(format === 'json' && isCompact ? compactJson(area.value) : area.value);
  }

  /** @param {Bytes} value @param {Format} next */
  function load(value, next) {
    const text = next === 'hex' ? toHex(value) : toEditableText(value);
    if (text === null) throw new InputError('A value with binary data or control characters must be edited as hex.');
    format = next;
    isCompact = next === 'json' && jsonProblem(text) === null && compactJson(text) === text;
    area.value = isCompact ? indentJson(text) : text;
    const note = isCompact && muted('Stored without the indentation');
    patch(controls, segmented('Format of the editor', FORMATS, format, convert), note);
  }

  /** @param {Format} next */
  function convert(next) {
    try {
      const isBrokenJson = format === 'json' && jsonProblem(area.value) !== null;
      load(isBrokenJson ? fromText(area.value) : read(), next);
      patch(problem);
    } catch (error) {
      patch(problem, errorNotice(expected(error)));
    }
  }

  const text = toEditableText(initial);
  load(initial, text === null ? 'hex' : /^\s*[{[]/.test(text) && jsonProblem(text) === null ? 'json' : 'text');
  return { element: h('div', { class: 'stack' }, h('div', { class: 'value' }, controls, area), problem), area, read };
}
