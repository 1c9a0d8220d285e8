// Tests of the modules that need no browser.

import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import { test } from 'node:test';

import { fromHex, fromText, parseKey, showKey, toEditableText, toHex } from '../src/lib/bytes.js';
import { command, keyCommand, putCommand, quote } from '../src/lib/command.js';
import { InputError } from '../src/lib/errors.js';
import * as format from '../src/lib/format.js';
import { compactJson, indentJson } from '../src/lib/json.js';
import { mergeMetrics } from '../src/lib/metrics.js';

const AWKWARD = [
  ...['', 'plain', 'two words', ' edges ', "it's", '"quoted"', '$(echo x)', '`echo x`', '$HOME', '~', '*', '!!', '=x'],
  ...['a;b', 'a|b', '#', '{a,b}', '\\', '\\x41', '\\\\x41', 'line\nbreak\r', '\u202eright', '\ufeffmark', 'größe 😀'],
];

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
    /** @type {import('../api.js').Metrics} */ ({ time_ms: 20, at_ms, nodes, stored_bytes: nodes.map((n) => 100 * n) });
  const merged = mergeMetrics(metrics([5, 10], [3, 1]), metrics([5, 10, 15], [2, 2, 3]), ['stored_bytes']);
  assert.deepEqual(merged, metrics([5, 10, 15], [3, 2, 3]));
});
