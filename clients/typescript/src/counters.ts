// Spread counters. The nodes choose the cells, and compute and move totals. Only a transaction adds up cells itself: it
// scans them, so that its retries get locks or a snapshot as for any range. Until the commit, its adds to a counter
// are buffered writes of an own cell, so every read of a range sees them. That key is never stored: the commit sends
// its value as one spread add.

import type { BufferedWrites } from './buffer.js';
import type { Request } from './cluster.js';
import { type Data, bytesOf, checkedKey, describe, identity, inBody, inUrl, textOf } from './data.js';
import type { Entry } from './entry.js';
import { IntegerOverflow } from './errors.js';
import { type Addition, type Encoded, encodeAddSpread, fits64Bits } from './operations.js';

/** @internal The spread adds of one attempt. */
export class SpreadAdds {
  /** By the identity of the own cell. Only the first add can create a counter, so its TTL stays. */
  readonly #counters = new Map<string, { key: Data; ttl: Addition['ttl']; writes: BufferedWrites }>();
  readonly #bufferOf: (key: Data) => BufferedWrites;

  constructor(bufferOf: (key: Data) => BufferedWrites) {
    this.#bufferOf = bufferOf;
  }

  push(key: Data, addition: Addition): void {
    const cell = checkedKey(Uint8Array.of(...cellPrefix(key), ...bytesOf('own}')));
    const writes = this.#bufferOf(cell);
    if (!this.isOwnCell(identity(cell))) {
      this.#counters.set(identity(cell), { key, ttl: addition.ttl, writes });
      // The cell is known to be absent, so no read fetches it.
      writes.push({ value: undefined, expiry: {}, condition: {} });
    }
    writes.push(addition);
  }

  isOwnCell(id: string): boolean {
    return this.#counters.has(id);
  }

  /** Returns the adds that commit the own cells, except those that the attempt has deleted. */
  operations(): Encoded[] {
    return [...this.#counters.values()].flatMap(({ key, ttl, writes }) => {
      const delta = writes.read(undefined)?.bigint();
      return delta === undefined ? [] : encodeAddSpread(key, { delta, ttl });
    });
  }
}

/** @internal Adds up a counter's scanned cells. Only the result must fit in 64 bits. */
export function totalOf(key: Data, cells: Entry[]): bigint {
  const sum = cells.reduce((total, cell) => total + cell.bigint(), 0n);
  if (fits64Bits(sum)) return sum;
  throw new IntegerOverflow(`the sum of counter ${describe(key)} does not fit in 64 bits`, { key: textOf(key) });
}

/** @internal The start of the keys of a counter's cells. */
export function cellPrefix(key: Data): Uint8Array {
  return Uint8Array.of(...bytesOf(key), ...bytesOf('{~'));
}

/** @internal The request that reads a counter's total, or moves it to the key `to`. */
export function totalRequest(key: Data, to?: Data): Request {
  const query = { key_encoding: 'base64url' };
  if (to === undefined) return { method: 'GET', path: `/v1/total/${inUrl(key)}`, query };
  return { method: 'POST', path: `/v1/move-total/${inUrl(key)}`, query, json: JSON.stringify(inBody('to', to)) };
}
