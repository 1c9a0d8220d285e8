// Tests of the modules that need no browser.

import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import { test } from 'node:test';

import { breaksCounter, fromHex, fromText, parseKey, showKey, toEditableText, toHex } from '../src/lib/bytes.js';
import { command, keyCommand, parsePrefix, putCommand, quote, sendCommand } from '../src/lib/command.js';
import { InputError } from '../src/lib/errors.js';
import * as format from '../src/lib/format.js';
import { compactJson, indentJson } from '../src/lib/json.js';
import { mergeMetrics } from '../src/lib/metrics.js';
import { addExplanations, fieldsOf, parseSuggestion, splitFields } from '../src/lib/queries.js';
import { fillPage, parseName, parseSetting, repeatChange, settingText, showName } from '../src/lib/queues.js';

const AWKWARD = [
  ...['', 'plain', 'two words', ' edges ', "it's", '"quoted"', '$(echo x)', '`echo x`', '$HOME', '~', '*', '!!', '=x'],
  ...['a;b', 'a|b', '#', '{a,b}', '\\', '\\x41', '\\\\x41', 'line\nbreak\r', '\u202eright', '\ufeffmark', 'größe 😀'],
];

test('a blank prefix does not mean all keys', () => {
  assert.throws(() => parsePrefix(''), InputError);
  assert.deepEqual([':all:', 'a/'].map(parsePrefix), ['', 'a/'].map(fromText));
});

test('a shown key parses back to the same bytes', () => {
  const pairs = Array.from({ length: 65_536 }, (_, number) => Uint8Array.of(number >> 8, number & 0xff));
  for (const key of [...AWKWARD.map(fromText), ...pairs, Uint8Array.of(0xff, ...fromText('\\x41'))]) {
    assert.deepEqual(parseKey(showKey(key)), key);
  }
});

test('a shown key hides nothing', () => {
  assert.equal(showKey(fromText('größe/a b')), 'größe/a b');
  assert.equal(showKey(fromText('a\n\u202e ')), 'a\\x0a\\xe2\\x80\\xae\\x20');
});

test('a value that a text area would change is not edited as text', () => {
  assert.equal(toEditableText(fromText('a\r\nb')), null);
  assert.equal(toEditableText(Uint8Array.of(0xff)), null);
  assert.equal(toEditableText(fromText('\ufeffa\n\tb')), '\ufeffa\n\tb');
});

test('hex round-trips, and rejects half a byte', () => {
  const all = Uint8Array.from({ length: 256 }, (_, byte) => byte);
  assert.deepEqual(fromHex(toHex(all)), all);
  for (const invalid of ['f', 'fg']) assert.throws(() => fromHex(invalid), InputError);
});

test('formatting JSON keeps numbers, escapes and duplicate members', () => {
  const stored = '{"n":12345678901234567890123,"n":1.10e+400,"s":"a \\" , {\\u0041\\\\","e":[],"o":[{}]}';
  assert.equal(compactJson(indentJson(stored)), stored);
  assert.equal(indentJson('{"a":[1,{}]}'), '{\n  "a": [\n    1,\n    {}\n  ]\n}');
});

test('a shell reads each quoted word as it was', () => {
  const printed = execFileSync('bash', ['-c', `printf '%s\\0' ${AWKWARD.map(quote).join(' ')}`]);
  assert.deepEqual(printed.toString().split('\0').slice(0, -1), AWKWARD);
});

test('data is never taken for an option', () => {
  assert.equal(command('x', ['-a'], [['read', '-b'], false, ['yes']]), 'x --read=-b --yes -- -a');
  assert.equal(putCommand(fromText('k'), fromText('-'), []), 'echo LQ== | base64 -d | kritaclient put k -');
});

test('binary arguments are encoded, or have no command', () => {
  assert.equal(keyCommand('delete', Uint8Array.of(0, 0xff)), 'kritaclient delete AP8= --base64');
  assert.equal(command('x', [Uint8Array.of(0xff)]), null);
  assert.equal(command('x', [], [['read', 'a\0']]), null);
});

test('sizes are parsed strictly', () => {
  assert.equal(format.parseBytes('16 MiB'), 16 * 2 ** 20);
  for (const size of [0, 1000, 1024, 2 ** 40]) assert.equal(format.parseBytes(format.exactBytes(size)), size);
  for (const invalid of ['', '5m', '1GB', '1.5GiB', '-1']) assert.ok(Number.isNaN(format.parseBytes(invalid)));
});

test('durations are parsed strictly', () => {
  assert.equal(format.parseDuration('1h 30m', ''), 5_400_000);
  for (const ms of [1, 1500, 90_000, 86_400_000]) assert.equal(format.parseDuration(format.exactDuration(ms), ''), ms);
  for (const invalid of ['', '5', '0s', '-1s', '1.5h', '1x', '9'.repeat(20) + 'd']) {
    assert.throws(() => format.parseDuration(invalid, ''), InputError);
  }
});

test('a restarted node does not erase its share of the known history', () => {
  const metrics = (/** @type {number[]} */ at_ms, /** @type {number[]} */ nodes) =>
    /** @type {import('../src/lib/wire.js').Metrics} */ ({
      time_ms: 20,
      at_ms,
      nodes,
      stored_bytes: nodes.map((n) => 100 * n),
    });
  const merged = mergeMetrics(metrics([5, 10], [3, 1]), metrics([5, 10, 15], [2, 2, 3]), ['stored_bytes']);
  assert.deepEqual(merged, metrics([5, 10, 15], [3, 2, 3]));
});

test('the history of a node that has been down for hours is kept', () => {
  const metrics = (/** @type {number[]} */ at_ms) =>
    /** @type {import('../src/lib/wire.js').Metrics} */ ({ time_ms: 9e7, at_ms, nodes: at_ms.map(() => 1) });
  assert.deepEqual(mergeMetrics(metrics([5, 3_600_000]), metrics([3_600_005]), []).at_ms, [3_600_000, 3_600_005]);
});

test('short times are precise, and long lists of shards are abbreviated', () => {
  assert.deepEqual([-1, 40, 2390, 61_000].map(format.elapsed), ['0 ms', '40 ms', '2.3 s', '1 min']);
  assert.equal(format.shardList([3]), 'shard 3');
  assert.equal(format.shardList([0, 1, 2, 3, 4, 5, 6, 7, 8, 9]), 'shards 0, 1, 2, 3, 4, 5, 6, 7 and 2 more');
});

test('a list of fields is split at commas outside quotes', () => {
  assert.deepEqual(splitFields(' a.b, lines[].sku,"x,\\"y".z , '), ['a.b', 'lines[].sku', '"x,\\"y".z']);
  assert.deepEqual(splitFields(' , '), []);
});

test('a suggested index is read as a shell would read it', () => {
  const suggest = (/** @type {string} */ rest) => parseSuggestion(`kritactl index create by_a ${rest}`);
  assert.deepEqual(suggest('--prefix :all: --field a'), { name: 'by_a', prefix: fromText(''), fields: 'a' });
  assert.deepEqual(suggest(String.raw`--prefix 'it'\''s $1 \x41' --fields 'tags[],"a b"'`), {
    name: 'by_a',
    prefix: fromText("it's $1 \\x41"),
    fields: 'tags[],"a b"',
  });
  for (const unknown of ['', '--prefix p', '--prefix p --field a --unique']) assert.equal(suggest(unknown), null);
});

test('a short last reply does not replace the explanation', () => {
  const first = { index: 'a', examined: 900, plan: 'followed', suggested_index: 'create', type_mismatch: 'strings' };
  assert.deepEqual(addExplanations(first, { index: null, examined: 2, plan: 'scanned' }), { ...first, examined: 902 });
});

test('the columns of an aggregate are in the requested order', () => {
  const group = { key: { a: '1', b: '2', z: '3' }, count: 1 };
  assert.deepEqual(fieldsOf(group, 'group_by', 'z, a, "b"'), ['z', 'a', 'b']);
  assert.deepEqual(fieldsOf(group, 'sum', ''), []);
});

test('the name of a queue parses back, and must be text', () => {
  for (const name of AWKWARD) assert.equal(parseName(showName(name)), name);
  assert.throws(() => parseName('\\xff'), InputError);
});

test('the settings of a queue may be zero, and are never rounded', () => {
  for (const ms of [0, 1, 900_000]) assert.equal(parseSetting('backoff_ms', settingText('backoff_ms', ms)), ms);
  assert.equal(parseSetting('max_depth', '0'), 0);
  assert.throws(() => parseSetting('backoff_ms', '5'), InputError);
  for (const invalid of ['', '-1', '1e3', '9007199254740993']) {
    assert.throws(() => parseSetting('max_depth', invalid), InputError);
  }
});

test('a page is filled from short and empty replies, with bounded work', async () => {
  const replies = [[1], [], [2, 3, 4], [5]];
  /** @param {{cursor: string | null, limit: number}} query @returns {Promise<[number[], string | null]>} */
  const read = async ({ cursor, limit }) => [
    replies[Number(cursor)]?.slice(0, limit) ?? [],
    cursor === '3' ? null : `${Number(cursor) + 1}`,
  ];
  assert.deepEqual(await fillPage(4, null, read), { rows: [1, 2, 3, 4], cursor: '3' });
  assert.deepEqual(await fillPage(4, '3', read), { rows: [5], cursor: null });
  assert.deepEqual(await fillPage(4, '4', read), { rows: [], cursor: '20' });
});

test('a purge is repeated until it is done, and reports if it is not', async () => {
  let left = 3;
  assert.deepEqual(await repeatChange(async () => ({ jobs: 2, more: --left > 0 })), { jobs: 6, more: false });
  assert.deepEqual(await repeatChange(async () => ({ jobs: 1, more: true })), { jobs: 16, more: true });
});

test('a payload that cannot be an argument is read from a file', () => {
  assert.equal(sendCommand('q', fromText('{"a":1}'), []), `kritaclient queue send q '{"a":1}'`);
  assert.equal(sendCommand('q', Uint8Array.of(0), []), 'kritaclient queue send q --file PAYLOAD_FILE');
});

test('the cell of a spread counter takes only an integer', () => {
  assert.ok(breaksCounter(fromText('fees{~1}'), fromText('1.0')));
  assert.ok(!breaksCounter(fromText('fees{~1}'), fromText('-7')));
  assert.ok(!breaksCounter(fromText('fees'), fromText('1.0')));
});
