// Formats JSON text without converting it to values, so that numbers, escapes and duplicate members stay exact.

/** @typedef {{text: string, kind: 'name' | 'string' | 'literal' | 'punctuation'}} Token */

const TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|[{}[\],:]|[^\s{}[\],:"]+/g;

/** Deeper levels are not indented further: the output would grow with the square of the depth. */
const INDENT_LEVELS_MAX = 32;

/** Returns why the text is not JSON, or null if it is. @param {string} text */
export function jsonProblem(text) {
  try {
    JSON.parse(text);
    return null;
  } catch (error) {
    return error instanceof Error ? error.message : String(error);
  }
}

/** Splits valid JSON into tokens, with indentation added to the punctuation. @param {string} text */
export function indentedTokens(text) {
  const words = text.match(TOKEN) ?? [];
  let depth = 0;
  const newline = () => '\n' + '  '.repeat(Math.min(depth, INDENT_LEVELS_MAX));
  const opens = (word = '') => word === '{' || word === '[';
  const closes = (word = '') => word === '}' || word === ']';
  /** @type {(punctuation: string) => Token} */
  const mark = (punctuation) => ({ text: punctuation, kind: 'punctuation' });
  return words.map((word, index) => {
    if (opens(word)) {
      depth += 1;
      return mark(closes(words[index + 1]) ? word : word + newline());
    }
    if (closes(word)) {
      depth -= 1;
      return mark(opens(words[index - 1]) ? word : newline() + word);
    }
    if (word === ',') return mark(word + newline());
    if (word === ':') return mark(': ');
    const kind = !word.startsWith('"') ? 'literal' : words[index + 1] === ':' ? 'name' : 'string';
    return /** @type {Token} */ ({ text: word, kind });
  });
}

/** Indents valid JSON. @param {string} text */
export const indentJson = (text) =>
  indentedTokens(text)
    .map((token) => token.text)
    .join('');

/** Removes the white space between the tokens of valid JSON. @param {string} text */
export const compactJson = (text) => (text.match(TOKEN) ?? []).join('');
