// Spread counters. The nodes choose the cells, and compute and move totals. Only a transaction adds up cells itself: it
// scans them, so that its retries get locks or a snapshot as for any range.

import type { Request } from './cluster.js';
import { type Data, bytesOf, describe, identity, inBody, inUrl, textOf } from './data.js';
import type { Entry } from './entry.js';
import { IntegerOverflow } from './errors.js';
import { type Addition, type Encoded, encodeAddSpread, fits64Bits } from './operations.js';

/** @internal The spread adds of one attempt. A commit may name a counter only once, so they are merged. */
export class SpreadAdds {
  readonly #adds = new Map<string, Addition & { key: Data }>();

  get size(): number {
    return this.#adds.size;
  }

  /** The first add of a counter would create the cell, so its TTL stays. */
  push(key: Data, addition: Addition): void {
    const first = this.#adds.get(identity(key)) ?? { ...addition, key, delta: 0n };
    this.#adds.set(identity(key), { ...first, delta: first.delta + addition.delta });
  }

  /** Adds up a counter's scanned cells and its buffered add. */
  total(key: Data, cells: Entry[]): bigint {
    const pending = this.#adds.get(identity(key))?.delta ?? 0n;
    return fitting(
      key,
      cells.reduce((sum, cell) => sum + cell.bigint(), pending),
    );
  }

  operations(): Encoded[] {
    return [...this.#adds.values()].map(({ key, delta, ttl }) =>
      encodeAddSpread(key, { delta: fitting(key, delta), ttl }),
    );
  }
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

function fitting(key: Data, sum: bigint): bigint {
  if (fits64Bits(sum)) return sum;
  throw new IntegerOverflow(`the sum of counter ${describe(key)} does not fit in 64 bits`, { key: textOf(key) });
}
