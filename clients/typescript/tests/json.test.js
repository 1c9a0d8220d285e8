// JSON without rounding.

import assert from 'node:assert/strict';
import { test } from 'node:test';

import { Decimal, RequestError, parseJson, stringifyJson } from 'kritaclient';

test('a number stays a number only if that is exact', () => {
  for (const text of ['0', '-7', '19.90', '0.1', '1e3', '9007199254740991', '0.30000000000000004', '5e-324', '1e300']) {
    assert.equal(parseJson(text), Number(text));
  }
  assert.deepEqual(parseJson('[9007199254740992,-9007199254740993]'), [2n ** 53n, -(2n ** 53n) - 1n]);
  for (const text of ['0.10000000000000000001', '1e400', '1e-400', '12345678.123456789012', '9007199254740993.0']) {
    assert.deepEqual(parseJson(`{"a":${text}}`), { a: new Decimal(text) });
  }
});

test('digits and quotes inside strings are left alone', () => {
  const text = String.raw`{"a":"\"12345678901234567890\\","__proto__":12345678901234567890,"s":"\ud83d"}`;
  assert.equal(stringifyJson(parseJson(text)), text);
  assert.equal(Object.getPrototypeOf(parseJson(text)), Object.prototype);
});

test('the decimals option keeps the spelling', () => {
  assert.equal(stringifyJson(parseJson('[19.90,1E2,3]', { decimals: true })), '[19.90,1E2,3]');
});

test('what JSON would lose is rejected', () => {
  for (const value of [NaN, { a: Infinity }, undefined, [new Map()], new Set(), Buffer.from('a'), new Date(NaN)]) {
    assert.throws(() => stringifyJson(value), RequestError);
  }
  assert.throws(() => new Decimal('1,"a":2'), RequestError);
  assert.throws(() => new Decimal('1.5') * 2, TypeError);
  assert.throws(() => parseJson('{12345678901234567890:1}'), SyntaxError);
});
